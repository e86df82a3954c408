//! The digest of a node's effective config, which shows whether two nodes run with the same settings.
//!
//! Any client of a metrics listener can read it, and can test guesses against it offline. Its input therefore has no
//! secret, not even a part of a secret's hash. The input also lacks what each host has for itself, so that siblings are
//! equal.
//!
//! | input | from |
//! |---|---|
//! | most keys | the effective values of a load, as [`keys`] reduces them |
//! | grants and sites | the digests that peers compare |
//! | sets, expected agents, tokens' names, client CAs, an agent's `tls.deny` | the settings in force, because they can change without a load |
//!
//! A release that adds a key keeps the digest of configs that do not set it.

mod keys;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use super::checker::Checker;
use super::digests::without_host;
use super::rights::{listed, texts};
use super::secret::{Digest, digest_of, digest_of_parts};
use super::{
    AgentSpec, IngressAuth, NodeSpec, ProxySpec, Reloaded, RoleConfig, RoleSpec, Settings,
};

/// The sections that a follower takes from its source.
const SHARED_SECTIONS: [&str; 2] = ["ingress", "site"];

/// The digest of an effective config. Its text is 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConfigDigest(pub u64);

impl fmt::Display for ConfigDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The part of a [`ConfigDigest`] that a load determines.
#[derive(Debug, Clone, Copy)]
pub struct LoadedDigests {
    /// The keys outside of [`SHARED_SECTIONS`].
    own: Digest,
    shared: Digest,
    /// While a restart is pending, `own` of the last config that has applied as a whole. Some of its values are still
    /// in force, so the node equals neither those with the old config nor those with the new one.
    before_restart: Option<Digest>,
}

impl LoadedDigests {
    /// `check` has read all sections.
    pub(crate) fn of(check: &Checker<'_>) -> Self {
        Self {
            own: keys::digest(check, |section| !SHARED_SECTIONS.contains(&section)),
            shared: shared_digest(check),
            before_restart: None,
        }
    }

    /// Returns the digests of a follower after `check` has read another snapshot.
    pub(crate) fn with_snapshot(self, check: &Checker<'_>) -> Self {
        Self {
            shared: shared_digest(check),
            ..self
        }
    }

    /// Returns these digests with the shared sections of `other`.
    pub(crate) fn with_shared_of(self, other: Self) -> Self {
        Self {
            shared: other.shared,
            ..self
        }
    }

    /// Returns the digests after a reload has applied this config to a node with `running`.
    pub(crate) fn applied_to(self, running: Self, report: &Reloaded) -> Self {
        let in_force = running.before_restart.unwrap_or(running.own);
        Self {
            before_restart: (!report.needs_restart.is_empty()).then_some(in_force),
            ..self
        }
    }
}

fn shared_digest(check: &Checker<'_>) -> Digest {
    keys::digest(check, |section| SHARED_SECTIONS.contains(&section))
}

impl Settings {
    /// Returns the digest that a node reports after it has started with these settings.
    #[doc(hidden)]
    #[must_use]
    pub fn config_digest(&self) -> Option<ConfigDigest> {
        match self.0.clone().into_role() {
            RoleSpec::Proxy(spec) => spec.config_digest(),
            RoleSpec::Agent(spec) => spec.config_digest(),
        }
    }
}

impl ProxySpec {
    /// Returns `None` for the settings of an embedding program. Proxies merge their deny lists, so `tls.deny` does not
    /// count.
    pub fn config_digest(&self) -> Option<ConfigDigest> {
        let mut input = Input::of(self)?;
        let [grants, sites] = self.config_digests();
        input.add("grants", grants);
        input.add("sites", sites);
        input.add("expected agents", listed(&self.expected_agents));
        input.add("dial needs grant", [u8::from(self.dial_needs_grant)]);
        input.add(
            "default identity limit",
            [u8::from(self.has_default_identity_limit)],
        );
        // The keys' digest omits a value that equals its default.
        if self.sets_drain_deadline {
            input.add("fixed drain deadline", [1]);
        }
        for ingress in &self.ingresses {
            let address = keys::without_own_address(&ingress.range().without_protocol());
            input.add_auth(&format!("ingress {address}"), &ingress.auth);
        }
        for site in self.sites.iter() {
            if let Some(auth) = &site.auth {
                input.add_auth(&format!("site {}", site.label), auth);
            }
        }
        Some(input.finish())
    }
}

impl AgentSpec {
    /// Returns `None` for the settings of an embedding program.
    pub fn config_digest(&self) -> Option<ConfigDigest> {
        let mut input = Input::of(self)?;
        input.add("denied", listed(&self.deny.entries));
        Some(input.finish())
    }
}

/// Collects named values, whose order does not matter.
#[derive(Default)]
struct Input {
    values: Vec<Digest>,
    /// The digests of tokens' names and of authorities by their addresses, because thousands of sites can share a list.
    lists: BTreeMap<usize, Digest>,
}

impl Input {
    /// Starts with the values that both roles have.
    fn of<C: RoleConfig>(spec: &NodeSpec<C>) -> Option<Self> {
        let loaded = spec.loaded_digests?;
        let mut input = Self::default();
        input.add("own", loaded.own);
        input.add("shared", loaded.shared);
        if let Some(before) = loaded.before_restart {
            input.add("before the restart", before);
        }
        for (set, members) in spec.sets.members() {
            let members = members.iter().map(|member| without_host(member));
            input.add(&format!("set {set}"), listed(members));
        }
        if let Some(admin) = &spec.base.common().admin {
            input.add_auth("admin", &admin.auth);
        }
        Some(input)
    }

    fn add(&mut self, name: &str, value: impl AsRef<[u8]>) {
        let parts = [name.as_bytes(), value.as_ref()];
        self.values.push(digest_of_parts(parts.into_iter()));
    }

    fn add_auth(&mut self, name: &str, auth: &IngressAuth) {
        let list = if let Some(tokens) = auth.tokens() {
            let known = self.lists.entry(Arc::as_ptr(tokens).addr());
            *known.or_insert_with(|| {
                digest_of_parts(texts(tokens.names()).iter().map(String::as_bytes))
            })
        } else if let IngressAuth::ClientCa(authorities) = auth {
            let certificates = authorities.certificates();
            let known = self.lists.entry(certificates.as_ptr().addr());
            *known.or_insert_with(|| digest_of_parts(certificates.iter().map(AsRef::as_ref)))
        } else {
            return;
        };
        self.add(name, list);
    }

    fn finish(mut self) -> ConfigDigest {
        self.values.sort_unstable();
        let digest = digest_of(self.values.as_flattened());
        ConfigDigest(u64::from_be_bytes(
            digest.first_chunk().copied().unwrap_or_default(),
        ))
    }
}
