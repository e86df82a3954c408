//! The result of applying a reloaded config to a running node.

use std::collections::BTreeMap;
use std::fmt;

use super::key::{Effect, Key, full_key};
use super::sections::listeners::ListenRange;

/// The result of a reload, as config keys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reloaded {
    /// Keys that changed and have applied effect.
    pub changed: Vec<String>,
    /// Keys that differ from the running configuration and take effect at the next start.
    pub needs_restart: Vec<String>,
}

impl Reloaded {
    /// Reports `key` if `new` differs, and reverts the change if it needs a restart.
    pub(super) fn compare<T: PartialEq + Clone>(
        &mut self,
        key: String,
        effect: Effect,
        running: &T,
        new: &mut T,
    ) {
        if running != new && !self.push(key, effect) {
            new.clone_from(running);
        }
    }

    /// Reports a change of `key` in `table`. Returns whether a running node applies it.
    pub(super) fn record(&mut self, table: &str, key: &Key) -> bool {
        self.push(full_key(table, key.name), key.effect)
    }

    fn push(&mut self, key: String, effect: Effect) -> bool {
        match effect {
            Effect::AtOnce | Effect::NewConnections => self.changed.push(key),
            Effect::Restart => self.needs_restart.push(key),
        }
        effect != Effect::Restart
    }

    /// Adds those of `keys` that are not yet reported as changed.
    pub(super) fn add_changed(&mut self, keys: Vec<String>) {
        add_new(&mut self.changed, keys);
    }

    /// Adds those of `keys` that are not yet reported as needing a restart.
    pub(super) fn add_restarts(&mut self, keys: Vec<String>) {
        add_new(&mut self.needs_restart, keys);
    }
}

/// By their keys in [`Reloaded`].
pub(super) type IngressChanges = BTreeMap<String, IngressChange>;

/// What a reload does to an ingress. An index refers to the new config. `Display` writes the key for [`Reloaded`].
pub(super) enum IngressChange {
    Added(usize),
    /// With the key inside the entry.
    Changed(usize, String),
    Removed(ListenRange),
}

impl fmt::Display for IngressChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Added(index) => write!(f, "ingress[{index}]"),
            Self::Changed(index, field) => write!(f, "ingress[{index}].{field}"),
            Self::Removed(range) => write!(f, "ingress (without {range})"),
        }
    }
}

fn add_new(list: &mut Vec<String>, keys: Vec<String>) {
    for key in keys {
        if !list.contains(&key) {
            list.push(key);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::Arc;
    use std::time::Duration;

    use certs::{Authority, Credentials, Kind, Request, Validity};
    use mesh_proto::allow::AllowList;

    use super::super::secret::TokenTable;
    use super::*;
    use crate::{
        AgentConfig, AgentSpec, IngressAuth, IngressConfig, IngressKind, IngressTls, LogFormat,
        MetricsConfig, ProxyConfig, ProxySpec, RoleSpec, Settings,
    };

    fn proxy(config: ProxyConfig) -> ProxySpec {
        match Settings::from(config).0.into_role() {
            RoleSpec::Proxy(spec) => *spec,
            RoleSpec::Agent(_) => panic!("an agent"),
        }
    }

    fn agent(config: AgentConfig) -> AgentSpec {
        match Settings::from(config).0.into_role() {
            RoleSpec::Agent(spec) => *spec,
            RoleSpec::Proxy(_) => panic!("a proxy"),
        }
    }

    fn credentials(authority: &Authority, ca: &str, kind: Kind) -> Arc<Credentials> {
        let request = Request::new(kind, "n1".parse().unwrap(), Validity::days(7).unwrap());
        let issued = authority.issue(&request).unwrap();
        let (cert, key) = (issued.cert_pem.as_bytes(), issued.key_pem.as_bytes());
        Arc::new(Credentials::from_pem(ca.as_bytes(), cert, key).unwrap())
    }

    fn authority() -> Authority {
        let cluster = "test.example.com".parse().unwrap();
        Authority::create(cluster, &Validity::days(30).unwrap()).unwrap()
    }

    fn http(listen: &str) -> IngressConfig {
        let kind = IngressKind::Http { upstream_ca: None };
        IngressConfig::new(listen.parse().unwrap(), kind)
    }

    fn tokens(token: char) -> IngressAuth {
        let text = format!("ci:{}\n", token.to_string().repeat(20));
        IngressAuth::Tokens(Arc::new(TokenTable::from_text(&text).unwrap()))
    }

    #[test]
    fn unchanged_keys_are_not_reported() {
        let authority = authority();
        let own = credentials(&authority, authority.ca_pem(), Kind::Proxy);
        let mut config = ProxyConfig::new(own, "blue".parse().unwrap());
        config.ingresses = vec![http("127.0.0.1:0"), http("127.0.0.1:0")];
        let (_, reloaded) = proxy(config.clone()).apply_reload(proxy(config));
        assert_eq!(reloaded, Reloaded::default());
    }

    #[test]
    fn proxies_apply_live_keys() {
        let authority = authority();
        let own = credentials(&authority, authority.ca_pem(), Kind::Proxy);
        let mut now = ProxyConfig::new(own, "blue".parse().unwrap());
        now.ingresses = vec![
            http("127.0.0.1:1"),
            http("127.0.0.1:2"),
            http("127.0.0.1:3"),
        ];
        now.ingresses[1].auth = tokens('a');
        let mut new = now.clone();
        new.common.credentials = credentials(&authority, authority.ca_pem(), Kind::Proxy);
        new.common.quic.mtu_max = 1500;
        new.common.quic.keepalive = Duration::from_secs(1);
        new.common.log.filter = "debug".into();
        new.common.log.format = LogFormat::Json;
        new.common.metrics = Some(MetricsConfig::new("127.0.0.1:9".parse().unwrap()));
        new.dial_deadline = Duration::from_secs(1);
        new.peers = vec!["p2:7443".into()];
        // The first one is removed, the second one changes, the third one gets authentication, and one
        // is added.
        new.ingresses = vec![
            http("127.0.0.1:3"),
            http("127.0.0.1:2"),
            http("127.0.0.1:4"),
        ];
        new.ingresses[0].auth = tokens('a');
        new.ingresses[0].hosts = vec!["mesh.test".into()];
        new.ingresses[1].auth = tokens('b');
        let (applied, reloaded) = proxy(now.clone()).apply_reload(proxy(new.clone()));
        assert_eq!(
            reloaded.changed,
            [
                "tls.cert",
                "quic.keepalive",
                "log.level",
                "metrics.listen",
                "proxy.peers",
                "proxy.dial_deadline",
                "ingress[0].auth",
                "ingress[0].hosts",
                "ingress[1].auth",
                "ingress[2]",
                "ingress (without 127.0.0.1:1)",
            ]
        );
        assert_eq!(reloaded.needs_restart, ["quic.mtu_max", "log.format"]);
        assert_eq!(applied.common.quic.mtu_max, now.common.quic.mtu_max);
        assert_eq!(applied.dial_deadline, new.dial_deadline);
        let listens = |config: &ProxySpec| -> Vec<u16> {
            let ingresses = config.ingresses.iter();
            ingresses.map(|ingress| ingress.listen.port()).collect()
        };
        assert_eq!(listens(&applied), [3, 2, 4]);
        assert_eq!(applied.ingresses[1].auth, tokens('b'));
        assert_eq!(applied.ingresses[0].auth, tokens('a'));
        // Only changes that need a restart are reported again.
        let (_, again) = applied.apply_reload(proxy(new));
        assert_eq!(again.changed, Vec::<String>::new());
        assert_eq!(again.needs_restart, reloaded.needs_restart);
    }

    #[test]
    fn ingress_tls_can_be_renewed_and_enabled() {
        let authority = authority();
        let own = credentials(&authority, authority.ca_pem(), Kind::Proxy);
        let tls = |not_after| IngressTls {
            chain: own.chain().to_vec(),
            key: Arc::new(rustls::pki_types::PrivatePkcs8KeyDer::from(vec![1]).into()),
            not_after,
        };
        let mut now = ProxyConfig::new(own.clone(), "blue".parse().unwrap());
        now.ingresses = vec![http("127.0.0.1:1"), http("127.0.0.1:2")];
        now.ingresses[0].set_tls(tls(1));
        let mut new = now.clone();
        new.ingresses[0].set_tls(tls(2));
        new.ingresses[1].set_tls(tls(2));
        let (applied, reloaded) = proxy(now).apply_reload(proxy(new));
        assert_eq!(reloaded.changed, ["ingress[0].tls", "ingress[1].tls"]);
        assert!(applied.ingresses[1].has_tls());
    }

    #[test]
    fn agents_apply_live_keys() {
        let (old, other) = (authority(), authority());
        let own = credentials(&old, old.ca_pem(), Kind::Agent);
        let now = AgentConfig::new(own, vec!["p1:7443".into()]);
        let both = format!("{}{}", old.ca_pem(), other.ca_pem());
        let mut new = now.clone();
        new.common.credentials = credentials(&other, &both, Kind::Agent);
        new.common.drain_deadline = Duration::from_secs(1);
        new.proxies = vec!["p2:7443".into()];
        new.allow = AllowList(vec!["127.0.0.1:80".parse().unwrap()]);
        let (_, reloaded) = agent(now).apply_reload(agent(new));
        assert_eq!(
            reloaded.changed,
            [
                "tls.cert",
                "tls.ca",
                "agent.drain_deadline",
                "agent.proxies",
                "agent.allow"
            ]
        );
        assert_eq!(reloaded.needs_restart, Vec::<String>::new());
    }
}
