//! Renews the certificate of a running node.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use certs::{Credentials, Renewed, format_utc};
use mesh_api::expiry::{self, Lifetime};
use mesh_config::{
    CredentialFiles, RenewalSettings, ReplacedCertificates, StateFile, expired_text,
};
use mesh_io::changes::Watcher;
use mesh_io::clock::{CLOCK_INTERVAL, WallClock};
use mesh_io::throttle::Throttle;
use mesh_proto::name::NodeName;
use mesh_proto::renewal::Schedule;
use tokio::time::Instant;

use super::client::AttemptError;
use super::{RenewalHistory, save, schedule, should_discard};
use crate::hooks::Hooks;
use crate::log_target;
use crate::observe::metrics::NodeMetrics;

/// The wait before the node tries again to save a certificate.
const SAVE_RETRY: Duration = Duration::from_secs(60);

/// How often the same failure is logged.
const WARNING_INTERVAL: Duration = Duration::from_secs(6 * 3600);

/// The parts of a renewal that depend on the role.
pub trait RenewingNode: Send + Sync {
    fn credentials(&self) -> Arc<Credentials>;

    fn settings(&self) -> RenewalSettings;

    /// Subscribes to changes of the config.
    fn changes(&self) -> Watcher;

    /// Reaches the signer, and requests a successor of `current`.
    fn request(
        &self,
        signer: &NodeName,
        current: &Arc<Credentials>,
    ) -> impl Future<Output = Result<Renewed, AttemptError>> + Send;

    /// Uses these credentials from now on.
    fn install(&self, credentials: Arc<Credentials>) -> Result<(), String>;

    /// Stores a renewed certificate, as [`save`] does.
    fn save(
        &self,
        files: &CredentialFiles,
        renewed: &Renewed,
        replaced: &ReplacedCertificates,
    ) -> impl Future<Output = io::Result<bool>> + Send {
        save(files, renewed, replaced)
    }

    /// Receives the validity of the certificate in the files when they lack the renewed one, and `None` when that ends.
    fn set_outdated_files(&self, _lifetime: Option<Lifetime>) {}

    /// Repeatedly receives the result of [`expiry::future_warning`].
    fn set_future_warning(&self, _warning: Option<String>) {}

    /// Repeatedly receives the error of the last attempt for the current certificate, while further ones will follow.
    fn set_failure(&self, _error: Option<&AttemptError>) {}
}

/// The task that renews a node's certificate.
pub struct Renewer<N> {
    pub node: N,
    pub history: RenewalHistory,
    pub clock: WallClock,
    pub metrics: NodeMetrics,
    pub hooks: Hooks,
}

/// The state of the task for one certificate.
struct CertificateState {
    credentials: Arc<Credentials>,
    schedule: Schedule,
    is_renewable: bool,
    /// The end of its validity or of its grace.
    usable_until: i64,
    warnings: Throttle<&'static str>,
    /// Set while the files lack this certificate, with the time of the last attempt to write them.
    unsaved: Option<(Box<Renewed>, Instant)>,
    /// Whether this certificate is saved only in a place that the next start may not have.
    is_volatile: bool,
    failure: Option<AttemptError>,
}

impl CertificateState {
    fn new(credentials: Arc<Credentials>) -> Self {
        Self {
            schedule: schedule(&credentials),
            is_renewable: credentials.is_renewable() && credentials.enrolment().is_none(),
            usable_until: credentials.renewable_until(),
            credentials,
            warnings: Throttle::every(WARNING_INTERVAL),
            unsaved: None,
            is_volatile: false,
            failure: None,
        }
    }

    /// Begins again with another certificate. A change among those of one file does not alter whether that is saved.
    fn replace(&mut self, credentials: Arc<Credentials>) {
        let old = std::mem::replace(self, Self::new(credentials));
        if old.credentials.latest_leaf() == self.credentials.latest_leaf() {
            self.unsaved = old.unsaved;
            self.is_volatile = old.is_volatile;
        }
    }

    fn handle_saved(&mut self, written: &CredentialFiles, settings: &RenewalSettings) {
        self.is_volatile = settings.is_volatile(written);
        if self.is_volatile {
            tracing::warn!(
                target: log_target::RENEWAL,
                "{} is in memory or on an overlay, so the renewed certificate may be lost: mount a volume there, or set state_dir",
                written.cert().display()
            );
        }
    }
}

/// What became of a certificate that the signer has issued.
enum Attempt {
    Installed(Box<Renewed>),
    /// See [`should_discard`].
    Discarded,
    /// A reload has brought another one meanwhile.
    Outdated,
}

impl<N: RenewingNode> Renewer<N> {
    /// Never completes. The steps are boxed, because they are rare.
    pub async fn run(self) {
        let mut changes = self.node.changes();
        let mut state = CertificateState::new(self.node.credentials());
        let enrolled = self.node.settings().enrolled;
        let unsaved = enrolled.and_then(|enrolled| enrolled.unsaved.clone());
        state.unsaved = unsaved.map(|renewed| (Box::new(renewed), Instant::now()));
        let mut saved = Lifetime::of(&state.credentials);
        let mut outdated_files = None;
        loop {
            let now = self.clock.unix_time();
            if let Err(error) = self.follow_clock(now)
                && state.warnings.should_report("clock")
            {
                tracing::warn!(target: log_target::RENEWAL, %error, "cannot change to the certificate that is valid now");
            }
            let current = self.node.credentials();
            let settings = self.node.settings();
            let future = expiry::future_warning(&current, now);
            if current.chain() != state.credentials.chain() {
                state.replace(current);
            }
            if let Some(warning) = &future
                && state.warnings.should_report("future")
            {
                tracing::warn!(target: log_target::RENEWAL, "{warning}: check the clocks of this host and the signer");
            }
            self.node.set_future_warning(future);
            let is_durable = state.unsaved.is_none() && !state.is_volatile;
            if is_durable {
                saved = Lifetime::of(&state.credentials);
            }
            let outdated = (!is_durable).then_some(saved);
            if std::mem::replace(&mut outdated_files, outdated) != outdated {
                self.report_outdated_files(outdated);
            }
            let is_expired = now > state.usable_until;
            if is_expired && state.warnings.should_report("expired") {
                let (what, remedy) = expired_text(&state.credentials, settings.files.as_ref(), &[]);
                tracing::warn!(target: log_target::RENEWAL, "{what}: {remedy}");
            }
            let signer = settings
                .signer
                .filter(|_| !is_expired && state.is_renewable);
            let next = state.schedule.next_attempt(now);
            self.metrics.set_next_renewal(signer.as_ref().map(|_| next));
            self.node
                .set_failure(signer.as_ref().and(state.failure.as_ref()));
            if let Some(signer) = signer.filter(|_| next <= now) {
                state.failure = None;
                match Box::pin(self.attempt(&signer)).await {
                    Ok(Attempt::Installed(renewed)) => {
                        state = Box::pin(self.succeeded(renewed)).await;
                    }
                    Ok(Attempt::Discarded) => {
                        state.schedule.handle_discarded(self.clock.unix_time());
                    }
                    Ok(Attempt::Outdated) => {}
                    Err(error) => {
                        self.failed(&mut state, &signer, &error);
                        state.failure = Some(error);
                    }
                }
                continue;
            }
            if let Some((renewed, _)) = state
                .unsaved
                .take_if(|(_, tried)| tried.elapsed() >= SAVE_RETRY)
            {
                Box::pin(self.store(&mut state, renewed, true)).await;
            }
            // Waking at the exact second preserves the jitter.
            let remaining = u64::try_from(next - now).ok().filter(|secs| *secs > 0);
            let wait = remaining
                .map_or(CLOCK_INTERVAL, Duration::from_secs)
                .min(CLOCK_INTERVAL);
            let _ = tokio::time::timeout(wait, changes.changed()).await;
        }
    }

    /// Returns to a former certificate while the last one is not valid yet, and to the last one once it is.
    fn follow_clock(&self, now: i64) -> Result<(), String> {
        let mut replaced = self.history.lock();
        let current = self.node.credentials();
        if let Some(chosen) = current.changed_at(now) {
            self.node.install(Arc::new(chosen.clone()))?;
            // A reload must not undo this.
            replaced.insert(&current, &chosen);
        }
        Ok(())
    }

    /// The next start needs the certificate in the files, so its expiry must remain visible.
    fn report_outdated_files(&self, lifetime: Option<Lifetime>) {
        match lifetime {
            Some(lifetime) => self.metrics.set_cert_expiry("saved", lifetime.not_after),
            None => self.metrics.forget_certificate("saved"),
        }
        self.node.set_outdated_files(lifetime);
    }

    /// Requests a certificate and installs it.
    async fn attempt(&self, signer: &NodeName) -> Result<Attempt, AttemptError> {
        let before = self.node.credentials();
        let renewed = self.node.request(signer, &before).await?;
        let mut replaced = self.history.lock();
        let current = self.node.credentials();
        if current.chain() != before.chain() {
            return Ok(Attempt::Outdated);
        }
        if should_discard(&current, &renewed.credentials, self.clock.unix_time()) {
            tracing::debug!(target: log_target::RENEWAL, "keeping the certificate, because its renewal would end sooner");
            return Ok(Attempt::Discarded);
        }
        let new = renewed
            .credentials
            .with_authorities_of(&current)
            .map_err(AttemptError::invalid)?;
        self.node
            .install(Arc::new(new))
            .map_err(AttemptError::Invalid)?;
        replaced.insert(&current, &renewed.credentials);
        Ok(Attempt::Installed(Box::new(renewed)))
    }

    async fn succeeded(&self, renewed: Box<Renewed>) -> CertificateState {
        let mut state = CertificateState::new(Arc::new(renewed.credentials.clone()));
        state.schedule.handle_renewed(self.clock.unix_time());
        self.store(&mut state, renewed, false).await;
        self.count(if state.unsaved.is_some() {
            "not_saved"
        } else {
            "ok"
        });
        tracing::info!(target: log_target::RENEWAL, until = %format_utc(state.credentials.not_after()), "renewed the certificate");
        state
    }

    /// Saves a certificate to the node's files, and passes it to the program. If either fails, both are due again.
    async fn store(&self, state: &mut CertificateState, renewed: Box<Renewed>, is_retry: bool) {
        let mut is_stored = true;
        if let Some(files) = self.node.settings().files {
            match self.save(&files, &renewed).await {
                Ok(Some(written)) => {
                    if is_retry {
                        tracing::info!(
                            target: log_target::RENEWAL,
                            "saved the renewed certificate to {}",
                            written.cert().display()
                        );
                    }
                    state.handle_saved(&written, &self.node.settings());
                }
                Ok(None) => {}
                Err(error) => {
                    if !is_retry {
                        self.warn_of_unsaved(&files, &error);
                    }
                    is_stored = false;
                }
            }
        }
        is_stored &= self.hooks.store_certificate(&renewed).await.is_ok();
        state.unsaved = (!is_stored).then(|| (renewed, Instant::now()));
    }

    fn warn_of_unsaved(&self, files: &CredentialFiles, error: &io::Error) {
        let has_secret = |file: &StateFile| file.secret.is_some();
        let is_in_secret = matches!(files, CredentialFiles::State(file) if has_secret(file))
            || self
                .node
                .settings()
                .fallback
                .as_ref()
                .is_some_and(has_secret);
        // The errors of a Secret have their own remedies.
        let remedy = if is_in_secret {
            ""
        } else {
            "; free space on the disk, or set a writable state_dir, or kubernetes.secret"
        };
        tracing::warn!(
            target: log_target::RENEWAL,
            "cannot save the renewed certificate to {}, it is kept in memory until the next restart: {error}{remedy}",
            files.cert().display()
        );
    }

    fn failed(&self, state: &mut CertificateState, signer: &NodeName, error: &AttemptError) {
        let now = self.clock.unix_time();
        if now > state.credentials.not_after() {
            // An expired agent is disconnected, so the wait must not grow.
            state.schedule = schedule(&state.credentials);
        }
        state.schedule.handle_failure(now);
        self.count(error.result());
        let end = state.credentials.not_after();
        let is_urgent = expiry::is_renewal_overdue(&state.credentials, now);
        if (is_urgent || !error.is_expected()) && state.warnings.should_report(error.result()) {
            tracing::warn!(
                target: log_target::RENEWAL,
                %signer, %error, expires = %format_utc(end),
                "cannot renew the certificate; check the signer (`mesh certs serve`), or replace the certificate by hand"
            );
        } else {
            tracing::debug!(target: log_target::RENEWAL, %signer, %error, "cannot renew the certificate");
        }
    }

    /// Writes `files`, or else the file for saved identities. Returns the written file.
    async fn save(
        &self,
        files: &CredentialFiles,
        renewed: &Renewed,
    ) -> io::Result<Option<CredentialFiles>> {
        let replaced = self.history.lock().clone();
        let settings = self.node.settings();
        let mut first = files.clone();
        let mut second = settings.fallback.clone().map(CredentialFiles::State);
        // The file in the state directory is found by the certificate that a reboot restores, so that one must stay.
        if settings.is_volatile(files)
            && let Some(durable) = second.take_if(|second| !settings.is_volatile(second))
        {
            first = durable;
        }
        let write = async |files: &CredentialFiles| {
            let is_written = self.node.save(files, renewed, &replaced).await?;
            io::Result::Ok(is_written.then(|| files.clone()))
        };
        match (write(&first).await, second) {
            (Err(first), Some(second)) => write(&second)
                .await
                .map_err(|error| io::Error::other(format!("{first}, and then {error}"))),
            (result, _) => result,
        }
    }

    fn count(&self, result: &str) {
        self.metrics
            .cert_renewals
            .with_label_values(&[result])
            .inc();
    }
}
