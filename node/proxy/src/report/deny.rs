//! The proxy's part of `mesh certs deny`.

use anyhow::{Context as _, anyhow, bail};
use certs::Kind;
use mesh_core::api::admin_api::{ApiError, DenyMatches, DenyRequest, DenyScope};
use mesh_core::config::{DenyEntry, InvalidDenyEntry};
use mesh_core::link::denied::{self, AddEntryError};
use mesh_core::link::quic::identity;
use mesh_core::link::renewal;
use mesh_proto::wire::MemberState;

use super::Observer;

impl Observer {
    /// The nodes that need a new entry. A proxy that is down for this one may still serve clients.
    pub fn deny_scope(&self) -> DenyScope {
        let signer = self.settings.config().renewal.signer.clone();
        let members = self.mesh.members().into_iter();
        DenyScope {
            node: self.name().to_string(),
            proxies: members
                .filter(|member| member.state != MemberState::Left)
                .map(|member| {
                    (
                        member.profile.name.to_string(),
                        member.profile.addresses.clone(),
                    )
                })
                .collect(),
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

    /// Adds an entry to `tls.deny` on behalf of `who`.
    pub async fn deny(&self, entry: &str, who: &str) -> Result<(), AddEntryError> {
        denied::add_entry(&self.settings.config, &self.settings.cluster, entry, who).await
    }

    /// Forwards a request to the signer, which has no grants and so cannot check the rights of `who` itself.
    pub async fn deny_at_signer(&self, request: &DenyRequest, who: &str) -> anyhow::Result<()> {
        let signer = self.settings.config().renewal.signer.clone();
        let signer = signer.context("tls.renew is off at this proxy")?;
        let entry = request.entry.as_str();
        DenyEntry::parse(entry, &self.settings.cluster)?;
        tracing::info!(target: "audit", %who, action = "deny", entry, %signer, "sending an entry of tls.deny to the signer");
        let stream = self.router.dial_signer(&signer).await?;
        let response = renewal::post(stream, denied::SIGNER_PATH, request).await;
        let (status, body) = response.map_err(|why| anyhow!(why))?;
        if status.is_success() {
            return Ok(());
        }
        match serde_json::from_slice::<ApiError>(&body) {
            Ok(ApiError { error }) => bail!(error.replace(char::is_control, " ")),
            Err(_) => bail!("{signer} responded with {status}"),
        }
    }
}
