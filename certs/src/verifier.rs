//! Verifies the certificates of peers.
//!
//! The only URI SAN of the leaf names its cluster. The certificate is then verified only with the authority of that
//! cluster. A common store of all known authorities would allow another cluster's authority to issue certificates for
//! our names.

use std::fmt;
use std::sync::Arc;

use mesh_proto::name::{Cluster, NodeName};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::credentials::{Credentials, TrustAnchors};
use crate::enrolment::Enrolment;
use crate::foreign::TrustedClusters;
use crate::identity::{self, Identity, Kind, proxy_server_name};
use crate::rejection::Rejection;
use crate::signatures::{ServerCheck, Signatures};
use crate::terms::Terms;
use crate::validity::{unix_secs, unix_time};

/// Receives the agents whose certificates are genuine but have expired.
pub trait ExpiredAgents: fmt::Debug + Send + Sync {
    /// `not_after` is in Unix seconds. The client has not yet proved that it has the key.
    fn record(&self, agent: &NodeName, not_after: i64, certificate: &CertificateDer<'_>);
}

/// Verifies the clients of a proxy.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    own: Cluster,
    anchors: TrustAnchors,
    /// The authorities of other clusters, of which only proxies are accepted.
    trusted: Arc<dyn TrustedClusters>,
    /// If set, enrolment certificates and agents within their grace are accepted, too.
    applicants: Option<Arc<dyn ExpiredAgents>>,
}

impl ClientVerifier {
    pub(crate) fn new(credentials: &Credentials, trusted: Arc<dyn TrustedClusters>) -> Self {
        Self {
            own: credentials.identity().cluster.clone(),
            anchors: credentials.anchors().clone(),
            trusted,
            applicants: None,
        }
    }

    pub(crate) fn admitting(self, expired: Arc<dyn ExpiredAgents>) -> Self {
        Self {
            applicants: Some(expired),
            ..self
        }
    }

    /// Verifies a client that [`Self::verify_identity`] has rejected with `error`, and that may request a certificate.
    fn verify_applicant(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        error: Error,
    ) -> Result<ClientCertVerified, Error> {
        let (Some(expired), Ok(parsed)) = (&self.applicants, identity::parse(leaf)) else {
            return Err(error);
        };
        if Enrolment::from_parsed(&parsed)
            .is_some_and(|enrolment| enrolment.prefix.cluster == self.own)
        {
            self.anchors.verify_path(leaf, intermediates, now)?;
            return Ok(ClientCertVerified::assertion());
        }
        let not_after = parsed.validity().not_after.timestamp();
        if let Ok(agent) = Identity::from_parsed(&parsed)
            && (agent.kind, &agent.cluster) == (Kind::Agent, &self.own)
            && unix_secs(now) > not_after
            && let Ok(verified) =
                self.anchors
                    .verify_client(leaf, intermediates, unix_time(not_after))
        {
            expired.record(&agent.name, not_after, leaf);
            if unix_secs(now) <= Terms::from_parsed(&parsed).renewable_until(not_after) {
                return Ok(verified);
            }
        }
        Err(error)
    }

    fn verify_identity(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let identity = Identity::from_certificate(end_entity).map_err(Rejection::Identity)?;
        if identity.cluster == self.own {
            return self.anchors.verify_client(end_entity, intermediates, now);
        }
        let authority = self
            .trusted
            .authority(&identity.cluster)
            .ok_or(Rejection::UnknownCluster { identity })?;
        let mut chain = vec![end_entity.clone()];
        chain.extend_from_slice(intermediates);
        authority.verify_client(&chain, now)?;
        Ok(ClientCertVerified::assertion())
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn offer_client_auth(&self) -> bool {
        true
    }

    fn client_auth_mandatory(&self) -> bool {
        true
    }

    /// Sends no hints. Each node has only one certificate, and unauthenticated clients should not learn which
    /// authorities are trusted.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify_identity(end_entity, intermediates, now)
            .or_else(|error| self.verify_applicant(end_entity, intermediates, now, error))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Signatures::Mesh.verify_tls12(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Signatures::Mesh.verify_tls13(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        Signatures::schemes()
    }
}

/// Verifies the proxy that a client has reached: it must belong to the dialled cluster and, for a directed dial, have
/// the dialled name.
#[derive(Debug)]
pub(crate) struct ProxyVerifier {
    cluster: Cluster,
    proxy: Option<NodeName>,
    server_name: ServerName<'static>,
    anchors: TrustAnchors,
}

impl ProxyVerifier {
    pub(crate) fn new(cluster: &Cluster, proxy: Option<&NodeName>, anchors: &TrustAnchors) -> Self {
        Self {
            cluster: cluster.clone(),
            proxy: proxy.cloned(),
            server_name: proxy_server_name(cluster),
            anchors: anchors.clone(),
        }
    }
}

impl ServerCheck for ProxyVerifier {
    fn verify_certificate(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // This is the name sent as SNI. Another one is a mistake of the caller, and must not extend the set of
        // accepted servers.
        if *server_name != self.server_name {
            return Err(Rejection::ServerName(server_name.to_str().into_owned()).into());
        }
        let identity = Identity::from_certificate(end_entity).map_err(Rejection::Identity)?;
        if identity.cluster != self.cluster {
            return Err(Rejection::UnknownCluster { identity }.into());
        }
        let verified = self
            .anchors
            .verify_server(end_entity, intermediates, server_name, now)?;
        if identity.kind != Kind::Proxy {
            return Err(Rejection::NotAProxy { identity }.into());
        }
        match &self.proxy {
            Some(wanted) if *wanted != identity.name => Err(Rejection::AnotherProxy {
                wanted: wanted.clone(),
                identity,
            }
            .into()),
            Some(_) | None => Ok(verified),
        }
    }
}

/// Verifies an agent that acts as a server. Its certificate permits only client authentication, so it is verified as a
/// proxy would verify it.
#[derive(Debug)]
pub(crate) struct AgentVerifier {
    agent: NodeName,
    clients: ClientVerifier,
}

impl AgentVerifier {
    pub(crate) fn new(credentials: &Credentials, agent: &NodeName) -> Self {
        Self {
            agent: agent.clone(),
            clients: ClientVerifier::new(credentials, Arc::new(())),
        }
    }
}

impl ServerCheck for AgentVerifier {
    fn verify_certificate(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.clients
            .verify_client_cert(end_entity, intermediates, now)?;
        let identity = Identity::from_certificate(end_entity).map_err(Rejection::Identity)?;
        if identity.kind != Kind::Agent || identity.name != self.agent {
            let wanted = self.agent.clone();
            return Err(Rejection::AnotherAgent { wanted, identity }.into());
        }
        Ok(ServerCertVerified::assertion())
    }
}

#[cfg(test)]
mod tests;
