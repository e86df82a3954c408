//! Builds the `Members` frames, from which an agent learns to which proxies it can connect.
//!
//! A *member* is a proxy of the mesh. The agent receives all members with the proxy's hello (`hello.rs`). Afterwards,
//! the event loop in `registered.rs` sends the members that have changed. Each entry expires at the agent, so the loop
//! also sends all of them at intervals, which is called a *refresh*.
//!
//! The same frame carries the proxy's other information for the agent: settings, the fingerprint of its certificate,
//! the status of its deny list, the URLs for `mesh share`, and the addresses of other processes with the agent's identity.

use mesh_link::connect::Fingerprint;
use mesh_link::quic::Connection;
use mesh_proto::name::AgentName;
use mesh_proto::wire::denials::DenialStatus;
use mesh_proto::wire::{Member, Members};

use super::{AgentServer, ControlStream};
use crate::context::spread::spread_ms;

impl AgentServer {
    /// Returns the changed members, or all for a refresh, and records them as sent.
    pub(super) fn next_members(
        &self,
        quic: &Connection,
        agent: &AgentName,
        control: &mut ControlStream,
        is_refresh: bool,
    ) -> Members {
        let all = self.membership.view();
        let updates = if is_refresh {
            all.clone()
        } else {
            changed_members(&control.sent_members, &all)
        };
        control.sent_members = all;
        control.sent_certificate = self.settings.fingerprint();

        let mut members = self.members(
            quic,
            updates,
            control.share.as_ref(),
            control.sent_certificate,
        );
        if is_refresh {
            members = self.with_round_trips(members, &control.sent_members);
        }
        control.sent_wait = members.certificate_wait();
        control.sent_denials = self.denial_status(agent);
        members = members.with_denial_status(control.sent_denials);
        match &control.cloned {
            Some(cloned) => members.with_clones(&cloned.addresses),
            None => members,
        }
    }

    /// Returns the status of the deny list for an agent.
    pub(super) fn denial_status(&self, agent: &AgentName) -> DenialStatus {
        let scope = self.settings.denial_scope(agent);
        self.settings.denials.status_for(scope)
    }

    /// Adds the round trips from this proxy to its peers, which help an agent to choose proxies. Adds none if this
    /// proxy is the only one of `all`, because the agent then has no choice.
    pub(super) fn with_round_trips(&self, members: Members, all: &[Member]) -> Members {
        if all.len() > 1 {
            members.with_round_trips(&self.router.finder.links.round_trips())
        } else {
            members
        }
    }

    /// Builds the frame for `members`, with the settings that agents receive beside them. `share` is the agent's name
    /// if `mesh share` runs it, and `certificate` is the current one of this proxy.
    pub(super) fn members(
        &self,
        quic: &Connection,
        mut members: Vec<Member>,
        share: Option<&AgentName>,
        certificate: Fingerprint,
    ) -> Members {
        let config = self.settings.config();
        let agents = self.env.metrics.agent_count();
        let share = share.and_then(AgentName::node);
        let (urls, wait) = share
            .map(|agent| self.share_urls(&agent))
            .unwrap_or_default();

        let slowness = u64::from(slowness(quic));
        for member in &mut members {
            member.ttl_ms *= slowness;
        }

        let members = Members {
            members,
            agent_connection_count: config.agent_connection_count,
            // Even if all agents of this proxy move to one other proxy, it receives at most this rate.
            reconnect_spread_ms: spread_ms(agents, config.reconnects_per_second),
            ext: Vec::new(),
        };
        let members = members
            .with_share_urls(&urls)
            .with_certificate_wait(wait)
            .with_rebalancing(self.settings.config().agent_rebalance);
        members.with_certificate(certificate)
    }
}

/// Returns the factor by which the refresh interval and the lifetime of entries are stretched for a connection.
///
/// An agent on a metered link can request *slow timers*: a longer keepalive interval and idle timeout. Refreshes would
/// then be most of its traffic.
pub(super) fn slowness(quic: &Connection) -> u32 {
    if quic.granted_timers().is_some() {
        10
    } else {
        1
    }
}

/// Returns the members of `all` that are missing in `sent_members` or differ from their entry there.
///
/// Both lists are ordered by name. The search is binary, because this runs for each agent after each change.
fn changed_members(sent_members: &[Member], all: &[Member]) -> Vec<Member> {
    let is_sent = |member: &&Member| {
        let at = sent_members.binary_search_by(|sent| sent.name.cmp(&member.name));
        at.is_ok_and(|at| sent_members[at] == **member)
    };
    let updates = all.iter().filter(|member| !is_sent(member));
    updates.cloned().collect()
}
