//! The kinds of ingresses. A new kind is a variant of [`IngressKind`], an entry of [`KINDS`], and its
//! keys in [`KindSection`].

use mesh_proto::name::{AgentRef, Cluster};
use mesh_proto::target::Target;
use rustls::pki_types::CertificateDer;

use super::ingress_tls::load_certificates;
use super::trust::TrustConfig;
use crate::config::checker::Checker;
use crate::config::declare::section;
use crate::config::key::full_key;
use crate::config::reload::Reloaded;
use crate::config::setting::Setting;
use crate::config::values::{alternatives, find_word, name, parsed, path, string};

/// The protocol of an ingress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IngressKind {
    /// `/client/<agent>/<scheme>/<host:port>/<path>`.
    Http {
        /// Authorities (PEM) that `https` targets are verified against; `None`: the system's.
        upstream_ca: Option<Vec<CertificateDer<'static>>>,
    },
    /// A port bound to one agent's target.
    Tcp {
        /// The name of the agent.
        agent: AgentRef,
        /// The target that the agent dials.
        target: Target,
    },
}

/// The declaration of a kind.
pub(super) struct KindSpec {
    /// The value of the key `kind`.
    pub(super) name: &'static str,
    /// Whether the protocol can carry a token.
    pub(super) carries_tokens: bool,
    /// Its keys among those that not every kind has.
    keys: &'static [&'static str],
    /// The remedy for a key of another kind.
    other_key_remedy: &'static str,
    read: fn(&mut Checker<'_>, &str) -> Option<IngressKind>,
}

const KINDS: &[KindSpec] = &[
    KindSpec {
        name: "http",
        carries_tokens: true,
        keys: &["hosts", "upstream_ca"],
        other_key_remedy: "remove it: a user's request names agent and target",
        read: |check, table| {
            let upstream_ca = KindSection::upstream_ca().read(check, table)?;
            Some(IngressKind::Http { upstream_ca })
        },
    },
    KindSpec {
        name: "tcp",
        carries_tokens: false,
        keys: &["agent", "target"],
        other_key_remedy: "remove it: the proxy does not inspect the bytes",
        read: |check, table| {
            let agent = KindSection::agent().read(check, table);
            let target = KindSection::target().read(check, table);
            Some(IngressKind::Tcp {
                agent: agent?,
                target: target?,
            })
        },
    },
];

/// Kinds that get an error of their own until they are supported.
const PLANNED: &[&str] = &["connect", "socks5"];

section! {
    KindSection {
        /// The protocol of the listener.
        kind: &'static KindSpec => kind().example(r#""http""#).hint(r#"or kind = "tcp""#),
        /// The authorities of `https` targets, or their self-signed certificates.
        ///
        /// Only for `http`.
        upstream_ca: Option<Vec<CertificateDer<'static>>> => path()
            .and_then(|check, key, path| load_certificates(check, key, &path))
            .optional()
            .if_absent("the system's"),
        /// The agent that this port leads to.
        ///
        /// Only for `tcp`. Write `a1` or `a1.example.com`, and `db.b.example.com` in another cluster. The
        /// name of this or another cluster means its proxies themselves.
        agent: AgentRef => name("an agent").example(r#""a1""#).live_for_new_connections(),
        /// The target that the agent connects this port to.
        ///
        /// Only for `tcp`. Examples: `127.0.0.1:22`, `db.local:5432`, `unix:/run/db.sock`, `service:db`.
        target: Target => parsed::<Target>("a target", |error| error.rule)
            .example(r#""127.0.0.1:5432""#)
            .live_for_new_connections(),
    }
}

impl KindSpec {
    /// Reads the keys of this kind in `table`, and reports those of other kinds.
    pub(super) fn read_keys(&self, check: &mut Checker<'_>, table: &str) -> Option<IngressKind> {
        for other in KINDS {
            for name in other.keys.iter().filter(|name| !self.keys.contains(name)) {
                let key = full_key(table, name);
                if check.is_set(&key) {
                    let (other, own) = (other.name, self.name);
                    let what =
                        format!("is for kind {other:?}, and this ingress is of kind {own:?}");
                    check.error(&key, what, self.other_key_remedy);
                }
            }
        }
        (self.read)(check, table)
    }
}

impl IngressKind {
    /// Reports the keys in which `new` differs, and reverts those that need a restart.
    pub(super) fn reload(&self, new: &mut Self, table: &str, report: &mut Reloaded) {
        match (self, new) {
            (Self::Http { upstream_ca }, Self::Http { upstream_ca: new }) => {
                KindSection::upstream_ca().reload(upstream_ca, new, table, report);
            }
            (
                Self::Tcp { agent, target },
                Self::Tcp {
                    agent: new_agent,
                    target: new_target,
                },
            ) => {
                KindSection::agent().reload(agent, new_agent, table, report);
                KindSection::target().reload(target, new_target, table, report);
            }
            (_, new) => KindSection::kind().reload(self, new, table, report),
        }
    }

    /// Checks that a port leads to this cluster or to a trusted one.
    pub(super) fn check_cluster(
        &self,
        check: &mut Checker<'_>,
        table: &str,
        own: &Cluster,
        trust: &[TrustConfig],
    ) {
        let Self::Tcp { agent, .. } = self else {
            return;
        };
        let is_trusted = |cluster: &Cluster| trust.iter().any(|trust| trust.cluster == *cluster);
        let is_known = agent.is_cluster(own)
            || agent.local_name(own).is_some()
            || agent.cluster_in(is_trusted).is_some();
        if !is_known {
            check.error(
                &full_key(table, "agent"),
                format!(
                    "\"{agent}\" is not an agent of this cluster, {own}, nor of one in a [[trust]]"
                ),
                "correct it, or add a [[trust]] for the cluster",
            );
        }
    }
}

fn kind() -> Setting<&'static KindSpec> {
    let names: Vec<&str> = KINDS.iter().map(|kind| kind.name).collect();
    string(&alternatives(&names), move |check, key, text| {
        if PLANNED.contains(&text) {
            let what = format!("{text:?} is not supported by this version of node");
            return check.reject(key, what, format!("use {}", alternatives(&names)));
        }
        KINDS.get(find_word(check, key, text, &names)?)
    })
}
