//! Which identity and which proxies a command uses.

use std::fs;

use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::{Result, binary};

use super::support::{Account, bundle, cluster};

#[test]
fn flags_and_variables_take_precedence() -> Result {
    let (fleet, account) = (cluster("")?, Account::new()?);
    account.login(&bundle(&fleet, "user", "alice")?)?;
    account.write("bob.join", bundle(&fleet, "user", "bob")?)?;
    binary::must(
        fleet.dir(),
        &["certs", "issue", "user", "eve", "--dir", "."],
    )?;
    let eve = fleet.dir().join("eve.pem");
    let (proxy, agent) = (fleet.proxies[0].quic, fleet.agents[0].admin);
    for (line, expected) in [
        ("status", "proxy proxy-1"),
        ("agents", "a1"),
        ("services", "no agent"),
        ("explain a1", "as user:alice"),
        (&format!("explain a1 --proxy {proxy}"), "as user:alice"),
        ("explain a1 --identity bob.join", "as user:bob"),
        ("explain a1 MESH_IDENTITY=bob.join", "as user:bob"),
        (
            &format!("explain a1 --identity {}", eve.display()),
            "as user:eve",
        ),
        (&format!("status --admin http://{agent}"), "agent a1"),
        (&format!("status MESH_ADMIN=http://{agent}"), "agent a1"),
    ] {
        account.mesh(line, 0, expected)?;
    }
    account.mesh("certs deny agent:a9", 1, "user:alice may not")?;
    Ok(())
}

#[test]
fn verbs_for_one_node_never_take_the_proxies_of_a_login() -> Result {
    let (fleet, account) = (cluster("")?, Account::new()?);
    account.login(&bundle(&fleet, "user", "alice")?)?;
    account.mesh("drain --identity alice.join", 2, "write --proxy")?;
    let named = format!("drain --proxy {}", fleet.proxies[0].quic);
    account.mesh(&named, 1, "user:alice may not")?;
    // A verb that reads the damaged login fails with 2.
    fs::write(account.stored("test.example.com.join"), "")?;
    account.mesh("status", 2, "the login")?;
    // In an empty network, so that no verb can reach a node of this host.
    for line in ["drain", "log-level", "agents kick a1", "debug bundle"] {
        let mut isolated = mesh_harness::programs::command("unshare")?;
        isolated
            .args(["--map-root-user", "--net"])
            .arg(binary::path()?)
            .args(line.split(' '))
            .env_clear()
            .env("HOME", account.home());
        let error = mesh_harness::programs::run(&mut isolated)?.stderr;
        assert!(error.contains("http://127.0.0.1:7480"), "{line}: {error}");
    }
    Ok(())
}

#[test]
fn another_authority_never_gets_the_proxies_of_a_login() -> Result {
    let (fleet, account) = (cluster("")?, Account::new()?);
    account.login(&bundle(&fleet, "user", "alice")?)?;
    let namesake = Fleet::new(0, 0)?;
    binary::must(
        namesake.dir(),
        &["certs", "issue", "user", "alice", "--dir", "."],
    )?;
    let identity = namesake.dir().join("alice.pem");
    for verb in ["agents", "forward 0:a1/127.0.0.1:1"] {
        let line = format!("{verb} --identity {}", identity.display());
        account.mesh(&line, 2, "no proxy is named")?;
    }
    Ok(())
}

#[test]
fn each_cluster_has_a_login() -> Result {
    let (fleet, account) = (cluster("")?, Account::new()?);
    account.login(&bundle(&fleet, "user", "alice")?)?;
    account.mesh("certs init --cluster other.example.com", 0, "wrote")?;
    let nowhere = free_port()?;
    let bundle = format!("certs bundle user bob --proxy {nowhere} --output bob.join");
    account.mesh(&bundle, 0, "mesh login bob.join")?;
    account.mesh("login bob.join", 0, "no proxy has confirmed")?;
    account.mesh("ssh-config", 0, "Match host \"*.other.example.com,")?;

    account.mesh("login --use third.example.com", 2, "not logged in to")?;
    account.mesh("login --use test.example.com", 0, "commands now use")?;
    account.mesh("explain a1", 0, "as user:alice")?;
    account.mesh("logout", 0, "select another login")?;
    account.mesh("ssh-config", 2, "no login is selected")?;
    account.mesh("login --list", 0, "other.example.com  bob")?;
    Ok(())
}
