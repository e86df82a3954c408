//! `mesh ssh-config`: lines for `~/.ssh/config`, with which ssh reaches the hosts of agents.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use clap::Args;
use mesh_config::input::read_bounded;
use mesh_proto::name::{Cluster, NodeName};
use mesh_proto::tunnel::ProxyAddress;

use super::ssh_options::{SshOptionArgs, SshOptions};
use crate::client::identity::Login;
use crate::terminal::error::CliError;
use crate::terminal::print::{print, remark};
use crate::terminal::program::PROGRAM;

/// The size limit of the config to which lines are appended, in bytes.
const CONFIG_BYTES_MAX: u64 = 16 << 20;

/// Arguments of `mesh ssh-config`.
#[derive(Debug, Args)]
pub(crate) struct SshConfigArgs {
    /// Only these agents; a star matches any text. Name them if other hosts share the cluster's domain.
    #[arg(value_name = "AGENT", default_value = "*", value_parser = agent_pattern, value_delimiter = ',')]
    agents: Vec<String>,
    #[command(flatten)]
    options: SshOptionArgs,
    /// Add the lines to .ssh/config in your home directory, instead of printing them, unless it has them already.
    #[arg(long)]
    append: bool,
    /// Use Host instead of Match, for programs that cannot read a config with Match, such as Paramiko's list of hosts.
    #[arg(long)]
    host_lines: bool,
}

pub(crate) fn run(args: &SshConfigArgs) -> Result<(), CliError> {
    let options = SshOptions::new(&args.options, "ssh-config")?;
    let cluster = &options.cluster;
    let patterns = host_patterns(&args.agents, cluster, &options.proxies);
    let selection = if args.host_lines {
        format!(
            "# Add the name of each alias (Host db, HostName AGENT.{cluster}) to the next line.\n{}",
            host_line(&patterns)
        )
    } else {
        format!(
            "# Put aliases (Host db, HostName AGENT.{cluster}) above these lines.\n\
             # If another program cannot read Match, replace them with those of `mesh ssh-config --host-lines`.\n\
             Match host \"{}\"",
            patterns.join(",")
        )
    };
    // The first line end protects a last line that lacks one.
    let route = format!(
        "\n# The agents of {cluster}, as AGENT.{cluster}. ssh uses the first match: remove earlier lines for them.\n\
         {selection}\n    \
         {}\n",
        options.proxy_command
    );
    let mut lines = route.clone();
    lines.extend(
        options
            .certificates
            .iter()
            .map(|line| format!("    {line}\n")),
    );
    if !args.append {
        return print(&lines);
    }
    let dirs = mesh_os::dirs::ssh();
    if dirs.is_empty() {
        let problem = "cannot find your home directory: run this without --append";
        return Err(CliError::Usage(problem.into()));
    }
    for path in dirs.iter().map(|dir| dir.join("config")) {
        let shown = path.display();
        let earlier = first_line(&path, &|line| selects_any(line, &args.agents, cluster));
        // ssh collects the certificates of all blocks, so one that lacks only those does no harm.
        let has_route =
            read_bounded(&path, CONFIG_BYTES_MAX).is_ok_and(|old| has_lines(&old, &route));
        let is_added = append(&path, &lines).map_err(|error| {
            CliError::Failed(format!("cannot add the lines to {shown}: {error}"))
        })?;
        let state = if is_added { "now" } else { "already" };
        print(&format!("{shown} {state} has the lines for {cluster}\n"))?;
        if let Some(line) = earlier.filter(|_| is_added && !has_route) {
            remark(&format!(
                "warning: {shown}:{line}: ssh uses the first match, and this block has the same hosts: remove it, or move it below the new lines\n"
            ));
        }
        if let Some(line) = first_line(&path, &is_match).filter(|_| args.host_lines) {
            remark(&format!(
                "warning: {shown}:{line}: some programs cannot read Match: remove that block if the new lines replace it\n"
            ));
        }
    }
    print(&format!("next: ssh AGENT.{cluster}\n"))
}

/// Reports each config with lines from before the first ssh certificate of this login.
pub(super) fn note_outdated(login: &Login) {
    for path in mesh_os::dirs::ssh().iter().map(|dir| dir.join("config")) {
        let find = |keyword: &str, file: &Path| {
            let name = format!("/{}", file.file_name()?.display());
            first_line(&path, &|line| {
                line.trim_start().starts_with(keyword) && line.contains(&name)
            })
        };
        if let Some(line) = find("ProxyCommand", login.path())
            && find("CertificateFile", &login.ssh_key_path()).is_none()
        {
            remark(&format!(
                "note: {}:{line} does not use your ssh certificate yet: repeat your `{PROGRAM} ssh-config` with --append\n",
                path.display()
            ));
        }
    }
}

/// Creates the file and its directory if necessary. Returns `false` if it already has these lines.
fn append(path: &Path, lines: &str) -> io::Result<bool> {
    let mut file = if path.try_exists()? {
        let old = read_bounded(path, CONFIG_BYTES_MAX)
            .map_err(|error| io::Error::other(format!("it {}", error.what)))?;
        if old.contains(&0) {
            return Err(io::Error::other(
                "it contains UTF-16, which ssh cannot read: save it as UTF-8 without a byte-order mark",
            ));
        }
        if has_lines(&old, lines) {
            return Ok(false);
        }
        File::options().append(true).open(path)?
    } else {
        mesh_os::fs::create_private_dir_all(path.parent().unwrap_or(path))?;
        mesh_os::fs::create_private(path)?
    };
    let length = file.metadata()?.len();
    if let Err(error) = file.write_all(lines.as_bytes()) {
        // Half a line would make ssh reject the whole file.
        let _ = mesh_os::fs::truncate_appended(&file, path, length);
        return Err(error);
    }
    Ok(true)
}

fn has_lines(config: &[u8], lines: &str) -> bool {
    let config = String::from_utf8_lossy(config).replace("\r\n", "\n");
    without_comments(&config).contains(&without_comments(lines))
}

/// Each line gets a line end at both sides, so that only whole lines are found in the result.
fn without_comments(text: &str) -> String {
    let lines = text
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    String::from_iter(lines.flat_map(|line| ["\n", line, "\n"]))
}

/// Returns the number of the first line that is wanted.
fn first_line(path: &Path, is_wanted: &dyn Fn(&str) -> bool) -> Option<usize> {
    let bytes = read_bounded(path, CONFIG_BYTES_MAX).ok()?;
    Some(
        String::from_utf8_lossy(&bytes)
            .lines()
            .position(is_wanted)?
            + 1,
    )
}

fn is_match(line: &str) -> bool {
    let keyword = line.trim_start().split([' ', '\t', '=']).next();
    keyword.is_some_and(|keyword| keyword.eq_ignore_ascii_case("match"))
}

/// Whether the line has the result of [`host_patterns`] for all agents, or for one of `agents`.
fn selects_any(line: &str, agents: &[String], cluster: &Cluster) -> bool {
    let has = |label: &str| {
        let pattern = format!("{label}.{cluster}");
        line.split([' ', ',', '"']).any(|word| word == pattern)
    };
    !line.starts_with('#') && has("!*.*") && (has("*") || agents.iter().any(|agent| has(agent)))
}

/// Unlike `Match host`, `Host` compares the name as it was typed, and not the `HostName` of an alias.
fn host_line(patterns: &[String]) -> String {
    // The quotes follow the `!`, so that a reader without quoting still sees a negation.
    let words = patterns
        .iter()
        .map(|pattern| match pattern.strip_prefix('!') {
            Some(negated) if negated.contains('\'') => format!(" !\"{negated}\""),
            Some(_) | None => format!(" {pattern}"),
        });
    format!("Host{}", String::from_iter(words))
}

fn agent_pattern(text: &str) -> Result<String, String> {
    match text.replace('*', "a").parse::<NodeName>() {
        Ok(_) => Ok(text.to_owned()),
        Err(_) if text.contains('.') => {
            Err("write the name of an agent without its cluster, as db-1 or 'db-*'".into())
        }
        Err(error) => Err(error.rule),
    }
}

/// Returns the patterns of the hosts that ssh reaches through the mesh.
fn host_patterns(agents: &[String], cluster: &Cluster, proxies: &[String]) -> Vec<String> {
    let mut patterns: Vec<_> = agents
        .iter()
        .map(|agent| format!("{agent}.{cluster}"))
        .collect();
    // Names of a cluster below this one belong to its own login.
    patterns.push(format!("!*.*.{cluster}"));
    // A proxy's host must stay reachable while the mesh is down.
    for proxy in proxies {
        let address = proxy.parse::<ProxyAddress>().ok();
        let Some(host) = address.as_ref().and_then(ProxyAddress::host) else {
            continue;
        };
        let label = host.as_str().strip_suffix(&format!(".{cluster}"));
        let pattern = format!("!{host}");
        if label.is_some_and(|label| label.parse::<NodeName>().is_ok())
            && !patterns.contains(&pattern)
        {
            patterns.push(pattern);
        }
    }
    // ssh puts the name into a shell command, and before version 9.6 accepts any name, such as one from the URL of a
    // submodule. A quote would end the quoting, and a slash the agent. The ssh of Windows runs no shell: there, a
    // space would split the argument, and `--stdio` then rejects its first part, which has no slash.
    patterns.extend(["!*'*".into(), "!*/*".into()]);
    patterns
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_of_proxies_are_excluded() {
        let proxies = [
            "proxy.example.com:7443",
            "proxy.example.com:7444",
            "rooted.example.com.:7443",
            "https://LB.example.com/mesh",
            "proxy.example.org:7443",
            "[::1]:7443",
        ];
        let cluster = "example.com".parse().unwrap();
        let patterns = host_patterns(&["*".into()], &cluster, &proxies.map(String::from));
        assert_eq!(
            host_line(&patterns),
            r#"Host *.example.com !*.*.example.com !proxy.example.com !rooted.example.com !lb.example.com !"*'*" !*/*"#
        );
        assert_eq!(
            patterns.join(","),
            "*.example.com,!*.*.example.com,!proxy.example.com,!rooted.example.com,!lb.example.com,!*'*,!*/*"
        );
    }

    #[test]
    fn lines_are_appended_once_as_utf8() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(".ssh/config");
        assert!(append(&path, "\nJosé\n").unwrap());
        assert!(append(&path, "\nb\n").unwrap());
        assert!(!append(&path, "\nJosé\n").unwrap());
        assert!(!append(&path, "\n# Another comment.\nJosé\n").unwrap());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "\nJosé\n\nb\n");

        std::fs::write(&path, b"\xff\xfea\0").unwrap();
        let error = append(&path, "\nb\n").unwrap_err();
        assert!(error.to_string().contains("UTF-16"), "{error}");
        assert_eq!(std::fs::read(&path).unwrap(), b"\xff\xfea\0");
    }

    #[test]
    fn arguments_cannot_add_lines_or_patterns() {
        for pattern in ["a b", "a\nb", "!a", "a,b", "a.b", ""] {
            assert!(agent_pattern(pattern).is_err(), "{pattern}");
        }
    }
}
