//! The manager's steps for sites with `acme_on_demand`.

use std::collections::BTreeSet;

use tokio::time::Instant;

use super::{CERTIFICATE, CHALLENGES, CHECK_INTERVAL, ORDER, OrderManager, SITES, WAIT};
use crate::acme::demand::OnDemandSites;
use crate::acme::files;
use crate::acme::quota::{self, ON_DEMAND_NAMES_MAX, Quotas};
use crate::acme::schedule::{Demand, NameState};
use crate::log_target;

impl OrderManager {
    /// Returns the names of `sites` that were ordered or fetched before. Their agents may be connected to a peer, or
    /// return later.
    pub(super) async fn earlier_names(&mut self, sites: &OnDemandSites) -> BTreeSet<String> {
        self.list_again_at = None;
        if sites.is_empty() {
            return BTreeSet::new();
        }
        let stored = files::list(&self.root.join(SITES)).await;
        self.list_again_at = stored
            .is_none()
            .then(|| Instant::now() + CHECK_INTERVAL / 2);
        let stored = stored
            .into_iter()
            .flatten()
            .filter(|it| !self.names.contains_key(it));
        let names = self.names.keys().cloned().chain(stored);
        let names = names.filter(|name| sites.covers(name));
        names.take(ON_DEMAND_NAMES_MAX).collect()
    }

    /// Decides which names may be ordered now, and forgets those that are gone.
    pub(super) async fn follow_demand(&mut self, directory: &str) {
        let (acme, wanted) = (self.context.acme.clone(), self.wanted.clone());
        if wanted.on_demand.is_empty() {
            return;
        }
        if self.list_again_at.is_some_and(|at| at <= Instant::now()) {
            self.load(wanted.clone()).await;
            self.publish();
        }
        let mut announced = BTreeSet::clone(&acme.announced.now());
        // The search may not have seen the last reload yet.
        announced.retain(|name| wanted.on_demand.covers(name));
        let now = self.context.env.clock.unix_time();
        // Otherwise each restart could order a week's names again.
        let can_count = self.list_again_at.is_none() && self.files.error.is_none();
        let places = if can_count {
            wanted.names_per_week as usize
        } else {
            0
        };
        let quotas = Quotas::new(&self.names, &announced, places, directory, now);
        for name in &quotas.admitted {
            if !self.names.contains_key(name) {
                let known = self.read(name, NameState::default()).await;
                self.names.insert(name.clone(), known);
            }
        }
        let mut has_changed = *acme.quotas.now() != quotas;
        for (name, known) in self.names.iter_mut() {
            let demand = if wanted.names.contains(name) {
                Demand::Configured
            } else if !quotas.admitted.contains(name) {
                Demand::Absent
            } else if known.is_certified(directory, now) {
                Demand::Announced
            } else {
                Demand::New
            };
            has_changed |= std::mem::replace(&mut known.demand, demand) != demand;
        }
        let has_forgotten = self.forget_obsolete(directory, now);
        if has_forgotten || has_changed {
            if acme.quotas.now().waiting.is_empty()
                && let Some(name) = quotas.waiting.first()
            {
                tracing::warn!(target: log_target::ACME, site = %name, "a limit of ACME keeps new names from getting a certificate: see `mesh status`");
            }
            acme.quotas.replace(quotas);
            self.publish();
        }
        // After a failure, the next retry removes the files.
        if has_forgotten && self.files.error.is_none() {
            self.save().await;
        }
    }

    /// Removes only files that were read, because another one may have a valid certificate.
    fn forget_obsolete(&mut self, directory: &str, now: i64) -> bool {
        let certificates = self.names.values().flat_map(|known| &known.certificate);
        let last_issue = certificates.map(|it| it.not_before).max().unwrap_or(0);
        let obsolete = self
            .names
            .extract_if(.., |_, known| {
                known.demand == Demand::Absent
                    && quota::is_obsolete(known, directory, now, last_issue)
            })
            .collect::<Vec<_>>();
        for (name, known) in &obsolete {
            for (file, was_read) in [
                (CERTIFICATE, known.certificate.is_some()),
                (CHALLENGES, known.challenges.failed > 0),
                (ORDER, known.order.is_some()),
                (WAIT, known.wait.is_some()),
            ] {
                if was_read {
                    self.files.queue(self.path(name, file), None::<&()>);
                }
            }
            if known.certificate.is_some() {
                tracing::info!(target: log_target::ACME, site = %name, "removing the expired ACME certificate of a name that is gone");
            }
        }
        !obsolete.is_empty()
    }

    /// Adds a name that a peer has ordered on demand, if there is room.
    pub(super) fn add_fetched(&mut self, name: &str) {
        let kept = self.names.len().saturating_sub(self.wanted.names.len());
        if kept < ON_DEMAND_NAMES_MAX && self.wanted.on_demand.covers(name) {
            self.names
                .entry(name.to_owned())
                .or_insert_with(|| NameState {
                    demand: Demand::Absent,
                    ..NameState::default()
                });
        }
    }
}
