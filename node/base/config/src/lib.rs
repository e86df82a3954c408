//! Loads the configuration from files, environment and flags, and validates it into [`Settings`].
//!
//! This crate describes a node, and must not know a running one: it opens no connection, and starts no listener.
//!
//! [`load()`] is the only entry point. [`Sources`] describes the layers.
//!
//! Errors of all layers are reported at once, each with its place, key, problem and remedy. The
//! modules:
//!
//! | module | contents |
//! |---|---|
//! | `sections` | **the declaration of every key**, and the rules between keys |
//! | `sections/from_code` | applies these declarations and rules to settings that a program has built |
//! | `spec`, `settings` | all settings of a node as one value; its public form |
//! | `deny_list`, `http_proxy` | the entries of `tls.deny`; the HTTP proxy of a node |
//! | `cores` | the number of shards that suits the host |
//! | `declare`, `setting`, `values`, `key` | the parts of a declaration |
//! | `full_key` | `key!`, with which a rule names a key |
//! | `load`, `loaded` | loads the sources into settings; the result for programs |
//! | `layers`, `files`, `include`, `environment`, `origins` | merges the layers, and keeps the origin of each value |
//! | `input`, `syntax`, `parse` | reads files, and checks syntax, keys and types |
//! | `last_read` | lets a reload continue although a disk hangs |
//! | `yaml` | the formats besides TOML |
//! | `checker`, `errors`, `templates` | collects errors and warnings |
//! | `tolerance` | the errors despite which an agent starts |
//! | `schema` | the keys as JSON Schema |
//! | `show`, `annotate` | the effective configuration, with the origin of each value |
//! | `reload` | the keys that a reload has changed |
//! | `config_digest` | the digest of the effective configuration, by which operators compare nodes |
//! | `plan`, `digests`, `rights` | the effects of a staged or reloaded config; the digests that peers compare; the form of grants for both |
//! | `access` | who can reach what: the list of entrances, and the summary that proxies compare |
//! | `auth_files` | removals from files of tokens and authorities, which need no valid config |
//! | [`snapshot`], `sharing` | what a source sends to its followers; how a load collects it or includes it |
//! | [`join`] | the file that `mesh certs bundle` writes |
//! | `lifetimes` | the file beside a CA with the lifetimes of its certificates |
//! | `default_state` | the state directory of a node whose config names none |
//! | [`setup_layout`] | where `mesh setup` keeps the CA and the join files |
//! | [`store_url`], `quic_limits` | the URL of a store; `[quic]` as limits |
//! | [`secret`] | tables of tokens |
//! | [`units`], `filter`, `role` | `"30s"` and `"4MiB"`, log filters, roles |
//!
//! To add a key, declare it with a default in its file of `sections`. Then `BLESS=1 cargo test -p mesh-config`
//! updates `docs/reference/config.md`, the examples that `mesh config init` writes, and the expected errors of the tests.
//!
//! This crate is a part of `node`, and only what `node` re-exports is stable.

#![allow(
    missing_docs,
    reason = "most items are public only for other crates of the workspace"
)]

#[cfg(any(test, mesh_fuzz))]
#[macro_use]
#[path = "../../../fuzz/target_macro.rs"]
mod target_macro;

mod access;
mod annotate;
mod auth_files;
mod checker;
mod config_digest;
mod cores;
mod declare;
mod default_state;
mod deny_list;
mod digests;
mod environment;
mod errors;
mod files;
mod filter;
mod full_key;
mod http_proxy;
mod include;
pub mod input;
pub mod join;
mod key;
mod last_read;
mod layers;
mod lifetimes;
mod load;
mod loaded;
mod log_target;
mod origins;
mod parse;
mod plan;
mod quic_limits;
mod reload;
mod rights;
mod role;
mod schema;
pub mod secret;
mod sections;
mod setting;
mod settings;
pub mod setup_layout;
mod sharing;
mod show;
pub mod snapshot;
mod spec;
pub mod store_url;
pub mod syntax;
mod templates;
mod tolerance;
pub mod units;
mod values;
mod yaml;

#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

pub use mesh_proto::remedy::{Format, Remedy};

pub use access::{AccessRules, AccessSummary, Closed, Coverage, Credential, Entrance, Offer, Via};
pub use auth_files::AuthFiles;
pub use checker::LINES_FILE_BYTES_MAX;
pub use config_digest::ConfigDigest;
pub use cores::DefaultShards;
pub use default_state::{DefaultStateDir, StateOwner};
pub use deny_list::InvalidDenyEntry;
pub use deny_list::{DenyEntry, DenyList, SharedDenials};
pub use errors::{ConfigError, ConfigErrors, Place, Warning, WarningKind, truncated};
pub use files::{ConfigFiles, ConfigTexts, ReloadTrigger, is_same_place};
pub use filter::log_filter_warning;
pub use filter::log_filter_with_audit;
pub use filter::{InvalidFilter, log_filter};
pub use http_proxy::{HttpProxy, InvalidHttpProxy};
pub use include::{Listing, files as list_included, is_included_name, is_listed_name};
pub use last_read::LastRead;
pub use lifetimes::{Lifetimes, LifetimesFile};
pub use load::{
    PartialCheck, Resolved, check_without_files, load_at_start, load_expired, load_from,
    load_future_agent, resolve, resolve_with_default_state,
};
pub use load::{Sources, load_at_reload};
pub use loaded::{Loaded, load};
pub use origins::Origin;
pub use parse::split_list;
pub use plan::ReloadPlan;
pub use reload::Reloaded;
pub use role::Role;
pub use schema::schema;
pub use secret::TokenTable;
pub use sections::NodeConfig;
pub use sections::acme::{AccountBinding, AcmeSettings};
pub use sections::admin::{AdminConfig, AdminListen, MetricsConfig};
pub use sections::agent::{AgentConfig, ServiceConfig};
pub use sections::agent_choice::{AgentChoice, Preference};
pub use sections::auth::IngressAuth;
pub use sections::auth::files::AuthFile;
pub use sections::authorities::Authorities;
pub use sections::backend::{AgentSelector, AliasRule, Backend, KnownClusters, ProxyVersion};
pub use sections::clients::{ClientNetworks, RefusedAddress};
pub use sections::common::CommonConfig;
pub use sections::error_page::{ErrorPage, InvalidErrorPage, Placeholder};
pub use sections::header_edits::HeaderEdits;
pub use sections::health::HealthCheck;
pub use sections::https_ingress::https_ingresses;
pub use sections::ingress::IngressConfig;
pub use sections::ingress_gateway::GatewayProtocol;
pub use sections::ingress_port::{PortSpec, UdpSpec};
pub use sections::ingress_spec::{IngressKind, IngressProtocol};
pub use sections::ingress_tls::{IngressCertificate, IngressTls};
pub use sections::kubernetes_access::AccessRule;
pub use sections::listeners::{ListenRange, listens_at};
pub use sections::log::{LOG_FILE_BYTES_DEFAULT, LogConfig, LogFormat};
pub use sections::login::LoginService;
pub use sections::proxy::{DuplicateNames, ProxyConfig};
pub use sections::quic::{Congestion, QuicConfig};
pub use sections::renewal::RenewalSettings;
pub use sections::renewal::{CredentialFiles, DEFAULT_SIGNER, Enrolled, ReplacedCertificates};
pub use sections::saved::{MountedSecret, RENEWED_FILE_PREFIX, StateFile, renewed_file_name};
pub use sections::site::{KeyPin, Site, SiteScheme, TargetIdentity, TargetTlsName};
pub use sections::site_auth::{LoginUrl, SsoAuth, SsoEntry};
pub use sections::sso::{GroupRule, JobRule, RequiredClaims, SecretFile, SsoKeys};
pub use sections::tls::expired_text;
pub use sections::transport::{TransportMode, TransportSettings, WebSocketListen};
pub use sections::trust::TrustConfig;
pub use sections::volume::PodVolumeAccess;
pub use sections::volume::VolumeConfig;
pub use sections::workload::SessionsConfig;
pub use sections::workload::{KindName, NameOrAny, WorkloadConfig, WorkloadKind, writable_volumes};
pub use settings::Settings;
pub use sharing::Sharing;
pub use spec::{AgentSpec, NodeSpec, ProxySpec, RoleConfig, RoleSpec};
pub use values::allow_rule_warning;
