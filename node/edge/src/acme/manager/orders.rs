//! The manager's steps for an order. It opens one at a time; a task for each awaits the validation and the signature.

use certs::format_utc;
use instant_acme::ChallengeType;
use tokio::task::JoinError;
use tokio::time::Instant;

use super::{ACCOUNT, AcmeAuthority, CERTIFICATE, ORDER, OrderManager, WAIT};
use crate::acme::failure::{AcmeFailure, AcmeFailureKind, AttemptStage};
use crate::acme::offers::ClaimGuard;
use crate::acme::order::OrderAttempt;
use crate::acme::schedule::settings_digest;
use crate::acme::state::{AccountFile, SiteCertificate};
use crate::log_target;

/// The most orders that are awaited at once. Let's Encrypt allows an account 300.
pub(super) const OPEN_ORDERS_MAX: usize = 16;

pub(super) type EndedOrder = Box<(
    ClaimGuard,
    OrderAttempt,
    Result<SiteCertificate, AcmeFailure>,
)>;

impl OrderManager {
    /// Opens the order of a claimed name, and begins its validation.
    pub(super) async fn start_order(
        &mut self,
        authority: &mut AcmeAuthority<'_>,
        claim: ClaimGuard,
    ) {
        let name = claim.name.as_str();
        if claim.is_new_name {
            let now = self.context.env.clock.unix_time();
            authority.pauses.charge_new_name(now);
        }
        let mut attempt = match self.new_attempt(authority, name).await {
            Ok(attempt) => attempt,
            Err(failure) => return self.record_result(authority, &claim, Err(failure)).await,
        };
        let started = async {
            // Some bindings create only one account, so it is stored before anything else can hang.
            if attempt.account.is_none() && attempt.settings.binding.is_some() {
                attempt.register().await?;
                self.record_progress(&attempt);
                self.files.save().await;
            }
            attempt.start().await
        };
        let started = started.await;
        self.record_progress(&attempt);
        let order = match started {
            Ok(order) => order,
            Err(failure) => {
                let failure = failure.at(attempt.stage);
                return self.record_result(authority, &claim, Err(failure)).await;
            }
        };
        self.names.entry(name.to_owned()).or_default().is_ordering = true;
        // The key is stored before its certificate exists.
        self.files.save().await;
        authority.orders.spawn(Box::pin(async move {
            let issued = attempt.finish(order).await;
            Box::new((claim, attempt, issued))
        }));
    }

    pub(super) async fn complete_order(
        &mut self,
        authority: &mut AcmeAuthority<'_>,
        ended: Result<EndedOrder, JoinError>,
    ) {
        // Only dropping the set cancels a task.
        let ended = ended.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
        let (claim, attempt, issued) = *ended;
        let Some(known) = self.names.get_mut(&attempt.name) else {
            return;
        };
        known.is_ordering = false;
        // A peer's certificate has arrived meanwhile.
        if known.serial() != attempt.previous_serial.as_deref() {
            return;
        }
        self.record_order(&attempt);
        let issued = issued.map_err(|failure| failure.at(attempt.stage));
        self.record_result(authority, &claim, issued).await;
    }

    async fn new_attempt(
        &mut self,
        authority: &mut AcmeAuthority<'_>,
        name: &str,
    ) -> Result<OrderAttempt, AcmeFailure> {
        if self.accounts.is_none() {
            self.accounts = self.files.read(&self.root.join(ACCOUNT)).await;
        }
        let challenge = self.choose_challenge(name);
        let settings = authority.settings;
        let (accounts, directory) = (self.accounts.as_ref(), &settings.directory);
        let known = self.names.entry(name.to_owned()).or_default();
        Ok(OrderAttempt {
            acme: self.context.acme.clone(),
            client: authority.client(&self.context)?,
            settings: settings.clone(),
            name: name.to_owned(),
            challenge,
            previous_serial: known.serial().map(str::to_owned),
            replaces: known.replaces(directory),
            account: accounts.and_then(|file| file.get(directory)).cloned(),
            order: known.resumable_order(directory).cloned(),
            started: Instant::now(),
            started_at: self.context.env.clock.unix_time(),
            stage: AttemptStage::Account,
        })
    }

    fn record_progress(&mut self, attempt: &OrderAttempt) {
        if let Some(account) = attempt.account.clone() {
            let accounts = Some(AccountFile::new(account, self.accounts.as_ref()));
            if accounts != self.accounts {
                self.files.queue(self.root.join(ACCOUNT), accounts.as_ref());
                self.accounts = accounts;
            }
        }
        self.record_order(attempt);
    }

    /// Queues only changes, so that an attempt does not restore an order that an operator has removed.
    fn record_order(&mut self, attempt: &OrderAttempt) {
        if let Some(known) = self.names.get_mut(&attempt.name)
            && known.order != attempt.order
        {
            known.order.clone_from(&attempt.order);
            self.files
                .queue(self.path(&attempt.name, ORDER), attempt.order.as_ref());
        }
    }

    async fn record_result(
        &mut self,
        authority: &mut AcmeAuthority<'_>,
        claim: &ClaimGuard,
        issued: Result<SiteCertificate, AcmeFailure>,
    ) {
        let name = claim.name.as_str();
        let now = self.context.env.clock.unix_time();
        let new_challenge = self.count_challenge(name, issued.as_ref().err());
        let mut known = self.names.remove(name).unwrap_or_default();
        let result = issued.and_then(|issued| {
            let issued = known.replace(issued, now);
            self.files
                .queue(self.path(name, CERTIFICATE), Some(&issued.file));
            let until = format_utc(issued.not_after);
            // Without a wait, the proxy would order in a loop.
            if issued.renewal.renew_at() <= now {
                return Err(AcmeFailure::refusal(
                    "the new certificate is already due for renewal: check this host's clock",
                )
                .at(AttemptStage::Issued));
            }
            known.wait = None;
            Ok(until)
        });
        authority.pauses.record_order(result.as_ref().err(), now);
        if claim.is_new_name && result.is_ok() {
            authority.pauses.refund_new_name();
        }
        let order = known.order.clone();
        let result = result.map_err(|failure| {
            // The system may have new authorities at the next attempt.
            authority
                .client
                .take_if(|_| failure.kind == AcmeFailureKind::Outage);
            let wait = known.record_failure(&authority.settings.directory, &failure, now);
            wait.settings = settings_digest(&self.wanted);
            if new_challenge == Some(ChallengeType::TlsAlpn01) {
                wait.postpone_long_wait();
            }
            (wait.error.clone(), format_utc(wait.until))
        });
        if known.order != order {
            self.files
                .queue(self.path(name, ORDER), known.order.as_ref());
        }
        self.files.queue(self.path(name, WAIT), known.wait.as_ref());
        let is_request_over = known.end_attempt(new_challenge.is_some(), now);
        self.names.insert(name.to_owned(), known);
        self.save().await;
        if is_request_over {
            self.context.acme.retries.retain(|other| other != name);
        }
        match result {
            Ok(until) => {
                tracing::info!(target: log_target::ACME, site = %name, %until, "received a certificate through ACME");
            }
            Err((error, next_order)) => {
                tracing::warn!(target: log_target::ACME, site = %name, %error, %next_order, "cannot order a certificate through ACME: see `mesh status`");
            }
        }
    }
}
