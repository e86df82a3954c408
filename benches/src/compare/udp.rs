//! UDP through the tunnels that forward it, and without a tunnel.

use std::time::Duration;

use anyhow::Context as _;

use super::CompareArgs;
use super::phases::{Bench, lossy_link};
use crate::link::tun::TunLink;
use crate::link::udp::UdpLink;
use crate::loads::over_link::between;
use crate::loads::{idle, udp};
use crate::service::MESSAGE_BYTES;
use crate::subjects::node::Node;
use crate::subjects::rathole::RATHOLE;
use crate::subjects::{Running, Subject};

/// The names of the loads in the report.
pub(crate) const LOSS_LOAD: &str = "udp loss";
pub(crate) const IDLE_LOAD: &str = "udp idle";

/// The bytes of a packet and the number of flows, for each measurement of the rate.
pub(crate) const RATES: [(usize, u64); 4] = [(64, 1), (64, 8), (1_200, 1), (1_200, 8)];

/// The name of the control, whose packets go directly to the service.
const NO_TUNNEL: &str = "no tunnel";

const IDLE_FLOWS: usize = 2_000;

const LOSS: f64 = 0.01;

/// 500 packets per second.
const PERIOD: Duration = Duration::from_millis(2);

/// The name of a measurement of the rate in the report.
pub(crate) fn rate_load(bytes: usize, flows: u64) -> String {
    format!("udp {bytes} B, {flows}")
}

impl Bench {
    pub(super) async fn udp(&mut self, args: &CompareArgs) -> anyhow::Result<()> {
        let all = tunnels(args, |node| node);
        let mut running = Vec::new();
        for subject in &all {
            // A build without UDP does not start.
            match self.start_udp(&**subject).await {
                Ok(started) => running.push((subject.name(), started)),
                Err(error) => self.report.failed(&error.context("udp")),
            }
        }
        let names: Vec<&str> = running.iter().map(|(name, _)| *name).collect();
        let is_supported = |subject: &dyn Subject| names.contains(&subject.name());
        self.udp_rates(args, running).await?;

        let control = args.wants_subject(NO_TUNNEL).then_some(None);
        let supported = all.iter().filter(|subject| is_supported(&***subject));
        for subject in control.into_iter().chain(supported.map(|it| Some(&**it))) {
            let name = subject.map_or(NO_TUNNEL, |subject| subject.name());
            match self.udp_loss(subject).await {
                Ok(values) => self.report.add(0, name, LOSS_LOAD, &values),
                Err(error) => self.report.abort(name, LOSS_LOAD, error),
            }
        }

        let mut idle = tunnels(args, |node| node.shards(1).streams_max(IDLE_FLOWS * 2));
        idle.retain(|subject| is_supported(&**subject));
        for subject in idle {
            match self.udp_idle(&*subject).await {
                Ok(values) => self.report.add(0, subject.name(), IDLE_LOAD, &values),
                Err(error) => self.report.abort(subject.name(), IDLE_LOAD, error),
            }
        }
        Ok(())
    }

    async fn start_udp(&self, subject: &dyn Subject) -> anyhow::Result<Running> {
        Running::start(subject, &self.loopback().udp(&self.service)?).await
    }

    async fn udp_rates(
        &mut self,
        args: &CompareArgs,
        tunnels: Vec<(&str, Running)>,
    ) -> anyhow::Result<()> {
        let mut entries = Vec::new();
        if args.wants_subject(NO_TUNNEL) {
            entries.push((NO_TUNNEL, self.loopback().udp(&self.service)?.target));
        }
        entries.extend(tunnels.iter().map(|(name, it)| (*name, it.entry())));
        if entries.is_empty() {
            return Ok(());
        }
        let (warm_up, time) = (self.times.warm_up, self.times.bulk);
        for round in 0..args.rounds.unwrap_or(self.times.rounds) {
            for (bytes, flows) in RATES {
                let load = rate_load(bytes, flows);
                for (name, entry) in &entries {
                    if self.report.is_aborted(name, &load) {
                        continue;
                    }
                    match udp::rate(*entry, flows, bytes, warm_up, time).await {
                        Ok(rate) => {
                            let values = [
                                ("per_s", rate.answers_per_s),
                                ("unanswered_percent", rate.unanswered_percent),
                            ];
                            self.report.add(round, name, &load, &values);
                        }
                        Err(error) => self.report.abort(name, &load, error),
                    }
                }
            }
            entries.rotate_left(1);
            self.report.rounds = self.report.rounds.max(round + 1);
        }
        Ok(())
    }

    /// Measures a tunnel over a link with packet loss, or only the link.
    async fn udp_loss(
        &self,
        subject: Option<&dyn Subject>,
    ) -> anyhow::Result<[(&'static str, f64); 3]> {
        let link = lossy_link(LOSS);
        // Declared in this order, so that the links are dropped after the processes that use them.
        let (tun_link, udp_link, running);
        let entry = match subject {
            None => {
                udp_link = UdpLink::new(link, self.loopback().udp(&self.service)?.target)?;
                udp_link.addr()
            }
            Some(subject) => {
                let place = if TunLink::is_possible() {
                    tun_link = TunLink::new(link, "bbr")?;
                    between(&tun_link, &self.service)?
                } else {
                    (subject.name() != RATHOLE)
                        .then(|| self.loopback().over(link))
                        .context("a link for TCP needs network namespaces: run it as root")?
                };
                running = Running::start(subject, &place.udp(&self.service)?).await?;
                running.entry()
            }
        };
        let flow = udp::Flow::open(entry, MESSAGE_BYTES).await?;
        let (warm_up, time) = (self.times.link_warm_up, self.times.udp_loss);
        let trips = flow.paced(PERIOD, warm_up, time).await?;
        Ok([
            ("p50_ms", trips.answered.micros(0.5) / 1e3),
            ("p99_ms", trips.answered.micros(0.99) / 1e3),
            ("unanswered_percent", trips.unanswered_percent),
        ])
    }

    async fn udp_idle(&self, subject: &dyn Subject) -> anyhow::Result<[(&'static str, f64); 2]> {
        let running = self.start_udp(subject).await?;
        let [near, far] = idle::flow_memory(running.entry(), running.pids(), IDLE_FLOWS).await?;
        Ok([("near_kib", near / 1024.0), ("far_kib", far / 1024.0)])
    }
}

/// The selected ones of the builds of `node`, with packets of 1500 bytes, and of rathole.
fn tunnels(args: &CompareArgs, adjust: impl Fn(Node) -> Node) -> Vec<Box<dyn Subject>> {
    let mut subjects: Vec<Box<dyn Subject>> = vec![Box::new(adjust(Node::mtu_1500(&args.set)))];
    for peer in &args.peer {
        if let Some(node) = peer.node(&args.set) {
            subjects.push(Box::new(adjust(node)));
        }
        if let Some(rathole) = peer.rathole() {
            subjects.push(Box::new(rathole));
        }
    }
    subjects.retain(|subject| args.wants_subject(subject.name()));
    subjects
}
