//! Requests to the site that leads to the signer, and the meaning of their failures.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use certs::format_utc;
use http::{Request, Response, StatusCode};
use mesh_api::admin_api::ApiError;
use mesh_api::sso::{BODY_BYTES_MAX, ClusterDocument, EXCHANGE_TIMEOUT, PATH};
use mesh_io::clock::WallClock;
use mesh_io::escape;
use mesh_io::net::BoxFuture;
use mesh_link::web_client::{WebClient, WebError};
use mesh_proto::refusal::Reason;
use mesh_proto::wire::clean_message;
use mesh_quic::random::Random;
use rand::RngExt as _;
use tokio::time::{Instant, timeout};
use tokio_rustls::rustls::{self, CertificateError};

use super::address::LoginAddress;

/// The time limit of one request. The signer's own limit passes first, because its answer has the cause.
const REQUEST_TIMEOUT: Duration = EXCHANGE_TIMEOUT.saturating_add(Duration::from_secs(5));

/// How long a request is repeated while a limit of the proxy or the signer refuses it.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);

/// The bounds of the wait before such a repetition.
const BUSY_WAIT_MIN: Duration = Duration::from_millis(500);
const BUSY_WAIT_MAX: Duration = Duration::from_secs(3);

/// The site of a proxy that leads to the signer.
pub(super) struct Site {
    pub(super) address: LoginAddress,
    pub(super) web: WebClient,
}

/// Why a request has failed. Each text is a whole message.
#[derive(Debug, thiserror::Error)]
pub(super) enum RequestError {
    /// A limit has refused it, so it may be repeated.
    #[error("{0}")]
    Busy(String),
    /// It has not reached the signer, which may be restarting.
    #[error("{0}")]
    Unreachable(String),
    /// It has got no result, but the signer may have used its code.
    #[error("{0}")]
    Interrupted(String),
    /// The HTTPS handshake has failed.
    #[error("{0}")]
    Https(String),
    #[error("{0}")]
    Failed(String),
}

impl From<http::Error> for RequestError {
    fn from(error: http::Error) -> Self {
        Self::Failed(format!("cannot write a request: {error}"))
    }
}

pub(super) type Attempt<'a> = BoxFuture<'a, Result<Response<Bytes>, RequestError>>;

impl Site {
    pub(super) async fn document(&self) -> Result<ClusterDocument, RequestError> {
        let request = || -> Attempt<'_> {
            Box::pin(async {
                let request = Request::get(self.address.url()).body(Bytes::new());
                let fetched = self.web.fetch(request?, BODY_BYTES_MAX);
                let response = fetched.await.map_err(|error| self.error(&error))?;
                if response.status() == StatusCode::OK {
                    Ok(response)
                } else {
                    Err(self.refusal(&response))
                }
            })
        };
        let response = self.repeat(&request).await?;
        serde_json::from_slice(response.body()).map_err(|_| self.missing("another document"))
    }

    /// Limits the time of a request, and repeats it while a limit refuses it.
    pub(super) async fn repeat<'a>(
        &self,
        request: &dyn Fn() -> Attempt<'a>,
    ) -> Result<Response<Bytes>, RequestError> {
        let until = Instant::now() + BUSY_TIMEOUT;
        let mut random = Random::system().generator();
        loop {
            match timeout(REQUEST_TIMEOUT, request()).await {
                Ok(Err(RequestError::Busy(_))) if Instant::now() < until => {}
                Ok(result) => return result,
                Err(_) => return Err(self.broken(&io::ErrorKind::TimedOut.into())),
            }
            tokio::time::sleep(random.random_range(BUSY_WAIT_MIN..=BUSY_WAIT_MAX)).await;
        }
    }

    pub(super) fn error(&self, error: &WebError) -> RequestError {
        let (address, why) = (&self.address, foreign(&error.to_string()));
        let rejected = match error {
            WebError::Tls(error) => certificate_error(error),
            WebError::Other(_) => None,
        };
        match (rejected, error) {
            (Some(rejected), _) => {
                let clock = clock_remedy(rejected).map(|remedy| format!("; {remedy}"));
                RequestError::Https(format!(
                    "the HTTPS certificate of {address} is not trusted: {why}{}",
                    clock.unwrap_or_default()
                ))
            }
            (None, WebError::Tls(_)) => RequestError::Failed(format!(
                "the TLS handshake with {address} failed: {why}; check that this is the port of the proxy's HTTPS ingress"
            )),
            (None, WebError::Other(_)) => RequestError::Unreachable(format!(
                "cannot reach {address}: {why}; check the address, or write the path of a file as ./FILE"
            )),
        }
    }

    pub(super) fn broken(&self, error: &io::Error) -> RequestError {
        RequestError::Interrupted(format!(
            "the request to {} failed: {}; try again, or ask the operator",
            self.address,
            foreign(&error.to_string())
        ))
    }

    /// A server that never receives the `Upgrade` header answers as if it were absent.
    pub(super) fn declined_upgrade(&self, response: &Response<Bytes>) -> RequestError {
        match response.status().as_u16() {
            status @ (200..=299 | 400 | 426 | 501) if proxy_reason(response).is_none() => {
                RequestError::Failed(format!(
                    "{} answers the upgrade with the status {status}: ask the operator to let load balancers pass WebSockets",
                    self.address
                ))
            }
            _ => self.refusal(response),
        }
    }

    /// Explains an answer from outside the TLS to the signer.
    fn refusal(&self, response: &Response<Bytes>) -> RequestError {
        let (address, status) = (&self.address, response.status());
        let why =
            reason(response).map_or_else(|| status.to_string(), |why| format!("{status}: {why}"));
        if is_busy(response) {
            RequestError::Busy(format!(
                "{address} accepts no login now ({why}): try again later"
            ))
        } else if status.is_server_error() && reason(response).is_none() {
            RequestError::Unreachable(format!(
                "a load balancer at {address} answers with {status}: ask the operator whether it reaches a proxy, and passes WebSockets"
            ))
        } else if status.is_server_error()
            || proxy_reason(response) == Some(Reason::BadTarget.as_str())
        {
            RequestError::Unreachable(format!(
                "{address} does not reach single sign-on at its signer ({why}): ask the operator whether the signer runs, and has an [sso] section"
            ))
        } else {
            self.missing(&why)
        }
    }

    fn missing(&self, answer: &str) -> RequestError {
        RequestError::Failed(format!(
            "{} offers no single sign-on at {PATH} ({answer}): check the address, or ask the operator to set it up",
            self.address
        ))
    }
}

/// Makes the words of a server or a provider one short line of plain text.
pub(super) fn foreign(text: &str) -> String {
    escape::line(clean_message(text).trim()).into_owned()
}

/// Why a proxy has refused a request.
fn proxy_reason(response: &Response<Bytes>) -> Option<&str> {
    response.headers().get("x-mesh-error")?.to_str().ok()
}

/// The words of the signer, or else the proxy's reason.
pub(super) fn reason(response: &Response<Bytes>) -> Option<String> {
    let body = serde_json::from_slice::<ApiError>(response.body()).ok();
    let words = body.as_ref().map(|body| body.error.as_str());
    words.or_else(|| proxy_reason(response)).map(foreign)
}

pub(super) fn is_busy(response: &Response<Bytes>) -> bool {
    [
        StatusCode::TOO_MANY_REQUESTS,
        StatusCode::SERVICE_UNAVAILABLE,
    ]
    .contains(&response.status())
}

pub(super) fn certificate_error(error: &io::Error) -> Option<&CertificateError> {
    if let rustls::Error::InvalidCertificate(rejected) = error.get_ref()?.downcast_ref()? {
        Some(rejected)
    } else {
        None
    }
}

pub(super) fn clock_remedy(error: &CertificateError) -> Option<String> {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    let is_of_time = matches!(
        error,
        Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. }
    );
    let now = format_utc(WallClock::system().unix_time());
    is_of_time.then(|| format!("check this host's clock, which shows {now}"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mesh_io::net::SystemNetwork;

    use super::*;

    fn site() -> Site {
        Site {
            address: "a.test".parse().unwrap(),
            web: WebClient {
                network: Arc::new(SystemNetwork),
                tls: Arc::new(certs::unauthenticated_client_config().unwrap()),
                http_proxy: None,
            },
        }
    }

    fn answer(status: u16, reason: Option<Reason>) -> Response<Bytes> {
        let status = StatusCode::from_u16(status).unwrap();
        mesh_io::http::refusal::response(status, reason, None, Bytes::new())
    }

    #[test]
    fn answers_of_proxies_have_a_remedy() {
        let of = |reason: Reason| answer(reason.http_status(), Some(reason));
        for (response, expected) in [
            (answer(404, None), "offers no single sign-on"),
            (answer(200, None), "pass WebSockets"),
            (answer(502, None), "a load balancer"),
            (answer(429, None), "try again later"),
            (of(Reason::Overloaded), "try again later"),
            (of(Reason::NoAgent), "whether the signer runs"),
            (of(Reason::BadTarget), "has an [sso] section"),
        ] {
            let error = site().declined_upgrade(&response).to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_cannot_make_the_client_wait_forever() {
        let (site, start) = (site(), Instant::now());
        let busy = || -> Attempt<'_> { Box::pin(async { Err(site.refusal(&answer(503, None))) }) };
        assert!(matches!(
            site.repeat(&busy).await,
            Err(RequestError::Busy(_))
        ));
        assert!((BUSY_TIMEOUT..=BUSY_TIMEOUT + BUSY_WAIT_MAX).contains(&start.elapsed()));

        let silent = || -> Attempt<'_> { Box::pin(std::future::pending()) };
        let error = site.repeat(&silent).await.unwrap_err().to_string();
        assert!(error.contains("timed out"), "{error}");
    }

    #[test]
    fn a_wrong_clock_is_named() {
        let expired = rustls::Error::from(CertificateError::NotValidYet);
        let error = site().error(&WebError::Tls(io::Error::other(expired)));
        assert!(
            error.to_string().contains("check this host's clock"),
            "{error}"
        );
    }

    #[test]
    fn foreign_words_are_one_short_line() {
        assert_eq!(foreign("a\n\x1b[31mb\u{202e}\n"), r"a  [31mb\u202e");
        assert!(foreign(&"a".repeat(100_000)).len() <= 1024);
    }
}
