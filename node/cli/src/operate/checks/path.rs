//! Checks of the network path to one address in the config.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use mesh_config::ProxyConfig;
use mesh_io::net::{Network as _, resolve_address};
use mesh_link::connect::{AddressUse, ClientRole, Remote};
use mesh_os::host::ADVICE;
use mesh_os::net::PROBES_MTU;
use mesh_proto::name::NodeName;
use mesh_proto::remedy::Remedy;
use mesh_proto::transport_selection::PacketTransport;
use tokio::time::Instant;

use super::prober::{AcceptedConnection, Prober};
use super::{Finding, Health, NETWORK, transport};

/// Maximum number of addresses tried for one name.
pub(super) const ADDRESSES_MAX: usize = 16;

/// Number of further connection attempts to each address. Each uses a new port, because a load balancer may send it to
/// another proxy.
const MORE_ATTEMPTS: usize = 4;

/// Maximum duration of MTU discovery.
const MTU_SEARCH_MAX: Duration = Duration::from_secs(6);

/// MTU discovery is complete if nothing changes for this time plus some round trips.
const MTU_SEARCH_QUIET: Duration = Duration::from_millis(400);

/// Interval at which the state of MTU discovery is read.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Bytes of UDP payload that every QUIC path must support (RFC 9000, section 14).
const PACKET_MIN: u16 = 1200;

/// Above this difference, nodes may disagree on the validity of certificates, and logs are hard to compare.
const CLOCKS_APART_MS: u64 = 5_000;

/// The findings about the path to one proxy or load balancer.
pub(super) struct CheckedPath {
    pub(super) findings: Vec<Finding>,
    /// Whether the node would connect over WebSocket.
    pub(super) uses_websocket: bool,
}

/// Checks all proxies at one address of the config. Names that cannot be resolved are reported by `names.rs`.
pub(super) async fn check_address(prober: &Prober, address: &str) -> Vec<CheckedPath> {
    let remotes = prober
        .transports
        .resolve(address, AddressUse::Configured, Duration::from_secs(5))
        .await;
    let checks = remotes
        .unwrap_or_default()
        .into_iter()
        .filter(|remote| !remote.udp().is_some_and(|udp| is_own_address(prober, udp)))
        .take(ADDRESSES_MAX)
        .map(|remote| check_remote(prober, remote));
    join_all(checks).await
}

/// Returns whether `remote` is this proxy itself, because proxies that share a config list themselves as peers.
fn is_own_address(prober: &Prober, remote: SocketAddr) -> bool {
    let listen = prober.common.quic.listen;
    let is_of_host = || NETWORK.bind_udp((remote.ip(), 0).into(), 1).is_ok();
    matches!(prober.role, ClientRole::Peer)
        && remote.port() == listen.port()
        && (remote.ip() == listen.ip() || (listen.ip().is_unspecified() && is_of_host()))
}

async fn check_remote(prober: &Prober, remote: Remote) -> CheckedPath {
    let (accepted, transports) = match transport::check(prober, &remote).await {
        Ok(answered) => answered,
        Err(error) => {
            return CheckedPath {
                findings: vec![error],
                uses_websocket: false,
            };
        }
    };
    let transport = accepted.connection().transport();
    let uses_websocket = transport == PacketTransport::WebSocket;
    let mut findings = vec![Finding::ok(
        "proxy",
        format!(
            "{} answers at {remote} and accepts this node; round trip {:.1}ms, connected within {:.0}ms",
            accepted.proxy,
            accepted.connection().rtt().as_secs_f64() * 1000.0,
            accepted.took.as_secs_f64() * 1000.0
        ),
    )];
    findings.push(transports);
    findings.extend(clock(&accepted));
    let mtu_max = prober.common.quic.mtu_max;
    let more = join_all((0..MORE_ATTEMPTS).map(|_| proxy_name_at(prober, &remote, transport)));
    let packet_size = async {
        let address = remote.udp().filter(|_| !uses_websocket && PROBES_MTU)?;
        Some(packets(
            address,
            largest_packet(&accepted, mtu_max).await,
            mtu_max,
        ))
    };
    let (packet_size, others) = tokio::join!(packet_size, more);
    findings.extend(packet_size);
    findings.push(balancer(&remote, &accepted, &others));
    accepted.close().await;
    CheckedPath {
        findings,
        uses_websocket,
    }
}

/// Compares the clocks of this host and the proxy.
fn clock(accepted: &AcceptedConnection) -> Option<Finding> {
    let ahead = accepted.clock_ahead_ms?;
    let proxy = &accepted.proxy;
    let seconds = ahead.unsigned_abs() as f64 / 1000.0;
    if ahead.unsigned_abs() <= CLOCKS_APART_MS {
        let found = format!("the clocks of this host and {proxy} differ by {seconds:.1}s");
        return Some(Finding::ok("clock", found));
    }
    let direction = if ahead > 0 { "behind" } else { "ahead of" };
    Some(Finding::warning(
        "clock",
        format!(
            "this host's clock is {seconds:.0}s {direction} that of {proxy}; certificate checks depend on it"
        ),
        ADVICE.clocks,
    ))
}

/// Connects from a new port and returns the name of the proxy that answers.
async fn proxy_name_at(
    prober: &Prober,
    remote: &Remote,
    transport: PacketTransport,
) -> Result<NodeName, Finding> {
    let accepted = prober.attempt(remote, transport).await?;
    let proxy = accepted.proxy.clone();
    accepted.close().await;
    Ok(proxy)
}

/// Waits for the end of MTU discovery and returns the largest UDP payload that arrives, in bytes.
async fn largest_packet(accepted: &AcceptedConnection, mtu_max: u16) -> u16 {
    let connection = accepted.connection();
    let until = Instant::now() + MTU_SEARCH_MAX;
    let quiet = MTU_SEARCH_QUIET + connection.rtt() * 6;
    let mtu_state = || {
        let path = connection.stats().path;
        (path.current_mtu, path.sent_plpmtud_probes)
    };
    let (mut last, mut since) = (mtu_state(), Instant::now());
    while last.0 < mtu_max
        && since.elapsed() < quiet
        && Instant::now() < until
        && connection.close_reason().is_none()
    {
        tokio::time::sleep(POLL_INTERVAL).await;
        let now = mtu_state();
        if now != last {
            (last, since) = (now, Instant::now());
        }
    }
    last.0
}

fn packets(remote: SocketAddr, largest: u16, mtu_max: u16) -> Finding {
    let found = format!("the path to {remote} carries UDP payloads of up to {largest} bytes");
    if largest > PACKET_MIN || mtu_max <= PACKET_MIN {
        return Finding::ok("packets", found);
    }
    Finding::warning(
        "packets",
        format!("{found}, the minimum for QUIC"),
        format!(
            "a tunnel or VPN on the path limits the size: raise its MTU as far as `{} {}` allows; \
             without that, the node works, but more slowly",
            ADVICE.large_ping_command,
            remote.ip()
        ),
    )
}

/// Checks that a connection stays with one proxy, and reports which proxies further attempts reach.
fn balancer(
    remote: &Remote,
    accepted: &AcceptedConnection,
    others: &[Result<NodeName, Finding>],
) -> Finding {
    const KEEP: &str = "a load balancer must keep a client's address and port with one proxy for as long as packets \
        arrive: see docs/reference/network.md#load-balancers";
    if let Some(error) = accepted.connection().close_reason() {
        let found = format!(
            "the connection to {} at {remote} was lost: {error}",
            accepted.proxy
        );
        return Finding::error("balancer", found, KEEP);
    }
    let failures = others.iter().filter(|other| other.is_err()).count();
    if let Some(error) = others.iter().find_map(|other| other.as_ref().err()) {
        let found = format!(
            "{failures} of {} further dials of {remote} failed: {}",
            others.len(),
            error.found
        );
        return Finding::warning("balancer", found, error.remedy.clone().unwrap_or_default());
    }
    let attempts = others.len() + 1;
    let proxies: BTreeSet<&str> = others
        .iter()
        .flatten()
        .chain([&accepted.proxy])
        .map(NodeName::as_str)
        .collect();
    let found = match proxies.len() {
        1 => format!(
            "{attempts} dials of {remote} from different ports led to {} each",
            accepted.proxy
        ),
        count => format!(
            "{attempts} dials of {remote} from different ports led to {count} proxies: {}; each connection stays with its proxy",
            Vec::from_iter(proxies).join(", ")
        ),
    };
    Finding::ok("balancer", found)
}

/// The state of the config's proxy on this host.
pub(super) struct OwnProxy {
    /// Whether it answers at its `quic.listen`.
    pub(super) is_running: bool,
    pub(super) findings: Vec<Finding>,
}

impl OwnProxy {
    fn absent(finding: Finding) -> Self {
        Self {
            is_running: false,
            findings: vec![finding],
        }
    }
}

/// Checks whether the proxy runs here, and whether it can be reached at its advertised addresses.
pub(super) async fn check_self(prober: &Prober, proxy: &ProxyConfig) -> OwnProxy {
    let quic = &proxy.common.quic;
    match NETWORK.bind_udp(quic.listen, 1) {
        Ok(_) => {
            let found = format!("UDP {} is free: no proxy runs here now", quic.listen);
            return OwnProxy::absent(Finding::ok("listen", found));
        }
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {}
        Err(error) => {
            let found = format!("cannot listen on UDP {}: {error}", quic.listen);
            return OwnProxy::absent(Finding::error(
                "listen",
                found,
                "correct quic.listen: it must be an address of this host",
            ));
        }
    }
    let mut local = quic.listen;
    if local.ip().is_unspecified() {
        local.set_ip(match local {
            SocketAddr::V4(_) => IpAddr::from([127, 0, 0, 1]),
            SocketAddr::V6(_) => std::net::Ipv6Addr::LOCALHOST.into(),
        });
    }
    let own = &proxy.common.name;
    let mut answer = proxy_name_at(prober, &local.into(), PacketTransport::Udp).await;
    // A proxy that has not restarted since its config got IPv6 still listens on IPv4 alone.
    if answer.is_err() && quic.listen.ip() == std::net::Ipv6Addr::UNSPECIFIED {
        let ipv4 = SocketAddr::from(([127, 0, 0, 1], local.port()));
        if let Ok(name) = proxy_name_at(prober, &ipv4.into(), PacketTransport::Udp).await {
            local = ipv4;
            answer = Ok(name);
        }
    }
    let is_running = match &answer {
        Ok(name) => name == own,
        Err(error) => error.state == Health::Warning,
    };
    let mut findings = vec![match answer {
        Ok(name) if name == *own => {
            Finding::ok("listen", format!("{own} runs here, on UDP {local}"))
        }
        Ok(name) => Finding::error(
            "listen",
            format!("another proxy, {name}, has UDP {}", quic.listen),
            "choose another port in quic.listen",
        ),
        Err(error) if error.state == Health::Warning => Finding {
            check: "listen".into(),
            ..error
        },
        Err(error) => Finding::error(
            "listen",
            format!(
                "another program uses UDP {}, and it is not a proxy that accepts this node: {}",
                quic.listen, error.found
            ),
            format!(
                "`{}` shows it",
                (ADVICE.udp_socket_command)(quic.listen.port())
            ),
        ),
    }];
    let advertised: BTreeMap<&String, &str> = quic
        .advertise
        .iter()
        .map(|address| (address, "quic.advertise"))
        .chain(
            quic.peer_advertise
                .iter()
                .map(|address| (address, "quic.peer_advertise")),
        )
        .collect();
    for (address, key) in advertised {
        let Ok(remotes) = resolve_address(&NETWORK, address).await else {
            continue;
        };
        let checks = remotes.into_iter().take(ADDRESSES_MAX).map(|remote| async move {
            match proxy_name_at(prober, &remote.into(), PacketTransport::Udp).await {
                Ok(name) => Finding::ok("listen", format!("{name} answers at {remote} ({key})")),
                // Many NATs do not forward connections from inside to their external address.
                Err(error) => Finding::warning(
                    "listen",
                    format!("cannot reach {key} from this host: {}", error.found),
                    Remedy::from("run ").command("doctor").then(" with an agent's config on another host; if that fails too, correct the key or the firewall"),
                ),
            }
        });
        findings.extend(join_all(checks).await);
    }
    OwnProxy {
        is_running,
        findings,
    }
}
