//! A node as a service of Windows, which has no standard error.

use std::path::{Path, PathBuf};

use mesh_config::{LOG_FILE_BYTES_DEFAULT, Sources};
use mesh_log::LogFile;
use mesh_os::service::Work;

use super::serve;
use crate::process::logging::report_dropped;
use crate::terminal::error::{CliError, failed, usage};
use crate::terminal::output::{self, print_error};

/// The argument that selects this way to run.
pub(crate) const FLAG: &str = "--windows-service";

/// The file that takes the place of standard error for the service with this config. It is known without reading the
/// config, so it also receives the errors of that.
pub(crate) fn default_log(config: &Path) -> PathBuf {
    config.with_file_name("log").join("mesh.log")
}

pub(super) fn run(sources: Sources) -> Result<(), CliError> {
    let log = default_log(sources.file.as_deref().unwrap_or(Path::new("")));
    let run = move || {
        let Ok(_flush) =
            output::start_with_file(LogFile::new(log, LOG_FILE_BYTES_DEFAULT), report_dropped)
        else {
            return 1;
        };
        // The process may end as soon as the service has stopped, so the error is written before that.
        match serve(sources, &|_| Ok(()), Box::new(|| {})) {
            Ok(()) => 0,
            Err(error) => {
                print_error(&error);
                if matches!(error, CliError::Usage(_)) {
                    2
                } else {
                    1
                }
            }
        }
    };
    let work = Work {
        run: Box::new(run),
        report_hang: || {
            print_error(&failed(
                "the node has stopped responding, so the service ends",
            ));
        },
    };
    mesh_os::service::run(work).map_err(|error| {
        usage(format!(
            "{FLAG} is only for the service manager of Windows ({error}): remove it to run the node here"
        ))
    })
}
