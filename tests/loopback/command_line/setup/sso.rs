//! `mesh setup sso`.

mod ssh;
mod web;

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::binary::Process;
use mesh_harness::command_line::mode;
use mesh_harness::ports::free_port;
use mesh_harness::sso::{Laptop, Provider};
use tempfile::TempDir;

use super::{expect, words};

const SECRET: &str = "open-sesame";

/// The files of `mesh setup cluster` in the directory `first`, and a provider.
struct FirstHost {
    dir: TempDir,
    provider: Provider,
    /// The commands that start the proxy and the signer.
    starts: Vec<String>,
    admin: SocketAddr,
    ingress: SocketAddr,
    redirect: SocketAddr,
}

impl FirstHost {
    fn new(provider: Provider) -> Result<Self> {
        let (dir, admin) = (tempfile::tempdir()?, free_port()?);
        let line = format!(
            "setup cluster {} --cluster example.com --dir first --admin-port {} --metrics-port {}",
            free_port()?,
            admin.port(),
            free_port()?.port()
        );
        let output = expect(dir.path(), &line, 0, "start: ")?;
        let starts = output.lines().filter_map(|it| it.strip_prefix("start: "));
        Ok(Self {
            starts: starts.map(str::to_owned).collect(),
            dir,
            provider,
            admin,
            ingress: free_port()?,
            redirect: free_port()?,
        })
    }

    fn at(&self, name: &str) -> PathBuf {
        self.dir.path().join("first").join(name)
    }

    /// Adds a plain ingress for sites, which `further` follows.
    fn add_ingress(&self, further: &str) -> Result {
        let listen = self.ingress;
        let text = format!("[[ingress]]\nkind = 'sites'\nlisten = '{listen}'\n{further}");
        Ok(fs::write(self.at("shared/ingress.toml"), text)?)
    }

    fn setup(&self, options: &str, code: i32, part: &str) -> Result<String> {
        let line = format!(
            "setup sso --dir first --issuer {} --client-id mesh --group ops=groups:platform-ops --redirect {} {options}",
            self.provider.issuer(),
            self.redirect
        );
        let output = expect(self.dir.path(), &line, code, part)?;
        ensure!(!output.contains(SECRET), "{line} prints the secret");
        Ok(output)
    }

    fn is_unchanged(&self) -> bool {
        let files = [
            "signer/sso.toml",
            "signer/sso-client-secret",
            "shared/sso.toml",
        ];
        !files.iter().any(|file| self.at(file).exists())
    }
}

fn start(dir: &Path, line: &str, log: &str) -> Result<Process> {
    let mut node = Process::start(dir, &words(line)[1..])?;
    node.wait_for_log(log)?;
    Ok(node)
}

/// Returns the rest of the line of `output` in which `before` occurs.
fn after<'a>(output: &'a str, before: &str) -> Result<&'a str> {
    let (_, rest) = output.split_once(before).context(before.to_owned())?;
    Ok(rest.lines().next().unwrap_or_default())
}

#[test]
fn the_printed_commands_lead_to_a_login() -> Result {
    let host = FirstHost::new(Provider::start_https()?)?;
    let dir = host.dir.path();
    host.provider.set(|it| it.secret = Some(SECRET.to_owned()));
    fs::write(dir.join("secret"), format!("{SECRET}\r\n"))?;
    fs::write(dir.join("provider.pem"), host.provider.ca_pem())?;
    host.add_ingress("[[site]]\nname = 'localhost'\nagent = 'a1'\ntarget = 'service:web'\n")?;
    let mut proxy = start(dir, &host.starts[0], "proxy started")?;

    let options = "--client-secret-file secret --provider-ca provider.pem --group dev=groups:devs";
    host.setup(&format!("{options} --dry-run"), 0, "[[sso.group]]")?;
    ensure!(host.is_unchanged());
    let output = host.setup(options, 0, "group:dev has no rights")?;
    // Only the lack of HTTPS. The other site of that name is no problem.
    assert_eq!(output.matches("warning: ").count(), 1, "{output}");
    assert_eq!(mode(host.at("signer/sso-client-secret"))?, 0o600);
    fs::remove_file(dir.join("provider.pem"))?;
    proxy.wait_for_log("reloaded")?;

    let (_, grant) = after(&output, "group:ops has no rights until a grant names it.\n")?
        .split_once(" setup ")
        .context("no command")?;
    let grant = grant.trim_end_matches(['`', '.']).replace("AGENT", "a1");
    let grant = grant.replace("service:NAME", &host.admin.to_string());
    proxy.reloads_after(|| {
        expect(dir, &format!("setup {grant} --dir first"), 0, "wrote").map(drop)
    })?;

    // The signer's command is still that of `mesh setup cluster`.
    assert_eq!(after(&output, "start: ")?, host.starts[1]);
    let mut signer = start(dir, &host.starts[1], "connected to a proxy")?;
    let redirect = after(&output, "at the provider:\n  ")?;
    host.provider.register(redirect);
    // Helm refers its users to this line.
    signer.wait_for_log(redirect)?;
    signer.wait_for_log(after(&output, "  --ca ")?)?;
    let laptop = Laptop::new()?;
    laptop.trust(host.provider.ca_pem())?;
    let (_, login) = after(&output, "next: ")?
        .split_once(' ')
        .context("no verb")?;
    laptop.login(login)?.expect(0, "sso-alice")?;

    let agent = "certs bundle agent a1 --dir first/signer --output a1.join --proxy";
    let advertised = fs::read_to_string(host.at("proxy-1.toml"))?;
    let advertised = after(&advertised, "advertise = ")?.trim_matches(['[', '"', ']']);
    expect(dir, &format!("{agent} {advertised}"), 0, "wrote")?;
    let agent = format!("mesh --join a1.join --allow {}", host.admin);
    let _agent = start(dir, &agent, "connected to a proxy")?;
    let forward = laptop.forward(&format!("a1/{}", host.admin))?;
    let through_the_mesh = format!("status --admin http://{}", forward.address);
    expect(dir, &through_the_mesh, 0, "proxy-1")?;
    laptop.mesh("peers", 1, "read")?;
    Ok(())
}

#[test]
fn a_deleted_file_of_the_signer_gives_no_access_until_it_returns() -> Result {
    let host = FirstHost::new(Provider::start()?)?;
    let dir = host.dir.path();
    host.provider.set(|it| it.secret = Some(SECRET.to_owned()));
    fs::write(dir.join("secret"), SECRET)?;
    host.add_ingress("")?;
    let output = host.setup("--ssh --client-secret-file secret", 0, "wrote")?;
    host.provider
        .register(after(&output, "at the provider:\n  ")?);
    let (_, login) = after(&output, "next: ")?
        .split_once(' ')
        .context("no verb")?;
    let log_in = || Laptop::new()?.login(login);
    let _proxy = start(dir, &host.starts[0], "proxy started")?;
    let mut signer = start(dir, &host.starts[1], "connected to a proxy")?;
    log_in()?.expect(0, "sso-alice")?;

    let move_files = |names: &[&str], from: &Path, to: &Path| {
        signer.reloads_after(|| {
            for name in names {
                fs::rename(from.join(name), to.join(name))?;
            }
            Ok(())
        })
    };
    let signer_dir = host.at("signer");
    move_files(&["sso.toml"], &signer_dir, dir)?;
    Laptop::new()?.mesh(login, 1, "single sign-on")?;
    move_files(&["sso.toml"], dir, &signer_dir)?;
    log_in()?.expect(0, "sso-alice")?;

    let secrets = ["ssh-ca.key", "sso-client-secret"];
    move_files(&secrets, &signer_dir, dir)?;
    log_in()?.expect(1, "invalid_client")?;
    move_files(&secrets, dir, &signer_dir)?;
    log_in()?.expect(0, "sso-alice")?;
    signer.wait_for_log("runs without sso.ssh_ca_file")?;

    // 0.6.0 wrote a second comment.
    let config = host.at("signer/sso.toml");
    let older = fs::read_to_string(&config)?.replace("[sso]\n", "# To turn logins off\n[sso]\n");
    fs::write(&config, &older)?;
    host.setup("", 0, "kept")?;
    assert_eq!(fs::read_to_string(&config)?, older);
    Ok(())
}

#[test]
fn mistakes_change_nothing_and_runs_can_be_repeated() -> Result {
    let host = FirstHost::new(Provider::start()?)?;
    host.setup("", 2, "with --email")?;
    host.add_ingress("")?;
    fs::write(host.dir.path().join("secret"), format!("{SECRET}\nmore\n"))?;
    for (options, part) in [
        ("--group ops", "NAME=CLAIM:VALUE"),
        ("--group all=aud:mesh", "every token"),
        ("--client-secret-file absent", "absent"),
        ("--client-secret-file secret", "exactly one line"),
        ("--scope é", "sso.scopes"),
        ("--proxy 192.0.2.1", "--proxy proxy.example.com"),
        ("--name proxy-2", "correct --name"),
    ] {
        host.setup(options, 2, part)?;
    }
    let other_issuer = serde_json::json!({ "issuer": "https://other.test" });
    host.provider.set(|it| it.discovery = other_issuer);
    host.setup("", 1, "https://other.test")?;
    host.provider.reset();
    host.add_ingress("[[site]]\nname = 'localhost'\nagent = 'a1'\ntarget = 'service:web'\nscheme = 'passthrough'\n")?;
    host.setup("", 2, "--site")?;
    host.add_ingress("")?;
    ensure!(host.is_unchanged());

    let output = host.setup("", 0, "cannot check proxy-1: it is not running")?;
    assert_eq!(output.matches("wrote ").count(), 2, "{output}");
    let config = host.at("signer/sso.toml");
    let appended = "\n[[sso.group]]\nname = \"dev\"\nclaims = { \"groups\" = \"devs\" }\n";
    fs::write(&config, fs::read_to_string(&config)? + appended)?;
    let grant = host.at("shared/group-ops.toml");
    ensure!(
        !grant.exists() && output.contains("group:ops has no rights"),
        "{output}"
    );
    expect(
        host.dir.path(),
        "setup user group:ops --agent a1 --dir first",
        0,
        "wrote",
    )?;
    let output = host.setup("", 0, "group:ops keeps the grants")?;
    ensure!(!output.contains("wrote "), "{output}");
    host.setup("--trust-email", 1, "sso.toml exists and differs")?;

    let others = "[[grant]]\nwho = ['group:d*']\nmay = ['admin']\n";
    fs::write(host.at("shared/others.toml"), others)?;
    fs::remove_file(&grant)?;
    let output = host.setup("--group dev=groups:devs", 0, "group:ops has no rights")?;
    ensure!(
        output.contains("read, admin") && !grant.exists(),
        "{output}"
    );

    // A restart would stop the signer.
    fs::write(&config, fs::read_to_string(&config)? + "nmae = 'x'\n")?;
    host.setup("", 2, "nmae")?;
    Ok(())
}

#[test]
fn an_advertised_scope_is_requested_and_a_renaming_is_reported() -> Result {
    let host = FirstHost::new(Provider::start()?)?;
    host.add_ingress("")?;
    let has =
        |part| fs::read_to_string(host.at("signer/sso.toml")).is_ok_and(|it| it.contains(part));
    host.setup("", 0, "--trust-email")?;
    // A client that is in use keeps its scopes.
    host.provider.set(|it| it.scopes.push("groups"));
    host.setup("", 0, "add --scope groups")?;
    ensure!(!has("scopes"));

    fs::remove_file(host.at("signer/sso.toml"))?;
    for _ in 0..2 {
        host.setup("", 0, "request the scope groups")?;
        ensure!(has(r#"scopes = ["email", "profile", "groups"]"#));
    }
    let output = host.setup(
        "--scope openid --other-domain example.org --replace",
        0,
        "sso.toml",
    )?;
    ensure!(has(r#"other_domains = ["example.org"]"#) && !has(r#", "groups"]"#));
    ensure!(!output.contains("people's names"), "{output}");
    host.setup(
        "--name-claim sub --replace --dry-run",
        0,
        "sso.name_claim changes people's names",
    )?;
    Ok(())
}

#[test]
fn a_later_run_keeps_the_secret_and_names_each_option_that_it_drops() -> Result {
    let host = FirstHost::new(Provider::start()?)?;
    host.add_ingress("")?;
    host.provider
        .set(|provider| provider.secret = Some(SECRET.to_owned()));
    fs::write(host.dir.path().join("secret"), SECRET)?;
    let config = || fs::read_to_string(host.at("signer/sso.toml"));
    let options = [
        "--domain example.org",
        "--other-domain example.net",
        "--proxy 127.0.0.1:1",
        "--scope roles",
        "--trust-email",
        "--device",
        "--contact it",
        "--site login.localhost",
    ];
    let all = options.join(" ");
    host.setup(
        &format!("{all} --group dev=groups:devs --client-secret-file secret"),
        0,
        "wrote",
    )?;

    let output = host.setup(
        &format!("{all} --replace"),
        0,
        "drops the rule for group:dev",
    )?;
    assert_eq!(output.matches("this run drops").count(), 1, "{output}");
    ensure!(!config()?.contains("devs"));

    let output = host.setup("--replace", 0, "The client keeps its secret")?;
    for option in options {
        let remedy = format!("repeat the command with {}\n", words(option)[0]);
        ensure!(output.contains(&remedy), "{option}: {output}");
    }
    ensure!(config()?.contains("client_secret_file"));

    fs::remove_file(host.at("signer/sso-client-secret"))?;
    host.setup("--replace", 0, "drops sso.client_secret_file")?;
    Ok(())
}

#[test]
fn each_host_gets_its_own_part() -> Result {
    let host = FirstHost::new(Provider::start()?)?;
    let dir = host.dir.path();
    fs::rename(host.at("signer"), dir.join("signer"))?;
    // Nothing starts, so no certificate is ordered.
    host.add_ingress("tls = { acme = 'https://localhost:1/directory' }\n")?;
    let options = "--proxy proxy.example.com --client-secret-file secret";
    let login = format!(" login proxy.example.com:{}\n", host.ingress.port());
    let output = host.setup(options, 0, &login)?;
    ensure!(output.contains("on the signer's host") && !output.contains("HTTPS"));
    assert_eq!(
        host.provider.requests("/.well-known/openid-configuration"),
        0
    );

    fs::remove_dir_all(host.at(""))?;
    host.setup(options, 2, "found no signer")?;
    fs::create_dir(host.at(""))?;
    fs::rename(dir.join("signer"), host.at("signer"))?;
    fs::write(dir.join("secret"), SECRET)?;
    let output = host.setup(options, 0, "on the host of each proxy")?;
    ensure!(output.ends_with(" login proxy.example.com\n"), "{output}");
    ensure!(!host.at("shared").exists());
    let config = fs::read_to_string(host.at("signer/sso.toml"))?;
    ensure!(config.contains("proxies = [\"proxy.example.com:7443\"]"));

    fs::write(dir.join("own.toml"), "")?;
    let own = format!("{} --config own.toml", host.starts[1]);
    start(dir, &own, "sso.toml is ignored because of --config")?;
    Ok(())
}

#[test]
fn effects_on_existing_access_are_named() -> Result {
    let host = FirstHost::new(Provider::start()?)?;
    host.add_ingress("[[site]]\nname = '*'\nagent = 'a1'\ntarget = 'service:web'\n")?;
    let main = fs::read_to_string(host.at("proxy-1.toml"))?;
    let main = main.replace("dial_needs_grant = true", "");
    fs::write(host.at("proxy-1.toml"), main)?;
    let access =
        "[sets.user]\nstaff = ['alice', 's*']\n[[grant]]\nwho = ['@staff']\nmay = ['admin']\n";
    fs::write(host.at("shared/access.toml"), access)?;
    let output = host.setup("--dry-run", 0, "with these rights: read, admin.")?;
    ensure!(
        output.contains("\"admin\" also apply to the people and jobs whose names match user:s*:")
    );
    ensure!(output.contains("the site * no longer receives the requests for localhost"));
    // This would end the default rights of ingresses.
    ensure!(!output.contains("\"ingress:"), "{output}");

    let access = "[[grant]]\nwho = ['user:*', 'ingress:*']\nmay = ['dial']\nagents = []\n";
    fs::write(host.at("shared/access.toml"), access)?;
    let output = host.setup("--dry-run", 0, &format!("\"ingress:{}\"", host.ingress))?;
    ensure!(!output.contains("also apply"), "{output}");
    Ok(())
}
