//! Finds out whether the provider rejects the secret of a client, and reports that as a failing health check.
//!
//! A visitor chooses most of a login's request, and providers also answer `invalid_client` to some bad codes. A failed
//! login therefore only prompts the signer to send a request of its own. No login waits for that, or depends on it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mesh_api::jws::Claims;
use mesh_api::sso;
use mesh_proto::backoff::Backoff;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::provider::{OauthError, TOKEN_ENDPOINT};
use super::registration::ClientKind;
use super::{SsoService, cache};
use crate::SignerContext;
use crate::log_target;

/// The least time between two checks, however many logins fail.
const INTERVAL_MIN: Duration = Duration::from_secs(5);

/// The waits before a check is repeated, if the provider has rejected the client or has not answered. Providers limit
/// the failed requests of an address, and the logins of the other client need that allowance too.
const RETRY_WAITS: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_mins(15));

/// The code and the verifier of a check. A provider that accepts the client answers `invalid_grant`.
const NO_CODE: &str = "mesh-checks-its-client-secret-with-this-invalid-code";

/// How Microsoft Entra ID reports a wrong and an expired secret. These need no check, whose code it may reject first.
const CONCLUSIVE_ERRORS: [&str; 2] = [
    "invalid_client: AADSTS7000215:",
    "invalid_client: AADSTS7000222:",
];

/// What logins have shown about the clients. The arrays have an element for each [`ClientKind`].
#[derive(Debug, Default)]
pub(super) struct ClientCheck {
    requested: [Notify; 2],
    /// Only a login or another secret can end the problem.
    is_conclusive: [AtomicBool; 2],
    errors: Mutex<[Option<String>; 2]>,
    /// The redirect address of the last login at a site. It comes from a proxy's config, not from the visitor.
    web_redirect: Mutex<Option<String>>,
}

impl ClientCheck {
    /// Takes the provider's answer to a request of a login.
    pub(super) fn observe(
        &self,
        agent: &SignerContext,
        kind: ClientKind,
        answer: &Result<Claims, OauthError>,
    ) {
        match answer {
            // Some providers issue a device code without a look at the secret.
            Ok(answer) if answer.contains_key("id_token") => self.conclude(agent, kind, None),
            Err(error)
                if CONCLUSIVE_ERRORS
                    .iter()
                    .any(|prefix| error.text.starts_with(prefix)) =>
            {
                self.conclude(agent, kind, Some(error));
            }
            // A further rejection of a client that is known to be rejected needs no check.
            Err(error) if error.rejects_client() && self.errors.lock()[kind as usize].is_none() => {
                self.requested[kind as usize].notify_one();
            }
            Ok(_) | Err(_) => {}
        }
    }

    pub(super) fn set_web_redirect(&self, address: &str) {
        *self.web_redirect.lock() = Some(address.to_owned());
    }

    fn conclude(&self, agent: &SignerContext, kind: ClientKind, rejection: Option<&OauthError>) {
        self.is_conclusive[kind as usize].store(rejection.is_some(), Ordering::Relaxed);
        self.report(agent, kind, rejection);
    }

    /// The service fails its check while the provider rejects either client.
    fn report(&self, agent: &SignerContext, kind: ClientKind, rejection: Option<&OauthError>) {
        let Ok(name) = sso::SERVICE.parse() else {
            return;
        };
        let (key, id_key) = match kind {
            ClientKind::Native => ("sso.client_secret_file", "sso.client_id"),
            ClientKind::Web => ("sso.web_client_secret_file", "sso.web_client_id"),
        };
        let error = rejection.map(|OauthError { text, .. }| {
            format!("the identity provider rejects the client secret: correct {key} or {id_key} at the signer; it answers {text}")
        });
        {
            let mut errors = self.errors.lock();
            if errors[kind as usize].is_some() == error.is_some() {
                return;
            }
            errors[kind as usize].clone_from(&error);
            agent.set_service_error(&name, errors.iter().find_map(Option::as_deref));
        }
        if let Some(error) = error {
            tracing::warn!(target: log_target::SIGNER, error, "people cannot log in");
        } else {
            tracing::info!(target: log_target::SIGNER, key, "the client secret was accepted or replaced");
        }
    }
}

/// Checks each new secret, and a client whenever a login casts doubt on it. Never completes.
pub(crate) async fn run(agent: Arc<SignerContext>, service: Arc<SsoService>) {
    tokio::join!(
        follow_config(&agent, &service, ClientKind::Native),
        follow_config(&agent, &service, ClientKind::Web)
    );
}

async fn follow_config(agent: &SignerContext, service: &SsoService, kind: ClientKind) {
    let mut changes = agent.pool.config.changes();
    loop {
        let checked = agent.config().keys.sso.clone();
        let checked = kind.registration(&checked);
        let has_secret = checked.is_some_and(|client| client.secret.is_some());
        let replaced = async {
            while kind.registration(&agent.config().keys.sso) == checked {
                changes.changed().await;
            }
        };
        tokio::select! {
            biased;
            () = replaced => service.client_check.conclude(agent, kind, None),
            () = Box::pin(watch(agent, service, kind, has_secret)) => {}
        }
    }
}

async fn watch(agent: &SignerContext, service: &SsoService, kind: ClientKind, has_secret: bool) {
    let state = &service.client_check;
    let requested = &state.requested[kind as usize];
    if !has_secret {
        requested.notified().await;
    }
    let mut waits = RETRY_WAITS;
    loop {
        let verdict = check(agent, service, kind).await;
        if let Some(verdict) = &verdict
            && !state.is_conclusive[kind as usize].load(Ordering::Relaxed)
        {
            state.report(agent, kind, verdict.as_ref().err());
        }
        sleep(INTERVAL_MIN).await;
        if matches!(verdict, Some(Ok(()))) {
            waits.reset();
            requested.notified().await;
        } else {
            let _ = timeout(waits.next_delay(), requested.notified()).await;
        }
    }
}

/// Returns `None` if the provider does not answer, or is too busy.
async fn check(
    agent: &SignerContext,
    service: &SsoService,
    kind: ClientKind,
) -> Option<Result<(), OauthError>> {
    let config = agent.config();
    let keys = &config.keys.sso;
    let Some(client) = kind.registration(keys) else {
        return Some(Ok(()));
    };
    // Not through the cache, which would pass a failure on to the next logins.
    let route = (keys.ca.clone(), config.transport.http_proxy.clone());
    let provider = cache::fetch(agent, client.issuer, route).await.ok()?;
    let redirect = match kind {
        ClientKind::Native => Some(keys.redirect.address(&certs::sso::pin(&service.authority))),
        ClientKind::Web => service.client_check.web_redirect.lock().clone(),
    };
    let rejection = if let Some(redirect) = redirect {
        let fields = [
            ("grant_type", "authorization_code"),
            ("code", NO_CODE),
            ("code_verifier", NO_CODE),
            ("redirect_uri", &redirect),
        ];

        let answer = provider.post(TOKEN_ENDPOINT, client, &fields).await.ok()?;
        answer.err().filter(OauthError::rejects_client)
    } else {
        // Some providers blame the client for an unknown redirect address, and this grant has none. The client may not
        // be permitted to use it, so only a clear answer counts.
        let fields = [("grant_type", "refresh_token"), ("refresh_token", NO_CODE)];
        let answer = provider.post(TOKEN_ENDPOINT, client, &fields).await.ok()?;
        answer.err().filter(OauthError::rejects_secret)
    };
    Some(rejection.map_or(Ok(()), Err))
}
