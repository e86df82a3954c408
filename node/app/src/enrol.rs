//! The enrolment of an agent. It precedes the start, because it decides the agent's name.

use std::fmt::Display;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use certs::{Renewed, format_utc};
use http::StatusCode;
use mesh_agent::applicant::SignerClient;
use mesh_config::{AgentSpec, CredentialFiles, Enrolled, ReplacedCertificates, RoleSpec, Settings};
use mesh_io::throttle::Throttle;
use mesh_link::program::Error;
use mesh_link::renewal::{self, AttemptError};
use mesh_proto::backoff::Backoff;
use rand::RngExt as _;

use super::Parts;
use crate::log_target;

/// The bounds of the wait after a failed attempt. The actual wait is between half of the bound and all of it.
const RETRY_FIRST: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(8);

/// How often the same kind of failure is logged.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// How long an expired agent tries to reach a proxy before it exits.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the error of an enrolment at which another attempt cannot succeed. `why` has the remedy.
fn failure(why: impl Display) -> Error {
    Error::new(format!("cannot enrol: {why}"))
}

/// If the settings have an enrolment certificate, obtains an identity from the signer, saves it in `agent.state_dir`
/// and with the hook `on_renewed`, and returns the settings with it. Returns other settings unchanged. Call it before [`start`](crate::start()).
///
/// It waits for a proxy and the signer without a time limit, also while they deny the saved identity that it would replace.
///
/// # Errors
/// If the enrolment file is rejected, or the state directory cannot be used.
pub async fn enrol(mut settings: Settings, parts: &Parts) -> Result<Settings, Error> {
    let file = settings.credentials().clone();
    let Some(spec) = file.enrolment().and_then(|_| agent_spec(&settings)) else {
        return Ok(settings);
    };
    let files = spec.renewal.files.as_ref();
    // A full disk may be freed later. Any other error would give the agent a new name at each start.
    if let Some(CredentialFiles::State(state)) = files
        && let Err(error) = renewal::prepare_state(state)
        && !matches!(
            error.kind(),
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded
        )
    {
        return Err(failure(format!(
            "{} cannot be written ({}): name a --state-dir that this user may write",
            state.path.display(),
            error.kind()
        )));
    }
    let renewed = Box::pin(request(&spec, parts)).await?;
    // The clock may have been ahead when the config was loaded.
    if let Some(CredentialFiles::State(state)) = files
        && state
            .expired_at
            .is_some_and(|end| parts.clock.unix_time() <= end)
    {
        let why = "the clock was set back, so the saved identity is valid again: restart the agent";
        return Err(failure(why));
    }
    let mut replaced = ReplacedCertificates::default();
    replaced.insert(&file, &renewed.credentials);
    let mut unsaved = None;
    if let Some(files) = files
        && let Err(error) = renewal::save(files, &renewed, &replaced).await
    {
        tracing::warn!(
            target: log_target::RENEWAL,
            "cannot save the identity to {}: {error}; trying again every minute, and a restart before that enrols under a new name",
            files.cert().display()
        );
        unsaved = Some(renewed.clone());
    }
    if parts.hooks.store_certificate(&renewed).await.is_err() {
        unsaved = Some(renewed.clone());
    }
    let (name, until) = (
        &renewed.credentials.identity().name,
        renewed.credentials.not_after(),
    );
    tracing::info!(target: log_target::RENEWAL, agent = %name, until = %format_utc(until), "enrolled");
    settings.0.renewal.enrolled = Some(Arc::new(Enrolled { replaced, unsaved }));
    let common = settings.0.base.common_mut();
    common.name.clone_from(name);
    common.credentials = Arc::new(renewed.credentials);
    Ok(settings)
}

async fn request(spec: &AgentSpec, parts: &Parts) -> Result<Renewed, Error> {
    let Some(signer) = &spec.renewal.signer else {
        return Err(failure("tls.renew is \"off\": name the signer there"));
    };
    let client = start_client(spec, parts).map_err(failure)?;
    let (mut backoff, mut rng) = (
        Backoff::new(RETRY_FIRST, RETRY_MAX),
        parts.random.generator(),
    );
    let mut warnings = Throttle::every(WARNING_INTERVAL);
    tracing::info!(target: log_target::RENEWAL, prefix = %spec.common.name, proxies = spec.proxies.join(","), "enrolling");
    let files = spec.renewal.files.as_ref();
    let previous = if let Some(CredentialFiles::State(state)) = files {
        state.previous.as_deref()
    } else {
        None
    };
    let is_temporary = files.is_none() && parts.hooks.certificate_store.is_none();
    let result = loop {
        let error = match client.request(signer, is_temporary, previous).await {
            Ok(renewed) => break Ok(renewed),
            Err(error) => error,
        };
        if let AttemptError::Rejected(_) | AttemptError::Refused(StatusCode::FORBIDDEN, _) = error {
            break Err(failure(format!(
                "{error}; use a new file of `mesh certs bundle enrol`, and check that the signer and all proxies have at least this version"
            )));
        }
        let is_busy = matches!(
            error,
            AttemptError::Refused(StatusCode::TOO_MANY_REQUESTS, _)
        );
        if !is_busy && warnings.should_report(std::mem::discriminant(&error)) {
            if let AttemptError::Denied(_) = error {
                tracing::warn!(target: log_target::RENEWAL, %error, "the enrolment was refused; trying again");
            } else {
                tracing::warn!(target: log_target::RENEWAL, %signer, %error, "cannot enrol yet; check that a proxy and the signer (`mesh certs serve`) run");
            }
        }
        tokio::time::sleep(backoff.next_delay().mul_f64(rng.random_range(0.5..1.0))).await;
    };
    client.shutdown().await;
    result
}

/// Shows the certificate of an agent that cannot start to a proxy, which then lists the agent as expired.
pub async fn report_expiry(settings: &Settings, parts: &Parts) {
    let spec = agent_spec(settings).filter(|_| settings.credentials().enrolment().is_none());
    if let Some(Ok(client)) = spec.map(|spec| start_client(&spec, parts)) {
        let _ = tokio::time::timeout(REPORT_TIMEOUT, client.connected()).await;
    }
}

fn start_client(spec: &AgentSpec, parts: &Parts) -> Result<SignerClient, AttemptError> {
    SignerClient::start(
        spec,
        parts.network.clone(),
        parts.random.clone(),
        parts.clock.clone(),
    )
}

fn agent_spec(settings: &Settings) -> Option<Box<AgentSpec>> {
    match settings.0.clone().into_role() {
        RoleSpec::Agent(spec) => Some(spec),
        RoleSpec::Proxy(_) => None,
    }
}
