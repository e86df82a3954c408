//! `mesh certs bundle`, `--join`, `--allow` and `mesh config init`: the steps from an authority to a running node on
//! another machine.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::ensure;
use mesh_harness::binary::{self, Process};
use mesh_harness::command_line::{checked, exits, mode, proxy_config};
use mesh_harness::processes::{CLUSTER, Fleet};
use mesh_harness::programs::{command, run};
use mesh_harness::{Result, http, probe, web};

/// Runs `mesh certs bundle agent NAME` with standard output redirected to a file.
fn bundle(fleet: &Fleet, name: &str, file: &Path) -> Result<String> {
    let output = binary::command(fleet.dir(), &[])?
        .args(["certs", "bundle", "agent", name, "--dir", "."])
        .args(["--proxy", &fleet.proxies[0].quic.to_string()])
        .stdout(File::create(file)?)
        .output()?;
    Ok(checked(&output, 0)?.1)
}

/// The join file is all that another machine needs. Targets are allowed on that machine.
#[tokio::test]
async fn an_agent_joins_with_one_file() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let there = tempfile::tempdir()?;
    let file = there.path().join("far.join");
    // A shell creates the file with these permissions under the usual umask.
    fs::write(&file, "")?;
    fs::set_permissions(&file, Permissions::from_mode(0o644))?;
    let printed = bundle(&fleet, "far", &file)?;
    ensure!(mode(&file)? == 0o600, "others can read the key");
    for part in [
        &format!("spiffe://{CLUSTER}/agent/far until "),
        "mesh setup agent far.join --allow ",
        "mesh --role agent --join far.join --allow ",
        "private key",
    ] {
        ensure!(printed.contains(part), "{part} is not in\n{printed}");
    }
    ensure!(!printed.contains("BEGIN"), "{printed}");
    ensure!(!fleet.dir().join("far.key").exists());
    let (shown, _) = exits(there.path(), &["certs", "show", "far.join"], 0)?;
    ensure!(
        shown.contains("far") && shown.contains("authority"),
        "{shown}"
    );

    let mut proxy = fleet.spawn("proxy", &proxy_config(&fleet, "0s", "5s", ""))?;
    proxy.wait_for_log("proxy started")?;
    let echo = web::start().await?;
    let path = format!("/client/far/http/{}/", echo.addr);

    // Without `--allow`, every dial is refused, and the log has a warning.
    let mut closed = Process::start(there.path(), &["--join", "far.join"])?;
    closed.wait_for_log("connected to a proxy")?;
    ensure!(
        closed.log().contains("nothing is allowed"),
        "{}",
        closed.log()
    );
    probe::eventually("the dial is refused", || async {
        let answer = http::get(fleet.proxies[0].http, &path).await?;
        ensure!(answer.status == 403, "{}", answer.text());
        Ok(())
    })
    .await?;
    closed.signal("TERM")?;
    ensure!(closed.wait()?.success(), "{}", closed.log());

    let allow = [
        "--role",
        "agent",
        "--join",
        "far.join",
        "--allow",
        "127.0.0.1:*",
    ];
    let mut agent = Process::start(there.path(), &allow)?;
    agent.wait_for_log("connected to a proxy")?;
    ensure!(
        !agent.log().contains("nothing is allowed"),
        "{}",
        agent.log()
    );
    probe::eventually("the service is reached", || async {
        let answer = http::get(fleet.proxies[0].http, &path).await?;
        ensure!(answer.status == 200, "{}", answer.text());
        Ok(())
    })
    .await?;
    agent.signal("TERM")?;
    ensure!(agent.wait()?.success(), "{}", agent.log());
    Ok(())
}

#[test]
fn variables_alone_start_an_agent() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let file = fleet.dir().join("far.join");
    bundle(&fleet, "far", &file)?;
    let text = fs::read_to_string(&file)?;
    let mut proxy = fleet.spawn("proxy", &proxy_config(&fleet, "0s", "5s", ""))?;
    proxy.wait_for_log("proxy started")?;
    for join in [data_encoding::BASE64.encode(text.as_bytes()), text] {
        let variables = [
            ("MESH__JOIN", join.as_str()),
            ("MESH__AGENT__ALLOW", "127.0.0.1:80, 127.0.0.1:81"),
        ];
        let mut start = binary::command(fleet.dir(), &[])?;
        start.envs(variables);
        let mut agent = Process::spawn(start)?;
        agent.wait_for_log("connected to a proxy")?;
        ensure!(!agent.log().contains("a restart loses renewed certificates"));

        let mut show = binary::command(fleet.dir(), &["config", "show", "--state-dir", "state"])?;
        let (shown, warnings) = checked(&show.envs(variables).output()?, 0)?;
        for part in [
            r#"["127.0.0.1:80", "127.0.0.1:81"]"#,
            r#"join = "(the given join file)""#,
        ] {
            ensure!(shown.contains(part), "{shown}");
        }
        ensure!(!warnings.contains("a restart loses"), "{warnings}");
    }
    Ok(())
}

/// A join file contains a private key: the command does not print it to a terminal and overwrites no file.
#[test]
fn a_bundle_is_kept_private() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let node = binary::path()?;
    let bundle = format!(
        "{} certs bundle agent far --dir . --proxy lb.example.com",
        node.display()
    );
    // `script` runs the command with a terminal.
    let shown = run(command("script")?.current_dir(fleet.dir()).args([
        "--quiet",
        "--return",
        "--command",
        &bundle,
        "/dev/null",
    ]))?;
    ensure!(shown.code() == Some(2), "{shown:?}");
    ensure!(shown.text().contains("--output far.join"), "{shown:?}");
    ensure!(!shown.text().contains("BEGIN"), "{shown:?}");

    let to_file = [
        "certs", "bundle", "agent", "far", "--dir", ".", "--proxy", "a:1,b", "--output", "far.join",
    ];
    let (printed, _) = exits(fleet.dir(), &to_file, 0)?;
    ensure!(
        printed.starts_with("wrote far.join\n") && !printed.contains("BEGIN"),
        "{printed}"
    );
    ensure!(mode(fleet.dir().join("far.join"))? == 0o600);
    let before = fs::read_to_string(fleet.dir().join("far.join"))?;
    ensure!(
        before.contains("\"a:1\"") && before.contains("\"b:7443\""),
        "{before}"
    );
    let (_, error) = exits(fleet.dir(), &to_file, 1)?;
    ensure!(error.contains("never overwritten"), "{error}");
    ensure!(fs::read_to_string(fleet.dir().join("far.join"))? == before);

    for (args, code, why) in [
        (&["agent", "far", "--dir", "."][..], 2, "--proxy"),
        (
            &["agent", "far", "--dir", ".", "--proxy", "quic://x"],
            2,
            "--proxy",
        ),
        (&["user", "alice", "--dir", "."], 2, "--proxy"),
        (
            &["user", "Alice.Smith", "--dir", ".", "--proxy", "a:1"],
            2,
            "write alice-smith",
        ),
        (&["agent", "far", "--proxy", "a:1"], 1, "certs/ca.pem"),
    ] {
        let args = [&["certs", "bundle"], args].concat();
        let (printed, error) = exits(fleet.dir(), &args, code)?;
        ensure!(
            printed.is_empty() && error.contains(why),
            "{args:?}: {printed}{error}"
        );
    }
    Ok(())
}

/// Errors in a join file are reported like those in a config.
#[test]
fn invalid_join_files_are_rejected() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let at = |name: &str| fleet.dir().join(name);
    bundle(&fleet, "far", &at("far.join"))?;
    let good = fs::read_to_string(at("far.join"))?;
    fs::write(at("empty.join"), "")?;
    fs::write(at("cut.join"), &good[..good.len() - 60])?;
    fs::write(at("open.join"), &good)?;
    fs::set_permissions(at("open.join"), Permissions::from_mode(0o644))?;
    fs::write(
        at("both.toml"),
        "join = \"far.join\"\n[tls]\nca = \"ca.pem\"\n",
    )?;
    for (args, code, why) in [
        (&["--join", "far.join"][..], 0, "nothing is allowed"),
        (&["--join", "open.join"], 0, "chmod 600"),
        (
            &["--join", "none.join"],
            2,
            "--join: none.join does not exist",
        ),
        (&["--join", "empty.join"], 2, "--join: empty.join is empty"),
        (&["--join", "cut.join"], 2, "is cut off: copy it again"),
        (&["--join", "a1.pem"], 2, "a1.pem:1 is not a join file"),
        (
            &["--join", "far.join", "--role", "proxy"],
            2,
            "far.join is the certificate of agent \"far\"",
        ),
        (
            &["--join", "far.join", "--allow", "everything"],
            2,
            "--allow: agent.allow[0]",
        ),
        (&["--config", "both.toml"], 2, "both.toml:3: tls.ca"),
    ] {
        let args = [&["config", "check"], args].concat();
        let (_, reported) = exits(fleet.dir(), &args, code)?;
        ensure!(reported.contains(why), "{args:?}: {reported}");
        ensure!(!reported.contains("BEGIN"), "{reported}");
    }
    // Containers can use an environment variable instead.
    let output = binary::command(fleet.dir(), &[])?
        .env("MESH__JOIN", "far.join")
        .args(["config", "show", "--allow", "127.0.0.1:22"])
        .output()?;
    let (shown, warnings) = checked(&output, 0)?;
    ensure!(warnings.is_empty(), "{warnings}");
    for line in [
        "role = \"agent\"",
        "name = \"far\"",
        &format!("proxies = [\"{}\"]", fleet.proxies[0].quic),
        "allow = [\"127.0.0.1:22\"]",
    ] {
        ensure!(shown.contains(line), "{line} is not in\n{shown}");
    }
    ensure!(!shown.contains("BEGIN"), "{shown}");
    Ok(())
}

/// `config init` writes a config that is valid as soon as the certificates exist, and never overwrites a file.
#[test]
fn config_init_writes_valid_configs() -> Result {
    let fleet = Fleet::new(1, 1)?;
    for (role, name) in [("proxy", "proxy-1"), ("agent", "a1")] {
        let file = format!("{role}.toml");
        let init = ["config", "init", role, "--name", name, "--output", &file];
        let (printed, _) = exits(fleet.dir(), &init, 0)?;
        ensure!(
            printed.contains(&format!("mesh config check --config {file}")),
            "{printed}"
        );
        let (good, _) = exits(fleet.dir(), &["config", "check", "--config", &file], 0)?;
        ensure!(good.contains(&format!("/{role}/{name}")), "{good}");
        let before = fs::read(fleet.dir().join(&file))?;
        let (_, error) = exits(fleet.dir(), &init, 1)?;
        ensure!(error.contains("already exists"), "{error}");
        ensure!(fs::read(fleet.dir().join(&file))? == before);
        let (shown, _) = exits(fleet.dir(), &["config", "init", role, "--name", name], 0)?;
        ensure!(shown.as_bytes() == before, "{shown}");
    }

    let init = ["config", "init", "agent", "--allow", "unix:/a,127.0.0.1:80"];
    let (_, warning) = exits(fleet.dir(), &init, 0)?;
    ensure!(warning.contains("is one path"), "{warning}");
    let init = "config init agent --allow db:5432,everything --output bad.toml";
    let (_, error) = exits(fleet.dir(), &Vec::from_iter(init.split(' ')), 2)?;
    ensure!(error.contains("\"everything\""), "{error}");
    ensure!(!fleet.dir().join("bad.toml").exists());

    // With a join file, the certificates are written, too.
    bundle(&fleet, "far", &fleet.dir().join("far.join"))?;
    let init = [
        "config",
        "init",
        "agent",
        "--join",
        "far.join",
        "--allow",
        "127.0.0.1:22",
        "--output",
        "etc/agent.toml",
    ];
    exits(fleet.dir(), &init, 0)?;
    ensure!(mode(fleet.dir().join("etc/far.key"))? == 0o600);
    ensure!(fs::read(fleet.dir().join("etc/denied.txt"))?.is_empty());
    let (good, warnings) = exits(
        fleet.dir(),
        &["config", "check", "--config", "etc/agent.toml"],
        0,
    )?;
    ensure!(
        good.contains("/agent/far") && warnings.is_empty(),
        "{good}{warnings}"
    );
    let (shown, _) = exits(
        fleet.dir(),
        &["config", "show", "--config", "etc/agent.toml"],
        0,
    )?;
    ensure!(
        shown.contains(&format!("proxies = [\"{}\"]", fleet.proxies[0].quic)),
        "{shown}"
    );
    let enrol = "certs bundle enrol web --dir . --proxy p1 --output web.join";
    exits(fleet.dir(), &Vec::from_iter(enrol.split(' ')), 0)?;
    let init = "config init agent --join web.join --output web/agent.toml";
    let (_, error) = exits(fleet.dir(), &Vec::from_iter(init.split(' ')), 2)?;
    ensure!(error.contains("is an enrolment file"), "{error}");
    for args in [
        &["config", "init", "agent", "--join", "far.join"][..],
        &["config", "init", "proxy", "--allow", "127.0.0.1:22"],
        &["config", "init", "agent", "--name", "ca"],
        &["config", "init"],
    ] {
        exits(fleet.dir(), args, 2)?;
    }
    Ok(())
}

#[test]
fn the_advice_for_a_pipe_reads_standard_input() -> Result {
    let fleet = Fleet::new(0, 0)?;
    for (identity, expected) in [
        ("agent a1", "mesh setup agent - --allow "),
        ("enrol web", "mesh setup agent - --allow "),
        ("user bob", "mesh login -\n"),
        ("proxy p2", "mesh setup proxy - --advertise "),
        ("agent signer", "mesh certs serve --join signer.join"),
    ] {
        let line = format!("certs bundle {identity} --dir . --proxy p1");
        let (_, advice) = exits(fleet.dir(), &Vec::from_iter(line.split(' ')), 0)?;
        ensure!(advice.contains(expected), "{advice}");
    }
    Ok(())
}

#[test]
fn a_pasted_file_works_and_a_damaged_one_is_named_so() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let file = fleet.dir().join("far.join");
    bundle(&fleet, "far", &file)?;
    let text = fs::read_to_string(&file)?;
    fs::write(&file, text.replace('\n', "\n  "))?;
    let show = "config show --join far.join --allow 127.0.0.1:22,127.0.0.1:80 --allow unix:/a,127.0.0.1:81";
    let (shown, warning) = exits(fleet.dir(), &Vec::from_iter(show.split(' ')), 0)?;
    ensure!(
        shown.contains("\"127.0.0.1:22\"") && shown.contains("\"127.0.0.1:80\""),
        "{shown}"
    );
    ensure!(warning.contains("is one path"), "{warning}");

    let without_key = text.split_once("PRIVATE").unwrap_or_default().0;
    for (damaged, cause) in [
        ("", "is empty"),
        (without_key, "is cut off"),
        (&text.replace('\n', " "), "has lost its line breaks"),
    ] {
        fs::write(&file, damaged)?;
        let (_, error) = exits(fleet.dir(), &["certs", "show", "far.join"], 1)?;
        ensure!(error.contains(&format!("far.join {cause}")), "{error}");
    }
    Ok(())
}
