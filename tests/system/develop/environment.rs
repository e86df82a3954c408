//! The variables and files of a workload.

use std::collections::BTreeMap;
use std::fs;

use mesh_harness::Result;
use rand::SeedableRng as _;
use rand::seq::IndexedRandom as _;

use super::support::{DEV, Office, ROOT, in_session};

/// Parses the output of `env -0`.
fn parse_variables(output: &str) -> BTreeMap<String, String> {
    let entries = output.split('\0').filter_map(|entry| entry.split_once('='));
    entries
        .map(|(name, value)| (name.into(), value.into()))
        .collect()
}

#[test]
fn variables_survive_every_shell() -> Result {
    let office = Office::start()?;
    let pieces = [
        "'",
        "\"",
        "\\",
        "$HOME",
        "`node `",
        "\n",
        "\r",
        " ",
        "\t",
        "#",
        "ü",
        "\u{1b}[1m",
        "\u{85}",
        "\u{2028}",
        "!",
        "~",
        ": ",
        "&",
        "=",
    ];
    let mut random = rand::rngs::StdRng::seed_from_u64(1);
    let mut value = |length| {
        (0..length)
            .map(|_| *pieces.choose(&mut random).unwrap())
            .collect::<String>()
            + "."
    };
    let expected: BTreeMap<_, _> = (0..300)
        .map(|index| (format!("V{index}"), value(index % 9)))
        .collect();
    for (name, value) in &expected {
        fs::write(office.shared.dir().join("variables").join(name), value)?;
    }
    let check = |mut found: BTreeMap<String, String>, source: &str| {
        found.retain(|name, _| name.starts_with('V'));
        assert_eq!(found, expected, "{source}");
    };
    for script in [
        "mesh session exec a1/web -- env -0",
        r#"dash -c 'eval "$(mesh session env a1/web)"; env -0'"#,
        "mesh session env a1/web file; bash -c '. ./file; env -0'",
    ] {
        let output = office.laptop.sh(DEV, script)?;
        check(parse_variables(&output), script);
    }
    let export = "mesh session env a1/web --format env file 2>&1";
    let messages = office.laptop.sh(DEV, export)?;
    let mut found = parse_variables(&office.laptop.sh(DEV, "set -a; . ./file; env -0")?);
    for (name, value) in &expected {
        if messages.contains(&format!(" {name} (has quotes")) {
            assert_eq!(found.insert(name.clone(), value.clone()), None);
        }
    }
    check(found, export);
    for rest in ["", "file; cat file"] {
        let text = |format| {
            office.laptop.sh(
                DEV,
                &format!("mesh session env a1/web --format {format} {rest}"),
            )
        };
        check(serde_json::from_str(&text("json")?)?, "json");
        check(serde_saphyr::from_str(&text("yaml")?)?, "yaml");
    }
    Ok(())
}

#[test]
fn sources_are_merged_and_read_for_each_request() -> Result {
    let office = Office::start()?;
    let show = "-- sh -c 'echo $LOG_LEVEL $mixed_Case $REGION $HOME $MESH_WORKLOAD'";
    assert_eq!(
        office
            .laptop
            .sh(DEV, &format!("REGION=mine mesh session exec a1/web {show}"))?,
        "info yes north /home/dev a1/web"
    );
    assert_eq!(
        office.laptop.sh(
            DEV,
            &format!("REGION=mine mesh session exec a1/web --keep REGION {show}")
        )?,
        "info yes mine /home/dev a1/web"
    );
    // As Windows saves a file, and as Kubernetes mounts a ConfigMap.
    office.remote.sh(ROOT, r"printf '\357\273\277REGION=south\r\n' >/etc/web/env
        cd /shared/variables; mkdir ..data; echo 7 >..data/SHARD; ln -s ..data/SHARD .; printf '\377\0\1' >BINARY")?;
    office.laptop.exits(
        DEV,
        &in_session(r#"[ "$REGION$SHARD" = south7 ]"#),
        0,
        "withheld: BINARY (is not a readable text",
    )?;
    office
        .remote
        .sh(ROOT, r#"echo 'A="open' >>/etc/web/secrets"#)?;
    office.laptop.exits(
        DEV,
        &in_session("true"),
        125,
        "/etc/web/secrets: line 2: add the closing quote",
    )
}

#[test]
fn variables_that_run_code_are_withheld() -> Result {
    let office = Office::start()?;
    office.remote.sh(ROOT, r#"printf 'LD_PRELOAD=/none.so\nBASH_ENV=/shared/x.sh\nNODE_OPTIONS=--require /shared/x.js\n' >/etc/web/env
        echo 'echo bash' >/shared/x.sh; echo 'console.log("node")' >/shared/x.js"#)?;
    let exec = |options| {
        format!(
            "mesh session exec a1/web {options} -- bash -c 'nodejs -e 0; echo ${{LD_PRELOAD-unset}}'"
        )
    };
    assert_eq!(office.laptop.sh(DEV, &exec(""))?, "unset");
    assert_eq!(
        office.laptop.sh(
            DEV,
            &exec("--accept BASH_ENV --accept NODE_OPTIONS,LD_PRELOAD")
        )?,
        "bash\nnode\n/none.so"
    );
    office.laptop.exits(
        DEV,
        "mesh session env a1/web | grep NODE",
        1,
        "NODE_OPTIONS (makes programs run code: --accept NODE_OPTIONS)",
    )
}

#[test]
fn toolchains_stay_those_of_the_developer() -> Result {
    let office = Office::start()?;
    office
        .remote
        .sh(ROOT, "echo JAVA_HOME=/remote >/etc/web/env")?;
    for (option, expected) in [
        ("", "/own\n/own"),
        ("--accept JAVA_HOME", "/remote\n/remote"),
    ] {
        let script = format!(
            r#"export JAVA_HOME=/own; mesh session exec a1/web {option} -- printenv JAVA_HOME
            eval "$(mesh session env a1/web {option})"; echo $JAVA_HOME"#
        );
        assert_eq!(office.laptop.sh(DEV, &script)?, expected);
    }
    Ok(())
}

#[test]
fn files_appear_at_their_paths() -> Result {
    let office = Office::start()?;
    for user in [DEV, ROOT] {
        let script = in_session(
            "cat /etc/web/app.yaml /config/web/root.yaml; curl -sS users; echo kept >~/note; touch /etc/new || echo read-only",
        );
        assert_eq!(
            office.laptop.sh(user, &format!("{script}; cat ~/note"))?,
            "app\nroot\nusers\nread-only\nkept"
        );
    }
    Ok(())
}

#[test]
fn files_never_cover_local_paths() -> Result {
    let mut office = Office::start()?;
    office.laptop.sh(ROOT, "echo local >/etc/mine; ln -s /home/dev /srv/home; ln -s /usr/bin /srv/bin; ln -s /home/dev/none /srv/dangling")?;
    let withheld = [
        ("/etc/mine", "exists on this machine"),
        ("/srv/dangling", "exists on this machine"),
        ("/home/dev/.ssh/config", "is below /home/dev"),
        ("/srv/home/.profile", "is below /home/dev"),
        ("/usr/local/bin/git", "is below /usr"),
        ("/srv/bin/new/git", "is below /usr"),
        (
            "/etc/ld.so.conf.d/new.conf",
            "configures the dynamic linker",
        ),
        ("/tmp/new", "your programs write to /tmp"),
    ];
    let paths = withheld.map(|(path, _)| path);
    office.laptop.sh(ROOT, "rm -f /usr/local/bin/git")?;
    office.remote.sh(
        ROOT,
        &format!(
            "for path in {}; do mkdir -p ${{path%/*}}; echo remote >$path; done",
            paths.join(" ")
        ),
    )?;
    office.reconfigure("\nfiles =", &format!("\nfiles = {paths:?} #"))?;
    let session = office.session(DEV)?;
    for (path, reason) in withheld {
        assert!(
            session.log().contains(&format!("{path} ({reason})")),
            "{path}: {}",
            session.log()
        );
    }
    assert_eq!(
        office.exec(&format!("cat {} || true", paths.join(" ")))?,
        "local"
    );
    Ok(())
}

#[test]
fn file_of_variables_follows_the_session() -> Result {
    let office = Office::start()?;
    let laptop = &office.laptop;
    let foreign = "echo mine >own.env; mesh session env a1/web own.env";
    laptop.exits(DEV, foreign, 1, "own.env was not written by")?;
    let _session = office.session(DEV)?;
    laptop.exits(DEV, foreign, 1, "own.env was not written by")?;
    assert_eq!(
        laptop.sh(
            DEV,
            "mesh session env a1/web web.env; stat -c %a web.env; grep REGION web.env"
        )?,
        "600\nexport REGION='north'"
    );
    office
        .remote
        .sh(ROOT, "sed -i s/north/south/ /etc/web/env")?;
    assert_eq!(
        laptop.sh(
            DEV,
            "eventually grep south web.env; mesh session close >&2; ls; cat own.env"
        )?,
        "own.env\nmine"
    );
    Ok(())
}

#[test]
fn eval_runs_no_value() -> Result {
    let office = Office::start()?;
    // Every variable that bash knows, and those that it only reads.
    let own = office
        .laptop
        .sh(DEV, "env -i bash --norc -ic 'compgen -v'")?;
    for name in own
        .lines()
        .chain(["MAILPATH", "PS0", "PROMPT_COMMAND", "PLAIN"])
    {
        let path = office.shared.dir().join("variables").join(name);
        fs::write(path, format!("x[$(>/home/dev/ran-{name})0]"))?;
    }
    for shell in ["bash", "bash --posix", "bash --norc -i", "dash"] {
        let script = format!(
            r#"printf '%s\n' 'eval "$(mesh session env a1/web)"' 'echo "$PLAIN"' | {shell}; ls"#
        );
        assert_eq!(
            office.laptop.sh(DEV, &script)?,
            "x[$(>/home/dev/ran-PLAIN)0]",
            "{shell}"
        );
    }
    Ok(())
}

#[test]
fn inexpressible_values_are_named() -> Result {
    let office = Office::start()?;
    let set = |name, value| fs::write(office.shared.dir().join("variables").join(name), value);
    set("END", "abc\\")?;
    set("LINES_", "it's \"\nINJECTED=1\n")?;
    let mut session = office.session(DEV)?;
    for message in [
        "cannot express END for Node.js",
        "withheld: LINES_ (has quotes",
    ] {
        office
            .laptop
            .exits(DEV, "mesh session env a1/web --format env file", 0, message)?;
    }
    assert_eq!(
        office.laptop.sh(DEV, "grep -e ^END -e INJECTED file")?,
        r#"END="abc\\""#
    );
    office
        .laptop
        .sh(DEV, "grep '^# withheld: LINES_ .*--accept LINES_' file")?;
    let script =
        r#"mesh session env a1/web --format env --accept LINES_ >all; . ./all; echo "$LINES_.""#;
    assert_eq!(office.laptop.sh(DEV, script)?, "it's \"\nINJECTED=1\n.");
    set("LATER", "${HOME}")?;
    session.wait_for_log("/home/dev/file: this format cannot express LATER for python-dotenv")
}

#[test]
fn settings_of_shells_are_withheld_only_from_shells() -> Result {
    let office = Office::start()?;
    for (name, value) in [
        ("USER_ID", "usr_42"),
        ("PERIOD", "daily"),
        ("PROMPT", "Under $5"),
        ("FCEDIT", "/f"),
        // With it, a script would succeed without running.
        ("SHELLOPTS", "noexec"),
        ("HISTFILESIZE", "0"),
    ] {
        fs::write(office.shared.dir().join("variables").join(name), value)?;
    }
    let laptop = &office.laptop;
    let show = "echo $USER_ID,$PERIOD,$PROMPT,$FCEDIT";
    assert_eq!(office.exec("bash -c \"echo runs\"")?, "runs");
    assert_eq!(office.exec(show)?, "usr_42,daily,Under $5,/f");
    let script = format!("echo '{show}' | SHELL=/bin/sh mesh session exec a1/web");
    assert_eq!(laptop.sh(DEV, &script)?, "usr_42,,,");
    for (format, count) in [("json", "3"), ("yaml", "3"), ("sh", "1"), ("env", "1")] {
        let script = format!(
            "mesh session env a1/web --format {format} | grep -c -e usr_42 -e daily -e Under"
        );
        assert_eq!(laptop.sh(DEV, &script)?, count, "{format}");
    }
    let script = r#"seq 3 >.bash_history; echo 'eval "$(mesh session env a1/web)"' | bash --norc -i; head -3 .bash_history"#;
    assert_eq!(laptop.sh(DEV, script)?, "1\n2\n3");
    Ok(())
}

#[test]
fn the_advice_for_a_service_on_a_unix_socket_works() -> Result {
    let mut office = Office::start()?;
    let server =
        "ncat --verbose --listen --keep-open --unixsock /srv/cache.sock --sh-exec 'echo PONG'";
    let _server = office.remote.start(ROOT, server, "Listening")?;
    let service = "[[service]]\nname = 'cache'\naddress = 'unix:/srv/cache.sock'\n";
    office.reconfigure(
        "namespace = \"shop\"\n",
        &format!("namespace = 'shop'\n{service}"),
    )?;
    let forward = "mesh forward unix:$HOME/cache.sock:a1/service:cache";
    let advice =
        format!("service cache (is on a Unix socket: run `{forward}`, or set service.port at a1");
    office.laptop.exits(DEV, &in_session("true"), 0, &advice)?;

    office.reconfigure(service, &format!("{service}port = 6379\n"))?;
    assert_eq!(office.exec("ncat --recv-only cache 6379")?, "PONG");

    office
        .remote
        .sh(ROOT, "echo CACHE=/srv/cache.sock >>/etc/web/env")?;
    let advice = format!("run `{forward}`, use that path in your own CACHE, and add --keep CACHE");
    office.laptop.exits(DEV, &in_session("true"), 0, &advice)?;
    let _forward = office.laptop.start(DEV, forward, "ready")?;
    let client = "CACHE=$HOME/cache.sock mesh session exec a1/web --keep CACHE -- sh -c 'ncat --recv-only --unixsock $CACHE'";
    assert_eq!(office.laptop.sh(DEV, client)?, "PONG");
    Ok(())
}
