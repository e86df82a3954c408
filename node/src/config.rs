//! Loads the configuration from files, environment and flags, and validates it into [`Settings`].
//!
//! [`load()`] is the only entry point. Later layers override earlier ones, key by key:
//!
//! 1. the file (`--config FILE`), TOML, and above it the files that it includes, in their order;
//! 2. the environment: `MESH__QUIC__LISTEN` is `quic.listen`, `MESH__NAME` is `name`;
//! 3. `--set quic.listen=127.0.0.1:7443`;
//! 4. dedicated flags: `--join`, `--allow`, `--role`.
//!
//! Errors of all layers are reported at once, each with its place, key, problem and remedy. The
//! modules:
//!
//! | module | contents |
//! |---|---|
//! | `sections` | **the declaration of every key**, and the rules between keys |
//! | [`model`] | the public structs that the sections declare |
//! | `spec`, `settings` | all settings of a node as one value; its public form |
//! | `deny_list`, `http_proxy` | the entries of `tls.deny`; the HTTP proxy of a node |
//! | `cores` | the number of shards that suits the host |
//! | `declare`, `setting`, `values`, `key` | the parts of a declaration |
//! | `load`, `loaded` | loads the sources into settings; the result for programs |
//! | `layers`, `files`, `include`, `environment`, `origins` | merges the layers, and keeps the origin of each value |
//! | `input`, `syntax`, `parse` | reads files, and checks syntax, keys and types |
//! | `checker`, `errors`, `lookalikes` | collects errors and warnings |
//! | `schema` | the keys as JSON Schema |
//! | `show`, `annotate` | the effective configuration, with the origin of each value |
//! | `reload` | the keys that a reload has changed |
//! | `auth_files` | removals from files of tokens and authorities, which need no valid config |
//! | [`join`] | the file that `mesh certs bundle` writes |
//! | [`secret`] | tables of tokens |
//! | [`units`], `filter`, `role` | `"30s"` and `"4MiB"`, log filters, roles |
//!
//! To add a key, declare it in its file of `sections`. Then `BLESS=1 cargo nextest run config::` updates
//! `docs/reference/config.md`, the examples that `mesh config init` writes, and the expected errors of the tests.

mod annotate;
mod auth_files;
mod checker;
mod cores;
mod declare;
mod deny_list;
mod environment;
mod errors;
mod files;
mod filter;
mod http_proxy;
mod include;
pub(crate) mod input;
pub mod join;
mod key;
mod layers;
mod load;
mod loaded;
mod lookalikes;
pub mod model;
mod origins;
mod parse;
mod reload;
mod role;
mod schema;
pub mod secret;
mod sections;
mod setting;
mod settings;
mod show;
mod spec;
pub(crate) mod syntax;
#[doc(hidden)]
pub mod units;
mod values;

#[cfg(test)]
pub(crate) mod tests;

pub(crate) use auth_files::AuthFiles;
pub(crate) use checker::LINES_FILE_BYTES_MAX;
pub(crate) use cores::DefaultShards;
pub use deny_list::InvalidDenyEntry;
pub(crate) use deny_list::{DenyEntry, DenyList};
#[cfg(target_os = "linux")]
pub(crate) use errors::truncated;
pub use errors::{ConfigError, ConfigErrors, Place};
pub(crate) use files::{ConfigFiles, ConfigTexts, ReloadTrigger, is_same_place};
pub(crate) use filter::log_filter_warning;
pub use filter::{InvalidFilter, log_filter};
pub use http_proxy::{HttpProxy, InvalidHttpProxy};
pub(crate) use include::{files as included_files, is_included_name};
pub use load::Sources;
pub(crate) use load::{Resolved, load_expired, load_from, resolve};
pub use loaded::{Loaded, load};
pub use model::*;
pub use origins::Origin;
pub use reload::Reloaded;
pub use role::Role;
pub use schema::schema;
pub use secret::TokenTable;
pub(crate) use sections::acme::AcmeSettings;
pub(crate) use sections::agent::NO_TARGETS_WARNING;
pub(crate) use sections::auth::{AuthFile, AuthSpec};
pub(crate) use sections::authorities::Authorities;
pub(crate) use sections::backend::{AgentSelector, Backend, ProxyVersion};
pub(crate) use sections::clients::ClientNetworks;
pub(crate) use sections::header_edits::HeaderEdits;
pub(crate) use sections::health::HealthCheck;
pub(crate) use sections::ingress_gateway::GatewayProtocol;
pub(crate) use sections::ingress_port::UdpSpec;
pub(crate) use sections::ingress_spec::{IngressProtocol, IngressSpec};
pub(crate) use sections::ingress_tls::IngressCertificate;
pub(crate) use sections::kubernetes_access::AccessRule;
pub(crate) use sections::listeners::ListenRange;
pub(crate) use sections::login::LoginService;
pub(crate) use sections::rebalance::RebalanceSettings;
pub use sections::renewal::RenewalSettings;
pub(crate) use sections::renewal::{
    CredentialFiles, DEFAULT_SIGNER, Enrolled, ReplacedCertificates,
};
pub(crate) use sections::saved::{
    MountedSecret, RENEWED_FILE_PREFIX, StateFile, renewed_file_name,
};
pub(crate) use sections::site::{Site, SiteScheme, TargetTlsName};
pub(crate) use sections::tls::expired_text;
pub use sections::transport::{TransportMode, TransportSettings, WebSocketListen};
pub(crate) use sections::volume::PodVolumeAccess;
pub(crate) use sections::volume::VolumeConfig;
pub use sections::workload::SessionsConfig;
pub(crate) use sections::workload::{NameOrAny, WorkloadConfig, WorkloadKind, writable_volumes};
pub use settings::{RoleStartError, Settings};
pub(crate) use spec::{AgentSpec, NodeSpec, ProxySpec, RoleConfig, RoleSpec};

#[allow(deprecated, reason = "the path is released")]
pub use crate::compat::Extensions;
