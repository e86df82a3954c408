//! Checks that this host resolves the names in a config.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream;
use mesh_config::store_url::StoreUrl;
use mesh_config::{HttpProxy, NodeConfig, TransportMode, TransportSettings};
use mesh_io::net::resolve_address;
use mesh_proto::target::{Target, split_port};
use mesh_proto::tunnel::ProxyAddress;

use super::{CONCURRENCY, Finding, Health, NETWORK};

/// How long to wait for the resolver.
pub(super) const DEADLINE: Duration = Duration::from_secs(5);

/// The label with which a wildcard is checked.
pub(crate) const ANY_LABEL: &str = "any-name";

/// Resolves each name once, even if several keys have it.
pub(super) async fn check(node: &NodeConfig, transport: &TransportSettings) -> Vec<Finding> {
    stream::iter(names(node))
        .map(|(address, key)| check_configured(transport, address, key))
        .buffered(CONCURRENCY)
        .collect()
        .await
}

async fn check_configured(transport: &TransportSettings, address: String, key: &str) -> Finding {
    let finding = check_name(&address, key).await;
    match http_proxy(transport, &address, key) {
        Some(proxy) if finding.state == Health::Error => {
            let proxy = proxy.address();
            let found = format!(
                "{address} ({key}) is left to the HTTP proxy {proxy}, because this host cannot resolve it"
            );
            Finding::ok("name", found)
        }
        Some(_) | None => finding,
    }
}

/// Returns the HTTP proxy through which the node can reach the address at `key`.
fn http_proxy<'a>(
    transport: &'a TransportSettings,
    address: &str,
    key: &str,
) -> Option<&'a HttpProxy> {
    let may_use =
        matches!(key, "agent.proxies" | "proxy.peers") && transport.mode != TransportMode::Udp;
    transport
        .http_proxy
        .as_ref()
        .filter(|proxy| may_use && proxy.applies_to(address))
}

async fn check_name(address: &str, key: &str) -> Finding {
    match resolve_to_text(address).await {
        Ok(found) => Finding::ok("name", format!("{address} ({key}) resolves to {found}")),
        Err(why) => failed(address, key, &why),
    }
}

/// Checks a name at which others will look for this host.
pub(crate) async fn check_public_name(host: &str) -> Finding {
    match resolve_to_text(&format!("{host}:443")).await {
        Ok(found) => Finding::ok("name", format!("{host} resolves to {found}")),
        Err(why) => Finding::warning(
            "name",
            format!("{host} cannot be resolved: {why}"),
            "correct the name, or create a DNS record that leads to the proxies",
        ),
    }
}

pub(super) async fn resolve(address: &str) -> Result<Vec<SocketAddr>, String> {
    let resolved = tokio::time::timeout(DEADLINE, resolve_address(&NETWORK, address)).await;
    let resolved = resolved.map_err(|_| format!("no answer within {DEADLINE:?}"))?;
    resolved.map_err(|error| error.to_string())
}

/// Returns the IP addresses of `host:port` as a text.
async fn resolve_to_text(address: &str) -> Result<String, String> {
    let addresses = resolve(address).await?;
    Ok(Vec::from_iter(addresses.iter().map(|it| it.ip().to_string())).join(", "))
}

fn failed(address: &str, key: &str, why: &str) -> Finding {
    let (host, _) = split_port(address);
    Finding::error(
        "name",
        format!("{address} cannot be resolved: {why}"),
        format!(
            "correct {key}, or check {} on this host",
            (mesh_os::host::ADVICE.resolver)(host)
        ),
    )
}

/// Returns each name as `host:port`, with the first key that has it.
fn names(node: &NodeConfig) -> BTreeMap<String, &'static str> {
    let mut names = BTreeMap::new();
    let mut add = |address: &str, key| {
        let address = match address.parse::<ProxyAddress>() {
            Ok(url) if url.url().is_some() => url.authority(),
            Ok(_) | Err(_) => address.to_owned(),
        };
        if address.parse::<SocketAddr>().is_err() {
            names.entry(address).or_insert(key);
        }
    };
    match node {
        NodeConfig::Agent(agent) => {
            for proxy in &agent.proxies {
                add(proxy, "agent.proxies");
            }
            for service in &agent.services {
                if let Target::Host { host, port } = &service.address {
                    add(&format!("{host}:{port}"), "service.address");
                }
            }
        }
        NodeConfig::Proxy(proxy) => {
            let quic = &proxy.common.quic;
            for peer in &proxy.peers {
                add(peer, "proxy.peers");
            }
            for advertised in &quic.advertise {
                add(advertised, "quic.advertise");
            }
            if let Some(advertised) = &quic.peer_advertise {
                add(advertised, "quic.peer_advertise");
            }
            if let Some(StoreUrl::Etcd(etcd)) = &proxy.store {
                for endpoint in &etcd.endpoints {
                    add(endpoint, "store.url");
                }
            }
        }
    }
    names
}
