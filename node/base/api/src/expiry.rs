//! Warnings about certificates that expire soon, or are not valid yet.

use certs::{Credentials, format_utc};

/// A warning is given if a certificate expires in less than this number of days.
const WARNING_DAYS: i64 = 14;

const DAY_SECS: i64 = 24 * 60 * 60;

/// The validity of a certificate, in Unix seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lifetime {
    /// Only for certificates that may be short-lived because they are renewed automatically.
    pub not_before: Option<i64>,
    pub not_after: i64,
}

impl Lifetime {
    pub fn of(credentials: &Credentials) -> Self {
        Self {
            not_before: Some(credentials.not_before()),
            not_after: credentials.not_after(),
        }
    }

    /// The time after which the certificate counts as expiring. `mesh:cert_expiry:due` in `alerts.yml` has the same rule.
    ///
    /// A signer renews a certificate before the last quarter of its life. One whose whole life is shorter than
    /// `WARNING_DAYS` may come from a tool such as Vault Agent, which waits for up to 95% of it.
    pub fn warning_start(self) -> i64 {
        let longest = WARNING_DAYS * DAY_SECS;
        let life = self
            .not_before
            .map(|start| self.not_after.saturating_sub(start).max(0));
        let notice = match life {
            Some(life) if life < longest => life / 24,
            Some(life) => longest.min(life / 4),
            None => longest,
        };
        self.not_after.saturating_sub(notice)
    }

    /// Returns when the certificate has expired or will expire; `None` until [`Self::warning_start`].
    pub fn warning(self, now: i64) -> Option<String> {
        if now <= self.warning_start() {
            return None;
        }
        warning(self.not_after, now)
    }
}

/// Returns when a certificate has expired or will expire; `None` if that is not soon. Both times are in Unix seconds.
pub fn warning(not_after: i64, now: i64) -> Option<String> {
    let days = not_after.saturating_sub(now) / DAY_SECS;
    let until = format_utc(not_after);
    if not_after < now {
        Some(format!("expired at {until}"))
    } else if days < WARNING_DAYS {
        Some(format!("expires in {days} days, at {until}"))
    } else {
        None
    }
}

/// Whether a failed renewal deserves a warning: in the last quarter of the lifetime, and the last `WARNING_DAYS`.
pub fn is_renewal_overdue(credentials: &Credentials, now: i64) -> bool {
    let end = credentials.not_after();
    let quarter = end.saturating_sub(credentials.not_before()) / 4;
    end.saturating_sub(now) < quarter.min(WARNING_DAYS * DAY_SECS)
}

/// Describes the last issued certificate if it is not valid yet, and the former one that `credentials` use instead.
pub fn future_warning(credentials: &Credentials, now: i64) -> Option<String> {
    let start = credentials.latest_not_before();
    if now >= start {
        return None;
    }
    let consequence = if credentials.not_before() == start {
        "no former one is valid".to_owned()
    } else {
        let end = format_utc(credentials.not_after());
        format!("a former one is in use, which expires at {end}")
    };
    Some(format!(
        "the last issued certificate is not valid before {}, so a clock is or was wrong; {consequence}",
        format_utc(start)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_start_after_a_timely_renewal_and_in_the_last_two_weeks() {
        let not_after = 1_800_000_000;
        for (days, hours_left) in [
            (Some(1), 1),
            (Some(7), 7),
            (Some(14), 84),
            (Some(30), 180),
            (Some(90), 336),
            (None, 336),
        ] {
            let lifetime = Lifetime {
                not_before: days.map(|days| not_after - days * DAY_SECS),
                not_after,
            };
            let threshold = not_after - hours_left * 3600;
            assert_eq!(lifetime.warning(threshold), None, "{days:?}");
            assert!(lifetime.warning(threshold + 1).is_some(), "{days:?}");
        }
    }

    /// Agents report the start themselves.
    #[test]
    fn no_start_hides_an_expired_certificate() {
        for start in [i64::MIN, 1000, i64::MAX] {
            let lifetime = Lifetime {
                not_before: Some(start),
                not_after: 1000,
            };
            assert!(lifetime.warning(1001).is_some(), "{start}");
        }
    }
}
