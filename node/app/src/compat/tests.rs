//! The released forms convert to the same settings as a file, and reloads with them keep what they cannot express.

use std::collections::BTreeSet;

use mesh_config::testing::{Files, LOGIN, TLS, ingress};
use mesh_config::{
    DenyEntry, Extensions, IngressSpec, Loaded, NodeConfig, ProxyConfig, Settings, TransportMode,
    WebSocketListen, load,
};

use super::*;
use crate::{Bound, Parts};

fn loaded(files: &Files, tables: &[String]) -> Loaded {
    let head = "quic.listen = '127.0.0.1:0'\nproxy.drain_notice = '0s'\n";
    load(&files.sources("proxy", &(head.to_owned() + &tables.concat()), &[])).unwrap()
}

/// Returns ingresses on free ports, which differ in their host names.
fn numbered(numbers: impl Iterator<Item = usize>) -> Vec<String> {
    let table = |n| ingress("http", "127.0.0.1:0", &format!("hosts = ['h{n}.test']"));
    numbers.map(table).collect()
}

fn running(bound: &Bound) -> Vec<IngressSpec> {
    let proxy = bound.proxy().unwrap();
    let ingresses = proxy.settings().config().ingresses.clone();
    assert_eq!(proxy.ingress_addrs().len(), ingresses.len());
    ingresses
}

#[test]
fn loaded_settings_have_every_ingress_in_order_and_share_their_files() {
    let files = Files::new();
    let tables: Vec<_> = (1..=600)
        .map(|port| {
            let newer = ["", "trusted_proxies = ['::1']", LOGIN][port % 7 % 3];
            let keys = format!("{TLS}\nupstream_ca = 'ca.pem'\n{newer}");
            ingress("http", &format!("127.0.0.1:{port}"), &keys)
        })
        .collect();
    let loaded = loaded(&files, &tables);
    assert!(matches!(&loaded.config, NodeConfig::Proxy(proxy) if proxy.ingresses.len() == 256));
    let mut settings = loaded.into_settings();
    settings.edit_config(|_| ());
    let all = &settings.0.ingresses;
    assert!(all.iter().map(|it| it.listen.port()).eq(1..=600));
    let authorities = all.iter().flat_map(|it| &it.kind_keys.upstream_ca);
    let copies: BTreeSet<_> = authorities.map(|it| it.certificates().as_ptr()).collect();
    assert_eq!(copies.len(), 1);
}

#[tokio::test]
async fn a_config_alone_starts_and_reloads_more_than_256_ingresses() {
    let files = Files::new();
    for has_settings in [true, false] {
        let first = loaded(&files, &numbered(1..260));
        let mut bound = if has_settings {
            crate::start(first.into_settings(), Parts::current()).await
        } else {
            build(first.config).await
        }
        .unwrap();
        assert_eq!(running(&bound).len(), 259);
        for numbers in [0..260, 2..260, 2..100] {
            let next = loaded(&files, &numbered(numbers));
            bound.reload(Ok(next.config.clone())).unwrap();
            assert_eq!(running(&bound), next.into_settings().0.ingresses);
        }
        bound.shutdown().await;
    }
}

#[test]
fn reused_credentials_open_no_ingress_of_their_file() {
    let loaded = loaded(&Files::new(), &numbered(0..260));
    let credentials = loaded.config.common().credentials.clone();
    let settings = Settings::from(ProxyConfig::new(credentials, "other".parse().unwrap()));
    assert!(settings.0.ingresses.is_empty());
}

#[test]
fn a_config_with_changed_ingresses_opens_none_that_it_omits() {
    let NodeConfig::Proxy(mut config) = loaded(&Files::new(), &numbered(0..260)).config else {
        panic!("not a proxy")
    };
    config.ingresses.truncate(1);
    assert_eq!(Settings::from(*config).0.ingresses.len(), 1);
}

#[test]
fn earlier_credentials_do_not_restore_a_removed_denial() {
    let files = Files::new();
    let mut first = loaded(&files, &[]).into_settings();
    first.deny("serial 4f").unwrap();
    let credentials = first.into_released().0.common().credentials.clone();
    let mut next = loaded(&files, &[]).into_settings();
    next.edit_config(|config| config.common_mut().credentials = credentials);
    assert!(next.0.deny.entries.is_empty());
}

#[test]
fn a_changed_key_of_the_transport_keeps_the_others_of_the_program() {
    let files = Files::new();
    let before = loaded(&files, &[]);
    let mut extensions = before.extensions;
    extensions.transport.websocket_listen = WebSocketListen::Off;
    let after = loaded(&files, &["quic.transport = 'websocket'\n".to_owned()]);
    let credentials = &before.config.common().credentials;
    let transport = extensions.for_reload(credentials, &after.config).transport;
    assert_eq!(transport.mode, TransportMode::WebSocket);
    assert_eq!(transport.websocket_listen, WebSocketListen::Off);
}

#[test]
fn a_config_alone_keeps_an_ingress_with_newer_keys_unless_it_replaces_it() {
    let files = Files::new();
    let [plain, login] = ["", LOGIN].map(|keys| ingress("http", "127.0.0.1:1", keys));
    let other = ingress("http", "127.0.0.1:2", "");
    let before = loaded(&files, &[login.clone(), other.clone()]).into_settings();
    for first in [login, plain] {
        let next = loaded(&files, &[first, other.clone()]);
        let extensions = Extensions::of(before.clone());
        let extensions = extensions.for_reload(before.credentials(), &next.config);
        let merged = extensions.merge(next.config.clone());
        assert_eq!(merged.0.ingresses, next.into_settings().0.ingresses);
    }
}

#[test]
fn both_homes_of_denials_become_one_list() {
    let files = Files::new();
    let mut loaded = loaded(&files, &[]);
    let common = loaded.config.common_mut();
    for entry in ["serial 4f", "user:removed"] {
        loaded.extensions.deny(common, entry).unwrap();
    }
    common.denied = ["spiffe://example.com/user/added".parse().unwrap()].into();
    let mut settings = loaded.into_settings();
    settings.deny("user:set").unwrap();
    let seen = settings.edit_config(|config| config.common().denied.len());
    assert_eq!(seen, 2);
    let cluster = "example.com".parse().unwrap();
    let entries = ["serial 4f", "user:added", "user:set"];
    let entries = entries.map(|entry| DenyEntry::parse(entry, &cluster).unwrap());
    assert_eq!(settings.0.deny.entries, entries.into());
}
