//! The variables and files of a workload.

use std::collections::BTreeMap;
use std::fs;

use mesh_tests::Result;
use rand::SeedableRng as _;
use rand::seq::IndexedRandom as _;

use super::support::{DEV, Office, ROOT, in_session};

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
        fs::write(office.shared.path().join("variables").join(name), value)?;
    }
    let check = |mut found: BTreeMap<String, String>, source: &str| {
        found.retain(|name, _| name.starts_with('V'));
        assert_eq!(found, expected, "{source}");
    };
    for script in [
        "mesh session exec a1/web -- env -0",
        r#"dash -c 'eval "$(mesh session env a1/web)"; env -0'"#,
        "mesh session env a1/web file; bash -c '. ./file; env -0'",
        "mesh session env a1/web --format env file; set -a; . ./file; env -0",
    ] {
        let output = office.laptop.sh(DEV, script)?;
        let entries = output.split('\0').filter_map(|entry| entry.split_once('='));
        check(
            entries
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
            script,
        );
    }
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
