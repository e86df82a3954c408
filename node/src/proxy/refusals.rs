//! The recently refused dials, for the admin API.

use mesh_core::api::admin_api::RefusedDials;
use mesh_proto::name::AgentRef;
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::target::DialTarget;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::router::DialRequest;

/// The maximum number of remembered refusals. Repeated ones count as one, so that a client that retries does not displace the
/// others.
const REMEMBERED_MAX: usize = 100;

/// The recently refused dials.
#[derive(Debug, Default)]
pub(super) struct Refusals {
    recent: Mutex<Vec<RefusalRecord>>,
}

/// Refused dials with the same agent, target, principal and reason.
#[derive(Debug)]
struct RefusalRecord {
    agent: AgentRef,
    target: DialTarget,
    principal: Principal,
    reason: Reason,
    /// The message of the last refusal.
    message: String,
    count: u64,
    last: Instant,
}

impl Refusals {
    /// Records a refusal.
    pub(super) fn record(&self, request: &DialRequest, reason: Reason, message: &str) {
        let (now, target) = (Instant::now(), request.dial_target());
        let mut recent = self.recent.lock();
        let same = recent.iter_mut().find(|refused| {
            refused.reason == reason
                && refused.agent == request.agent
                && refused.target == target
                && refused.principal == request.principal
        });
        if let Some(refused) = same {
            refused.count += 1;
            refused.last = now;
            if refused.message != message {
                message.clone_into(&mut refused.message);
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
            agent: request.agent.clone(),
            target,
            principal: request.principal.clone(),
            reason,
            message: message.to_owned(),
            count: 1,
            last: now,
        });
    }

    /// All recorded refusals, the latest first.
    pub(super) fn report(&self) -> Vec<RefusedDials> {
        let mut recent = self.recent.lock();
        recent.sort_by_key(|refused| std::cmp::Reverse(refused.last));
        recent
            .iter()
            .map(|refused| RefusedDials {
                agent: refused.agent.to_string(),
                target: refused.target.to_string(),
                principal: refused.principal.to_string(),
                reason: refused.reason.as_str().to_owned(),
                message: refused.message.clone(),
                count: refused.count,
                ago_seconds: refused.last.elapsed().as_secs_f64(),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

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
        refusals.record(&dial("often"), Reason::NoAgent, "nobody");
        refusals.record(&dial("once"), Reason::NoAgent, "nobody");
        for number in 0..REMEMBERED_MAX {
            pass().await;
            refusals.record(&dial("often"), Reason::NoAgent, "still nobody");
            refusals.record(&dial(&format!("a{number}")), Reason::Refused, "no");
        }
        pass().await;
        refusals.record(&dial("often"), Reason::NotAllowed, "no");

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
}
