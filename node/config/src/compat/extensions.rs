//! The released form of the settings: a config struct, and the extensions beside it.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;

use super::attachment::Attachment;
use super::{AgentConfig, CommonConfig, IngressConfig, NodeConfig, ProxyConfig};
use crate::{
    AgentKeys, AgentSpec, DenyEntry, IngressSpec, InvalidDenyEntry, NodeKeys, NodeSpec, ProxyKeys,
    ProxySpec, RenewalSettings, RoleBase, SessionsConfig, Settings, TransportSettings,
};

/// The most ingresses that [`split`] stores in [`ProxyConfig::ingresses`], where each has a copy of its certificates.
pub(super) const PUBLIC_INGRESSES_MAX: usize = 256;

/// The settings of a node that a [`NodeConfig`] has no fields for.
///
/// [`load`](crate::load()) also stores sites, health checks, and the ingresses that an [`IngressConfig`] cannot
/// express here, and all ingresses after the first 256 that it can.
#[deprecated(note = "use `config::Settings`, which has all settings of a node")]
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Extensions {
    /// What an agent offers to developer sessions.
    pub sessions: SessionsConfig,
    /// How QUIC packets travel between nodes.
    pub transport: TransportSettings,
    /// How the node renews its certificate.
    pub renewal: RenewalSettings,
    /// The ingresses that an [`IngressConfig`] can express. The config decides on the first
    /// [`PUBLIC_INGRESSES_MAX`].
    pub(super) plain_ingresses: Arc<[IngressSpec]>,
    /// The other ingresses, by their position among all. Each is stored whole, so that a program that drops the
    /// extensions never runs an ingress without some of its restrictions.
    pub(super) extended_ingresses: BTreeMap<usize, IngressSpec>,
    /// `None` in extensions that a program has created, which then use those of a loaded config.
    pub(super) keys: Option<StoredKeys>,
    /// All other settings. [`CommonConfig::denied`] decides on the whole identities of the deny list.
    pub(super) rest: NodeSpec<()>,
}

/// The stored keys of all sections but ingresses, sites and workloads. The fields of a config override them.
#[derive(Debug, Clone, Default)]
pub(super) struct StoredKeys {
    pub(super) node: NodeKeys,
    pub(super) proxy: ProxyKeys,
    pub(super) agent: AgentKeys,
}

impl Extensions {
    /// Adds an entry of `tls.deny`, such as `agent:a1 issued-before 2026-12-20T10:00:00Z`. A whole identity is added
    /// to [`CommonConfig::denied`].
    ///
    /// # Errors
    /// If the entry is invalid.
    pub fn deny(&mut self, common: &mut CommonConfig, entry: &str) -> Result<(), InvalidDenyEntry> {
        let entry = DenyEntry::parse(entry, &common.cluster)?;
        if let DenyEntry::Identity(who) = &entry {
            common.denied.insert(who.clone());
        }
        Arc::make_mut(&mut self.rest.deny).entries.insert(entry);
        Ok(())
    }

    /// Returns the extensions that have `settings`.
    #[doc(hidden)]
    pub fn of(settings: Settings) -> Self {
        let (base, mut rest) = settings.0.split();
        let mut keys = StoredKeys {
            node: take(&mut rest.keys),
            ..StoredKeys::default()
        };
        match base {
            RoleBase::Proxy(proxy) => keys.proxy = proxy.keys,
            RoleBase::Agent(agent) => keys.agent = agent.keys,
        }
        let (plain, extended): (Vec<_>, Vec<_>) = take(&mut rest.ingresses)
            .into_iter()
            .enumerate()
            .partition(|(_, ingress)| ingress.is_plain());
        Self {
            sessions: take(&mut rest.sessions),
            transport: take(&mut rest.transport),
            renewal: take(&mut rest.renewal),
            plain_ingresses: plain.into_iter().map(|(_, ingress)| ingress).collect(),
            extended_ingresses: extended.into_iter().collect(),
            keys: Some(keys),
            rest,
        }
    }

    #[doc(hidden)]
    pub fn merge(self, config: NodeConfig) -> Settings {
        match config {
            NodeConfig::Proxy(proxy) => self.merge_proxy(*proxy).into_settings(),
            NodeConfig::Agent(agent) => self.merge_agent(*agent).into_settings(),
        }
    }

    #[doc(hidden)]
    pub fn merge_proxy(mut self, mut config: ProxyConfig) -> ProxySpec {
        self.rest.ingresses = self.all_ingresses(take(&mut config.ingresses));
        let keys = self.take_keys(&config.common);
        let rest = self.merge_common(keys.node, &mut config.common);
        rest.with_base(config.into_base(keys.proxy))
    }

    #[doc(hidden)]
    pub fn merge_agent(mut self, mut config: AgentConfig) -> AgentSpec {
        let keys = self.take_keys(&config.common);
        let rest = self.merge_common(keys.node, &mut config.common);
        rest.with_base(config.into_base(keys.agent))
    }

    fn take_keys(&mut self, common: &CommonConfig) -> StoredKeys {
        self.keys.take().unwrap_or_else(|| {
            let mut keys = StoredKeys::default();
            if let Some(attached) = Attachment::of(&common.credentials) {
                keys.follow(&Self::default(), &attached.extensions);
            }
            keys
        })
    }

    /// Moves the denied identities into the deny list. The entries of a loaded config also apply beside other
    /// extensions than its own.
    fn merge_common(self, keys: NodeKeys, common: &mut CommonConfig) -> NodeSpec<()> {
        let mut spec = NodeSpec {
            sessions: self.sessions,
            transport: self.transport,
            renewal: self.renewal,
            keys,
            ..self.rest
        };
        let entries = &mut Arc::make_mut(&mut spec.deny).entries;
        if let Some(attached) = Attachment::of(&common.credentials) {
            entries.extend(attached.extensions.rest.deny.entries.iter().cloned());
        }
        entries.retain(|entry| !matches!(entry, DenyEntry::Identity(_)));
        let identities = take(&mut common.denied).into_iter();
        entries.extend(identities.map(DenyEntry::Identity));
        spec
    }

    /// Returns the ingresses that a config omits only because of their number.
    pub(super) fn further_ingresses(&self) -> impl Iterator<Item = &IngressSpec> {
        self.plain_ingresses.iter().skip(PUBLIC_INGRESSES_MAX)
    }

    /// Returns the ingresses of a config and of these extensions, in the order of their file.
    fn all_ingresses(&self, public: Vec<IngressConfig>) -> Vec<IngressSpec> {
        let public = public.into_iter().map(IngressSpec::from).enumerate();
        let public = public.map(|(index, ingress)| {
            // The original shares its certificates with other ingresses.
            let original = self.plain_ingresses.get(index).filter(|it| **it == ingress);
            original.cloned().unwrap_or(ingress)
        });
        let mut plain = public.chain(self.further_ingresses().cloned());
        let mut all = Vec::new();
        for (position, ingress) in &self.extended_ingresses {
            all.extend(plain.by_ref().take(position.saturating_sub(all.len())));
            all.push(ingress.clone());
        }
        all.extend(plain);
        all
    }
}

/// The inverse of [`Extensions::merge`].
pub(super) fn split(settings: Settings) -> (NodeConfig, Extensions) {
    let mut config = NodeConfig::of(&settings.0.base);
    config.common_mut().denied = settings.0.deny.identities().cloned().collect();
    let extensions = Extensions::of(settings);
    if let NodeConfig::Proxy(proxy) = &mut config {
        let public = extensions.plain_ingresses.iter().take(PUBLIC_INGRESSES_MAX);
        proxy.ingresses = public.filter_map(IngressSpec::to_config).collect();
    }
    (config, extensions)
}
