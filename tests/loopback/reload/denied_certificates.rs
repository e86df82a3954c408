//! Entries of `tls.deny` for single certificates, and `mesh certs deny`.

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::ensure;
use certs::{BACKDATED_SECS, Credentials, Inspection, Kind, Validity, format_utc};
use mesh_harness::access::EVERYONE;
use mesh_harness::binary::{self, Process};
use mesh_harness::hostile::{self, careless_tls};
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::services::Service;
use mesh_harness::{Result, probe, quic};
use mesh_proto::wire::ALPN_USER;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::support::{EchoConnection, Reloading, agent, port};

const FILE: &str = "denied.txt";
const DENY: &str = "deny = \"denied.txt\"\n";

/// An authority, and the files of the users admin and alice.
struct Operator {
    fleet: Fleet,
}

impl Operator {
    fn new() -> Result<Self> {
        let fleet = Fleet::new(0, 0)?;
        for user in ["admin", "alice"] {
            fleet.issue(Kind::User, user)?;
        }
        Ok(Self { fleet })
    }

    fn start(&self, kind: Kind, name: &str, sections: &str) -> Result<Reloading> {
        let mut node =
            Reloading::start(&self.fleet.pki, kind, name, sections, &[(FILE, "# stolen")])?;
        node.process.wait_for_log(&format!("{kind} started"))?;
        Ok(node)
    }

    /// Runs `node`, checks its exit code and a part of its output, and returns the output.
    fn run(&self, args: &[&str], code: i32, part: &str) -> Result<String> {
        let output = binary::run(self.fleet.dir(), args)?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(
            output.status.code() == Some(code) && text.contains(part),
            "{}: {text}",
            output.status
        );
        Ok(text)
    }

    fn deny(&self, entry: &str, proxy: &impl ToString, code: i32, part: &str) -> Result<String> {
        let proxy = proxy.to_string();
        self.run(
            &[
                "certs",
                "deny",
                entry,
                "--proxy",
                &proxy,
                "--identity",
                "admin.pem",
            ],
            code,
            part,
        )
    }

    async fn wait_for_peers(&self, proxy: SocketAddr, count: usize) -> Result {
        let proxy = proxy.to_string();
        probe::eventually("the proxy knows its peers", || async {
            let peers = self.run(
                &[
                    "peers",
                    "--json",
                    "--proxy",
                    &proxy,
                    "--identity",
                    "admin.pem",
                ],
                0,
                "",
            )?;
            ensure!(peers.matches("rtt_seconds").count() == count, "{peers}");
            Ok(())
        })
        .await
    }
}

fn proxy(quic: SocketAddr, peer: SocketAddr) -> String {
    format!(
        "{DENY}[[grant]]\nwho = [\"user:admin\"]\nmay = [\"admin\"]\n{EVERYONE}\
         [proxy]\nstate_dir = \"state\"\npeers = [\"{peer}\"]\ndrain_notice = \"0s\"\ndrain_deadline = \"1h\"\n[quic]\nlisten = \"{quic}\"\n"
    )
}

fn certificate(node: &Reloading) -> Result<Inspection> {
    Ok(certs::inspect_file(&node.path("node.pem"))?.remove(0))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stolen_identity_is_replaced_under_its_name() -> Result {
    let (operator, echo) = (Operator::new()?, Service::echo().await?);
    let (quic, tcp) = ([free_port()?, free_port()?, free_port()?], free_port()?);
    let proxies = [
        operator.start(
            Kind::Proxy,
            "p1",
            &(proxy(quic[0], quic[0]) + &port(tcp, echo.addr)),
        )?,
        operator.start(Kind::Proxy, "p2", &proxy(quic[1], quic[0]))?,
        operator.start(Kind::Proxy, "p3", &proxy(quic[2], quic[0]))?,
    ];
    let thief = operator.start(Kind::Agent, "a1", &agent(&quic, &echo.rule()))?;
    let connection = EchoConnection::connect(tcp).await?;
    operator.wait_for_peers(quic[0], 2).await?;

    let next_start = certificate(&thief)?.not_before + 1;
    let entry = format!(
        "agent:a1 issued-before {}",
        format_utc(next_start + BACKDATED_SECS)
    );
    for _ in 0..2 {
        operator.deny(&entry, &quic[0], 0, "denied at p1, p2 and p3\n")?;
    }
    connection.expect_reset().await?;
    let stolen = Arc::new(Credentials::load(
        &thief.path("ca.pem"),
        &thief.path("node.pem"),
        &thief.path("node.key"),
    )?);
    for (node, address) in proxies.iter().zip(quic) {
        assert_eq!(fs::read_to_string(node.path(FILE))?, "# stolen");
        node.wait_for_metric("mesh_proxy_agents", 0.0).await?;
        let error = match quic::connect(address, &stolen, mesh_proto::wire::ALPN_AGENT).await {
            Ok(client) => client.connection.closed().await.to_string(),
            Err(error) => format!("{error:#}"),
        };
        ensure!(error.contains("agent/a1 is denied by p"), "{error}");
    }

    probe::eventually("the time of the entry has passed", || async {
        ensure!(Validity::days(1)?.not_before() >= next_start);
        Ok(())
    })
    .await?;
    let dir = operator.fleet.dir();
    let join = binary::must(
        dir,
        &[
            "certs",
            "bundle",
            "agent",
            "a1",
            "--dir",
            ".",
            "--proxy",
            &quic[0].to_string(),
        ],
    )?;
    fs::write(dir.join("a1.join"), join)?;
    let _a1 = Process::start(
        dir,
        &[
            "--join",
            "a1.join",
            "--allow",
            &echo.rule(),
            "--set",
            "agent.connection_count=3",
        ],
    )?;
    for node in &proxies {
        node.wait_for_metric("mesh_proxy_agents", 1.0).await?;
    }
    EchoConnection::connect(tcp).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deny_reports_what_it_could_not_do() -> Result {
    let operator = Operator::new()?;
    let [first, second, third] = [free_port()?, free_port()?, free_port()?];
    let _p1 = operator.start(Kind::Proxy, "p1", &proxy(first, first))?;
    let without_state = proxy(second, first).replace("state_dir = \"state\"", "");
    let _p2 = operator.start(Kind::Proxy, "p2", &without_state)?;
    let hidden = format!("advertise = [\"{first}\"]\npeer_advertise = \"{third}\"\n");
    let _p3 = operator.start(Kind::Proxy, "p3", &(proxy(third, first) + &hidden))?;
    operator.wait_for_peers(first, 2).await?;

    let as_alice = [
        "certs",
        "deny",
        "user:bob",
        "--proxy",
        &first.to_string(),
        "--identity",
        "alice.pem",
    ];
    operator.run(&as_alice, 1, "requires the right `admin`")?;
    operator.deny(
        "user:bob issued-before today",
        &first,
        2,
        "with a time in UTC",
    )?;
    operator.deny(
        "user:admin",
        &first,
        2,
        "denies the certificate of --identity",
    )?;

    // The command does not need to reach p3.
    let output = operator.deny("user:bob", &first, 1, "error: not saved at p2")?;
    ensure!(output.starts_with("denied at p1 and p3\n"), "{output}");
    let output = operator.deny("user:eve", &second, 1, "error: not saved at p2")?;
    ensure!(output.starts_with("denied at p1 and p3\n"), "{output}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_denied_certificate_of_a_user_is_rejected() -> Result {
    let (operator, echo) = (Operator::new()?, Service::echo().await?);
    let [quic, tcp, http] = [free_port()?, free_port()?, free_port()?];
    let secured =
        "tls = { cert = \"node.pem\", key = \"node.key\" }\nauth = { client_ca = \"ca.pem\" }\n";
    let ingresses = format!(
        "{}{secured}[[ingress]]\nkind = \"http\"\nlisten = \"{http}\"\n{secured}",
        port(tcp, echo.addr)
    );
    let p1 = operator.start(Kind::Proxy, "p1", &(proxy(quic, quic) + &ingresses))?;
    let _a1 = operator.start(Kind::Agent, "a1", &agent(&[quic], &echo.rule()))?;
    p1.wait_for_metric("mesh_proxy_agents", 1.0).await?;
    let request = async |credentials: &Credentials, address: SocketAddr| {
        let tls = careless_tls(Some(hostile::identity(credentials)?), &[])?.0;
        let socket = TcpStream::connect(address).await?;
        let mut stream = TlsConnector::from(Arc::new(tls))
            .connect("p1".try_into()?, socket)
            .await?;
        stream
            .write_all(b"GET / HTTP/1.1\r\nHost: p1\r\n\r\n")
            .await?;
        stream.read_u8().await?;
        anyhow::Ok(stream)
    };
    let (stolen, other) = (
        operator.fleet.pki.issue(Kind::User, "bob")?,
        operator.fleet.pki.issue(Kind::User, "bob")?,
    );
    let mut open = request(&stolen, tcp).await?;
    let user = quic::connect(quic, &stolen, ALPN_USER).await?;

    let serial = Inspection::from_der(&stolen.chain()[0])?.serial;
    operator.deny(
        &format!("serial {serial}"),
        &quic,
        0,
        "may have a renewed certificate",
    )?;
    let ended = tokio::time::timeout(probe::PATIENCE, user.connection.closed()).await?;
    ensure!(ended.to_string().contains(&serial), "{ended}");
    ensure!(
        tokio::time::timeout(probe::PATIENCE, open.read_to_end(&mut Vec::new()))
            .await?
            .is_err()
    );
    for address in [tcp, http] {
        ensure!(request(&stolen, address).await.is_err());
        request(&other, address).await?;
    }
    assert_eq!(echo.accepted(), 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_draining_proxy_accepts_an_entry() -> Result {
    let (operator, echo) = (Operator::new()?, Service::echo().await?);
    let [quic, first, second] = [free_port()?, free_port()?, free_port()?];
    let ingresses = port(first, echo.addr) + &port(second, echo.addr).replace("a1", "a2");
    let admin = free_port()?;
    let sections = format!(
        "{}{ingresses}[admin]\nlisten = \"{admin}\"\n",
        proxy(quic, quic)
    );
    let p1 = operator.start(Kind::Proxy, "p1", &sections)?;
    let a1 = operator.start(Kind::Agent, "a1", &agent(&[quic], &echo.rule()))?;
    let _a2 = operator.start(Kind::Agent, "a2", &agent(&[quic], &echo.rule()))?;
    let (denied, mut other) = (
        EchoConnection::connect(first).await?,
        EchoConnection::connect(second).await?,
    );
    p1.process.signal("TERM")?;
    p1.wait_for_metric("mesh_draining", 1.0).await?;
    let (serial, url) = (certificate(&a1)?.serial, format!("http://{admin}"));
    operator.run(
        &["certs", "deny", "serial", &serial, "--admin", &url],
        0,
        "denied at p1",
    )?;
    denied.expect_reset().await?;
    other.check().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agents_and_peers_reject_the_certificate_of_a_proxy() -> Result {
    let operator = Operator::new()?;
    let [first, second, admin] = [free_port()?, free_port()?, free_port()?];
    let p1 = operator.start(Kind::Proxy, "p1", &proxy(first, first))?;
    let sections = format!(
        "{DENY}{}[admin]\nlisten = \"{admin}\"\n",
        agent(&[first], "127.0.0.1:1")
    );
    let mut a1 = operator.start(Kind::Agent, "a1", &sections)?;
    p1.wait_for_metric("mesh_proxy_agents", 1.0).await?;
    let entry = format!("serial {}", certificate(&p1)?.serial);
    let url = format!("http://{admin}");
    let at_agent = ["certs", "deny", &entry, "--admin", &url];
    operator.run(&at_agent, 1, "an agent takes only the denials of proxies")?;
    a1.replace_file(FILE, &entry)?;
    a1.process.wait_for_log("rejected the proxy at")?;
    p1.wait_for_metric("mesh_proxy_agents", 0.0).await?;

    let mut p2 = operator.start(Kind::Proxy, "p2", &proxy(second, first))?;
    operator.wait_for_peers(second, 1).await?;
    p2.replace_file(FILE, &entry)?;
    p2.process.wait_for_log("proxy/p1 is denied by p2")?;
    operator.wait_for_peers(second, 0).await
}

/// Only the signer has the entry, so the proxy cannot refuse in its place.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_signer_renews_no_denied_certificate() -> Result {
    let operator = Operator::new()?;
    let [quic, tcp] = [free_port()?, free_port()?];
    let ingress = format!(
        "[[ingress]]\nkind = \"tcp\"\nlisten = \"{tcp}\"\nagent = \"signer\"\ntarget = \"service:renew\"\n"
    );
    let _p1 = operator.start(Kind::Proxy, "p1", &(proxy(quic, quic) + &ingress))?;
    let (dir, address) = (operator.fleet.dir(), &quic.to_string());
    let join = binary::must(
        dir,
        &[
            "certs", "bundle", "agent", "signer", "--dir", ".", "--proxy", address,
        ],
    )?;
    fs::write(dir.join("signer.join"), join)?;
    fs::write(dir.join(FILE), "")?;
    let mut signer = Process::start(
        dir,
        &[
            "certs",
            "serve",
            "--dir",
            ".",
            "--join",
            "signer.join",
            "--deny",
            FILE,
        ],
    )?;
    signer.wait_for_log("ready: renews")?;

    let body = r#"{"entry":"user:admin"}"#;
    let request = format!(
        "POST /deny HTTP/1.1\r\nHost: signer\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let (mut stream, mut status) = (TcpStream::connect(tcp).await?, [0; 12]);
    stream.write_all(request.as_bytes()).await?;
    stream.read_exact(&mut status).await?;
    assert_eq!(&status, b"HTTP/1.1 403");

    let advice = operator.deny(
        "user:alice issued-before 2000-01-01T00:00:00Z",
        &quic,
        0,
        "may have a renewed certificate",
    )?;
    ensure!(
        advice.contains("also deny \"user:alice issued-before "),
        "{advice}"
    );
    let renew = |file| ["certs", "renew", file, "--proxy", address];
    operator.run(&renew("signer.join"), 2, "renews its own join file")?;
    // The certificate has escaped that entry, but not the suggested one.
    operator.run(&renew("alice.pem"), 0, "renewed")?;
    let advice = operator.deny("serial 4f", &quic, 0, "also deny")?;
    let suggested = advice
        .split('"')
        .nth(1)
        .unwrap()
        .replace("KIND:NAME", "user:alice");
    signer.reloads_after(|| operator.fleet.write(FILE, &suggested))?;
    operator.run(&renew("alice.pem"), 1, "alice is denied by signer")?;
    operator.deny(
        "user:alice issued-before 2200-01-01T00:00:00Z",
        &quic,
        0,
        "note: issue the replacement after 2200-01-01T00:00:00Z, because an earlier one is denied too\n",
    )?;
    operator.run(&renew("admin.pem"), 0, "renewed").map(drop)
}
