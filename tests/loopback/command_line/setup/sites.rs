//! What `mesh setup` finds out about the targets of sites.

use std::fs;

use mesh_harness::Result;
use mesh_harness::binary::free_port;

use super::changes::set_up_proxy;
use super::expect;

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
