//! The settings that a loaded config carries, and the rules by which they apply.
//!
//! A program can start a node with `Loaded::config` alone, and the config structs cannot get new fields. The other
//! settings are therefore attached to the credentials, which every loaded config contains.
//!
//! The stored keys, the deny list, the transport and the signer apply, unless a field overrides them. Sites, sessions,
//! ingresses with newer keys and files to write never do: the program cannot see them, so it could not restrict them.

use std::collections::BTreeSet;
use std::sync::Arc;

use certs::Credentials;
use mesh_proto::IpProtocol;

use super::extensions::{Extensions, PUBLIC_INGRESSES_MAX, StoredKeys};
use super::{CommonConfig, IngressConfig, NodeConfig};
use crate::IngressSpec;

/// What is attached to the credentials of a loaded config.
#[derive(Debug, Default)]
pub struct Attachment {
    pub(super) extensions: Extensions,
}

impl Attachment {
    pub(super) fn attach(config: &mut NodeConfig, extensions: Extensions) {
        Arc::make_mut(&mut config.common_mut().credentials).attach(Arc::new(Self { extensions }));
    }

    /// Returns `None` for credentials that were not loaded with a config.
    pub fn of(credentials: &Credentials) -> Option<Arc<Self>> {
        credentials.attachment()
    }
}

impl StoredKeys {
    /// Takes the keys that differ between two loaded configs.
    pub(super) fn follow(&mut self, before: &Extensions, after: &Extensions) {
        let defaults = Self::default();
        let [before, after] = [before, after].map(|it| it.keys.as_ref().unwrap_or(&defaults));
        self.node.follow(&before.node, &after.node);
        self.agent.follow(&before.agent, &after.agent);
        // It hands out the private keys of sites, so it is left out like them.
        let shares_acme_keys = self.proxy.share_acme_keys;
        self.proxy.follow(&before.proxy, &after.proxy);
        self.proxy.share_acme_keys = shares_acme_keys;
    }
}

impl Extensions {
    /// Returns the extensions for a start with a config alone.
    #[doc(hidden)]
    pub fn for_start(common: &CommonConfig, ingresses: &[IngressConfig]) -> Self {
        let attached = Attachment::of(&common.credentials).unwrap_or_default();
        Self::default().with_changes(&Self::default(), &attached.extensions, ingresses)
    }

    /// Turns the extensions of a running node into those for a reload with `config` alone. `before` are the credentials
    /// of its last loaded config.
    #[doc(hidden)]
    pub fn for_reload(mut self, before: &Credentials, config: &NodeConfig) -> Self {
        let ingresses = public_ingresses(config);
        self.plain_ingresses = Arc::default();
        if let Some(after) = Attachment::of(&config.common().credentials) {
            let before = Attachment::of(before).unwrap_or_default();
            self = self.with_changes(&before.extensions, &after.extensions, ingresses);
        }
        // An ingress that has lost its extended keys replaces the running one at its address.
        let public = ingresses.iter().map(|ingress| ingress.listen);
        let further = self.further_ingresses().map(|ingress| ingress.listen);
        let taken: BTreeSet<_> = public.chain(further).filter(|it| it.port() != 0).collect();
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
}

/// Sets `value` if the file has changed it.
fn follow<T: Clone + PartialEq>(value: &mut T, before: &T, after: &T) {
    if before != after {
        value.clone_from(after);
    }
}

pub(super) fn public_ingresses(config: &NodeConfig) -> &[IngressConfig] {
    match config {
        NodeConfig::Proxy(proxy) => &proxy.ingresses,
        NodeConfig::Agent(_) => &[],
    }
}
