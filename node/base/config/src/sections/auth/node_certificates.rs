//! The warning about a `client_ca` that is the cluster's own authority.
//!
//! Such an ingress also admits the certificates of agents and proxies. Their dials then have the principal of the
//! ingress, so a single stolen agent reaches everything that the ingress may dial.

use certs::Credentials;
use mesh_proto::grant::{Grant, Permission, PrincipalPattern};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use crate::checker::Checker;

/// Warns of each `client_ca` that has an authority of `own`, if ingresses may dial everything.
pub(crate) fn warn(
    check: &mut Checker<'_>,
    own: &Credentials,
    grants: &[Grant],
    dial_needs_grant: bool,
) {
    if !ingresses_may_dial_everything(grants, dial_needs_grant) {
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

fn ingresses_may_dial_everything(grants: &[Grant], dial_needs_grant: bool) -> bool {
    let of_ingresses: Vec<&Grant> = grants
        .iter()
        .filter(|grant| grant.may.contains(&Permission::Dial))
        .filter(|grant| grant.who.iter().any(is_of_ingresses))
        .collect();
    let has_default_access = !dial_needs_grant && of_ingresses.is_empty();
    has_default_access || of_ingresses.into_iter().any(is_unlimited)
}

fn is_of_ingresses(who: &PrincipalPattern) -> bool {
    who.kind() == "ingress"
}

/// Whether the grant covers all ingresses, agents and targets.
fn is_unlimited(grant: &Grant) -> bool {
    let mut patterns = grant.who.iter();
    let has_all_ingresses = patterns.any(|who| is_of_ingresses(who) && who.matches_whole_kind());
    has_all_ingresses && grant.agents.is_none() && grant.targets.is_none()
}
