//! Certificates from pebble, the ACME server for tests. It resolves all names to 127.0.0.1 through its own DNS server.

mod binding;
mod challenges;
mod fleet;
mod lag;
mod on_demand;
mod retry;
mod stolen;

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

use mesh_harness::binary;
use mesh_harness::browser::Browser;
use mesh_harness::command_line::exits;
use mesh_harness::ports::free_port;
use mesh_harness::programs::{Daemon, command, run};
use mesh_harness::{Result, probe, web};
use serde_json::{Value, json};

use super::support::{Websites, ingress, site};

const ISSUED: &str = "received a certificate through ACME";
const FAILED: &str = "cannot order a certificate through ACME";
const SUGGESTED: &str = "the ACME authority suggested a time for the renewal";
const TRUST: &[&str] = &["--cacert", "root.pem"];
const OTHER_HOST: &str = "127.0.0.9";
const NINETY_DAYS: u32 = 90 * 86_400;

/// Returns the key `ingresses`, without which no `.localhost` name is ordered.
fn served_at(ingresses: &[SocketAddr]) -> String {
    format!("ingresses = {}\n", json!(ingresses))
}

struct Pebble {
    server: Daemon,
    _dns: Daemon,
    address: SocketAddr,
    dns_control: SocketAddr,
}

impl Pebble {
    /// Starts an authority that validates at `mesh.secure` and `mesh.plain`, and writes its root to `root.pem`.
    fn start(mesh: &Websites, address: SocketAddr, life_secs: u32) -> Result<Self> {
        Self::start_with_keys(mesh, address, life_secs, &Value::Null)
    }

    /// With `keys`, it requires an external account binding.
    fn start_with_keys(
        mesh: &Websites,
        address: SocketAddr,
        life_secs: u32,
        keys: &Value,
    ) -> Result<Self> {
        let (control, dns_address, dns_control) = (free_port()?, free_port()?, free_port()?);
        let mut dns = command("pebble-challtestsrv")?;
        dns.args(["-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv6="])
            .arg(format!("-dns01={dns_address}"))
            .arg(format!("-management={dns_control}"));
        let dns = Daemon::start(dns, dns_control)?;
        mesh.certificate("pebble", "127.0.0.1")?;
        let config = json!({ "pebble": {
            "listenAddress": address,
            "managementListenAddress": control,
            "certificate": "pebble.pem",
            "privateKey": "pebble.key",
            "tlsPort": mesh.secure.port(),
            "httpPort": mesh.plain.port(),
            "externalAccountBindingRequired": !keys.is_null(),
            "externalAccountMACKeys": keys,
            "certificateValidityPeriod": life_secs,
        }});
        mesh.write("pebble.json", &config.to_string())?;
        let mut server = command("pebble")?;
        server
            .args([
                "-strict",
                "-config=pebble.json",
                &format!("-dnsserver={dns_address}"),
            ])
            .envs([
                ("PEBBLE_VA_NOSLEEP", "1"),
                ("PEBBLE_WFE_NONCEREJECT", "0"),
                ("PEBBLE_AUTHZREUSE", "100"),
            ])
            .current_dir(mesh.dir());
        let server = Daemon::start(server, address)?;
        // This listener can open later than the other one.
        let root = mesh.curl(
            &format!("https://{control}/roots/0"),
            &[
                "--cacert",
                "pebble.pem",
                "--retry",
                "5",
                "--retry-connrefused",
                "--no-show-error",
            ],
        )?;
        mesh.write("root.pem", &root.expect(200).body)?;
        Ok(Self {
            server,
            _dns: dns,
            address,
            dns_control,
        })
    }

    /// Starts `acme_front.py` at `address`, with the responses in `front.json`.
    fn start_front(&self, mesh: &Websites, address: SocketAddr) -> Result<Daemon> {
        mesh.write("front.py", include_str!("acme_front.py"))?;
        let mut python = command("/usr/bin/python3")?;
        python
            .arg("front.py")
            .args([address, self.address].map(|address| address.port().to_string()))
            .current_dir(mesh.dir());
        Daemon::start(python, address)
    }

    /// Returns [`Self::tables`] with the directory at `front`.
    fn tables_through(&self, mesh: &Websites, front: SocketAddr, names: &[&str]) -> String {
        let directory = |address| format!("{address}/dir");
        self.tables(mesh, names)
            .replace(&directory(self.address), &directory(front))
    }

    /// Returns an entry of `tls`.
    fn entry(&self) -> String {
        format!(
            "{{ acme = 'https://{}/dir', contact = 'ops@example.com', acme_ca = 'pebble.pem' }}",
            self.address
        )
    }

    /// Returns an ingress with this authority, sites that get no requests, and an admin listener at `mesh.plain`.
    fn tables(&self, mesh: &Websites, names: &[&str]) -> String {
        let sites: String = names
            .iter()
            .map(|name| site(name, mesh.plain, &served_at(&[mesh.secure])))
            .collect();
        ingress(mesh.secure, &format!("tls = {}", self.entry()))
            + &sites
            + &format!("[admin]\nlisten = '{}'\n", mesh.plain)
    }

    fn change_dns(&self, mesh: &Websites, action: &str, name: &str) -> Result {
        // Only `add-a` reads the addresses.
        let host = format!("{name}.example.localhost.");
        let body = json!({ "host": host, "addresses": [OTHER_HOST] }).to_string();
        mesh.curl(
            &format!("http://{}/{action}", self.dns_control),
            &["--data", &body],
        )?
        .expect(200);
        Ok(())
    }

    /// Returns the numbers of accounts and of orders that were requested.
    fn requests(&self) -> [usize; 2] {
        ["POST /sign-me-up", "POST /order-plz"].map(|line| self.server.log().matches(line).count())
    }
}

/// Returns the output of a handshake with a site.
fn handshake(mesh: &Websites, name: &str, args: &[&str]) -> Result<String> {
    let mut openssl = command("openssl")?;
    openssl.args([
        "s_client",
        "-connect",
        &mesh.secure.to_string(),
        "-servername",
        &format!("{name}.example.localhost"),
    ]);
    Ok(run(openssl.args(args).current_dir(mesh.dir()))?.text())
}

#[track_caller]
fn assert_trusted(mesh: &Websites, name: &str) {
    let host = format!("{name}.example.localhost");
    let output = handshake(
        mesh,
        name,
        &[
            "-CAfile",
            "root.pem",
            "-verify_hostname",
            &host,
            "-no_check_time",
        ],
    )
    .unwrap();
    for expected in ["Pebble", "Verification: OK", "Server public key is 256 bit"] {
        assert!(output.contains(expected), "{output}");
    }
}

fn state_file(name: &str, file: &str) -> String {
    format!("state/acme/sites/{name}.example.localhost/{file}.json")
}

fn read_json(mesh: &Websites, file: &str) -> Result<Value> {
    Ok(serde_json::from_slice(&fs::read(mesh.dir().join(file))?)?)
}

/// Sets the responses that the front sends in place of pebble's.
fn inject(mesh: &Websites, responses: &Value) -> Result {
    mesh.write("front.json", &responses.to_string())
}

fn problem(status: u16, name: &str, fields: &Value) -> Value {
    json!([status, fields, { "type": format!("urn:ietf:params:acme:error:{name}") }])
}

fn restart(mesh: &mut Websites, tables: &str) -> Result {
    mesh.nodes.clear();
    mesh.start_proxy(tables)
}

/// Runs `mesh certs retry`, checks its exit code, and returns both of its outputs.
fn retry(mesh: &Websites, admin: SocketAddr, sites: &[&str], code: i32) -> Result<String> {
    let admin = format!("--admin=http://{admin}");
    let args = [&["certs", "retry", &admin], sites].concat();
    let (output, error) = exits(mesh.dir(), &args, code)?;
    Ok(output + &error)
}

async fn expiry(mesh: &Websites, name: &str) -> Result<f64> {
    binary::metrics(mesh.metrics).await?.get(&format!(
        "mesh_cert_expiry_timestamp_seconds{{certificate=\"acme:{name}.example.localhost\"}}"
    ))
}

async fn wait_for_problems(mesh: &Websites, expected: &[&str]) -> Result {
    probe::eventually("the kinds of problems", || async {
        let reply = mesh.curl(&format!("http://{}/api/v1/status", mesh.plain), &[])?;
        let status: Value = serde_json::from_str(&reply.body)?;
        let problems = status["problems"].as_array().unwrap().iter();
        let mut kinds: Vec<_> = problems.filter_map(|it| it["kind"].as_str()).collect();
        // Most of these tests start no agent.
        kinds.retain(|kind| *kind != "sites_unavailable");
        anyhow::ensure!(kinds == expected, "{status}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn acme_certificates_are_issued_and_renewed() -> Result {
    let mut mesh = Websites::new()?;
    let pebble = Pebble::start(&mesh, free_port()?, 10)?;
    mesh.start_proxy(&pebble.tables(&mesh, &["shop"]))?;
    mesh.nodes[0].wait_for_log(ISSUED)?;
    let file = state_file("shop", "certificate");
    let (first, first_expiry) = (read_json(&mesh, &file)?, expiry(&mesh, "shop").await?);
    assert_trusted(&mesh, "shop");

    mesh.nodes[0].wait_for_logs(ISSUED, 2)?;
    assert_trusted(&mesh, "shop");
    assert_ne!(read_json(&mesh, &file)?["key"], first["key"]);
    let (first_leaf, _) = first["chain"]
        .as_str()
        .unwrap()
        .split_once("-----END")
        .unwrap();
    assert!(!handshake(&mesh, "shop", &[])?.contains(first_leaf));
    // The second certificate was not ordered before two thirds of the first one's life.
    assert!(expiry(&mesh, "shop").await? >= first_expiry + 6.0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orders_follow_the_sites_and_survive_restarts() -> Result {
    let (mut mesh, target) = (Websites::new()?, web::start().await?);
    let pebble = Pebble::start(&mesh, free_port()?, NINETY_DAYS)?;
    mesh.certificate("apps", "*.apps.example.localhost")?;
    let second = free_port()?;
    let both = served_at(&[mesh.secure, second]);
    let unnamed = site("local", target.addr, "");
    let site = |name, target, more| site(name, target, &(both.clone() + more));
    mesh.write("conf.d/more.toml", &site("old", target.addr, ""))?;
    let tls = format!(
        "tls = [{}, {{ cert = 'apps.pem', key = 'apps.key' }}]",
        pebble.entry()
    );
    let tables = [
        ingress(mesh.secure, &tls),
        ingress(second, &tls),
        site("shop", target.addr, ""),
        site("staff", target.addr, "auth = { client_ca = 'ca.pem' }"),
        // These need no order.
        unnamed,
        site("*.apps", target.addr, ""),
        site("one.apps", target.addr, ""),
        site("vault", target.addr, "scheme = 'passthrough'"),
    ];
    mesh.start(&tables)?;
    mesh.nodes[0].wait_for_logs(ISSUED, 3)?;
    mesh.curl(&mesh.https("shop", "/"), TRUST)?.expect(200);
    mesh.curl(&mesh.https("one.apps", "/"), &["--cacert", "apps.pem"])?
        .expect(200);
    assert_trusted(&mesh, "staff");
    for name in ["staff", "unknown"] {
        assert!(mesh.curl(&mesh.https(name, "/"), TRUST).is_err());
        assert!(handshake(&mesh, name, &["-alpn", "acme-tls/1"])?.contains("no peer certificate"));
    }
    for file in [
        "state/acme/account.json",
        &state_file("shop", "certificate"),
    ] {
        assert_eq!(
            fs::metadata(mesh.dir().join(file))?.permissions().mode() & 0o777,
            0o600
        );
    }

    mesh.write("conf.d/more.toml", &site("www", target.addr, ""))?;
    mesh.nodes[0].signal("HUP")?;
    mesh.nodes[0].wait_for_logs(ISSUED, 4)?;
    mesh.curl(&mesh.https("www", "/"), TRUST)?.expect(200);
    assert!(expiry(&mesh, "old").await.is_err());
    assert_eq!(pebble.requests(), [1, 4]);

    // Only the damaged certificate is ordered again. A new contact needs no new account.
    mesh.write(&state_file("www", "certificate"), "{")?;
    restart(&mut mesh, &tables.concat().replace("ops@", "web@"))?;
    assert_trusted(&mesh, "shop");
    mesh.nodes[0].wait_for_log(ISSUED)?;
    assert_trusted(&mesh, "www");
    assert_eq!(pebble.requests(), [1, 5]);
    assert_eq!(
        read_json(&mesh, "state/acme/account.json")?["contact"],
        "web@example.com"
    );
    Ok(())
}

#[tokio::test]
async fn failed_orders_are_not_repeated_at_once() -> Result {
    let mut mesh = Websites::new()?;
    let pebble = Pebble::start(&mesh, free_port()?, NINETY_DAYS)?;
    pebble.change_dns(&mesh, "set-servfail", "bad")?;
    mesh.start_proxy(&pebble.tables(&mesh, &["bad"]))?;
    let file = state_file("bad", "wait");
    for (failures, minutes) in (1..).zip([1, 5, 15, 60, 120, 240, 480, 960, 1440, 1440]) {
        mesh.nodes[0].wait_for_logs(FAILED, failures)?;
        assert_eq!(pebble.requests(), [1, failures]);
        let mut wait = read_json(&mesh, &file)?;
        assert_eq!(
            wait["until"],
            wait["failed_at"].as_i64().unwrap() + minutes * 60
        );
        if failures < 10 {
            wait["until"] = wait["failed_at"].clone();
            mesh.write(&file, &wait.to_string())?;
            mesh.nodes[0].signal("HUP")?;
        }
    }

    // The wait survives a restart, and does not delay other names.
    let tables = pebble.tables(&mesh, &["bad", "good"]);
    restart(&mut mesh, &tables)?;
    mesh.nodes[0].wait_for_log(ISSUED)?;
    wait_for_problems(&mesh, &["certificates"]).await?;
    let status = mesh.curl(&format!("http://{}/api/v1/status", mesh.plain), &[])?;
    assert!(status.body.contains("port 443"), "{}", status.body);
    assert!(handshake(&mesh, "bad", &[])?.contains("no ACME certificate for this name"));
    assert_eq!(pebble.requests(), [1, 11]);

    // With an agent, the site lacks only its certificate.
    mesh.start_agent("a1", "")?;
    let mut browser = Browser::open(&format!("http://{}/", mesh.plain), 1440, 900).await?;
    let state = |name: &str| format!("#site-rows [data-key^={name}] [data-state]");
    browser.wait_for(&state("bad"), "no certificate").await?;
    browser.wait_for(&state("good"), "ok").await?;
    let (_, listed) = super::monitoring::verb(mesh.plain, &["sites"])?;
    for part in ["  order failed  ", " left  ", "the order for bad."] {
        assert_eq!(listed.matches(part).count(), 1, "{listed}");
    }

    pebble.change_dns(&mesh, "clear-servfail", "bad")?;
    fs::remove_file(mesh.dir().join(file))?;
    mesh.nodes[0].signal("HUP")?;
    mesh.nodes[0].wait_for_logs(ISSUED, 2)?;
    assert_trusted(&mesh, "bad");
    browser.wait_for(&state("bad"), "ok").await?;
    wait_for_problems(&mesh, &[]).await
}

#[tokio::test]
async fn slow_validations_do_not_delay_other_names() -> Result {
    let mut mesh = Websites::new()?;
    let pebble = Pebble::start(&mesh, free_port()?, NINETY_DAYS)?;
    // It never answers the authority's handshakes.
    let silent = std::net::TcpListener::bind((OTHER_HOST, mesh.secure.port()))?;
    let names = ["bad-1", "bad-2", "bad-3", "bad-4", "good"];
    for name in &names[..4] {
        pebble.change_dns(&mesh, "add-a", name)?;
    }
    mesh.start_proxy(&pebble.tables(&mesh, &names))?;
    mesh.nodes[0].wait_for_log(ISSUED)?;
    assert_trusted(&mesh, "good");
    let log = mesh.nodes[0].log();
    assert!(
        log.find(FAILED)
            .is_none_or(|at| Some(at) > log.find(ISSUED)),
        "{log}"
    );

    drop(silent);
    mesh.nodes[0].wait_for_logs(FAILED, 4)?;
    assert_eq!(pebble.requests(), [1, 5]);
    assert_eq!(
        read_json(&mesh, &state_file("bad-4", "wait"))?["early_failures"],
        1
    );
    Ok(())
}

#[tokio::test]
async fn certificates_are_kept_until_another_authority_replaces_them() -> Result {
    let mut mesh = Websites::new()?;
    let address = free_port()?;
    // The second authority has the URL of the first, but does not know the account.
    for name in ["blog", "shop"] {
        let pebble = Pebble::start(&mesh, address, NINETY_DAYS)?;
        mesh.start_proxy(&pebble.tables(&mesh, &[name]))?;
        mesh.nodes[0].wait_for_log(ISSUED)?;
        mesh.nodes.clear();
    }
    let pebble = Pebble::start(&mesh, free_port()?, NINETY_DAYS)?;
    let tables = pebble.tables(&mesh, &["shop"]);
    mesh.start_proxy(&tables.replace("pebble.pem", "ca.pem"))?;
    mesh.nodes[0].wait_for_log("needs tls.acme_ca")?;
    assert_eq!(pebble.requests(), [0, 0]);
    assert!(handshake(&mesh, "shop", &[])?.contains("Pebble"));

    restart(&mut mesh, &tables)?;
    mesh.nodes[0].wait_for_log(ISSUED)?;
    assert_trusted(&mesh, "shop");
    Ok(())
}

#[tokio::test]
async fn certificates_that_cannot_be_stored_are_served() -> Result {
    let mut mesh = Websites::new()?;
    // Agents share the port, and send no server name.
    mesh.secure = mesh.quic;
    let pebble = Pebble::start(&mesh, free_port()?, NINETY_DAYS)?;
    fs::create_dir(mesh.dir().join("state"))?;
    mesh.write("state/acme", "not a directory")?;
    mesh.start_proxy(&pebble.tables(&mesh, &["shop"]))?;
    mesh.start_agent("a1", "[quic]\ntransport = 'websocket'")?;
    mesh.nodes[0].wait_for_log(ISSUED)?;
    wait_for_problems(&mesh, &["state_dir"]).await?;
    assert_trusted(&mesh, "shop");

    fs::remove_file(mesh.dir().join("state/acme"))?;
    mesh.nodes[0].signal("HUP")?;
    wait_for_problems(&mesh, &[]).await?;
    read_json(&mesh, &state_file("shop", "certificate"))?;
    assert_eq!(pebble.requests(), [1, 1]);
    Ok(())
}

#[tokio::test]
async fn an_order_survives_outages_and_a_restart() -> Result {
    let (mut mesh, address) = (Websites::new()?, free_port()?);
    let pebble = Pebble::start(&mesh, free_port()?, NINETY_DAYS)?;
    let tables = pebble.tables_through(&mesh, address, &["shop"]);
    mesh.start_proxy(&tables)?;
    mesh.nodes[0].wait_for_log("Connection refused")?;

    // The authority validates the name while the order cannot be polled.
    inject(&mesh, &json!({ "/my-order/": [502, {}, ""] }))?;
    let _front = pebble.start_front(&mesh, address)?;
    mesh.nodes[0].wait_for_log("502 Bad Gateway")?;
    let busy = problem(503, "rateLimited", &json!({ "Retry-After": "900" }));
    inject(&mesh, &json!({ "/certZ/": busy }))?;
    mesh.nodes[0].wait_for_log("503 Service Unavailable")?;
    let file = state_file("shop", "wait");
    let wait = read_json(&mesh, &file)?;
    assert_eq!(wait["until"], wait["failed_at"].as_i64().unwrap() + 901);
    assert_eq!(wait["new_orders"], 1);

    inject(&mesh, &json!({ "/certZ/": [404, {}, ""] }))?;
    fs::remove_file(mesh.dir().join(file))?;
    restart(&mut mesh, &tables)?;
    mesh.nodes[0].wait_for_log("404 Not Found")?;
    inject(&mesh, &json!({}))?;
    mesh.nodes[0].wait_for_log(ISSUED)?;
    assert_trusted(&mesh, "shop");
    assert_eq!(pebble.requests(), [1, 1]);
    assert_eq!(pebble.server.log().matches("Issued certificate").count(), 1);
    assert!(!mesh.dir().join(state_file("shop", "order")).exists());
    wait_for_problems(&mesh, &[]).await
}

#[tokio::test]
async fn stored_orders_that_cannot_succeed_are_replaced() -> Result {
    let (mut mesh, address) = (Websites::new()?, free_port()?);
    let pebble = Pebble::start(&mesh, free_port()?, NINETY_DAYS)?;
    let url = |path: &str| format!("https://{address}/{path}");
    let order = |status: &str, authorization: &str| {
        let order = json!({ "status": status, "authorizations": [url(authorization)], "finalize": url("none") });
        json!([200, {}, order])
    };
    let authorization = |status: &str| {
        let identifier = json!({ "type": "dns", "value": "shop.example.localhost" });
        json!([200, {}, { "status": status, "identifier": identifier, "challenges": [] }])
    };
    let responses = json!({
        "/order/deleted": problem(404, "malformed", &json!({})),
        "/order/expired": order("invalid", "authorization/expired"),
        "/order/purged": order("invalid", "order/deleted"),
        "/order/processing": order("processing", "none"),
        "/order/failed": order("invalid", "authorization/invalid"),
        "/order/broken": [500, {}, ""],
        "/order/busy": [503, { "Retry-After": "900" }, ""],
        "/authorization/expired": authorization("expired"),
        "/authorization/invalid": authorization("invalid"),
    });
    inject(&mesh, &responses)?;
    let front = pebble.start_front(&mesh, address)?;
    let tables = pebble.tables_through(&mesh, address, &["shop"]);
    mesh.start_proxy(&tables)?;
    mesh.nodes[0].wait_for_log(ISSUED)?;
    let log = front.log();
    let finalized = log
        .split_whitespace()
        .find(|word| word.starts_with("/my-order/"));
    let now = fs::metadata(mesh.dir().join("front.json"))?.mtime();

    // No order has a key. With a wait, the operator removes the files.
    let cases = [
        (&finalized.unwrap()[1..], now, 0, None),
        ("order/processing", now, 0, None),
        ("order/deleted", now - 3600, 0, None),
        ("order/expired", now, 0, None),
        ("order/purged", now - 3600, 0, None),
        ("order/broken", now - 86_400, 1, None),
        ("order/busy", now, 1, Some((901, &["order", "wait"][..]))),
        ("order/failed", now, 1, Some((60, &["wait"][..]))),
    ];
    for (orders, (path, created_at, failures, wait)) in (2..).zip(cases) {
        mesh.nodes.clear();
        fs::remove_file(mesh.dir().join(state_file("shop", "certificate")))?;
        let order = json!({ "directory": url("dir"), "url": url(path), "created_at": created_at, "refusals": 0 });
        mesh.write(&state_file("shop", "order"), &order.to_string())?;
        mesh.start_proxy(&tables)?;
        if let Some((secs, files)) = wait {
            mesh.nodes[0].wait_for_log(FAILED)?;
            let wait = read_json(&mesh, &state_file("shop", "wait"))?;
            assert_eq!(wait["until"], wait["failed_at"].as_i64().unwrap() + secs);
            for file in files {
                fs::remove_file(mesh.dir().join(state_file("shop", file)))?;
            }
            mesh.nodes[0].signal("HUP")?;
        }
        mesh.nodes[0].wait_for_log(ISSUED)?;
        assert_eq!(
            mesh.nodes[0].log().matches(FAILED).count(),
            failures,
            "{path}"
        );
        assert_eq!(pebble.requests(), [1, orders], "{path}");
    }
    assert_trusted(&mesh, "shop");
    Ok(())
}

#[tokio::test]
async fn a_rate_limit_delays_only_its_name() -> Result {
    let (mut mesh, address) = (Websites::new()?, free_port()?);
    let pebble = Pebble::start(&mesh, free_port()?, NINETY_DAYS)?;
    let fields = json!({ "Retry-After": "Fri, 31 Dec 9999 23:59:59 GMT" });
    let limited = problem(429, "rateLimited", &fields);
    inject(&mesh, &json!({ "blog.example": limited }))?;
    let front = pebble.start_front(&mesh, address)?;
    mesh.start_proxy(&pebble.tables_through(&mesh, address, &["blog", "shop"]))?;
    mesh.nodes[0].wait_for_log(ISSUED)?;
    assert_trusted(&mesh, "shop");
    assert_eq!(front.log().matches("blog.example").count(), 1);
    let wait = read_json(&mesh, &state_file("blog", "wait"))?;
    assert_eq!(wait["until"], wait["failed_at"].as_i64().unwrap() + 86_401);
    Ok(())
}

#[tokio::test]
async fn renewal_information_advances_the_renewal() -> Result {
    let (mut mesh, address) = (Websites::new()?, free_port()?);
    let pebble = Pebble::start(&mesh, free_port()?, NINETY_DAYS)?;
    let window = json!({ "start": "2020-01-01T00:00:00Z", "end": "2020-01-02T00:00:00Z" });
    let mut responses = json!({ "/renewal-info/": [200, {}, { "suggestedWindow": window }] });
    inject(&mesh, &responses)?;
    let front = pebble.start_front(&mesh, address)?;
    let tables = pebble.tables_through(&mesh, address, &["shop"]);
    // A certificate that was just received is not renewed, whatever its window is.
    mesh.start_proxy(&tables)?;
    mesh.nodes[0].wait_for_log(SUGGESTED)?;

    // The second renewal is refused with `replaces`, and repeated without it.
    for orders in [2, 3] {
        let log = front.log();
        let (_, query) = log.rsplit_once("GET /renewal-info/").unwrap();
        let id = query.split_whitespace().next().unwrap();
        restart(&mut mesh, &tables)?;
        mesh.nodes[0].wait_for_logs(SUGGESTED, 2)?;
        assert_trusted(&mesh, "shop");
        assert_eq!(pebble.requests(), [1, orders]);
        let replaces = format!(r#""replaces":"{id}""#);
        assert_eq!(front.log().matches(&replaces).count(), 1);
        responses["\"replaces\""] = problem(409, "alreadyReplaced", &json!({}));
        inject(&mesh, &responses)?;
    }
    Ok(())
}

#[tokio::test]
async fn each_directory_keeps_its_account() -> Result {
    let (mut mesh, address) = (Websites::new()?, free_port()?);
    let pebble = Pebble::start(&mesh, free_port()?, NINETY_DAYS)?;
    inject(&mesh, &json!({}))?;
    let _front = pebble.start_front(&mesh, address)?;
    let first = pebble.tables(&mesh, &["shop"]);
    let second = pebble.tables_through(&mesh, address, &["shop"]);
    for tables in [&first, &second, &first, &second] {
        restart(&mut mesh, tables)?;
        mesh.nodes[0].wait_for_log(ISSUED)?;
    }
    assert_eq!(pebble.requests(), [2, 4]);
    Ok(())
}
