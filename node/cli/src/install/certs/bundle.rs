//! `mesh certs bundle`: everything that a node needs to join, or a user to log in, in one file.

mod denials;

use std::path::{Path, PathBuf};

use certs::{Access, Issued, Kind, NewFile, format_utc, write_new};
use clap::{Args, ValueEnum};
use mesh_config::DEFAULT_SIGNER;
use mesh_config::join::JoinFile;
use mesh_os::shell::Shell;

use super::{LeafArgs, failed, node_name, records};
use crate::client::identity;
use crate::terminal::error::CliError;
use crate::terminal::print::remark;
use crate::terminal::private_output::keep_private;
use crate::terminal::program;

#[derive(Debug, Args)]
pub(super) struct BundleArgs {
    /// The role of the identity.
    role: BundleKind,
    /// The name: one DNS label.
    name: String,
    /// HOST[:PORT] or URL of a proxy, or of a load balancer for several: agents and users dial it, proxies join
    /// it. May be repeated; the default port is 7443.
    #[arg(long = "proxy", value_name = "HOST[:PORT]", value_delimiter = ',')]
    proxies: Vec<String>,
    /// The directory of ca.pem and ca.key. Without a CA in the default, that in /var/lib/mesh-signer is used.
    /// [default: certs]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Write this file, which must not exist, instead of standard output.
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// For a node: a deny file whose lines about proxies are signed, so that the node never trusts those proxies. The
    /// denials that this CA has signed before always count.
    #[arg(long, value_name = "FILE")]
    deny: Option<PathBuf>,
    #[command(flatten)]
    leaf: LeafArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum BundleKind {
    /// Accepts agents and users.
    Proxy,
    /// Dials proxies, and connects their streams to targets.
    Agent,
    /// A person, who logs in with the file.
    User,
    /// Any number of machines, each of which obtains an agent's identity from the signer. The name is their prefix.
    Enrol,
}

/// Issues the identity and returns the output.
pub(super) fn run(args: BundleArgs) -> Result<String, CliError> {
    let (role, name) = (args.role, node_name(&args.name)?);
    let (kind, holder) = match role {
        BundleKind::Proxy => (Some(Kind::Proxy), "a proxy"),
        BundleKind::Agent => (Some(Kind::Agent), "an agent"),
        BundleKind::Enrol => (None, "an agent"),
        BundleKind::User => (Some(Kind::User), "a user"),
    };
    if args.deny.is_some() && kind == Some(Kind::User) {
        return Err(CliError::Usage(format!(
            "the join file of {holder} has no deny entries: remove --deny"
        )));
    }
    let proxies = match (role, &args.proxies[..]) {
        // The first proxy of a cluster has no peers.
        (BundleKind::Proxy, []) => Vec::new(),
        (_, []) => {
            return Err(CliError::Usage(format!(
                "{holder} needs an address to dial: add --proxy HOST[:PORT], a proxy or a load balancer in front of several"
            )));
        }
        (_, proxies) => identity::proxies(proxies)?,
    };
    if args.output.is_none() {
        let for_terminal = if Shell::LOCAL.redirects_bytes() {
            format!("add > {name}.join, or --output {name}.join")
        } else {
            format!("add --output {name}.join")
        };
        keep_private(
            &for_terminal,
            &format!("choose a file that you own, or --output {name}.join"),
        )?;
    }
    let (found, issued) = match kind {
        Some(kind) => args.leaf.issue(kind, name, args.dir.as_deref()),
        None => args.leaf.issue_enrolment(&name, args.dir.as_deref()),
    }?;

    let file = args.output.as_deref();
    let advice = Advice {
        issued: &issued,
        role,
        has_proxies: !proxies.is_empty(),
    };
    let (next, for_pipe) = (advice.for_file(file), advice.for_pipe());
    let mut join = JoinFile::new(
        proxies,
        found.authority.ca_pem().to_owned(),
        issued.cert_pem,
        issued.key_pem,
    );
    if kind != Some(Kind::User) {
        join.signed_records = denials::collect(&found, args.deny.as_deref())?;
    }
    let text = join.to_text(&next).map_err(failed)?;
    let output = match file {
        Some(path) => {
            write_new(&[NewFile {
                path: path.to_owned(),
                content: text.as_bytes(),
                access: Access::Private,
            }])
            .map_err(failed)?;
            format!("wrote {}\n{next}", path.display())
        }
        None => {
            remark(if is_redirected_to_file() {
                &next
            } else {
                &for_pipe
            });
            text
        }
    };
    if args.deny.is_some() {
        records::store(&found, join.signed_records);
    }
    Ok(output)
}

fn is_redirected_to_file() -> bool {
    let metadata = mesh_os::stdio::stdout().and_then(|output| output.metadata());
    metadata.is_ok_and(|metadata| metadata.is_file())
}

/// Describes a new identity and its use.
struct Advice<'a> {
    issued: &'a Issued,
    role: BundleKind,
    has_proxies: bool,
}

impl Advice<'_> {
    /// Also the comment at the top of the file.
    fn for_file(&self, file: Option<&Path>) -> String {
        // The host of a proxy runs Linux.
        let shell = match self.role {
            BundleKind::Proxy => Shell::Posix,
            BundleKind::Agent | BundleKind::Enrol | BundleKind::User => Shell::LOCAL,
        };
        let file = file.and_then(Path::file_name).map_or_else(
            || format!("{}.join", self.issued.identity.name),
            |file| shell.word(&file.to_string_lossy()),
        );
        let mode = match shell {
            Shell::Posix => " (chmod 600)",
            Shell::PowerShell => "",
        };
        let (power, place) = self.power_and_place();
        let mut text = format!(
            "{}This file contains a private key: anyone who has it can {power}. Keep it readable only by its owner{mode}.\n\
             Move it to {place}, and run there:\n",
            self.heading()
        );
        let (lasting, foreground) = (self.lasting_command(&file), self.foreground_command(&file));
        let commands = Vec::from_iter(lasting.iter().chain(&foreground).map(|it| command(it)));
        text += &commands.join("Or, to run it in a terminal instead of as a service:\n");
        text + &self.ending()
    }

    /// The other end is a command that reads the file, or an ssh whose output is saved.
    fn for_pipe(&self) -> String {
        let Some(arguments) = self.lasting_command("-") else {
            return self.for_file(None);
        };
        let (power, place) = self.power_and_place();
        format!(
            "{}The output contains a private key: anyone who has it can {power}. It is the input of this command on {place}:\n\
             {}If you save it instead, keep the file readable only by its owner, and write its name in place of the dash.\n{}",
            self.heading(),
            command(&arguments),
            self.ending()
        )
    }

    fn heading(&self) -> String {
        let identity = &self.issued.identity;
        let until = format_utc(self.issued.validity.not_after());
        match self.role {
            BundleKind::Enrol => format!(
                "Enrols agents named {}-* in {} until {until}, while the signer runs.\n",
                identity.name, identity.cluster
            ),
            BundleKind::Proxy | BundleKind::Agent | BundleKind::User => {
                format!("{identity} until {until}.\n")
            }
        }
    }

    fn power_and_place(&self) -> (&'static str, &'static str) {
        match self.role {
            BundleKind::Proxy => ("act as the proxy", "the host of the proxy"),
            BundleKind::Agent if self.is_signer() => ("act as the agent", "the host of the CA"),
            BundleKind::Agent => ("act as the agent", "the host of the agent"),
            BundleKind::Enrol => ("add such agents", "each machine"),
            BundleKind::User => ("act as the user", "the machine of the user"),
        }
    }

    fn is_signer(&self) -> bool {
        self.issued.identity.name.as_str() == DEFAULT_SIGNER
    }

    /// The arguments of the command that stores the identity. `mesh setup cluster` issues those of the first proxy and
    /// the signer itself.
    fn lasting_command(&self, file: &str) -> Option<String> {
        match self.role {
            BundleKind::Proxy => self
                .has_proxies
                .then(|| format!("setup proxy {file} --advertise HOST --follow proxy-1")),
            BundleKind::Agent if self.is_signer() => None,
            BundleKind::Agent | BundleKind::Enrol => {
                Some(format!("setup agent {file} --allow 127.0.0.1:22"))
            }
            BundleKind::User => Some(format!("login {file}")),
        }
    }

    fn foreground_command(&self, file: &str) -> Option<String> {
        match self.role {
            BundleKind::Proxy => Some(format!("--role proxy --join {file}")),
            BundleKind::Agent if self.is_signer() => Some(format!("certs serve --join {file}")),
            BundleKind::Agent => Some(format!("--role agent --join {file} --allow 127.0.0.1:22")),
            BundleKind::Enrol => Some(format!(
                "--join {file} --state-dir state --allow 127.0.0.1:22"
            )),
            BundleKind::User => None,
        }
    }

    fn ending(&self) -> String {
        if !matches!(self.role, BundleKind::Enrol) {
            return String::new();
        }
        let certificates = certs::inspect_pem(self.issued.cert_pem.as_bytes()).unwrap_or_default();
        let serial = certificates.first().map_or("", |leaf| &leaf.serial);
        let deny = command(&format!("certs deny \"enrolled-by {serial}\""));
        format!("To deny the file and all its agents:\n{deny}")
    }
}

fn command(arguments: &str) -> String {
    format!("    {} {arguments}\n", program::bare_name())
}
