//! Lets sticky clients leave a target that has stopped responding.
//!
//! A *sticky* client is always sent to the same agent, chosen by its address, because the target behind that agent
//! holds its session. A client that *leaves* the agent is sent to another one, and loses its session. One slow URL must
//! not cost all clients their sessions, so each client leaves on its own, in one of two cases:
//!
//! - Its request has timed out.
//! - The target has dropped its request, and another target has then answered it.
//!
//! The client returns as soon as the target responds to any request for the site, or after [`ABSENCE_MAX`].
//!
//! [`Attempts`](super::attempts::Attempts) reports the responses and timeouts, and calls [`Stalls::avoided`] before
//! each choice of an agent.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use mesh_io::slots::ApplicationId;
use mesh_proto::name::NodeName;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The time after which a client tries its agent again.
const ABSENCE_MAX: Duration = Duration::from_secs(60);

/// The most entries of each table. Beyond it all are forgotten, which costs each client another timeout.
const ENTRIES_MAX: usize = 16_384;

/// The most agents that one client avoids for a site.
const AVOIDED_MAX: usize = 8;

/// The responses and timeouts of sticky clients at this proxy.
#[derive(Debug, Default)]
pub(super) struct Stalls(Mutex<StallTables>);

#[derive(Debug, Default)]
struct StallTables {
    /// When the target behind each agent last responded to a request for each site.
    last_responses: HashMap<(NodeName, ApplicationId), Instant>,
    /// For each client and site, the agents that the client has left and when, the latest first.
    left: HashMap<(IpAddr, ApplicationId), Vec<(NodeName, Instant)>>,
}

impl Stalls {
    /// Records a response. All clients that have left `agent` for this site return to it, because [`Self::avoided`]
    /// ignores a departure that is older than the last response.
    pub(super) fn responded(&self, agent: &NodeName, site: ApplicationId) {
        let responses = &mut self.0.lock().last_responses;
        if responses.len() >= ENTRIES_MAX {
            responses.clear();
        }
        responses.insert((agent.clone(), site), Instant::now());
    }

    /// Makes `client` avoid `agent` for `site`, and returns `true`. Returns `false` instead if the target has responded
    /// to any request for the site within the `recent` time, because it is then not frozen.
    pub(super) fn leave(
        &self,
        client: IpAddr,
        agent: &NodeName,
        site: ApplicationId,
        recent: Duration,
    ) -> bool {
        let mut tables = self.0.lock();
        if tables.has_responded_within(recent, agent, site) {
            return false;
        }
        if tables.left.len() >= ENTRIES_MAX {
            tables.left.clear();
        }
        let left = tables.left.entry((client, site)).or_default();
        left.retain(|(other, _)| other != agent);
        left.truncate(AVOIDED_MAX - 1);
        left.insert(0, (agent.clone(), Instant::now()));
        debug_assert!(left.len() <= AVOIDED_MAX);
        true
    }

    /// Reverts [`Self::leave`]. Called when the request times out at the next agent too, so the first was not at fault.
    pub(super) fn come_back(&self, client: IpAddr, agent: &NodeName, site: ApplicationId) {
        if let Some(left) = self.0.lock().left.get_mut(&(client, site)) {
            left.retain(|(other, _)| other != agent);
        }
    }

    /// Returns the agents that `client` should not use now, beginning with the one that it has left last.
    pub(super) fn avoided(&self, client: IpAddr, site: ApplicationId) -> Vec<NodeName> {
        let tables = self.0.lock();
        let left = tables.left.get(&(client, site));
        let avoided = left.into_iter().flatten().filter(|(agent, since)| {
            let absence = since.elapsed();
            absence < ABSENCE_MAX && !tables.has_responded_within(absence, agent, site)
        });
        avoided.map(|(agent, _)| agent.clone()).collect()
    }
}

impl StallTables {
    fn has_responded_within(&self, time: Duration, agent: &NodeName, site: ApplicationId) -> bool {
        let last = self.last_responses.get(&(agent.clone(), site));
        last.is_some_and(|last| last.elapsed() <= time)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn tables_are_bounded() {
        let (stalls, client) = (Stalls::default(), Ipv6Addr::LOCALHOST.into());
        let web = ApplicationId::of("web");
        let agent = |number: usize| format!("a{number}").parse::<NodeName>().unwrap();
        for number in 0..=AVOIDED_MAX {
            stalls.leave(client, &agent(number), web, ABSENCE_MAX);
        }
        assert_eq!(stalls.avoided(client, web).len(), AVOIDED_MAX);
        for number in 0..=ENTRIES_MAX {
            let client = Ipv6Addr::from(number as u128).into();
            assert!(stalls.leave(client, &agent(number), web, ABSENCE_MAX));
            stalls.responded(&agent(number), web);
        }
        let tables = stalls.0.lock();
        assert!(tables.left.len().max(tables.last_responses.len()) <= ENTRIES_MAX);
    }
}
