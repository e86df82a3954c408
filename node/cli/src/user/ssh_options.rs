//! The options with which ssh reaches agents, for `mesh ssh` and `mesh ssh-config`.

use std::ffi::OsStr;
use std::path::{MAIN_SEPARATOR, Path, PathBuf};
use std::time::Duration;

use clap::Args;
use mesh_io::escape;
use mesh_os::shell::Shell;
use mesh_proto::name::Cluster;
use mesh_proto::target::Target;

use crate::client::connection::ProxyOrder;
use crate::client::identity::{self, Login, Logins, UserIdentity};
use crate::terminal::error::CliError;
use crate::terminal::program;

/// The keys in `~/.ssh` that ssh uses without `IdentityFile`.
const DEFAULT_KEYS: [&str; 5] = [
    "id_rsa",
    "id_ecdsa",
    "id_ecdsa_sk",
    "id_ed25519",
    "id_ed25519_sk",
];

#[derive(Debug, Args)]
pub(super) struct SshOptionArgs {
    /// The sshd as the agents reach it: HOST:PORT, unix:PATH or service:NAME. The default is 127.0.0.1, with the port
    /// that ssh uses, or service:ssh if port 22 is not allowed.
    #[arg(long, value_name = "TARGET")]
    target: Option<Target>,
    /// A proxy, HOST[:PORT] or a URL; may be repeated, or a list with commas.
    #[arg(long, value_name = "ADDR", env = "MESH_PROXY", value_delimiter = ',')]
    proxy: Vec<String>,
    #[arg(long, value_name = "ORDER", env = "MESH_PROXY_ORDER", help = ProxyOrder::HELP)]
    proxy_order: Option<ProxyOrder>,
    /// The user's join file, or alice.pem next to alice.key and ca.pem; by default, that of `mesh login`.
    #[arg(long, value_name = "FILE", env = "MESH_IDENTITY")]
    identity: Option<PathBuf>,
    /// How long a login waits for a new path when its proxy is lost; 0 resets it at once [default: 15s].
    #[arg(long, value_name = "DURATION", value_parser = crate::client::connection::resume_timeout)]
    resume: Option<Duration>,
}

/// Each option is a line of ssh's config, and also a value of `-o`.
pub(super) struct SshOptions {
    pub(super) cluster: Cluster,
    pub(super) proxies: Vec<String>,
    pub(super) proxy_command: String,
    /// Empty unless the identity is a login with an ssh certificate.
    pub(super) certificates: Vec<String>,
}

impl SshOptions {
    pub(super) fn new(args: &SshOptionArgs, command: &str) -> Result<Self, CliError> {
        let logins = Logins::of_user();
        let identity = UserIdentity::select(args.identity.as_deref(), &logins, command)?;
        let proxies = identity.config(&args.proxy, &logins)?.proxies;
        let no_path =
            |error| CliError::Failed(format!("cannot determine an absolute path: {error}"));
        let file = identity.file.absolute().map_err(no_path)?;
        // An empty value selects the proxies of the file, whatever MESH_PROXY is when ssh runs.
        let named = if identity::names_proxies(&args.proxy) {
            word(proxies.join(","))?
        } else {
            String::new()
        };
        let target = match &args.target {
            Some(target) => word(target.to_string())?,
            None => "127.0.0.1:%p --or-service-ssh".to_owned(),
        };
        let resume = args.resume.map_or_else(String::new, |timeout| {
            let timeout = humantime::format_duration(timeout).to_string();
            format!(" --resume={}", timeout.replace(' ', ""))
        });
        let order = match args.proxy_order {
            Some(ProxyOrder::Near) => " --proxy-order=near",
            Some(ProxyOrder::Listed) => " --proxy-order=listed",
            None => "",
        };
        let proxy_command = format!(
            "ProxyCommand {program} forward --identity {file} --proxy={named}{order}{resume} --stdio='%h'/{target}",
            program = word(program::path().map_err(no_path)?)?,
            file = word(file.path())?,
        );
        let key = Login::at(file.path()).map(|login| login.ssh_key_path());
        let certificates =
            match key.filter(|key| key.exists() && identity.credentials.terms().is_sso) {
                Some(key) => certificates(&key)?,
                None => Vec::new(),
            };
        Ok(Self {
            cluster: identity.credentials.identity().cluster.clone(),
            proxies,
            proxy_command,
            certificates,
        })
    }
}

/// `CertificateFile` names the private key: ssh then reads the certificate from `KEY.pub`, and signs with `KEY`.
/// `IdentityFile` would displace the default keys, and would come after the keys of ssh-agent, which can use up sshd's
/// `MaxAuthTries`. `CertificateFile` displaces only the certificates of other keys, so the default ones are named too.
fn certificates(key: &Path) -> Result<Vec<String>, CliError> {
    let mut options = vec![certificate_option(key)?];
    for dir in mesh_os::dirs::ssh() {
        let own = DEFAULT_KEYS.map(|name| dir.join(format!("{name}-cert.pub")));
        for path in own.iter().filter(|path| path.exists()) {
            options.push(certificate_option(path)?);
        }
    }
    Ok(options)
}

/// ssh expands `${NAME}` here, and its versions differ in the escapes within quotes.
fn certificate_option(path: &Path) -> Result<String, CliError> {
    let text = quoted(path.as_os_str(), |text| {
        let text = text.replace(MAIN_SEPARATOR, "/");
        let is_plain =
            !text.contains('"') && !["${", r"\\", r"\'"].iter().any(|it| text.contains(it));
        is_plain.then(|| format!("\"{text}\""))
    })?;
    Ok(format!("CertificateFile {text}"))
}

/// Quotes a word for the shell, and for the expansion of `%` by ssh.
fn word(text: impl AsRef<OsStr>) -> Result<String, CliError> {
    quoted(text.as_ref(), |text| Shell::LOCAL.ssh_word(text))
}

fn quoted(text: &OsStr, quote: fn(&str) -> Option<String>) -> Result<String, CliError> {
    let printable = text
        .to_str()
        .filter(|text| !text.contains(escape::is_unprintable));
    let quoted = printable.and_then(quote);
    quoted.map(|word| word.replace('%', "%%")).ok_or_else(|| {
        CliError::Usage(format!(
            "{} has a character that the config of ssh cannot contain: use another path",
            escape::line(&text.to_string_lossy())
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_cannot_add_lines_or_expansions() {
        assert!(word("/home/a\nProxyJump b").is_err());
        for path in ["/a\nProxyJump b", "/a\" b", "/${HOME}"] {
            assert!(certificate_option(Path::new(path)).is_err(), "{path}");
        }
    }
}
