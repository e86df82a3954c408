//! Final ends, the grace, and renewals of read-only files.

use std::fs;

use certs::{Kind, Request, Terms, Validity};
use mesh_harness::Result;
use mesh_harness::probe::until;
use node::config::join::JoinFile;

use super::{DAY, DUE, RENEWED, Renewals, now};

#[test]
fn a_guest_cannot_renew_beyond_the_final_end() -> Result {
    let cluster = Renewals::new()?;
    let (_proxy, _signer) = (cluster.proxy()?, cluster.signer()?);
    let end = certs::format_utc(now() + 3 * DAY);
    cluster.must(&format!(
        "certs issue user guest --dir . --days 1 --until {end}"
    ))?;
    let renew = format!("certs renew guest.pem --proxy {}", cluster.quic);
    cluster.run(&renew, 0, &end)?;
    cluster.run(&renew, 1, "final end")?;
    assert_eq!(cluster.field("guest.pem", "not_after")?, end);

    cluster.must("certs issue user visitor --dir . --days 1")?;
    let renew = format!("certs renew visitor.pem --proxy {}", cluster.quic);
    cluster.run(&renew, 1, "final end")?;

    cluster.must("certs csr agent a1 --cluster example.com --dir .")?;
    cluster.must(&format!("certs sign a1.csr --dir . --until {end}"))?;
    assert_eq!(cluster.field("a1.pem", "final_end")?, end);
    cluster.run(
        "certs issue user old --dir . --until 2020-01-01",
        2,
        "has passed",
    )
}

#[tokio::test]
async fn expired_agents_appear_by_name_and_return_within_their_grace() -> Result {
    let cluster = Renewals::new()?;
    let _proxy = cluster.proxy()?;
    cluster.bundle(Kind::Agent, "no-grace", -DAY)?;
    cluster.run(
        "--join no-grace.join",
        2,
        "mesh certs bundle agent no-grace",
    )?;
    let list = cluster.report("agents")?;
    assert!(
        list.contains("no-grace") && list.contains("its certificate expired at"),
        "{list}"
    );
    assert!(
        cluster
            .report("status")?
            .contains("have tried to connect: no-grace")
    );
    cluster.report("agents forget no-grace")?;

    let mut terms = Terms::default();
    terms.grace_secs = 2 * 86_400;
    let request = Request::new(
        Kind::Agent,
        "a1".parse()?,
        Validity::between(now() - 30 * DAY, now() - DAY)?,
    );
    let issued = cluster.fleet.pki.authority().issue_with(&request, &terms)?;
    let file = JoinFile::new(
        vec![cluster.quic.to_string()],
        cluster.fleet.pki.authority().ca_pem().into(),
        issued.cert_pem,
        issued.key_pem,
    );
    fs::write(cluster.path("a1.join"), file.to_text("")?)?;
    cluster.bundle(Kind::Agent, "signer", DUE)?;
    let mut signer = cluster.start(
        "certs serve --dir . --days 40 --grace 90d --join signer.join",
        "ready",
    )?;
    signer.wait_for_log(RENEWED)?;
    assert_eq!(cluster.field("signer.join", "grace_until")?, "");
    let _agent = cluster.start("--join a1.join", "connected to a proxy")?;
    until("the saved certificate", || {
        cluster.is_renewed("a1.join").unwrap()
    })
    .await?;
    assert_ne!(cluster.field("a1.join", "grace_until")?, "");
    assert!(!cluster.report("status")?.contains("expired"));
    Ok(())
}

#[tokio::test]
async fn renewals_of_read_only_files_go_to_the_state_directory() -> Result {
    const AGENT: &str = "--join a1.join --state-dir state";
    let cluster = Renewals::new()?;
    let (_proxy, signer) = (cluster.proxy()?, cluster.signer()?);
    cluster.bundle(Kind::Agent, "a1", 10)?;
    let end = now() + 10;
    // Unlike permissions, the lock also stops root.
    let configured = fs::File::open(cluster.path("a1.join"))?;
    configured.lock()?;
    fs::create_dir(cluster.path("state"))?;
    let [earlier, foreign] =
        ["state/renewed-00.join", "state/renewed-01.join"].map(|file| cluster.path(file));
    fs::copy(cluster.path("a1.join"), &earlier)?;
    fs::copy(cluster.path("signer.join"), &foreign)?;
    let agent = cluster.start(AGENT, RENEWED)?;
    assert!(!earlier.exists() && foreign.exists());
    assert!(!agent.log().contains("cannot save"), "{}", agent.log());
    drop((agent, signer));
    until("the file has expired", || now() > end).await?;
    cluster.run("config check --join a1.join", 2, "expired")?;
    let mut agent = cluster.start(AGENT, "connected to a proxy")?;

    // The operator's replacement wins, although it expires earlier.
    cluster.bundle(Kind::Agent, "a1", 5 * DAY)?;
    agent.wait_for_log("changed: tls.cert")?;
    cluster.run(&format!("config check {AGENT}"), 0, "--join: expires in")
}

#[tokio::test]
async fn a_proxy_saves_in_its_state_directory_and_a_pod_finds_the_renewal_in_its_secret() -> Result
{
    let cluster = Renewals::new()?;
    let (mut proxy, _signer) = (
        cluster.proxy_with("proxy.state_dir = 'state'")?,
        cluster.signer()?,
    );
    let _proxy_lock = cluster.locked_bundle(Kind::Proxy, "p1", 12)?;
    let _agent_lock = cluster.locked_bundle(Kind::Agent, "a1", 12)?;
    let end = now() + 12;
    let _agent = cluster.start("--join a1.join --state-dir secret", RENEWED)?;
    proxy.wait_for_log(RENEWED)?;
    until("the files have expired", || now() > end).await?;
    cluster.run("config check --join p1.join", 2, "expired")?;
    cluster.run("config check --join p1.join --config p1.toml", 0, "p1")?;

    // The kubelet mounts all keys of a Secret in one directory.
    fs::copy(cluster.path("a1.join"), cluster.path("secret/a1.join"))?;
    cluster.run("config check --join secret/a1.join", 2, "expired")?;
    cluster.run(
        "config check --join secret/a1.join --set kubernetes.secret=a1",
        0,
        "a1",
    )?;
    let both = "config check --join secret/a1.join --set kubernetes.secret=a1 --set agent.state_dir=secret";
    cluster.run(both, 2, "remove one of the keys")?;
    cluster.bundle_as("image.join", "enrol web")?;
    cluster.run(
        "config check --join image.join --set kubernetes.secret=a1",
        2,
        "share one enrolled identity",
    )
}

#[test]
fn an_expired_signer_is_missed_at_once() -> Result {
    let cluster = Renewals::new()?;
    let _proxy = cluster.proxy()?;
    cluster.bundle(Kind::Agent, "signer", -DAY)?;
    cluster.run("certs serve --dir . --join signer.join", 2, "expired")?;
    assert!(cluster.report("status --json")?.contains("signer_missing"));
    cluster.report("agents forget signer")?;
    cluster.report("status --check").map(drop)
}
