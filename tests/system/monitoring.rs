//! Metrics, alerts and the dashboard, with a real Prometheus.

mod alerts;
mod dashboard;
mod discovery;
mod links;
mod metrics;
mod scrapes;
mod sites;
mod support;
