//! Counts the connections of agents by version.
//!
//! An agent chooses its version text. The label is therefore reduced to three numbers, and both the number of series
//! and the rate at which they change are limited.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_link::observe::metrics::{GaugeGuard, MetricsError};
use parking_lot::Mutex;
use prometheus::{IntGaugeVec, Registry};
use tokio::time::Instant;

use super::catalog;

/// The maximum number of versions with a series, beside [`OWN`] and [`OTHER`].
const VERSIONS_MAX: usize = 16;

/// The time after its creation during which a series is not replaced by another one.
const SERIES_LIFETIME_MIN: Duration = Duration::from_secs(3600);

/// The proxy's version always has a series, so that agents cannot hide the target of a rollout.
const OWN: &str = concat!(
    env!("CARGO_PKG_VERSION_MAJOR"),
    ".",
    env!("CARGO_PKG_VERSION_MINOR"),
    ".",
    env!("CARGO_PKG_VERSION_PATCH")
);

/// The label of texts that are not versions, and of versions beyond the limit.
const OTHER: &str = "other";

#[derive(Debug, Clone)]
pub(crate) struct VersionMetrics {
    connections: IntGaugeVec,
    /// When the series of each version was created.
    created: Arc<Mutex<BTreeMap<String, Instant>>>,
}

impl VersionMetrics {
    pub(super) fn new(registry: &Registry) -> Result<Self, MetricsError> {
        let connections = catalog::AGENTS_BY_VERSION.register(registry)?;
        for label in [OWN, OTHER] {
            connections.with_label_values(&[label]);
        }
        Ok(Self {
            connections,
            created: Arc::default(),
        })
    }

    /// Counts a connection while the guard exists.
    pub(crate) fn count(&self, version: &str, now: Instant) -> GaugeGuard {
        // Held until the series is incremented, so that it is not replaced as unused.
        let mut created = self.created.lock();
        let label =
            release(version).filter(|label| label == OWN || self.reserve(&mut created, label, now));
        let label = label.as_deref().unwrap_or(OTHER);
        GaugeGuard::new(&self.connections.with_label_values(&[label]))
    }

    /// Returns whether `label` may have a series. At the limit, it replaces an unused one.
    fn reserve(&self, created: &mut BTreeMap<String, Instant>, label: &str, now: Instant) -> bool {
        if created.contains_key(label) {
            return true;
        }
        if created.len() == VERSIONS_MAX {
            let unused = created.iter().find(|(label, since)| {
                now.duration_since(**since) >= SERIES_LIFETIME_MIN
                    && self.connections.with_label_values(&[label]).get() == 0
            });
            let Some(unused) = unused.map(|(label, _)| label.clone()) else {
                return false;
            };
            // Fails only if the series does not exist.
            let _ = self.connections.remove_label_values(&[&unused]);
            created.remove(&unused);
        }
        created.insert(label.to_owned(), now);
        true
    }
}

/// Returns `MAJOR.MINOR.PATCH` of a version, without its pre-release and build.
fn release(version: &str) -> Option<String> {
    let numbers = version.split(['-', '+']).next()?.split('.');
    let numbers: Vec<u16> = numbers
        .map(|number| number.parse().ok())
        .collect::<Option<_>>()?;
    let [major, minor, patch] = numbers[..] else {
        return None;
    };
    Some(format!("{major}.{minor}.{patch}"))
}

#[cfg(test)]
mod tests {
    use mesh_link::observe::metrics::values_by_label;

    use super::*;

    #[test]
    fn version_labels_are_three_numbers() {
        for (version, label) in [
            ("0.1.0", Some("0.1.0")),
            ("1.20.3-rc.1+abc", Some("1.20.3")),
            ("01.002.3", Some("1.2.3")),
            ("", None),
            ("1.2", None),
            ("1.2.3.4", None),
            ("1.2.65536", None),
            ("1.2.3\"} 1", None),
            ("<b>call 555</b>", None),
        ] {
            assert_eq!(release(version).as_deref(), label, "{version}");
        }
    }

    #[tokio::test]
    async fn series_of_versions_are_bounded() {
        let versions = VersionMetrics::new(&Registry::new()).unwrap();
        let series = || values_by_label(&versions.connections);
        let start = Instant::now();
        let mut guards: Vec<_> = (0..100)
            .map(|patch| versions.count(&format!("99.0.{patch}"), start))
            .collect();
        let _own = versions.count(env!("CARGO_PKG_VERSION"), start);
        assert_eq!(series().len(), 18);
        assert_eq!((series()[OWN], series()[OTHER]), (1, 84));

        // Reconnects with new versions create no series.
        guards.truncate(1);
        let _early = versions.count("99.1.0", start + SERIES_LIFETIME_MIN / 2);
        assert_eq!(series()[OTHER], 1);

        let _late = versions.count("99.1.0", start + SERIES_LIFETIME_MIN);
        assert_eq!(series().len(), 18);
        assert_eq!((series()["99.0.0"], series()["99.1.0"]), (1, 1));
    }
}
