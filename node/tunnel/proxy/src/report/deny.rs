//! The proxy's part of `mesh certs deny`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use certs::Kind;
use mesh_api::admin_api::{DenyDelivery, DenyMatches, DenyScope, Person, PersonQuery};
use mesh_api::sso::PERSON_PATH;
use mesh_config::{DenyEntry, InvalidDenyEntry};
use mesh_link::denied::{self, AddEntryError, Denials};
use mesh_link::quic::identity;
use mesh_proto::name::NodeName;
use mesh_proto::wire::MemberState;
use mesh_proto::wire::denials::DenialStorage;

use super::whole_mesh::{Query, Reader};
use super::{ProxyReporter, View};
use crate::clients::administer::Caller;
use crate::context::member_state::is_active;
use crate::peers::denials::{delivery, delivery_of};
use crate::router::DialEntry;

impl ProxyReporter {
    /// Returns the other proxies, and whether each has this proxy's deny list. One that is down for this proxy may
    /// still serve clients. One whose name is denied is left out, because its host may be stolen.
    pub fn deny_scope(&self) -> DenyScope {
        let signer = self.settings.config().renewal.signer.clone();
        let members = self.membership.members().into_iter();
        let members = members.filter(|member| {
            member.state != MemberState::Left && !self.settings.denies_proxy(&member.profile.name)
        });
        let proxies = BTreeMap::from_iter(
            members.map(|it| (it.profile.name.to_string(), it.profile.addresses.clone())),
        );
        let known = self
            .history
            .peers()
            .into_iter()
            .map(|peer| (peer.name.to_string(), peer.addresses));
        let delivery_at = |name: &String| {
            let link = name
                .parse()
                .ok()
                .and_then(|name| self.links.answering(&name));
            let state = link.map(|link| delivery(&self.settings, &link));
            (name.clone(), state.unwrap_or(DenyDelivery::Unreachable))
        };
        let mut delivery: BTreeMap<_, _> = proxies.keys().map(delivery_at).collect();
        let storage = self.settings.denials.status.now().storage;
        delivery.insert(self.name().to_string(), delivery_of(storage));
        DenyScope {
            delivery,
            node: self.name().to_string(),
            absent: known
                .filter(|(name, _)| !proxies.contains_key(name))
                .collect(),
            proxies,
            signer: signer.map(|name| {
                self.settings.config().renewal.serves.is_some()
                    || !self.route(&(&name).into()).holders.is_empty()
            }),
        }
    }

    /// Returns what an entry matches among this proxy, its peers, its agents and its users.
    pub async fn deny_matches(&self, entry: &str) -> Result<DenyMatches, InvalidDenyEntry> {
        let (config, cluster) = (self.settings.config(), &self.settings.cluster);
        let entry = DenyEntry::parse(entry, cluster)?;
        let mut certificates = Vec::from_iter(config.common.credentials.chain().first().cloned());
        let mut older_agents = BTreeSet::new();
        for agent in self.directory.connections.all() {
            older_agents.extend((!agent.keeps_denials).then(|| agent.agent.clone()));
            certificates.extend(agent.quic.certificates());
        }
        for peer in self.links.including_superfluous() {
            certificates.extend(peer.connection.certificates());
        }
        let users = self.users.lock().all();
        for user in users {
            certificates.extend(identity::certificate(&user));
        }
        let mut found = denied::matches(&config, &entry, &certificates).await;
        found.older_agents = older_agents.len();
        if let DenyEntry::Identity(who) = &entry
            && who.kind == Kind::Agent
            && who.cluster == *cluster
        {
            let absent = &self.directory.absent;
            found.is_known_agent = absent.expected().contains(&who.name)
                || absent.last_disconnect(&who.name).is_some();
        }
        Ok(found)
    }

    /// Adds what an entry matches at the peers, and which of them have saved it.
    pub async fn add_peers_matches(&self, caller: &Caller, entry: String, found: &mut DenyMatches) {
        let view = &View::Everything;
        let reader = Reader { caller, view };
        let merge = |_: &str, theirs| found.merge(theirs);
        self.gather(reader, Query::DenyMatches(entry.clone()), merge)
            .await;
        let merge = |peer: &str, is_saved: bool| {
            found.listed_at.extend(is_saved.then(|| peer.to_owned()));
        };
        self.gather(reader, Query::Denial(entry), merge).await;
    }

    /// Whether this proxy enforces an entry, and would do so after a restart.
    pub(super) fn has_saved_denial(&self, entry: &str) -> bool {
        let entry = DenyEntry::parse(entry, &self.settings.cluster);
        entry.is_ok_and(|entry| self.settings.config().deny.includes(&entry))
            && self.settings.denials.status.now().storage == DenialStorage::Saved
    }

    /// Stops expecting the return of a proxy. Returns `false` if it is unknown, or still runs.
    pub fn forget_peer(&self, name: &NodeName) -> bool {
        !self.membership.state(name).is_some_and(is_active) && self.history.forget(name)
    }

    /// Returns the cluster's deny list.
    pub fn denials(&self) -> &Arc<Denials> {
        &self.settings.denials
    }

    /// Adds entries and signed records to the cluster's deny list on behalf of `who`.
    pub async fn deny(
        &self,
        entries: &[String],
        signed: Vec<Vec<u8>>,
        who: &str,
    ) -> Result<(), AddEntryError> {
        let time = certs::format_utc(self.env.clock.unix_time());
        let origin = format!("{who} at {}, {time}", self.name());
        let nonce = u64::from_be_bytes(self.env.random.bytes());
        self.denials()
            .add(entries, signed, who, &origin, nonce)
            .await
    }

    /// Requests the name of a person from the signer, which alone has the rules of single sign-on.
    pub async fn person(&self, query: &PersonQuery) -> anyhow::Result<Person> {
        let body = self
            .router
            .post_to_signer(PERSON_PATH, query, DialEntry::Process)
            .await?;
        Ok(serde_json::from_slice(&body)?)
    }
}
