//! `mesh config init`: writes a config file to start from, in which every key is explained, or a short one.

use std::path::{Path, PathBuf};

use certs::{AUTHORITY_CERT_FILE, Access, FileError, NewFile, write_new};
use clap::Args;
use mesh_config::join::JoinFile;
use mesh_config::setup_layout::{DENY_FILE, STATE_ROOT};
use mesh_config::{Role, Sources, resolve};
use mesh_io::message::shell_word;
use mesh_proto::name::NodeName;

use super::template::{Template, Values};
use crate::client::identity;
use crate::install::certs::reject_authority_name;
use crate::process::sources::{allow_rules, parse_allow_rules, warn_of_allow_rule};
use crate::terminal::error::CliError;
use crate::terminal::program;

#[derive(Debug, Args)]
pub(super) struct InitArgs {
    /// The role of the node.
    role: Role,
    /// Write the same settings without the explanations, and with the paths of the unit mesh@NAME.
    #[arg(long, requires = "name", conflicts_with = "join")]
    production: bool,
    /// With --production: a file or directory whose settings override those of this file. May be repeated.
    #[arg(long, value_name = "PATH", requires = "production")]
    include: Vec<String>,
    /// Write this file, which must not exist, instead of standard output.
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// The name of the node, as in its certificate.
    #[arg(long, conflicts_with = "join")]
    name: Option<NodeName>,
    /// HOST[:PORT] or URL of a proxy, or of a load balancer for several: agents dial it, proxies join it. May be
    /// repeated; the default port is 7443.
    #[arg(long = "proxy", value_name = "HOST[:PORT]", value_delimiter = ',')]
    proxies: Vec<String>,
    /// A destination that the agent may dial, as in `--allow 127.0.0.1:22`; may be repeated, or a list with commas.
    #[arg(long, value_name = "RULE")]
    allow: Vec<String>,
    /// A file of `mesh certs bundle`, whose certificates and key are written next to the config, with an empty deny list.
    #[arg(long, value_name = "FILE", requires = "output")]
    join: Option<PathBuf>,
}

/// Writes the file and returns the output.
pub(super) fn run(args: &InitArgs) -> Result<String, CliError> {
    let role = args.role;
    if role == Role::Proxy && !args.allow.is_empty() {
        return Err(CliError::Usage(
            "--allow is for an agent: set the targets of a proxy with proxy.allow in its config"
                .into(),
        ));
    }
    let mut proxies = match &args.proxies[..] {
        [] => Vec::new(),
        proxies => identity::proxies(proxies)?,
    };
    let joined = args
        .join
        .as_deref()
        .map(|path| join(role, path))
        .transpose()?;
    if let Some((_, file)) = &joined
        && proxies.is_empty()
    {
        proxies.clone_from(&file.proxies);
    }
    let name = joined.as_ref().map(|(name, _)| name).or(args.name.as_ref());
    if let Some(name) = name {
        reject_authority_name(name)?;
    }
    let allow = parse_allow_rules(&args.allow)?;
    allow.iter().for_each(warn_of_allow_rule);
    // The file shows each rule as it was typed.
    let allow = allow_rules(&args.allow);
    let mut template = Template::new(Values {
        role,
        name,
        proxies: &proxies,
        allow: &allow,
    })?;
    if joined.is_some() {
        template.set("tls", "deny", DENY_FILE)?;
    }
    let unit = name.filter(|_| args.production);
    let text = match unit {
        Some(name) => template.for_unit(name, &args.include)?,
        None => template.text(),
    };
    let Some(output) = &args.output else {
        return Ok(text);
    };
    let dir = output.parent().unwrap_or(Path::new(""));
    let mut files = vec![NewFile {
        path: output.clone(),
        content: text.as_bytes(),
        access: Access::Public,
    }];
    if let Some((name, file)) = &joined {
        for (file_name, content, access) in [
            (format!("{name}.key"), &file.key, Access::Private),
            (format!("{name}.pem"), &file.cert, Access::Public),
            (AUTHORITY_CERT_FILE.to_owned(), &file.ca, Access::Public),
        ] {
            files.push(NewFile {
                path: dir.join(file_name),
                content: content.as_bytes(),
                access,
            });
        }
        let path = dir.join(DENY_FILE);
        if !path.exists() {
            files.push(NewFile {
                path,
                content: b"",
                access: Access::Public,
            });
        }
    }
    write_new(&files).map_err(|error| match error {
        FileError::Exists { path } => CliError::Failed(format!(
            "{}: already exists, and was not changed: move it away, or choose another --output",
            path.display()
        )),
        other @ (FileError::Missing { .. } | FileError::TooLarge { .. } | FileError::Io { .. }) => {
            CliError::Failed(other.to_string())
        }
    })?;
    let mut report = String::new();
    for file in &files {
        report += &format!("wrote {}\n", file.path.display());
    }
    if let Some(name) = unit {
        return Ok(format!(
            "{report}next: check that {STATE_ROOT}/{name} has {name}.join and a {DENY_FILE}, which may be empty, and that the user mesh owns them\n\
             next: systemctl enable --now mesh@{name}\n"
        ));
    }
    let (file, program) = (shell_word(output), program::name());
    if joined.is_none() {
        report += &format!(
            "next: put the certificates that [tls] names next to it (`{program} certs issue {role}` creates them)\n"
        );
    }
    report +=
        &format!("next: {program} config check --config {file}\nnext: {program} --config {file}\n");
    Ok(report)
}

/// Returns the name in a join file, and the file, if it is valid for this role.
fn join(role: Role, path: &Path) -> Result<(NodeName, JoinFile), CliError> {
    let sources = Sources {
        role: Some(role),
        join: Some(path.to_owned()),
        ..Sources::default()
    };
    let loaded = resolve(&sources).map_err(|errors| CliError::Usage(errors.to_string()))?;
    // An agent enrols only with the whole file, and the signer chooses its name.
    if loaded.settings.credentials().enrolment().is_some() {
        let (file, program) = (shell_word(path), program::name());
        return Err(CliError::Usage(format!(
            "{file} is an enrolment file, which an agent needs as a whole: name it in the key join of a config, or run \
             `{program} setup agent {file} --allow RULE`"
        )));
    }
    let file = JoinFile::read(path)
        .map_err(|why| CliError::Failed(format!("{}: {why}", path.display())))?;
    Ok((loaded.settings.0.common().name.clone(), file))
}
