//! Denied identities and certificates: the node rejects those in `tls.deny` although they are valid. The list may
//! change while connections are open.

mod add;

use std::collections::BTreeSet;

use certs::{Identity, Inspection, Kind, Subject};
use mesh_proto::name::Cluster;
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

/// Returns the denied proxies of one cluster, without visiting other entries. A tunnel connects to no other identity.
pub(crate) fn proxies_of(common: &CommonConfig, cluster: &Cluster) -> BTreeSet<Identity> {
    // Identities are ordered by cluster and kind, so the wanted ones are on both sides of any name.
    let pivot = Identity {
        cluster: cluster.clone(),
        kind: Kind::Proxy,
        name: common.name.clone(),
    };
    let is_wanted = |who: &&Identity| who.cluster == *cluster && who.kind == Kind::Proxy;
    let before = common.denied.range(..&pivot).rev().take_while(is_wanted);
    let after = common.denied.range(&pivot..).take_while(is_wanted);
    before.chain(after).cloned().collect()
}

fn is_empty(common: &CommonConfig, extensions: &Extensions) -> bool {
    common.denied.is_empty() && extensions.deny.entries.is_empty()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use certs::{Authority, Credentials, Request, Validity};

    use super::*;

    #[test]
    fn a_tunnel_keeps_only_the_denied_proxies_of_its_cluster() {
        let validity = Validity::days(1).unwrap();
        let authority = Authority::create("a.org".parse().unwrap(), &validity).unwrap();
        let request = Request::new(Kind::Proxy, "p1".parse().unwrap(), validity);
        let issued = authority.issue(&request).unwrap();
        let [ca, cert, key] =
            [authority.ca_pem(), &issued.cert_pem, &issued.key_pem].map(str::as_bytes);
        let mut common = CommonConfig::new(Arc::new(Credentials::from_pem(ca, cert, key).unwrap()));
        let parse = |text: &str| format!("spiffe://{text}").parse::<Identity>().unwrap();
        let wanted = ["b.org/proxy/0", "b.org/proxy/p1", "b.org/proxy/z"].map(parse);
        let others = [
            "a.org/proxy/p2",
            "a.org/user/u",
            "b.org/agent/a",
            "c.org/proxy/0",
        ];
        common.denied.extend(others.map(parse));
        common.denied.extend(wanted.clone());
        let kept = |cluster: &str| proxies_of(&common, &cluster.parse().unwrap());
        assert_eq!(kept("b.org"), BTreeSet::from(wanted));
        assert_eq!(kept("bb.org"), BTreeSet::new());
    }
}
