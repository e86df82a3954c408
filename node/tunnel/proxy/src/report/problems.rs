//! The problems of a proxy, and of its mesh as far as it knows.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_api::admin_api::{Problem, ProblemKind};
use mesh_api::expiry::{Lifetime, future_warning};
use mesh_link::observe::problems::{
    dropped_log_lines, expiring_certificates, listed, slow_readers,
};
use mesh_proto::Generation;
use mesh_proto::membership::KnownMember;
use mesh_proto::name::{AgentName, Group, NodeName};
use mesh_proto::wire::MemberState;

use super::ProxyReporter;
use super::agents::EXPIRED_REMEDY;
use super::sites::faults::{self, SiteFaults};
use crate::context::lifecycle::Phase;
use crate::context::member_state::{highest_generations, is_active, state_name};
use crate::directory::absent::DisconnectCause;
use crate::peers::denials;

/// How long the attempt of an expired agent is a problem. An agent that cannot start tries only once.
const EXPIRED_ATTEMPT_AGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// How long the signer may be away, as for a reboot of its host.
const SIGNER_ABSENCE_MAX: Duration = Duration::from_secs(120);

/// The part of a proxy's profile that matters for rollouts.
#[derive(Debug, Clone, Copy)]
struct Rollout<'a> {
    name: &'a NodeName,
    group: &'a Group,
    generation: Generation,
    /// Whether it is about to leave.
    drains: bool,
}

impl ProxyReporter {
    /// All problems, the worst first.
    pub fn problems(&self) -> Vec<Problem> {
        self.problems_among(&self.membership.members(), &self.missing_agents())
    }

    /// The expected agents that are connected to no proxy. Empty while this proxy joins, because it does not know
    /// the agents of its peers yet.
    pub(super) fn missing_agents(&self) -> Vec<NodeName> {
        match self.lifecycle.phase() {
            Phase::Joining => Vec::new(),
            Phase::Serving | Phase::Notice | Phase::Draining => self.directory.missing_agents(),
        }
    }

    fn future_certificate(&self, now: i64) -> Option<Problem> {
        Some(Problem::new(
            ProblemKind::FutureCertificate,
            future_warning(&self.settings.config().common.credentials, now)?,
            "correct the clocks of this host and the signer; then run `mesh setup renew` if the CA key is on this host, \
             or give the proxy a new certificate, or wait for its next renewal",
        ))
    }

    /// Like [`Self::problems`], for these members and missing agents.
    pub(super) fn problems_among(
        &self,
        members: &[KnownMember],
        missing: &[NodeName],
    ) -> Vec<Problem> {
        let now = self.env.clock.unix_time();
        let mut problems = Vec::new();
        let is_superseded = self.membership.start().is_superseded();
        problems.extend(self.superseded());
        problems.extend(self.snapshots.problems());
        problems.extend(self.settings.default_access.problem());
        problems.extend(self.settings.denials.problems());
        problems.extend(self.settings.last_reload.problems());
        problems.extend(denials::problem(&self.links));
        problems.extend(self.comparison.access_problem(|peer| {
            self.lifecycle.phase().is_leaving()
                || self.membership.state(peer) == Some(MemberState::Draining)
        }));
        problems.extend(Option::clone(&self.state_problem.now()));
        // Peers do not stay connected to a superseded proxy.
        if !is_superseded {
            problems.extend(self.peer_problems(members));
            problems.extend(self.snapshots.lost_followers(&self.membership));
        }
        problems.extend(missing_agents_problem(missing));
        problems.extend(self.missing_signer(now));
        let faults = faults::find(&self.sites.now(), &self.ports.now());
        problems.extend(faults.iter().map(SiteFaults::problem));
        problems.extend(self.health_checks_problem());
        problems.extend(slow_readers(&self.router.opener.budget));
        problems.extend(dropped_log_lines());
        problems.extend(self.certificates.problems());
        problems.extend(self.future_certificate(now));
        problems.extend(expiring_certificates(
            &self.env.node_metrics.certificate_lifetimes(),
            now,
        ));
        problems.extend(agent_certificates_problem(
            &self.directory.connections.expiring_certificates(now),
            now,
        ));
        problems.extend(self.expired_agents());
        if !is_superseded {
            let config = self.settings.config();
            let own = Rollout {
                name: &self.settings.name,
                group: &config.group,
                generation: config.generation,
                drains: self.lifecycle.phase().is_leaving(),
            };
            let others = members.iter().filter(|known| is_active(known.state));
            let others = others.map(|known| Rollout {
                name: &known.profile.name,
                group: &known.profile.group,
                generation: known.profile.generation,
                drains: known.profile.draining,
            });
            let mut proxies: Vec<_> = others.chain([own]).collect();
            proxies.sort_by_key(|proxy| proxy.name);
            problems.extend(generation_problems(&proxies));
        }
        problems.extend(self.failed_over_agents());
        problems.extend(Option::clone(&self.imbalance.now()));
        if let Some(tunnels) = &self.tunnels {
            problems.extend(tunnels.problems());
        }
        problems.extend(self.clone_problems());
        problems
    }

    /// A cluster need not have a signer, so only one in the list of offline agents is missing.
    fn missing_signer(&self, now: i64) -> Option<Problem> {
        let signer = self.settings.config().renewal.signer.clone()?;
        let end = self.directory.absent.last_disconnect(&signer)?;
        let absence = end.age(now).min(self.lifecycle.started.elapsed());
        // Each start of an expired signer makes a new record.
        let may_return = absence < SIGNER_ABSENCE_MAX && end.cause != DisconnectCause::Expired;
        if may_return || self.directory.is_connected(&(&signer).into()) {
            return None;
        }
        Some(Problem::new(
            ProblemKind::SignerMissing,
            format!(
                "the signer (agent {signer}) is connected to no proxy, so no certificate is renewed or enrolled"
            ),
            format!(
                "start `mesh certs serve` on its host, and read its log (`journalctl --unit mesh-signer`); \
                 if you have retired it, run `mesh agents forget {signer}` with a login, or on each proxy"
            ),
        ))
    }

    fn failed_over_agents(&self) -> Option<Problem> {
        let connections = self.directory.connections.all();
        let mut agents: Vec<&AgentName> = connections
            .iter()
            .filter(|connection| connection.has_failed_over() && !connection.is_leaving())
            .map(|connection| &connection.agent)
            .collect();
        agents.dedup();
        Some(Problem::new(
            ProblemKind::FailedOver,
            format!(
                "agents have failed over from another zone: {}",
                listed(&agents)?
            ),
            "check the proxies near them, which `mesh status` on an agent names; the agents return by themselves, unless rebalancing is off",
        ))
    }

    fn expired_agents(&self) -> Option<Problem> {
        let mut agents = self
            .directory
            .absent
            .recently_expired(EXPIRED_ATTEMPT_AGE_MAX);
        agents.retain(|agent| !self.directory.is_connected(&agent.into()));
        Some(Problem::new(
            ProblemKind::AgentCertificates,
            format!(
                "agents with an expired certificate have tried to connect: {}",
                listed(&agents)?
            ),
            format!("{EXPIRED_REMEDY}, or remove the entry with `mesh agents forget`"),
        ))
    }

    fn superseded(&self) -> Option<Problem> {
        let start = self.membership.start();
        let later = start.superseded_by?;
        Some(Problem::new(
            ProblemKind::Superseded,
            format!(
                "peers report a later start of {}, with epoch {later} (this one: {}): this proxy takes no part in the mesh",
                self.settings.name, start.epoch
            ),
            if start.waits_for().is_some() {
                "if another proxy runs under this name, give each its own name, certificate and proxy.state_dir; \
                 if that start has ended, this proxy replaces it within a minute"
            } else {
                "give each proxy its own name, certificate and proxy.state_dir, and restart"
            },
        ))
    }

    fn peer_problems(&self, members: &[KnownMember]) -> Vec<Problem> {
        let mut problems = Vec::new();
        let mut problem = |what: String, remedy: &str| {
            problems.push(Problem::new(ProblemKind::Peers, what, remedy));
        };
        if self.links.all().is_empty() && !self.settings.config().peers.is_empty() {
            let failure = self.links.failures().into_iter().next();
            let why = failure.map_or_else(String::new, |(at, failure)| {
                format!(" (last, {at}: {})", failure.what)
            });
            problem(
                format!("no peer is connected, and proxy.peers names some{why}"),
                "check that they run, and that UDP or TCP reaches them both ways; `mesh peers` has more",
            );
        }
        for known in members {
            let peer = &known.profile.name;
            match known.state {
                MemberState::Down => problem(
                    format!("the proxy {peer} is down"),
                    "start it again, or ignore this: the entry is removed after ten minutes",
                ),
                MemberState::Suspect | MemberState::Alive | MemberState::Draining
                    if self.links.best(peer).is_none() =>
                {
                    let failure = self.links.failure(peer.as_str());
                    let why =
                        failure.map_or_else(String::new, |failure| format!(": {}", failure.what));
                    problem(
                        format!(
                            "the proxy {peer} is {} for others, and not connected to this one{why}",
                            state_name(known.state)
                        ),
                        "check that UDP or TCP passes between the two both ways, and what each advertises (quic.advertise, quic.peer_advertise)",
                    );
                }
                MemberState::Suspect
                | MemberState::Alive
                | MemberState::Draining
                | MemberState::Left
                | MemberState::Other(_) => {}
            }
        }
        problems
    }

    /// The agents of this proxy that have had more than one process for a while, here or at peers.
    fn clone_problems(&self) -> Vec<Problem> {
        let problem = |agent: AgentName| {
            let processes = self.directory.processes(&agent, &self.links);
            let (count, addresses) = (processes.len(), listed(&processes)?);
            (count > 1).then(|| Problem::new(
                ProblemKind::AgentsCloned,
                format!("{count} live processes have the identity of the agent {agent}, at {addresses}"),
                "two machines share one identity, or a former process still runs: issue each its own certificate, or stop one",
            ))
        };
        let agents = self.directory.clones.agents();
        agents.into_iter().filter_map(problem).collect()
    }
}

fn missing_agents_problem(missing: &[NodeName]) -> Option<Problem> {
    let names = listed(missing)?;
    let what = match missing.len() {
        1 => format!("an expected agent is connected to no proxy: {names}"),
        count => format!("{count} expected agents are connected to no proxy: {names}"),
    };
    Some(Problem::new(
        ProblemKind::AgentsMissing,
        what,
        "check that they run, and read their logs; `mesh agents` shows when and why they were lost; \
         remove the names of former agents from proxy.expected_agents_file",
    ))
}

/// `now` is in Unix seconds.
fn agent_certificates_problem(
    lifetimes: &BTreeMap<NodeName, Lifetime>,
    now: i64,
) -> Option<Problem> {
    let mut near: Vec<(i64, String)> = lifetimes
        .iter()
        .filter_map(|(agent, lifetime)| {
            let expires = lifetime.warning(now)?;
            Some((lifetime.not_after, format!("{agent} {expires}")))
        })
        .collect();
    near.sort();
    let texts: Vec<&str> = near.iter().map(|(_, text)| text.as_str()).collect();
    let texts = listed(&texts)?;
    let what = match near.len() {
        1 => format!("the certificate of a connected agent ends soon: {texts}"),
        count => format!("the certificates of {count} connected agents end soon: {texts}"),
    };
    Some(Problem::new(
        ProblemKind::AgentCertificates,
        what,
        "check the signer, if the cluster has one, or issue them again and replace the files of the agents, \
         which then use the new ones at once; an agent that cannot save its renewed certificate reports the one in \
         its files: move them to a directory that it can write to; `mesh agents` lists when each expires",
    ))
}

/// Reports generations below the highest of their group, because agents leave those proxies.
fn generation_problems(proxies: &[Rollout<'_>]) -> Vec<Problem> {
    let highest = highest_generations(proxies.iter().map(|proxy| (proxy.group, proxy.generation)));
    let group_problem = |(group, highest): (&Group, Generation)| {
        let is_left = |proxy: &&Rollout<'_>| {
            proxy.group == group && proxy.generation < highest && !proxy.drains
        };
        let left = proxies.iter().filter(is_left);
        let left: Vec<String> = left
            .map(|proxy| format!("{} ({})", proxy.name, proxy.generation.0))
            .collect();
        listed(&left).map(|left| Problem::new(
            ProblemKind::Generation,
            format!(
                "agents leave proxies of the group {group} whose generation is below its highest, {}: {left}",
                highest.0
            ),
            "finish the rollout: set the same proxy.generation on all proxies of the group, and restart those that differ",
        ))
    };
    highest.into_iter().filter_map(group_problem).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    const DAY: i64 = 24 * 3600;

    #[test]
    fn agents_are_named_whose_certificates_end_first() {
        let now = 1_800_000_000;
        let ends = |days: &[i64]| -> BTreeMap<NodeName, Lifetime> {
            let until = |not_after| Lifetime {
                not_before: None,
                not_after,
            };
            let numbered = days.iter().enumerate();
            numbered
                .map(|(number, days)| {
                    (
                        format!("a{number}").parse().unwrap(),
                        until(now + days * DAY),
                    )
                })
                .collect()
        };
        assert_eq!(agent_certificates_problem(&ends(&[14, 90]), now), None);
        let one = agent_certificates_problem(&ends(&[90, 2]), now).unwrap();
        assert_eq!(
            one.what,
            "the certificate of a connected agent ends soon: a1 expires in 2 days, at 2027-01-17T08:00:00Z"
        );
        let days: Vec<i64> = (-3..9).rev().collect();
        let many = agent_certificates_problem(&ends(&days), now).unwrap().what;
        assert!(
            many.starts_with("the certificates of 12 connected agents end soon: a11 expired at 2027-01-12T08:00:00Z, a10 expired at")
                && many.ends_with(" and 2 more"),
            "{many}"
        );
    }

    #[test]
    fn proxies_that_agents_leave_are_named_by_group() {
        let names: Vec<NodeName> = ["p1", "p2", "p3", "p4"]
            .map(|name| name.parse().unwrap())
            .into();
        let (blue, green): (Group, Group) = ("blue".parse().unwrap(), "green".parse().unwrap());
        let proxy = |number: usize, group, generation, drains| Rollout {
            name: &names[number],
            group,
            generation: Generation(generation),
            drains,
        };
        let messages = |proxies: &[Rollout<'_>]| -> Vec<String> {
            let problems = generation_problems(proxies).into_iter();
            problems.map(|problem| problem.what).collect()
        };
        let (one, same) = (proxy(0, &blue, 3, false), proxy(1, &blue, 3, false));
        // Each group has its own generations, and a draining proxy is not reported.
        let (other, drains) = (proxy(2, &green, 1, false), proxy(3, &blue, 1, true));
        assert_eq!(messages(&[one, same, other, drains]), Vec::<String>::new());
        let old = proxy(3, &blue, 2, false);
        assert_eq!(
            messages(&[one, same, other, old]),
            [
                "agents leave proxies of the group blue whose generation is below its highest, 3: p4 (2)"
            ]
        );
    }
}
