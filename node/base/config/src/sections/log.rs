//! `[log]`

use std::path::PathBuf;

use crate::declare::settings;
use crate::filter::{log_filter, log_filter_warning};
use crate::setting::Setting;
use crate::values::{GIB, KIB, path, size, string, word};

/// The default of `log.file_size_max`.
pub const LOG_FILE_BYTES_DEFAULT: u64 = 10 << 20;

settings! {
    /// The log filter and format.
    #[derive(Debug, Clone, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct LogConfig from LogSection;

    optional {
        /// A level, or a filter as in `"info,node::quic=debug"` or `"info,access=off"`.
        ///
        /// The levels are `off`, `error`, `warn`, `info`, `debug` and `trace`. A level that
        /// `mesh log-level` has set takes precedence.
        filter as level: String = "info".into() => filter().live(),
        /// The format of a line.
        ///
        /// `json` writes one object per line.
        format: LogFormat = LogFormat::Text => word([("text", LogFormat::Text), ("json", LogFormat::Json)]),
        /// A file that receives the log instead of standard error.
        ///
        /// The node creates the file and its directory, for its own account alone.
        file: Option<PathBuf> = None => file().optional().example(r#""mesh.log""#),
        /// The size at which the file is renamed to `FILE.overflow`.
        ///
        /// That replaces the previous `FILE.overflow`, so the log takes at most twice this size.
        file_size_max: u64 = LOG_FILE_BYTES_DEFAULT => size(64 * KIB..=GIB),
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

fn file() -> Setting<PathBuf> {
    path().and_then(|check, key, path| {
        if check.written(key)? == "" {
            return check.reject(key, "is empty", "write the path of a file, or remove it");
        }
        Some(path)
    })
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
