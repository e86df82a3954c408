//! The identity of a peer, and whether its kind may use the negotiated protocol.

use certs::{Identity, Inspection, Kind};
use mesh_proto::actor::{Actor, UserAttributes};
use mesh_proto::name::{Cluster, NodeName};
use mesh_proto::principal::Principal;
use mesh_proto::wire::{ALPN_AGENT, ALPN_PEER, ALPN_USER};
use quinn::crypto::rustls::HandshakeData;
use rustls_pki_types::CertificateDer;

use crate::driver::Connection;

/// The purpose of a connection, from its ALPN protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// `mesh-agent/1`.
    Agent,
    /// `mesh-peer/1`.
    Peer,
    /// `mesh-user/1`.
    User,
}

/// A connection cannot be used although its handshake is complete.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The handshake has selected none of the mesh's protocols.
    #[error("no protocol of the mesh was negotiated")]
    NoPurpose,
    /// The peer sent no certificate. This is a bug, because the TLS configuration requires one.
    #[error("the peer sent no certificate")]
    NoCertificate,
    /// The certificate has no valid identity.
    #[error(transparent)]
    Certificate(#[from] certs::IdentityError),
    /// The peer belongs to another cluster, and is not a proxy that connects as an agent.
    #[error(
        "{identity} belongs to another cluster, from which only proxies may connect, and only as agents"
    )]
    OtherCluster {
        /// The identity of the peer.
        identity: Identity,
    },
    /// This kind of identity may not use the protocol.
    #[error("{identity} may not connect as {wanted}: this requires a certificate of kind {wanted}")]
    WrongKind {
        /// The identity of the peer.
        identity: Identity,
        /// The required kind.
        wanted: Kind,
    },
}

/// Returns the purpose of an established connection.
///
/// # Errors
/// Returns [`IdentityError::NoPurpose`] for an unknown protocol.
pub fn purpose(connection: &Connection) -> Result<Purpose, IdentityError> {
    let protocol = connection
        .handshake_data()
        .and_then(|data| data.downcast::<HandshakeData>().ok())
        .and_then(|data| data.protocol)
        .ok_or(IdentityError::NoPurpose)?;
    match protocol.as_slice() {
        ALPN_AGENT => Ok(Purpose::Agent),
        ALPN_PEER => Ok(Purpose::Peer),
        ALPN_USER => Ok(Purpose::User),
        _ => Err(IdentityError::NoPurpose),
    }
}

/// Returns the identity in the peer's certificate, whose chain the handshake has verified.
///
/// # Errors
/// [`IdentityError`].
pub fn identity(connection: &Connection) -> Result<Identity, IdentityError> {
    let leaf = certificate(connection).ok_or(IdentityError::NoCertificate)?;
    Ok(Identity::from_certificate(&leaf)?)
}

/// Returns when the peer's certificate expires, in Unix seconds, or `None` if it cannot be read.
pub fn not_after(connection: &Connection) -> Option<i64> {
    Some(inspect(connection)?.not_after)
}

/// Returns the fields of the peer's certificate, or `None` if it cannot be read.
pub fn inspect(connection: &Connection) -> Option<Inspection> {
    Inspection::from_der(&certificate(connection)?).ok()
}

/// Returns the user with this name, and what the user's verified certificate states.
#[doc(hidden)]
#[must_use]
pub fn user(name: NodeName, certificate: &CertificateDer<'_>) -> Actor {
    let terms = certs::Terms::of(certificate);
    Actor {
        principal: Principal::User(name),
        attributes: UserAttributes::new(terms.groups, terms.is_sso),
    }
}

/// Returns the peer's own certificate.
pub fn certificate(connection: &Connection) -> Option<CertificateDer<'static>> {
    let identity = connection.peer_identity()?;
    let chain = identity.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    chain.into_iter().next()
}

/// Returns the identity of a client of a proxy in the cluster `own`. Its kind must match the purpose of the
/// connection. From other clusters, only proxies are accepted, and only as agents.
///
/// # Errors
/// [`IdentityError`].
pub fn client(
    connection: &Connection,
    purpose: Purpose,
    own: &Cluster,
) -> Result<Identity, IdentityError> {
    check_kind(identity(connection)?, purpose, own)
}

fn check_kind(
    identity: Identity,
    purpose: Purpose,
    own: &Cluster,
) -> Result<Identity, IdentityError> {
    if identity.cluster != *own {
        return match (purpose, identity.kind) {
            (Purpose::Agent, Kind::Proxy) => Ok(identity),
            (Purpose::Agent | Purpose::Peer | Purpose::User, _) => {
                Err(IdentityError::OtherCluster { identity })
            }
        };
    }
    let wanted = match purpose {
        Purpose::Agent => Kind::Agent,
        Purpose::Peer => Kind::Proxy,
        Purpose::User => Kind::User,
    };
    if identity.kind != wanted {
        return Err(IdentityError::WrongKind { identity, wanted });
    }
    Ok(identity)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// Every kind, protocol and cluster.
    #[test]
    fn each_kind_may_use_only_its_protocol() {
        let own = "example.com".parse().unwrap();
        for cluster in ["example.com", "b.example.com"] {
            for kind in [Kind::Proxy, Kind::Agent, Kind::User] {
                for purpose in [Purpose::Agent, Purpose::Peer, Purpose::User] {
                    let identity = Identity {
                        cluster: cluster.parse().unwrap(),
                        kind,
                        name: "x1".parse().unwrap(),
                    };
                    let may = matches!(
                        (cluster, kind, purpose),
                        ("example.com", Kind::Agent, Purpose::Agent)
                            | ("example.com", Kind::Proxy, Purpose::Peer)
                            | ("example.com", Kind::User, Purpose::User)
                            | ("b.example.com", Kind::Proxy, Purpose::Agent)
                    );
                    let checked = check_kind(identity.clone(), purpose, &own);
                    assert_eq!(checked.is_ok(), may, "{identity} {purpose:?}");
                }
            }
        }
    }
}
