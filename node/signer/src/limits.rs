//! The signer's rate limits. Each group has its own, so that no enrolment file can delay other nodes.

use std::collections::HashMap;
use std::time::Duration;

use mesh_link::renewal;
use mesh_proto::principal::Principal;
use parking_lot::Mutex;
use tokio::time::Instant;

const RENEWALS_PER_SECOND_MAX: u32 = 10;
const ENROLMENTS_PER_SECOND_MAX: u32 = 50;

/// Requests that share a limit.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) enum Group {
    /// All requests of a principal, before their verification. The holders of an enrolment file are one principal.
    Caller(Principal),
    /// The verified renewals of the agents that came from this enrolment file, or of all other nodes.
    Renewals(Option<Vec<u8>>),
}

/// The start of the current second, and the requests in it. So the map holds at most one second of requests.
#[derive(Debug)]
pub(super) struct RateLimits(Mutex<(Instant, HashMap<Group, u32>)>);

impl RateLimits {
    pub(super) fn new() -> Self {
        Self(Mutex::new((Instant::now(), HashMap::new())))
    }

    /// Counts a request.
    ///
    /// # Errors
    /// Returns the reason if the rate does not permit it.
    pub(super) fn admit(&self, group: Group) -> Result<(), String> {
        let limit = match &group {
            Group::Caller(principal) if renewal::is_enrolment(principal) => {
                ENROLMENTS_PER_SECOND_MAX
            }
            Group::Caller(_) | Group::Renewals(_) => RENEWALS_PER_SECOND_MAX,
        };
        let (start, counts) = &mut *self.0.lock();
        if start.elapsed() >= Duration::from_secs(1) {
            (*start, *counts) = (Instant::now(), HashMap::new());
        }
        let count = counts.entry(group).or_default();
        *count = count.saturating_add(1);
        if *count <= limit {
            return Ok(());
        }
        Err(format!("over {limit} requests a second: try again later"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_group_has_its_own_rate() {
        let limits = RateLimits::new();
        let admitted =
            |group: fn() -> Group| (0..99).filter(|_| limits.admit(group()).is_ok()).count();
        for is_new_second in [1, 0, 1] {
            assert_eq!(
                admitted(|| Group::Caller("ingress:enrol-01".parse().unwrap())),
                50 * is_new_second
            );
            assert_eq!(
                admitted(|| Group::Caller("ingress:enrol-02".parse().unwrap())),
                50 * is_new_second
            );
            assert_eq!(
                admitted(|| Group::Caller("agent:a1".parse().unwrap())),
                10 * is_new_second
            );
            assert_eq!(
                admitted(|| Group::Renewals(Some(vec![1]))),
                10 * is_new_second
            );
            assert_eq!(admitted(|| Group::Renewals(None)), 10 * is_new_second);
            tokio::time::advance(Duration::from_millis(500)).await;
        }
    }
}
