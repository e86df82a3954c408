//! Renewal between processes of the real binary.

use std::fs;

use anyhow::ensure;
use certs::{Authority, Kind};
use mesh_harness::binary::{self, Process};
use mesh_harness::pki::{issue_aged, overdue_join_file};
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::{Result, programs};
use node::config::join::JoinFile;

const RENEWED: &str = "renewed the certificate";

/// Starts a proxy and the signer. The signer has a join token, which must cause no warning.
fn start() -> Result<(Fleet, Process)> {
    let mut fleet = Fleet::new(1, 0)?;
    fleet.start_proxy(0, 1, "")?;
    let proxy = fleet.proxies[0].quic;
    let bundle =
        format!("certs bundle agent signer --dir . --days 1 --proxy {proxy} --output signer.join");
    binary::must(fleet.dir(), &bundle.split(' ').collect::<Vec<_>>())?;
    let serve = ["certs", "serve", "--dir", ".", "--join", "signer.join"];
    let mut signer = Process::start(fleet.dir(), &serve)?;
    signer.wait_for_log("ready: renews certificates of test.example.com for 30 days each")?;
    ensure!(!signer.log().contains("expires"), "{}", signer.log());
    let status = binary::must(fleet.dir(), &["status", "--admin", &fleet.proxies[0].url()])?;
    ensure!(!status.contains("expires"), "{status}");
    Ok((fleet, signer))
}

#[test]
fn a_copied_machine_is_not_locked_out() -> Result {
    let (fleet, _signer) = start()?;
    let proxy = fleet.proxies[0].quic.to_string();
    let original = overdue_join_file(&Authority::load(fleet.dir())?, "a1", &proxy)?;
    let files = ["first.join", "copy.join"];
    let (mut running, mut keys) = (Vec::new(), Vec::new());
    for file in files {
        let path = fleet.dir().join(file);
        fs::write(&path, &original)?;
        let mut agent = Process::start(fleet.dir(), &["--join", file])?;
        agent.wait_for_log(RENEWED)?;
        running.push(agent);
        keys.push(JoinFile::read(&path).map_err(anyhow::Error::msg)?.key);
    }
    ensure!(keys[0] != keys[1] && !keys.iter().any(|key| original.contains(key)));
    for (agent, file) in running.iter_mut().zip(files) {
        agent.signal("TERM")?;
        agent.wait()?;
        *agent = Process::start(fleet.dir(), &["--join", file])?;
        agent.wait_for_log("connected to a proxy")?;
        ensure!(!agent.log().contains("expires"), "{}", agent.log());
    }
    Ok(())
}

#[test]
fn openssl_verifies_renewed_certificates() -> Result {
    let (mut fleet, _signer) = start()?;
    let authority = Authority::load(fleet.dir())?;
    issue_aged(&authority, Kind::Agent, "a1", 5)?.save(fleet.dir())?;
    fleet.start_agent(1, &[0], 0)?;
    fleet.agents[0].process.wait_for_log(RENEWED)?;
    let aged = issue_aged(&authority, Kind::Proxy, "proxy-1", 5)?;
    fs::write(fleet.dir().join("proxy-1.key"), aged.key_pem)?;
    fs::write(fleet.dir().join("proxy-1.pem"), aged.cert_pem)?;
    fleet.proxies[0]
        .process
        .as_mut()
        .unwrap()
        .wait_for_log(RENEWED)?;

    // The previous certificates have expired by then.
    let later = certs::Validity::days(29)?.not_after();
    for checks in [
        "-purpose sslclient a1.pem proxy-1.pem",
        "-purpose sslserver -verify_hostname lb.example.com -verify_ip 127.0.0.1 proxy-1.pem",
    ] {
        let args = format!("verify -x509_strict -CAfile ca.pem -attime {later} {checks}");
        let mut openssl = programs::command("openssl")?;
        programs::run(openssl.args(args.split(' ')).current_dir(fleet.dir()))?.must()?;
    }
    Ok(())
}

#[test]
fn the_proxy_reports_an_unsaved_renewal() -> Result {
    let (fleet, _signer) = start()?;
    let (proxy, path) = (
        fleet.proxies[0].quic.to_string(),
        fleet.dir().join("a1.join"),
    );
    let original = overdue_join_file(&Authority::load(fleet.dir())?, "a1", &proxy)?;
    fs::write(&path, &original)?;
    // Unlike permissions, this also stops root.
    let lock = fs::File::open(&path)?;
    lock.lock()?;
    let mut agent = Process::start(fleet.dir(), &["--join", "a1.join"])?;
    agent.wait_for_log("cannot save the renewed certificate")?;
    agent.wait_for_log("the replaced connection has ended")?;
    fleet.until_status(0, &|status| status.contains("a1 expires in 4 days"))?;
    ensure!(fs::read_to_string(&path)? == original);

    let bundle = format!("certs bundle agent a1 --dir . --proxy {proxy} --output new.join");
    binary::must(fleet.dir(), &bundle.split(' ').collect::<Vec<_>>())?;
    fs::rename(fleet.dir().join("new.join"), path)?;
    fleet.until_status(0, &|status| {
        status.contains("agents 2 in 2 sessions") && !status.contains("expires")
    })
}

#[test]
fn a_proxy_starts_after_a_crash_between_the_writes() -> Result {
    let mut fleet = Fleet::new(2, 0)?;
    let read = |name| fs::read_to_string(fleet.dir().join(name));
    let keys = read("proxy-2.key")? + &read("proxy-1.key")?;
    fs::write(fleet.dir().join("proxy-1.key"), keys)?;
    let ingress = format!(
        "[[ingress]]\nkind = \"http\"\nlisten = \"{}\"\ntls = {{ cert = \"proxy-1.pem\", key = \"proxy-1.key\" }}\n",
        free_port()?
    );
    fleet.start_proxy(0, 1, &ingress)
}
