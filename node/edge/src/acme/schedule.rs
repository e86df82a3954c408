//! Decides which request is next, and how long failures delay one name or all. All times are in Unix seconds.

use std::collections::BTreeMap;
use std::time::Duration;

use aws_lc_rs::digest;
use instant_acme::CertificateIdentifier;
use mesh_config::AcmeSettings;
use mesh_proto::backoff::Backoff;
use mesh_proto::name::NodeName;
use mesh_proto::text::truncated;

use super::WantedCertificates;
use super::failure::{AcmeFailure, AcmeFailureKind, AttemptStage, RETRY_AFTER_SECS_MAX};
use super::state::{ChallengesFile, OrderFile, SiteCertificate, WaitFile};

/// Let's Encrypt allows an account five failed validations per name and hour.
const FAILED_VALIDATIONS_MAX: usize = 5;
const VALIDATION_WINDOW_SECS: i64 = 3600;

/// The waits of a name after its first refusals, whose cause is often a DNS record or a load balancer that is not
/// ready yet. They leave one of [`FAILED_VALIDATIONS_MAX`] for an operator or the other challenge.
const EARLY_WAITS_SECS: [u64; EARLY_FAILURES as usize] = [60, 300, 900];
pub(super) const EARLY_FAILURES: u32 = 3;

/// The waits of a name after further refusals.
const REFUSAL_WAITS: Backoff = Backoff::new(Duration::from_secs(3600), Duration::from_secs(86_400));

/// The waits after transient failures.
const QUICK_WAITS: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));

/// After this many new orders, a name waits [`SLOW_WAIT_SECS`] after each further one. Authorities limit their rate.
const QUICK_ORDERS_MAX: u32 = 20;
const SLOW_WAIT_SECS: u64 = 600;

/// How often the authority may not find an order, or refuse a certificate that it has possibly issued.
/// Its replicas can lag behind.
const ORDER_REFUSALS_MAX: u32 = 10;

/// From this age, an order that fails is replaced, because the authority may never complete it.
const ORDER_AGE_SECS_MAX: u64 = 6 * 3600;

/// The pauses of all names after the failure of one. The cause may be the account, and apply to each of them.
const DELAY_PAUSE_SECS: u64 = 5;
const REFUSAL_PAUSE_SECS: u64 = 1;
const PAUSE_SECS_MAX: u64 = 3600;

/// The pauses of all queries after transient failures of queries.
const QUERY_PAUSES: Backoff =
    Backoff::new(Duration::from_secs(60), Duration::from_secs(PAUSE_SECS_MAX));

/// New names on demand may fail 50 times in a row, and then once a minute. Let's Encrypt allows an account 300 orders,
/// and then one in 36 s, so configured names find room.
const NEW_NAME_COST_SECS: i64 = 60;
const NEW_NAMES_CREDIT_SECS: i64 = 49 * NEW_NAME_COST_SECS;

/// The most characters of an error that are kept.
const ERROR_CHARS_MAX: usize = 500;

/// Of two tasks that are due at the same time, the order is first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AcmeTask {
    Order,
    QueryRenewal,
}

/// The priority of a task, the highest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Configured,
    /// A person probably waits for it.
    NewName,
    Other,
}

/// Why a proxy keeps a name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Demand {
    /// A site has exactly this name.
    #[default]
    Configured,
    /// An agent at this proxy announces it, and it has a valid certificate.
    Announced,
    /// An agent at this proxy announces it, and its domain has room for a new certificate.
    New,
    /// Its certificate is served, but not ordered here.
    Absent,
}

/// Returns the next task, with its time and its name. Overdue tasks run by [their rank](NameState::order_rank), and
/// then in the order in which they became due, so a name that fails does not keep others waiting.
pub(super) fn next<'a>(
    names: &'a BTreeMap<String, NameState>,
    pauses: &AuthorityPauses,
    directory: &str,
    now: i64,
) -> Option<(i64, AcmeTask, &'a str)> {
    let orders_at = plausible(pauses.all_until, now).max(now);
    let queries_at = plausible(pauses.queries_until, now).max(orders_at);
    let needed = names.iter();
    let needed = needed.filter(|(_, it)| it.demand != Demand::Absent && !it.is_ordering);
    let new_at = pauses.charged_until - NEW_NAMES_CREDIT_SECS;
    let new_at = plausible(pauses.new_names_until.max(new_at), now).max(orders_at);
    let tasks = needed.flat_map(|(name, known)| {
        let due = known.order_due(directory, now);
        let start = due.max(if known.demand == Demand::New {
            new_at
        } else {
            orders_at
        });
        let order = (start, known.order_rank(), due, AcmeTask::Order, name);
        // The query of a due name precedes its order, which can then name the certificate that it replaces.
        let rank = if due <= now { order.1 } else { Rank::Other };
        let due = known.query_due(directory, now);
        let query = due.map(|due| (due.max(queries_at), rank, due, AcmeTask::QueryRenewal, name));
        std::iter::once(order).chain(query)
    });
    let (start, _, _, task, name) = tasks.min()?;
    Some((start, task, name))
}

/// The results of the orders for one name.
#[derive(Default)]
pub(super) struct NameState {
    pub(super) demand: Demand,
    pub(super) certificate: Option<SiteCertificate>,
    pub(super) challenges: ChallengesFile,
    pub(super) order: Option<OrderFile>,
    pub(super) wait: Option<WaitFile>,
    /// Until then, the name is left to a peer.
    pub(super) deferred_until: i64,
    /// The failures that peers reported before the current attempt, including the early ones.
    pub(super) peer_failures: u32,
    /// The peers that answered before that attempt.
    pub(super) linked_peers: Vec<NodeName>,
    /// An operator has requested the next attempt, so no wait after a failure delays it.
    pub(super) is_requested: bool,
    /// That request has already failed with one challenge.
    pub(super) has_tried_one_challenge: bool,
    /// Its order waits for the authority's validation or signature.
    pub(super) is_ordering: bool,
}

impl NameState {
    pub(super) fn serial(&self) -> Option<&str> {
        Some(&self.certificate.as_ref()?.serial)
    }

    /// Returns the wait after the last failure, unless a peer has failed since.
    pub(super) fn last_failure(&self) -> Option<&WaitFile> {
        self.wait.as_ref().filter(|wait| !wait.is_superseded)
    }

    /// Returns when the name needs an order, regardless of waits.
    pub(super) fn needed_at(&self, directory: &str) -> i64 {
        self.certificate_from(directory)
            .filter(|_| self.resumable_order(directory).is_none())
            .map_or(0, |certificate| certificate.renewal.renew_at())
    }

    pub(super) fn resumable_order(&self, directory: &str) -> Option<&OrderFile> {
        self.order.as_ref().filter(|order| {
            order.directory == directory && order.previous_serial.as_deref() == self.serial()
        })
    }

    /// Returns the field `replaces` of a new order. It is omitted after many failed orders, because it may be the cause.
    pub(super) fn replaces(&self, directory: &str) -> Option<CertificateIdentifier<'static>> {
        let certificate = self.certificate_from(directory)?;
        let new_orders = self.wait.as_ref().map_or(0, |wait| wait.new_orders);
        let is_useful = certificate.renewal.has_suggestion() && new_orders < QUICK_ORDERS_MAX;
        certificate.id.clone().filter(|_| is_useful)
    }

    pub(super) fn is_certified(&self, directory: &str, now: i64) -> bool {
        let certificate = self.certificate_from(directory);
        certificate.is_some_and(|it| now <= it.not_after)
    }

    /// Replaces the certificate, and records in the new one whether it is a renewal.
    pub(super) fn replace(&mut self, mut new: SiteCertificate, now: i64) -> &SiteCertificate {
        let old = self.certificate_from(&new.file.directory);
        let old = old.filter(|old| now <= old.not_after);
        new.file.first_issued_at = old.map(SiteCertificate::first_issued_at);
        new.renewal.record_receipt(now);
        self.certificate.insert(new)
    }

    /// Replaces the certificate with that of a peer.
    pub(super) fn adopt(&mut self, certificate: SiteCertificate, now: i64) {
        // Proxies whose new certificates are already due would otherwise end each other's waits, and order in a loop.
        if now < self.replace(certificate, now).renewal.renew_at() {
            self.wait = None;
        }
        self.order = None;
        self.deferred_until = 0;
    }

    /// Starts the wait, and forgets the order if it cannot succeed.
    pub(super) fn record_failure(
        &mut self,
        directory: &str,
        failure: &AcmeFailure,
        now: i64,
    ) -> &mut WaitFile {
        let earlier = self.wait.take().filter(|wait| wait.directory == directory);
        let mut wait = earlier.unwrap_or_default();
        if failure.is_failed_validation {
            // Other refusals must not use up the early retries of validations.
            if wait.failed_validations.is_empty() && !wait.is_failed_challenge {
                (wait.failures, wait.early_failures) = (0, 0);
            }
            wait.failed_validations.insert(0, now);
            wait.failed_validations.truncate(FAILED_VALIDATIONS_MAX);
        }
        let of_peers = std::mem::take(&mut self.peer_failures);
        wait.early_failures = wait.early_failures.max(of_peers).min(EARLY_FAILURES);
        wait.failures = wait.failures.max(of_peers.saturating_sub(EARLY_FAILURES));
        let is_new_order = failure.stage == AttemptStage::NewOrder;
        wait.new_orders = wait.new_orders.saturating_add(is_new_order.into());
        let is_refusal = failure.kind == AcmeFailureKind::Refusal;
        let is_finalized = self.order.as_ref().is_some_and(|it| it.key.is_some());
        let costs_certificate =
            failure.stage == AttemptStage::Issued || (is_refusal && is_finalized);
        let is_final = is_refusal && !self.record_refusal(failure);
        self.order.take_if(|order| {
            failure.stage == AttemptStage::StoredOrder
                && now.abs_diff(order.created_at) >= ORDER_AGE_SECS_MAX
        });
        let secs = if is_final || failure.kind == AcmeFailureKind::Limit {
            // An impatient operator must not cause a wait of a day.
            if self.is_requested {
                wait.failures = 0;
            }
            wait.count_refusal(costs_certificate)
        } else {
            wait.transient_failures = wait.transient_failures.saturating_add(1);
            if is_new_order && wait.new_orders > QUICK_ORDERS_MAX {
                SLOW_WAIT_SECS
            } else {
                QUICK_WAITS.delay(wait.transient_failures - 1).as_secs()
            }
        };
        let oldest = wait.failed_validations.get(FAILED_VALIDATIONS_MAX - 1);
        let oldest = oldest.filter(|at| **at <= now);
        let allowed_at = oldest.map_or(now, |at| at + VALIDATION_WINDOW_SECS);
        let required_until = allowed_at.max(now.saturating_add_unsigned(requested_secs(failure)));
        // The authority chooses parts of the text.
        let error = failure.to_string().replace(char::is_control, " ");
        self.wait.insert(WaitFile {
            directory: directory.to_owned(),
            is_failed_challenge: failure.is_failed_challenge,
            is_superseded: false,
            failed_at: now,
            until: required_until.max(now.saturating_add_unsigned(secs)),
            required_until,
            error: truncated(&error, ERROR_CHARS_MAX),
            ..wait
        })
    }

    /// Returns whether an operator's request ends with this attempt. It also covers one attempt with the other
    /// challenge, because the operator may have corrected only that one.
    pub(super) fn end_attempt(&mut self, has_new_challenge: bool, now: i64) -> bool {
        let was_requested = std::mem::take(&mut self.is_requested);
        let is_allowed = self
            .wait
            .as_ref()
            .is_some_and(|it| it.required_until <= now);
        self.has_tried_one_challenge =
            was_requested && has_new_challenge && is_allowed && !self.has_tried_one_challenge;
        was_requested && !self.has_tried_one_challenge
    }

    /// Returns whether the order stays open, which requires a validated name or status 404.
    fn record_refusal(&mut self, failure: &AcmeFailure) -> bool {
        self.order.take_if(|order| {
            order.refusals = order.refusals.saturating_add(1);
            order.refusals > ORDER_REFUSALS_MAX || (order.key.is_none() && !failure.is_not_found)
        });
        self.order.is_some()
    }

    /// A name that keeps failing has no priority, because it could always be overdue.
    fn order_rank(&self) -> Rank {
        match self.demand {
            Demand::Configured if self.wait.is_none() => Rank::Configured,
            Demand::New if self.wait.is_none() => Rank::NewName,
            Demand::Configured | Demand::New | Demand::Announced | Demand::Absent => Rank::Other,
        }
    }

    /// The results of other directories do not delay an order.
    fn order_due(&self, directory: &str, now: i64) -> i64 {
        let wait = self.wait.as_ref().filter(|wait| {
            !self.is_requested
                && wait.directory == directory
                && plausible(wait.failed_at, now) == wait.failed_at
        });
        self.needed_at(directory)
            .max(wait.map_or(0, |wait| wait.until))
            .max(plausible(self.deferred_until, now))
    }

    fn query_due(&self, directory: &str, now: i64) -> Option<i64> {
        self.certificate_from(directory)
            .filter(|certificate| certificate.id.is_some() && now < certificate.not_after)
            .map(|certificate| plausible(certificate.renewal.next_query, now))
    }

    pub(super) fn certificate_from(&self, directory: &str) -> Option<&SiteCertificate> {
        self.certificate
            .as_ref()
            .filter(|certificate| certificate.file.directory == directory)
    }
}

impl WaitFile {
    /// If the settings have changed since the failure, keeps only the wait that the authority requires.
    pub(super) fn follow_settings(&mut self, digest: &str) {
        // Without a digest, `required_until` is unknown too, so only the wait after a plain refusal can end.
        let is_plain = self.transient_failures == 0 && !self.is_failed_challenge;
        if self.settings.as_ref().map_or(is_plain, |old| old != digest) {
            (self.failures, self.early_failures, self.new_orders) = (0, 0, 0);
            self.until = self.required_until.max(self.failed_at);
        }
    }

    /// Leaves a wait of hours to the next failure, so that a closed port 80 does not double the time between useful attempts.
    pub(super) fn postpone_long_wait(&mut self) {
        if let Some(failures) = self.failures.checked_sub(1) {
            let soon = self.failed_at.saturating_add_unsigned(EARLY_WAITS_SECS[0]);
            (self.failures, self.until) = (failures, self.required_until.max(soon));
        }
    }

    /// Returns the seconds to wait.
    fn count_refusal(&mut self, costs_certificate: bool) -> u64 {
        (self.transient_failures, self.new_orders) = (0, 0);
        let Some(secs) = EARLY_WAITS_SECS.get(self.early_failures as usize) else {
            self.failures = self.failures.saturating_add(1);
            return REFUSAL_WAITS.delay(self.failures - 1).as_secs();
        };
        self.early_failures += 1;
        // Let's Encrypt issues only five certificates for a name in a week.
        if costs_certificate {
            self.early_failures = EARLY_FAILURES;
        }
        *secs
    }
}

/// Returns a text that changes with each setting that can cause a failure, and reveals none.
pub(super) fn settings_digest(wanted: &WantedCertificates) -> Option<String> {
    let AcmeSettings {
        directory,
        contact,
        directory_ca,
        binding,
    } = wanted.settings.as_ref()?;
    let binding = binding.as_ref().map(|it| (&it.kid, &it.key));
    let modes = [wanted.is_shared, wanted.expects_http];
    let roots = Vec::from_iter(directory_ca.iter().flatten().map(|root| &root[..]));
    let text = serde_json::json!([directory, contact, roots, binding, modes]).to_string();
    let digest = digest::digest(&digest::SHA256, text.as_bytes());
    Some(data_encoding::HEXLOWER.encode(digest.as_ref()))
}

/// The pauses that apply to all names, so that the rate of failing requests does not grow with their number.
#[derive(Default)]
pub(super) struct AuthorityPauses {
    all_until: i64,
    outages: u32,
    queries_until: i64,
    failed_queries: u32,
    new_names_until: i64,
    /// When the cost of the open and failed attempts for new names will have elapsed.
    charged_until: i64,
}

impl AuthorityPauses {
    /// Charges the stored failures, so that a restart or a reload does not renew the credit of new names.
    pub(super) fn new(names: &BTreeMap<String, NameState>, now: i64) -> Self {
        let on_demand = names.values().filter(|it| it.demand != Demand::Configured);
        let waits = on_demand.flat_map(|it| &it.wait);
        let mut times = Vec::from_iter(waits.map(|it| it.failed_at.min(now)));
        times.sort_by_key(|time| *time);
        let mut pauses = Self::default();
        times.into_iter().for_each(|at| pauses.charge_new_name(at));
        pauses
    }

    pub(super) fn record_order(&mut self, failure: Option<&AcmeFailure>, now: i64) {
        // The orders that were open at the start of an outage do not count as further ones.
        if self.outages > 0 && now < plausible(self.all_until, now) {
            let outage = failure.filter(|failure| failure.kind == AcmeFailureKind::Outage);
            let secs = outage.map_or(0, requested_secs).min(PAUSE_SECS_MAX);
            self.all_until = self.all_until.max(now.saturating_add_unsigned(secs));
            return;
        }
        let outages = std::mem::take(&mut self.outages);
        let secs = failure.map_or(0, |failure| match failure.kind {
            AcmeFailureKind::Outage => {
                self.outages = outages.saturating_add(1);
                pause_secs(&QUICK_WAITS, outages, failure)
            }
            AcmeFailureKind::Delay | AcmeFailureKind::Limit => DELAY_PAUSE_SECS,
            AcmeFailureKind::Refusal => REFUSAL_PAUSE_SECS,
        });
        // An order that was already open must not end the pause that another one has caused.
        self.all_until = plausible(self.all_until, now).max(now.saturating_add_unsigned(secs));
    }

    pub(super) fn pause_new_names(&mut self, until: i64) {
        self.new_names_until = until;
    }

    pub(super) fn charge_new_name(&mut self, now: i64) {
        let earlier = self.charged_until.clamp(now, now + NEW_NAMES_CREDIT_SECS);
        self.charged_until = earlier + NEW_NAME_COST_SECS;
    }

    pub(super) fn refund_new_name(&mut self) {
        self.charged_until -= NEW_NAME_COST_SECS;
    }

    /// Renewal information is optional, so its failures delay no order.
    pub(super) fn record_query(&mut self, failure: Option<&AcmeFailure>, now: i64) {
        let failed = std::mem::take(&mut self.failed_queries);
        if let Some(failure) = failure.filter(|failure| failure.kind != AcmeFailureKind::Refusal) {
            self.failed_queries = failed.saturating_add(1);
            self.queries_until =
                now.saturating_add_unsigned(pause_secs(&QUERY_PAUSES, failed, failure));
        }
    }
}

fn pause_secs(backoff: &Backoff, earlier: u32, failure: &AcmeFailure) -> u64 {
    let requested = requested_secs(failure).min(PAUSE_SECS_MAX);
    backoff.delay(earlier).as_secs().max(requested)
}

/// Returns `Retry-After` and one more second, because the clock is rounded down.
fn requested_secs(failure: &AcmeFailure) -> u64 {
    failure.retry_after_secs.map_or(0, |secs| secs + 1)
}

/// Returns 0 for a time so far in the future that it was recorded with a wrong clock.
fn plausible(time: i64, now: i64) -> i64 {
    if time <= now.saturating_add_unsigned(RETRY_AFTER_SECS_MAX) {
        time
    } else {
        0
    }
}

#[cfg(test)]
pub(super) mod tests;
