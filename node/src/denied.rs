//! Denied identities and certificates: the node rejects those in `tls.deny` although they are valid. The list may
//! change while connections are open.

mod add;

use certs::{Identity, Inspection, Kind, Subject};
use mesh_proto::principal::Principal;
use rustls_pki_types::CertificateDer;

pub(crate) use self::add::{AddEntryError, add_entry};
use crate::config::{CommonConfig, Extensions};
use crate::connections::TrackedConnection;
use crate::quic::{Connection, identity};

/// The path at which the signer accepts an entry from a proxy.
pub(crate) const SIGNER_PATH: &str = "/deny";

/// Checks that the config does not deny an identity.
///
/// # Errors
/// Returns the reason, for both sides to read.
fn check(common: &CommonConfig, who: &Identity) -> Result<(), String> {
    if common.denied.contains(who) {
        return Err(format!(
            "{who} is denied by {} (tls.deny in its config)",
            common.name
        ));
    }
    Ok(())
}

/// Checks that the config denies neither a certificate nor its identity.
///
/// # Errors
/// Returns the reason, for both sides to read.
pub(crate) fn check_certificate(
    common: &CommonConfig,
    extensions: &Extensions,
    certificate: &CertificateDer<'_>,
) -> Result<(), String> {
    if is_empty(common, extensions) {
        return Ok(());
    }
    let certificate = Inspection::from_der(certificate).map_err(|error| error.to_string())?;
    let mut owner = String::new();
    if let Subject::Identity(who) = &certificate.subject {
        check(common, who)?;
        owner = format!(" of {who}");
    }
    if extensions.deny.covers(&certificate) {
        return Err(format!(
            "the certificate {}{owner} is denied by {} (tls.deny in its config)",
            certificate.serial, common.name
        ));
    }
    Ok(())
}

/// Like [`check_certificate`], for the peer of a connection.
///
/// # Errors
/// Returns the reason, for both sides to read.
pub(crate) fn check_connection(
    common: &CommonConfig,
    extensions: &Extensions,
    connection: &Connection,
) -> Result<(), String> {
    if is_empty(common, extensions) {
        return Ok(());
    }
    let certificate = identity::certificate(connection).ok_or("the peer sent no certificate")?;
    check_certificate(common, extensions, &certificate)
}

/// Like [`check_connection`], and also checks the certificate of the connection's successor, which may have ended.
///
/// # Errors
/// Returns the reason, for both sides to read.
pub(crate) fn check_with_successor(
    common: &CommonConfig,
    extensions: &Extensions,
    connection: &TrackedConnection,
) -> Result<(), String> {
    check_connection(common, extensions, connection)?;
    let later = connection.later_certificate();
    later.map_or(Ok(()), |later| {
        check_certificate(common, extensions, &later)
    })
}

/// Like [`check`], for the principal of a request that another node forwards.
///
/// # Errors
/// Returns the reason, for both sides to read.
pub(crate) fn check_principal(common: &CommonConfig, who: &Principal) -> Result<(), String> {
    if common.denied.is_empty() {
        return Ok(());
    }
    let (kind, name) = match who {
        Principal::User(name) => (Kind::User, name),
        Principal::Agent(name) => (Kind::Agent, name),
        // These have no certificate, or are not a single identity.
        Principal::Cluster(_) | Principal::Token(_) | Principal::Ingress(_) => return Ok(()),
    };
    let who = Identity {
        cluster: common.cluster.clone(),
        kind,
        name: name.clone(),
    };
    check(common, &who)
}

fn is_empty(common: &CommonConfig, extensions: &Extensions) -> bool {
    common.denied.is_empty() && extensions.deny.entries.is_empty()
}
