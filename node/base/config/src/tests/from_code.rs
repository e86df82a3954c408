//! Settings from code get the checks of a file. `into_resolved` asserts that those of each loaded file pass them.

use std::sync::Arc;
use std::time::Duration;

use certs::{Authority, Credentials, Kind, Request, Validity};
use mesh_proto::grant::{Grant, Permission};
use mesh_proto::name::Generation;
use mesh_proto::wire::Protocol;

use crate::{
    AdminConfig, AdminListen, AgentConfig, IngressAuth, IngressConfig, IngressKind, MetricsConfig,
    ProxyConfig, ServiceConfig, Settings, TransportMode, WebSocketListen,
};

/// The key of the expected error, and the change that causes it.
type Case<C> = (&'static str, fn(&mut C));

fn authority() -> Authority {
    Authority::create("example.com".parse().unwrap(), &Validity::days(1).unwrap()).unwrap()
}

fn credentials(kind: Kind) -> Arc<Credentials> {
    let authority = authority();
    let request = Request::new(kind, "n1".parse().unwrap(), Validity::days(1).unwrap());
    let issued = authority.issue(&request).unwrap();
    let [ca, cert, key] =
        [authority.ca_pem(), &issued.cert_pem, &issued.key_pem].map(str::as_bytes);
    Arc::new(Credentials::from_pem(ca, cert, key).unwrap())
}

fn http(listen: &str) -> IngressConfig {
    IngressConfig::new(
        listen.parse().unwrap(),
        IngressKind::Http { upstream_ca: None },
    )
}

/// A valid proxy, whose ingresses both have the port 0.
fn proxy() -> ProxyConfig {
    let mut config = ProxyConfig::new(credentials(Kind::Proxy), "default".parse().unwrap());
    config.common.quic.listen = "127.0.0.1:0".parse().unwrap();
    config.ingresses = vec![http("127.0.0.1:0"), http("127.0.0.1:0")];
    config.grants = vec![Grant {
        who: vec!["user:alice".parse().unwrap()],
        may: [Permission::Dial].into(),
        agents: Some(vec!["db-*".parse().unwrap()]),
        targets: None,
    }];
    config
}

fn agent() -> AgentConfig {
    let mut config = AgentConfig::new(credentials(Kind::Agent), vec!["lb.example.com:7443".into()]);
    config.allow.0.push("127.0.0.1:80".parse().unwrap());
    config.services.push(ServiceConfig {
        name: "web".parse().unwrap(),
        address: "127.0.0.1:80".parse().unwrap(),
        protocol: Protocol::Tcp,
    });
    config
}

#[track_caller]
fn assert_rejected(settings: &Settings, key: &str) {
    let errors = settings.check().expect_err(key);
    let keys: Vec<&str> = errors.iter().map(|error| error.key.as_str()).collect();
    assert_eq!(keys, [key], "{errors}");
}

#[track_caller]
fn assert_cases<C: Clone + Into<Settings>>(valid: &C, cases: &[Case<C>]) {
    assert_eq!(valid.clone().into().check(), Ok(()));
    for (key, change) in cases {
        let mut config = valid.clone();
        change(&mut config);
        assert_rejected(&config.into(), key);
    }
}

#[test]
fn invalid_proxies_are_rejected() {
    let cases: &[Case<ProxyConfig>] = &[
        ("quic.keepalive", |config| {
            config.common.quic.keepalive = Duration::ZERO;
        }),
        ("quic.keepalive", |config| {
            config.common.quic.keepalive = Duration::from_secs(8);
        }),
        ("quic.stream_window", |config| {
            config.common.quic.stream_window_bytes = 0;
        }),
        ("quic.buffer_bytes_max", |config| {
            config.common.quic.buffer_bytes_max = 1 << 20;
        }),
        ("quic.shards", |config| config.common.quic.shards = 0),
        ("quic.advertise[0]", |config| {
            config.common.quic.advertise = vec!["no port".into()];
        }),
        ("quic.peer_advertise", |config| {
            config.common.quic.peer_advertise = Some(String::new());
        }),
        ("proxy.drain_deadline", |config| {
            config.common.drain_deadline = Duration::MAX;
        }),
        ("proxy.drain_deadline", |config| {
            config.common.drain_deadline = config.drain_notice;
        }),
        ("proxy.drain_notice", |config| {
            config.drain_notice = Duration::from_micros(500);
        }),
        ("proxy.generation", |config| {
            config.generation = Generation(u64::MAX);
        }),
        ("proxy.peers", |config| {
            config.peers = vec!["a:1".into(); 257];
        }),
        ("proxy.agent_connection_count", |config| {
            config.agent_connection_count = Some(1025);
        }),
        ("proxy.follow", |config| config.follow = "p2".parse().ok()),
        ("tls.cert", |config| {
            config.common.credentials = credentials(Kind::Agent);
        }),
        ("name", |config| config.common.name = "n2".parse().unwrap()),
        ("cluster", |config| {
            config.common.cluster = "example.org".parse().unwrap();
        }),
        ("admin.listen", |config| {
            config.common.admin = Some(AdminConfig {
                listen: AdminListen::Tcp("0.0.0.0:7480".parse().unwrap()),
                auth: IngressAuth::Open,
            });
        }),
        ("ingress[1].connections_max", |config| {
            config.ingresses[1].connections_max = 0;
        }),
        ("ingress[0].hosts[0]", |config| {
            config.ingresses[0].hosts = vec!["a:80".into()];
        }),
        ("ingress[0].listen", |config| {
            config.ingresses[0] = http("0.0.0.0:8123");
        }),
        ("ingress[1].listen", |config| {
            config.ingresses = vec![http("0.0.0.0:80"), http("127.0.0.1:80")];
            config.ingresses[0].open = true;
        }),
        ("metrics.listen", |config| {
            config.ingresses = vec![http("127.0.0.1:80")];
            config.common.metrics = Some(MetricsConfig::new(config.ingresses[0].listen));
        }),
        ("grant[0].may", |config| config.grants[0].may.clear()),
        ("grant[0].may", |config| {
            config.grants[0].may.extend([Permission::Admin]);
        }),
        ("grant[0].agents", |config| {
            config.grants[0].may = [Permission::Admin].into();
        }),
        ("grant[0].who", |config| {
            config.grants[0].who = vec!["user:bob".parse().unwrap(); 257];
        }),
    ];
    assert_cases(&proxy(), cases);
}

#[test]
fn invalid_agents_are_rejected() {
    let cases: &[Case<AgentConfig>] = &[
        ("agent.proxies", |config| config.proxies.clear()),
        ("agent.proxies[1]", |config| {
            config.proxies.push("no port".into());
        }),
        ("agent.drain_deadline", |config| {
            config.common.drain_deadline = Duration::ZERO;
        }),
        ("service[1].name", |config| {
            config.services.push(config.services[0].clone());
        }),
        ("service[0].address", |config| config.allow.0.clear()),
        ("tls.cert", |config| {
            config.common.credentials = credentials(Kind::User);
        }),
    ];
    assert_cases(&agent(), cases);
}

#[test]
fn the_values_of_setters_are_checked() {
    let mut signer = Settings::from(agent());
    assert_rejected(
        signer.serve_renewals(Arc::new(authority()), 0),
        "serve_renewals",
    );

    let mut config = agent();
    config.proxies = vec!["https://lb.example.com".into()];
    let mut settings = Settings::from(config);
    assert_rejected(
        settings.set_transport_mode(TransportMode::Udp),
        "agent.proxies[0]",
    );

    let address = "127.0.0.1:80".parse().unwrap();
    let mut config = proxy();
    config.common.metrics = Some(MetricsConfig::new(address));
    let mut settings = Settings::from(config);
    settings.set_websocket_listen(WebSocketListen::Address(address));
    assert_rejected(&settings, "quic.websocket_listen");
}

#[test]
fn an_error_has_the_place_the_key_the_problem_and_the_remedy() {
    let mut config = agent();
    config.resume_timeout = Duration::from_micros(1500);
    assert_eq!(
        Settings::from(config).check().unwrap_err().to_string(),
        "settings from code: agent.resume_timeout: has a fraction of a millisecond: round it to whole milliseconds"
    );
}
