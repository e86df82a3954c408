//! Builds the document of a workload from the config and the files that it names.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use cap_std::fs::Dir;
use mesh_api::kube::SERVICE_ACCOUNT;
use mesh_api::workload::{
    CURRENT_VALUES, VALUE_BYTES_MAX, VARIABLES_BYTES_MAX, Workload, WorkloadService,
    WorkloadVolume, is_variable_name, is_variable_value,
};
use mesh_config::input::{describe, read_open};
use mesh_config::{AgentConfig, PodVolumeAccess, SessionsConfig, WorkloadConfig, writable_volumes};
use mesh_files::text::decode_text;
use mesh_link::paths::PathResolver;
use mesh_proto::actor::Actor;
use mesh_proto::target::{IpProtocol, Target};
use mesh_proto::wire::Protocol;

use super::env_file;
use super::volume::offer::{self, VolumeOffer};
use crate::kubernetes::{DiscoveredWorkload, PodContents, PodFile, Variable};
use crate::remedy::{Remedy, in_config};

/// The most entries of a directory of variables.
const DIRECTORY_ENTRIES_MAX: usize = 10_000;

/// Values by name; `None` if a value cannot be that of a variable.
type Values = BTreeMap<String, Option<String>>;

/// A workload for one user, and the number of secrets in it.
pub(super) struct Document {
    pub(super) workload: Workload,
    pub(super) secrets: usize,
}

/// Reads the sources of `workload`. An error names the source, and none of its content.
pub(super) fn read(
    agent: &AgentConfig,
    sessions: &SessionsConfig,
    workload: &WorkloadConfig,
    user: &Actor,
    discovered: DiscoveredWorkload,
) -> Result<Document, String> {
    let paths = &mut PathResolver::new(writable_volumes(&sessions.workloads));
    let mut values = read_sources(paths, &workload.env_dirs, &workload.env_files)?;
    let mut secrets = read_sources(paths, &workload.secret_dirs, &workload.secret_files)?;
    values.extend(secrets.clone());
    for (name, value) in &workload.env {
        secrets.remove(name);
        values.insert(name.clone(), Some(value.clone()));
    }
    let mut withheld = discovered.pod.withheld_objects.clone();
    withheld.extend(discovered.outdated.map(|why| (CURRENT_VALUES.into(), why)));
    for (name, variable) in discovered.pod.variables.clone() {
        match variable {
            _ if values.contains_key(&name) => {}
            Variable::Plain(value) => drop(values.insert(name, Some(value))),
            Variable::Secret(value) => {
                secrets.insert(name.clone(), None);
                values.insert(name, Some(value));
            }
            Variable::Unknown(why) => drop(withheld.insert(name, why)),
        }
    }
    let gets_secrets = gets_secrets(workload, user);
    let setting = Remedy::Secrets.name_in(workload);
    let needs_right = format!("needs {setting} at {}", agent.common.name);
    let (secret_volumes, volumes): (Vec<_>, Vec<_>) = workload
        .volumes
        .iter()
        .partition(|volume| !gets_secrets && sessions.secret_volumes.contains(&volume.path));
    for volume in secret_volumes {
        withheld.insert(volume.mount.display().to_string(), needs_right.clone());
    }
    let volumes = volumes.into_iter().map(|volume| WorkloadVolume {
        name: volume.name.clone(),
        mount: volume.mount.clone(),
        write: volume.write,
    });
    let offer = offer::pod_volumes(sessions, workload, &discovered.pod);
    let volumes = volumes.chain(offer.volumes.iter().map(|volume| WorkloadVolume {
        name: volume.name.clone(),
        mount: volume.mount.clone(),
        write: workload.pod_volumes == PodVolumeAccess::Write && volume.read_only.is_none(),
    }));
    let (found_udp, found_tcp) = discovered
        .services
        .into_iter()
        .partition(|found| found.is_udp);
    let mut document = Workload {
        services: services(agent, sessions, found_tcp, IpProtocol::Tcp),
        udp_services: services(agent, sessions, found_udp, IpProtocol::Udp),
        selected_by: discovered.selected_by,
        withheld,
        files: workload.files.clone(),
        volumes: volumes.collect(),
        resolves: super::resolve::patterns(agent)
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect(),
        sidecar_ports: workload.sidecar_ports.clone(),
        pod_ports: workload.pod_ports.clone(),
        pod_ports_setting: discovered
            .pod
            .local_host
            .is_some()
            .then(|| Remedy::PodPorts.name_in(workload)),
        ..Workload::default()
    };
    document
        .pod_ports
        .retain(|port| !discovered.pod.own_ports.contains(port));
    super::resolve::add_settings(
        &mut document,
        agent,
        sessions,
        discovered.namespace.as_ref(),
        &discovered.pod,
    );
    add_pod_files(
        &mut document,
        &discovered.pod,
        &offer,
        workload,
        user,
        &needs_right,
    );
    for (name, value) in values {
        if secrets.contains_key(&name) && !gets_secrets {
            // The last line of an unquoted base64 text looks like a name without a value.
            if value.is_some_and(|value| value.trim_matches('=').is_empty()) {
                continue;
            }
            document.withheld.insert(name, needs_right.clone());
        } else if let Some(value) = value.filter(|value| is_variable_value(value)) {
            document.variables.insert(name, value);
        } else {
            let reason = format!(
                "is not a readable text of at most {} KiB",
                VALUE_BYTES_MAX >> 10
            );
            document.withheld.insert(name, reason);
        }
    }
    withhold_sockets(&mut document, agent, sessions);
    let is_secret = |name: &&String| {
        let mut places = Path::new(name).ancestors().filter_map(Path::to_str);
        secrets.contains_key(*name) || places.any(|it| discovered.pod.of_secrets.contains(it))
    };
    document.withheld_secrets = document
        .withheld
        .keys()
        .filter(is_secret)
        .cloned()
        .collect();
    check_size(
        document
            .variables
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum(),
    )?;
    secrets.retain(|name, _| document.variables.contains_key(name));
    Ok(Document {
        workload: document,
        secrets: secrets.len(),
    })
}

/// Returns whether `user` gets the content of a pod's file.
pub(super) fn may_read(workload: &WorkloadConfig, user: &Actor, file: &PodFile) -> bool {
    !file.version.is_secret || gets_secrets(workload, user)
}

fn gets_secrets(workload: &WorkloadConfig, user: &Actor) -> bool {
    user.is_in(&workload.secrets_for)
}

/// The files and volumes of the config replace those of the pod.
fn add_pod_files(
    document: &mut Workload,
    pod: &PodContents,
    offer: &VolumeOffer<'_>,
    workload: &WorkloadConfig,
    user: &Actor,
    needs_right: &str,
) {
    let is_replaced = |path: &PathBuf| {
        let mut mounts = workload.volumes.iter().map(|volume| &volume.mount);
        workload.files.contains(path) || mounts.any(|mount| path.starts_with(mount))
    };
    let mut withhold = |path: &Path, why: &str| {
        document
            .withheld
            .insert(path.display().to_string(), why.into());
    };
    for (path, why) in pod
        .withheld_paths
        .iter()
        .chain(&offer.withheld)
        .filter(|(path, _)| !is_replaced(path))
    {
        withhold(path, why);
    }
    for (path, source) in pod.empty_dirs.iter().filter(|(path, _)| !is_replaced(path)) {
        if let Some(why) = offer.covers(path) {
            withhold(path, &why);
            continue;
        }
        withhold(
            path,
            "an emptyDir exists only in a session of version 0.3.0 or later",
        );
        document.empty_dirs.insert(path.clone(), source.clone());
    }
    document.file_sets.clone_from(&pod.file_sets);
    for (path, file) in pod.files.iter().filter(|(path, _)| !is_replaced(path)) {
        if let Some(why) = offer.covers(path) {
            withhold(path, &why);
            continue;
        }
        if !may_read(workload, user, file) {
            withhold(path, needs_right);
            continue;
        }
        let versions = if path.starts_with(SERVICE_ACCOUNT) {
            &mut document.account_files
        } else {
            &mut document.file_versions
        };
        versions.insert(path.clone(), file.version.clone());
    }
}

/// Explains how to reach the services on Unix sockets. A session has such a service only if it has a `port`, and never
/// has the path, which the variables of the workload may name.
fn withhold_sockets(document: &mut Workload, agent: &AgentConfig, sessions: &SessionsConfig) {
    let agent_name = &agent.common.name;
    for service in &agent.services {
        let Target::Unix(path) = &service.address else {
            continue;
        };
        let path = path.to_string();
        let name = &service.name;
        let forward =
            format!("run `mesh forward unix:$HOME/{name}.sock:{agent_name}/service:{name}`");
        let variables: Vec<&str> = document
            .variables
            .iter()
            .filter(|(_, value)| value.contains(&path))
            .map(|(variable, _)| variable.as_str())
            .collect();
        if !variables.is_empty() {
            let why = format!(
                "is a Unix socket at {agent_name}: {forward}, use that path in your own {}, and add --keep {}",
                variables.join(" and "),
                variables.join(" --keep "),
            );
            document.withheld.entry(path).or_insert(why);
        } else if sessions.service_port(service).is_none() {
            let why = format!(
                "is on a Unix socket: {forward}, or set {} at {agent_name} to reach it by name",
                in_config("service.port")
            );
            document.withheld.insert(format!("service {name}"), why);
        }
    }
}

fn check_size(bytes: usize) -> Result<(), String> {
    if bytes > VARIABLES_BYTES_MAX {
        return Err("the variables exceed 1 MiB; move large ones to workload.files".into());
    }
    Ok(())
}

/// Later sources override earlier ones.
fn read_sources(
    paths: &mut PathResolver,
    directories: &[PathBuf],
    files: &[PathBuf],
) -> Result<Values, String> {
    let mut values = Values::new();
    for path in directories {
        values.extend(
            read_directory(paths, path).map_err(|error| format!("{}: {error}", path.display()))?,
        );
    }
    for path in files {
        values.extend(
            read_file(paths, path).map_err(|error| format!("{}: {error}", path.display()))?,
        );
    }
    Ok(values)
}

/// Returns the content of a regular file, or the problem.
pub(super) fn read_bytes(
    paths: &mut PathResolver,
    path: &Path,
    bytes_max: usize,
) -> Result<Vec<u8>, String> {
    let file = paths.file(path).map_err(|error| describe(&error))?;
    read_open(&file.ok_or("is not a file")?, bytes_max as u64)
}

fn read_file(paths: &mut PathResolver, path: &Path) -> Result<Values, String> {
    let text = decode_text(&read_bytes(paths, path, VARIABLES_BYTES_MAX)?)
        .map_err(|error| format!("{error}; {}", error.remedy()))?;
    let variables = env_file::parse(&text).map_err(|error| error.to_string())?;
    Ok(variables
        .into_iter()
        .map(|(name, value)| (name, Some(value)))
        .collect())
}

fn read_directory(paths: &mut PathResolver, path: &Path) -> Result<Values, String> {
    let (mut values, mut bytes) = (Values::new(), 0);
    for (index, entry) in paths
        .directory(path)
        .and_then(|directory| Dir::from_std_file(directory).entries())
        .map_err(|error| error.to_string())?
        .enumerate()
    {
        if index == DIRECTORY_ENTRIES_MAX {
            return Err(format!("has more than {DIRECTORY_ENTRIES_MAX} entries"));
        }
        let entry = entry.map_err(|error| error.to_string())?;
        let name = entry.file_name().to_string_lossy().into_owned();
        // This also skips `..data` of Kubernetes, and the backups of editors.
        if !is_variable_name(&name) {
            continue;
        }
        let content = match paths.file(&path.join(&name)) {
            Ok(Some(file)) => read_open(&file, VALUE_BYTES_MAX as u64).ok(),
            Err(error) if error.kind() != ErrorKind::NotFound => None,
            Ok(None) | Err(_) => continue,
        };
        // Not `decode_text`, which changes line ends.
        let value = content
            .as_deref()
            .and_then(|bytes| str::from_utf8(bytes).ok())
            .map(without_editor_marks);
        bytes += value.as_ref().map_or(0, String::len);
        check_size(bytes)?;
        values.insert(name, value);
    }
    Ok(values)
}

/// Removes the byte-order mark that editors add, and the line end of a single line.
fn without_editor_marks(text: &str) -> String {
    let text = text.trim_start_matches('\u{feff}');
    let mut lines = text.lines();
    match (lines.next(), lines.next()) {
        (Some(line), None) => line.to_owned(),
        _ => text.to_owned(),
    }
}

/// Returns the services of a protocol that have a port, in the order of their names.
fn services(
    agent: &AgentConfig,
    sessions: &SessionsConfig,
    discovered: Vec<WorkloadService>,
    protocol: IpProtocol,
) -> Vec<WorkloadService> {
    // A Service in the workload's namespace keeps its short name.
    let taken: BTreeSet<_> = discovered.iter().flat_map(|found| &found.names).collect();
    let mut services = Vec::new();
    let own = agent.services.iter();
    for service in own.filter(|service| service.protocol.ip_protocol() == protocol) {
        let Some(port) = sessions.service_port(service) else {
            continue;
        };
        let mut names = sessions.host_names(&service.name);
        names.retain(|name| !taken.contains(name));
        services.push(WorkloadService {
            name: service.name.clone(),
            port,
            names,
            is_http: service.protocol == Protocol::Http,
            may_be_http: false,
            address_port: service.address_port(),
            address: service.address_port().map(|_| service.address.to_string()),
            same_host_as: None,
            alias: None,
            prefers_dns: false,
            is_udp: protocol == IpProtocol::Udp,
        });
    }
    // After a reload, the discovery may still have a name that the config has taken.
    let own: BTreeSet<_> = agent.services.iter().map(|own| &own.name).collect();
    services.extend(
        discovered
            .into_iter()
            .filter(|found| !own.contains(&found.name)),
    );
    services.sort_by(|a, b| a.name.cmp(&b.name));
    services
}
