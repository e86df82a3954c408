//! Declares metrics: each has one entry in a catalog, with its name, its help, its labels and its row in the manual.
//!
//! `BLESS=1 cargo test metric_tables` writes the rows into
//! `docs/reference/metrics.md`.
//!
//! This crate is a part of `node`, and only what `node` re-exports is stable.

#![allow(
    missing_docs,
    reason = "most items are public only for other crates of the workspace"
)]

use std::marker::PhantomData;

use prometheus::core::Collector;
use prometheus::{
    Counter, CounterVec, Gauge, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec,
    IntGauge, IntGaugeVec, Opts, Registry,
};

/// The buckets of all histograms, in seconds: from loopback to a request deadline.
const NETWORK_SECONDS: &[f64] = &[
    0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];

/// Declares a constant [`Metric`] for each entry, and the [`Table`] of all of them.
///
/// The doc comment of an entry is its meaning in the manual. Without one, the manual shows the help.
///
/// ```text
/// metrics! {
///     pub const AGENTS: "Agents", role "agent";
///
///     /// Connection attempts in progress.
///     INFLIGHT_LEASES: IntGauge = Declaration::new("mesh_agent_inflight_leases", "Attempts in progress.");
/// }
/// ```
#[macro_export]
macro_rules! metrics {
    (
        $visibility:vis const $table:ident: $heading:literal, role $role:literal;
        $($(#[doc = $meaning:literal])* $name:ident: $family:ty = $declaration:expr;)+
    ) => {
        $(
            $(#[doc = $meaning])*
            $visibility const $name: $crate::Metric<$family> = $crate::Metric::new($declaration);
        )+

        const $table: $crate::Table = $crate::Table {
            heading: $heading,
            role: $role,
            rows: &[$($crate::Row {
                kind: <$family as $crate::Family>::KIND,
                declaration: $name.declaration,
                meaning: concat!($($meaning),*),
            }),+],
        };
    };
}

/// What a metric is, apart from its type.
#[derive(Debug, Clone, Copy)]
pub struct Declaration {
    pub name: &'static str,
    pub help: &'static str,
    pub labels: &'static [Label],
    /// Replaces the role of its table in the manual.
    pub role: Option<&'static str>,
}

impl Declaration {
    #[must_use]
    pub const fn new(name: &'static str, help: &'static str) -> Self {
        Self {
            name,
            help,
            labels: &[],
            role: None,
        }
    }

    /// If all labels are [closed](Label::closed), each series exists from the start, so that a rate over it is right from
    /// the first event.
    #[must_use]
    pub const fn labels(mut self, labels: &'static [Label]) -> Self {
        self.labels = labels;
        self
    }

    /// For a metric that only some nodes of its role have, as in `proxy, if any`.
    #[must_use]
    pub const fn role(mut self, role: &'static str) -> Self {
        self.role = Some(role);
        self
    }

    /// Returns each combination of the values of the labels, or none if a label is open.
    fn known_series(&self) -> Vec<Vec<&'static str>> {
        let mut series = vec![Vec::new()];
        for label in self.labels {
            let values = label.values.map(|list| list()).unwrap_or_default();
            let extended = series.iter().flat_map(|start: &Vec<&str>| {
                values.iter().map(|value| [start, &[*value][..]].concat())
            });
            series = extended.collect();
        }
        series
    }
}

/// A label of a metric.
#[derive(Debug, Clone, Copy)]
pub struct Label {
    pub name: &'static str,
    /// `None` for an open label.
    pub values: Option<fn() -> Vec<&'static str>>,
    /// Describes the values in the manual, in place of their list.
    pub description: Option<&'static str>,
}

impl Label {
    /// A label whose values come from the config or from the fleet. Its owner creates, limits and removes the series.
    #[must_use]
    pub const fn open(name: &'static str) -> Self {
        Self {
            name,
            values: None,
            description: None,
        }
    }

    /// A label that has only these values.
    #[must_use]
    pub const fn closed(name: &'static str, values: fn() -> Vec<&'static str>) -> Self {
        Self {
            values: Some(values),
            ..Self::open(name)
        }
    }

    #[must_use]
    pub const fn described(mut self, description: &'static str) -> Self {
        self.description = Some(description);
        self
    }
}

/// The declaration of a metric of the type `F`.
#[derive(Debug)]
pub struct Metric<F> {
    pub declaration: Declaration,
    family: PhantomData<fn() -> F>,
}

impl<F: Family> Metric<F> {
    #[must_use]
    pub const fn new(declaration: Declaration) -> Self {
        Self {
            declaration,
            family: PhantomData,
        }
    }

    /// Creates the metric without registering it, for a collector of its own.
    ///
    /// # Errors
    /// Returns an error if Prometheus does not accept a name.
    pub fn create(&self) -> prometheus::Result<F> {
        let Declaration {
            name, help, labels, ..
        } = self.declaration;
        let labels: Vec<&str> = labels.iter().map(|label| label.name).collect();
        F::create(
            Opts::new(name, help),
            &labels,
            &self.declaration.known_series(),
        )
    }

    /// Creates the metric, and adds it to `registry`.
    ///
    /// # Errors
    /// As [`Self::create`], or if the registry already has it.
    pub fn register(&self, registry: &Registry) -> prometheus::Result<F> {
        let family = self.create()?;
        registry.register(Box::new(family.clone()))?;
        Ok(family)
    }
}

/// A type of metric.
pub trait Family: Collector + Clone + 'static {
    /// As in the line `# TYPE`.
    const KIND: &'static str;

    /// # Errors
    /// Returns an error if Prometheus does not accept a name.
    fn create(options: Opts, labels: &[&str], series: &[Vec<&str>]) -> prometheus::Result<Self>;
}

/// Implements [`Family`] for types without labels, and for types with labels.
macro_rules! families {
    ($kind:literal, $options:expr; $($single:ty),+; $($labelled:ty),+) => {
        $(impl Family for $single {
            const KIND: &'static str = $kind;

            fn create(options: Opts, _: &[&str], _: &[Vec<&str>]) -> prometheus::Result<Self> {
                Self::with_opts($options(options))
            }
        })+
        $(impl Family for $labelled {
            const KIND: &'static str = $kind;

            fn create(options: Opts, labels: &[&str], series: &[Vec<&str>]) -> prometheus::Result<Self> {
                let family = Self::new($options(options), labels)?;
                for values in series {
                    family.get_metric_with_label_values(values)?;
                }
                Ok(family)
            }
        })+
    };
}

families!("counter", Opts::from; IntCounter, Counter; IntCounterVec, CounterVec);
families!("gauge", Opts::from; IntGauge, Gauge; IntGaugeVec);
families!("histogram", with_buckets; Histogram; HistogramVec);

fn with_buckets(options: Opts) -> HistogramOpts {
    HistogramOpts::from(options).buckets(NETWORK_SECONDS.to_vec())
}

/// The rows that one catalog has under a heading of the manual.
#[derive(Debug)]
pub struct Table {
    pub heading: &'static str,
    /// `proxy`, `agent` or `both`.
    pub role: &'static str,
    pub rows: &'static [Row],
}

/// A metric in the manual.
#[derive(Debug)]
pub struct Row {
    pub kind: &'static str,
    pub declaration: Declaration,
    /// Empty if the manual shows the help.
    pub meaning: &'static str,
}
