//! `service:kube`, the ingress for users, and `mesh kube login`, with a fake API server.

mod kubeconfig;

use std::fs;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{ChildStdin, Command};

use anyhow::{Context as _, ensure};
use certs::{Authority, Kind, Request, Validity};
use mesh_harness::access::EVERYONE;
use mesh_harness::binary::{self, Process};
use mesh_harness::curl::curl;
use mesh_harness::pki::issue_aged;
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::wall_clock::MovableClock;
use mesh_harness::{Result, programs};
use node::config::join::JoinFile;
use serde_json::{Value, json};

use super::support::{Account, CLUSTER, bundle, cluster, overdue, start_signer};

const PREFIX: &str = "/client/prod/http/service:kube";

const SETS: &str = r#"sets.user.developers = ["alice", "bob", "brief"]"#;

const AGENT: &str = r#"
[[kubernetes.access]]
who = ["@developers"]
groups = ["devs"]

[[kubernetes.access]]
who = ["user:alice"]
groups = ["system:masters"]

[[kubernetes.access]]
who = ["group:oncall"]
groups = ["viewers"]
"#;

/// Gives its arguments the files of a pod's service account.
const POD: &str = r#"mount -t tmpfs tmpfs /var/run; account=/var/run/secrets/kubernetes.io/serviceaccount
mkdir -p $account; cp api.crt $account/ca.crt; printf agent-token >$account/token
printf mesh >$account/namespace; exec "$@""#;

#[test]
fn kubernetes_sees_the_user_of_each_request() -> Result {
    let mut kube = Kube::start()?;
    // The ingress has an idle connection of the other user each time.
    for _ in 0..2 {
        for (user, groups) in [
            ("alice", json!(["mesh:devs", "mesh:system:masters"])),
            ("bob", json!(["mesh:devs"])),
        ] {
            let seen = kube.get(
                user,
                "/api/a%2Fb?command=secret",
                &["-H", "Authorization: Bearer own"],
            )?;
            let expected = json!({
                "path": "/api/a%2Fb?command=secret",
                "Authorization": ["Bearer agent-token"],
                "Impersonate-User": [format!("mesh:{user}")],
                "Impersonate-Group": groups,
            });
            assert_eq!(seen, expected);
        }
    }
    kube.agent
        .wait_for_log(r#"who=user:bob action=kube method=GET path="/api/a%2Fb" status=200"#)?;
    let log = kube.agent.log();
    assert!(
        !log.contains("command=secret") && !log.contains("agent-token"),
        "{log}"
    );
    Ok(())
}

#[test]
fn groups_and_single_sign_on_reach_kubernetes_through_a_grant() -> Result {
    let mut kube = Kube::start()?;
    let (fleet, path) = (&kube.fleet, kube.fleet.dir().join("proxy-1.toml"));
    fleet.pki.write_user(
        fleet.dir(),
        "oncall",
        "user:sso-dan,group:dev,group:oncall,sso",
    )?;
    fleet
        .pki
        .write_user(fleet.dir(), "off", "user:sso-dan,group:dev,sso")?;
    let without_grants = fs::read_to_string(path)?.replace(EVERYONE, "");
    fleet.write("proxy-1.toml", &without_grants)?;
    kube.proxy()?.wait_for_logs("reloaded", 1)?;
    let status = kube.get("oncall", "/api", &[])?;
    assert!(
        status["message"].to_string().contains("no grant of"),
        "{status}"
    );

    let grant = "\n[[grant]]\nwho = ['group:dev']\nmay = ['dial']\n";
    kube.fleet
        .write("proxy-1.toml", &(without_grants + grant))?;
    kube.proxy()?.wait_for_logs("reloaded", 2)?;
    for _ in 0..2 {
        let seen = kube.get("oncall", "/api", &[])?;
        assert_eq!(seen["Impersonate-User"], json!(["mesh:sso-dan"]));
        assert_eq!(seen["Impersonate-Group"], json!(["mesh:viewers"]));
        let status = kube.get("off", "/api", &[])?;
        assert!(
            status["message"]
                .to_string()
                .contains("[[kubernetes.access]]"),
            "{status}"
        );
    }
    let (dir, proxy) = (kube.fleet.dir().display(), kube.fleet.proxies[0].quic);
    let account = Account::new()?;
    let line = format!("--identity {dir}/oncall.pem --proxy {proxy}");
    expect(&mut kube_login(&account, &line)?, 0, "as mesh:sso-dan")
}

#[test]
fn refusals_are_status_objects_and_reach_no_api_server() -> Result {
    let kube = Kube::start()?;
    let open = format!("http://{}{PREFIX}/api", kube.fleet.proxies[0].http);
    let anonymous = programs::run(&mut curl([open])?)?.must()?.text();
    let as_admin = ["-H", "Impersonate-User: admin"];
    for (status, reason) in [
        (kube.get("carol", "/api", &[])?, "[[kubernetes.access]]"),
        (kube.get("alice", "/api", &as_admin)?, "remove --as"),
        (kube.get("prod", "/api", &[])?, "admits only users"),
        (serde_json::from_str(&anonymous)?, "is not a user"),
    ] {
        assert!(
            status["kind"] == "Status" && status["code"] == 403,
            "{status}"
        );
        assert!(status["message"].to_string().contains(reason), "{status}");
    }
    // A user of another authority, in a cluster of the same name.
    let other = Authority::create(CLUSTER.parse()?, &Validity::days(2)?)?;
    kube.write_user(&other, "alice", Validity::days(1)?)?;
    assert!(kube.get("alice", "/api", &[]).is_err());

    let (account, user) = (Account::new()?, bundle(&kube.fleet, "user", "bob")?);
    account.login(&user)?;
    let forward = account.command("forward --stdio prod/service:kube")?;
    let (mut raw, mut input) = Process::spawn_with_input(forward)?;
    input.write_all(b"\x16\x03\x01 no request\r\n\r\n")?;
    ensure!(!raw.wait()?.success(), "{}", raw.log());
    assert_eq!(kube.api.log().trim(), "listening");
    Ok(())
}

#[test]
fn kubernetes_streams_end_with_the_right_to_them() -> Result {
    let mut kube = Kube::start()?;
    drop(kube.open("alice", None)?);
    kube.api.wait_for_logs("stream ended", 1)?;

    let (mut watch, _input) = kube.open("alice", None)?;
    let (mut exec, _input) = kube.open("alice", Some("SPDY/3.1"))?;
    let (mut other, mut input) = kube.open("bob", Some("websocket"))?;
    let path = kube.fleet.dir().join("prod.toml");
    fs::write(
        &path,
        fs::read_to_string(&path)?.replace("user:alice", "user:dora"),
    )?;
    kube.agent.signal("HUP")?;
    watch.wait()?;
    exec.wait()?;
    input.write_all(b"unaffected\n")?;
    other.wait_for_log("UNAFFECTED")?;

    fs::write(kube.fleet.dir().join("denied.txt"), "user:bob\n")?;
    kube.proxy()?.signal("HUP")?;
    other.wait()?;
    kube.api.wait_for_logs("stream ended", 4)
}

#[test]
fn kubernetes_streams_end_at_the_expiry() -> Result {
    let clock = MovableClock::new()?;
    let mut kube = Kube::start()?;
    kube.write_user(
        &Authority::load(kube.fleet.dir())?,
        "brief",
        Validity::days(1)?,
    )?;
    let (mut exec, _input) = kube.open("brief", Some("websocket"))?;
    let proxy = kube.fleet.proxies[0].quic;
    let line = format!("forward --identity brief.pem --proxy {proxy} --stdio prod/service:kube");
    let forward = binary::command(kube.fleet.dir(), &line.split(' ').collect::<Vec<_>>())?;
    let (mut watch, mut input) = Process::spawn_with_input(forward)?;
    input.write_all(b"GET /pods?watch=true HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
    watch.wait_for_log("ADDED")?;
    clock.set_ahead(2 * 86_400)?;
    exec.wait()?;
    watch.wait()?;
    kube.proxy()?.wait_for_logs("uses service:kube expired", 2)
}

#[test]
fn the_ingress_for_users_presents_the_renewed_certificate() -> Result {
    let (mut fleet, ingress) = (Fleet::new(1, 0)?, free_port()?);
    // Without a reload after it, only the renewal itself can replace the certificate.
    start_proxy(&mut fleet, ingress, "reload_on = 'signal'")?;
    let _signer = start_signer(&fleet, "signer")?;
    let path = fleet.dir().join("proxy-1.pem");
    let first = fs::read_to_string(&path)?;
    let aged = issue_aged(&Authority::load(fleet.dir())?, Kind::Proxy, "proxy-1", 5)?;
    fs::write(&path, &aged.cert_pem)?;
    fs::write(path.with_extension("key"), &aged.key_pem)?;
    let proxy = fleet.proxies[0].process.as_mut().context("no proxy")?;
    proxy.signal("HUP")?;
    proxy.wait_for_log("renewed the certificate")?;

    let (mut client, _input) = Process::spawn_with_input(tls_client(&fleet, ingress, "proxy-1")?)?;
    client.wait_for_log("END CERTIFICATE")?;
    for previous in [first, aged.cert_pem] {
        let signature = previous.lines().rev().nth(2).context("no PEM")?;
        assert!(!client.log().contains(signature));
    }
    Ok(())
}

#[test]
fn kube_login_writes_a_context_whose_plugin_renews() -> Result {
    let (kube, account) = (Kube::start()?, Account::new()?);
    account.login(&overdue(&kube.fleet)?)?;
    expect(
        &mut kube_login(&account, "--namespace shop")?,
        0,
        "as mesh:alice",
    )?;
    let text = fs::read_to_string(account.home().join(".kube/config"))?;
    let config: Value = serde_saphyr::from_str(&text)?;
    assert_eq!(config["current-context"], "prod.test.example.com");
    assert_eq!(config["contexts"][0]["context"]["namespace"], "shop");
    let cluster = &config["clusters"][0]["cluster"];
    assert_eq!(
        cluster["server"],
        format!("https://{}{PREFIX}", kube.ingress)
    );
    assert_eq!(cluster["tls-server-name"], "proxy.test.example.com");
    assert!(!text.contains("PRIVATE KEY"));

    let exec = &config["users"][0]["user"]["exec"];
    let served = || -> Result<Value> {
        let mut plugin = Command::new(exec["command"].as_str().context("no command")?);
        let args: Vec<String> = serde_json::from_value(exec["args"].clone())?;
        let output = programs::run(plugin.env_clear().args(args))?.must()?;
        Ok(serde_json::from_str::<Value>(&output.text())?["status"].take())
    };
    let _signer = start_signer(&kube.fleet, "signer")?;
    let before = served()?;
    // As though the wait after the attempt of `login` were over.
    fs::remove_file(account.stored(&format!("{CLUSTER}.renewal")))?;
    let after = served()?;
    let login = JoinFile::read(&account.stored(&format!("{CLUSTER}.join")));
    assert_eq!(
        after["clientCertificateData"],
        login.map_err(anyhow::Error::msg)?.cert
    );
    assert_ne!(after["clientKeyData"], before["clientKeyData"]);
    assert!(after["expirationTimestamp"].as_str() > before["expirationTimestamp"].as_str());
    Ok(())
}

#[test]
fn the_plugin_is_the_link_through_which_the_program_was_started() -> Result {
    let (kube, account) = (Kube::start()?, Account::new()?);
    account.login(&bundle(&kube.fleet, "user", "alice")?)?;
    let home = account.home().canonicalize()?;
    let link = home.join("mesh");
    std::os::unix::fs::symlink(binary::path()?, &link)?;
    for typed in ["\"$HOME/mesh\"", "./mesh", ".config/../mesh"] {
        let mut shell = Command::new("/bin/sh");
        shell.env_clear().env("HOME", &home).current_dir(&home);
        shell.env("PATH", directory_of_kubectl()?);
        programs::run(shell.args(["-c", &format!("{typed} kube login prod")]))?.must()?;
        let text = fs::read_to_string(home.join(".kube/config"))?;
        let config: Value = serde_saphyr::from_str(&text)?;
        let command = &config["users"][0]["user"]["exec"]["command"];
        assert_eq!(command.as_str(), link.to_str(), "{typed}");
    }
    Ok(())
}

#[test]
fn kube_login_warns_of_a_host_that_the_ingress_refuses() -> Result {
    let (kube, account) = (Kube::start()?, Account::new()?);
    account.login(&bundle(&kube.fleet, "user", "alice")?)?;
    // This address leads to the loopback ingress, which does not serve it as a name.
    let line = format!("--server https://0.0.0.0:{}", kube.ingress.port());
    expect(
        &mut kube_login(&account, &line)?,
        0,
        "does not serve the Host",
    )
}

#[test]
fn kube_login_names_the_missing_config() -> Result {
    let (mut kube, account) = (Kube::start()?, Account::new()?);
    kube.fleet.start_agent(1, &[0], 0)?;
    account.login(&bundle(&kube.fleet, "user", "carol")?)?;
    account.mesh("kube login prod", 1, "add the user to `who`")?;
    account.mesh("kube login a1", 1, "add [[kubernetes.access]]")?;
    assert!(!account.home().join(".kube").exists());

    let (plain, account) = (cluster("")?, Account::new()?);
    account.login(&bundle(&plain, "user", "alice")?)?;
    account
        .mesh("kube login a1", 1, "auth = { users = true }")
        .map(drop)
}

/// Returns `mesh kube login prod OPTIONS`, with kubectl in its `PATH`.
fn kube_login(account: &Account, options: &str) -> Result<Command> {
    let mut command = account.command(format!("kube login prod {options}").trim_end())?;
    command.env("PATH", directory_of_kubectl()?);
    Ok(command)
}

fn directory_of_kubectl() -> Result<PathBuf> {
    Ok(programs::find("kubectl")?.with_file_name(""))
}

/// Runs a command, which must exit with `code` and print `expected`.
fn expect(command: &mut Command, code: i32, expected: &str) -> Result {
    let finished = programs::run(command)?;
    let output = finished.text() + &finished.stderr;
    ensure!(
        finished.code() == Some(code) && output.contains(expected),
        "{command:?}: {}, expected {code} and `{expected}`: {output}",
        finished.status
    );
    Ok(())
}

/// A proxy with an ingress for users, the agent `prod` in a pod, and its API server.
struct Kube {
    fleet: Fleet,
    ingress: SocketAddr,
    agent: Process,
    api: Process,
}

impl Kube {
    fn start() -> Result<Self> {
        let (mut fleet, ingress, port) = (Fleet::new(1, 1)?, free_port()?, free_port()?.port());
        start_proxy(&mut fleet, ingress, "")?;
        let dir = fleet.dir();
        for (kind, name) in [
            ("agent", "prod"),
            ("user", "alice"),
            ("user", "bob"),
            ("user", "carol"),
        ] {
            binary::must(dir, &["certs", "issue", kind, name, "--dir", "."])?;
        }
        let tls = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
        fs::write(dir.join("api.crt"), tls.cert.pem())?;
        fs::write(dir.join("api.key"), tls.signing_key.serialize_pem())?;
        let mut python = programs::command("python3")?;
        python
            .current_dir(dir)
            .args(["-c", include_str!("kube_api.py"), &port.to_string()]);
        let mut api = Process::spawn(python)?;
        api.wait_for_log("listening")?;

        let proxies = format!("agent.proxies = ['{}']", fleet.proxies[0].quic);
        fleet
            .node(Kind::Agent, "prod")
            .root(&proxies)
            .root(SETS)
            .text(AGENT)
            .write()?;
        let mut pod = programs::command("unshare")?;
        pod.current_dir(dir)
            .env("KUBERNETES_SERVICE_HOST", "127.0.0.1")
            .env("KUBERNETES_SERVICE_PORT", port.to_string())
            .args(["--map-root-user", "--mount", "sh", "-ec", POD, "sh"])
            .arg(binary::path()?)
            .args(["--config", "prod.toml"]);
        let mut agent = Process::spawn(pod)?;
        agent.wait_for_log("connected to a proxy")?;
        Ok(Self {
            fleet,
            ingress,
            agent,
            api,
        })
    }

    fn proxy(&mut self) -> Result<&mut Process> {
        self.fleet.proxies[0].process.as_mut().context("no proxy")
    }

    fn write_user(&self, authority: &Authority, name: &str, validity: Validity) -> Result {
        let issued = authority.issue(&Request::new(Kind::User, name.parse()?, validity))?;
        let path = self.fleet.dir().join(name);
        fs::write(path.with_extension("pem"), issued.cert_pem)?;
        Ok(fs::write(path.with_extension("key"), issued.key_pem)?)
    }

    /// Requests `path` with the certificate `name`, and verifies the ingress as kubectl does.
    fn get(&self, name: &str, path: &str, more: &[&str]) -> Result<Value> {
        let (host, port) = (format!("proxy.{CLUSTER}"), self.ingress.port());
        let line = format!(
            "--cacert ca.pem --cert {name}.pem --key {name}.key --resolve {host}:{port}:127.0.0.1 -H Host:localhost https://{host}:{port}{PREFIX}{path}"
        );
        let mut curl = curl(line.split(' '))?;
        let output = programs::run(curl.args(more).current_dir(self.fleet.dir()))?.must()?;
        Ok(serde_json::from_str(&output.text())?)
    }

    /// Opens a watch, or a stream of the protocol `upgrade`. The process ends with its connection.
    fn open(&self, name: &str, upgrade: Option<&str>) -> Result<(Process, ChildStdin)> {
        let mut client = tls_client(&self.fleet, self.ingress, name)?;
        client.arg("-quiet");
        let (mut client, mut input) = Process::spawn_with_input(client)?;
        let fields =
            upgrade.map(|protocol| format!("Connection: upgrade\r\nUpgrade: {protocol}\r\n"));
        let fields = fields.unwrap_or_default();
        write!(
            input,
            "GET {PREFIX}/pods?watch=true HTTP/1.1\r\nHost: localhost\r\n{fields}\r\n"
        )?;
        if upgrade.is_some() {
            client.wait_for_log("HTTP/1.1 101")?;
            input.write_all(b"added\n")?;
        }
        client.wait_for_log("ADDED")?;
        Ok((client, input))
    }
}

/// `more` has further keys of the config's root.
fn start_proxy(fleet: &mut Fleet, ingress: SocketAddr, more: &str) -> Result {
    fleet.write("denied.txt", "")?;
    let proxy = fleet
        .proxy(0)
        .root(more)
        .tls("deny = 'denied.txt'")
        .ingress("http", fleet.proxies[0].http)
        .ingress("http", ingress)
        .text("auth.users = true")
        .start()?;
    fleet.proxies[0].process = Some(proxy);
    Ok(())
}

fn tls_client(fleet: &Fleet, ingress: SocketAddr, name: &str) -> Result<Command> {
    let line =
        format!("s_client -connect {ingress} -CAfile ca.pem -cert {name}.pem -key {name}.key");
    let mut client = programs::command("openssl")?;
    client.current_dir(fleet.dir()).args(line.split(' '));
    Ok(client)
}
