//! The declaration of every key, one file per section, with the rules between keys. This file has the
//! top level of a config.

pub(super) mod acme;
pub(super) mod admin;
pub(super) mod agent;
pub(super) mod agent_choice;
pub(super) mod auth;
pub(super) mod authorities;
pub(super) mod backend;
pub(super) mod clients;
pub(super) mod common;
mod denied;
pub(super) mod error_page;
mod from_code;
pub(super) mod grant;
pub(super) mod header_edits;
pub(super) mod health;
pub(super) mod https_ingress;
mod identity;
pub(super) mod ingress;
mod ingress_family;
pub(super) mod ingress_gateway;
pub(super) mod ingress_kind;
pub(super) mod ingress_port;
pub(super) mod ingress_spec;
pub(super) mod ingress_tls;
mod join;
mod kubernetes;
pub(super) mod kubernetes_access;
pub(super) mod listeners;
pub(super) mod loaded_files;
pub(super) mod log;
pub(super) mod login;
pub(super) mod proxy;
pub(super) mod quic;
pub(super) mod renewal;
pub(super) mod saved;
pub(super) mod sets;
pub(super) mod site;
pub(super) mod site_auth;
mod site_protection;
mod site_table;
pub(super) mod sso;
mod sso_bypass;
mod store;
pub(super) mod stored;
mod system;
pub(super) mod tls;
pub(super) mod transport;
pub(super) mod trust;
pub(super) mod volume;
pub(super) mod workload;

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

use certs::Credentials;
use mesh_api::kube;
use mesh_os::Feature;
use mesh_proto::grant::Policy;
use mesh_proto::name::{Cluster, NodeName};
use mesh_proto::remedy::Remedy;
use mesh_proto::wire::SERVICES_MAX;

use self::admin::{AdminSection, MetricsSection};
use self::agent::{AgentConfig, AgentSection, ServiceSection};
use self::backend::KnownClusters;
use self::common::CommonConfig;
use self::grant::{GrantOrigins, GrantSection};
use self::ingress::{IngressConfig, IngressSection};
use self::ingress_port::UdpSpec;
use self::ingress_spec::IngressProtocol;
use self::kubernetes::KubernetesSection;
use self::listeners::{check_conflicts, written_ports};
use self::log::LogSection;
use self::proxy::{ProxyConfig, ProxySection};
use self::quic::{QuicConfig, QuicSection};
use self::sets::SetsSection;
use self::site::{SITES_MAX, SiteSection};
use self::sso::{SsoKeys, SsoSection};
use self::store::StoreSection;
use self::tls::TlsSection;
use self::transport::TransportSettings;
use self::trust::TrustSection;
use self::workload::{SessionsConfig, WorkloadSection};
use crate::access::missing_grants::Published;
use crate::checker::Checker;
use crate::declare::{Section as _, section};
use crate::files::ReloadTrigger;
use crate::full_key::{FullKey, key};
use crate::key::Shape;
use crate::role::Role;
use crate::spec::{NodeSpec, ProxySpec};
use crate::values::{name, path, table, tables, word};

/// The configuration of a node, by role.
#[derive(Debug, Clone)]
pub enum NodeConfig {
    /// `role = "proxy"`.
    Proxy(Box<ProxyConfig>),
    /// `role = "agent"`.
    Agent(Box<AgentConfig>),
}

impl NodeConfig {
    /// The settings that both roles have.
    #[must_use]
    pub fn common(&self) -> &CommonConfig {
        match self {
            Self::Proxy(proxy) => &proxy.common,
            Self::Agent(agent) => &agent.common,
        }
    }

    /// The listeners for users. An agent has none.
    #[must_use]
    pub fn ingresses(&self) -> &[IngressConfig] {
        match self {
            Self::Proxy(proxy) => &proxy.ingresses,
            Self::Agent(_) => &[],
        }
    }

    /// As [`Self::common`], to change them.
    pub fn common_mut(&mut self) -> &mut CommonConfig {
        match self {
            Self::Proxy(proxy) => &mut proxy.common,
            Self::Agent(agent) => &mut agent.common,
        }
    }
}

/// The most ingresses of a proxy: one for each agent of a large fleet.
const INGRESSES_MAX: usize = 16_384;

/// The shape of a whole config file.
pub(super) static ROOT: LazyLock<Shape> = LazyLock::new(|| Shape::Table(RootSection::keys()));

section! {
    RootSection, stored in RootKeys {
        /// The role of this node.
        role: Role => word([Role::Proxy, Role::Agent].map(|role| (role.as_str(), role)))
            .example(r#""proxy""#)
            .hint(Remedy::from("or ").entry("role", "agent").then(", or start with --role")),
        /// The name of this node; it must equal the one in the certificate.
        name: Option<NodeName> => name("a name").optional().if_absent("from the certificate"),
        /// The cluster of this node; it must equal the one in the certificate.
        cluster: Option<Cluster> => name("a cluster").optional().if_absent("from the certificate"),
        /// A file of `mesh certs bundle`, in place of `ca`, `cert` and `key` in `[tls]`.
        join: Option<PathBuf> => path().optional().live_for_new_connections(),
        /// Further config files, or directories of them, which override this file.
        include: Vec<PathBuf> => path().list().or(Vec::new()).live(),
        /// The event after which a running node reads its files again.
        ///
        /// `change` means a changed file or SIGHUP.
        /// `signal` means [only SIGHUP](../operate/running.md#reload-only-on-sighup).
        reload_on: ReloadTrigger = ReloadTrigger::Change =>
            word([("change", ReloadTrigger::Change), ("signal", ReloadTrigger::Signal)]).live(),
        /// The identity of this node, and the authority that it trusts.
        tls: TlsSection => table(),
        /// Limits and timers of the connections between nodes.
        quic: QuicSection => table(),
        /// The settings of a proxy.
        proxy: ProxySection => table().only(Role::Proxy),
        /// The settings of an agent.
        agent: AgentSection => table().only(Role::Agent),
        /// A name for a target of an agent: users request `service:NAME`.
        service: Vec<ServiceSection> =>
            tables(SERVICES_MAX, "split them over several agents").only(Role::Agent),
        /// What an agent offers to the developers of one service.
        workload: Vec<WorkloadSection> => tables(1024, "split them over several agents").only(Role::Agent),
        /// The Kubernetes API as a source of an agent's services and variables.
        kubernetes: Option<KubernetesSection> => table().optional().only(Role::Agent),
        /// The single sign-on of a signer: people and jobs log in without a key file.
        sso: Option<SsoSection> => table().optional().only(Role::Agent),
        /// A listener of a proxy for users.
        ingress: Vec<IngressSection> => tables(INGRESSES_MAX, "split them over several proxies").only(Role::Proxy),
        /// A service that the `sites` ingresses of a proxy publish under a host name.
        site: Vec<SiteSection> => table()
            .list()
            .at_most(SITES_MAX, "cover several with one name that begins with \"*.\"")
            .only(Role::Proxy),
        /// Named sets of principals or agents, which lists include as `@name`.
        sets: SetsSection => table(),
        /// Rights at a proxy, in addition to the defaults.
        grant: Vec<GrantSection> =>
            tables(32_768, "put principals with the same rights into one, and use patterns")
                .only(Role::Proxy),
        /// The store of a proxy for tunnels to other clusters.
        store: Option<StoreSection> => table().optional().only(Role::Proxy),
        /// Another cluster, whose proxies may connect to this proxy.
        trust: Vec<TrustSection> => tables(4096, "remove those that are not needed").only(Role::Proxy),
        /// The log filter and format.
        log: LogSection => table(),
        /// The listener for `/metrics`, `/healthz` and `/readyz`; without the section there is none.
        metrics: Option<MetricsSection> => table().optional(),
        /// The listener for the admin API; without the section there is none.
        admin: Option<AdminSection> => table().optional(),
    }
}

/// Reads all sections. The result is valid only if no error was reported.
pub(super) fn read(check: &mut Checker<'_>) -> Option<NodeSpec<NodeConfig>> {
    system::check_keys(check)?;
    // The identity comes first, because a join file sets the role and other keys.
    let mut spec = NodeSpec::new(());
    let (role, loaded) = identity::load(check, &mut spec.renewal);
    if role == Some(Role::Proxy) {
        system::require(check, &key!(role), Feature::Proxy)?;
    }
    let credentials = loaded.and_then(|loaded| loaded.for_role(check, role));
    let quic = RootSection::quic().read(check, &FullKey::ROOT)?;
    let transport = TransportSettings::from_section(&quic);
    let quic = quic.validate(check, role);
    let quic_listen = quic.as_ref().map(|quic| quic.listen);
    let common = read_common(check, credentials.clone(), quic, &mut spec);

    check.sets = Arc::new(
        RootSection::sets()
            .read(check, &FullKey::ROOT)?
            .validate(check),
    );
    spec.sets = check.sets.clone();

    let mut config = None;
    let mut listeners = Vec::new();
    if should_read(check, Role::Proxy, role) {
        let proxy = read_proxy(check, common.clone(), credentials.as_deref(), &mut spec);
        config = proxy.map(|proxy| NodeConfig::Proxy(Box::new(proxy)));
        transport.check_urls(check, &key!(proxy.peers));
        listeners = ingress_listeners(check);
    }
    if should_read(check, Role::Agent, role) {
        let agent = RootSection::agent().read(check, &FullKey::ROOT)?;
        transport.check_urls(check, &key!(agent.proxies));
        let services = RootSection::service()
            .read(check, &FullKey::ROOT)
            .unwrap_or_default();
        let workloads = RootSection::workload()
            .read(check, &FullKey::ROOT)
            .unwrap_or_default();
        listeners.extend((0..services.len()).map(|index| key!(service[index].listen)));
        spec.checks = health::validate(check, &services);
        let kubernetes = RootSection::kubernetes()
            .read(check, &FullKey::ROOT)
            .flatten();
        let kubernetes = kubernetes
            .and_then(|section| section.validate(check))
            .unwrap_or_default();
        if !kubernetes.access.is_empty() {
            ServiceSection::reserve(check, &services, kube::SERVICE, "[[kubernetes.access]]");
        }
        let sso = RootSection::sso().read(check, &FullKey::ROOT).flatten();
        if let Some(keys) = sso.as_ref().and_then(SsoKeys::of) {
            keys.validate(check, &services);
            spec.keys.sso = keys;
        }
        spec.sessions = SessionsConfig::validate(check, &agent, &services, workloads, kubernetes);
        let mut agent = agent.validate(check, common, services);
        if let Some(agent) = &mut agent
            && !spec.sessions.kubernetes.namespaces.is_empty()
        {
            mesh_api::kube::allow_cluster_domain(&mut agent.allow);
        }
        config = agent.map(|agent| NodeConfig::Agent(Box::new(agent)));
    }
    check_listeners(
        check,
        listeners,
        quic_listen,
        (role == Some(Role::Proxy)).then_some(&transport),
    );
    spec.transport = transport;
    spec.keys.root = RootKeys::read(check, &FullKey::ROOT).unwrap_or_default();
    spec.renewal.signer = TlsSection::renew().read(check, &key!(tls))?;
    role.and(config).map(|config| spec.with_base(config))
}

/// Reads the sections that a snapshot can change, for a follower that has loaded the others as `own`.
pub(super) fn read_access(check: &mut Checker<'_>, own: &ProxySpec) -> Option<ProxySpec> {
    let (mut spec, common) = (NodeSpec::new(()), &own.common);
    // They may come from a join file.
    check.set_if_absent(&key!(proxy.peers), own.peers.clone());
    check.sets = Arc::new(
        RootSection::sets()
            .read(check, &FullKey::ROOT)?
            .validate(check),
    );
    spec.sets = check.sets.clone();
    let proxy = read_proxy(
        check,
        Some(common.clone()),
        Some(&common.credentials),
        &mut spec,
    );
    let listeners = ingress_listeners(check);
    check_listeners(
        check,
        listeners,
        Some(common.quic.listen),
        Some(&own.transport),
    );
    Some(spec.with_base(proxy?))
}

fn ingress_listeners(check: &mut Checker<'_>) -> Vec<FullKey> {
    let count = check.list_len(&key!(ingress)).min(INGRESSES_MAX);
    (0..count)
        .map(|index| key!(ingress[index].listen))
        .collect()
}

/// Checks that no two listeners have the same port. `transport` is that of a proxy.
fn check_listeners(
    check: &mut Checker<'_>,
    mut keys: Vec<FullKey>,
    quic: Option<SocketAddr>,
    transport: Option<&TransportSettings>,
) {
    keys.extend([key!(metrics.listen), key!(admin.listen)]);
    let ports = written_ports(check, &keys, quic);
    check_conflicts(check, &ports);
    if let Some(transport) = transport {
        transport.check_listener(check, &ports);
    }
}

/// Whether the sections of `owner` are read for a node with `role`. Reports those of the other role,
/// because they would have no effect.
fn should_read(check: &mut Checker<'_>, owner: Role, role: Option<Role>) -> bool {
    let mut sections = ROOT.keys().iter().filter(|key| key.role == Some(owner));
    let Some(role) = role else {
        // Check the written sections nevertheless, for errors that do not depend on the role.
        check.ignore_missing_keys();
        return sections.any(|section| check.is_set(&FullKey::ROOT.declared(section)));
    };
    for section in sections {
        let key = FullKey::ROOT.declared(section);
        if role != owner && check.is_set(&key) {
            let header = section.header();
            let what = format!("{header} is for role {owner}, and this node's role is {role}");
            let remedy = if key == key!(agent) && check.is_set(saved::AGENT_KEY) {
                "a proxy has the key proxy.state_dir in place of --state-dir; or correct the role"
            } else {
                "remove the section, or correct the role"
            };
            check.error(&key, what, remedy);
        }
    }
    role == owner
}

fn read_common(
    check: &mut Checker<'_>,
    credentials: Option<Arc<Credentials>>,
    quic: Option<QuicConfig>,
    spec: &mut NodeSpec<()>,
) -> Option<CommonConfig> {
    let name = RootSection::name().read(check, &FullKey::ROOT);
    let cluster = RootSection::cluster().read(check, &FullKey::ROOT);
    let log = RootSection::log().read(check, &FullKey::ROOT)?;
    let metrics = RootSection::metrics().read(check, &FullKey::ROOT)?;
    let admin = RootSection::admin().read(check, &FullKey::ROOT)?;
    let metrics = metrics.map_or(Some(None), |metrics| metrics.build().map(Some));
    let admin = admin.map_or(Some(None), |admin| {
        admin::validate(check, &key!(admin), admin).map(Some)
    });

    let deny = TlsSection::deny()
        .read(check, &key!(tls))
        .map(|path| match path {
            Some(path) => denied::load(check, path, credentials.as_deref()).map(Arc::new),
            None => Some(spec.deny.clone()),
        });

    let common = CommonConfig::new(credentials?);
    check_certified(check, &key!(name), name.flatten(), &common.name);
    check_certified(check, &key!(cluster), cluster.flatten(), &common.cluster);
    spec.deny = deny.flatten()?;
    if !check.join_records.is_empty() {
        Arc::make_mut(&mut spec.deny).signed_records = std::mem::take(&mut check.join_records);
    }
    Some(CommonConfig {
        quic: quic?,
        log: log.build()?,
        metrics: metrics?,
        admin: admin?,
        ..common
    })
}

fn read_proxy(
    check: &mut Checker<'_>,
    common: Option<CommonConfig>,
    own: Option<&Credentials>,
    spec: &mut NodeSpec<()>,
) -> Option<ProxyConfig> {
    check.set_if_absent(&key!(proxy.group), proxy::DEFAULT_GROUP);
    let proxy = RootSection::proxy().read(check, &FullKey::ROOT)?;
    proxy.check_rules(check);
    let store = RootSection::store().read(check, &FullKey::ROOT)?;
    let store = store.map_or(Some(None), |store| store.validate(check, &proxy).map(Some));
    let dial_needs_grant = proxy.dial_needs_grant.unwrap_or_default();
    spec.has_default_identity_limit = !check.is_set(quic::IDENTITY_LIMIT_KEY);
    spec.sets_drain_deadline = check.is_set(&key!(proxy.drain_deadline));
    let grants = RootSection::grant().read(check, &FullKey::ROOT);
    let grants = validate_each(&key!(grant), grants, |table, grant| {
        grant.validate(check, table)
    });
    spec.grant_origins = GrantOrigins::new(check, grants.as_deref().unwrap_or_default());
    let trust = RootSection::trust().read(check, &FullKey::ROOT);
    let trust = trust.and_then(|entries| trust::validate(check, entries, own));
    let clusters = own.zip(trust.as_deref()).map(|(own, trust)| KnownClusters {
        own: &own.identity().cluster,
        trust,
    });
    let ingresses = RootSection::ingress().read(check, &FullKey::ROOT);
    let mut ingresses = validate_each(&key!(ingress), ingresses, |table, ingress| {
        let ingress = ingress.validate(check, table)?;
        let Some(clusters) = clusters else {
            return Some(ingress);
        };
        if let IngressProtocol::Tcp(ports) | IngressProtocol::Udp(UdpSpec { ports, .. }) =
            &ingress.protocol
        {
            clusters.check_choice(check, table, ports.choice());
        }
        if let Some(agents) = ingress.protocol.gateway().and_then(|it| it.agents.as_ref()) {
            clusters.check_agents(check, table, agents);
        }
        Some(ingress)
    });
    let sites = RootSection::site().read(check, &FullKey::ROOT)?;
    spec.sites = site_table::validate(check, sites, ingresses.as_deref(), clusters);
    if let Some((common, ingresses)) = common.as_ref().zip(ingresses.as_mut()) {
        let served = proxy.serve_config.as_ref().and_then(Option::as_deref);
        ingress_family::adapt(check, common.quic.listen, served, &spec.sites, ingresses);
    }
    if let Some((own, grants)) = own.zip(grants.as_deref()) {
        let policy = Policy::new(own.identity().cluster.clone(), grants.to_vec())
            .with_default_dial(!dial_needs_grant);
        auth::node_certificates::warn(check, own, grants, &policy);
        let sites = Vec::from_iter(spec.sites.iter().filter(|it| it.sso().is_some()));
        let clusters = KnownClusters {
            own: &own.identity().cluster,
            trust: trust.as_deref().unwrap_or_default(),
        };
        sso_bypass::warn(check, clusters, grants, &sites);
        let published = Published {
            clusters,
            ingresses: ingresses.as_deref().unwrap_or_default(),
            sites: &spec.sites,
        };
        published.warn(check, &policy);
    }
    if let Some(ingresses) = &ingresses {
        acme::check_rules(check, &proxy, ingresses, &spec.sites);
    }
    let common = CommonConfig {
        drain_deadline: proxy.drain_deadline?,
        ..common?
    };
    Some(ProxyConfig {
        ingresses: ingresses?,
        grants: grants?,
        store: store?,
        trust: trust?,
        ..proxy.build(common)?
    })
}

/// Validates every table of `list`, also after an error; `validate` gets the full key of the table.
fn validate_each<S, T>(
    list: &FullKey,
    tables: Option<Vec<S>>,
    mut validate: impl FnMut(&FullKey, S) -> Option<T>,
) -> Option<Vec<T>> {
    let results: Vec<Option<T>> = (0..)
        .zip(tables?)
        .map(|(index, table)| validate(&list.index(index), table))
        .collect();
    results.into_iter().collect()
}

/// Checks that a written name equals the one in the certificate, which is the effective one.
fn check_certified<T: PartialEq + Display>(
    check: &mut Checker<'_>,
    key: &FullKey,
    written: Option<T>,
    certified: &T,
) {
    check.show(key, certified.to_string());
    if let Some(written) = written.filter(|written| written != certified) {
        check.error(
            key,
            format!("\"{written}\" differs from the certificate, which has \"{certified}\""),
            Remedy::from("correct it or leave it out, or use another certificate (")
                .command("certs issue")
                .then(")"),
        );
    }
}
