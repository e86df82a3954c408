//! The certificates of the mesh: identities, the authorities that issue them, and TLS configurations.
//!
//! - [`Authority`] is a cluster's certificate authority: it issues certificates and signs requests.
//! - [`Csr`] requests a certificate without exposing the private key to the authority.
//! - [`Renewal`] requests a new certificate with the current one, or with an [`Enrolment`] certificate.
//! - [`Terms`] are what a certificate records for its renewals, such as a final end.
//! - [`Identity`] is the identity in a certificate: its only URI SAN, `spiffe://<cluster>/<kind>/<name>`.
//! - [`Credentials`] are a node's chain and key, and its cluster's authority.
//! - [`proxy_server_config`] and [`client_config`] are the only TLS configurations between nodes.
//! - [`agent_server_config`] and [`user_to_agent_config`] protect a stream from the proxies that forward it.
//! - [`inspect_pem`] describes the certificates in a file.
//! - [`web_server_verifier`] verifies servers that do not belong to the mesh.
//!
//! All connections between nodes use TLS 1.3 with certificates on both sides, and neither resumption, tickets nor
//! early data. A certificate is verified only with the authority of the cluster that it names.
//!
//! Functions take the time as an argument. Only [`Validity::days`], [`Credentials::load`] and [`system_time`] read
//! the system's clock. This crate must not know connections or settings: it returns configurations, and opens no socket.

#[cfg(any(test, mesh_fuzz))]
#[macro_use]
#[path = "../../node/fuzz/target_macro.rs"]
mod target_macro;

mod authority;
mod chain;
mod credentials;
mod csr;
mod enrolment;
mod files;
mod foreign;
#[cfg(any(test, mesh_fuzz))]
mod fuzzing;
mod identity;
mod inspect;
mod keys;
mod leaf;
mod pem_error;
#[doc(hidden)]
pub mod pinned;
mod provider;
mod rejection;
mod renewal;
mod signatures;
#[cfg(feature = "ssh")]
#[doc(hidden)]
pub mod ssh;
#[doc(hidden)]
pub mod sso;
#[doc(hidden)]
pub mod statement;
mod terms;
#[doc(hidden)]
pub mod ticket;
mod tls;
mod unauthenticated;
mod validity;
mod verifier;
mod web;

pub use authority::{
    AUTHORITY_CERT_FILE, AUTHORITY_KEY_FILE, Authority, AuthorityError, Issued, Request, Signed,
};
#[doc(hidden)]
pub use credentials::PemMistake;
pub use credentials::{Credentials, CredentialsError};
pub use csr::{Csr, CsrError};
pub use enrolment::{Enrolment, PREFIX_BYTES_MAX};
pub use files::{Access, FileError, NewFile, PEM_BYTES_MAX, read_pem, replace_file, write_new};
pub use foreign::{ForeignAuthority, ForeignAuthorityError, TrustedClusters};
pub use identity::{Identity, IdentityError, Kind, UnknownKind, proxy_dns_name, proxy_server_name};
pub use inspect::{InspectError, Inspection, Subject, inspect_file, inspect_pem};
pub use keys::KeyKind;
pub use leaf::AltNameError;
#[doc(hidden)]
pub use pem_error::describe_pem_error;
pub use provider::provider;
pub use renewal::{Applicant, Renewal, RenewalError, RenewalRequest, Renewed, select_key};
pub use terms::Terms;
pub use tls::{
    TlsError, agent_server_config, client_config, client_verifier, foreign_client_config,
    proxy_server_config, proxy_server_config_admitting, proxy_server_config_trusting, system_time,
    user_to_agent_config,
};
pub use unauthenticated::{unauthenticated_client_config, unauthenticated_server_config};
pub use validity::{
    AUTHORITY_DAYS, BACKDATED_SECS, DAYS_MAX, InvalidValidity, LEAF_DAYS, Validity, format_utc,
};
#[doc(hidden)]
pub use verifier::ExpiredAgents;
#[doc(hidden)]
pub use web::lacks_authority;
pub use web::web_server_verifier;
