//! `mesh setup proxy`, and the identity of each host that joins an existing cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use certs::{Credentials, Kind};
use clap::Args;
use mesh_io::clock::WallClock;
use mesh_io::message::shell_word;
use mesh_proto::name::NodeName;
use mesh_proto::target::IpProtocol;

use super::host::Host;
use super::main_config::SharingRole;
use super::plan::{
    Content, Plan, PlannedPort, installed_credentials, is_same_identity, parse_join, read,
};
use super::templates::{ACCESS_FILE, ProxyTemplate, admin_listen, listen_text, public_address};
use super::{HostArgs, ListenerArgs, set_up_node};
use crate::terminal::error::{CliError, failed, usage};
use crate::terminal::input::read_input;
use crate::terminal::program::{self, PROGRAM};

const SHARED_FILES_MAX: usize = 16_384;

#[derive(Debug, Args)]
pub(super) struct ProxyArgs {
    /// The proxy's join file, which names another proxy, or - for standard input.
    file: PathBuf,
    /// The address at which agents and other proxies reach this proxy; the default port is 7443.
    #[arg(long, value_name = "HOST[:PORT]")]
    advertise: String,
    /// Listen on IPv6 as well as IPv4. An IPv6 address of this host implies it.
    #[arg(long)]
    ipv6: bool,
    /// The proxy from which this one takes its grants, sites and passwords, now and after each change.
    #[arg(
        long,
        value_name = "NAME",
        required_unless_present = "shared",
        conflicts_with = "shared"
    )]
    follow: Option<NodeName>,
    /// In place of --follow: a copy of /etc/mesh/shared of the first proxy, which you keep in step yourself.
    #[arg(long, value_name = "DIR")]
    shared: Option<PathBuf>,
    /// The first lines of this proxy's tls.deny. It receives the cluster's deny list without this option.
    #[arg(long, value_name = "FILE")]
    deny: Option<PathBuf>,
    /// Exchange the keys of ACME certificates with the other proxies, which must do so too. Required with ACME.
    #[arg(long)]
    share_acme_keys: bool,
    #[command(flatten)]
    ports: ListenerArgs,
    #[command(flatten)]
    host: HostArgs,
}

pub(super) fn proxy(args: &ProxyArgs) -> Result<(), CliError> {
    let (credentials, join) = read_join(&args.file, Kind::Proxy)?;
    let name = &credentials.identity().name;
    let (advertise, listen) = public_address(&args.advertise, args.ipv6)?;
    let shared = args
        .shared
        .as_deref()
        .map(read_shared)
        .transpose()?
        .unwrap_or_default();
    let denied = args
        .deny
        .as_deref()
        .map(read)
        .transpose()?
        .unwrap_or_default();
    set_up_node(&args.host, |host| {
        let proxy = ProxyTemplate {
            name,
            listen,
            advertise: &advertise,
            ports: &args.ports,
            share_acme_keys: args.share_acme_keys,
            role: sharing_role(args, host, name)?,
        };
        let mut plan = plan_with_identity(host, &credentials, &join, args.host.replace);
        for (file, text) in &shared {
            let path = host.shared_dir().join(file);
            if file.extension().is_some_and(|it| it == "toml") {
                add_ingress_ports(&mut plan, &path, text, args.share_acme_keys)?;
            }
            plan.file(path, text, Content::Opaque, host.config_owner);
        }
        proxy.add_to(&mut plan, host, &denied);
        let place = match &proxy.role {
            SharingRole::Independent => format!("of {} on each proxy", host.shared_dir().display()),
            SharingRole::Source => "on this host".to_owned(),
            SharingRole::Follower(source) => format!("on the host of {source}"),
        };
        plan.next += &format!(
            "Make every later change {place}. When this proxy lists your agents, put its address into DNS.\n\
             next: {} agents --admin {}\n",
            program::name(),
            shell_word(listen_text(&admin_listen(host, name, &args.ports))),
        );
        Ok(plan)
    })
}

/// A repetition of the first command must not undo `mesh setup source`.
fn sharing_role(args: &ProxyArgs, host: &Host, name: &NodeName) -> Result<SharingRole, CliError> {
    match (&args.follow, SharingRole::of(&host.config(name))) {
        (Some(source), None | Some(SharingRole::Follower(_))) => {
            Ok(SharingRole::Follower(source.clone()))
        }
        (Some(source), Some(_)) => Err(usage(format!(
            "{name} has shared files of its own, so nothing was changed: give them up with `{PROGRAM} setup follow {source}`, \
             or keep them with --shared {} in place of --follow",
            host.shared_dir().display()
        ))),
        (None, Some(SharingRole::Follower(source))) => Err(usage(format!(
            "{name} follows {source}, so nothing was changed: write --follow {source} in place of --shared, or run `{PROGRAM} setup source`"
        ))),
        (None, role) => Ok(role.unwrap_or(SharingRole::Independent)),
    }
}

/// Begins the plan of a node whose join file has the text `join` and the credentials `given`.
pub(super) fn plan_with_identity(
    host: &Host,
    given: &Credentials,
    join: &str,
    may_replace: bool,
) -> Plan {
    let (mut plan, path) = (Plan::default(), host.join_file(&given.identity().name));
    let is_usable = read(&path).is_ok_and(|existing| is_same_identity(&path, &existing, join));
    let other = installed_credentials(&path).filter(|it| is_usable && it.chain() != given.chain());
    let now = WallClock::system().unix_time();
    let mut content = Content::Join;
    let remedy = match other {
        None => None,
        // A correction with the first join file must not undo a renewal, or bring a revoked key back. A
        // certificate from a clock that was ahead is not the newer one.
        Some(other) if (given.not_before() + 1..=now).contains(&other.not_before()) => {
            Some(format!(
                "which is older, remove {} and repeat this command",
                path.display()
            ))
        }
        Some(_) if may_replace => {
            content = Content::NewKey;
            None
        }
        Some(_) => Some("repeat this command with --replace".to_owned()),
    };
    if let Some(remedy) = remedy {
        plan.next = format!(
            "This host keeps the certificate that it has. To use the given one, {remedy}.\n"
        );
    }
    plan.file(path, join, content, host.state_owner);
    plan
}

/// Returns the credentials in a join file, and its text.
pub(super) fn read_join(path: &Path, kind: Kind) -> Result<(Credentials, String), CliError> {
    let (path, text) = read_input(path)?;
    let (file, credentials) = parse_join(path, &text).map_err(usage)?;
    let (path, identity) = (path.display(), credentials.identity());
    if credentials.enrolment().is_some() && kind != Kind::Agent {
        return Err(usage(format!(
            "{path} is an enrolment file: give it to `{PROGRAM} setup agent`, or issue a join file for this host"
        )));
    }
    if identity.kind != kind {
        return Err(usage(format!(
            "{path} belongs to {identity}: issue a file for the role {kind} with `{PROGRAM} certs bundle`"
        )));
    }
    if file.proxies.is_empty() {
        return Err(usage(format!(
            "{path} names no proxy to connect to: issue it again with --proxy"
        )));
    }
    Ok((credentials, text))
}

/// Returns the text of each visible file by its name, including files of tokens and certificates.
fn read_shared(dir: &Path) -> Result<BTreeMap<PathBuf, String>, CliError> {
    let unreadable = |error: io::Error| failed(format!("cannot read {}: {error}", dir.display()));
    let not_shared = |problem: String| {
        usage(format!(
            "--shared {} has {problem}: name a copy of /etc/mesh/shared of the first proxy",
            dir.display()
        ))
    };
    if !dir.join(ACCESS_FILE).try_exists().map_err(unreadable)? {
        return Err(not_shared(format!("no {ACCESS_FILE}")));
    }
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).map_err(unreadable)? {
        let name = entry.map_err(unreadable)?.file_name();
        if files.len() == SHARED_FILES_MAX {
            return Err(not_shared(format!("more than {SHARED_FILES_MAX} files")));
        }
        if !name.as_encoded_bytes().starts_with(b".") {
            let text = read(&dir.join(&name))?;
            files.insert(PathBuf::from(name), text);
        }
    }
    Ok(files)
}

/// Skips what it cannot parse, because the check of the config reports that.
fn add_ingress_ports(
    plan: &mut Plan,
    file: &Path,
    config: &str,
    share_acme_keys: bool,
) -> Result<(), CliError> {
    let config: serde_json::Value = toml::from_str(config).unwrap_or_default();
    for ingress in config["ingress"].as_array().into_iter().flatten() {
        if ingress["tls"]["acme"].is_string() && !share_acme_keys {
            return Err(usage(
                "the sites have ACME certificates, whose keys the proxies must exchange: add --share-acme-keys, and \
                 set proxy.share_acme_keys on the other proxies",
            ));
        }
        // The first port of a range decides whether the unit needs a capability.
        let listen = ingress["listen"]
            .as_str()
            .and_then(|it| it.split('-').next());
        if let Some(address) = listen.and_then(|it| it.parse::<SocketAddr>().ok()) {
            let protocol = if ingress["kind"] == "udp" {
                IpProtocol::Udp
            } else {
                IpProtocol::Tcp
            };
            plan.ports.push(PlannedPort {
                protocol,
                address,
                file: file.to_owned(),
                remedy: "change the ingress in --shared",
            });
        }
    }
    Ok(())
}
