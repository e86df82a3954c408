//! The guards of the commands that change a node. `tests/guides/first-week.md` tests their effects.

use std::fs;
use std::path::Path;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::binary::{self, Process};
use mesh_harness::command_line::mode;
use mesh_harness::ports::free_port;

use super::{cluster, expect, ports, words};

const SITE: &str = "setup site app.example.com --dir first --agent a1";
const PASSWORD: &str = "setup password app.example.com --dir first";

/// Sets up a proxy with an ingress for sites, and returns its address.
pub(super) fn set_up_proxy(dir: &Path) -> Result<String> {
    let address = free_port()?;
    expect(dir, &cluster(address.port())?, 0, "wrote")?;
    let listen = free_port()?;
    let ingress = format!("[[ingress]]\nkind = 'sites'\nlisten = '{listen}'\nopen = true\n");
    fs::write(dir.join("first/shared/ingress.toml"), ingress)?;
    Ok(address.to_string())
}

fn append(file: &Path, text: &str) -> Result {
    Ok(fs::write(file, fs::read_to_string(file)? + text)?)
}

#[test]
fn only_the_option_public_takes_a_password_away() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    set_up_proxy(dir)?;
    let file = dir.join("first/shared/site-app.example.com.toml");
    let tokens = file.with_extension("tokens");
    let is_protected = || Result::<_>::Ok(fs::read_to_string(&file)?.contains("auth = "));
    let site = format!("{SITE} --target service:web");
    expect(
        dir,
        &site,
        0,
        "warning  check        cannot check proxy-1: it is not running",
    )?;
    let public = fs::read_to_string(&file)?;

    let preview = expect(dir, &format!("{PASSWORD} bob --dry-run"), 0, "+ auth = ")?;
    ensure!(
        !tokens.exists() && !preview.contains("password: "),
        "{preview}"
    );
    expect(dir, &format!("{PASSWORD} bob"), 0, "password: ")?;
    assert_eq!(mode(&tokens)?, 0o600);
    let first = fs::read_to_string(&tokens)?;
    expect(dir, &format!("{PASSWORD} bob"), 0, "already has a password")?;
    assert_eq!(fs::read_to_string(&tokens)?, first);
    let output = expect(dir, &format!("{PASSWORD} bob --replace"), 0, "password: ")?;
    ensure!(!output.contains(first.trim()) && fs::read_to_string(&tokens)? != first);

    expect(dir, &site, 0, "kept ")?;
    expect(
        dir,
        &format!("{SITE} --target service:shop --replace"),
        0,
        "+ target = ",
    )?;
    ensure!(is_protected()?);
    fs::remove_file(&file)?;
    expect(dir, &site, 0, "needs a password")?;
    expect(
        dir,
        &format!("{PASSWORD} bob --remove"),
        0,
        "No one can open",
    )?;
    ensure!(is_protected()?);
    expect(dir, &format!("{PASSWORD} --public"), 2, "--remove")?;
    expect(
        dir,
        &format!("{PASSWORD} --remove --public"),
        0,
        "no longer needs",
    )?;
    assert_eq!(fs::read_to_string(&file)?, public);
    ensure!(!tokens.exists());
    Ok(())
}

#[test]
fn of_several_proxies_only_the_first_needs_no_name() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    set_up_proxy(dir)?;
    let config = |name| dir.join(format!("first/{name}.toml"));
    fs::copy(config("proxy-1"), config("east"))?;
    let site = format!("{SITE} --target service:web");
    expect(dir, &site, 0, "wrote")?;
    fs::rename(config("proxy-1"), config("west"))?;
    expect(dir, &site, 2, "choose one of east, west with --name")?;
    Ok(())
}

#[test]
fn a_wildcard_site_orders_on_demand_and_takes_a_password() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    set_up_proxy(dir)?;
    let ingress = dir.join("first/shared/ingress.toml");
    append(&ingress, "tls.acme = 'https://127.0.0.1:1/directory'\n")?;
    let site = "setup site *.share.localhost --dir first --agent {} --target service:share";
    expect(dir, site, 0, "as soon as the agent NAME announces")?;
    let file = dir.join("first/shared/site-_.share.localhost.toml");
    ensure!(fs::read_to_string(&file)?.contains("acme_on_demand = true"));
    let password = "setup password *.share.localhost bob --dir first";
    expect(dir, password, 0, "password: ")?;
    ensure!(file.with_extension("tokens").exists());
    let with_dot = "setup site *.share.localhost. --remove --dir first";
    expect(dir, with_dot, 2, "nothing was changed")?;
    expect(dir, &format!("{site} --remove"), 0, "removed")?;
    ensure!(!file.exists() && !file.with_extension("tokens").exists());
    for name in ["*", "*.", "a.*.localhost", "*.*.localhost"] {
        let line = site.replace("*.share.localhost", name);
        expect(dir, &line, 2, "is not a DNS name")?;
    }
    Ok(())
}

#[test]
fn an_edited_file_gets_a_password_but_is_neither_replaced_nor_removed() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    set_up_proxy(dir)?;
    let file = dir.join("first/shared/site-app.example.com.toml");
    expect(dir, &format!("{SITE} --target service:web"), 0, "wrote")?;
    append(&file, "sticky = true  # mine\n")?;
    expect(dir, &format!("{PASSWORD} bob"), 0, "password: ")?;
    let edited = fs::read_to_string(&file)?;
    ensure!(
        edited.contains("sticky = true  # mine\nauth = "),
        "{edited}"
    );
    for option in ["--replace", "--remove"] {
        let line = format!("{SITE} --target service:web {option}");
        expect(dir, &line, 1, "nothing was changed")?;
        assert_eq!(fs::read_to_string(&file)?, edited);
        ensure!(file.with_extension("tokens").exists());
    }
    Ok(())
}

#[test]
fn removing_a_user_revokes_them_and_opens_nothing() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    let address = set_up_proxy(dir)?;
    let user = "setup user bob --dir first --agent a1,a2";
    expect(dir, user, 0, "login bob.join")?;
    let (config, access) = (
        dir.join("first/proxy-1.toml"),
        dir.join("first/shared/access.toml"),
    );
    let restricted = fs::read_to_string(&config)?;
    fs::write(&config, restricted.replace("dial_needs_grant = true", ""))?;
    fs::write(&access, "")?;
    expect(dir, &format!("{user} --remove"), 1, "are not revoked")?;
    ensure!(!dir.join("first/shared/user-bob.toml").exists());
    let mut proxy = Process::start(dir, &["--config", "first/proxy-1.toml"])?;
    proxy.wait_for_log("proxy started")?;
    expect(dir, &format!("{user} --remove"), 0, "at proxy-1")?;
    let agents = format!("agents --identity first/bob.join --proxy {address}");
    expect(dir, &agents, 1, "denied")?;
    expect(dir, user, 0, "a2 cannot be reached")?;
    expect(dir, &agents, 0, "")?;
    Ok(())
}

#[test]
fn additions_to_an_agent_survive_each_other_and_a_repeated_setup() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    let address = set_up_proxy(dir)?;
    let mut proxy = Process::start(dir, &["--config", "first/proxy-1.toml"])?;
    proxy.wait_for_log("proxy started")?;
    let bundle =
        format!("certs bundle agent a1 --dir first/signer --proxy {address} --output a1.join");
    expect(dir, &bundle, 0, "wrote")?;
    let agent = format!("setup agent a1.join --dir agent {} --allow", ports()?);
    let (own, other) = (
        format!("{agent} 127.0.0.1:1-2"),
        format!("{agent} 127.0.0.1:3-4"),
    );
    expect(dir, &own, 0, "wrote")?;

    let rules = Vec::from_iter((1..=6).map(|port| format!("udp:127.0.0.1:{port}")));
    let mut runs = Vec::new();
    for rule in &rules {
        let mut command = binary::command(dir, &words(&format!("setup allow {rule} --dir agent")))?;
        runs.push(command.stdout(std::process::Stdio::null()).spawn()?);
    }
    for mut run in runs {
        ensure!(run.wait()?.success());
    }
    expect(dir, &own, 0, "kept ")?;
    let behind_proxy =
        format!("{own} --replace --dry-run --http-proxy http://a:s3cret@127.0.0.1:1");
    expect(dir, &behind_proxy, 0, "http://a:***@")
        .map(|output| assert!(!output.contains("s3cret")))?;
    expect(dir, &other, 1, "with --replace")?;
    expect(dir, &format!("{other} --replace"), 0, ".a1.toml.replaced")?;
    let shown = expect(
        dir,
        "config show --config agent/a1.toml",
        0,
        "127.0.0.1:3-4",
    )?;
    ensure!(
        rules.iter().all(|rule| shown.contains(rule)) && !shown.contains(":1-2"),
        "{shown}"
    );
    expect(
        dir,
        "setup allow 127.0.0.1:3 --remove --dir agent",
        1,
        "still allows 127.0.0.1:3",
    )?;
    let list = "setup allow udp:127.0.0.1:7,db=unix:/run/a,b --dir agent --dry-run";
    let output = expect(dir, list, 0, r#"+ address = "unix:/run/a,b""#)?;
    ensure!(!output.contains("is one path"), "{output}");
    for (arguments, warning) in [
        ("unix:/run/a,127.0.0.1:80 --dry-run", "is one path"),
        ("db=unix:/run/a,127.0.0.1:80", "is one path"),
        ("udp:0.0.0.0:53", r#"write "udp:127.0.0.1:53""#),
    ] {
        let command = format!("setup allow {arguments} --dir agent");
        expect(dir, &command, 0, warning)?;
    }
    let trial = format!("{agent} unix:/run/c,127.0.0.1:80 --replace --dry-run");
    let output = expect(dir, &trial, 0, "is one path")?;
    ensure!(
        output
            .lines()
            .any(|line| line.starts_with("warning: ") && line.contains("a1.toml:")),
        "{output}"
    );
    Ok(())
}

#[test]
fn a_change_is_checked_at_an_admin_listener_with_tokens() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    set_up_proxy(dir)?;
    fs::write(dir.join("first/tokens.txt"), "ops:0123456789abcdef\n")?;
    let config = dir.join("first/proxy-1.toml");
    let with_auth = "[admin]\nauth.tokens_file = 'tokens.txt'\n";
    let text = fs::read_to_string(&config)?.replace("[admin]\n", with_auth);
    ensure!(text.contains(with_auth), "{text}");
    fs::write(&config, text)?;
    let mut proxy = Process::start(dir, &["--config", "first/proxy-1.toml"])?;
    proxy.wait_for_log("proxy started")?;
    // Only the running proxy knows that the agent is missing.
    let site = format!("{SITE} --target service:web");
    let output = expect(dir, &site, 0, "service:web of a1 cannot be reached")?;
    ensure!(!output.contains("cannot check"), "{output}");
    Ok(())
}

#[test]
fn the_reload_of_an_earlier_edit_does_not_complete_a_removal() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    set_up_proxy(dir)?;
    expect(dir, &format!("{SITE} --target service:web"), 0, "wrote")?;
    let config = dir.join("first/proxy-1.toml");
    let text = fs::read_to_string(&config)?;
    fs::write(&config, format!("reload_on = 'signal'\n{text}"))?;
    let mut proxy = Process::start(dir, &["--config", "first/proxy-1.toml"])?;
    proxy.wait_for_log("proxy started")?;
    let site = dir.join("first/shared/site-app.example.com.toml");
    let text = fs::read_to_string(&site)?;

    let line = "setup site app.example.com --dir first --remove";
    let mut removal = Process::start(dir, &words(line))?;
    removal.wait_for_log("waiting for proxy-1 to apply the change")?;
    // As though a reload had read the files just before the command changed them.
    removal.signal("STOP")?;
    fs::write(&site, text + "sticky = true\n")?;
    proxy.reloads_after(|| proxy.signal("HUP"))?;
    fs::remove_file(&site)?;
    removal.signal("CONT")?;
    assert_eq!(removal.wait()?.code(), Some(1), "{}", removal.log());
    removal.wait_for_log("proxy-1 has not read all changes")?;

    // The repeated command changes no file, and must wait all the same.
    let mut repeated = Process::start(dir, &words(line))?;
    repeated.wait_for_log("waiting for proxy-1 to apply the change")?;
    proxy.signal("HUP")?;
    ensure!(repeated.wait()?.success(), "{}", repeated.log());
    ensure!(!repeated.log().contains("has not"), "{}", repeated.log());
    Ok(())
}

#[test]
fn what_stays_reachable_is_named() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    set_up_proxy(dir)?;
    let shared = dir.join("first/shared");
    let other = "[[site]]\nname = '*.example.com'\nagent = 'a1'\ntarget = 'service:web'\n";
    fs::write(shared.join("other.toml"), other)?;
    let site = format!("{SITE} --target service:web");
    expect(
        dir,
        &format!("{site} --password bob"),
        0,
        "through the site *.example.com",
    )?;
    append(
        &shared.join("other.toml"),
        "auth.tokens_file = 'site-app.example.com.tokens'\n",
    )?;
    expect(
        dir,
        &format!("{site} --remove"),
        0,
        "now answers for app.example.com",
    )?;
    expect(dir, "config check --config first/proxy-1.toml", 0, "good")?;
    expect(dir, &format!("{site} --remove"), 0, "found no ")?;

    let port = format!(
        "setup port {} --dir first --agent a1 --target",
        free_port()?.port()
    );
    expect(dir, &format!("{port} 127.0.0.1:1"), 0, "wrote")?;
    expect(
        dir,
        &format!("{port} udp:127.0.0.1:1 --replace"),
        0,
        "stays open",
    )?;
    expect(
        dir,
        &format!("{port} 127.0.0.1:1 --remove"),
        1,
        "stays open",
    )?;
    expect(
        dir,
        &format!("{port} 127.0.0.1:1 --remove"),
        2,
        "stays open",
    )?;

    let user = "setup user admin --dir first --agent a1";
    expect(dir, user, 0, "is an administrator")?;
    ensure!(!dir.join("first/.admin.join.replaced").exists());
    append(&shared.join("user-admin.toml"), "# mine\n")?;
    expect(dir, &format!("{user} --remove"), 1, "admin is not revoked")?;
    Ok(())
}
