//! The recently refused dials and connections, for the admin API.
//!
//! They let an operator see why a client fails without searching the log. The router records the refusals here. The
//! proxy's report lists those of dials ([`Refusals::report`]), and `mesh explain` shows those of one principal
//! ([`Refusals::of`]). They are kept only in memory, and only at this proxy.

use std::time::Duration;

use mesh_api::admin_api::RefusedDials;
use mesh_proto::diagnosis::Diagnosis;
use mesh_proto::name::AgentRef;
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::target::DialTarget;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::router::DialRequest;

/// The maximum number of remembered refusals. Repeated ones count as one, so that a client that retries does not
/// displace the others.
const REMEMBERED_MAX: usize = 100;

/// The recent refusals. Dials and connections have separate lists, so that a flood of one kind does not displace the
/// other.
#[derive(Debug, Default)]
pub(crate) struct Refusals {
    dials: RecentRefusals,
    connections: RecentRefusals,
}

/// Refusals with the same destination, principal and reason.
#[derive(Debug, Clone)]
pub(crate) struct RefusalRecord {
    /// `None` if a whole connection was refused.
    pub(crate) dial: Option<(AgentRef, DialTarget)>,
    principal: Principal,
    reason: Reason,
    /// The cause and remedy of the last of these refusals.
    pub(crate) diagnosis: Diagnosis,
    pub(crate) count: u64,
    pub(crate) last: Instant,
}

impl Refusals {
    /// Records a refused dial.
    pub(crate) fn record(&self, request: &DialRequest, reason: Reason, diagnosis: &Diagnosis) {
        let dial = (request.agent.clone(), request.dial_target());
        self.dials
            .add(Some(dial), &request.principal, reason, diagnosis);
    }

    /// Records that the connection of an authenticated client was refused or ended.
    pub(crate) fn record_connection(&self, principal: &Principal, message: &str) {
        self.connections
            .add(None, principal, Reason::NotAllowed, &message.into());
    }

    /// The refusals of `principal` within `age_max`: those of its connections, and then its dials, the latest first.
    pub(crate) fn of(&self, principal: &Principal, age_max: Duration) -> Vec<RefusalRecord> {
        let mut all = [self.connections.latest_first(), self.dials.latest_first()].concat();
        all.retain(|refused| refused.principal == *principal && refused.last.elapsed() <= age_max);
        all
    }

    /// All recorded refusals of dials, the latest first.
    pub(crate) fn report(&self) -> Vec<RefusedDials> {
        let dials = self.dials.latest_first().into_iter();
        dials
            .filter_map(|refused| {
                let (agent, target) = refused.dial?;
                Some(RefusedDials {
                    agent: agent.to_string(),
                    target: target.to_string(),
                    principal: refused.principal.to_string(),
                    reason: refused.reason.as_str().to_owned(),
                    message: refused.diagnosis.to_string(),
                    count: refused.count,
                    ago_seconds: refused.last.elapsed().as_secs_f64(),
                })
            })
            .collect()
    }
}

/// At most [`REMEMBERED_MAX`] records.
#[derive(Debug, Default)]
struct RecentRefusals(Mutex<Vec<RefusalRecord>>);

impl RecentRefusals {
    /// Merges the refusal into an equal record, or adds a record. A full list drops the one that was repeated least
    /// recently.
    fn add(
        &self,
        dial: Option<(AgentRef, DialTarget)>,
        principal: &Principal,
        reason: Reason,
        diagnosis: &Diagnosis,
    ) {
        let now = Instant::now();
        let mut recent = self.0.lock();
        let same = recent.iter_mut().find(|refused| {
            refused.reason == reason && refused.dial == dial && refused.principal == *principal
        });
        if let Some(refused) = same {
            refused.count += 1;
            refused.last = now;
            if refused.diagnosis != *diagnosis {
                refused.diagnosis.clone_from(diagnosis);
            }
            return;
        }
        if recent.len() >= REMEMBERED_MAX {
            let oldest = recent.iter().enumerate().min_by_key(|(_, old)| old.last);
            if let Some((oldest, _)) = oldest {
                recent.swap_remove(oldest);
            }
        }
        recent.push(RefusalRecord {
            dial,
            principal: principal.clone(),
            reason,
            diagnosis: diagnosis.clone(),
            count: 1,
            last: now,
        });
        debug_assert!(recent.len() <= REMEMBERED_MAX);
    }

    fn latest_first(&self) -> Vec<RefusalRecord> {
        let mut recent = self.0.lock().clone();
        recent.sort_by_key(|refused| std::cmp::Reverse(refused.last));
        recent
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use mesh_proto::wire::TraceContext;

    use super::*;

    fn dial(agent: &str) -> DialRequest {
        let principal = Principal::User("alice".parse().unwrap());
        let target = "127.0.0.1:22".parse().unwrap();
        let deadline = Duration::from_secs(1);
        let trace = TraceContext {
            trace_id: [1; 16],
            span_id: [1; 8],
            flags: 0,
        };
        DialRequest::new(agent.parse().unwrap(), target, principal, deadline, trace)
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_refusals_are_merged_and_the_oldest_is_forgotten() {
        let refusals = Refusals::default();
        let pass = || tokio::time::advance(Duration::from_secs(1));
        refusals.record(&dial("often"), Reason::NoAgent, &"nobody".into());
        refusals.record(&dial("once"), Reason::NoAgent, &"nobody".into());
        for number in 0..REMEMBERED_MAX {
            pass().await;
            refusals.record(&dial("often"), Reason::NoAgent, &"still nobody".into());
            refusals.record(&dial(&format!("a{number}")), Reason::Refused, &"no".into());
        }
        pass().await;
        refusals.record(&dial("often"), Reason::NotAllowed, &"no".into());

        let report = refusals.report();
        assert_eq!(report.len(), REMEMBERED_MAX);
        assert_eq!(report[0].reason, "not_allowed");
        assert_eq!(report[0].count, 1);
        let of = |agent: &'static str| report.iter().filter(move |refused| refused.agent == agent);
        let often = of("often").nth(1).unwrap();
        assert_eq!(often.count, 1 + REMEMBERED_MAX as u64);
        assert_eq!(often.message, "still nobody");
        assert_eq!(often.ago_seconds.to_bits(), 1f64.to_bits());
        assert_eq!(of("once").count(), 0);
        assert_eq!(of("a0").count(), 0);
        assert_eq!(of("a99").count(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_connection_outlasts_a_flood_of_dials_until_it_is_old() {
        let (refusals, minute) = (Refusals::default(), Duration::from_secs(60));
        let alice = dial("a1").principal;
        refusals.record_connection(&alice, "denied");
        tokio::time::advance(minute).await;
        for number in 0..=REMEMBERED_MAX {
            refusals.record(&dial(&format!("a{number}")), Reason::Refused, &"no".into());
        }
        assert_eq!(refusals.of(&alice, minute)[0].diagnosis.cause, "denied");
        assert_eq!(refusals.of(&alice, minute / 2)[0].diagnosis.cause, "no");
        assert!(refusals.of(&"user:bob".parse().unwrap(), minute).is_empty());
    }
}
