//! Denied identities: the node rejects those in `tls.deny` even if their certificate is valid. The list may change
//! while connections are open.

use certs::{Identity, Kind};
use mesh_proto::principal::Principal;

use crate::config::CommonConfig;
use crate::quic::{Connection, identity};

/// Checks that the config does not deny an identity.
///
/// # Errors
/// Returns the reason, for both sides to read.
pub(crate) fn check(common: &CommonConfig, who: &Identity) -> Result<(), String> {
    if common.denied.contains(who) {
        return Err(format!(
            "{who} is denied by {} (tls.deny in its config)",
            common.name
        ));
    }
    Ok(())
}

/// Like [`check`], for the peer of a connection.
///
/// # Errors
/// Returns the reason, for both sides to read.
pub(crate) fn check_connection(
    common: &CommonConfig,
    connection: &Connection,
) -> Result<(), String> {
    if common.denied.is_empty() {
        return Ok(());
    }
    match identity::identity(connection) {
        Ok(who) => check(common, &who),
        Err(error) => Err(error.to_string()),
    }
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
