//! Waits for conditions, and reads metrics.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::future::Future;
use std::slice;
use std::time::Duration;

use anyhow::bail;
use prometheus::TextEncoder;
use prometheus::proto::MetricFamily;
use tokio::time::Instant;

use crate::Result;

/// The maximum time to wait for a condition. It only ends tests that hang, and asserts nothing about speed.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Returns the pause before the repetition of a check that took this time. Expensive checks, such as those that start
/// programs, would otherwise take the CPU from the nodes that they wait for.
#[must_use]
pub fn pause_after(check: Duration) -> Duration {
    (check * 3).clamp(Duration::from_millis(20), Duration::from_millis(250))
}

/// Repeats `check` until it succeeds, and returns its value.
///
/// # Errors
/// The last error of `check`, after [`PATIENCE`].
pub async fn eventually<T, F>(what: &str, mut check: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let started = Instant::now();
    loop {
        let checked = Instant::now();
        match check().await {
            Ok(value) => return Ok(value),
            Err(error) if started.elapsed() > PATIENCE => {
                return Err(error.context(format!("waited {PATIENCE:?} for: {what}")));
            }
            Err(_) => tokio::time::sleep(pause_after(checked.elapsed())).await,
        }
    }
}

/// Waits until `check` returns `true`.
///
/// # Errors
/// After [`PATIENCE`].
pub async fn until(what: &str, mut check: impl FnMut() -> bool) -> Result {
    eventually(what, || {
        let holds = check();
        async move {
            if holds {
                Ok(())
            } else {
                bail!("the condition is not met")
            }
        }
    })
    .await
}

/// The metrics of a node. Series have the names of Prometheus' text format: `name{label="value"}`.
#[derive(Debug, Clone)]
pub struct Metrics(Source);

#[derive(Debug, Clone)]
enum Source {
    Text(Series),
    /// Simulations read one series of hundreds of nodes every few milliseconds. Therefore only the requested families
    /// are encoded as text.
    Families(Vec<MetricFamily>),
}

type Series = BTreeMap<String, f64>;

fn series(text: &str) -> Result<Series> {
    let mut series = BTreeMap::new();
    for line in text
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let Some((name, value)) = line.rsplit_once(' ') else {
            bail!("not a sample: {line}")
        };
        series.insert(name.to_owned(), value.parse()?);
    }
    Ok(series)
}

impl Metrics {
    /// Parses the response of `/metrics`.
    ///
    /// # Errors
    /// If a line is neither a comment nor a sample.
    pub fn parse(text: &str) -> Result<Self> {
        Ok(Self(Source::Text(series(text)?)))
    }

    /// Returns the metrics of a node in this process.
    #[must_use]
    pub fn gather(registry: &node::metrics::Registry) -> Self {
        Self(Source::Families(registry.gather()))
    }

    /// Returns at least the series of the family `name`. Families are compared by prefix, because the series of a
    /// histogram have the suffixes `_sum`, `_count` and `_bucket`.
    fn series_of(&self, name: &str) -> Result<Cow<'_, Series>> {
        let families = match &self.0 {
            Source::Text(series) => return Ok(Cow::Borrowed(series)),
            Source::Families(families) => families,
        };
        let mut text = String::new();
        for family in families.iter().filter(|it| name.starts_with(it.name())) {
            TextEncoder::new().encode_utf8(slice::from_ref(family), &mut text)?;
        }
        Ok(Cow::Owned(series(&text)?))
    }

    /// Returns the value of a series, such as `name{label="value"}`.
    ///
    /// # Errors
    /// If there is no such series. The error contains those of the same family.
    pub fn get(&self, series: &str) -> Result<f64> {
        let family = series.split('{').next().unwrap_or(series);
        let all = self.series_of(family)?;
        match all.get(series) {
            Some(value) => Ok(*value),
            None => {
                let similar: Vec<_> = all.keys().filter(|name| name.starts_with(family)).collect();
                bail!("no series {series}; there are {similar:?}")
            }
        }
    }

    /// Returns the sum of all series of a family.
    #[must_use]
    pub fn sum(&self, family: &str) -> f64 {
        let all = self.series_of(family).unwrap_or_default();
        all.iter()
            .filter(|(name, _)| name.split('{').next() == Some(family))
            .map(|(_, value)| value)
            .sum()
    }
}
