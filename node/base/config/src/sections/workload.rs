//! `[[workload]]`, and the names of services in developer sessions.

mod selection;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use mesh_api::workload::{
    FILES_MAX, SERVICE, VARIABLES_BYTES_MAX, WorkloadName, is_file_path, is_variable_name,
    is_variable_value,
};
use mesh_proto::grant::PrincipalPattern;
use mesh_proto::name::{NodeName, ServiceName};
use mesh_proto::target::Target;
use mesh_proto::wire::{Protocol, SERVICES_MAX};

pub use self::selection::{KindName, NameOrAny, WorkloadKind};
use super::agent::{AgentSection, ServiceConfig, ServiceSection};
use super::grant::{pattern_list, patterns};
use super::kubernetes::KubernetesSettings;
use super::sets;
use super::volume::{PodVolumeAccess, VolumeConfig, volumes};
use crate::checker::Checker;
use crate::declare::settings;
use crate::errors::quoted;
use crate::files::resolved;
use crate::full_key::{FullKey, key};
use crate::input;
use crate::key::Shape;
use crate::last_read::access;
use crate::reload::Reloaded;
use crate::setting::Setting;
use crate::values::{boolean, integer, name, path, string};

settings! {
    /// What an agent offers to the developers of one service.
    #[derive(Debug, Clone, PartialEq, Eq)]
    #[allow(unreachable_pub, reason = "the macro declares public items")]
    pub struct WorkloadConfig from WorkloadSection;

    required {
        /// The name in `AGENT/WORKLOAD`, usually that of its service.
        ///
        /// With `[kubernetes]`, it names an object: `NAME` in the default namespace, or `NAME.NAMESPACE`. `*` offers all that have no table of their own.
        name: NameOrAny<WorkloadName> => name("a workload name").example(r#""web""#).live(),
        /// The users who may use the workload.
        who: Vec<PrincipalPattern> => users(patterns(user())).example(r#"["user:dev-*"]"#),
    }
    optional {
        /// The kind of the Kubernetes object, if several have the name.
        ///
        /// It can be any kind, such as `Rollout`. With `*`, only objects of this kind are offered.
        kind: Option<KindName> = None => KindName::setting().optional().example(r#""StatefulSet""#).live(),
        /// The kinds that `*` offers in addition to those that are built into Kubernetes.
        extra_kinds: Vec<KindName> = Vec::new() =>
            KindName::setting().list().at_most(64, "name the workloads in tables of their own").example(r#"["Rollout"]"#).live(),
        /// The container of the Kubernetes object, if it has several.
        container: Option<NodeName> = None => name("a container name").optional().example(r#""app""#).live(),
        /// The containers that users may select with `--container`; `*` is each.
        other_containers: Vec<NameOrAny<NodeName>> = Vec::new() =>
            name("a container name").list().at_most(256, "write \"*\"").example(r#"["worker"]"#).live(),
        /// Variables, which override those of all other sources.
        ///
        /// `config show` prints them, so they are not for secrets.
        env: BTreeMap<String, String> = BTreeMap::new() => variables().example(r#"{ LOG_LEVEL = "info" }"#).live(),
        /// Files with lines of `NAME=VALUE`, as systemd reads them.
        env_files: Vec<PathBuf> = Vec::new() => sources(env_file()).example(r#"["/etc/web/env"]"#),
        /// Directories with one file for each variable, such as a mounted ConfigMap.
        env_dirs: Vec<PathBuf> = Vec::new() => sources(path()).example(r#"["/config/web"]"#),
        /// Like `env_files`, for secrets; all users in `who` see the names.
        secret_files: Vec<PathBuf> = Vec::new() => sources(env_file()).example(r#"["/etc/web/secrets"]"#),
        /// Like `env_dirs`, for secrets.
        secret_dirs: Vec<PathBuf> = Vec::new() => sources(path()).example(r#"["/secrets/web"]"#),
        /// The users in `who` who also get the values of secrets.
        secrets_for: Vec<PrincipalPattern> = Vec::new() => users(pattern_list(user())).example(r#"["user:alice"]"#),
        /// Files of at most 16 MiB that commands see at the same path.
        ///
        /// All users in `who` can read them.
        files: Vec<PathBuf> = Vec::new() => sources(absolute_path("a file")).example(r#"["/etc/web/app.yaml"]"#),
        /// Directories that sessions mount.
        ///
        /// All users in `who` can read them, but one that contains `secret_files` or `secret_dirs` needs `secrets_for`.
        volumes: Vec<VolumeConfig> = Vec::new() =>
            volumes().example(r#"[{ name = "data", path = "/srv/web", mount = "/var/lib/web", write = false }]"#).live(),
        /// The access of sessions to the persistent volumes of the workload's pod.
        ///
        /// It needs `kubernetes.tap`, and applies to all users in `who`.
        pod_volumes: PodVolumeAccess = PodVolumeAccess::None => PodVolumeAccess::setting().live(),
        /// The ports of localhost that lead to the agent's localhost in sessions.
        ///
        /// `agent.allow` or a `[[service]]` must cover each of them.
        sidecar_ports: Vec<u16> = Vec::new() =>
            integer(1..=65535).list().at_most(256, "declare the others as services").example("[6379]").live(),
        /// The TCP ports of localhost that lead to the localhost of the workload's pod in sessions.
        ///
        /// All users in `who` can connect to them. The agent needs the rights `get` and `create` on `pods/portforward`.
        pod_ports: Vec<u16> = Vec::new() =>
            integer(1..=65535).list().at_most(256, "give the others a Service").example("[6432]").live(),
        /// The services whose flagged requests may go to a developer.
        ///
        /// `*` is each `[[service]]`. With `kubernetes.tap`, it is also each Service, for the pods of this workload.
        intercept: Vec<NameOrAny<ServiceName>> = Vec::new() =>
            name("a service name").list().at_most(SERVICES_MAX, "name each service once").example(r#"["web"]"#).live(),
        /// Whether developers may also intercept requests without their flag, and services that are not `http`.
        intercept_all: bool = false => boolean().live(),
        /// Whether an intercept may close the quiet connections that a pod accepted before it.
        ///
        /// It needs `kubernetes.tap`, and can cut the requests of other callers.
        close_earlier: bool = false => boolean().live(),
        /// Whether a developer may announce a local port as the service `WORKLOAD-USER`.
        expose: bool = false => boolean().live(),
    }
}

/// What an agent offers to developer sessions; by default nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SessionsConfig {
    pub(crate) namespace: Option<NodeName>,
    #[doc(hidden)]
    pub kubernetes: KubernetesSettings,
    /// Only services with a port or an alias.
    pub(crate) services: BTreeMap<ServiceName, ServiceNaming>,
    /// The values of `service.listen`.
    #[doc(hidden)]
    pub listeners: BTreeMap<ServiceName, SocketAddr>,
    #[doc(hidden)]
    pub workloads: Vec<WorkloadConfig>,
    /// The paths of the volumes that need `secrets_for`.
    #[doc(hidden)]
    pub secret_volumes: BTreeSet<PathBuf>,
}

/// How clients in the agent's network address a service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ServiceNaming {
    pub(crate) port: Option<u16>,
    pub(crate) aliases: Vec<String>,
}

impl ServiceConfig {
    #[doc(hidden)]
    pub fn address_port(&self) -> Option<u16> {
        match &self.address {
            Target::Address(address) => Some(address.port()),
            Target::Host { port, .. } => Some(*port),
            Target::Unix(_) | Target::Service(_) => None,
        }
    }
}

impl SessionsConfig {
    /// Returns the port of a service in sessions.
    #[doc(hidden)]
    pub fn service_port(&self, service: &ServiceConfig) -> Option<u16> {
        let naming = self.services.get(&service.name);
        naming
            .and_then(|naming| naming.port)
            .or_else(|| service.address_port())
    }

    /// The result is valid only if no error was reported.
    pub(super) fn validate(
        check: &mut Checker<'_>,
        agent: &AgentSection,
        services: &[ServiceSection],
        mut workloads: Vec<WorkloadSection>,
        kubernetes: KubernetesSettings,
    ) -> Self {
        selection::check_names(check, &mut workloads, &kubernetes.namespaces);
        let mut config = Self {
            namespace: agent.namespace.clone().flatten(),
            kubernetes,
            ..Self::default()
        };
        let mut owners = BTreeMap::new();
        for (index, service) in services.iter().enumerate() {
            let Some(name) = &service.name else { continue };
            if name.as_str() == SERVICE && !workloads.is_empty() {
                check.error(
                    &key!(service[index].name),
                    format!("\"{SERVICE}\" is reserved for developer sessions"),
                    "choose another name",
                );
            }
            let is_udp = service.protocol == Some(Protocol::UDP);
            for key in [key!(service[index].listen), key!(service[index].check)] {
                if is_udp && check.is_set(&key) {
                    check.error(
                        &key,
                        "works only with TCP, and the protocol is udp",
                        "remove this key",
                    );
                }
            }
            if let Some(listen) = service.listen.flatten().filter(|_| !is_udp) {
                config.listeners.insert(name.clone(), listen);
                if let Some(address) = service
                    .address
                    .as_ref()
                    .filter(|address| reaches(address, listen))
                {
                    check.error(
                        &key!(service[index].listen),
                        format!("the agent would connect to itself at {address}"),
                        "choose another port for listen or address",
                    );
                }
            }
            let naming = ServiceNaming {
                port: service.port.flatten(),
                aliases: service.aliases.clone().unwrap_or_default(),
            };
            if naming != ServiceNaming::default() {
                config.services.insert(name.clone(), naming);
            }
            for host in config.host_names(name) {
                if let Some(owner) = owners
                    .insert((host.clone(), is_udp), name)
                    .filter(|owner| *owner != name)
                {
                    check.error(
                        &key!(service[index]),
                        format!("\"{host}\" is a name of the service {owner} too"),
                        "remove the alias",
                    );
                }
            }
        }
        for (index, workload) in workloads.iter().enumerate() {
            let has_tap = config.kubernetes.tap_image.is_some();
            workload.check_intercepts(check, &key!(workload[index]), services, has_tap);
        }
        config.workloads = workloads
            .into_iter()
            .filter_map(WorkloadSection::build)
            .collect();
        config.secret_volumes = config
            .workloads
            .iter()
            .flat_map(WorkloadConfig::volumes_with_secrets)
            .collect();
        config
    }

    /// Returns all host names of a service.
    #[doc(hidden)]
    pub fn host_names(&self, service: &ServiceName) -> Vec<String> {
        let namespace = self
            .namespace
            .as_ref()
            .or(self.kubernetes.namespaces.first());
        let mut names = mesh_api::workload::host_names(service.as_str(), namespace);
        for alias in self
            .services
            .get(service)
            .iter()
            .flat_map(|naming| &naming.aliases)
        {
            if !names.contains(alias) {
                names.push(alias.clone());
            }
        }
        names
    }

    /// Reports the keys in which `new` differs, and reverts those that need a restart.
    pub(crate) fn reload(&self, new: &mut Self, report: &mut Reloaded) {
        let mut entries = Reloaded::default();
        for new in &mut new.workloads {
            if let Some(running) = self.workloads.iter().find(|it| it.name == new.name) {
                running.reload_keys(new, "workload", &mut entries);
            }
        }
        report.add_restarts(entries.needs_restart);
        report.add_changed(self.changed_keys(new));
    }

    fn changed_keys(&self, new: &Self) -> Vec<String> {
        let keys = [
            ("agent.namespace", self.namespace != new.namespace),
            (
                "kubernetes.namespace",
                self.kubernetes.namespaces != new.kubernetes.namespaces,
            ),
            (
                "kubernetes.access",
                self.kubernetes.access != new.kubernetes.access,
            ),
            (
                "service",
                self.services != new.services || self.listeners != new.listeners,
            ),
            (
                "kubernetes.secret",
                self.kubernetes.secret != new.kubernetes.secret,
            ),
            (
                "kubernetes.tap",
                self.kubernetes.tap_image != new.kubernetes.tap_image,
            ),
            (
                "workload",
                self.workloads != new.workloads || self.secret_volumes != new.secret_volumes,
            ),
        ];
        keys.into_iter()
            .filter(|(_, differs)| *differs)
            .map(|(key, _)| key.into())
            .collect()
    }
}

impl WorkloadConfig {
    /// Returns the table `*`, without users.
    #[cfg(feature = "testing")]
    pub fn any() -> Self {
        Self::with_defaults(NameOrAny::Any, Vec::new())
    }

    /// Returns the paths of the volumes that overlap the table's sources of secrets, by whichever links. Blocks.
    fn volumes_with_secrets(&self) -> Vec<PathBuf> {
        if self.volumes.is_empty() {
            return Vec::new();
        }
        let spellings = |path: &PathBuf| [Some(path.clone()), access(path, resolved)];
        let sources = self.secret_files.iter().chain(&self.secret_dirs);
        let sources: Vec<PathBuf> = sources.flat_map(spellings).flatten().collect();
        let has_secrets = |volume: PathBuf| {
            let overlaps =
                |source: &PathBuf| source.starts_with(&volume) || volume.starts_with(source);
            sources.iter().any(overlaps)
        };
        let paths = self.volumes.iter().map(|volume| volume.path.clone());
        paths
            .filter(|path| spellings(path).into_iter().flatten().any(has_secrets))
            .collect()
    }

    /// Returns whether the table itself offers variables, files or volumes.
    pub fn has_sources(&self) -> bool {
        let paths = [
            &self.env_files,
            &self.env_dirs,
            &self.secret_files,
            &self.secret_dirs,
            &self.files,
        ];
        !(self.env.is_empty()
            && self.volumes.is_empty()
            && paths.iter().all(|paths| paths.is_empty()))
    }
}

impl WorkloadSection {
    /// With the tap, a name may be that of a Service that does not exist yet.
    fn check_intercepts(
        &self,
        check: &mut Checker<'_>,
        table: &FullKey,
        services: &[ServiceSection],
        has_tap: bool,
    ) {
        let Some(names) = &self.intercept else { return };
        if names.is_empty() && self.intercept_all == Some(true) {
            check.warn(
                &key!(table as workload, intercept_all),
                "has no effect: list the services in workload.intercept",
            );
        }
        for (index, name) in names.iter().enumerate() {
            let Some(name) = name.name() else { continue };
            let key = key!(table as workload, intercept).index(index);
            match services
                .iter()
                .find(|service| service.name.as_ref() == Some(name))
            {
                None if !has_tap => check.error(
                    &key,
                    format!("\"{name}\" is not a service of this agent"),
                    "write the name of a [[service]]",
                ),
                Some(service) if service.protocol == Some(Protocol::UDP) => check.error(
                    &key,
                    format!("\"{name}\" is a UDP service, and only TCP can be intercepted"),
                    "remove it",
                ),
                Some(_) | None => {}
            }
        }
    }
}

/// Returns whether a connection to `target` arrives at `listen`, on any host.
fn reaches(target: &Target, listen: SocketAddr) -> bool {
    let (ip, port) = match target {
        Target::Address(address) => (address.ip(), address.port()),
        Target::Host { port, .. } if target.to_string().starts_with("localhost:") => {
            (Ipv4Addr::LOCALHOST.into(), *port)
        }
        Target::Host { .. } | Target::Unix(_) | Target::Service(_) => return false,
    };
    let is_covered =
        listen.ip().is_unspecified() && ip.is_loopback() && ip.is_ipv4() == listen.is_ipv4();
    port == listen.port() && (ip == listen.ip() || is_covered)
}

fn user() -> Setting<PrincipalPattern> {
    sets::principal("a user pattern")
}

fn users(patterns: Setting<Vec<PrincipalPattern>>) -> Setting<Vec<PrincipalPattern>> {
    patterns.live().and_then(|check, key, patterns| {
        match patterns.iter().find(|pattern| pattern.kind() != "user") {
            Some(other) => check.reject(
                key,
                format!("\"{other}\" matches no user"),
                "write \"user:NAME\" or \"group:NAME\": only users have sessions",
            ),
            None => Some(patterns),
        }
    })
}

/// A missing source is only a warning, because it may be mounted after the agent has started.
fn sources(path: Setting<PathBuf>) -> Setting<Vec<PathBuf>> {
    let checked = path.and_then(|check, key, path| {
        if let Err(error) = input::metadata(&path) {
            check.warn(
                key,
                format!("{}: {error}; sessions fail until it exists", path.display()),
            );
        }
        Some(path)
    });
    checked
        .list()
        .at_most(FILES_MAX, "split them over several workloads")
        .live()
}

/// A file with variables. It belongs to the workload, so its faults do not stop the agent.
fn env_file() -> Setting<PathBuf> {
    path().and_then(|check, key, path| {
        let bytes_max = VARIABLES_BYTES_MAX as u64;
        if let Some(error) = input::encoding_error(&path, bytes_max, mesh_files::text::decode_text)
        {
            let warning = format!(
                "{} {error}; sessions fail until you {}",
                path.display(),
                error.remedy()
            );
            check.warn(key, warning);
        }
        Some(path)
    })
}

pub(super) fn absolute_path(of: &'static str) -> Setting<PathBuf> {
    string("absolute path", move |check, key, text| {
        if is_file_path(text.as_ref()) {
            return Some(text.into());
        }
        check.reject(
            key,
            format!("{} is not the absolute path of {of}", quoted(text)),
            "start it with /, and use no ..",
        )
    })
}

fn variables() -> Setting<BTreeMap<String, String>> {
    Setting::new(
        Shape::Map(Box::new(Shape::String)),
        "table of strings",
        |check, key, _| {
            let variables: BTreeMap<String, String> =
                serde_json::from_value(check.written(key)?.clone()).ok()?;
            for (name, value) in &variables {
                if !is_variable_name(name) {
                    check.error(
                        &key.entry(name),
                        "is not the name of a variable",
                        "use letters, digits and underscores, and no digit first",
                    );
                } else if !is_variable_value(value) {
                    check.error(
                        &key.entry(name),
                        "has a NUL character or more than 127 KiB",
                        "put the value into one of workload.files",
                    );
                }
            }
            Some(variables)
        },
    )
}

/// Returns the directories to which developer sessions can write.
pub fn writable_volumes(workloads: &[WorkloadConfig]) -> BTreeSet<PathBuf> {
    let volumes = workloads.iter().flat_map(|workload| &workload.volumes);
    volumes
        .filter(|volume| volume.write)
        .map(|volume| volume.path.clone())
        .collect()
}
