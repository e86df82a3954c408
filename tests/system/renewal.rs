//! `mesh certs serve` and `mesh certs renew`, and the files and reloads of real nodes that renew their certificates.

mod company;
mod default_state;
mod enrolment;
mod files;
mod lifetimes;
mod maintenance;
mod restricted;
mod wrong_clock;

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use certs::{Authority, Issued, Kind, Request, Validity};
use mesh_harness::Result;
use mesh_harness::binary::{self, Process};
use mesh_harness::pki::Pki;
use mesh_harness::ports::free_port;
use mesh_harness::probe::until;
use mesh_harness::processes::Fleet;
use node::clock::WallClock;
use node::config::ProxyConfig;
use node::config::join::JoinFile;

const DAY: i64 = 86_400;

/// The seconds that are left of a certificate whose renewal is due, but causes no warning yet.
const DUE: i64 = 28 * DAY;

const RENEWED: &str = "renewed the certificate";

fn now() -> i64 {
    WallClock::system().unix_seconds().cast_signed()
}

/// A fleet whose authority is old enough for certificates that are about to expire, and the ports of its proxy.
struct Renewals {
    fleet: Fleet,
    quic: SocketAddr,
    metrics: SocketAddr,
    admin: SocketAddr,
}

impl Renewals {
    fn new() -> Result<Self> {
        let validity = Validity::between(now() - 100 * DAY, now() + 100 * DAY)?;
        let authority = Authority::create("example.com".parse()?, &validity)?;
        let fleet = Fleet::of(Pki::of(authority))?;
        fleet.write("denied", "")?;
        Ok(Self {
            fleet,
            quic: free_port()?,
            metrics: free_port()?,
            admin: free_port()?,
        })
    }

    fn path(&self, file: &str) -> PathBuf {
        self.fleet.dir().join(file)
    }

    /// Issues a certificate for 90 days, of which `left_secs` are left.
    fn issue(&self, kind: Kind, name: &str, left_secs: i64) -> Result<Issued> {
        let end = now() + left_secs;
        Ok(self.fleet.pki.authority().issue(&Request::new(
            kind,
            name.parse()?,
            Validity::between(end - 90 * DAY, end)?,
        ))?)
    }

    fn bundle(&self, kind: Kind, name: &str, left_secs: i64) -> Result {
        self.locked_bundle(kind, name, left_secs).map(drop)
    }

    /// Like [`Self::bundle`], but no node can save a renewal in the file until the result is dropped. Unlike permissions,
    /// the lock also stops root.
    fn locked_bundle(&self, kind: Kind, name: &str, left_secs: i64) -> Result<fs::File> {
        let issued = self.issue(kind, name, left_secs)?;
        let proxies = Vec::from_iter((kind == Kind::Agent).then(|| self.quic.to_string()));
        let join = JoinFile::new(
            proxies,
            self.fleet.pki.authority().ca_pem().into(),
            issued.cert_pem,
            issued.key_pem,
        );
        let fresh = tempfile::NamedTempFile::new_in(self.fleet.dir())?;
        fs::write(&fresh, join.to_text("")?)?;
        fresh.as_file().lock()?;
        Ok(fresh.persist(self.path(&format!("{name}.join")))?)
    }

    fn start(&self, line: &str, expected: &str) -> Result<Process> {
        let mut process = Process::start(self.fleet.dir(), &Vec::from_iter(line.split(' ')))?;
        process.wait_for_log(expected)?;
        Ok(process)
    }

    /// Runs a command that must exit with `code` and print `expected`.
    fn run(&self, line: &str, code: i32, expected: &str) -> Result {
        let mut process = self.start(line, "")?;
        assert_eq!(process.wait()?.code(), Some(code), "{}", process.log());
        assert!(process.log().contains(expected), "{}", process.log());
        Ok(())
    }

    fn proxy(&self) -> Result<Process> {
        self.proxy_with("")
    }

    /// Starts the proxy with these keys.
    fn proxy_with(&self, config: &str) -> Result<Process> {
        self.bundle(Kind::Proxy, "p1", 89 * DAY)?;
        let listeners = format!(
            "quic.listen = '{}'\nmetrics.listen = '{}'\nadmin.listen = '{}'",
            self.quic, self.metrics, self.admin
        );
        self.fleet
            .node(Kind::Proxy, "p1")
            .joined()
            .root(&listeners)
            .text(config)
            .start()
    }

    fn signer(&self) -> Result<Process> {
        self.bundle(Kind::Agent, "signer", 89 * DAY)?;
        let ready = "ready: renews certificates of example.com for 40 days each";
        self.start(
            "certs serve --dir . --days 40 --join signer.join --deny denied",
            ready,
        )
    }

    /// Runs a command that must succeed, and returns its standard output.
    fn must(&self, line: &str) -> Result<String> {
        binary::must(self.fleet.dir(), &Vec::from_iter(line.split(' ')))
    }

    /// Runs a verb at the proxy's admin API.
    fn report(&self, verb: &str) -> Result<String> {
        self.must(&format!("{verb} --admin http://{}", self.admin))
    }

    /// Writes the file of `certs bundle ARGUMENTS`.
    fn bundle_as(&self, file: &str, arguments: &str) -> Result {
        let _ = fs::remove_file(self.path(file));
        let line = format!(
            "certs bundle {arguments} --dir . --proxy {} --output {file}",
            self.quic
        );
        self.must(&line).map(drop)
    }

    /// Returns a field of `certs show --json`.
    fn field(&self, file: &str, name: &str) -> Result<String> {
        let shown: serde_json::Value =
            serde_json::from_str(&self.must(&format!("certs show --json {file}"))?)?;
        Ok(shown[0][name].as_str().unwrap_or_default().to_owned())
    }

    fn is_renewed(&self, file: &str) -> Result<bool> {
        Ok((39..=40).contains(&certs::inspect_file(&self.path(file))?[0].days_left(now())))
    }
}

#[test]
fn nodes_save_renewed_certificates_and_start_with_them() -> Result {
    let cluster = Renewals::new()?;
    let (mut proxy, signer) = (cluster.proxy()?, cluster.signer()?);
    cluster.bundle(Kind::Proxy, "p1", DUE)?;
    proxy.wait_for_log(RENEWED)?;
    assert!(cluster.is_renewed("p1.join")?);
    cluster.run("config check --join p1.join", 0, "p1")?;

    cluster
        .issue(Kind::Agent, "a1", DUE)?
        .save(cluster.fleet.dir())?;
    cluster.fleet.agent("a1", &[cluster.quic]).write()?;
    cluster.start("--config a1.toml", RENEWED)?;
    assert!(cluster.is_renewed("a1.pem")?);
    cluster.start("--config a1.toml", "agent started")?;
    assert!(!signer.log().contains("agent.allow"), "{}", signer.log());
    Ok(())
}

#[tokio::test]
async fn the_proxy_names_an_agent_that_cannot_save_its_certificate() -> Result {
    let cluster = Renewals::new()?;
    let (_proxy, _signer) = (cluster.proxy()?, cluster.signer()?);
    let _lock = cluster.locked_bundle(Kind::Agent, "a1", DUE)?;
    let _agent = cluster.start("--join a1.join", RENEWED)?;
    until("the status names the agent", || {
        cluster
            .report("status")
            .is_ok_and(|text| text.contains("is not saved: a1"))
    })
    .await
}

#[tokio::test]
async fn unsaved_certificates_survive_reloads_of_expired_files() -> Result {
    let cluster = Renewals::new()?;
    let (mut proxy, _signer) = (cluster.proxy()?, cluster.signer()?);
    let lock = cluster.locked_bundle(Kind::Proxy, "p1", 12)?;
    let end = now() + 12;
    proxy.wait_for_log("it is kept in memory until the next restart")?;
    until("the file has expired", || now() > end).await?;
    cluster.run(
        "config check --join p1.join",
        2,
        "create a new one with `mesh certs bundle proxy p1`",
    )?;
    proxy.signal("HUP")?;
    proxy.wait_for_log("reloaded the config: nothing has changed")?;
    let metrics = binary::metrics(cluster.metrics).await?;
    assert_eq!(
        metrics.get("mesh_cert_renewals_total{result=\"not_saved\"}")?,
        1.0
    );
    let saved = metrics.get("mesh_cert_expiry_timestamp_seconds{certificate=\"saved\"}")?;
    assert!(saved <= end as f64, "{saved}");
    // The agent connects only if the proxy presents the renewed certificate.
    drop(lock);
    cluster.bundle(Kind::Agent, "a1", DUE)?;
    cluster.start("--join a1.join", RENEWED)?;
    // An operator's new file still applies.
    cluster.bundle(Kind::Proxy, "p1", 89 * DAY)?;
    proxy.wait_for_logs("changed: tls.cert", 2)
}

#[test]
fn users_renew_unless_the_signer_is_absent_or_denies_them() -> Result {
    let cluster = Renewals::new()?;
    let _proxy = cluster.proxy()?;
    cluster
        .issue(Kind::User, "alice", DAY)?
        .save(cluster.fleet.dir())?;
    let renew = format!("certs renew alice.pem --proxy {}", cluster.quic);
    cluster.run(&renew, 1, "no agent `signer`")?;
    let mut signer = cluster.signer()?;
    cluster.run(&renew, 0, "renewed alice.pem until ")?;
    assert!(cluster.is_renewed("alice.pem")?);
    fs::write(cluster.path("denied"), "user:alice\n")?;
    signer.wait_for_log("changed: tls.deny")?;
    cluster.run(&renew, 1, "403 Forbidden")
}

#[test]
fn an_agent_refuses_the_dials_and_flows_of_a_user_that_it_denies() -> Result {
    let cluster = Renewals::new()?;
    let _proxy = cluster.proxy()?;
    cluster.bundle(Kind::Agent, "a1", 89 * DAY)?;
    cluster.bundle_as("alice.join", "user alice")?;
    cluster.bundle_as("bob.join", "user bob")?;
    fs::write(cluster.path("denied"), "user:alice\n")?;
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    let target = listener.local_addr()?;
    let _agent = cluster.start(
        &format!("--join a1.join --set tls.deny=denied --allow {target} --allow udp:{target}"),
        "connected to a proxy",
    )?;
    for target in [target.to_string(), format!("udp:{target}")] {
        let dial = |user| format!("explain a1 {target} --identity {user}.join");
        cluster.must(&dial("bob"))?;
        let output = binary::run(
            cluster.fleet.dir(),
            &Vec::from_iter(dial("alice").split(' ')),
        )?;
        let text = String::from_utf8(output.stdout)?;
        assert_eq!(output.status.code(), Some(1), "{text}");
        assert!(text.contains("user/alice is denied by a1"), "{text}");
    }
    Ok(())
}

#[tokio::test]
async fn a_missing_signer_causes_no_warning_until_expiry_is_near() -> Result {
    let cluster = Renewals::new()?;
    let proxy = cluster.proxy()?;
    cluster.bundle(Kind::Agent, "a1", DUE)?;
    let mut agent = cluster.start(
        "--join a1.join --set log.level=info,node::renewal=debug",
        "no agent `signer`",
    )?;
    assert!(!agent.log().contains("check the signer"), "{}", agent.log());
    assert_eq!(
        binary::metrics(cluster.metrics)
            .await?
            .sum("mesh_dials_total"),
        0.0
    );
    cluster.bundle(Kind::Agent, "a1", DAY)?;
    agent.wait_for_log("check the signer")?;
    assert!(!proxy.log().contains("signer"), "{}", proxy.log());
    Ok(())
}

#[tokio::test]
async fn embedding_applications_cannot_dial_the_signer_as_a_proxy() -> Result {
    let credentials = Pki::new("example.com")?.issue(Kind::Proxy, "p1")?;
    let mut config = ProxyConfig::new(credentials, "blue".parse()?);
    config.common.quic.listen = free_port()?;
    let node = node::app::start(config.into(), node::app::Parts::current()).await?;
    let proxy = node.proxy().unwrap();
    for name in ["signer", "signer.example.com"] {
        let error = proxy.dialer(name)?.dial("service:renew").await.unwrap_err();
        assert!(
            error.to_string().contains("only the proxy itself"),
            "{error}"
        );
    }
    Ok(())
}

#[test]
fn unusable_clusters_are_rejected() -> Result {
    let cluster = Renewals::new()?;
    cluster.run("certs init --cluster lab.1", 1, "last label is a number")?;
    cluster.run("certs init --cluster other.example.com", 0, "wrote")?;
    cluster.bundle(Kind::Agent, "signer", DUE)?;
    cluster.run(
        "certs serve --join signer.join",
        2,
        "use the files of one cluster",
    )
}

#[test]
fn a_signer_reports_the_wrong_authority_but_follows_a_rotation() -> Result {
    let cluster = Renewals::new()?;
    for dir in ["old", "new"] {
        cluster.must(&format!("certs init --cluster example.com --dir {dir}"))?;
    }
    for (issuer, other) in [("old", "new"), ("new", "old")] {
        let both = cluster.path(&format!("both-{issuer}"));
        let ca = |dir| fs::read_to_string(cluster.path(dir).join("ca.pem"));
        fs::create_dir(&both)?;
        fs::write(both.join("ca.pem"), ca(issuer)? + &ca(other)?)?;
        fs::copy(cluster.path(issuer).join("ca.key"), both.join("ca.key"))?;
    }
    for dir in ["old", "both-old", "both-new"] {
        let proxy = cluster.quic;
        cluster.must(&format!(
            "certs bundle agent signer --dir {dir} --proxy {proxy} --output {dir}.join"
        ))?;
    }
    let serve = |dir, join| format!("certs serve --dir {dir} --join {join}.join");
    cluster.run(
        &serve("new", "old"),
        2,
        "--dir new: this is another authority",
    )?;
    for (dir, join, warning) in [
        ("old", "both-old", None),
        ("both-new", "both-old", None),
        ("new", "both-new", None),
        ("both-new", "old", Some("does not trust the authority")),
        ("new", "both-old", Some("ca.pem lacks the authority")),
    ] {
        let log = cluster.start(&serve(dir, join), "agent started")?.log();
        assert_eq!(
            log.contains(warning.unwrap_or("--dir")),
            warning.is_some(),
            "{log}"
        );
    }
    Ok(())
}
