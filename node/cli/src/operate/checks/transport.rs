//! Checks over which transports a proxy answers.

use mesh_config::TransportMode;
use mesh_link::connect::Remote;
use mesh_proto::transport_selection::PacketTransport;

use super::Finding;
use super::prober::{AcceptedConnection, AttemptFailure, Prober};

const CHECK: &str = "transport";

/// Connects over each transport that the node may use. Returns the connection that the node would keep.
pub(super) async fn check(
    prober: &Prober,
    remote: &Remote,
) -> Result<(AcceptedConnection, Finding), Finding> {
    let through = prober.transports.http_proxy(remote);
    let through = through.map_or_else(String::new, |proxy| {
        format!(", through the HTTP proxy {}", proxy.address())
    });
    let answers = |over: &str| Finding::ok(CHECK, format!("{remote} answers over {over}"));
    let over_udp = prober.attempt(remote, PacketTransport::Udp);
    let over_websocket = prober.attempt(remote, PacketTransport::WebSocket);
    if prober.mode == TransportMode::Udp {
        return Ok((over_udp.await?, answers("UDP")));
    }
    if prober.mode == TransportMode::WebSocket || remote.udp().is_none() {
        return Ok((
            over_websocket.await?,
            answers(&format!("WebSocket{through}")),
        ));
    }
    let port = remote.port();
    match tokio::join!(over_udp, over_websocket) {
        (Ok(udp), Ok(websocket)) => {
            websocket.close().await;
            Ok((udp, answers(&format!("UDP and WebSocket{through}"))))
        }
        // No warning, because this host does not need WebSocket, and a proxy may have turned it off.
        (Ok(udp), Err(failure)) => {
            let why = failure.unreachable.unwrap_or(failure.finding.found);
            Ok((udp, answers(&format!("UDP only (WebSocket: {why})"))))
        }
        (Err(_), Ok(websocket)) => {
            let found = format!("{remote} answers over WebSocket only{through}");
            let remedy = format!("allow outgoing UDP port {port} and its replies");
            Ok((websocket, Finding::warning(CHECK, found, remedy)))
        }
        (Err(udp), Err(websocket)) => Err(both_failed(remote, udp, websocket)),
    }
}

/// An answer of the proxy explains more than the silence of the other transport.
fn both_failed(remote: &Remote, udp: AttemptFailure, websocket: AttemptFailure) -> Finding {
    match (udp.unreachable, websocket.unreachable) {
        (None, _) => udp.finding,
        (_, None) => websocket.finding,
        (Some(udp), Some(websocket)) => Finding::error(
            "proxy",
            format!("{remote} does not answer (UDP: {udp}; WebSocket: {websocket})"),
            format!(
                "start the proxy, or open port {} for UDP or TCP; it must be the port of the proxy's quic.listen",
                remote.port()
            ),
        ),
    }
}

/// Warns if WebSocket connections cannot use TCP BBR. Returns `None` if they can, or if that is unknown.
pub(super) fn congestion_control() -> Option<Finding> {
    missing_bbr(&mesh_os::host::congestion_controllers()?)
}

fn missing_bbr(allowed: &str) -> Option<Finding> {
    let allowed = allowed.trim();
    allowed.split(' ').all(|name| name != "bbr").then(|| {
        Finding::warning(
            CHECK,
            "TCP BBR is not allowed on this host: WebSocket connections are slow when packets are lost",
            format!("on the host, not in a container: sysctl -w net.ipv4.tcp_allowed_congestion_control=\"{allowed} bbr\""),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remedy_adds_bbr_to_the_allowed_controllers() {
        assert_eq!(missing_bbr("reno bbr\n"), None);
        let remedy = missing_bbr("reno dctcp\n").and_then(|finding| finding.remedy);
        assert!(remedy.is_some_and(|remedy| remedy.to_string().ends_with("=\"reno dctcp bbr\"")));
    }
}
