//! Ranges of ports, and the ingress kind `udp`.

use mesh_proto::{Principal, PrincipalPattern};

use super::sites::{Files, TLS, TOKENS, ingress};
use crate::{IngressProtocol, UdpSpec};

/// An ingress to `a1` that may listen on any address.
fn port(kind: &str, listen: &str, target: &str, keys: &str) -> String {
    let keys = format!("agent = 'a1'\ntarget = '{target}'\nopen = true\n{keys}");
    ingress(kind, listen, &keys)
}

/// An ingress with this name.
fn named(name: &str) -> String {
    match name.strip_prefix("udp:") {
        Some(listen) => port("udp", listen, "udp:service:dns", ""),
        None => port("tcp", name, "service:db", ""),
    }
}

fn all_named(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| named(name)).collect()
}

#[test]
fn each_port_has_its_target() {
    let files = Files::new();
    for (kind, listen, target, name, last) in [
        ("tcp", "0.0.0.0:1-3", "db:11-13", "0.0.0.0:1-3", "db:13"),
        ("tcp", "[0::1]:1-3", "[::2]:1-3", "[::1]:1-3", "[::2]:3"),
        ("tcp", "[::]:1-1024", "db:5", "[::]:1-1024", "db:5"),
        ("tcp", "[::]:7-7", "db:5-5", "[::]:7", "db:5"),
        ("tcp", "[::]:1-3", "unix:/a:1-2", "[::]:1-3", "unix:/a:1-2"),
        ("tcp", "[::]:1", "udp:53", "[::]:1", "udp:53"),
        ("udp", "[::]:1-2", "udp:db:8-9", "udp:[::]:1-2", "db:9"),
        ("udp", "[::]:1", "udp:service:a", "udp:[::]:1", "service:a"),
    ] {
        let text = port(kind, listen, target, "");
        let shown = files.load("proxy", &text, &[]).unwrap().effective.to_json();
        let shown = &shown.unwrap()["config"]["ingress"][0];
        assert_eq!(shown["listen"], name.trim_start_matches("udp:"));
        assert_eq!(shown["idle_timeout"].is_string(), kind == "udp");

        let spec = files.proxy(&[text]).config.base.ingresses.remove(0);
        assert_eq!(spec.range().to_string(), name);
        let (IngressProtocol::Tcp(ports) | IngressProtocol::Udp(UdpSpec { ports, .. })) =
            &spec.protocol
        else {
            panic!("{name} has no targets")
        };
        assert_eq!(ports.backend(spec.port_count - 1).target.to_string(), last);
    }
}

#[test]
fn grants_can_name_ranges_and_udp_ingresses() {
    let longest = "udp:[1111:2222:3333:4444:5555:6666:7777:8888]:65534-65535";
    for name in ["0.0.0.0:50000-50100", "udp:0.0.0.0:53", longest] {
        let principal = Principal::ingress(name).unwrap();
        let matches = |text: &str| {
            text.parse::<PrincipalPattern>()
                .unwrap()
                .matches(&principal)
        };
        assert!(matches(&format!("ingress:{name}")));
        assert_eq!(matches("ingress:udp:*"), name.starts_with("udp:"));
        assert!(!matches("ingress:0.0.0.0:50000") && !matches("ingress:0.0.0.0:53"));
    }
}

#[test]
fn each_fault_has_one_error_with_its_remedy() {
    let files = Files::new();
    let tcp = |listen, target| port("tcp", listen, target, "");
    let udp = |keys| port("udp", "127.0.0.1:1", "udp:db:1", keys);
    let full = [
        "[::]:1-1024",
        "[::]:2001-3024",
        "udp:[::]:1-1024",
        "udp:[::]:2001-3024",
    ];
    let full = all_named(&full).concat() + &named("[::]:5000");
    files.load("proxy", &full, &[]).unwrap();
    for (text, expected) in [
        (
            tcp("[::]:1-101", "db:1-100"),
            "[0].target: has 100 ports, and listen has 101: write as many, or one",
        ),
        (tcp("[::]:1", "db:1-2"), "has 2 ports, and listen has 1:"),
        (
            tcp("[::]:1-1025", "db:1"),
            "[0].listen: \"[::]:1-1025\" is not a range of ports: the range has 1025 ports",
        ),
        (tcp("[::]:0-5", "db:1"), "each a port from 1 to 65535"),
        (tcp("[::]:5-1", "db:1"), "write 1-5"),
        (
            tcp("db:1-5", "db:1"),
            "\"db:1-5\" is not an address to listen on",
        ),
        (
            full + &named("[::]:6000-6001") + &named("[::]:7000-7001"),
            "[5].listen: brings the ports in ranges to 4098, over the limit of 4096",
        ),
        (
            ingress("http", "127.0.0.1:1-2", ""),
            "is a range, which only the kinds \"tcp\" and \"udp\" accept",
        ),
        (
            "[metrics]\nlisten = '127.0.0.1:1-2'".into(),
            "is not an address to listen on",
        ),
        (
            named("udp:[1111:2222:3333:4444:5555:6666:7777:8888%4294967295]:65534-65535"),
            "leave the zone out",
        ),
        (
            tcp("[::]:1", "udp:db:1"),
            "write kind = \"udp\", or leave udp: out",
        ),
        (
            port("tcp", "[::]:1", "db:1", "idle_timeout = '5s'"),
            "idle_timeout: is for kind \"udp\"",
        ),
        (
            port("udp", "[::]:1-2", "db:1-2", ""),
            "write \"udp:db:1-2\"",
        ),
        (port("udp", "[::]:1", "unix:/a", ""), "write udp:host:port"),
        (
            ingress("udp", "[::1]:1", "agent = 'a1'"),
            "write target = \"udp:10.0.0.7:53\"",
        ),
        (
            ingress("udp", "[::1]:1", "target = 'udp:db:1'"),
            "agent: is not set",
        ),
        (udp("").replace("'a1'", "'*'"), "would let any agent"),
        (
            named("udp:[::]:1").replace("open = true", ""),
            "udp:[::]:1 can be reached from other hosts, and has no authentication: add open = true",
        ),
        (udp(TOKENS), "auth: cannot work for kind \"udp\""),
        (udp(TLS), "tls: cannot work for kind \"udp\""),
        (
            udp("bytes_per_second = '1MiB'"),
            "limit the rate in the firewall",
        ),
        (udp("send_proxy = 'v2'"), "send_proxy: is for kind \"tcp\""),
        (
            udp("accept_proxy = '10.0.0.0/8'"),
            "remove it, or change the kind",
        ),
        (udp("idle_timeout = '2h'"), "choose 1s to 1h"),
        (
            named("0.0.0.0:1-9") + &named("127.0.0.1:5-20"),
            "[1].listen: 127.0.0.1:5 is taken by ingress[0].listen (0.0.0.0:1-9)",
        ),
        (
            named("udp:[::1]:1-9") + &named("[::1]:9") + &named("udp:[::1]:9"),
            "[2].listen: [::1]:9 is taken by ingress[0].listen (udp:[::1]:1-9)",
        ),
        (
            named("udp:127.0.0.1:1-9") + "[quic]\nlisten = '0.0.0.0:4'",
            "[0].listen: 127.0.0.1:4 is taken by quic.listen (udp:0.0.0.0:4)",
        ),
        (
            named("[::1]:1-9") + "[quic]\nwebsocket_listen = '[::1]:4'",
            "[::1]:4 is taken by ingress[0].listen ([::1]:1-9)",
        ),
        (
            named("[::1]:1-9") + "[metrics]\nlisten = '[::1]:9'",
            "metrics.listen: [::1]:9 is taken by",
        ),
    ] {
        let errors = files.load("proxy", &text, &[]).unwrap_err();
        assert_eq!(errors.iter().count(), 1, "{errors}");
        assert!(errors.to_string().contains(expected), "{errors}");
    }
}

#[test]
fn an_open_udp_port_without_allow_from_causes_a_warning() {
    let files = Files::new();
    for (listen, keys, warns) in [
        ("0.0.0.0:1", "", true),
        ("0.0.0.0:1", "allow_from = '10.0.0.0/8'", false),
        ("127.0.0.1:1", "", false),
    ] {
        let text = port("udp", listen, "udp:db:1", keys);
        let warnings = files.load("proxy", &text, &[]).unwrap().warnings;
        let has_warning = warnings
            .iter()
            .any(|it| it.text.to_string().contains("add allow_from"));
        assert_eq!(has_warning, warns, "{warnings:?}");
    }
}

#[test]
fn a_reload_identifies_an_ingress_by_its_protocol_and_ports() {
    let files = Files::new();
    for (old, new) in [
        ("0.0.0.0:1-5", "0.0.0.0:1-6"),
        ("0.0.0.0:1-5", "0.0.0.0:3"),
        ("udp:0.0.0.0:1-5", "udp:0.0.0.0:3-7"),
        ("0.0.0.0:1", "udp:127.0.0.1:1"),
        ("0.0.0.0:1-5", "127.0.0.1:6-7"),
        ("0.0.0.0:1-5", "127.0.0.1:5-7"),
        ("udp:127.0.0.1:5-7", "udp:0.0.0.0:1-9"),
    ] {
        let mut proxy = files.proxy(&[named(old)]);
        let report = proxy.reload(files.proxy(&[named(new)]));
        let applied = proxy.config.ingresses[0].range().to_string();
        let removed = format!("ingress (without {old})");
        assert_eq!(report.changed, ["ingress[0]", &removed]);
        assert_eq!((applied.as_str(), report.needs_restart.len()), (new, 0));
    }
}

#[test]
fn a_reload_applies_the_keys_of_udp() {
    let files = Files::new();
    let mut proxy = files.proxy(&[port("udp", "[::]:1-2", "udp:db:1", "")]);
    let keys = "idle_timeout = '5s'\nsticky = true\nallow_from = '::1'\nconnections_max = 7";
    let report = proxy.reload(files.proxy(&[port("udp", "[::]:1-2", "udp:db:1-2", keys)]));
    let changed = [
        "allow_from",
        "connections_max",
        "target",
        "sticky",
        "idle_timeout",
    ];
    assert_eq!(
        report.changed,
        changed.map(|key| format!("ingress[0].{key}"))
    );
    assert!(report.needs_restart.is_empty());
}
