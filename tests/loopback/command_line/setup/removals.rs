//! Taking access away in a mesh of two proxies.

use std::fs;
use std::net::TcpListener;

use anyhow::ensure;
use mesh_harness::binary::Process;
use mesh_harness::ports::free_port;
use mesh_harness::{Result, probe};

use super::changes::set_up_proxy;
use super::{cluster, expect, ports, words};

#[tokio::test]
async fn a_removal_reaches_each_proxy_and_names_a_stopped_one() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    let run = |line: &str, code, part: &str| expect(dir, line, code, part);
    let setup =
        |line: &str, code, part: &str| run(&format!("setup {line} --dir first"), code, part);
    let start = |line: &str, log| {
        let mut process = Process::start(dir, &words(line))?;
        process.wait_for_log(log)?;
        anyhow::Ok(process)
    };
    let state = |file: &str| {
        fs::read_to_string(dir.join("first/state/proxy-1").join(file)).unwrap_or_default()
    };
    let (one, two, admin) = (free_port()?, free_port()?, "--identity first/admin.join");
    run(&cluster(one.port())?, 0, "wrote")?;
    setup("user bob --agent a1", 0, "bob.join")?;
    let first = start("--config first/proxy-1.toml", "proxy started")?;
    let bundle = |line: &str| {
        run(
            &format!("certs bundle {line} --dir first/signer --proxy {one}"),
            0,
            "wrote",
        )
    };
    bundle("proxy proxy-2 --output 2.join")?;
    let files = "--shared first/shared --deny first/state/proxy-1/denied.txt";
    run(
        &format!(
            "setup proxy 2.join --advertise {two} {files} --dir second {}",
            ports()?
        ),
        0,
        "wrote",
    )?;
    let mut second = start("--config second/proxy-2.toml", "connected to a peer")?;
    probe::until("proxy-1 has stored its peer", || {
        state("history.json").contains("proxy-2")
    })
    .await?;

    // Only the certificate at the other proxy has the group.
    bundle("user eve --group ops --output eve.join")?;
    let forward = format!(
        "forward {}:a1/service:web --identity eve.join --proxy {two}",
        free_port()?.port()
    );
    let _eve = Process::start(dir, &words(&forward))?;
    let explain = format!("explain a1/service:web --as user:eve {admin}");
    probe::eventually("eve has her group", || async {
        run(&explain, 1, "(in group:ops)")
    })
    .await?;

    let as_bob = format!("agents --identity first/bob.join --proxy {two}");
    run(&as_bob, 0, "")?;
    let output = setup("user bob --remove", 0, "denied at proxy-1 and proxy-2")?;
    ensure!(!output.contains("check the name"), "{output}");
    run(&as_bob, 1, "denied")?;
    let forget = format!("peers forget proxy-2 {admin}");
    run(&forget, 1, "knows no stopped proxy")?;

    second.signal("TERM")?;
    second.wait_for_log("disconnected from a peer")?;
    drop((first, second));
    let port = format!("port {} --remove", free_port()?.port());
    setup(&port, 0, "has not changed the access at proxy-2")?;
    let _first = start("--config first/proxy-1.toml", "proxy started")?;
    setup(&port, 0, "at proxy-2, which is stopped")?;
    setup("user bob --remove", 0, "proxy-2 is stopped")?;

    run(&forget, 0, "forgot proxy-2")?;
    let output = setup("user bbo --remove", 0, "check the name")?;
    ensure!(
        !output.contains("proxy-2") && state("denials.json").contains("user/bbo"),
        "{output}"
    );
    run(&format!("certs deny user:joe {admin}"), 0, "denied at")?;
    setup(
        "user joe --agent a1",
        0,
        "rejects the new certificate of joe",
    )?;
    Ok(())
}

#[test]
fn only_single_sign_on_keeps_its_names_from_getting_a_key() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    let user = |line: &str, code, part| {
        expect(
            dir,
            &format!("setup user {line} --agent a1 --dir first"),
            code,
            part,
        )
    };
    expect(dir, &cluster(free_port()?.port())?, 0, "wrote")?;
    user("job-old", 0, "login job-old.join")?;
    fs::write(dir.join("first/signer/sso.toml"), "")?;
    for name in ["sso-bob", "job-deploy"] {
        user(name, 0, "gets no join file")?;
        ensure!(dir.join(format!("first/shared/user-{name}.toml")).exists());
        ensure!(!dir.join(format!("first/{name}.join")).exists());
    }
    user("bob@example.com", 1, "cannot derive the name")?;
    user("sso-bob --remove", 1, "can log in again").map(drop)
}

#[test]
fn the_address_of_a_removed_service_is_refused() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    let run = |line: &str, part: &str| expect(dir, line, 0, part);
    let (address, listener) = (free_port()?, TcpListener::bind("127.0.0.1:0")?);
    let db = listener.local_addr()?;
    run(&cluster(address.port())?, "wrote")?;
    let mut proxy = Process::start(dir, &["--config", "first/proxy-1.toml"])?;
    proxy.wait_for_log("proxy started")?;
    let bundle = "certs bundle agent a1 --dir first/signer --output a1.join";
    run(&format!("{bundle} --proxy {address}"), "wrote")?;
    let targets = format!("--allow {address} --service db={db} {}", ports()?);
    run(
        &format!("setup agent a1.join --dir agent {targets}"),
        "wrote",
    )?;
    let mut agent = Process::start(dir, &["--config", "agent/a1.toml"])?;
    agent.wait_for_log("connected to a proxy")?;

    let check = format!("setup user bob --agent a1 --target {db} --dir first");
    run(&check, &format!("user:bob reaches {db}"))?;
    run("setup allow db --remove --dir agent", "checks: ok")?;
    // Only the tag in the agent's refusal leads to this remedy.
    run(&check, &format!("setup allow {db}`")).map(drop)
}

#[test]
fn a_removal_beside_a_typo_is_written_and_says_what_stays_in_force() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    let address = set_up_proxy(dir)?;
    let setup = |line: &str, code, part: &str| {
        expect(dir, &format!("setup {line} --dir first"), code, part)
    };
    let port = free_port()?.port();
    let subjects = [
        ("site a.localhost".to_owned(), "site-a.localhost".to_owned()),
        (format!("port {port}"), format!("port-tcp-{port}")),
        ("user group:ops".to_owned(), "group-ops".to_owned()),
    ];
    for (subject, _) in &subjects {
        setup(
            &format!("{subject} --agent a1 --target service:web"),
            0,
            "wrote",
        )?;
    }
    fs::write(dir.join("first/shared/typo.toml"), "[[grant]]\nwoh = []\n")?;

    // The valid part still shows that a removal would give everyone access.
    let main = dir.join("first/proxy-1.toml");
    let strict = fs::read_to_string(&main)?;
    fs::write(&main, strict.replace("dial_needs_grant = true", ""))?;
    setup(
        &format!("port {port} --remove"),
        1,
        "every site and port would admit",
    )?;
    fs::write(&main, strict)?;

    for (subject, file) in &subjects {
        let output = setup(&format!("{subject} --remove"), 1, "stays in force")?;
        ensure!(
            output.contains("typo.toml") && !output.contains("at once"),
            "{output}"
        );
        ensure!(!dir.join(format!("first/shared/{file}.toml")).exists());
    }

    let bundle = "certs bundle agent a1 --dir first/signer --output a1.join";
    expect(dir, &format!("{bundle} --proxy {address}"), 0, "wrote")?;
    fs::create_dir(dir.join("agent"))?;
    let config = dir.join("agent/a1.toml");
    fs::write(
        &config,
        "role = 'agent'\njoin = '../a1.join'\n[agent]\ntypo = 1\nallow = ['127.0.0.1:1', '127.0.0.1:2']\n",
    )?;
    expect(dir, "setup allow 127.0.0.1:3 --dir agent", 2, "typo")?;
    expect(
        dir,
        "setup allow 127.0.0.1:2 --remove --dir agent",
        1,
        "127.0.0.1:2 stays in force",
    )?;
    ensure!(!fs::read_to_string(&config)?.contains("127.0.0.1:2"));
    Ok(())
}

#[test]
fn only_a_removed_password_succeeds_while_the_proxy_rejects_its_config() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    set_up_proxy(dir)?;
    let setup = |line: &str, code, part: &str| {
        expect(dir, &format!("setup {line} --dir first"), code, part)
    };
    let site = "site a.localhost --agent a1 --target service:web";
    setup(&format!("{site} --password bob"), 0, "wrote")?;
    let mut proxy = Process::start(dir, &["--config", "first/proxy-1.toml"])?;
    proxy.wait_for_log("proxy started")?;
    // Only the running proxy finds this error.
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let held = listener.local_addr()?;
    let ingress = format!(
        "[[ingress]]\nkind = 'tcp'\nlisten = '{held}'\nagent = 'a1'\ntarget = 'service:ssh'\n"
    );
    fs::write(dir.join("first/shared/own.toml"), ingress)?;

    setup("password a.localhost carol", 1, "was rejected")?;
    setup("password a.localhost bob --remove", 0, "was rejected")?;
    setup("site a.localhost --remove", 1, "was rejected").map(drop)
}

#[test]
fn a_removal_fails_if_another_file_has_its_subject() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    let address = set_up_proxy(dir)?;
    let grant = "[[grant]]\nwho = ['group:ops', 'group:dev-*']\nmay = ['dial']\n";
    fs::write(dir.join("first/shared/own.toml"), grant)?;
    for (group, code, part) in [("ops", 1, "still has a grant"), ("dev-1", 0, "also apply")] {
        let line = format!("setup user group:{group} --remove --dir first");
        expect(dir, &line, code, part)?;
    }

    let bundle = "certs bundle agent a1 --dir first/signer --output a1.join";
    expect(dir, &format!("{bundle} --proxy {address}"), 0, "wrote")?;
    fs::create_dir_all(dir.join("agent/conf.d"))?;
    let service =
        |name, port| format!("[[service]]\nname = '{name}'\naddress = '127.0.0.1:{port}'\n");
    let main = "role = 'agent'\njoin = '../a1.join'\ninclude = 'conf.d'\n";
    fs::write(
        dir.join("agent/a1.toml"),
        format!("{main}{}", service("ssh", 1)),
    )?;
    fs::write(dir.join("agent/conf.d/db.toml"), service("db", 2))?;
    for (name, code, part) in [
        ("service:ssh", 0, "- name = 'ssh'"),
        ("db", 1, "still has the entry"),
    ] {
        let line = format!("setup allow {name} --remove --dir agent");
        expect(dir, &line, code, part)?;
    }
    Ok(())
}

#[test]
fn a_removal_keeps_the_passwords_that_a_file_with_a_typo_uses() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    set_up_proxy(dir)?;
    let shared = dir.join("first/shared");
    for name in ["a", "b"] {
        let line = format!(
            "setup site {name}.localhost --agent a1 --target service:web --password bob --dir first"
        );
        expect(dir, &line, 0, "wrote")?;
    }
    fs::write(
        shared.join("own.toml"),
        "[[site]\nauth.tokens_file = 'site-a.localhost.tokens'\n",
    )?;
    for (name, is_kept) in [("a", true), ("b", false)] {
        let line = format!("setup site {name}.localhost --remove --dir first");
        expect(dir, &line, 1, "stays in force")?;
        assert_eq!(
            shared
                .join(format!("site-{name}.localhost.tokens"))
                .exists(),
            is_kept
        );
    }
    Ok(())
}

#[test]
fn an_old_copy_of_the_shared_files_names_the_access_that_returns() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    let address = set_up_proxy(dir)?;
    // Both proxies are on one host, so they cannot share the ingress.
    let ingress = dir.join("first/shared/ingress.toml");
    let main = dir.join("first/proxy-1.toml");
    fs::write(
        &main,
        fs::read_to_string(&main)? + &fs::read_to_string(&ingress)?,
    )?;
    fs::remove_file(ingress)?;
    let mut proxy = Process::start(dir, &["--config", "first/proxy-1.toml"])?;
    proxy.wait_for_log("proxy started")?;
    let run = |line: &str, part: &str| expect(dir, line, 0, part);
    let site = "setup site a.localhost --agent a1 --target service:web";
    run(&format!("{site} --password bob --dir first"), "wrote")?;
    run("setup user group:ops --agent a1 --dir first", "wrote")?;
    let bundle = "certs bundle proxy proxy-2 --dir first/signer --output 2.join";
    run(&format!("{bundle} --proxy {address}"), "wrote")?;
    let second = format!(
        "setup proxy 2.join --advertise {} --shared first/shared --deny first/state/proxy-1/denied.txt --dir second {}",
        free_port()?,
        ports()?
    );
    ensure!(!run(&second, "wrote")?.contains("access:"));
    run(&format!("{site} --remove --dir second"), "removed")?;
    run("setup user group:ops --remove --dir second", "removed")?;

    let output = run(&second, "gained by group:ops: dial every target of a1")?;
    ensure!(
        output.contains("-bob: the sites and ingresses that use site-a.localhost.tokens"),
        "{output}"
    );
    ensure!(!run(&second, "kept")?.contains("access:"));
    Ok(())
}
