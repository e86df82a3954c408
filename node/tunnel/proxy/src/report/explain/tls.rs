//! The step `tls`: the handshake with the `https` target of a site.

use mesh_api::admin_api::StepState;
use mesh_config::KeyPin;
use mesh_proto::refusal::Reason;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsConnector;

use super::dial::close_stream;
use crate::ingress::TargetConfigs;
use crate::ingress::target_tls;
use crate::ingress::target_tls::HandshakeFailure;
use crate::report::ProxyReporter;
use crate::report::explain_backend::ServedSite;
use crate::report::steps::Steps;
use crate::router::{DialRequest, FailedDial, SearchScope};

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
        let error = request.error(Reason::Unreachable, failure.diagnosis());
        steps.add_diagnosis("tls", StepState::Blocked, &failure.diagnosis());
        // An empty list rejects each key, with an error that names it.
        if failure.is_about_certificate()
            && let Ok(Some(rejection)) = self
                .find_tls_failure(request, served, Some(&[]), until)
                .await
        {
            failure = rejection;
            if failure.presented.is_none() {
                steps.add_diagnosis("tls", StepState::Blocked, &failure.diagnosis());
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
    ) -> Result<Option<HandshakeFailure>, FailedDial> {
        let names = target_tls::server_names(&request.target, &served.target_identity.name)
            .map_err(|why| request.error(Reason::BadTarget, why))?;
        let config = TargetConfigs::new(&self.system_tls, &self.env.clock)
            .get(served.upstream_ca.as_ref())
            .map_err(|why| request.error(Reason::Internal, why))?;
        let connector = target_tls::with_pins(TlsConnector::from(config), pins);
        let mut errors = Vec::new();
        for name in names {
            let handshake = Box::pin(async {
                let tunnel = self.router.dial(request, SearchScope::Mesh, None).await?;
                Ok::<_, FailedDial>(connector.connect(name.clone(), tunnel).await)
            });
            let ended = timeout_at(until, handshake).await;
            match ended.map_err(|_| target_tls::timed_out(request))?? {
                Ok(stream) => {
                    Box::pin(close_stream(stream)).await;
                    return Ok(None);
                }
                Err(error) => errors.push((name, error)),
            }
        }
        Ok(Some(HandshakeFailure::new(
            &errors,
            &served.target_identity.name,
            pins.is_some(),
        )))
    }
}
