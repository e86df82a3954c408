//! Finds what a new entry of `tls.deny` matches, so that an operator notices a wrong one.

use certs::{Inspection, Subject, Terms};
use data_encoding::HEXLOWER;
use mesh_api::admin_api::DenyMatches;
use mesh_config::{DenyEntry, DenyList, NodeSpec, RoleConfig};
use rustls_pki_types::CertificateDer;

/// The most certificates that are parsed before other tasks have their turn.
const TURN_CERTIFICATES: usize = 64;

/// Compares an entry with the `certificates` of a node's connections.
pub async fn matches(
    spec: &NodeSpec<impl RoleConfig>,
    entry: &DenyEntry,
    certificates: &[CertificateDer<'static>],
) -> DenyMatches {
    let mut found = DenyMatches {
        is_listed: spec.deny.includes(entry),
        ..DenyMatches::default()
    };
    let list = DenyList::of(entry.clone());
    let as_file = if let DenyEntry::Serial(serial) = entry {
        Some(DenyList::of(DenyEntry::EnrolledBy(serial.clone())))
    } else {
        None
    };
    for turn in certificates.chunks(TURN_CERTIFICATES) {
        for certificate in turn {
            found.is_enrolment_file |= as_file
                .as_ref()
                .is_some_and(|file| file.covers_enrolment(certificate));
            if found.connected.len() < DenyMatches::CONNECTED_MAX
                && list.denies_certificate(certificate)
                && let Ok(Subject::Identity(who)) =
                    Inspection::from_der(certificate).map(|leaf| leaf.subject)
            {
                let is_own = who.cluster == spec.common().cluster;
                found.connected.insert(if is_own {
                    format!("{}:{}", who.kind, who.name)
                } else {
                    who.to_string()
                });
                let file = Terms::of(certificate).enrolled_by;
                found
                    .enrolled_by
                    .extend(file.map(|serial| HEXLOWER.encode(&serial)));
            }
        }
        tokio::task::yield_now().await;
    }
    found
}
