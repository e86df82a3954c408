//! Keeps the kernel's rules equal to the plans of the agents, and decides when a tap ends.
//!
//! The kernel redirects a port to the tap only for [`PORT_TIMEOUT`], so that a tap that hangs loses its clients to the
//! application. The [`Reconciler`] therefore works in rounds. Each round reads the pod's sockets, *renews* the
//! redirects, and advances two state machines: [`Phase`] for the pod, and [`RuleUsage`] for the kernel's rules.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::agents::{Channel, ChannelPlan, RemoteSession};
use super::earlier::Sweep;
use super::load::Load;
use super::plan::{Plan, Status};
use super::process::Tap;
use super::redirect::{PORT_TIMEOUT, Redirect};
use super::routes::{PortRoutes, Routes};
use super::sockets::{self, PodSockets};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(PORT_TIMEOUT.as_secs() / 3);

/// The least time between two renewals, each of which reads all sockets of the pod.
const RENEWAL_PAUSE: Duration = Duration::from_millis(20);

/// How long the tap of an ending pod remains after the application has closed its sockets, and clients have all bytes.
const END_GRACE: Duration = Duration::from_secs(2);

/// How far the pod has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The tap has received no signal to terminate, and keeps running even without work.
    Running,
    /// The application still has sockets at the redirected ports, or a client has not received all bytes.
    Terminating,
    /// Neither was the case in any round `since` then. The tap ends after [`END_GRACE`].
    ApplicationEnded { since: Instant },
}

impl Phase {
    /// Returns the phase after a round of a tap that has received the signal to terminate.
    fn after_termination(self, has_application_ended: bool, now: Instant) -> Self {
        match self {
            _ if !has_application_ended => Self::Terminating,
            Self::Running | Self::Terminating => Self::ApplicationEnded { since: now },
            Self::ApplicationEnded { .. } => self,
        }
    }

    fn ends_tap(self, rules: RuleUsage, now: Instant) -> bool {
        let can_remove_rules = matches!(rules, RuleUsage::Absent | RuleUsage::Unused);
        match self {
            Self::Running => false,
            Self::Terminating => can_remove_rules,
            Self::ApplicationEnded { since } => can_remove_rules || now - since >= END_GRACE,
        }
    }
}

/// Whether anything depends on the kernel's rules, which disappear with the tap.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RuleUsage {
    /// The tap has created no rules.
    Absent,
    /// A port is redirected, or a client is connected through the rules.
    InUse,
    /// The last round has found no use. It read the sockets before it ended the redirects, so it may have missed a
    /// client.
    ProbablyUnused,
    /// Two rounds in a row have found no use.
    Unused,
}

impl RuleUsage {
    /// Returns the usage after a round of a tap that has rules.
    fn after_round(self, is_in_use: bool) -> Self {
        match self {
            _ if is_in_use => Self::InUse,
            Self::Absent | Self::InUse => Self::ProbablyUnused,
            Self::ProbablyUnused | Self::Unused => Self::Unused,
        }
    }
}

/// The only writer of a tap's routes and of its rules in the kernel. A tap has one, and ends when
/// [`Self::maintain`] returns.
pub(super) struct Reconciler<'a> {
    tap: &'a Tap,
    /// The port on which the tap accepts redirected connections.
    tap_port: u16,
    gateways: Vec<IpAddr>,
    /// The kernel's rules, from the first redirect on. They are kept also without a redirected port, because open
    /// connections depend on their translation of addresses.
    redirect: Option<Redirect>,
    rule_usage: RuleUsage,
    /// All ports of the application that the tap has ever tried to redirect.
    application_ports: BTreeSet<u16>,
    /// By the number of the channel and the id of the intercept. Finished sweeps remain, so that they do not start
    /// again.
    sweeps: BTreeMap<(u64, u64), Sweep>,
}

impl<'a> Reconciler<'a> {
    pub(super) fn new(tap: &'a Tap, tap_port: u16) -> Self {
        Self {
            tap,
            tap_port,
            gateways: sockets::gateways(),
            redirect: None,
            rule_usage: RuleUsage::Absent,
            application_ports: BTreeSet::new(),
            sweeps: BTreeMap::new(),
        }
    }

    /// Runs rounds, and completes when the tap should end. That is never before `terminated` is cancelled.
    pub(super) async fn maintain(mut self, terminated: &CancellationToken) {
        let mut phase = Phase::Running;
        loop {
            // If the sockets cannot be read, the round continues as if the pod had none.
            let (sockets, read_error) = match PodSockets::read(self.tap_port).await {
                Ok(sockets) => (sockets, None),
                Err(error) => (PodSockets::default(), Some(error)),
            };
            self.renew(&sockets, read_error);

            if terminated.is_cancelled() {
                if sockets.listening.is_disjoint(&self.application_ports) {
                    self.tap.closing.cancel();
                }
                let has_application_ended =
                    sockets.open.is_disjoint(&self.application_ports) && !sockets.is_sending;
                phase = phase.after_termination(has_application_ended, Instant::now());
            }
            if phase.ends_tap(self.rule_usage, Instant::now()) {
                return;
            }
            self.wait_for_next_round(phase, terminated).await;
        }
    }

    /// A running tap without intercepts has nothing to renew, so it waits without a timer.
    async fn wait_for_next_round(&self, phase: Phase, terminated: &CancellationToken) {
        sleep(RENEWAL_PAUSE).await;
        let has_intercepts = || {
            let routes = self.tap.routes.now();
            routes.values().any(PortRoutes::has_intercepts)
        };
        let needs_timer = phase != Phase::Running || has_intercepts();
        tokio::select! {
            biased;
            () = self.tap.channels.changed.notified() => {}
            () = terminated.cancelled(), if !needs_timer => {}
            () = sleep(RENEWAL_INTERVAL), if needs_timer => {}
        }
    }

    /// Applies the current plans, and reports the result to their agents.
    fn renew(&mut self, sockets: &PodSockets, read_error: Option<io::Error>) {
        let plans = self.tap.channels.newest_first();
        let (routes, statuses) = self.build_routes(&plans);
        let load = self.update_load(&plans, &routes, sockets);
        let ports = ports_to_redirect(&routes, &load, sockets);

        // The routes are first, so that each redirected connection finds one.
        self.tap.routes.replace(routes);
        let redirect_error = self.redirect_ports(&ports).err();
        let failure = read_error.or(redirect_error);
        self.update_sweeps(&plans, |port| failure.is_none() && ports.contains(&port));

        for ((channel, plan), mut status) in plans.iter().zip(statuses) {
            status.failure = failure.as_ref().map(ToString::to_string);
            self.report(channel, plan, status, &load, sockets);
        }

        if self.redirect.is_some() {
            let is_in_use = !ports.is_empty() || sockets.has_clients || load.connections > 0;
            self.rule_usage = self.rule_usage.after_round(is_in_use);
        }
    }

    /// Joins the plans into one table. Also returns the status of each plan, with its conflict if it has one.
    fn build_routes(&self, plans: &[ChannelPlan]) -> (Routes<RemoteSession>, Vec<Status>) {
        let mut routes = Routes::new();
        let mut statuses = Vec::with_capacity(plans.len());
        for (channel, plan) in plans {
            let session = |index: usize| RemoteSession {
                channel: channel.clone(),
                id: plan.intercepts[index].0,
                query: Arc::new(plan.intercepts[index].1.clone()),
            };
            let of_port = routes
                .entry(plan.port)
                .or_insert_with(|| PortRoutes::new(plan, &self.gateways));
            let has_conflict = !of_port.add(plan, session);
            statuses.push(Status {
                intercepts: plan.ids(),
                problem: has_conflict.then(|| {
                    "another --all takes the same requests, through another Service or agent".into()
                }),
                ..Status::default()
            });
        }
        (routes, statuses)
    }

    /// Measures the tap's load, and stores it for the checks of new connections until the next round.
    fn update_load(
        &self,
        plans: &[ChannelPlan],
        routes: &Routes<RemoteSession>,
        sockets: &PodSockets,
    ) -> Load {
        let mut load = self.tap.load();
        load.pod_memory_bytes = plans.iter().find_map(|(_, plan)| plan.memory_bytes);
        load.used_ports = routes
            .keys()
            .filter_map(|port| sockets.inside.get(port))
            .sum();
        *self.tap.last_load.lock() = load;
        load
    }

    /// Redirects exactly `ports`. The first port creates the kernel's rules.
    fn redirect_ports(&mut self, ports: &BTreeSet<u16>) -> io::Result<()> {
        self.application_ports.extend(ports.iter().copied());
        match &mut self.redirect {
            Some(redirect) => redirect.set_ports(ports),
            None if ports.is_empty() => Ok(()),
            None => self
                .redirect
                .insert(Redirect::new(self.tap_port)?)
                .set_ports(ports),
        }
    }

    /// A sweep runs only while its port is redirected, because clients would otherwise miss the tap again.
    fn update_sweeps(&mut self, plans: &[ChannelPlan], is_redirected: impl Fn(u16) -> bool) {
        let mut previous = std::mem::take(&mut self.sweeps);
        for (channel, plan) in plans {
            for id in &plan.close_earlier {
                let key = (channel.number, *id);
                if let Some(mut sweep) = previous.remove(&key) {
                    if !is_redirected(plan.port) {
                        sweep.stop();
                    }
                    self.sweeps.insert(key, sweep);
                } else if is_redirected(plan.port) {
                    self.sweeps
                        .insert(key, Sweep::start(self.tap_port, plan.port));
                }
            }
        }
    }

    /// Completes the status of `plan`, and sends it to the agent if it has changed.
    ///
    /// A status has room for one problem. The first of these applies: too much load, a port without a listener, the
    /// conflict that `status` already has, and a failed sweep.
    fn report(
        &self,
        channel: &Channel,
        plan: &Plan,
        mut status: Status,
        load: &Load,
        sockets: &PodSockets,
    ) {
        let port = plan.port;
        status.earlier = sockets.direct.get(&port).map_or(0, BTreeSet::len) as u64;
        if let Some(excess) = load.excess() {
            status.problem = Some(format!(
                "the tap {excess}, and leaves further connections to the application"
            ));
        } else if !sockets.listening.contains(&port) {
            status.problem = Some(format!("the application does not listen on port {port}"));
        } else if status.earlier > 0 && status.problem.is_none() {
            let mut ids = plan.close_earlier.iter();
            status.problem = ids.find_map(|id| self.sweeps.get(&(channel.number, *id))?.failure());
        }
        channel
            .status
            .send_if_modified(|last| std::mem::replace(last, status.clone()) != status);
    }
}

/// Returns the ports that have an intercept, or none if the tap has too much load.
///
/// The application must listen on a port. Otherwise the tap would answer a probe in place of a dead application.
fn ports_to_redirect(
    routes: &Routes<RemoteSession>,
    load: &Load,
    sockets: &PodSockets,
) -> BTreeSet<u16> {
    if load.excess().is_some() {
        return BTreeSet::new();
    }
    routes
        .iter()
        .filter(|(port, of_port)| of_port.has_intercepts() && sockets.listening.contains(port))
        .map(|(port, _)| *port)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_terminating_tap_ends_after_two_rounds_without_use() {
        let now = Instant::now();
        let mut rules = RuleUsage::Absent;
        assert!(Phase::Terminating.ends_tap(rules, now));
        for (is_in_use, ends) in [
            (true, false),
            (false, false),
            (true, false),
            (false, false),
            (false, true),
        ] {
            rules = rules.after_round(is_in_use);
            assert_eq!(Phase::Terminating.ends_tap(rules, now), ends);
            assert!(!Phase::Running.ends_tap(rules, now));
        }
    }

    #[test]
    fn the_grace_starts_again_if_the_application_returns() {
        let start = Instant::now();
        let late = start + END_GRACE;
        let ended = Phase::Running.after_termination(true, start);
        assert!(!ended.ends_tap(RuleUsage::InUse, start));

        let still_ended = ended.after_termination(true, late);
        assert!(still_ended.ends_tap(RuleUsage::InUse, late));

        let returned = ended.after_termination(false, start);
        let ended_again = returned.after_termination(true, late);
        assert!(!ended_again.ends_tap(RuleUsage::InUse, late));
    }
}
