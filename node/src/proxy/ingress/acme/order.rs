//! One order of a certificate, and the account that it needs.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use instant_acme::{
    Account, AuthorizationStatus, ChallengeType, Identifier, NewAccount, NewOrder, Order,
    OrderStatus, RetryPolicy,
};

use super::Challenge;
use super::https::DirectoryClient;
use super::state::{AccountFile, CertificateFile, SiteCertificate};
use crate::config::AcmeSettings;
use crate::proxy::ingress::IngressContext;
use crate::proxy::ingress::http::target_tls;

/// The time limit of a whole order.
const ORDER_TIMEOUT: Duration = Duration::from_secs(300);

const UNKNOWN_ACCOUNT: &str = "urn:ietf:params:acme:error:accountDoesNotExist";

/// Orders a certificate with a new key. Creates or updates `account` if needed, also if the order then fails.
pub(super) async fn certificate(
    context: &IngressContext,
    settings: &AcmeSettings,
    account: &mut Option<AccountFile>,
    name: &str,
) -> Result<SiteCertificate> {
    let attempt = Box::pin(async {
        let mut order = create(context, settings, account, name).await;
        if order.as_ref().is_err_and(is_unknown_account) {
            *account = None;
            order = create(context, settings, account, name).await;
        }
        let mut order = order?;
        let polls = RetryPolicy::default().timeout(ORDER_TIMEOUT);
        validate(context, &mut order, name, &polls).await?;
        let file = CertificateFile {
            directory: settings.directory.clone(),
            key: order.finalize().await?,
            chain: order.poll_certificate(&polls).await?,
        };
        SiteCertificate::parse(file, name).context("the issued certificate cannot be used")
    });
    let result = tokio::time::timeout(ORDER_TIMEOUT, attempt).await;
    context.acme.challenge.replace(None);
    result.map_err(|_| anyhow!("the order was not complete within {ORDER_TIMEOUT:?}"))?
}

async fn create(
    context: &IngressContext,
    settings: &AcmeSettings,
    stored: &mut Option<AccountFile>,
    name: &str,
) -> Result<Order> {
    let tls = target_tls::client_config(settings.directory_ca.as_deref(), &context.env.clock)
        .map_err(anyhow::Error::msg)?;
    let builder = Account::builder_with_http(Box::new(DirectoryClient {
        network: context.env.network.clone(),
        tls: Arc::new(tls),
    }));
    let mailto = settings
        .contact
        .as_ref()
        .map(|address| format!("mailto:{address}"));
    let contact = Vec::from_iter(mailto.as_deref());
    let account = match stored {
        Some(file) if file.directory == settings.directory => {
            // The parser's message could quote the key.
            let credentials = serde_json::from_value(file.credentials.clone())
                .ok()
                .context(
                    "acme/account.json in proxy.state_dir is damaged: remove it and restart",
                )?;
            let account = builder.from_credentials(credentials).await?;
            if file.contact != settings.contact {
                account.update_contacts(&contact).await?;
                file.contact.clone_from(&settings.contact);
            }
            account
        }
        Some(_) | None => {
            let new = NewAccount {
                contact: &contact,
                terms_of_service_agreed: true,
                only_return_existing: false,
            };
            let (account, credentials) = builder
                .create(&new, settings.directory.clone(), None)
                .await?;
            *stored = Some(AccountFile {
                directory: settings.directory.clone(),
                contact: settings.contact.clone(),
                credentials: serde_json::to_value(credentials)?,
            });
            account
        }
    };
    let identifiers = [Identifier::Dns(name.to_owned())];
    Ok(account.new_order(&NewOrder::new(&identifiers)).await?)
}

/// Answers the challenge, unless the authority still accepts an earlier one.
async fn validate(
    context: &IngressContext,
    order: &mut Order,
    name: &str,
    polls: &RetryPolicy,
) -> Result<()> {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        if matches!(authorization.status, AuthorizationStatus::Pending) {
            let mut offered = authorization
                .challenge(ChallengeType::TlsAlpn01)
                .context("the authority does not offer the challenge TLS-ALPN-01")?;
            let challenge = Challenge::new(name, offered.key_authorization().digest().as_ref())?;
            context.acme.challenge.replace(Some(challenge));
            offered.set_ready().await?;
        }
    }
    if order.poll_ready(polls).await? == OrderStatus::Ready {
        return Ok(());
    }
    // The cause may be only in the challenge.
    let mut authorizations = order.authorizations();
    if let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        for challenge in &authorization.refresh().await?.challenges {
            if let Some(error) = &challenge.error {
                bail!("{error}");
            }
        }
    }
    bail!("the authority could not validate the name")
}

fn is_unknown_account(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(instant_acme::Error::Api(problem)) if problem.r#type.as_deref() == Some(UNKNOWN_ACCOUNT))
}
