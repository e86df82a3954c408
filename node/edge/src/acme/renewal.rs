//! The time of a certificate's renewal, and the authority's renewal information (RFC 9773). All times are in Unix seconds.

use std::ops::Range;

use instant_acme::CertificateIdentifier;
use rand::RngExt;
use serde::Deserialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::failure::{AcmeFailure, AcmeFailureKind};
use super::https::DirectoryClient;

/// The time between queries if the authority sets none, and between readings of the directory.
const QUERY_INTERVAL_SECS: u64 = 6 * 3600;

const QUERY_INTERVAL_SECS_MIN: u64 = 60;

/// How long a new certificate is kept in any case, so that windows in the past do not cause a loop of orders.
const KEEP_SECS_MIN: i64 = 3600;

/// When a certificate is renewed. It is not stored, so the authority is queried again after a restart.
#[derive(Clone)]
pub(super) struct RenewalPlan {
    /// The end of the second third of the certificate's life.
    default: i64,
    earliest: i64,
    /// The start of the last tenth of its life, which is left for retries.
    latest: i64,
    /// The authority's window, and the time that was chosen in it.
    suggested: Option<(Range<i64>, i64)>,
    pub(super) next_query: i64,
}

/// The answer of an authority for one certificate.
pub(super) struct RenewalSuggestion {
    window: Range<i64>,
    retry_after_secs: Option<u64>,
}

impl RenewalPlan {
    pub(super) fn new(not_before: i64, not_after: i64) -> Self {
        let life = not_after - not_before;
        Self {
            default: not_after - life / 3,
            earliest: 0,
            latest: not_after - life / 10,
            suggested: None,
            next_query: 0,
        }
    }

    pub(super) fn renew_at(&self) -> i64 {
        self.suggested.as_ref().map_or(self.default, |(_, chosen)| {
            (*chosen).max(self.earliest).min(self.latest)
        })
    }

    pub(super) fn has_suggestion(&self) -> bool {
        self.suggested.is_some()
    }

    pub(super) fn record_receipt(&mut self, now: i64) {
        self.earliest = now.saturating_add(KEEP_SECS_MIN).min(self.default);
    }

    /// Plans the next query. Without a new window, the chosen time stays.
    pub(super) fn record_answer(
        &mut self,
        answer: &Result<Option<RenewalSuggestion>, AcmeFailure>,
        now: i64,
        rng: &mut impl RngExt,
    ) {
        let interval = match answer {
            Ok(Some(suggestion)) => {
                let window = &suggestion.window;
                if self.suggested.as_ref().is_none_or(|(old, _)| old != window) {
                    let chosen = rng.random_range(window.start..=window.end);
                    self.suggested = Some((window.clone(), chosen));
                }
                suggestion.retry_after_secs
            }
            Err(failure) if failure.kind != AcmeFailureKind::Refusal => {
                failure.retry_after_secs.or(Some(QUERY_INTERVAL_SECS_MIN))
            }
            Ok(None) | Err(_) => None,
        };
        let interval = interval.unwrap_or(QUERY_INTERVAL_SECS);
        self.next_query = now.saturating_add_unsigned(interval.max(QUERY_INTERVAL_SECS_MIN));
    }
}

/// The URL of a directory's renewal information, which the queries of all certificates share.
#[derive(Default)]
pub(super) struct RenewalEndpoint {
    url: Option<String>,
    valid: Range<i64>,
}

impl RenewalEndpoint {
    /// Returns `None` if the authority offers no renewal information.
    pub(super) async fn query(
        &mut self,
        client: &DirectoryClient,
        directory: &str,
        id: &CertificateIdentifier<'_>,
        now: i64,
    ) -> Result<Option<RenewalSuggestion>, AcmeFailure> {
        if !self.valid.contains(&now) {
            self.url = client.get::<DirectoryUrls>(directory).await?.0.renewal_info;
            self.valid = now..now.saturating_add_unsigned(QUERY_INTERVAL_SECS);
        }
        let Some(url) = &self.url else {
            return Ok(None);
        };
        // The ACME client's own query needs an account, and rejects an answer without `Retry-After`.
        let url = format!("{}/{id}", url.trim_end_matches('/'));
        let (info, retry_after_secs) = client.get::<RenewalInfo>(&url).await?;
        let window = info.suggested_window.parse();
        Ok(Some(RenewalSuggestion {
            window: window.ok_or_else(|| AcmeFailure::refusal(format!("{url}: invalid window")))?,
            retry_after_secs,
        }))
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct DirectoryUrls {
    renewal_info: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RenewalInfo {
    suggested_window: SuggestedWindow,
}

#[derive(Deserialize)]
struct SuggestedWindow {
    start: String,
    end: String,
}

impl SuggestedWindow {
    fn parse(&self) -> Option<Range<i64>> {
        let start = OffsetDateTime::parse(&self.start, &Rfc3339).ok()?;
        let end = OffsetDateTime::parse(&self.end, &Rfc3339).ok()?;
        (start < end).then(|| start.unix_timestamp()..end.unix_timestamp())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeSet;

    use rand::SeedableRng as _;
    use rand::rngs::StdRng;

    use super::*;

    const DAY: i64 = 86_400;

    fn answer(
        window: Range<i64>,
        retry_after_secs: Option<u64>,
    ) -> Result<Option<RenewalSuggestion>, AcmeFailure> {
        Ok(Some(RenewalSuggestion {
            window,
            retry_after_secs,
        }))
    }

    pub(in crate::acme) fn suggest(plan: &mut RenewalPlan) {
        plan.suggested = Some((0..1, 0));
    }

    #[test]
    fn renewals_are_spread_over_the_window_within_bounds() {
        let mut rng = StdRng::seed_from_u64(1);
        for (life, received, window, expected) in [
            (90 * DAY, None, DAY..DAY + 2, vec![DAY, DAY + 1, DAY + 2]),
            (90 * DAY, None, 70 * DAY..70 * DAY, vec![70 * DAY]),
            (90 * DAY, None, 89 * DAY..99 * DAY, vec![81 * DAY]),
            (90 * DAY, None, -9..-1, vec![0]),
            (90 * DAY, Some(50), 1..9, vec![3650]),
            (900, Some(50), 1..9, vec![600]),
        ] {
            let mut times = BTreeSet::new();
            for _ in 0..100 {
                let mut plan = RenewalPlan::new(0, life);
                assert_eq!(plan.renew_at(), life / 3 * 2);
                if let Some(now) = received {
                    plan.record_receipt(now);
                }
                plan.record_answer(&answer(window.clone(), None), 100, &mut rng);
                times.insert(plan.renew_at());
            }
            assert_eq!(Vec::from_iter(times), expected, "{window:?}");
        }
    }

    #[test]
    fn only_a_new_window_changes_the_chosen_time() {
        let (mut plan, mut rng) = (RenewalPlan::new(0, 90 * DAY), StdRng::seed_from_u64(1));
        let window = 50 * DAY..52 * DAY;
        plan.record_answer(&answer(window.clone(), None), 0, &mut rng);
        let chosen = plan.renew_at();
        for (answer, next_query) in [
            (answer(window.clone(), None), 21_600),
            (answer(window.clone(), Some(900)), 900),
            (answer(window, Some(0)), 60),
            (Ok(None), 21_600),
            (Err(AcmeFailure::refusal("404")), 21_600),
            (Err(AcmeFailure::new(AcmeFailureKind::Outage, "503")), 60),
        ] {
            plan.record_answer(&answer, 0, &mut rng);
            assert_eq!((plan.renew_at(), plan.next_query), (chosen, next_query));
        }
        plan.record_answer(&answer(7..7, None), 0, &mut rng);
        assert_eq!(plan.renew_at(), 7);
    }

    #[test]
    fn a_window_ends_after_its_start() {
        for (end, expected) in [
            ("1970-01-01T00:02:00Z", Some(60..120)),
            ("1970-01-01T01:02:00.25+01:00", Some(60..120)),
            ("1970-01-01T00:01:00Z", None),
            ("1970-01-01T00:00:00Z", None),
            ("tomorrow", None),
        ] {
            let window = SuggestedWindow {
                start: "1970-01-01T00:01:00Z".into(),
                end: end.into(),
            };
            assert_eq!(window.parse(), expected, "{end}");
        }
    }
}
