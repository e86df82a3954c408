//! Renews a login over the connection of a command, which does not depend on the result.
//!
//! Commands share the schedule through a file: one process makes an attempt, and the others skip it.

use std::fs::{File, TryLockError};
use std::io::{Read as _, Seek as _, Write as _};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use certs::{Credentials, format_utc};
use mesh_api::expiry;
use mesh_config::input::read_text;
use mesh_config::{CredentialFiles, ReplacedCertificates};
use mesh_io::clock::WallClock;
use mesh_io::tasks::Tasks;
use mesh_io::throttle::Throttle;
use mesh_link::renewal;
use mesh_proto::name::NodeName;
use mesh_proto::renewal::EARLY_RETRY;
use mesh_user::{Request, UserConfig, UserDialer};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::file::{is_same_mesh, new_file_remedy};
use super::logins::Login;
use crate::client::connection;
use crate::terminal::print::remark;

/// The longest time between two looks at the login and the wall clock. Timers do not notice a suspended host.
const CHECK_INTERVAL_SECS: i64 = 60;

/// The bounds of the time between two attempts.
const RETRY_SECS_MIN: i64 = 60;
const RETRY_SECS_MAX: i64 = 3600;

/// How long a command that needs no connection of its own waits for one.
const CONNECT_WAIT: Duration = Duration::from_secs(3);

/// How long a finished command waits for the signer to accept the dial.
const DIAL_WAIT: Duration = Duration::from_millis(500);

/// How long it then waits for the certificate.
const EXCHANGE_WAIT: Duration = Duration::from_secs(3);

/// How often one command repeats its warning.
const WARNING_INTERVAL: Duration = Duration::from_secs(3600);

/// The size limit of the file with the time of the last attempt.
const ATTEMPT_BYTES_MAX: u64 = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RenewalStep {
    Idle,
    Dialling,
    Exchanging,
}

/// The task that renews a login. Dropping it cancels an attempt, which leaves a valid login.
#[derive(Debug)]
pub(crate) struct LoginRenewal {
    step: watch::Receiver<RenewalStep>,
    abandon: CancellationToken,
    tasks: Tasks,
}

impl LoginRenewal {
    /// Without a login, this does nothing.
    pub(super) fn start(
        login: Option<Login>,
        credentials: Arc<Credentials>,
        client: UserDialer,
    ) -> Self {
        let (sender, step) = watch::channel(RenewalStep::Idle);
        let mut tasks = Tasks::new("renewal of a login");
        let abandon = CancellationToken::new();
        if let Some(login) = login {
            let renewer = LoginRenewer {
                login,
                client,
                clock: WallClock::system(),
                step: sender,
                abandon: abandon.clone(),
                warnings: Throttle::every(WARNING_INTERVAL),
            };
            tasks.spawn(renewer.run(credentials));
        }
        Self {
            step,
            abandon,
            tasks,
        }
    }

    /// Gives a running attempt a short time, because most commands end before it does.
    pub(crate) async fn finish(mut self) {
        // The task may not have run yet.
        tokio::task::yield_now().await;
        for (step, wait) in [
            (RenewalStep::Dialling, DIAL_WAIT),
            (RenewalStep::Exchanging, EXCHANGE_WAIT),
        ] {
            let _ = tokio::time::timeout(wait, self.step.wait_for(|now| *now != step)).await;
        }
        // The attempt may still have to warn.
        self.abandon.cancel();
        let _ = tokio::time::timeout(
            DIAL_WAIT,
            self.step.wait_for(|now| *now == RenewalStep::Idle),
        )
        .await;
        self.tasks.shutdown(Duration::ZERO).await;
    }
}

/// Makes one attempt over a connection of its own, unless none is due.
pub(super) async fn attempt_once(login: Login, config: UserConfig) {
    let (current, now) = (config.credentials.clone(), WallClock::system().unix_time());
    let last = read_text(&login.attempt_path(), ATTEMPT_BYTES_MAX).ok();
    let last = last.and_then(|text| text.trim().parse().ok());
    if !is_due(&current, now) || last.is_some_and(|last| is_waiting(&current, last, now)) {
        return;
    }
    let Ok(client) = connection::start(config, |_| {}) else {
        return;
    };
    if let Ok(Ok(())) = tokio::time::timeout(CONNECT_WAIT, client.connected()).await {
        LoginRenewal::start(Some(login), current, client.dialer())
            .finish()
            .await;
    } else {
        // This uses up the attempt, because each further command would wait too.
        drop(claim(&login, &current, now));
    }
    let _ = tokio::time::timeout(DIAL_WAIT, client.shutdown()).await;
}

struct LoginRenewer {
    login: Login,
    client: UserDialer,
    clock: WallClock,
    step: watch::Sender<RenewalStep>,
    /// Cancelled when the command waits no longer.
    abandon: CancellationToken,
    warnings: Throttle<()>,
}

impl LoginRenewer {
    async fn run(mut self, mut current: Arc<Credentials>) {
        // A host that is offline must not use up the attempt.
        while self.client.wait_until_connected().await {
            let now = self.clock.unix_time();
            if is_due(&current, now) {
                self.step.send_replace(RenewalStep::Dialling);
                Box::pin(self.attempt(&current, now)).await;
                self.step.send_replace(RenewalStep::Idle);
            }
            let until_due = Some(renewal::due(&current) - now).filter(|secs| *secs > 0);
            let secs = until_due.map_or(CHECK_INTERVAL_SECS, |secs| secs.min(CHECK_INTERVAL_SECS));
            tokio::time::sleep(Duration::from_secs(secs.unsigned_abs())).await;
            // Only now, so that a short command does not open a second connection.
            let login = self.login.clone();
            if let Some((_, stored)) = on_thread(move || login.read().ok()).await
                && is_same_mesh(&stored, &current)
                && self.client.set_credentials(&stored).is_ok()
            {
                current = Arc::new(stored);
            }
        }
    }

    async fn attempt(&mut self, current: &Arc<Credentials>, now: i64) {
        let result = self
            .abandon
            .run_until_cancelled(self.renew(current, now))
            .await;
        let Err(error) =
            result.unwrap_or_else(|| Err(anyhow!("the signer did not answer in time")))
        else {
            return;
        };
        // Many clusters have no signer, so an earlier warning would be noise.
        if expiry::is_renewal_overdue(current, now) && self.warnings.should_report(()) {
            let warning = format!(
                "warning: the login to {} expires at {}, and was not renewed: {error:#}; if this continues, {remedy}\n",
                self.login.cluster,
                format_utc(current.not_after()),
                remedy = new_file_remedy(),
            );
            on_thread(move || {
                remark(&warning);
                Some(())
            })
            .await;
        }
    }

    /// Also succeeds if it is the turn of another process.
    async fn renew(&self, current: &Arc<Credentials>, now: i64) -> anyhow::Result<()> {
        let (login, claimed) = (self.login.clone(), current.clone());
        let claimed = on_thread(move || claim(&login, &claimed, now).transpose()).await;
        let Some((_lock, signer)) = claimed.transpose()? else {
            return Ok(());
        };
        ensure!(current.is_renewable(), "that is its final end");
        let request = Request {
            agent: signer.into(),
            target: renewal::target(),
        };
        let stream = self.client.dial(&request, None).await?;
        self.step.send_replace(RenewalStep::Exchanging);
        let renewed = renewal::renew(stream, current, &self.clock).await?;
        if renewal::should_discard(current, &renewed.credentials, now) {
            return Ok(());
        }
        let mut replaced = ReplacedCertificates::default();
        replaced.insert(current, &renewed.credentials);
        let path = self.login.path();
        renewal::save(&CredentialFiles::Join(path.to_owned()), &renewed, &replaced)
            .await
            .map_err(|error| anyhow!("cannot write {}: {error}", path.display()))?;
        Ok(())
    }
}

/// Whether a renewal of this certificate should be attempted.
fn is_due(credentials: &Credentials, now: i64) -> bool {
    // A login by single sign-on may have replaced the one with which the command started.
    !credentials.terms().is_sso
        && (renewal::due(credentials)..=credentials.not_after()).contains(&now)
}

/// Whether the wait after an attempt at `last` still lasts. It does not apply if the clock was set back.
fn is_waiting(credentials: &Credentials, last: i64, now: i64) -> bool {
    if renewal::is_early(credentials, last) {
        return (last..last.saturating_add_unsigned(EARLY_RETRY.as_secs())).contains(&now);
    }
    !may_retry(last, credentials.not_after(), now)
}

/// The wait after a regular attempt is an eighth of the remaining life, within the bounds.
fn may_retry(last: i64, not_after: i64, now: i64) -> bool {
    let wait = (not_after.saturating_sub(last) / 8).clamp(RETRY_SECS_MIN, RETRY_SECS_MAX);
    !(last..last.saturating_add(wait)).contains(&now)
}

/// Records an attempt, and returns its lock and the signer. Returns `None` if another process makes one or has made one
/// recently, or if the login has another certificate.
fn claim(
    login: &Login,
    current: &Credentials,
    now: i64,
) -> anyhow::Result<Option<(File, NodeName)>> {
    // Under sudo, a new file would belong to root.
    let is_owner = mesh_os::fs::is_own(&login.path().metadata()?);
    let unwritable = || format!("cannot write {}", login.attempt_path().display());
    let mut file =
        mesh_os::fs::open_record(&login.attempt_path(), is_owner).with_context(unwritable)?;
    if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
        return Ok(None);
    }
    let mut text = String::new();
    let _ = (&file).take(ATTEMPT_BYTES_MAX).read_to_string(&mut text);
    let last = text.trim().parse::<i64>();
    if last.is_ok_and(|last| is_waiting(current, last, now))
        || !login
            .read()
            .is_ok_and(|(_, stored)| stored.chain() == current.chain())
    {
        return Ok(None);
    }
    let recorded = file
        .set_len(0)
        .and_then(|()| file.rewind())
        .and_then(|()| file.write_all(format!("{now}\n").as_bytes()));
    recorded.with_context(unwritable)?;
    Ok(Some((
        file,
        login.signer().map_err(|error| anyhow!("{error}"))?,
    )))
}

#[expect(
    clippy::disallowed_methods,
    reason = "a slow disk or terminal must not stop the thread that serves connections"
)]
async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> Option<T> + Send + 'static,
) -> Option<T> {
    mesh_io::tasks::spawn_blocking(work).await.ok()?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_become_more_frequent_towards_the_expiry() {
        const LAST: i64 = 1_000_000;
        for (left_secs, wait_secs) in [(864_000, 3600), (8000, 1000), (100, 60)] {
            let may_retry = |now| may_retry(LAST, LAST + left_secs, now);
            assert!(!may_retry(LAST) && !may_retry(LAST + wait_secs - 1));
            assert!(may_retry(LAST + wait_secs));
            assert!(may_retry(LAST - 1), "the clock was set back");
        }
    }
}
