//! The items that version 0.2.0 added to `certs`.

use std::ffi::OsString;
use std::fmt::Debug;
use std::path::Path;
use certs::{Applicant, Authority, AuthorityError, Credentials, CredentialsError, Enrolment, Identity, Issued, KeyKind, RenewalError, RenewalRequest,
    Request, Signed, Terms, Validity};
use mesh_proto::name::NodeName;
use rustls_pki_types::{CertificateDer, UnixTime};

mod certs_root {
    use super::*;

    const _: () = { // Applicant
        variants!(Applicant { Identity(Identity), Enrolment(Enrolment) });
        fn implements(this: Applicant) -> impl Clone + Debug + Eq + PartialEq + Send + Sync + Unpin { this }
    };
    const _: () = { // Authority
        fn issue_with(this: &Authority, request: &Request, terms: &Terms) -> Result<Issued, AuthorityError> { Authority::issue_with(this, request,
            terms) }
        fn issue_enrolment(this: &Authority, prefix: &NodeName, validity: &Validity, key: KeyKind, terms: &Terms) -> Result<Issued, AuthorityError> {
            Authority::issue_enrolment(this, prefix, validity, key, terms) }
        fn sign_with(this: &Authority, csr_pem: &[u8], validity: &Validity, terms: &Terms) -> Result<Signed, AuthorityError> {
            Authority::sign_with(this, csr_pem, validity, terms) }
        fn renew_or_enrol(this: &Authority, request: &RenewalRequest, now: UnixTime, validity: &Validity, grace_secs: u32, authorize: impl
            FnOnce(&Applicant, &CertificateDer<'_>) -> Result<(), String>) -> Result<Signed, RenewalError> { Authority::renew_or_enrol(this, request,
            now, validity, grace_secs, authorize) }
    };
    const _: () = { // Credentials
        fn from_join_file(file: &Path, ca: &[u8], cert: &[u8], key: &[u8]) -> Result<Credentials, CredentialsError> {
            Credentials::from_join_file(file, ca, cert, key) }
        fn enrolment(this: &Credentials) -> Option<Enrolment> { Credentials::enrolment(this) }
        fn terms(this: &Credentials) -> Terms { Credentials::terms(this) }
        fn is_renewable(this: &Credentials) -> bool { Credentials::is_renewable(this) }
        fn renewable_until(this: &Credentials) -> i64 { Credentials::renewable_until(this) }
        fn authorities_pem(this: &Credentials) -> String { Credentials::authorities_pem(this) }
        fn authority_keys(this: &Credentials) -> impl Iterator<Item = &[u8]> { Credentials::authority_keys(this) }
    };
    const _: () = { // Enrolment
        fields!(Enrolment { prefix: Identity, serial: Vec<u8>; .. });
        fn of(certificate: &CertificateDer<'_>) -> Option<Enrolment> { Enrolment::of(certificate) }
        fn has_prefix_of(this: &Enrolment, identity: &Identity) -> bool { Enrolment::has_prefix_of(this, identity) }
        fn is_temporary(agent: &NodeName) -> bool { Enrolment::is_temporary(agent) }
        fn implements(this: Enrolment) -> impl Clone + Debug + Eq + PartialEq + Send + Sync + Unpin { this }
    };
    constant!(certs::PREFIX_BYTES_MAX: usize);
    const _: () = { // RenewalRequest
        fields!(RenewalRequest { request: String, certificate: String, signature: Vec<u8>, is_temporary: bool; .. });
    };
    const _: () = { // Terms
        fields!(Terms { until: Option<i64>, grace_secs: u32, enrolled_by: Option<Vec<u8>>; .. });
        fn of(certificate: &CertificateDer<'_>) -> Terms { Terms::of(certificate) }
        fn with_until(this: Terms, until: i64) -> Terms { Terms::with_until(this, until) }
        fn renewable_until(this: &Terms, not_after: i64) -> i64 { Terms::renewable_until(this, not_after) }
        fn implements(this: Terms) -> impl Clone + Debug + Default + Eq + PartialEq + Send + Sync + Unpin { this }
    };
    fn select_key(cert: &[u8], keys: Vec<u8>) -> Vec<u8> { certs::select_key(cert, keys) }
    fn temporary_prefix(path: &Path) -> OsString { certs::temporary_prefix(path) }
}
