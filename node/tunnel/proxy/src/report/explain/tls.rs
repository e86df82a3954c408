//! The step `tls`: the handshake with the `https` target of a site.

use mesh_api::admin_api::StepState;
use mesh_config::KeyPin;
use mesh_proto::refusal::Reason;
use tokio::time::Instant;

use super::dial::close_stream;
use crate::edge::{TlsFailure, TlsProbe, TlsProbed};
use crate::report::ProxyReporter;
use crate::report::explain_backend::ServedSite;
use crate::report::steps::Steps;
use crate::router::{DialRequest, FailedDial};

impl ProxyReporter {
    /// Verifies the target as its ingress does. If a pin would make it pass, reports the line for the config.
    pub(super) async fn explain_tls(
        &self,
        steps: &mut Steps,
        request: &DialRequest,
        served: &ServedSite,
        until: Instant,
    ) -> Result<(), FailedDial> {
        let pins = served.target_identity.pins.as_deref();
        let failure = self
            .find_tls_failure(request, served, pins, until)
            .await
            .inspect_err(|error| {
                steps.add_diagnosis("tls", StepState::Blocked, &error.diagnosis);
            })?;
        let Some(mut failure) = failure else {
            let found = match pins {
                Some(_) => "the target has a pinned key",
                None => "the target has a valid certificate",
            };
            steps.ok("tls", found);
            return Ok(());
        };
        let error = request.error(Reason::Unreachable, failure.diagnosis.clone());
        steps.add_diagnosis("tls", StepState::Blocked, &failure.diagnosis);
        // An empty list rejects each key, with an error that names it.
        if failure.is_about_certificate
            && let Ok(Some(rejection)) = self
                .find_tls_failure(request, served, Some(&[]), until)
                .await
        {
            failure = rejection;
            if failure.presented.is_none() {
                steps.add_diagnosis("tls", StepState::Blocked, &failure.diagnosis);
            }
        }
        if let Some(pin) = failure.presented {
            steps.suggest_pin(&pin.to_string());
        }
        Err(error)
    }

    /// Returns `None` if the handshake succeeds with one of the target's names. Sends no request.
    async fn find_tls_failure(
        &self,
        request: &DialRequest,
        served: &ServedSite,
        pins: Option<&[KeyPin]>,
        until: Instant,
    ) -> Result<Option<TlsFailure>, FailedDial> {
        let probe = TlsProbe {
            request,
            upstream_ca: served.upstream_ca.as_ref(),
            name: &served.target_identity.name,
            pins,
            until,
        };
        match self.edge.probe_tls(probe).await? {
            TlsProbed::Verified(stream) => {
                Box::pin(close_stream(stream)).await;
                Ok(None)
            }
            TlsProbed::Failed(failure) => Ok(Some(failure)),
        }
    }
}
