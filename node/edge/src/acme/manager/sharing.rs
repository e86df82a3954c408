//! The manager's steps with `proxy.share_acme_keys`.

use std::collections::BTreeMap;
use std::time::Duration;

use certs::format_utc;
use mesh_proto::wire::acme::AcmeSubject;
use mesh_proxy::edge::Phase;

use super::{AcmeAuthority, CERTIFICATE, ORDER, OrderManager, WAIT};
use crate::acme::peers;
use crate::acme::turns;
use crate::acme::turns::OrderTurn;
use crate::log_target;

/// The time after the start in which peers can connect. A proxy without `proxy.peers` does not know whether it has any.
const START_GRACE: Duration = Duration::from_secs(3);

impl OrderManager {
    /// Returns whether an order must wait, because peers may not be connected yet.
    pub(super) fn awaits_peers(&self) -> bool {
        let lifecycle = &self.context.lifecycle;
        self.context.acme.wanted.now().is_shared
            && (lifecycle.phase() == Phase::Joining || lifecycle.started.elapsed() < START_GRACE)
    }

    /// Queries the peers for a name that the caller has claimed. Returns whether this proxy should order it now.
    pub(super) async fn take_turn(
        &mut self,
        authority: &mut AcmeAuthority<'_>,
        name: &str,
        is_new: bool,
    ) -> bool {
        let directory = authority.settings.directory.as_str();
        let context = self.context.clone();
        if !context.acme.wanted.now().is_shared {
            return true;
        }
        let reports =
            peers::query_all(&context, directory, AcmeSubject::Name(name.to_owned())).await;
        let failed = reports.iter().filter_map(|(_, it)| it.failed_challenges());
        self.raise_failed_challenges(name, failed.max().unwrap_or(0));
        let reports = peers::names(reports);
        let is_requested = self.names.get(name).is_some_and(|known| known.is_requested);
        let turn = turns::decide(&context.settings.name, &reports, is_requested);
        let is_behind = is_new && peers::is_behind(&context, &reports);
        let linked_peers = reports.iter().map(|(peer, _)| peer.clone()).collect();
        for (peer, report) in reports {
            if let Some(pem) = report.pem {
                peers::receive(&context, &peer, name, directory, pem);
            }
        }
        // Any fetched certificate may have taken the place of a new name.
        let is_outdated = |received: &BTreeMap<String, _>| {
            received.contains_key(name) || (is_new && !received.is_empty())
        };
        if is_outdated(&context.acme.received.lock()) {
            return false;
        }
        let now = context.env.clock.unix_time();
        if is_behind {
            context.acme.sync_requested.notify_one();
            authority.pauses.pause_new_names(now + 1);
            return false;
        }
        let known = self.names.entry(name.to_owned()).or_default();
        let wait_secs = match turn {
            OrderTurn::Own { failures } => {
                known.peer_failures = failures;
                known.linked_peers = linked_peers;
                return true;
            }
            OrderTurn::PeerOrders { wait_secs } | OrderTurn::PeerFailed { wait_secs } => wait_secs,
        };
        known.deferred_until = now.saturating_add_unsigned(wait_secs);
        // Otherwise two proxies with many new names would always see each other's claims.
        if is_new && matches!(turn, OrderTurn::PeerOrders { .. }) {
            authority.pauses.pause_new_names(known.deferred_until);
        }
        // Only the proxy that failed last reports a problem, because only its wait delays the next order. The count
        // stays, or this account would get the early retries again when that peer restarts.
        if matches!(turn, OrderTurn::PeerFailed { .. })
            && let Some(wait) = known.wait.as_mut().filter(|wait| !wait.is_superseded)
        {
            wait.is_superseded = true;
            let wait = wait.clone();
            self.files.queue(self.path(name, WAIT), Some(&wait));
            self.save().await;
        }
        false
    }

    /// Stores the certificates that were received from peers.
    pub(super) async fn store_received(&mut self, directory: &str) {
        let received = std::mem::take(&mut *self.context.acme.received.lock());
        if received.is_empty() {
            return;
        }
        let now = self.context.env.clock.unix_time();
        let mut adopted = Vec::new();
        for (name, (peer, certificate)) in received {
            let [file, order, wait] = [CERTIFICATE, ORDER, WAIT].map(|file| self.path(&name, file));
            self.add_fetched(&name);
            if let Some(known) = self.names.get_mut(&name)
                && certificate.file.directory == directory
                && turns::supersedes(
                    &certificate.version(),
                    known.certificate.as_ref(),
                    directory,
                    now,
                )
            {
                adopted.push((name, peer, format_utc(certificate.not_after)));
                known.adopt(certificate, now);
                let adopted = known.certificate.as_ref();
                self.files.queue(file, adopted.map(|it| &it.file));
                self.files.queue(order, known.order.as_ref());
                self.files.queue(wait, known.wait.as_ref());
            }
        }
        // Otherwise they would be fetched again while the files are written.
        self.publish();
        // After a failure, the next retry writes them.
        if self.files.error.is_none() {
            self.save().await;
        }
        for (name, peer, until) in adopted {
            tracing::info!(target: log_target::ACME, site = %name, %peer, %until, "received an ACME certificate from a peer");
        }
    }
}
