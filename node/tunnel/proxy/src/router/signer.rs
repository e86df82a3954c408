//! The proxy's own requests to the *signer*, the agent that `tls.renew` names.
//!
//! The proxy is a client of the signer for its own certificate ([`Router::dial_signer`]), and for the admin API and
//! single sign-on ([`Router::post_to_signer`]).

use bytes::Bytes;
use http::StatusCode;
use mesh_api::admin_api::ApiError;
use mesh_io::net::Socket;
use mesh_link::renewal;
use mesh_proto::name::NodeName;
use mesh_proto::principal::Principal;
use serde::Serialize;
use tokio::sync::mpsc;

use super::stream::Stream;
use super::{DialEntry, DialRequest, FailedDial, Router, SearchScope};

/// Why a request to the signer has failed.
#[derive(Debug, thiserror::Error)]
pub enum SignerError {
    /// No signer is configured, it was not reached, or its answer was not understood.
    #[error("{0}")]
    Unavailable(String),
    /// The signer's own answer.
    #[error("{1}")]
    Refused(StatusCode, String),
}

/// A dial to the signer in this process: the client, and the signer's end of the connection.
pub(crate) type SignerDial = (Principal, Box<dyn Socket>);

impl Router {
    /// Returns the receiver of all dials to the signer. Call it once, if the embedding program runs the signer.
    pub(crate) fn serve_signer_here(&self) -> mpsc::Receiver<SignerDial> {
        let (sender, dials) = mpsc::channel(1);
        self.direct.signer.get_or_init(|| sender);
        dials
    }

    /// Returns the name of the signer, or the error for a request that needs one.
    pub(crate) fn configured_signer(&self) -> Result<NodeName, SignerError> {
        let off = || SignerError::Unavailable("tls.renew is off at this proxy".into());
        self.access.signer().ok_or_else(off)
    }

    /// Sends an HTTP POST with `request` to `path` at the signer, on behalf of this proxy, and returns the body of the
    /// answer. `entry` is where the request has entered the cluster, for the access log.
    pub(crate) async fn post_to_signer(
        &self,
        path: &str,
        request: &impl Serialize,
        entry: DialEntry,
    ) -> Result<Bytes, SignerError> {
        let signer = self.configured_signer()?;
        let stream = self.dial_signer(&signer, entry).await;
        let stream = stream.map_err(|error| SignerError::Unavailable(error.to_string()))?;
        let response = renewal::post(stream, path, request).await;
        let (status, body) = response.map_err(SignerError::Unavailable)?;
        if status.is_success() {
            return Ok(body);
        }
        Err(match serde_json::from_slice(&body) {
            Ok(ApiError { error }) => {
                SignerError::Refused(status, error.replace(char::is_control, " "))
            }
            Err(_) => SignerError::Unavailable(format!("{signer} responded with {status}")),
        })
    }

    /// Dials the signer on behalf of this proxy.
    pub(crate) async fn dial_signer(
        &self,
        signer: &NodeName,
        entry: DialEntry,
    ) -> Result<Stream, FailedDial> {
        let principal = renewal::proxy_principal();
        let deadline = self.settings.config().dial_deadline;
        let mut request = DialRequest::new(
            signer.clone().into(),
            renewal::target(),
            principal,
            deadline,
            self.traces.begin(),
        );
        request.entry = entry;
        self.dial(&request, SearchScope::Mesh, None).await
    }
}
