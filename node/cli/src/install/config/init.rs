//! `mesh config init`: writes a config file to start from, in which every key is explained, or a short one.

use std::path::{Path, PathBuf};

use certs::{AUTHORITY_CERT_FILE, Access, FileError, NewFile, write_new};
use clap::Args;
use mesh_config::join::JoinFile;
use mesh_config::{Role, Sources, resolve};
use mesh_io::message::shell_word;
use mesh_proto::name::NodeName;

use super::production::ProductionConfig;
use crate::client::identity;
use crate::install::certs::reject_authority_name;
use crate::process::sources::{allow_rules, parse_allow_rules, warn_of_allow_rule};
use crate::terminal::error::CliError;
use crate::terminal::program;

/// The examples of `deploy/examples`, as links, which a package contains as files. Tests check that
/// they load unchanged.
const PROXY: &str = include_str!("proxy.toml");
const AGENT: &str = include_str!("agent.toml");

#[derive(Debug, Args)]
pub(super) struct InitArgs {
    /// The role of the node.
    role: Role,
    /// Write a short file with safe settings, for the unit mesh@NAME: only grants give access, revocations end open
    /// connections, and there are listeners for metrics and for commands.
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
    /// A file of `mesh certs bundle`, whose certificates and key are written next to the config.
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
    let production = name
        .filter(|_| args.production)
        .map(|name| ProductionConfig {
            role,
            name,
            include: &args.include,
            proxies: &proxies,
            allow: &allow,
        });
    let text = match &production {
        Some(config) => config.text(),
        None => program::with_bare_name(&filled(role, name, &proxies, &allow)?).into_owned(),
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
    if let Some(config) = production {
        return Ok(report + &config.next_steps());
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
    let file = JoinFile::read(path)
        .map_err(|why| CliError::Failed(format!("{}: {why}", path.display())))?;
    Ok((loaded.settings.0.common().name.clone(), file))
}

/// Returns the example for a role, with the known values filled in.
fn filled(
    role: Role,
    name: Option<&NodeName>,
    proxies: &[String],
    allow: &[String],
) -> Result<String, CliError> {
    let list = |texts: &[String]| toml::Value::from(texts.to_vec()).to_string();
    let (mut text, own, dials) = match role {
        Role::Proxy => (PROXY.to_owned(), "proxy-1", "peers"),
        Role::Agent => (AGENT.to_owned(), "a1", "proxies"),
    };
    if let Some(name) = name {
        for (before, after) in [("\"", "\""), ("\"", "."), (" ", "`")] {
            text = text.replace(
                &format!("{before}{own}{after}"),
                &format!("{before}{name}{after}"),
            );
        }
    }
    if !proxies.is_empty() {
        text = with(&text, dials, &list(proxies))?;
    }
    if role == Role::Agent {
        // Replace the rules of the example even if there are none, so that it permits nothing by
        // default.
        text = with(&text, "allow", &list(allow))?;
    }
    Ok(text)
}

/// Sets `key` to `value` in its first line in `text`, commented out or not; keeps the comment of the
/// line.
fn with(text: &str, key: &str, value: &str) -> Result<String, CliError> {
    let start = format!("{key} = ");
    let mut found = false;
    let mut lines = Vec::new();
    for line in text.lines() {
        let bare = line.strip_prefix("# ").unwrap_or(line);
        if found || !bare.starts_with(&start) {
            lines.push(line.to_owned());
            continue;
        }
        found = true;
        let remark = bare
            .split_once("  # ")
            .map(|(_, remark)| format!("  # {remark}"))
            .unwrap_or_default();
        lines.push(format!("{start}{value}{remark}"));
    }
    if !found {
        return Err(CliError::Failed(format!("the example has no {key}")));
    }
    Ok(lines.join("\n") + "\n")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use super::*;

    #[test]
    fn known_values_are_filled_in() {
        let texts = |texts: &[&str]| -> Vec<String> {
            texts.iter().map(|text| (*text).to_owned()).collect()
        };
        let name = "web-7".parse().unwrap();
        let agent = filled(
            Role::Agent,
            Some(&name),
            &texts(&["p1:7443", "p2:7443"]),
            &texts(&["10.0.0.0/8:*"]),
        )
        .unwrap();
        for line in [
            "\ncert = \"web-7.pem\"  ",
            "\nkey = \"web-7.key\"  ",
            "# name = \"web-7\" ",
            "`mesh certs issue agent web-7`",
            "\nproxies = [\"p1:7443\", \"p2:7443\"]  # a proxy",
            "\nallow = [\"10.0.0.0/8:*\"]  # the only targets",
        ] {
            assert!(agent.contains(line), "{line} is not in\n{agent}");
        }
        assert!(!agent.contains("a1"), "{agent}");
        // Without rules the file permits nothing, whatever the example contains.
        let closed = filled(Role::Agent, None, &[], &[]).unwrap();
        assert!(closed.contains("\nallow = []"), "{closed}");
        let proxy = filled(Role::Proxy, Some(&name), &texts(&["p1:7443"]), &[]).unwrap();
        assert!(
            proxy.contains("\npeers = [\"p1:7443\"]  # other"),
            "{proxy}"
        );
        assert!(!proxy.contains("proxy-1"), "{proxy}");
        assert_eq!(filled(Role::Proxy, None, &[], &[]).unwrap(), PROXY);
    }
}
