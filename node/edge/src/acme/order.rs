//! One attempt to get a certificate: it creates or resumes an order, and the account that it needs.

use std::sync::Arc;
use std::time::Duration;

use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, ChallengeStatus, ChallengeType,
    Identifier, NewOrder, Order, OrderStatus, RetryPolicy,
};
use mesh_config::AcmeSettings;
use rcgen::{CertificateParams, CertificateSigningRequest, DistinguishedName, KeyPair};
use tokio::time::Instant;

use super::failure::{AcmeFailure, AcmeFailureKind, AttemptStage};
use super::https::DirectoryClient;
use super::state::{CertificateFile, OrderFile, SiteCertificate, StoredAccount};
use super::{Acme, Challenge, choice};
use crate::log_target;

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(300);

/// A slower order is resumed later, so that it does not block other names.
const POLLS: RetryPolicy = RetryPolicy::new().timeout(Duration::from_secs(70));

/// Up to this age, an order that the authority does not find may still appear at its replicas.
const REPLICATION_SECS_MAX: u64 = 600;

/// The caller stores `account` and `order` after each phase, also if it fails.
pub(super) struct OrderAttempt {
    pub(super) acme: Arc<Acme>,
    pub(super) client: DirectoryClient,
    pub(super) settings: AcmeSettings,
    pub(super) name: String,
    /// The preferred one.
    pub(super) challenge: ChallengeType,
    pub(super) previous_serial: Option<String>,
    pub(super) replaces: Option<CertificateIdentifier<'static>>,
    pub(super) account: Option<StoredAccount>,
    pub(super) order: Option<OrderFile>,
    pub(super) started: Instant,
    /// In Unix seconds.
    pub(super) started_at: i64,
    pub(super) stage: AttemptStage,
}

impl OrderAttempt {
    /// Creates the account, which [`Self::start`] would otherwise do.
    pub(super) async fn register(&mut self) -> Result<Account, AcmeFailure> {
        with_timeout(self.started, Box::pin(self.open_account())).await
    }

    /// Returns a new or resumed order, whose challenge is answered.
    pub(super) async fn start(&mut self) -> Result<Order, AcmeFailure> {
        let started = self.started;
        let phase = Box::pin(async {
            let mut order = match self.open().await {
                Err(failure) if self.needs_new_account(&failure) => {
                    tracing::warn!(target: log_target::ACME, error = %failure, "replacing the ACME account, which the authority refuses");
                    self.account = None;
                    self.open().await?
                }
                opened => opened?,
            };
            self.prepare_file(&order)?;
            if needs_validation(&mut order) {
                answer_challenge(&self.acme, &mut order, &self.name, &self.challenge).await?;
            }
            Ok(order)
        });
        with_timeout(started, phase).await
    }

    /// Returns the file of the order and the key for its certificate, and creates both if the order is new.
    fn prepare_file(&mut self, order: &Order) -> Result<(&mut OrderFile, KeyPair), AcmeFailure> {
        let file = self.order.get_or_insert_with(|| OrderFile {
            directory: self.settings.directory.clone(),
            url: order.url().to_owned(),
            created_at: self.started_at,
            previous_serial: self.previous_serial.clone(),
            ..OrderFile::default()
        });
        let key = file.key.as_deref().or(file.prepared_key.as_deref());
        let key = key
            .map_or_else(
                || KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256),
                KeyPair::from_pem,
            )
            // The parser's message could quote the key.
            .map_err(|_| AcmeFailure::refusal("the key of the order cannot be used"))?;
        file.prepared_key = file.key.is_none().then(|| key.serialize_pem());
        Ok((file, key))
    }

    /// Waits for the validation, finalizes the order unless an earlier attempt did, and downloads its certificate.
    pub(super) async fn finish(
        &mut self,
        mut order: Order,
    ) -> Result<SiteCertificate, AcmeFailure> {
        if needs_validation(&mut order) {
            with_timeout(self.started, Box::pin(validation(&mut order))).await?;
        }
        let (file, key) = self.prepare_file(&order)?;
        if file.key.is_none() {
            (file.key, file.refusals) = (file.prepared_key.take(), 0);
        }
        let phase = Box::pin(async {
            if order.state().status == OrderStatus::Ready {
                let request = signing_request(&self.name, &key).map_err(AcmeFailure::refusal)?;
                order.finalize_csr(request.der()).await?;
            }
            Ok(order.poll_certificate(&POLLS).await?)
        });
        let chain = with_timeout(self.started, phase).await;
        let status = order.state().status;
        let is_refused = matches!(&chain, Err(failure) if failure.kind == AcmeFailureKind::Refusal && !failure.is_not_found);
        if status == OrderStatus::Invalid || (status == OrderStatus::Ready && is_refused) {
            self.order = None;
        }
        let file = CertificateFile {
            directory: self.settings.directory.clone(),
            key: key.serialize_pem(),
            chain: chain?,
            first_issued_at: None,
        };
        let certificate = SiteCertificate::parse(file, &self.name).map_err(|error| {
            AcmeFailure::refusal(error.context("the issued certificate cannot be used"))
        })?;
        self.order = None;
        Ok(certificate)
    }

    async fn open(&mut self) -> Result<Order, AcmeFailure> {
        let account = self.open_account().await?;
        if let Some(file) = &self.order {
            self.stage = AttemptStage::StoredOrder;
            // Once the retries have begun, their number limits them.
            let may_appear = file.refusals > 0
                || self.started_at.abs_diff(file.created_at) < REPLICATION_SECS_MAX;
            match resume(&account, file).await {
                Ok(Some(order)) => return Ok(order),
                Err(failure) if failure.is_not_found && may_appear => return Err(failure),
                // Authorities delete expired orders. Without a key, no certificate is lost.
                Err(failure) if failure.kind == AcmeFailureKind::Refusal && file.key.is_none() => {}
                Err(failure) => return Err(failure),
                Ok(None) => {}
            }
            self.order = None;
        }
        self.stage = AttemptStage::NewOrder;
        let identifiers = [Identifier::Dns(self.name.clone())];
        if let Some(id) = self.replaces.clone() {
            let replacing = NewOrder::new(&identifiers).replaces(id);
            match account
                .new_order(&replacing)
                .await
                .map_err(AcmeFailure::from)
            {
                // For example `alreadyReplaced`, or the certificate belongs to another account.
                Err(failure) if failure.kind == AcmeFailureKind::Refusal => {}
                created => return created,
            }
        }
        Ok(account.new_order(&NewOrder::new(&identifiers)).await?)
    }
}

/// Returns `None` if the order can neither yield a usable certificate nor report a failed validation.
async fn resume(account: &Account, file: &OrderFile) -> Result<Option<Order>, AcmeFailure> {
    let mut order = account.order(file.url.clone()).await?;
    let is_useful = match order.state().status {
        OrderStatus::Pending | OrderStatus::Ready => true,
        // It was finalized, possibly with a key that could not be stored.
        OrderStatus::Processing | OrderStatus::Valid => {
            file.key.is_some() || file.prepared_key.is_some()
        }
        OrderStatus::Invalid if file.key.is_some() => false,
        // An order also becomes invalid when it expires.
        OrderStatus::Invalid => match order.authorizations().next().await {
            Some(authorization) => matches!(authorization?.status, AuthorizationStatus::Invalid),
            None => false,
        },
    };
    Ok(is_useful.then_some(order))
}

fn needs_validation(order: &mut Order) -> bool {
    matches!(
        order.state().status,
        OrderStatus::Pending | OrderStatus::Invalid
    )
}

/// Answers the challenge, unless the authority still accepts an earlier one.
async fn answer_challenge(
    acme: &Acme,
    order: &mut Order,
    name: &str,
    preferred: &ChallengeType,
) -> Result<(), AcmeFailure> {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        if matches!(authorization.status, AuthorizationStatus::Pending) {
            let offered = match choice::select(&authorization, preferred) {
                Some(kind) => authorization.challenge(kind),
                None => None,
            };
            let mut offered = offered.ok_or_else(|| {
                AcmeFailure::refusal("the authority offers neither TLS-ALPN-01 nor HTTP-01")
            })?;
            let challenge = Challenge::of(name, &offered).map_err(AcmeFailure::refusal)?;
            acme.challenges.edit(|challenges| {
                challenges.insert(name.to_owned(), challenge.clone());
            });
            if offered.status == ChallengeStatus::Pending {
                match offered.set_ready().await.map_err(AcmeFailure::from) {
                    // At Let's Encrypt, a challenge is still pending while an earlier request is being validated.
                    Err(failure) if failure.is_conflict => {}
                    requested => requested?,
                }
            }
        }
    }
    Ok(())
}

async fn validation(order: &mut Order) -> Result<(), AcmeFailure> {
    match order.poll_ready(&POLLS).await {
        Ok(OrderStatus::Ready) => return Ok(()),
        Ok(_) => {}
        Err(_) if order.state().status == OrderStatus::Invalid => {
            return Err(AcmeFailure::validation(order.state().error.as_ref()));
        }
        Err(error) => return Err(error.into()),
    }
    // The cause may be only in the challenge.
    let mut authorizations = order.authorizations();
    if let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        for challenge in &authorization.refresh().await?.challenges {
            if let Some(error) = &challenge.error {
                return Err(AcmeFailure::validation(Some(error)));
            }
        }
    }
    Err(AcmeFailure::validation(None))
}

fn signing_request(name: &str, key: &KeyPair) -> Result<CertificateSigningRequest, rcgen::Error> {
    let mut params = CertificateParams::new([name.to_owned()])?;
    params.distinguished_name = DistinguishedName::new();
    params.serialize_request(key)
}

async fn with_timeout<T>(
    since: Instant,
    phase: impl Future<Output = Result<T, AcmeFailure>>,
) -> Result<T, AcmeFailure> {
    let result = tokio::time::timeout_at(since + ATTEMPT_TIMEOUT, phase).await;
    result.map_err(|_| {
        let message = format!("the order was not complete within {ATTEMPT_TIMEOUT:?}");
        AcmeFailure::new(AcmeFailureKind::Delay, message)
    })?
}
