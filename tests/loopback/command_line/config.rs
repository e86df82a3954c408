//! `mesh config`, `--set` and environment variables.

use anyhow::{Context as _, ensure};
use mesh_harness::command_line::{checked, exits, proxy_config};
use mesh_harness::processes::Fleet;
use mesh_harness::{Result, binary};
use serde_json::json;

/// All errors of a config are reported at once, each with its line, key and remedy.
#[test]
fn all_errors_are_reported_at_once() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let lines = [
        ("role = \"proxy\"", ""),
        ("name = \"Proxy_1\"", "name"),
        ("colour = \"blue\"", "colour"),
        ("[tls]", ""),
        ("ca = \"ca.pem\"", ""),
        ("cert = \"missing.pem\"", "tls.cert"),
        ("key = \"proxy-1.key\"", ""),
        ("[quic]", ""),
        ("stream_window = \"8MiB\"", "quic.stream_window"),
        ("keepalive = 5", "quic.keepalive"),
        ("handshake_timeout = \"soon\"", "quic.handshake_timeout"),
        ("congestion = \"reno\"", "quic.congestion"),
        ("[[ingress]]", ""),
        ("kind = \"http\"", ""),
        ("listen = \"0.0.0.0:8123\"", "ingress[0].listen"),
        ("[[ingress]]", ""),
        ("kind = \"tcp\"", ""),
        ("listen = \"127.0.0.1:8124\"", ""),
        ("agent = \"a/b\"", "ingress[1].agent"),
        ("target = \"127.1:80\"", "ingress[1].target"),
        ("[[ingress]]", ""),
        ("kind = \"socks4\"", "ingress[2].kind"),
        ("[log]", ""),
        ("level = \"loud\"", "log.level"),
    ];
    let text: Vec<&str> = lines.iter().map(|(line, _)| *line).collect();
    std::fs::write(fleet.dir().join("bad.toml"), text.join("\n"))?;
    let (printed, errors) = exits(fleet.dir(), &["config", "check", "--config", "bad.toml"], 2)?;
    ensure!(printed.is_empty(), "{printed}");
    for (index, (line, key)) in lines.iter().enumerate() {
        let place = format!("bad.toml:{}: ", index + 1);
        let reported = errors.lines().find(|error| error.starts_with(&place));
        match (key.is_empty(), reported) {
            (true, None) => {}
            (false, Some(reported)) => ensure!(reported.contains(key), "{line}: {reported}"),
            // A missing key is reported at the line of its table.
            (true, Some(_)) if line.starts_with('[') => {}
            (_, reported) => anyhow::bail!("{line}: {reported:?} of\n{errors}"),
        }
    }
    // A node that starts with this config reports the same errors.
    let (_, same) = exits(fleet.dir(), &["--config", "bad.toml"], 2)?;
    for error in errors.lines().filter(|line| line.starts_with("bad.toml")) {
        ensure!(same.contains(error), "{error} is not in\n{same}");
    }
    Ok(())
}

/// Flags override the environment, which overrides the file. `config show` prints the result.
#[test]
fn layers_override_each_other() -> Result {
    let fleet = Fleet::new(1, 1)?;
    std::fs::write(
        fleet.dir().join("node.toml"),
        proxy_config(&fleet, "1s", "20s", ""),
    )?;
    let show = |env: &[(&str, &str)], args: &[&str]| {
        let mut command = binary::command(fleet.dir(), &[])?;
        command.args(["config", "show", "--config", "node.toml"]);
        let output = command.args(args).envs(env.iter().copied()).output()?;
        checked(&output, 0)
    };
    let (file, _) = show(&[], &[])?;
    for line in [
        "name = \"proxy-1\"",
        "drain_notice = \"1s\"",
        "drain_deadline = \"20s\"",
        "generation = 0",
        "handshakes_per_second = 200",
        "level = \"info\"",
    ] {
        ensure!(file.contains(line), "{line} is not in\n{file}");
    }
    let env = [
        ("MESH__PROXY__GENERATION", "7"),
        ("MESH__LOG__LEVEL", "debug"),
        ("MESH_ADMIN", "no config"),
    ];
    let (by_env, _) = show(&env, &[])?;
    ensure!(
        by_env.contains("generation = 7") && by_env.contains("level = \"debug\""),
        "{by_env}"
    );
    let flags = [
        "--set",
        "proxy.generation=8",
        "--set",
        "quic.advertise=[\"192.0.2.1:7443\"]",
        "--set",
        "quic.peer_advertise=192.0.2.2:7443",
    ];
    let (by_flag, warnings) = show(&env, &flags)?;
    ensure!(
        by_flag.contains("generation = 8") && by_flag.contains("level = \"debug\""),
        "{by_flag}"
    );
    ensure!(
        by_flag.contains("advertise = [\"192.0.2.1:7443\"]"),
        "{by_flag}"
    );
    ensure!(
        by_flag.contains("peer_advertise = \"192.0.2.2:7443\""),
        "{by_flag}"
    );
    ensure!(warnings.is_empty(), "{warnings}");

    // The output is itself a valid config with the same effect, in any directory.
    let elsewhere = tempfile::tempdir()?;
    std::fs::write(elsewhere.path().join("shown.toml"), &file)?;
    let (printed, _) = exits(
        elsewhere.path(),
        &["config", "check", "--config", "shown.toml"],
        0,
    )?;
    ensure!(
        printed.contains("spiffe://test.example.com/proxy/proxy-1"),
        "{printed}"
    );
    let (again, _) = exits(
        elsewhere.path(),
        &["config", "show", "--config", "shown.toml"],
        0,
    )?;
    // Only the comments with the origins differ.
    let values = |shown: &str| -> Vec<String> {
        let cut = |line: &str| line.split("  # ").next().unwrap_or_default().to_owned();
        shown.lines().map(cut).collect()
    };
    ensure!(values(&again) == values(&file), "{again}\nis not\n{file}");

    // Errors name the variable or flag that they come from.
    let mut command = binary::command(fleet.dir(), &[])?;
    command.env("MESH__QUIC__KEEPALIVE", "often");
    command.args([
        "config",
        "check",
        "--config",
        "node.toml",
        "--set",
        "proxy.colour=blue",
    ]);
    let (_, errors) = checked(&command.output()?, 2)?;
    ensure!(errors.contains("MESH__QUIC__KEEPALIVE: "), "{errors}");
    ensure!(errors.contains("--set proxy.colour"), "{errors}");
    Ok(())
}

/// `config show` prints the origin of each value, as text and as JSON.
#[test]
fn config_show_prints_origins() -> Result {
    let fleet = Fleet::new(1, 1)?;
    std::fs::create_dir(fleet.dir().join("conf.d"))?;
    std::fs::write(
        fleet.dir().join("node.toml"),
        format!(
            "include = \"conf.d\"\n{}",
            proxy_config(&fleet, "1s", "20s", "")
        ),
    )?;
    std::fs::write(
        fleet.dir().join("conf.d/10-log.toml"),
        "\n[log]\nlevel = \"debug\"\n",
    )?;
    let show = |more: &[&str]| {
        let mut command = binary::command(fleet.dir(), &[])?;
        command
            .env("MESH__PROXY__GENERATION", "7")
            .args(["config", "show", "--config", "node.toml"])
            .args(["--role", "proxy", "--set", "quic.shards=2"])
            .args(more);
        checked(&command.output()?, 0)
    };
    let (shown, _) = show(&[])?;
    let origin = |start: &str| {
        let line = shown.lines().find(|line| line.starts_with(start));
        line.and_then(|line| line.rsplit("  # ").next())
            .with_context(|| format!("{start} is not in\n{shown}"))
    };
    for (line, from) in [
        ("role = ", "--role"),
        ("name = ", "certificate"),
        ("drain_notice = \"1s\"", "node.toml:10"),
        ("generation = 7", "MESH__PROXY__GENERATION"),
        ("shards = 2", "--set"),
        ("keepalive = ", "default"),
        ("level = \"debug\"", "conf.d/10-log.toml:3"),
    ] {
        ensure!(origin(line)? == from, "{line}: {}", origin(line)?);
    }
    let (json, _) = show(&["--json"])?;
    let json: serde_json::Value = serde_json::from_str(&json)?;
    ensure!(json["config"]["proxy"]["generation"] == 7, "{json:#}");
    let origins = &json["origins"];
    for (key, from) in [
        ("name", json!({ "from": "certificate" })),
        ("quic.keepalive", json!({ "from": "default" })),
        ("quic.shards", json!({ "from": "flag", "flag": "--set" })),
        (
            "proxy.generation",
            json!({ "from": "environment", "variable": "MESH__PROXY__GENERATION" }),
        ),
        (
            "log.level",
            json!({ "from": "file", "file": "conf.d/10-log.toml", "line": 3 }),
        ),
        (
            "ingress[0].kind",
            json!({ "from": "file", "file": "node.toml", "line": 15 }),
        ),
    ] {
        ensure!(origins[key] == from, "{key}: {}", origins[key]);
    }
    Ok(())
}

/// A node can run without a config file.
#[test]
fn flags_alone_will_do() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let files = [
        "--set",
        "tls.ca=ca.pem",
        "--set",
        "tls.cert=a1.pem",
        "--set",
        "tls.key=a1.key",
    ];
    let args = [
        &[
            "config",
            "check",
            "--role",
            "agent",
            "--set",
            "agent.proxies=127.0.0.1:7443",
        ],
        &files[..],
    ]
    .concat();
    exits(fleet.dir(), &args, 0)?;
    let (_, errors) = exits(fleet.dir(), &["--role", "agent"], 2)?;
    for key in ["tls: ", "agent.proxies: "] {
        ensure!(errors.contains(key), "{key} is not in\n{errors}");
    }
    // The certificate is of another kind than the role.
    let args = [&["config", "check", "--role", "proxy"], &files[..]].concat();
    let (_, errors) = exits(fleet.dir(), &args, 2)?;
    ensure!(
        errors.contains("agent") && errors.contains("proxy"),
        "{errors}"
    );
    Ok(())
}

/// A listener on a non-loopback address needs `auth` or an explicit `open = true`.
#[test]
fn exposed_listeners_need_auth() -> Result {
    let fleet = Fleet::new(1, 1)?;
    std::fs::write(fleet.dir().join("tokens"), "ci:a-token-of-24-characters\n")?;
    let check = |ingress: &str, code| {
        let config = format!(
            "role = \"proxy\"\n[tls]\nca = \"ca.pem\"\ncert = \"proxy-1.pem\"\nkey = \"proxy-1.key\"\n{ingress}"
        );
        std::fs::write(fleet.dir().join("node.toml"), config)?;
        exits(
            fleet.dir(),
            &["config", "check", "--config", "node.toml"],
            code,
        )
    };
    let http = "[[ingress]]\nkind = \"http\"\nlisten = \"0.0.0.0:8123\"\n";
    let tcp =
        "[[ingress]]\nkind = \"tcp\"\nlisten = \"[::]:8123\"\nagent = \"a1\"\ntarget = \"h:1\"\n";
    for ingress in [http, tcp] {
        let (_, errors) = check(ingress, 2)?;
        ensure!(
            errors.contains("has no authentication") && errors.contains("open = true"),
            "{errors}"
        );
        let (_, warnings) = check(&format!("{ingress}open = true\n"), 0)?;
        ensure!(warnings.contains("every client that reaches"), "{warnings}");
    }
    check(&format!("{http}auth = {{ tokens_file = \"tokens\" }}\n"), 0)?;
    let (_, errors) = check(&format!("{tcp}auth = {{ tokens_file = \"tokens\" }}\n"), 2)?;
    ensure!(errors.contains("a raw port carries no token"), "{errors}");
    let (_, errors) = check(&format!("{http}auth = {{ client_ca = \"ca.pem\" }}\n"), 2)?;
    ensure!(errors.contains("needs tls"), "{errors}");
    let (_, errors) = check(
        &format!("{http}open = true\nauth = {{ tokens_file = \"tokens\" }}\n"),
        2,
    )?;
    ensure!(errors.contains("contradicts auth"), "{errors}");
    let (_, errors) = check("[admin]\nlisten = \"0.0.0.0:7480\"\n", 2)?;
    ensure!(errors.contains("admin"), "{errors}");
    Ok(())
}

/// Help and version exit with 0, and invalid usage with 2.
#[test]
fn usage() -> Result {
    let dir = tempfile::tempdir()?;
    let (help, _) = exits(dir.path(), &["--help"], 0)?;
    for word in ["demo", "certs", "config", "--role", "--set"] {
        ensure!(help.contains(word), "{word} is not in\n{help}");
    }
    let (version, _) = exits(dir.path(), &["--version"], 0)?;
    ensure!(version.starts_with("mesh "), "{version}");
    for args in [
        &[][..],
        &["fly"],
        &["--fly"],
        &["--role", "king"],
        &["--set", "novalue"],
        &["config"],
    ] {
        exits(dir.path(), args, 2).with_context(|| format!("{args:?}"))?;
    }
    Ok(())
}

/// CI has neither the identity nor the deny list of the short config.
#[test]
fn the_production_config_is_safe_and_can_be_checked_without_its_files() -> Result {
    let dir = tempfile::tempdir()?;
    let run = |line: &str, code| exits(dir.path(), &line.split(' ').collect::<Vec<_>>(), code);
    for role in ["proxy", "agent"] {
        let init = format!("config init {role} --production --name absent-1 --proxy p2");
        run(&format!("{init} --output {role}.toml"), 0)?;
        let check = format!("config check --config {role}.toml");
        run(&check, 2)?;
        let (json, _) = run(&format!("{check} --skip-missing-files --json"), 0)?;
        let expected = json!([
            format!("{role}.toml:3: join: /var/lib/mesh/absent-1/absent-1.join does not exist"),
            format!("{role}.toml:6: tls.deny: /var/lib/mesh/absent-1/denied.txt does not exist"),
        ]);
        let printed: serde_json::Value = serde_json::from_str(&json)?;
        assert_eq!(printed["unchecked"], expected);
        run(
            &format!("{check} --skip-missing-files --set log.levl=info"),
            2,
        )?;
    }
    let proxy = std::fs::read_to_string(dir.path().join("proxy.toml"))?;
    let (explained, _) = run("config init proxy", 0)?;
    // The unit cannot write beside the config.
    ensure!(!explained.contains("\nstate_dir"), "{explained}");
    for text in [proxy, explained] {
        ensure!(text.contains("\ndial_needs_grant = true"), "{text}");
        ensure!(text.contains("\nwho = [\"group:admins\"]"), "{text}");
        ensure!(!text.contains("\n[[ingress]]"), "{text}");
    }
    // An empty list would shut out the services of an included file.
    let agent = std::fs::read_to_string(dir.path().join("agent.toml"))?;
    ensure!(!agent.contains("allow"), "{agent}");
    Ok(())
}

#[test]
fn setup_says_that_it_changes_only_toml() -> Result {
    let dir = tempfile::tempdir()?;
    std::fs::write(dir.path().join("a1.yaml"), "role: agent")?;
    let allow = ["setup", "allow", "127.0.0.1:22", "--dir", "."];
    let (_, error) = exits(dir.path(), &allow, 2)?;
    ensure!(
        error.contains("TOML") && error.contains("a1.yaml"),
        "{error}"
    );
    Ok(())
}
