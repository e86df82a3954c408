//! `mesh certs`: create an authority, issue identities, sign requests, show certificates.

mod authority_dir;
mod bundle;
pub(crate) mod deny;
mod groups;
mod lifetimes;
pub(super) mod records;
mod renew;
mod retry;
pub(crate) mod serve;
mod show;
pub(crate) mod ssh_ca;
pub(super) mod trust;
mod validity_args;

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use certs::{
    AUTHORITY_CERT_FILE, AUTHORITY_DAYS, AUTHORITY_KEY_FILE, Authority, AuthorityError, Csr,
    CsrError, DAYS_MAX, Identity, Issued, KeyKind, Kind, PREFIX_BYTES_MAX, Request, Validity,
    format_utc,
};
use clap::{Args, Subcommand, ValueEnum};
use mesh_io::message::shell_word;
use mesh_proto::name::{Cluster, NodeName};

use self::authority_dir::FoundAuthority;
use self::groups::{GroupArgs, warn_of_reserved_name};
use self::validity_args::ValidityArgs;
use crate::terminal::error::{CliError, failed, usage};
use crate::terminal::print::print;
use crate::terminal::program;

/// Arguments of `mesh certs`.
#[derive(Debug, Args)]
pub(crate) struct CertsArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create the certificate authority (CA) of a cluster: writes ca.pem, ca.key and lifetimes.toml.
    Init(InitArgs),
    /// Create a key and issue its certificate: writes NAME.pem and NAME.key.
    Issue(IssueArgs),
    /// Issue an identity as one file with everything that `mesh --join` or `mesh login` needs, on standard output.
    Bundle(bundle::BundleArgs),
    /// Show the identity, the cluster and the expiry of a certificate.
    Show(show::ShowArgs),
    /// Print the public key with which machines verify the ssh certificates of logins. Run it on the signer's host.
    SshCa(ssh_ca::SshCaArgs),
    /// Create a key that stays on this host, and a request to sign: writes NAME.key and NAME.csr.
    Csr(CsrArgs),
    /// Sign a request: writes NAME.pem.
    Sign(SignArgs),
    /// Revoke an identity or a certificate in the whole cluster, list the denials, or lift one.
    #[command(alias = "revoke")]
    Deny(deny::DenyArgs),
    /// Run the signer: an agent on the host of ca.key that renews the certificates of the cluster, and enrols agents.
    Serve(serve::ServeArgs),
    /// Show or set how long the certificates of each kind are valid: writes lifetimes.toml beside the CA.
    Lifetimes(lifetimes::LifetimesArgs),
    /// Renew a user's certificate at the signer: replaces the login, a join file, or NAME.pem and NAME.key.
    Renew(renew::RenewArgs),
    /// Retry the failed ACME orders of sites now, and show the results.
    Retry(retry::RetryArgs),
}

#[derive(Debug, Args)]
struct InitArgs {
    /// The name of the cluster, which contains a dot, such as example.com.
    #[arg(long)]
    cluster: String,
    /// The directory for the files.
    #[arg(long, default_value = authority_dir::DEFAULT_DIR)]
    dir: PathBuf,
    /// The validity of the authority, in days.
    #[arg(long, default_value_t = AUTHORITY_DAYS)]
    days: u32,
    /// The type of the key.
    #[arg(long, value_enum, default_value_t)]
    key: KeyArg,
}

#[derive(Debug, Args)]
struct IssueArgs {
    /// The role of the identity.
    kind: KindArg,
    /// The name: one DNS label.
    name: String,
    /// The directory of ca.pem and ca.key, and for the new files. Without a CA in the default, that in /var/lib/mesh-signer is used, and
    /// the working directory gets the output. [default: certs]
    #[arg(long)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    leaf: LeafArgs,
}

#[derive(Debug, Args)]
struct LeafArgs {
    #[command(flatten)]
    names: AltNameArgs,
    #[command(flatten)]
    lifetime: ValidityArgs,
    #[command(flatten)]
    groups: GroupArgs,
    /// The type of the key.
    #[arg(long, value_enum, default_value_t)]
    key: KeyArg,
}

impl LeafArgs {
    /// Issues a certificate with the authority in `dir`.
    fn issue(
        self,
        kind: Kind,
        name: NodeName,
        dir: Option<&Path>,
    ) -> Result<(FoundAuthority, Issued), CliError> {
        self.groups.check_holder(Some(kind))?;
        let mut terms = self.groups.add_to(self.lifetime.terms()?)?;
        let found = authority_dir::load_to_issue(dir)?;
        let validity = self.lifetime.validity(kind, &found.dir, &mut terms)?;
        let mut request = Request::new(kind, name, validity);
        request.dns = self.names.dns;
        request.ips = self.names.ips;
        request.key = self.key.into();
        let issued = found
            .authority
            .issue_with(&request, &terms)
            .map_err(authority_error)?;
        warn_of_reserved_name(&issued.identity);
        Ok((found, issued))
    }

    /// Issues an enrolment certificate with the authority in `dir`.
    fn issue_enrolment(
        self,
        prefix: &NodeName,
        dir: Option<&Path>,
    ) -> Result<(FoundAuthority, Issued), CliError> {
        self.groups.check_holder(None)?;
        if !self.names.dns.is_empty() || !self.names.ips.is_empty() {
            return Err(usage(
                "enrolled agents have no DNS names or addresses: remove --dns and --ip",
            ));
        }
        if prefix.as_str().len() > PREFIX_BYTES_MAX {
            return Err(usage(format!(
                "the prefix \"{prefix}\" leaves no room for the random part of the names: use at most {PREFIX_BYTES_MAX} characters"
            )));
        }
        let mut terms = self.lifetime.terms()?;
        let found = authority_dir::load_to_issue(dir)?;
        let validity = self
            .lifetime
            .validity(Kind::Agent, &found.dir, &mut terms)?;
        let issued = found
            .authority
            .issue_enrolment(prefix, &validity, self.key.into(), &terms)
            .map_err(authority_error)?;
        Ok((found, issued))
    }
}

#[derive(Debug, Args)]
struct CsrArgs {
    /// The role of the identity.
    kind: KindArg,
    /// The name: one DNS label.
    name: String,
    /// The cluster whose authority will sign the request.
    #[arg(long)]
    cluster: String,
    /// The directory for the files.
    #[arg(long)]
    dir: PathBuf,
    #[command(flatten)]
    names: AltNameArgs,
    /// The type of the key.
    #[arg(long, value_enum, default_value_t)]
    key: KeyArg,
}

#[derive(Debug, Args)]
struct SignArgs {
    /// The request, PEM.
    file: PathBuf,
    /// The directory of ca.pem and ca.key, and for the new file. Without a CA in the default, that in /var/lib/mesh-signer is used, and
    /// the working directory gets the output. [default: certs]
    #[arg(long)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    lifetime: ValidityArgs,
    #[command(flatten)]
    groups: GroupArgs,
}

#[derive(Debug, Args)]
struct AltNameArgs {
    /// An additional DNS name; may be repeated. The certificate of a proxy always has proxy.<cluster>.
    #[arg(long = "dns", value_name = "NAME", value_delimiter = ',')]
    dns: Vec<String>,
    /// An IP address; may be repeated.
    #[arg(long = "ip", value_name = "ADDRESS", value_delimiter = ',')]
    ips: Vec<IpAddr>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum KindArg {
    Proxy,
    Agent,
    User,
}

impl From<KindArg> for Kind {
    fn from(kind: KindArg) -> Self {
        match kind {
            KindArg::Proxy => Self::Proxy,
            KindArg::Agent => Self::Agent,
            KindArg::User => Self::User,
        }
    }
}

#[derive(Debug, Clone, Copy, Default, ValueEnum)]
enum KeyArg {
    #[default]
    Ed25519,
    EcdsaP256,
}

impl From<KeyArg> for KeyKind {
    fn from(key: KeyArg) -> Self {
        match key {
            KeyArg::Ed25519 => Self::Ed25519,
            KeyArg::EcdsaP256 => Self::EcdsaP256,
        }
    }
}

/// Runs `mesh certs …`.
///
/// # Errors
/// [`CliError::Usage`] if a name, a number of days or a DNS name is invalid; [`CliError::Failed`] if a
/// file is missing, exists already or has the wrong contents. No file was written then.
pub(crate) fn run(args: CertsArgs) -> Result<(), CliError> {
    print(&execute(args)?)
}

/// Runs the command and returns its output.
fn execute(args: CertsArgs) -> Result<String, CliError> {
    match args.command {
        Command::Init(args) => init(&args),
        Command::Issue(args) => issue(args),
        Command::Bundle(args) => bundle::run(args),
        Command::Show(args) => show::run(&args),
        Command::SshCa(args) => ssh_ca::run(&args),
        Command::Csr(args) => csr(&args),
        Command::Sign(args) => sign(&args),
        Command::Deny(args) => deny::run(&args).map(|()| String::new()),
        Command::Serve(args) => serve::run(&args).map(|()| String::new()),
        Command::Lifetimes(args) => lifetimes::run(&args),
        Command::Renew(args) => renew::run(&args),
        Command::Retry(args) => retry::run(&args).map(|()| String::new()),
    }
}

fn init(args: &InitArgs) -> Result<String, CliError> {
    let cluster: Cluster = args.cluster.parse().map_err(usage)?;
    let authority = Authority::create_with(cluster, &validity(args.days)?, args.key.into())
        .map_err(authority_error)?;
    let [cert, key] = authority.save(&args.dir).map_err(failed)?;
    let lifetimes = lifetimes::init(&args.dir)?;
    authority_dir::warn_of_second(&args.dir);
    let dir = shell_word(&args.dir);
    Ok(format!(
        "wrote {cert} (authority of {cluster}, valid until {until})\n\
         wrote {key} (its private key)\n\
         {lifetimes}\n\
         next: {program} certs bundle proxy proxy-1 --dir {dir} --output proxy-1.join\n\
         Every node gets a copy of {AUTHORITY_CERT_FILE}; no node gets {AUTHORITY_KEY_FILE}: its holder controls the \
         cluster. Keep it offline, with a backup.\n",
        cert = cert.display(),
        key = key.display(),
        cluster = authority.cluster(),
        program = program::name(),
        until = format_utc(authority.not_after()),
    ))
}

fn issue(args: IssueArgs) -> Result<String, CliError> {
    let name = node_name(&args.name)?;
    let (found, issued) = args
        .leaf
        .issue(args.kind.into(), name, args.dir.as_deref())?;
    let [cert, key] = issued.save(&found.output_dir).map_err(failed)?;
    let (cert, key, ca) = (
        cert.display(),
        key.display(),
        found.dir.join(AUTHORITY_CERT_FILE),
    );
    Ok(format!(
        "wrote {cert} ({}, valid until {})\n\
         wrote {key} (its private key)\n\
         next: move {cert} and {key} to the {} {}, with a copy of {}; {}. \
         {AUTHORITY_KEY_FILE} stays here.\n",
        issued.identity,
        format_utc(issued.validity.not_after()),
        host_label(issued.identity.kind),
        issued.identity.name,
        ca.display(),
        match issued.identity.kind {
            Kind::Proxy | Kind::Agent =>
                "[tls] in its config names them as cert, key and ca".to_owned(),
            Kind::User => format!(
                "commands use them with --identity {}.pem, or MESH_IDENTITY",
                issued.identity.name
            ),
        },
    ))
}

fn csr(args: &CsrArgs) -> Result<String, CliError> {
    let identity = Identity {
        cluster: args.cluster.parse().map_err(usage)?,
        kind: args.kind.into(),
        name: node_name(&args.name)?,
    };
    let csr = Csr::generate(identity, &args.names.dns, &args.names.ips, args.key.into())
        .map_err(csr_error)?;
    let [key, request] = csr.save(&args.dir).map_err(failed)?;
    let (key, request) = (key.display(), request.display());
    Ok(format!(
        "wrote {key} (private key: it stays here)\n\
         wrote {request} (requests the identity {})\n\
         next: send {request} to the owner of {AUTHORITY_KEY_FILE}, who signs it with {} certs sign and sends back \
         {}.pem and {AUTHORITY_CERT_FILE}; put both next to the key\n",
        csr.identity(),
        program::bare_name(),
        csr.identity().name,
    ))
}

fn sign(args: &SignArgs) -> Result<String, CliError> {
    let mut terms = args.groups.add_to(args.lifetime.terms()?)?;
    let found = authority_dir::load_to_issue(args.dir.as_deref())?;
    let request = certs::read_pem(&args.file).map_err(failed)?;
    let invalid = |error: AuthorityError| failed(format!("{}: {error}", args.file.display()));
    let requested = Csr::identity_in(&request).map_err(|error| invalid(error.into()))?;
    let validity = args
        .lifetime
        .validity(requested.kind, &found.dir, &mut terms)?;
    // The operator has chosen the file, and the output names its identity.
    let signed = found
        .authority
        .sign_with(&requested, &request, &validity, &terms)
        .map_err(invalid)?;
    reject_authority_name(&signed.identity.name)?;
    args.groups.check_holder(Some(signed.identity.kind))?;
    warn_of_reserved_name(&signed.identity);
    let cert = signed.save(&found.output_dir).map_err(failed)?;
    let mut names = signed.dns.clone();
    names.extend(signed.ips.iter().map(ToString::to_string));
    let names = if names.is_empty() {
        String::new()
    } else {
        format!(", also {}", names.join(", "))
    };
    Ok(format!(
        "wrote {cert} ({}{names}, valid until {})\n\
         next: send {cert} and {} back to the sender of the request, who puts them next to {}.key\n",
        signed.identity,
        format_utc(signed.validity.not_after()),
        found.dir.join(AUTHORITY_CERT_FILE).display(),
        signed.identity.name,
        cert = cert.display(),
    ))
}

fn host_label(kind: Kind) -> &'static str {
    match kind {
        Kind::Proxy => "host of proxy",
        Kind::Agent => "host of agent",
        Kind::User => "machine of user",
    }
}

fn node_name(name: &str) -> Result<NodeName, CliError> {
    let name: NodeName = name.parse().map_err(|error| {
        let hyphenated = name.replace(['.', '_', ' '], "-").to_ascii_lowercase();
        match hyphenated.parse::<NodeName>() {
            Ok(valid) => usage(format!("{error}; write {valid}")),
            Err(_) => usage(error),
        }
    })?;
    reject_authority_name(&name)?;
    Ok(name)
}

/// `ca.pem` and `ca.key` are reserved for the authority in every directory.
pub(crate) fn reject_authority_name(name: &NodeName) -> Result<(), CliError> {
    if name.as_str() == "ca" {
        return Err(CliError::Usage(format!(
            "name \"ca\" cannot be used: its files would be {AUTHORITY_CERT_FILE} and {AUTHORITY_KEY_FILE}, which are \
             the authority's"
        )));
    }
    Ok(())
}

fn validity(days: u32) -> Result<Validity, CliError> {
    if !(1..=DAYS_MAX).contains(&days) {
        return Err(CliError::Usage(format!(
            "--days {days}: must be between 1 and {DAYS_MAX}"
        )));
    }
    Validity::days(days).map_err(failed)
}

fn now_secs() -> Result<i64, CliError> {
    certs::system_time()
        .current_time()
        .and_then(|now| i64::try_from(now.as_secs()).ok())
        .ok_or_else(|| {
            CliError::Failed("this host's clock is before 1970: set it first".to_owned())
        })
}

fn authority_error(error: AuthorityError) -> CliError {
    if matches!(error, AuthorityError::AltName(_)) {
        usage(error)
    } else {
        failed(error)
    }
}

fn csr_error(error: CsrError) -> CliError {
    if matches!(error, CsrError::AltName(_)) {
        usage(error)
    } else {
        failed(error)
    }
}

#[cfg(test)]
mod tests;
