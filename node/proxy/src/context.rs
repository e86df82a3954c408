//! What all parts of a proxy share: its settings, its phase, its metrics, and its interfaces to the process.

pub(crate) mod disconnect;
pub(crate) mod environment;
pub(crate) mod lifecycle;
pub(crate) mod member_state;
pub(crate) mod metrics;
pub(crate) mod settings;
pub(crate) mod source;
pub(crate) mod spread;
pub(crate) mod web_tls;
