//! The proxy's part of `mesh certs deny`.

use std::collections::{BTreeMap, BTreeSet};

use certs::Kind;
use mesh_config::api::admin_api::{DenyMatches, DenyRequest, DenyScope, Person, PersonQuery};
use mesh_config::api::sso::PERSON_PATH;
use mesh_config::{DenyEntry, InvalidDenyEntry};
use mesh_link::denied::{self, AddEntryError, Repetition};
use mesh_link::quic::identity;
use mesh_proto::name::NodeName;
use mesh_proto::wire::MemberState;

use super::whole_mesh::{Query, Reader};
use super::{ProxyReporter, View};
use crate::clients::administer::Caller;
use crate::context::member_state::is_active;
use crate::router::DialEntry;

impl ProxyReporter {
    /// The nodes that need a new entry. A proxy that is down for this one may still serve clients. One whose name
    /// is denied is left out, because its host may be stolen and must get neither an entry nor a file.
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
        DenyScope {
            node: self.name().to_string(),
            absent: known
                .filter(|(name, _)| !proxies.contains_key(name))
                .collect(),
            proxies,
            signer: signer.map(|name| !self.route(&(&name).into()).holders.is_empty()),
        }
    }

    /// Returns what an entry matches among this proxy, its peers, its agents and its users.
    pub async fn deny_matches(&self, entry: &str) -> Result<DenyMatches, InvalidDenyEntry> {
        let (config, cluster) = (self.settings.config(), &self.settings.cluster);
        let entry = DenyEntry::parse(entry, cluster)?;
        let mut certificates = Vec::from_iter(config.common.credentials.chain().first().cloned());
        for agent in self.directory.connections.all() {
            certificates.extend(agent.quic.certificates());
        }
        for peer in self.links.including_superfluous() {
            certificates.extend(peer.connection.certificates());
        }
        let users = self.users.lock().all();
        for user in users {
            certificates.extend(identity::certificate(&user));
        }
        certificates.extend(self.settings.adoption.rejected());
        let mut found = denied::matches(&config, &entry, &certificates).await;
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

    /// Returns the peers that have stored an entry. Their lists do not show that, because they include unsaved entries.
    pub async fn peers_with_denial(&self, caller: &Caller, entry: String) -> BTreeSet<String> {
        let (view, mut peers) = (&View::Everything, BTreeSet::new());
        let merge = |peer: &str, is_stored: bool| peers.extend(is_stored.then(|| peer.to_owned()));
        self.gather(Reader { caller, view }, Query::Denial(entry), merge)
            .await;
        peers
    }

    /// Stops expecting the return of a proxy. Returns `false` if it is unknown, or still runs.
    pub fn forget_peer(&self, name: &NodeName) -> bool {
        !self.membership.state(name).is_some_and(is_active) && self.history.forget(name)
    }

    /// Adds an entry to `tls.deny` on behalf of `who`.
    pub async fn deny(&self, entry: &str, who: &str) -> Result<(), AddEntryError> {
        let repetition = match self.history.peers().iter().any(|peer| peer.appends_denials) {
            true => Repetition::AddsLine,
            false => Repetition::MovesTime,
        };
        let enforce = |deny| self.settings.set_deny_list(&deny);
        self.settings
            .denials
            .add(entry, who, repetition, enforce)
            .await
    }

    /// Forwards a request to the signer, which has no grants and so cannot check the rights of `who` itself.
    pub async fn deny_at_signer(&self, request: &DenyRequest, who: &str) -> anyhow::Result<()> {
        let signer = self.router.configured_signer()?;
        let entry = request.entry.as_str();
        DenyEntry::parse(entry, &self.settings.cluster)?;
        tracing::info!(target: "audit", %who, action = "deny", entry, %signer, "sending an entry of tls.deny to the signer");
        self.router
            .post_to_signer(denied::SIGNER_PATH, request, DialEntry::Process)
            .await?;
        Ok(())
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
