//! The settings that a loaded config carries, and the rules by which they apply.
//!
//! A program can start a node with `Loaded::config` alone, and the config structs cannot get new fields. All settings
//! are therefore attached to the credentials, which every loaded config contains. They apply in two ways:
//!
//! - The stored keys, the deny list, the transport and the signer always apply, unless a field overrides them.
//! - The rest adds to what the program sees: further ingresses, sites, workloads and files to write. These *additions*
//!   apply only while the program has changed no field, because it could not apply its change to them.

use std::sync::Arc;

use certs::Credentials;
use mesh_proto::IpProtocol;
use mesh_proto::sorted::SortedSet;

use super::extensions::{Extensions, PUBLIC_INGRESSES_MAX, StoredKeys};
use super::{IngressConfig, NodeConfig};
use crate::config::{IngressSpec, NodeSpec, Reloaded, RenewalSettings, RoleSpec, Settings};

/// What is attached to the credentials of a loaded config.
#[derive(Debug)]
pub struct Attachment {
    /// Its credentials do not have this attachment, so the two form no cycle.
    settings: Settings,
    /// The same, without the fields of the config.
    pub(super) extensions: Extensions,
}

impl Attachment {
    pub(super) fn attach(config: &mut NodeConfig, settings: Settings, extensions: Extensions) {
        let attachment = Arc::new(Self {
            settings,
            extensions,
        });
        Arc::make_mut(&mut config.common_mut().credentials).attach(attachment);
    }

    /// Returns `None` for credentials that were not loaded with a config.
    pub fn of(credentials: &Credentials) -> Option<Arc<Self>> {
        credentials.attachment()
    }

    /// Whether all fields of `config` still have their loaded values.
    fn is_shown_by(&self, config: &NodeConfig) -> bool {
        let (loaded, shown) = (
            &self.settings.0,
            self.extensions.clone().merge(config.clone()).0,
        );
        // A reload ignores the names, and the order of ingresses.
        let (old, new) = (loaded.common(), shown.common());
        if old.name != new.name || old.cluster != new.cluster || loaded.ingresses != shown.ingresses
        {
            return false;
        }
        let report = match (loaded.clone().into_role(), shown.into_role()) {
            (RoleSpec::Proxy(old), RoleSpec::Proxy(new)) => old.apply_reload(*new).1,
            (RoleSpec::Agent(old), RoleSpec::Agent(new)) => old.apply_reload(*new).1,
            (RoleSpec::Proxy(_), RoleSpec::Agent(_)) | (RoleSpec::Agent(_), RoleSpec::Proxy(_)) => {
                return false;
            }
        };
        report == Reloaded::default()
    }
}

impl StoredKeys {
    /// Takes the keys that differ between two loaded configs.
    pub(super) fn follow(&mut self, before: &Extensions, after: &Extensions) {
        let defaults = Self::default();
        let [before, after] = [before, after].map(|it| it.keys.as_ref().unwrap_or(&defaults));
        self.node.follow(&before.node, &after.node);
        self.agent.follow(&before.agent, &after.agent);
        // It hands out the private keys of sites, so it is an addition like them.
        let shares_acme_keys = self.proxy.share_acme_keys;
        self.proxy.follow(&before.proxy, &after.proxy);
        self.proxy.share_acme_keys = shares_acme_keys;
    }
}

impl Extensions {
    /// Returns the extensions for a start with `config` alone.
    #[doc(hidden)]
    pub fn for_start(config: &NodeConfig) -> Self {
        let mut defaults = Self::default();
        defaults.rest.is_from_view = true;
        defaults.with_config(&Self::default(), config)
    }

    /// Turns the extensions of a running node into those for a reload with `config` alone. `before` are the credentials
    /// of its last loaded config.
    #[doc(hidden)]
    pub fn for_reload(self, before: &Credentials, config: &NodeConfig) -> Self {
        match Attachment::of(before) {
            Some(before) => self.with_config(&before.extensions, config),
            None => self.with_config(&Self::default(), config),
        }
    }

    fn with_config(mut self, before: &Self, config: &NodeConfig) -> Self {
        let ingresses = match config {
            NodeConfig::Proxy(proxy) => proxy.ingresses.as_slice(),
            NodeConfig::Agent(_) => &[],
        };
        let after = Attachment::of(&config.common().credentials);
        self.plain_ingresses = Arc::default();
        if let Some(after) = &after {
            self = self.with_changes(before, &after.extensions, ingresses);
        }
        // A program that has supplied the additions itself keeps them.
        if self.rest.is_from_view {
            let unchanged = after.filter(|after| after.is_shown_by(config));
            return self.with_additions(
                unchanged
                    .map(|it| it.extensions.clone())
                    .unwrap_or_default(),
            );
        }
        // An ingress that has lost its extended keys replaces the running one at its address.
        let public = ingresses.iter().map(|ingress| ingress.listen);
        let further = self.further_ingresses().map(|ingress| ingress.listen);
        let taken: SortedSet<_> = public.chain(further).filter(|it| it.port() != 0).collect();
        self.extended_ingresses.retain(|_, ingress| {
            let range = ingress.range();
            range.protocol == IpProtocol::Udp || !range.addresses().any(|it| taken.contains(&it))
        });
        self
    }

    /// Applies the differences between two loaded configs, and keeps what the program has set itself. `ingresses`
    /// are those of the config that has `after`.
    fn with_changes(mut self, before: &Self, after: &Self, ingresses: &[IngressConfig]) -> Self {
        self.keys.get_or_insert_default().follow(before, after);
        let (deny, old, new) = (
            Arc::make_mut(&mut self.rest.deny),
            &before.rest.deny,
            &after.rest.deny,
        );
        deny.entries.retain(|entry| !old.entries.contains(entry));
        deny.entries.extend(new.entries.iter().cloned());
        deny.file.clone_from(&new.file);
        let (own, old, new) = (&mut self.transport, &before.transport, &after.transport);
        follow(&mut own.mode, &old.mode, &new.mode);
        follow(
            &mut own.websocket_listen,
            &old.websocket_listen,
            &new.websocket_listen,
        );
        follow(&mut own.http_proxy, &old.http_proxy, &new.http_proxy);
        follow(
            &mut self.renewal.signer,
            &before.renewal.signer,
            &after.renewal.signer,
        );

        // A program that has removed or restricted the ingresses that it saw must not get others that it never saw.
        let loaded = &after.plain_ingresses;
        let seen = loaded.iter().take(PUBLIC_INGRESSES_MAX).cloned();
        if seen.eq(ingresses.iter().cloned().map(IngressSpec::from)) {
            self.plain_ingresses = loaded.clone();
        } else if loaded.len() > PUBLIC_INGRESSES_MAX {
            tracing::warn!(
                target: "node::compat::attachment",
                "the config has other ingresses than the first {PUBLIC_INGRESSES_MAX} of its file, \
                 so the remaining {} do not listen: use Loaded::into_settings",
                loaded.len() - PUBLIC_INGRESSES_MAX
            );
        }
        self
    }

    /// Replaces the additions with those of `other`.
    pub(super) fn with_additions(self, other: Self) -> Self {
        let mut keys = self.keys.unwrap_or_default();
        keys.proxy.share_acme_keys = other.keys.is_some_and(|it| it.proxy.share_acme_keys);
        Self {
            sessions: other.sessions,
            transport: self.transport,
            renewal: RenewalSettings {
                files: other.renewal.files,
                state_dir: other.renewal.state_dir,
                fallback: other.renewal.fallback,
                ..self.renewal
            },
            plain_ingresses: self.plain_ingresses,
            extended_ingresses: other.extended_ingresses,
            keys: Some(keys),
            rest: NodeSpec {
                deny: self.rest.deny,
                unbound_auth: self.rest.unbound_auth,
                is_from_view: self.rest.is_from_view,
                ..other.rest
            },
        }
    }
}

/// Sets `value` if the file has changed it.
fn follow<T: Clone + PartialEq>(value: &mut T, before: &T, after: &T) {
    if before != after {
        value.clone_from(after);
    }
}
