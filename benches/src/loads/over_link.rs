//! Bulk downloads and small requests at the same time, over a link with delay and packet loss.

use std::net::SocketAddr;

use mesh_harness::sim::Link;

use super::bulk::{Bulk, Direction};
use super::latency;
use crate::compare::times::Times;
use crate::link::namespace::SERVICE;
use crate::link::tun::TunLink;
use crate::service::Service;
use crate::subjects::{Place, Running, Subject};

/// A load over a link between the two processes of a subject.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Over<'a> {
    pub(crate) link: &'a Link,
    /// The congestion control of the kernel's TCP.
    pub(crate) congestion: &'a str,
    /// The number of concurrent downloads.
    pub(crate) streams: usize,
    /// The address of the service, for a link of UDP sockets. `None` for a link between two namespaces.
    pub(crate) udp: Option<SocketAddr>,
}

impl Over<'_> {
    /// Measures the subject.
    pub(crate) async fn measure(
        &self,
        subject: &dyn Subject,
        service: &Service,
        times: &Times,
    ) -> anyhow::Result<[(&'static str, f64); 3]> {
        // Declared first, so that it is dropped after the processes that use it.
        let mut link = None;
        let place = match self.udp {
            Some(service) => Place::loopback(service).over(self.link.clone()),
            None => between(
                link.insert(TunLink::new(self.link.clone(), self.congestion)?),
                service,
            )?,
        };
        let running = Running::start(subject, &place).await?;
        let counters = service.counters();
        let mut bulk =
            Bulk::start(running.entry(), Direction::Down, self.streams, counters).await?;
        tokio::time::sleep(times.link_warm_up).await;
        let requests = latency::run(running.entry(), times.link_requests());
        let (moved, latencies) = bulk.during(&running.pids(), requests).await?;
        bulk.end().await;
        let latencies = latencies?;
        Ok([
            ("mbit_per_s", moved.gbit_per_s() * 1e3),
            ("p50_ms", latencies.micros(0.5) / 1e3),
            ("p99_ms", latencies.micros(0.99) / 1e3),
        ])
    }
}

/// The place of a subject on both ends of a link, with the service behind the far end.
pub(crate) fn between(link: &TunLink, service: &Service) -> anyhow::Result<Place> {
    // The address exists as long as the namespaces do.
    let target = service.listen((SERVICE, 0).into())?;
    Ok(Place::apart(target, link.namespaces()))
}
