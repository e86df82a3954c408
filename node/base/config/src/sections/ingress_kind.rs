//! The kinds of ingresses. A new kind is a variant of [`IngressProtocol`], an entry of [`KINDS`], and its
//! keys in [`KindSection`].

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use ipnet::IpNet;
use mesh_api::kube::{INGRESS_URL_FORM, ingress_url};
use mesh_proto::flow::{IDLE_TIMEOUT, IDLE_TIMEOUT_RANGE};
use mesh_proto::target::TargetRange;

use super::agent_choice::{Preference, preference, standby_agents};
use super::authorities::Authorities;
use super::backend::{AgentSelector, ProxyVersion, SEND_PROXY_REMEDY, parse_agents, proxy_version};
use super::error_page::ErrorPage;
use super::ingress::IngressSection;
use super::ingress_gateway;
use super::ingress_port;
use super::ingress_spec::IngressProtocol;
use crate::checker::Checker;
use crate::declare::{Section as _, section};
use crate::full_key::FullKey;
use crate::setting::Setting;
use crate::values::{
    alternatives, boolean, duration, find_word, flag, parsed, path, peer_networks, string,
};

/// The declaration of a kind.
pub(crate) struct KindSpec {
    /// The value of the key `kind`.
    pub(super) name: &'static str,
    /// Whether the protocol can carry a token.
    pub(super) carries_tokens: bool,
    /// Whether it selects a `[[site]]` and a certificate by host name.
    pub(super) has_sites: bool,
    /// The remedy for a key of another kind.
    other_key_remedy: &'static str,
    read: fn(&mut Checker<'_>, &FullKey) -> Option<IngressProtocol>,
}

const KINDS: &[KindSpec] = &[
    KindSpec {
        name: "http",
        carries_tokens: true,
        has_sites: false,
        other_key_remedy: "remove it: a user's request names agent and target",
        read: |_, _| Some(IngressProtocol::Http),
    },
    KindSpec {
        name: "sites",
        carries_tokens: true,
        has_sites: true,
        other_key_remedy: "remove it: each [[site]] has its own name and destination",
        read: |check, table| {
            let redirect = KindSection::redirect().read(check, table)?;
            Some(IngressProtocol::Sites { redirect })
        },
    },
    KindSpec {
        name: "tcp",
        carries_tokens: false,
        has_sites: false,
        other_key_remedy: "remove it: the proxy does not inspect the bytes",
        read: ingress_port::read_tcp,
    },
    KindSpec {
        name: "udp",
        carries_tokens: false,
        has_sites: false,
        other_key_remedy: "remove it: the proxy passes packets unchanged",
        read: ingress_port::read_udp,
    },
    KindSpec {
        name: "socks5",
        carries_tokens: true,
        has_sites: false,
        other_key_remedy: "remove it: the client names the target",
        read: ingress_gateway::read_socks5,
    },
    KindSpec {
        name: "connect",
        carries_tokens: true,
        has_sites: false,
        other_key_remedy: "remove it: the client names the target",
        read: ingress_gateway::read_connect,
    },
];

/// The keys that not every kind has, in alphabetical order, each with its kinds.
static KIND_KEYS: LazyLock<Vec<(&str, &[&str])>> = LazyLock::new(|| {
    let mut all: Vec<(&str, &[&str])> = Vec::new();
    for key in IngressSection::keys() {
        if !key.kinds.is_empty() {
            let position = all.partition_point(|(name, _)| *name < key.name);
            all.insert(position, (key.name, key.kinds));
        }
    }
    all
});

section! {
    KindSection, stored in KindKeys {
        /// The protocol of the listener.
        kind: &'static KindSpec => kind().example(r#""http""#).hint(r#"or "sites", "tcp", "udp", "socks5" or "connect""#).live(),
        /// The authorities of `https` targets, or their self-signed certificates.
        ///
        /// Only for `http` and `sites`.
        upstream_ca: Option<Authorities> = None => path()
            .and_then(|check, key, path| Authorities::load(check, key, &path))
            .optional()
            .if_absent("the system's")
            .kinds(&["http", "sites"])
            .live_for_new_connections(),
        /// The agent that this port leads to.
        ///
        /// Only for `tcp` and `udp`, and optionally for `socks5` and `connect`. Write `a1` or `a1.example.com`, and `db.b.example.com` in another cluster. The
        /// name of this or another cluster means its proxies themselves. A pattern such as `web-*` selects among
        /// agents of this cluster.
        agent: AgentSelector => string("agent or pattern", parse_agents)
            .example(r#""a1""#)
            .kinds(&["tcp", "udp", "socks5", "connect"])
            .live_for_new_connections(),
        /// The target that the agent connects this port to.
        ///
        /// For `tcp`: `127.0.0.1:22`, `db.local:5432`, `unix:/run/db.sock`, `service:db`. For `udp`: `udp:10.0.0.7:53`,
        /// `udp:service:dns`. A range such as `10.0.0.7:50000-50100` has as many ports as `listen`.
        target: TargetRange => parsed::<TargetRange>("a target", |error| error.rule)
            .example(r#""127.0.0.1:5432""#)
            .kinds(&["tcp", "udp"])
            .live_for_new_connections(),
        /// Lead one client address to the same agent of a pattern, while that one works.
        ///
        /// Only for the kinds with `agent`.
        sticky: bool => flag().kinds(&["tcp", "udp", "socks5", "connect"]).live_for_new_connections(),
        /// The agents that get connections only while none of `agent` is healthy.
        ///
        /// Only for `tcp` and `udp`. See [Standby agents](http.md#standby-agents).
        standby: Option<Arc<AgentSelector>> => standby_agents().kinds(&["tcp", "udp"]).live_for_new_connections(),
        /// Which healthy agents of a pattern get the connections.
        ///
        /// Only for `tcp` and `udp`. `near` selects [the nearest ones](http.md#near-agents).
        prefer: Preference => preference().or(Preference::Any).kinds(&["tcp", "udp"]).live_for_new_connections(),
        /// Whether an outage of the port appears in `mesh status`, and causes alerts.
        ///
        /// Only for `tcp` and `udp`.
        monitor: bool => boolean().or(true).kinds(&["tcp", "udp"]).live(),
        /// The PROXY header that the target receives first.
        ///
        /// Only for `tcp`.
        send_proxy: Option<ProxyVersion> => proxy_version().kinds(&["tcp"]).live_for_new_connections(),
        /// The time without packets after which a flow ends.
        ///
        /// Only for `udp`. A flow is the packets of one client address and port.
        idle_timeout: Duration =>
            duration(IDLE_TIMEOUT_RANGE).or(IDLE_TIMEOUT).kinds(&["udp"]).live_for_new_connections(),
        /// The load balancers whose connections begin with a PROXY header.
        ///
        /// Only for `tcp` and `sites`.
        accept_proxy: Vec<IpNet> = Vec::new() =>
            peer_networks().example(r#"["10.0.0.0/24"]"#).kinds(&["sites", "tcp"]).live_for_new_connections(),
        /// The HTTP proxies in front whose forwarded fields are used.
        ///
        /// Only for `http` and `sites`. [Forwarded headers](http.md#the-clients-address) from other peers are removed.
        trusted_proxies: Vec<IpNet> = Vec::new() =>
            peer_networks().example(r#"["10.0.0.0/24"]"#).kinds(&["http", "sites"]).live(),
        /// Answer each request with a redirect to `https://`.
        ///
        /// Only for `sites` without `tls`. It needs neither `auth` nor `open`. Sites with `http_target` are exempt, and so are
        /// [HTTPS visitors of a trusted proxy](http.md#behind-a-cdn).
        redirect: bool => flag().kinds(&["sites"]).live(),
        /// Close a connection of the busiest address when others find no room.
        ///
        /// Only for `sites`. That address must [hold over half of the limit](http.md#limits-for-each-visitor).
        make_room: bool = true => boolean().example("false").kinds(&["sites"]).live(),
        /// The URL that `mesh kube login` writes into kubeconfigs.
        ///
        /// Only for `http` with `auth.users`.
        public_url: Option<String> = None => string("https URL", parse_public_url)
            .shown(String::clone)
            .optional()
            .if_absent("the host of the user's proxy, with the port of `listen`")
            .example(r#""https://mesh.example.com:8443""#)
            .kinds(&["http"])
            .live(),
        /// The HTML file that browsers get for errors of the proxy.
        ///
        /// Only for `http` and `sites`. It can have placeholders such as `{{status}}`.
        error_page: Option<ErrorPage> = None => path()
            .and_then(|check, key, path| ErrorPage::load(check, key, &path))
            .optional()
            .if_absent("a built-in page")
            .example(r#""error.html""#)
            .kinds(&["http", "sites"])
            .live(),
    }
}

impl KindSpec {
    /// Whether its clients name their targets.
    pub(super) fn is_gateway(&self) -> bool {
        matches!(self.name, "socks5" | "connect")
    }

    /// Reads the keys that only this kind has in `table`, and reports those of other kinds.
    pub(super) fn read_keys(
        &self,
        check: &mut Checker<'_>,
        table: &FullKey,
    ) -> Option<IngressProtocol> {
        for (name, kinds) in KIND_KEYS.iter() {
            let key = table.entry(name);
            if !kinds.contains(&self.name) && check.is_set(&key) {
                let (what, remedy) = self.foreign_key_error(name, kinds);
                check.error(&key, what, remedy);
            }
        }
        (self.read)(check, table)
    }

    fn foreign_key_error(&self, name: &str, kinds: &[&str]) -> (String, &'static str) {
        let own = self.name;
        let remedy = match name {
            "send_proxy" if own != "udp" => {
                return (format!("is not for kind {own:?}"), SEND_PROXY_REMEDY);
            }
            "accept_proxy" | "error_page" | "idle_timeout" | "make_room" | "redirect"
            | "public_url" => "remove it, or change the kind",
            _ => self.other_key_remedy,
        };
        let owners = alternatives(kinds);
        (
            format!("is for kind {owners}, and this ingress is of kind {own:?}"),
            remedy,
        )
    }
}

fn parse_public_url(check: &mut Checker<'_>, key: &FullKey, text: &str) -> Option<String> {
    ingress_url(text)
        .or_else(|| check.reject(key, "is not the URL of an ingress", INGRESS_URL_FORM))
}

fn kind() -> Setting<&'static KindSpec> {
    let names: Vec<&str> = KINDS.iter().map(|kind| kind.name).collect();
    string(&alternatives(&names), move |check, key, text| {
        KINDS.get(find_word(check, key, text, &names)?)
    })
}
