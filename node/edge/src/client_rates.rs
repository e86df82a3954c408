//! The `client_requests_per_second` of sites, at all ingresses together.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU32;

use governor::Quota;
use mesh_config::Site;
use mesh_io::slots::ApplicationId;
use mesh_proxy::edge::{Limiter, limiter, source_of};
use parking_lot::Mutex;

/// A client is forgotten when at least so many others have come since its last request.
const GENERATION_CLIENTS_MAX: usize = 32_768;

/// A client of a site. It includes the limit, so that a changed one applies at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RateKey {
    /// Clients without a known address count as one.
    source: Option<IpAddr>,
    site: ApplicationId,
    per_second: NonZeroU32,
    burst: NonZeroU32,
}

/// The recent clients, and the generation before them. A full table refuses no client, and keeps the busiest clients.
#[derive(Debug, Default)]
pub(crate) struct ClientRates(Mutex<[BTreeMap<RateKey, Limiter>; 2]>);

impl ClientRates {
    /// Counts a request, unless it exceeds the rate.
    pub(super) fn admits(&self, site: &Site, client: Option<IpAddr>) -> bool {
        let per_second = site.client_requests_per_second.and_then(NonZeroU32::new);
        per_second.is_none_or(|per_second| {
            self.count(RateKey {
                source: client.map(source_of),
                site: ApplicationId::of(&site.label),
                per_second,
                burst: site
                    .client_requests_burst
                    .and_then(NonZeroU32::new)
                    .unwrap_or(per_second),
            })
        })
    }

    fn count(&self, key: RateKey) -> bool {
        let [recent, older] = &mut *self.0.lock();
        if recent.len() == GENERATION_CLIENTS_MAX {
            *older = std::mem::take(recent);
        }
        let create = || limiter(Quota::per_second(key.per_second).allow_burst(key.burst));
        let rate = recent
            .entry(key)
            .or_insert_with(|| older.remove(&key).unwrap_or_else(create));
        rate.check().is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_crowd_neither_fills_the_table_nor_frees_a_busy_client() {
        let rates = ClientRates::default();
        let key = |number: u32| RateKey {
            source: Some(number.to_be_bytes().into()),
            site: ApplicationId(1),
            per_second: NonZeroU32::MIN,
            burst: NonZeroU32::MIN,
        };
        for number in 0..100_000 {
            assert!(rates.count(key(number)));
            if number % 10_000 == 0 {
                assert!(!rates.count(key(0)));
            }
        }
        assert!(
            rates
                .0
                .lock()
                .iter()
                .all(|it| it.len() <= GENERATION_CLIENTS_MAX)
        );
    }
}
