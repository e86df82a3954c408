//! The keys of `[quic]` that select UDP or WebSocket, and their rules with other sections.

use std::net::SocketAddr;

use mesh_proto::IpProtocol;
use serde_json::Value;

use super::listeners::{WrittenPort, overlap};
use super::quic::QuicSection;
use crate::checker::Checker;
use crate::errors::quoted;
use crate::full_key::{FullKey, key};
use crate::http_proxy::{self, HttpProxy};
use crate::reload::Reloaded;
use crate::setting::Setting;
use crate::values::{is_url, string};

const OFF: &str = "off";

/// How the QUIC packets of a node travel.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TransportSettings {
    /// The transport of outgoing connections.
    pub mode: TransportMode,
    /// Whether a proxy binds the UDP port of `quic.listen`. No key of the config file sets it.
    pub udp_listen: bool,
    /// Where a proxy accepts WebSocket connections of nodes.
    pub websocket_listen: WebSocketListen,
    /// The HTTP proxy for outgoing WebSocket connections.
    pub http_proxy: Option<HttpProxy>,
}

impl Default for TransportSettings {
    fn default() -> Self {
        Self {
            mode: TransportMode::default(),
            udp_listen: true,
            websocket_listen: WebSocketListen::default(),
            http_proxy: None,
        }
    }
}

/// The transport of outgoing connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum TransportMode {
    /// UDP, and WebSocket where UDP fails.
    #[default]
    Auto,
    /// Only UDP.
    Udp,
    /// Only WebSocket.
    WebSocket,
}

/// The TCP address at which a proxy accepts WebSocket connections of nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum WebSocketListen {
    /// The address of the UDP socket. If it is in use, or there is no UDP socket, the proxy starts without the listener.
    #[default]
    SameAsQuic,
    /// No listener.
    Off,
    /// This address. If it is in use, the proxy does not start.
    Address(SocketAddr),
}

impl WebSocketListen {
    /// Returns the address of the listener, given that of the UDP socket.
    #[doc(hidden)]
    pub fn address(self, quic: SocketAddr) -> Option<SocketAddr> {
        match self {
            Self::SameAsQuic => Some(quic),
            Self::Off => None,
            Self::Address(address) => Some(address),
        }
    }
}

impl TransportSettings {
    /// Returns the default settings with the HTTP proxy of an environment (`HTTPS_PROXY`, `ALL_PROXY`,
    /// `NO_PROXY`), and a warning if its variable is ignored.
    #[must_use]
    pub fn from_variables(variables: &[(String, String)]) -> (Self, Option<String>) {
        match HttpProxy::from_variables(variables) {
            Ok(http_proxy) => (
                Self {
                    http_proxy,
                    ..Self::default()
                },
                None,
            ),
            Err(warning) => (Self::default(), Some(warning)),
        }
    }

    /// Returns the address of the proxy's own WebSocket listener, given that of the UDP socket.
    #[doc(hidden)]
    pub fn websocket_address(&self, quic: SocketAddr) -> Option<SocketAddr> {
        if !self.udp_listen && self.websocket_listen == WebSocketListen::SameAsQuic {
            return None;
        }
        self.websocket_listen.address(quic)
    }

    /// The result is valid only if no error was reported.
    pub(super) fn from_section(quic: &QuicSection) -> Self {
        Self {
            mode: quic.transport.unwrap_or_default(),
            udp_listen: true,
            websocket_listen: quic.websocket_listen.unwrap_or_default(),
            http_proxy: quic.http_proxy.clone().flatten(),
        }
    }

    /// Takes the HTTP proxy from the environment, unless the key is written. Returns a warning if its
    /// variable is ignored.
    pub(crate) fn apply_variables(
        &mut self,
        check: &mut Checker<'_>,
        variables: &[(String, String)],
    ) -> Option<String> {
        if check.is_set(http_proxy::KEY) {
            return None;
        }
        let (settings, warning) = Self::from_variables(variables);
        self.http_proxy = settings.http_proxy;
        check.show(
            http_proxy::KEY,
            self.http_proxy.as_ref().map(ToString::to_string),
        );
        warning.filter(|_| self.mode != TransportMode::Udp)
    }

    /// Reports the keys in which `new` differs, and reverts those that need a restart.
    pub(crate) fn reload(&self, new: &mut Self, report: &mut Reloaded) {
        QuicSection::transport().reload(&self.mode, &mut new.mode, "quic", report);
        if new.udp_listen != self.udp_listen {
            new.udp_listen = self.udp_listen;
            report.add_restarts(vec![key!(quic.listen).to_string()]);
        }
        QuicSection::websocket_listen().reload(
            &self.websocket_listen,
            &mut new.websocket_listen,
            "quic",
            report,
        );
        QuicSection::http_proxy().reload(&self.http_proxy, &mut new.http_proxy, "quic", report);
    }

    /// Reports the URLs in the list at `list` if WebSocket is turned off.
    pub(super) fn check_urls(&self, check: &mut Checker<'_>, list: &FullKey) {
        if self.mode != TransportMode::Udp {
            return;
        }
        for index in 0..check.list_len(list) {
            let key = list.index(index);
            let address = check.written(&key).and_then(Value::as_str);
            if let Some(url) = address.filter(|address| is_url(address)) {
                let what = format!("{} needs WebSocket", quoted(url));
                check.error(
                    &key,
                    what,
                    "set quic.transport to \"auto\" or \"websocket\"",
                );
            }
        }
    }

    /// Reports conflicts of a written `websocket_listen` with the other `ports`.
    pub(super) fn check_listener(&self, check: &mut Checker<'_>, ports: &[WrittenPort<'_>]) {
        const ANOTHER: &str = "choose another address";
        let WebSocketListen::Address(address) = self.websocket_listen else {
            return;
        };
        let is_taken = |port: &&WrittenPort<'_>| {
            port.range.protocol == IpProtocol::Tcp && overlap(address, port.address)
        };
        for &WrittenPort {
            key,
            range,
            address: other,
        } in ports.iter().filter(is_taken)
        {
            let table = key.parent();
            let kind = check.written(&key!(table as ingress, kind));
            let taken = format!("{address} is taken by {key} ({range})");
            let (what, remedy) = if kind.is_none_or(|kind| kind != "http" && kind != "sites") {
                (taken, ANOTHER)
            } else if check.is_set(&key!(table as ingress, auth.client_ca))
                || check
                    .written(&key!(table as ingress, auth.users))
                    .is_some_and(|users| users == true)
            {
                (
                    format!("{address} is an ingress that requires client certificates"),
                    ANOTHER,
                )
            } else if address != other {
                (
                    taken,
                    "write the same address to share the port, or choose another port",
                )
            } else {
                continue;
            };
            check.error(&key!(quic.websocket_listen), what, remedy);
        }
    }
}

pub(super) fn listen_address_or_off() -> Setting<WebSocketListen> {
    string(
        "listen address, or \"off\"",
        |check, key, text| match text.parse() {
            Ok(address) => Some(WebSocketListen::Address(address)),
            Err(_) if text == OFF => Some(WebSocketListen::Off),
            Err(_) => check.reject(
                key,
                format!("{} is not an address to listen on", quoted(text)),
                "write IP:port, as in \"0.0.0.0:7443\", or \"off\"",
            ),
        },
    )
}

pub(super) fn http_proxy_or_off() -> Setting<Option<HttpProxy>> {
    string("URL, or \"off\"", |check, key, text| match text {
        OFF => Some(None),
        url => HttpProxy::read(check, key, url).map(Some),
    })
}
