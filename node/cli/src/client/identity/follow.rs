//! Applies changes of an identity's files to a running command, and warns of the end of a login by single sign-on.

use std::io::ErrorKind;
use std::time::Duration;

use certs::{CredentialsError, FileError};
use mesh_io::clock::WallClock;
use mesh_io::tasks::{Tasks, or_pending};
use mesh_user::{LoginEnd, UserDialer};

use super::file::{IdentityFile, IdentityFileError};
use super::logins::Login;
use crate::client::connection::Notice;
use crate::process::watch::{FileWatch, Scanner};

/// The longest time between two reads of an identity's files, because network file systems report no changes.
const REREAD_INTERVAL: Duration = Duration::from_secs(60);

/// The time between scans without inotify. Each wakes two threads, in each of thousands of idle processes.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(8);

/// The files are read this long before a login ends, because polling may not have found the next one yet. Streams that
/// have not moved by the end are cut.
const LAST_READ_SECS: i64 = 2;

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
        let clock = WallClock::system();
        let (mut reported, mut warned) = (None, None);
        loop {
            let (file, current) = (file.clone(), client.credentials());
            let is_sso = current.terms().is_sso;
            #[expect(
                clippy::disallowed_methods,
                reason = "files may be on a slow disk, and this thread serves connections"
            )]
            let read = mesh_io::tasks::spawn_blocking(move || {
                // Watches first, so that no change is lost.
                let watch = FileWatch::new(scanner.watch(&file.paths()), i128::MAX);
                let loaded = file.read().and_then(|(credentials, _)| {
                    // The warning below reports that end.
                    if !is_sso || credentials.chain() != current.chain() {
                        credentials.check_time(WallClock::system().tls_time())?;
                    }
                    Ok(credentials)
                });
                (watch, loaded, file.selection())
            });
            let Ok((mut watch, loaded, selection)) = read.await else {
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

            let (current, now) = (client.credentials(), clock.unix_time());
            let end = LoginEnd::of(&current);
            let warning = end.and_then(|end| end.warning(now));
            if let Some(warning) = warning.as_ref().filter(|_| warning != warned) {
                report(&Notice::Warning(&format!("{warning}{selection}")));
            }
            warned = warning;
            let last = end.and_then(|end| end.unchanged_until(now));
            let next = last.map(|last| next_read_after(last, now));
            tokio::select! {
                _ = tokio::time::timeout(REREAD_INTERVAL, watch.changed()) => {}
                () = or_pending(next.map(|last| clock.sleep_past(last))) => {}
            }
        }
    });
    tasks
}

/// Returns the second after which to read the files again, for a login whose state changes after the second `last`.
const fn next_read_after(last: i64, now: i64) -> i64 {
    let early = last - LAST_READ_SECS;
    if now <= early { early } else { last }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_are_read_shortly_before_the_end_and_at_the_end() {
        let reads = [0, 98, 99, 100].map(|now| next_read_after(100, now));
        assert_eq!(reads, [98, 98, 100, 100]);
    }
}
