//! Denied identities and certificates: the node rejects those in the cluster's list and in its `tls.deny`, although they
//! are valid. Both may change while connections are open.
//!
//! | file | contents |
//! |---|---|
//! | `list.rs` | the node's copy of the cluster's list |
//! | `exchange.rs` | merges it with those of other nodes |
//! | `storage.rs` | saves it |
//! | `rules.rs` | its hashes and signatures |
//! | `matches.rs` | finds the connections that an entry covers |

mod exchange;
mod list;
mod matches;
mod rules;
mod storage;

use certs::{Identity, Inspection, Kind, Subject, Terms};
use mesh_config::{NodeSpec, RoleConfig};
use mesh_proto::name::Cluster;
use mesh_proto::principal::Principal;
use rustls_pki_types::CertificateDer;

pub use self::list::{AddEntryError, DenialRole, Denials};
pub use self::matches::matches;
pub use self::rules::{Authorities, id_of, sign, signed_id_of};
pub use self::storage::FILE_NAME;
use crate::connections::TrackedConnection;
use crate::quic::{Connection, identity};

/// The path at which the signer accepts an entry from a proxy of version 0.6.0.
pub const SIGNER_PATH: &str = "/deny";

/// Checks that the config does not deny an identity.
///
/// # Errors
/// Returns the reason, for both sides to read.
pub fn check(spec: &NodeSpec<impl RoleConfig>, who: &Identity) -> Result<(), String> {
    if spec.deny.has_identity(who) {
        return Err(format!(
            "{who} is denied by {} (tls.deny in its config, or the cluster's deny list)",
            spec.common().name
        ));
    }
    Ok(())
}

/// Checks that the config denies neither a certificate nor its identity.
///
/// # Errors
/// Returns the reason, for both sides to read.
pub fn check_certificate(
    spec: &NodeSpec<impl RoleConfig>,
    certificate: &CertificateDer<'_>,
) -> Result<(), String> {
    if spec.deny.is_empty() {
        return Ok(());
    }
    // A stolen proxy could otherwise deny the command that is about to revoke it.
    if Terms::of(certificate).has_authority_key {
        return Ok(());
    }
    if spec.deny.covers_enrolment(certificate) {
        return Err(format!(
            "this enrolment file and its agents are denied by {} (tls.deny in its config, or the cluster's deny list): \
             give the agent a new file of `mesh certs bundle enrol`, empty its state directory, and restart it",
            spec.common().name
        ));
    }
    let certificate = Inspection::from_der(certificate).map_err(|error| error.to_string())?;
    let mut owner = String::new();
    if let Subject::Identity(who) = &certificate.subject {
        check(spec, who)?;
        owner = format!(" of {who}");
    }
    if spec.deny.covers(&certificate) {
        return Err(format!(
            "the certificate {}{owner} is denied by {} (tls.deny in its config, or the cluster's deny list)",
            certificate.serial,
            spec.common().name
        ));
    }
    Ok(())
}

/// Like [`check_certificate`], for the peer of a connection.
///
/// # Errors
/// Returns the reason, for both sides to read.
pub fn check_connection(
    spec: &NodeSpec<impl RoleConfig>,
    connection: &Connection,
) -> Result<(), String> {
    if spec.deny.is_empty() {
        return Ok(());
    }
    let certificate = identity::certificate(connection).ok_or("the peer sent no certificate")?;
    check_certificate(spec, &certificate)
}

/// Like [`check_connection`], and also checks the certificate of the connection's successor, which may have ended.
///
/// # Errors
/// Returns the reason, for both sides to read.
pub fn check_with_successor(
    spec: &NodeSpec<impl RoleConfig>,
    connection: &TrackedConnection,
) -> Result<(), String> {
    check_connection(spec, connection)?;
    let later = connection.later_certificate();
    later.map_or(Ok(()), |later| check_certificate(spec, &later))
}

/// Like `check`, for the principal of a request that another node forwards.
///
/// # Errors
/// Returns the reason, for both sides to read.
pub fn check_principal(spec: &NodeSpec<impl RoleConfig>, who: &Principal) -> Result<(), String> {
    if spec.deny.is_empty() {
        return Ok(());
    }
    identity_of(who, &spec.common().cluster).map_or(Ok(()), |who| check(spec, &who))
}

/// Returns the identity in the certificates of a user or an agent of the cluster `own`.
pub fn identity_of(who: &Principal, own: &Cluster) -> Option<Identity> {
    let (kind, name) = match who {
        Principal::User(name) => (Kind::User, name),
        Principal::Agent(name) => (Kind::Agent, name),
        // These have no certificate, or are not a single identity.
        Principal::Cluster(_) | Principal::Token(_) | Principal::Ingress(_) => return None,
    };
    Some(Identity {
        cluster: own.clone(),
        kind,
        name: name.clone(),
    })
}
