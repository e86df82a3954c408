//! `mesh setup cluster`: the first public host.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use certs::{AUTHORITY_CERT_FILE, AUTHORITY_DAYS, AUTHORITY_KEY_FILE, Authority, Kind, Validity};
use clap::Args;
use mesh_config::snapshot::SavedSnapshot;
use mesh_config::{ConfigFiles, DEFAULT_SIGNER, DenyList, Lifetimes, RoleSpec};
use mesh_io::message::shell_word;
use mesh_proto::name::{Cluster, NodeName};
use mesh_proto::target::IpProtocol;
use mesh_proto::tunnel::ProxyAddress;

use super::host::{Host, Ownership};
use super::issuer::Issuer;
use super::main_config::{SharingRole, only_at_source};
use super::plan::{Content, Plan, PlannedPort, installed_credentials, read_if_present};
use super::templates::{
    ACCESS_FILE, FIRST_PROXY, ProxyTemplate, host_of, ipv4_principal, public_address, quoted,
};
use super::verify::Check;
use super::{HostArgs, ListenerArgs, load, set_up_node, sources};
use crate::install::certs::records;
use crate::terminal::error::{CliError, failed, usage};
use crate::terminal::input::read_input;
use crate::terminal::program::{self, PROGRAM};

const EAB_KEY_FILE: &str = "acme-eab.key";

/// Stays in an access file that has it, because a rollback needs it.
const READ_NEEDS_GRANT: &str = "[proxy]
read_needs_grant = true  # only users with the right \"read\" or \"admin\" see the activity of others

";

#[derive(Debug, Args)]
pub(super) struct ClusterArgs {
    /// The DNS name at which agents and users reach this host; the default port is 7443.
    #[arg(value_name = "HOST[:PORT]")]
    address: String,
    /// Also open ports 80 and 443 for sites, with ACME certificates for this contact. This accepts the terms of service
    /// of the ACME CA.
    #[arg(long, value_name = "ADDRESS")]
    email: Option<String>,
    /// The ACME directory, in place of Let's Encrypt.
    #[arg(long, value_name = "URL", requires = "email")]
    acme: Option<String>,
    /// The key ID of an external account binding, if that CA requires one.
    #[arg(long, value_name = "ID", requires_all = ["acme", "eab_key_file"], allow_hyphen_values = true)]
    eab_kid: Option<String>,
    /// A file with the HMAC key of that binding, or - for standard input. Setup copies it.
    #[arg(long, value_name = "FILE", requires = "eab_kid")]
    eab_key_file: Option<PathBuf>,
    /// Exchange the keys of ACME certificates with the other proxies of the cluster.
    #[arg(long, requires = "email")]
    share_acme_keys: bool,
    /// Let other proxies follow the shared config of this one, including its passwords. A new cluster always does.
    #[arg(long)]
    serve_config: bool,
    /// The first administrator, who may reach every target and manage the mesh.
    #[arg(long, value_name = "NAME", default_value = "admin")]
    user: NodeName,
    /// The name of the cluster; by default the domain of the host, such as example.com for proxy.example.com.
    #[arg(long)]
    cluster: Option<String>,
    /// The name of the proxy.
    #[arg(long, default_value = FIRST_PROXY)]
    name: NodeName,
    /// The address of only this proxy, if its DNS name will also lead to others.
    #[arg(long, value_name = "HOST[:PORT]")]
    advertise: Option<String>,
    /// Listen on IPv6 as well as IPv4. An IPv6 address of this host implies it.
    #[arg(long)]
    ipv6: bool,
    #[command(flatten)]
    ports: ListenerArgs,
    #[command(flatten)]
    host: HostArgs,
}

pub(super) fn run(args: &ClusterArgs) -> Result<(), CliError> {
    set_up_node(&args.host, |host| plan_for(args, host))
}

fn plan_for(args: &ClusterArgs, host: &Host) -> Result<Plan, CliError> {
    let (address, listen) = public_address(&args.address, args.ipv6)?;
    let (advertise, listen) = public_address(
        args.advertise.as_ref().unwrap_or(&address),
        listen.is_ipv6(),
    )?;
    let cluster: Cluster = match &args.cluster {
        Some(name) => name.parse().map_err(usage)?,
        None => default_cluster(&address).ok_or_else(|| {
            usage(format!(
                "{address} has no domain to name the cluster after: add --cluster, as in --cluster example.com"
            ))
        })?,
    };
    let (name, user, program) = (&args.name, &args.user, program::name());
    let mut plan = Plan::default();
    if address != advertise && address.parse::<SocketAddr>().is_err() {
        plan.checks.extend(host_of(&address).map(Check::Name));
    }
    if let Some(issuer) = find_or_add_authority(&mut plan, host, args, &cluster)? {
        let denied = args.host.replace.then(|| deny_list(host, name)).flatten();
        let is_revoked = |path: &Path| {
            let known = denied.as_ref().zip(installed_credentials(path));
            known.is_some_and(|(list, installed)| list.denies(&installed))
        };
        let of_node = |path: &Path| {
            if is_revoked(path) {
                Content::NewKey
            } else {
                Content::Join
            }
        };
        let content = of_node(&host.signer_files()[0]);
        add_signer(&mut plan, host, &issuer, listen.port(), content)?;
        // The default principal is the first ingress, and there may be none.
        let administrator = Some(format!("user:{user}"));
        plan.checks
            .push(Check::dial(DEFAULT_SIGNER, None, administrator));
        let join = issuer.issue(Kind::Proxy, name, Vec::new())?;
        let content = of_node(&host.join_file(name));
        plan.file(host.join_file(name), &join, content, host.state_owner);
        let login = host.login_file(user);
        // After a complete run, a missing file has been moved to its user.
        if login.exists() || args.host.replace || !host.config(name).exists() {
            plan.next += &format!(
                "Move {} to your own machine, and log in there:\n  {program} login {user}.join\n",
                shell_word(&login)
            );
            let join = issuer.issue(Kind::User, user, vec![address.clone()])?;
            let content = if is_revoked(&login) {
                Content::NewJoin
            } else {
                Content::Login
            };
            plan.file(login, &join, content, Ownership::PRIVATE);
        }
        plan.next += &format!(
            "On this host, issue the join file of an agent, and give it to `{PROGRAM} setup agent` on its host:\n\
             next: {program} certs bundle agent a1 --dir {} --proxy {} --output a1.join\n",
            shell_word(&host.signer_dir),
            shell_word(&address),
        );
    } else {
        plan.next += &format!(
            "The CA key is not on this host. Issue join files where you keep it:\n\
             next: {program} certs bundle agent a1 --proxy {} --output a1.join\n",
            shell_word(&address),
        );
    }
    let role = sharing_role(args, host)?;
    if let SharingRole::Follower(source) = &role {
        plan.notices.push(format!(
            "this proxy follows {source}, so --user and --email change no grant and no ingress"
        ));
    } else {
        add_shared(&mut plan, host, args, listen.ip())?;
    }
    let proxy = ProxyTemplate {
        name,
        listen,
        advertise: &advertise,
        ports: &args.ports,
        share_acme_keys: args.share_acme_keys,
        role,
    };
    proxy.add_to(&mut plan, host, "");
    Ok(plan)
}

/// An existing proxy keeps its role.
fn sharing_role(args: &ClusterArgs, host: &Host) -> Result<SharingRole, CliError> {
    let name = &args.name;
    Ok(match SharingRole::of(&host.config(name)) {
        Some(SharingRole::Follower(source)) if args.serve_config => {
            return Err(only_at_source(&source));
        }
        _ if args.serve_config => SharingRole::Source,
        Some(role) => role,
        None => {
            let is_new = !host.join_file(name).exists()
                && !host.signer_dir.join(AUTHORITY_KEY_FILE).exists();
            if is_new || SavedSnapshot::path(&host.state_dir(name)).exists() {
                SharingRole::Source
            } else {
                SharingRole::Independent
            }
        }
    })
}

fn add_shared(
    plan: &mut Plan,
    host: &Host,
    args: &ClusterArgs,
    ip: IpAddr,
) -> Result<(), CliError> {
    let user = &args.user;
    let path = host.shared_dir().join(ACCESS_FILE);
    let has_key = read_if_present(&path)?.is_some_and(|old| old.contains(READ_NEEDS_GRANT));
    let settings = if has_key { READ_NEEDS_GRANT } else { "" };
    let access = format!(
        "# Grants and sets. The proxy refuses every connection that no grant allows.\n\
         {settings}[[grant]]\nwho = [\"user:{user}\"]\nmay = [\"dial\", \"admin\"]\n"
    );
    plan.file(path, &access, Content::List, host.config_owner);
    if let Some(email) = &args.email {
        let acme = args.acme.as_deref().unwrap_or("letsencrypt");
        let binding = add_binding(plan, host, args)?;
        let tls = format!(
            "acme = {}, contact = {}{binding}",
            quoted(acme),
            quoted(email)
        );
        add_ingresses(plan, host, ip, &tls);
        if is_refused_contact(acme, email) {
            plan.notices.push(format!(
                "Let's Encrypt refuses example addresses such as {email}, so sites will get no certificate: repeat \
                 this command with your own address in --email, and with --replace"
            ));
        }
    }
    Ok(())
}

fn is_refused_contact(acme: &str, email: &str) -> bool {
    let email = email.to_ascii_lowercase();
    let examples = ["@example.com", "@example.net", "@example.org"];
    (acme == "letsencrypt" || acme.contains(".api.letsencrypt.org/"))
        && examples.iter().any(|domain| email.ends_with(domain))
}

/// Returns `None` unless the proxy has a valid config.
fn deny_list(host: &Host, proxy: &NodeName) -> Option<Arc<DenyList>> {
    let loaded = load(&sources(&host.config(proxy)), &ConfigFiles::Disk).ok()?;
    match loaded.settings.0.into_role() {
        RoleSpec::Proxy(spec) => Some(records::in_force_at(&spec)),
        RoleSpec::Agent(_) => None,
    }
}

fn default_cluster(address: &str) -> Option<Cluster> {
    let address: ProxyAddress = address.parse().ok()?;
    let host = address.host()?.as_str();
    let (_, parent) = host.split_once('.')?;
    let domain = if parent.contains('.') { parent } else { host };
    domain.parse().ok()
}

/// Returns `None` if the key has been moved to another host, because a new CA would split the cluster.
fn find_or_add_authority(
    plan: &mut Plan,
    host: &Host,
    args: &ClusterArgs,
    cluster: &Cluster,
) -> Result<Option<Issuer>, CliError> {
    let (dir, proxy) = (&host.signer_dir, &args.name);
    let (cert, key) = (dir.join(AUTHORITY_CERT_FILE), dir.join(AUTHORITY_KEY_FILE));
    if let Some(issuer) = Issuer::find(host)? {
        let authority = &issuer.authority;
        if authority.cluster() != cluster {
            let of_cluster = [
                dir.clone(),
                host.state_dir(proxy),
                host.login_file(&args.user),
            ];
            let existing = of_cluster.iter().filter(|path| path.exists());
            return Err(failed(format!(
                "{} has the CA of {old}, not of {cluster}, and setup never replaces a CA\n\
                 nothing was changed: add --cluster {old}, or start a new cluster: move {} away, and repeat this \
                 command with --replace",
                dir.display(),
                Vec::from_iter(existing.map(shell_word)).join(" "),
                old = authority.cluster()
            )));
        }
        return Ok(Some(issuer));
    }
    if host.join_file(proxy).exists() {
        return Ok(None);
    }
    let validity = Validity::days(AUTHORITY_DAYS).map_err(failed)?;
    let authority = Authority::create(cluster.clone(), &validity).map_err(failed)?;
    // Copies of the certificate keep its mode, and nodes must be able to read them.
    let public = Ownership {
        mode: 0o644,
        ..host.signer_owner
    };
    // Before the CA, so that a killed run does not leave what looks like a cluster of an earlier version.
    let lifetimes = Lifetimes::read(dir).map_err(usage)?.unwrap_or_else(|| {
        let lifetimes = Lifetimes::OF_NEW_CLUSTER;
        plan.file(
            Lifetimes::path(dir),
            &lifetimes.to_text(),
            Content::Config,
            public,
        );
        lifetimes
    });
    let snapshot = SavedSnapshot::path(&host.state_dir(proxy));
    plan.file(
        snapshot,
        SavedSnapshot::NEW_CLUSTER,
        Content::Opaque,
        host.state_owner,
    );
    plan.file(cert, authority.ca_pem(), Content::Opaque, public);
    plan.file(key, authority.key_pem(), Content::Opaque, host.signer_owner);
    Ok(Some(Issuer {
        authority,
        lifetimes,
        mismatch: None,
    }))
}

fn add_signer(
    plan: &mut Plan,
    host: &Host,
    issuer: &Issuer,
    port: u16,
    content: Content,
) -> Result<(), CliError> {
    let name: NodeName = DEFAULT_SIGNER.parse().map_err(failed)?;
    // A host behind NAT may be unable to reach its own public address.
    let proxy = format!("127.0.0.1:{port}");
    let text = issuer.issue(Kind::Agent, &name, vec![proxy])?;
    let [join, deny] = host.signer_files();
    let dir = shell_word(&host.signer_dir);
    plan.units.push(host.signer_unit());
    plan.dirs.push((host.signer_dir.clone(), host.signer_owner));
    plan.file(join, &text, content, host.signer_owner);
    plan.file(deny, "", Content::DenyList, host.signer_owner);
    let readers = if host.uses_systemd() {
        "The proxy's account cannot read it, but root on this host controls the cluster."
    } else {
        "Root and every program of your account, including the proxy, can read it and so control the cluster."
    };
    plan.next += &format!(
        "\nThe CA key is on this host, in {dir}.\n{readers}\n\
         To back it up, copy {AUTHORITY_CERT_FILE}, {AUTHORITY_KEY_FILE} and any lifetimes.toml from there to a private place.\n\
         To keep it elsewhere, run the signer on another host and delete the directory: see docs/start/setup.md.\n\n"
    );
    Ok(())
}

/// Returns the further keys of `tls`. The key is in the shared directory, so that other proxies receive it.
fn add_binding(plan: &mut Plan, host: &Host, args: &ClusterArgs) -> Result<String, CliError> {
    let (Some(kid), Some(source)) = (&args.eab_kid, &args.eab_key_file) else {
        return Ok(String::new());
    };
    let content = if args.host.replace {
        Content::ChangedSecret
    } else {
        Content::Opaque
    };
    let path = host.shared_dir().join(EAB_KEY_FILE);
    plan.file(path, &read_input(source)?.1, content, host.config_owner);
    Ok(format!(
        ", eab_kid = {}, eab_key_file = \"{EAB_KEY_FILE}\"",
        quoted(kid)
    ))
}

fn add_ingresses(plan: &mut Plan, host: &Host, ip: IpAddr, tls: &str) {
    let [https, http] = [443, 80].map(|port| SocketAddr::new(ip, port));
    let path = host.shared_dir().join("ingress.toml");
    let mut who = vec![format!("ingress:{https}")];
    who.extend(ipv4_principal(&path, &who[0]));
    let who = toml::Value::from(who);
    let text = format!(
        "[[ingress]]\nkind = \"sites\"\nlisten = \"{https}\"\n\
         tls = {{ {tls} }}\n\
         open = true  # visitors need no login\n\n\
         [[ingress]]\nkind = \"sites\"\nlisten = \"{http}\"\nredirect = true\n\n\
         [[grant]]  # visitors may reach the sites\n\
         who = {who}\nmay = [\"dial\"]\n"
    );
    for address in [https, http] {
        plan.ports.push(PlannedPort {
            protocol: IpProtocol::Tcp,
            address,
            file: path.clone(),
            remedy: "leave out --email",
        });
    }
    plan.file(path, &text, Content::Config, host.config_owner);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lets_encrypt_refuses_example_addresses() {
        let staging = "https://acme-staging-v02.api.letsencrypt.org/directory";
        for (acme, email, expected) in [
            ("letsencrypt", "ops@example.com", true),
            (staging, "ops@Example.ORG", true),
            ("https://ca.test/directory", "ops@example.com", false),
            ("letsencrypt", "ops@my-example.com", false),
        ] {
            assert_eq!(is_refused_contact(acme, email), expected, "{acme} {email}");
        }
    }

    #[test]
    fn cluster_is_named_after_the_domain() {
        for (address, expected) in [
            ("Proxy.Example.com.:7443", Some("example.com")),
            ("example.com:7443", Some("example.com")),
            ("localhost:7443", None),
            ("203.0.113.10:7443", None),
        ] {
            let found = default_cluster(address).map(|cluster| cluster.to_string());
            assert_eq!(found.as_deref(), expected, "{address}");
        }
    }
}
