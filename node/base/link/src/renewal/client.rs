//! Requests to the signer.

use std::io;

use bytes::Bytes;
use certs::{Credentials, Renewal, Renewed};
use data_encoding::BASE64;
use http::{Request, StatusCode, header};
use http_body_util::Full;
use mesh_api::admin_api::ApiError;
use mesh_io::clock::WallClock;
use mesh_io::http::fetch;
use mesh_proto::text::truncated;
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{BODY_BYTES_MAX, EXCHANGE_TIMEOUT, PATH, RenewBody, RenewedBody};

/// The longest text of a signer that is shown, in characters.
const REASON_CHARS_MAX: usize = 500;

/// A failed attempt to renew a certificate. It has changed nothing.
#[derive(Debug, thiserror::Error)]
pub enum AttemptError {
    #[error("{0}")]
    Unreachable(String),
    /// No proxy accepts the certificate.
    #[error("{0}")]
    Rejected(String),
    /// The machine may not replace its saved identity.
    #[error("{0}")]
    Denied(String),
    #[error("the signer answered {0}: {1}")]
    Refused(StatusCode, String),
    #[error("{0}")]
    Invalid(String),
}

impl AttemptError {
    /// The label in `mesh_cert_renewals_total`.
    pub(super) fn result(&self) -> &'static str {
        match self {
            Self::Unreachable(_) => "unreachable",
            Self::Rejected(_) | Self::Denied(_) | Self::Refused(..) => "refused",
            Self::Invalid(_) => "invalid",
        }
    }

    /// Whether this also happens in a healthy cluster, whose signer is absent or busy.
    pub fn is_expected(&self) -> bool {
        matches!(
            self,
            Self::Unreachable(_) | Self::Refused(StatusCode::TOO_MANY_REQUESTS, _)
        )
    }

    pub(super) fn invalid(error: impl std::fmt::Display) -> Self {
        Self::Invalid(printable(&error.to_string()))
    }
}

/// Requests a new certificate over a stream to the signer, and checks it.
pub async fn renew(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    current: &Credentials,
    clock: &WallClock,
) -> Result<Renewed, AttemptError> {
    request_certificate(stream, current, clock, false, None).await
}

/// Like [`renew`]. With an enrolment certificate, `temporary` requests a temporary name, and `previous` is the
/// certificate that the machine had.
pub async fn request_certificate(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    current: &Credentials,
    clock: &WallClock,
    temporary: bool,
    previous: Option<&[u8]>,
) -> Result<Renewed, AttemptError> {
    let renewal = Renewal::new(current).map_err(AttemptError::invalid)?;
    let request = renewal.request();
    let body = RenewBody {
        request: request.request.clone(),
        certificate: request.certificate.clone(),
        signature: BASE64.encode(&request.signature),
        temporary,
        previous: previous.map(|certificate| BASE64.encode(certificate)),
    };
    let (status, body) = post(stream, PATH, &body)
        .await
        .map_err(AttemptError::Unreachable)?;
    if status != StatusCode::OK {
        let why = serde_json::from_slice::<ApiError>(&body).map_or_else(
            |_| "check that this agent runs `mesh certs serve`".into(),
            |body| printable(&body.error),
        );
        return Err(if status == StatusCode::CONFLICT {
            AttemptError::Denied(why)
        } else {
            AttemptError::Refused(status, why)
        });
    }
    let answer: RenewedBody = serde_json::from_slice(&body).map_err(|error| {
        AttemptError::invalid(format!("the signer's answer is not valid: {error}"))
    })?;
    renewal
        .accept(
            current,
            &(answer.certificate + &answer.chain),
            clock.tls_time(),
        )
        .map_err(AttemptError::invalid)
}

/// Sends one request with JSON, and returns the status and the body of the answer.
pub async fn post(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    path: &str,
    body: &impl Serialize,
) -> Result<(StatusCode, Bytes), String> {
    let exchange = async {
        let request = Request::post(path)
            .header(header::HOST, "signer")
            .header(header::CONNECTION, "close")
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::from(serde_json::to_vec(body)?))
            .map_err(io::Error::other)?;
        let (response, mut connection) = fetch::send(stream, request).await?;
        let answer = (
            response.status(),
            fetch::read_body(response, BODY_BYTES_MAX).await?,
        );
        // Ends the stream in order.
        connection.join_all().await;
        io::Result::Ok(answer)
    };
    tokio::time::timeout(EXCHANGE_TIMEOUT, exchange)
        .await
        .map_err(|_| format!("the signer did not answer within {EXCHANGE_TIMEOUT:?}"))?
        .map_err(|error| format!("the request to the signer failed: {error}"))
}

fn printable(text: &str) -> String {
    truncated(&text.replace(char::is_control, ""), REASON_CHARS_MAX)
}
