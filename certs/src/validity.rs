//! The validity of certificates.

use rustls::time_provider::{DefaultTimeProvider, TimeProvider};
use rustls_pki_types::UnixTime;
use time::OffsetDateTime;
use time::macros::format_description;

/// The default validity of a leaf, in days: short enough to limit the risk of a lost key, and long enough for a manual
/// renewal each quarter.
pub const LEAF_DAYS: u32 = 90;

/// The default validity of an authority, in days (ten years). It is long because all nodes need the new certificate
/// after a replacement.
pub const AUTHORITY_DAYS: u32 = 3650;

/// The maximum validity, in days (a hundred years).
pub const DAYS_MAX: u32 = 36_500;

/// How far the start of the validity is backdated, in seconds (one hour), because a peer's clock may be slow.
pub const BACKDATED_SECS: i64 = 3600;

const DAY_SECS: i64 = 86_400;

/// The latest time that a certificate can represent: 9999-12-31T23:59:59Z (RFC 5280, section 4.1.2.5).
const LATEST_UNIX_SECS: i64 = 253_402_300_799;

/// A period, including both ends, in Unix seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    not_before: i64,
    not_after: i64,
}

impl Validity {
    /// The period from now, according to the system's clock and backdated by [`BACKDATED_SECS`], for `days` days.
    ///
    /// # Errors
    /// Returns an error if `days` is not in 1..=[`DAYS_MAX`], or if the system's clock is before 1970.
    pub fn days(days: u32) -> Result<Self, InvalidValidity> {
        let now = DefaultTimeProvider
            .current_time()
            .ok_or(InvalidValidity::NoClock)?;
        Self::starting(now, days)
    }

    /// The period from `now`, backdated by [`BACKDATED_SECS`], for `days` days.
    ///
    /// # Errors
    /// Returns an error if `days` is not in 1..=[`DAYS_MAX`], or if the end is after the year 9999.
    pub fn starting(now: UnixTime, days: u32) -> Result<Self, InvalidValidity> {
        if !(1..=DAYS_MAX).contains(&days) {
            return Err(InvalidValidity::Days { days });
        }
        let now = unix_secs(now);
        Self::between(
            now.saturating_sub(BACKDATED_SECS).max(0),
            now.saturating_add(i64::from(days) * DAY_SECS),
        )
    }

    /// The period from `not_before` to `not_after`, in Unix seconds.
    ///
    /// # Errors
    /// Returns an error if the end is not after the start, or if one of them is not in 1970..=9999.
    pub fn between(not_before: i64, not_after: i64) -> Result<Self, InvalidValidity> {
        if not_before < 0 || not_after > LATEST_UNIX_SECS || not_before >= not_after {
            return Err(InvalidValidity::Span {
                not_before,
                not_after,
            });
        }
        Ok(Self {
            not_before,
            not_after,
        })
    }

    /// The start, in Unix seconds.
    #[must_use]
    pub const fn not_before(&self) -> i64 {
        self.not_before
    }

    /// The end, in Unix seconds.
    #[must_use]
    pub const fn not_after(&self) -> i64 {
        self.not_after
    }

    /// The common part of both periods, or `None` if there is none.
    pub(crate) fn intersect(&self, other: &Self) -> Option<Self> {
        Self::between(
            self.not_before.max(other.not_before),
            self.not_after.min(other.not_after),
        )
        .ok()
    }
}

/// A validity that a certificate cannot have.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidValidity {
    /// The number of days is out of range.
    #[error("a certificate cannot be valid for {days} days: choose 1 to {DAYS_MAX}")]
    Days {
        /// The requested number of days.
        days: u32,
    },
    /// The period is empty, or not within 1970..=9999.
    #[error(
        "no certificate can be valid from {not_before} to {not_after} (Unix seconds): the end must be after the start, and both within the years 1970 to 9999"
    )]
    Span {
        /// The requested start, in Unix seconds.
        not_before: i64,
        /// The requested end, in Unix seconds.
        not_after: i64,
    },
    /// The system's clock is before 1970.
    #[error("the system's clock is before 1970: set it first")]
    NoClock,
}

/// Formats Unix seconds as `2026-11-20T23:00:00Z`. Returns the number itself if the year does not have four digits.
#[must_use]
pub fn format_utc(unix_secs: i64) -> String {
    OffsetDateTime::from_unix_timestamp(unix_secs)
        .ok()
        .and_then(|t| {
            t.format(format_description!(
                "[year]-[month]-[day]T[hour]:[minute]:[second]Z"
            ))
            .ok()
        })
        .unwrap_or_else(|| unix_secs.to_string())
}

/// Converts a time to signed Unix seconds, as used in certificates.
pub(crate) fn unix_secs(time: UnixTime) -> i64 {
    i64::try_from(time.as_secs()).unwrap_or(i64::MAX)
}

/// The inverse of [`unix_secs`]. A time before 1970 becomes its start.
pub(crate) fn unix_time(secs: i64) -> UnixTime {
    UnixTime::since_unix_epoch(std::time::Duration::from_secs(secs.try_into().unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use std::time::Duration;

    use super::*;

    fn at(secs: u64) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_secs(secs))
    }

    #[test]
    fn the_validity_starts_now_and_is_backdated() {
        let validity = Validity::starting(at(1_000_000), 2).unwrap();
        assert_eq!(validity.not_before(), 1_000_000 - 3600);
        assert_eq!(validity.not_after(), 1_000_000 + 2 * 86_400);
    }

    #[test]
    fn invalid_periods_are_rejected() {
        assert!(matches!(
            Validity::starting(at(0), 0),
            Err(InvalidValidity::Days { days: 0 })
        ));
        assert!(matches!(
            Validity::starting(at(0), DAYS_MAX + 1),
            Err(InvalidValidity::Days { .. })
        ));
        assert!(Validity::starting(at(0), DAYS_MAX).is_ok());
        assert!(matches!(
            Validity::starting(at(u64::MAX), 1),
            Err(InvalidValidity::Span { .. })
        ));
        assert!(Validity::between(5, 5).is_err());
        assert!(Validity::between(-1, 5).is_err());
    }

    #[test]
    fn times_are_formatted_in_utc() {
        assert_eq!(format_utc(0), "1970-01-01T00:00:00Z");
        assert_eq!(format_utc(LATEST_UNIX_SECS), "9999-12-31T23:59:59Z");
        assert_eq!(format_utc(i64::MAX), i64::MAX.to_string());
    }
}
