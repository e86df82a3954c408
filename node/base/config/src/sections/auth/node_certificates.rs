//! The warning about a `client_ca` that is the cluster's own authority.
//!
//! Such an ingress also admits the certificates of agents and proxies. Their dials then have the principal of the
//! ingress, so a single stolen agent reaches everything that the ingress may dial.

use certs::Credentials;
use mesh_proto::grant::{Grant, Permission, Policy};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use crate::checker::Checker;

/// Warns of each `client_ca` that has an authority of `own`, if ingresses may dial everything.
pub(crate) fn warn(check: &mut Checker<'_>, own: &Credentials, grants: &[Grant], policy: &Policy) {
    if !policy.has_default_dial() && !grants.iter().any(is_unlimited) {
        return;
    }
    let pem = own.authorities_pem();
    let own: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes())
        .flatten()
        .collect();
    for (key, accepted) in std::mem::take(&mut check.loaded.client_ca_keys) {
        if own.iter().any(|own| accepted.certificates().contains(own)) {
            check.warn(
                &key,
                "also admits the certificates of agents and proxies, as the principal of the ingress, \
                 which may dial everything: write auth = { users = true }, \
                 or limit the agents in a [[grant]] for \"ingress:*\"",
            );
        }
    }
}

/// Whether the grant lets all ingresses dial all agents and targets.
fn is_unlimited(grant: &Grant) -> bool {
    let mut patterns = grant.who.iter();
    grant.may.contains(&Permission::Dial)
        && patterns.any(|who| who.kind() == "ingress" && who.matches_whole_kind())
        && grant.agents.is_none()
        && grant.targets.is_none()
}
