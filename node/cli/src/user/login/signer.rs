//! Requests to the signer, in TLS that a site of a proxy carries, and the authority that verifies the signer.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use certs::sso::{AuthorityPin, SignerTrust};
use http::header::{
    CONNECTION, CONTENT_TYPE, HOST, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper_util::rt::TokioIo;
use mesh_api::sso::{
    BODY_BYTES_MAX, FINISH_PATH, FinishRequest, Finished, Pending, START_PATH, StartRequest,
    TEST_PATH, TestRequest, Tested,
};
use mesh_config::TransportSettings;
use mesh_io::clock::WallClock;
use mesh_io::http::fetch;
use mesh_io::net::SystemNetwork;
use mesh_io::net::websocket::{self, Role};
use mesh_link::web_client::{self, WebClient};
use mesh_proto::name::Cluster;
use rustls_pki_types::ServerName;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::{CertificateError, ClientConfig};

use super::address::LoginAddress;
use super::site::{
    Attempt, RequestError, Site, certificate_error, clock_remedy, foreign, is_busy, reason,
};
use crate::client::identity::Logins;
use crate::process::sources::variables;
use crate::terminal::error::{CliError, failed};
use crate::terminal::print::remark;
use crate::terminal::program::PROGRAM;

const PIN_REMEDY: &str = "add --ca sha256:HEX, which the operator finds in the signer's log";

/// The verified way to the signer of one cluster.
pub(super) struct Signer {
    pub(super) cluster: Cluster,
    /// The authorities of the stored login, if there is one.
    pub(super) stored_ca: Option<String>,
    site: Site,
    trust: SignerTrust,
    tls: TlsConnector,
}

/// A request that contains a proof.
pub(super) trait ProofRequest: Serialize {
    const PATH: &str;
    type Output: DeserializeOwned;
}

impl ProofRequest for FinishRequest {
    const PATH: &str = FINISH_PATH;
    type Output = Finished;
}

impl ProofRequest for TestRequest {
    const PATH: &str = TEST_PATH;
    type Output = Tested;
}

/// The answer to a proof.
pub(super) enum Answer<T> {
    Finished(T),
    Pending(Pending),
    /// The connection or the provider has failed, with this message.
    Interrupted(String),
}

impl Signer {
    /// Finds the cluster at `address`, and selects the authority: the stored one, or else the one of `pin`, or else
    /// the one that a host of the cluster's domain sends over verified HTTPS. `known` are the clusters whose logins
    /// have this address.
    pub(super) async fn find(
        address: &LoginAddress,
        pin: Option<AuthorityPin>,
        known: &[Cluster],
        logins: &Logins,
    ) -> Result<Self, CliError> {
        let (settings, warning) = TransportSettings::from_variables(&variables());
        if let Some(warning) = warning {
            remark(&format!("warning: {warning}\n"));
        }
        let site = |tls: ClientConfig| Site {
            address: address.clone(),
            web: WebClient {
                network: Arc::new(SystemNetwork),
                tls: Arc::new(tls),
                http_proxy: settings.http_proxy.clone(),
            },
        };
        let clock = WallClock::system();
        // Only the document depends on HTTPS: all further requests are in the TLS to the signer.
        let unverified = site(certs::unauthenticated_client_config().map_err(failed)?);
        let mut document = unverified.document().await.map_err(failed)?;
        let cluster = document.cluster.clone();
        if let [first, ..] = known
            && !known.contains(&cluster)
        {
            return Err(CliError::Failed(format!(
                "{address} now claims the cluster {cluster} instead of {first}: if the operator confirms that, remove the stored login with `{PROGRAM} logout`, and log in again"
            )));
        }
        let stored = logins.of(&cluster).and_then(|login| login.read().ok());
        let stored_ca = stored.map(|(file, _)| file.ca);
        if stored_ca.is_none() && pin.is_none() {
            check_first_trust(address, &cluster)?;
            let verified = site(web_client::tls_config(None, &clock).map_err(failed)?);
            document = verified.document().await.map_err(|error| match error {
                RequestError::Https(why) => CliError::Failed(format!("{why}; {PIN_REMEDY}")),
                RequestError::Busy(_)
                | RequestError::Unreachable(_)
                | RequestError::Interrupted(_)
                | RequestError::Failed(_) => failed(error),
            })?;
        }
        let ca = stored_ca.as_ref().unwrap_or(&document.ca);
        let trust = SignerTrust::new(cluster.clone(), ca, pin).map_err(|error| {
            let why = foreign(&error.to_string());
            CliError::Failed(format!("{address} sends an invalid CA: {why}"))
        })?;
        let tls = trust.client_config(clock.provider()).map_err(failed)?;
        Ok(Self {
            cluster,
            stored_ca,
            site: unverified,
            trust,
            tls: TlsConnector::from(Arc::new(tls)),
        })
    }

    /// The key that has issued the signer's certificate. A request must have succeeded.
    pub(super) fn issuer(&self) -> Result<AuthorityPin, CliError> {
        let issuer = self.trust.issuer();
        issuer.ok_or_else(|| failed("the signer has not been verified"))
    }

    pub(super) async fn start<T: DeserializeOwned>(&self, device: bool) -> Result<T, CliError> {
        let body = serde_json::to_vec(&StartRequest { device }).map_err(failed)?;
        parse(&self.post(START_PATH, body.into()).await.map_err(failed)?)
    }

    /// Sends a proof that can be used only once.
    pub(super) async fn redeem<R: ProofRequest>(&self, request: &R) -> Result<R::Output, CliError> {
        match self.finish(request).await? {
            Answer::Finished(output) => Ok(output),
            Answer::Interrupted(why) => Err(CliError::Failed(why)),
            Answer::Pending(_) => Err(failed("the signer has sent no certificate: try again")),
        }
    }

    pub(super) async fn finish<R: ProofRequest>(
        &self,
        request: &R,
    ) -> Result<Answer<R::Output>, CliError> {
        let body = serde_json::to_vec(request).map_err(failed)?;
        let response = match self.post(R::PATH, body.into()).await {
            Err(RequestError::Busy(why) | RequestError::Interrupted(why)) => {
                return Ok(Answer::Interrupted(why));
            }
            other => other.map_err(failed)?,
        };
        if response.status() == StatusCode::ACCEPTED {
            parse(&response).map(Answer::Pending)
        } else {
            parse(&response).map(Answer::Finished)
        }
    }

    /// The signer has answered before, so this also waits for the end of its restart.
    async fn post(&self, path: &str, body: Bytes) -> Result<Response<Bytes>, RequestError> {
        let request = || -> Attempt<'_> {
            Box::pin(async {
                match self.exchange(path, body.clone()).await {
                    Err(RequestError::Unreachable(why)) => Err(RequestError::Busy(why)),
                    other => other,
                }
            })
        };
        self.site.repeat(&request).await
    }

    async fn exchange(&self, path: &str, body: Bytes) -> Result<Response<Bytes>, RequestError> {
        let site = &self.site;
        let broken = |error: io::Error| site.broken(&error);
        let upgrade = Request::get(site.address.url())
            .header(CONNECTION, "upgrade")
            .header(UPGRADE, "websocket")
            .header(SEC_WEBSOCKET_VERSION, "13")
            .header(SEC_WEBSOCKET_KEY, websocket::generate_key())
            .body(Bytes::new());
        let sent = site.web.send(upgrade?).await;
        let (response, _outer) = sent.map_err(|error| site.error(&error))?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            let response = read(response).await.map_err(broken)?;
            return Err(site.declined_upgrade(&response));
        }
        let upgraded = hyper::upgrade::on(response).await;
        let stream = TokioIo::new(upgraded.map_err(io::Error::other).map_err(broken)?);
        let stream = websocket::byte_stream(Box::new(stream), Role::Client).await;
        // The verifier ignores the name.
        let name = ServerName::from(std::net::IpAddr::from([0; 4]));
        let stream = self.tls.connect(name, stream).await;
        let stream = stream.map_err(|error| self.handshake_error(&error))?;

        let request = Request::post(path)
            .header(HOST, "signer")
            .header(CONTENT_TYPE, "application/json")
            .body(Full::new(body));
        let sent = fetch::send(stream, request?).await;
        let (response, _inner) = sent.map_err(broken)?;
        let response = read(response).await.map_err(broken)?;
        if response.status().is_success() {
            return Ok(response);
        }
        let why = reason(&response).unwrap_or_else(|| response.status().to_string());
        let message = format!("cannot log in to {}: {why}", self.cluster);
        Err(if is_busy(&response) {
            RequestError::Busy(message)
        } else if response.status() == StatusCode::BAD_GATEWAY {
            RequestError::Interrupted(message)
        } else {
            RequestError::Failed(message)
        })
    }

    fn handshake_error(&self, error: &io::Error) -> RequestError {
        let Some(rejected) = certificate_error(error) else {
            return self.site.broken(error);
        };
        let (address, cluster) = (&self.site.address, &self.cluster);
        let remedy = match clock_remedy(rejected) {
            Some(remedy) => remedy,
            None if self.stored_ca.is_some() => format!(
                "it does not match the CA of the stored login, or --ca. If the operator confirms a new CA, run `{PROGRAM} logout {cluster}`, and log in again"
            ),
            None => "ask the operator for the address, and for the value of --ca".to_owned(),
        };
        // rustls would add the names of its own types.
        let why = if let CertificateError::Other(other) = rejected {
            other.to_string()
        } else {
            error.to_string()
        };
        RequestError::Failed(format!(
            "{address} is not trusted as the signer of {cluster} ({}): {remedy}",
            foreign(&why)
        ))
    }
}

/// Without a stored authority or a pin, only the owner of the cluster's domain is trusted.
fn check_first_trust(address: &LoginAddress, cluster: &Cluster) -> Result<(), CliError> {
    let problem = if !address.is_https {
        "plain HTTP cannot prove that"
    } else if !address.is_within(cluster) {
        "it is not within that domain"
    } else {
        return Ok(());
    };
    Err(CliError::Failed(format!(
        "{address} claims the cluster {cluster}, but {problem}: {PIN_REMEDY}"
    )))
}

async fn read(response: Response<hyper::body::Incoming>) -> io::Result<Response<Bytes>> {
    let (head, body) = response.into_parts();
    let body = fetch::read_body(Response::new(body), BODY_BYTES_MAX).await?;
    Ok(Response::from_parts(head, body))
}

/// The error does not quote the answer, which may contain a code.
fn parse<T: DeserializeOwned>(response: &Response<Bytes>) -> Result<T, CliError> {
    serde_json::from_slice(response.body()).map_err(|_| {
        failed("the signer's answer is invalid: check that this program is as new as the signer")
    })
}
