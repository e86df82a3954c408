//! Tasks that watch the proxy and its sites, and detect problems.

mod gauges;
pub(crate) mod imbalance;
pub(crate) mod isolation;
pub(crate) mod sites;
