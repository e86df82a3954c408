//! Requests to the signer from an agent that proxies do not accept yet: it enrols, or its certificate has expired.
//! It connects with the protocol of users.

use std::sync::Arc;
use std::time::Duration;

use certs::{Credentials, Renewed};
use mesh_config::AgentSpec;
use mesh_io::clock::WallClock;
use mesh_io::live::Live;
use mesh_io::net::Network;
use mesh_link::renewal::{self, AttemptError};
use mesh_proto::name::NodeName;
use mesh_proto::refusal::Reason;
use mesh_quic::random::Random;
use mesh_user::{DialError, Event, GaveUp, Request, UserClient, UserConfig, UserParts};

/// A connection that can reach only the signer.
pub struct SignerClient {
    client: UserClient,
    credentials: Arc<Credentials>,
    clock: WallClock,
    /// Why no proxy could be reached in the last round of attempts.
    failures: Arc<Live<String>>,
}

impl SignerClient {
    pub fn start(
        spec: &AgentSpec,
        network: Arc<dyn Network>,
        random: Random,
        clock: WallClock,
    ) -> Result<Self, AttemptError> {
        let credentials = spec.common.credentials.clone();
        let mut config = UserConfig::new(credentials.clone(), spec.proxies.clone());
        config.quic = spec.common.quic.clone();
        // Long enough for the failures of one round.
        config.wait_max = config.quic.handshake_timeout + Duration::from_secs(2);
        let failures = Arc::new(Live::new(String::new()));
        let latest = failures.clone();
        let on_event = Arc::new(move |event: &Event| {
            if let Event::Unreachable { failures, .. } = event {
                let describe = failures
                    .iter()
                    .map(|failure| format!("; {}: {}", failure.at, failure.message));
                latest.replace(describe.collect());
            }
        });
        let parts = UserParts {
            network,
            random,
            clock: clock.clone(),
            on_event,
        };
        let client =
            UserClient::start_as_any_kind(config, spec.transport.clone(), parts, Arc::new(|_| {}))
                .map_err(|error| AttemptError::Invalid(error.to_string()))?;
        Ok(Self {
            client,
            credentials,
            clock,
            failures,
        })
    }

    /// Waits until a proxy has accepted the certificate, or all have rejected it.
    pub async fn connected(&self) -> Result<(), GaveUp> {
        self.client.connected().await
    }

    /// Requests a certificate, in an enrolment with a `temporary` name or a permanent one. `previous` is the
    /// certificate that the enrolment replaces.
    pub async fn request(
        &self,
        signer: &NodeName,
        temporary: bool,
        previous: Option<&[u8]>,
    ) -> Result<Renewed, AttemptError> {
        let request = Request {
            agent: signer.clone().into(),
            target: renewal::target(),
        };
        let stream = self
            .client
            .dialer()
            .dial_signer(&request, previous)
            .await
            .map_err(|error| match error {
                DialError::Ended(Some(gave_up)) => AttemptError::Rejected(gave_up.to_string()),
                DialError::Refused {
                    reason: Reason::NotAllowed,
                    ..
                } if previous.is_some() => AttemptError::Denied(error.to_string()),
                DialError::NoProxy { .. } => {
                    AttemptError::Unreachable(format!("{error}{}", self.failures.now()))
                }
                DialError::Refused { .. }
                | DialError::Lost { .. }
                | DialError::Ended(None)
                | DialError::Local(_) => AttemptError::Unreachable(error.to_string()),
            })?;
        renewal::request_certificate(stream, &self.credentials, &self.clock, temporary, previous)
            .await
    }

    pub async fn shutdown(self) {
        self.client.shutdown().await;
    }
}
