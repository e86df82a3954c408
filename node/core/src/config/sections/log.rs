//! `[log]`

use crate::config::declare::settings;
use crate::config::filter::{log_filter, log_filter_warning};
use crate::config::setting::Setting;
use crate::config::values::{string, word};

settings! {
    /// The log filter and format.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct LogConfig from LogSection, stored in LogKeys;

    optional {
        /// A level, or a filter as in `"info,node::quic=debug"` or `"info,access=off"`.
        ///
        /// The levels are `off`, `error`, `warn`, `info`, `debug` and `trace`. A level that
        /// `mesh log-level` has set takes precedence.
        filter: String = "info".into() => filter().named("level").live(),
        /// The format of a line.
        ///
        /// `json` writes one object per line.
        format: LogFormat = LogFormat::Text => word([("text", LogFormat::Text), ("json", LogFormat::Json)]),
    }
}

impl Default for LogConfig {
    fn default() -> Self {
        Self::with_defaults()
    }
}

/// The format of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// Text for people.
    Text,
    /// One JSON object per line.
    Json,
}

fn filter() -> Setting<String> {
    string("level or filter", |check, key, text| {
        match log_filter(text) {
            Ok(_) => {
                if let Some(warning) = log_filter_warning(text) {
                    check.warn(key, &warning);
                }
                Some(text.trim().to_owned())
            }
            Err(error) => check.reject(key, error.what, error.remedy),
        }
    })
    .shown(String::clone)
}
