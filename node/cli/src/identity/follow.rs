//! Applies changes of an identity's files to a running command.

use std::io::ErrorKind;
use std::time::Duration;

use certs::{CredentialsError, FileError};
use mesh_core::user::UserDialer;
use mesh_io::clock::WallClock;
use mesh_io::tasks::Tasks;

use super::file::{IdentityFile, IdentityFileError};
use super::logins::Login;
use crate::connection::Notice;
use crate::watch::{FileWatch, Scanner};

/// The longest time between two reads of an identity's files, because network file systems report no changes.
const REREAD_INTERVAL: Duration = Duration::from_secs(60);

/// The time between scans without inotify. Each wakes two threads, in each of thousands of idle processes.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(8);

pub(super) fn start(
    file: &IdentityFile,
    mut scanner: Scanner,
    client: UserDialer,
    report: impl Fn(&Notice<'_>) + Send + 'static,
) -> Tasks {
    let mut tasks = Tasks::new("files of an identity");
    let Ok(file) = file.absolute() else {
        return tasks;
    };
    let argument = Login::at(file.path()).map_or("--identity", |_| "the login");
    tasks.spawn(async move {
        let mut reported = None;
        loop {
            let file = file.clone();
            #[expect(
                clippy::disallowed_methods,
                reason = "files may be on a slow disk, and this thread serves connections"
            )]
            let read = mesh_io::tasks::spawn_blocking(move || {
                // Watches first, so that no change is lost.
                let watch = FileWatch::new(scanner.watch(&file.paths()), i128::MAX);
                let loaded = file.read().and_then(|(credentials, _)| {
                    credentials.check_time(WallClock::system().tls_time())?;
                    Ok(credentials)
                });
                (watch, loaded)
            });
            let Ok((mut watch, loaded)) = read.await else {
                return;
            };
            scanner = watch.scanner();
            let error = match loaded {
                Ok(new) => client
                    .set_credentials(&new)
                    .err()
                    .map(|error| error.to_string()),
                // A pipe whose writer has served the start.
                Err(IdentityFileError::Credentials(CredentialsError::File(FileError::Io {
                    source,
                    ..
                }))) if source.kind() == ErrorKind::BrokenPipe => None,
                Err(error) => Some(error.to_string()),
            };
            if let Some(error) = error.as_ref().filter(|_| error != reported) {
                report(&Notice::Warning(&format!(
                    "{argument}: {error}; keeping the previous certificate"
                )));
            }
            reported = error;
            let _ = tokio::time::timeout(REREAD_INTERVAL, watch.changed()).await;
        }
    });
    tasks
}
