//! What `mesh setup` finds out about the targets of sites.

use std::fs;

use anyhow::Context as _;
use mesh_harness::Result;
use mesh_harness::binary::Process;
use mesh_harness::ports::free_port;
use mesh_harness::sso::Provider;

use super::changes::set_up_proxy;
use super::{expect, ports};

#[test]
fn every_command_names_the_open_ways_to_a_protected_target() -> Result {
    const WARNING: &str = "is protected, but";
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    set_up_proxy(dir)?;
    for site in [
        "web.a.localhost --agent a1 --target service:web",
        "db.localhost --agent db-* --target localhost:80",
        "*.c.localhost --agent {} --target service:share",
    ] {
        expect(
            dir,
            &format!("setup site {site} --password bob --dir first"),
            0,
            "wrote",
        )?;
    }
    let port = format!("port {}", free_port()?.port());
    for (entrance, agent, target, is_open) in [
        ("site b.localhost", "a1.example.com", "service:web", true),
        ("site b.localhost", "a*", "service:web", true),
        ("site b.localhost", "a2", "service:web", false),
        ("site b.localhost", "a2", "service:share", true),
        ("site *.b.localhost", "a1", "service:w{}", true),
        ("site *.b.localhost", "a1", "service:public-{}", false),
        ("site *.b.localhost", "{}", "service:web", true),
        ("site *.b.localhost", "a2", "service:{}", true),
        ("site *.b.localhost", "{}", "service:x{}", false),
        (&port, "*-1", "127.0.0.1:80", true),
        (&port, "web-*", "127.0.0.1:80", false),
    ] {
        let line =
            format!("setup {entrance} --agent {agent} --target {target} --dir first --dry-run");
        let output = expect(dir, &line, 0, "would write")?;
        assert_eq!(output.contains(WARNING), is_open, "{line}: {output}");
    }

    // The only name that would lead the wildcard to service:web has a site of its own.
    expect(
        dir,
        "setup site *.c.localhost --remove --dir first",
        0,
        "removed",
    )?;
    let wildcard = "setup site *.a.localhost --agent a1 --target service:{} --dir first";
    assert!(!expect(dir, wildcard, 0, "wrote")?.contains(WARNING));

    let (file, user) = (
        dir.join("first/shared/gateway.toml"),
        "setup user bob --agent a1 --dir first",
    );
    let gateway = "[[ingress]]\nkind = 'socks5'\nlisten = '0.0.0.0:1080'\nopen = true\n\
                   [[grant]]\nwho = ['ingress:0.0.0.0:1080']\nmay = ['dial']\n";
    for (agent, is_open) in [("a2", false), ("a1", true)] {
        fs::write(&file, format!("{gateway}agents = ['{agent}']\n"))?;
        assert_eq!(expect(dir, user, 0, "checks: ")?.contains(WARNING), is_open);
    }
    Ok(())
}

#[test]
fn a_site_whose_visitors_choose_names_the_grants_that_it_needs() -> Result {
    const MISSING: &str = "choose their target, and have no grant";
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    set_up_proxy(dir)?;
    let main = dir.join("first/proxy-1.toml");
    let with_default = fs::read_to_string(&main)?.replace("dial_needs_grant = true", "");
    fs::write(&main, with_default)?;
    let fixed = "setup site a.localhost --agent a1 --target service:web --dir first";
    expect(dir, fixed, 0, "wrote")?;

    let chosen = "setup site *.b.localhost --agent a1 --target service:b-{} --dir first";
    let output = expect(dir, chosen, 0, MISSING)?;
    for target in ["service:b-*", "service:web"] {
        let targets = format!("targets = [\"{target}\"]");
        assert!(output.contains(&targets), "{output}");
    }

    let other = "setup user bob --agent a1 --dir first --dry-run";
    assert!(!expect(dir, other, 0, "would")?.contains(MISSING));
    Ok(())
}

#[test]
fn the_warning_knows_networks_and_each_ingress() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    set_up_proxy(dir)?;
    let site = |name: &str, keys: &str| {
        format!("[[site]]\nname = '{name}'\nagent = 'a1'\ntarget = 'service:web'\n{keys}\n")
    };
    let ingress = |listen: &str, keys: &str| {
        format!("[[ingress]]\nkind = 'sites'\nlisten = '{listen}'\nopen = true\n{keys}\n")
    };
    let networks = "allow_from = ['192.0.2.0/24']";
    let office = ingress("0.0.0.0:8001", networks);
    let public = ingress("0.0.0.0:8002", "");
    for (config, way) in [
        (
            site("a.test", networks) + &site("b.test", ""),
            Some("the site b.test/"),
        ),
        (
            site("a.test", networks) + &site("b.test", "deny_from = ['0.0.0.0/0']"),
            None,
        ),
        (
            site("a.test", "open = true") + &office + &public,
            Some("the ingress 0.0.0.0:8002"),
        ),
        // Both are also open at the ingress on loopback.
        (
            site("a.test", "open = true") + &site("b.test", "open = true") + &office,
            None,
        ),
    ] {
        fs::write(dir.join("first/shared/own.toml"), &config)?;
        let output = expect(
            dir,
            "setup user bob --agent a1 --dir first --dry-run",
            0,
            "would",
        )?;
        let found = output
            .lines()
            .find(|line| line.contains("a.test/ is protected, but"));
        let found = found.and_then(|line| line.rsplit("through ").next());
        assert_eq!(found, way, "{config}{output}");
    }
    Ok(())
}

#[test]
fn the_printed_steps_publish_an_https_service() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    let address = set_up_proxy(dir)?;
    let mut proxy = Process::start(dir, &["--config", "first/proxy-1.toml"])?;
    proxy.wait_for_log("proxy started")?;
    // Any HTTPS server whose CA the proxy does not know.
    let server = Provider::start_https()?;
    let issuer = server.issuer().replace("localhost", "127.0.0.1");
    let target = issuer.split('/').nth(2).context("no address")?;
    let bundle =
        format!("certs bundle agent a1 --dir first/signer --proxy {address} --output a1.join");
    expect(dir, &bundle, 0, "wrote")?;
    let line = format!(
        "setup agent a1.join --dir agent {} --service nas=https://{target}",
        ports()?
    );
    expect(dir, &line, 0, "--target service:nas --scheme https")?;
    let mut agent = Process::start(dir, &["--config", "agent/a1.toml"])?;
    agent.wait_for_log("connected to a proxy")?;

    let site = "setup site nas.localhost --dir first --password bob --agent a1 --target";
    let output = expect(dir, &format!("{site} service:nas"), 0, "warning  tls")?;
    let step = output
        .lines()
        .find_map(|it| it.split_once("setup site` with "));
    let options = step.context("no step")?.1;
    let output = expect(
        dir,
        &format!("{site} service:nas {options}"),
        0,
        "reaches service:nas",
    )?;
    assert!(!output.contains("warning  tls"), "{output}");

    drop(proxy);
    let preview = |target| {
        expect(
            dir,
            &format!("{site} {target} --replace --dry-run"),
            0,
            "would replace",
        )
    };
    for target in ["service:nas", "https://127.0.0.1:8006/"] {
        assert!(!preview(target)?.contains("- scheme"), "{target}");
    }
    assert!(preview("127.0.0.1:443")?.contains("has a port of HTTPS"));
    expect(
        dir,
        &format!("{site} http://127.0.0.1:1 {options}"),
        2,
        "both http and https",
    )?;
    Ok(())
}

#[test]
fn a_public_site_is_open_beside_a_protected_ingress() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    set_up_proxy(dir)?;
    let public = "[[ingress]]\nkind = 'sites'\nlisten = '0.0.0.0:8002'\nopen = true\n";
    fs::write(dir.join("first/shared/own.toml"), public)?;
    for (command, is_open) in [
        ("site shop.test --agent a1 --target service:web", true),
        ("password shop.test bob", false),
        ("password shop.test --remove --public", true),
    ] {
        expect(
            dir,
            &format!("setup {command} --dir first"),
            0,
            "site-shop.test.toml",
        )?;
        let text = fs::read_to_string(dir.join("first/shared/site-shop.test.toml"))?;
        assert_eq!(text.contains("open = true"), is_open, "{text}");
    }
    Ok(())
}
