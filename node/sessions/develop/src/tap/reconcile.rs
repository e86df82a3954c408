//! Keeps the kernel's rules equal to the plans, and decides when a tap ends.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::agents::{Channel, ChannelPlan, RemoteSession};
use super::earlier::Sweep;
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

pub(super) struct Reconciler<'a> {
    tap: &'a Tap,
    /// That of the tap's listener.
    port: u16,
    gateways: Vec<IpAddr>,
    /// Kept also without a redirected port, because open connections depend on its translation of addresses.
    redirect: Option<Redirect>,
    /// The ports that `redirect` has had.
    used: BTreeSet<u16>,
    /// By channel and intercept. Finished ones remain, so that they do not start again.
    sweeps: BTreeMap<(u64, u64), Sweep>,
}

impl<'a> Reconciler<'a> {
    pub(super) fn new(tap: &'a Tap, port: u16) -> Self {
        Self {
            tap,
            port,
            gateways: sockets::gateways(),
            redirect: None,
            used: BTreeSet::new(),
            sweeps: BTreeMap::new(),
        }
    }

    /// Completes when the tap should end.
    pub(super) async fn maintain(mut self, terminated: &CancellationToken) {
        let (mut was_unused, mut application_ended) = (false, None);
        loop {
            let sockets = PodSockets::read(self.port).await;
            let is_unused = self.renew(&sockets);
            let is_ending = terminated.is_cancelled();
            if is_ending {
                let sockets = sockets.unwrap_or_default();
                if sockets.listening.is_disjoint(&self.used) {
                    self.tap.closing.cancel();
                }
                let has_ended = sockets.open.is_disjoint(&self.used) && !sockets.is_sending;
                application_ended =
                    has_ended.then(|| application_ended.unwrap_or_else(Instant::now));
                // A single look may be from before the redirects ended.
                if self.redirect.is_none()
                    || (is_unused && was_unused)
                    || application_ended.is_some_and(|at: Instant| at.elapsed() >= END_GRACE)
                {
                    return;
                }
            }
            was_unused = is_unused;
            sleep(RENEWAL_PAUSE).await;
            let has_work = is_ending
                || self
                    .tap
                    .routes
                    .now()
                    .values()
                    .any(PortRoutes::has_intercepts);
            tokio::select! {
                biased;
                () = self.tap.channels.changed.notified() => {}
                () = terminated.cancelled(), if !has_work => {}
                () = sleep(RENEWAL_INTERVAL), if has_work => {}
            }
        }
    }

    /// Applies the plans, and reports to their agents. Returns whether the kernel's rules serve nothing.
    fn renew(&mut self, sockets: &io::Result<PodSockets>) -> bool {
        let (plans, none) = (self.tap.channels.newest_first(), PodSockets::default());
        let known = sockets.as_ref().unwrap_or(&none);
        let mut routes = Routes::new();
        let statuses = plans
            .iter()
            .map(|(channel, plan)| self.add(&mut routes, channel, plan));
        let statuses: Vec<_> = statuses.collect();
        let mut load = self.tap.load();
        load.pod_memory_bytes = plans.iter().find_map(|(_, plan)| plan.memory_bytes);
        load.used_ports = routes
            .keys()
            .filter_map(|port| known.inside.get(port))
            .sum();
        *self.tap.last_load.lock() = load;
        let excess = load.excess();
        // Otherwise the tap would answer a probe of the port in place of a dead application.
        let mut ports: BTreeSet<u16> = routes.keys().copied().collect();
        ports.retain(|port| {
            routes[port].has_intercepts() && excess.is_none() && known.listening.contains(port)
        });
        self.tap.routes.replace(routes);
        let redirected = self.redirect_ports(&ports);
        let failure = sockets.as_ref().err().or(redirected.as_ref().err());
        self.update_sweeps(&plans, |port| failure.is_none() && ports.contains(&port));
        for ((channel, plan), mut status) in plans.iter().zip(statuses) {
            let port = plan.port;
            status.earlier = known.direct.get(&port).map_or(0, BTreeSet::len) as u64;
            status.failure = failure.map(ToString::to_string);
            if let Some(excess) = &excess {
                status.problem = Some(format!(
                    "the tap {excess}, and leaves further connections to the application"
                ));
            } else if !known.listening.contains(&port) {
                status.problem = Some(format!("the application does not listen on port {port}"));
            } else if status.earlier > 0 && status.problem.is_none() {
                let mut ids = plan.close_earlier.iter();
                status.problem =
                    ids.find_map(|id| self.sweeps.get(&(channel.number, *id))?.failure());
            }
            channel
                .status
                .send_if_modified(|last| std::mem::replace(last, status.clone()) != status);
        }
        ports.is_empty() && !known.has_clients && load.connections == 0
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
                    self.sweeps.insert(key, Sweep::start(self.port, plan.port));
                }
            }
        }
    }

    fn add(
        &self,
        routes: &mut Routes<RemoteSession>,
        channel: &Arc<Channel>,
        plan: &Plan,
    ) -> Status {
        let mut status = Status::default();
        let session = |index: usize| RemoteSession {
            channel: channel.clone(),
            id: plan.intercepts[index].0,
            query: Arc::new(plan.intercepts[index].1.clone()),
        };
        let of_port = routes
            .entry(plan.port)
            .or_insert_with(|| PortRoutes::new(plan, &self.gateways));
        if !of_port.add(plan, session) {
            status.problem = Some(
                "another --all takes the same requests, through another Service or agent".into(),
            );
        }
        status.intercepts = plan.ids();
        status
    }

    fn redirect_ports(&mut self, ports: &BTreeSet<u16>) -> io::Result<()> {
        self.used.extend(ports.iter().copied());
        match &mut self.redirect {
            Some(redirect) => redirect.set_ports(ports),
            None if ports.is_empty() => Ok(()),
            None => self
                .redirect
                .insert(Redirect::new(self.port)?)
                .set_ports(ports),
        }
    }
}
