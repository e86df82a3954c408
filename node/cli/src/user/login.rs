//! `mesh login` and `mesh logout`: store a user's identity for all later commands.
//!
//! | file | contents |
//! |---|---|
//! | `sso.rs` | the course of a login by single sign-on, and the logins that it may replace |
//! | `address.rs` | the address of such a login |
//! | `signer.rs` | requests to the signer, and the authority that verifies it |
//! | `site.rs` | the site that carries those requests, and the meaning of its errors |
//! | `browser.rs`, `page.rs` | the login in a browser, and the page with its result |
//! | `device.rs` | the login without a browser |
//! | `ssh_agent.rs` | removes the key of an ended login from ssh-agent |
//! | `trial.rs` | `--test` |

mod address;
mod browser;
mod device;
mod page;
mod signer;
mod site;
mod ssh_agent;
mod sso;
mod trial;

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use certs::sso::AuthorityPin;
use certs::{Credentials, format_utc};
use clap::{ArgGroup, Args};
use mesh_config::TransportSettings;
use mesh_config::join::JoinFile;
use mesh_io::clock::WallClock;
use mesh_proto::name::{Cluster, NodeName};
use mesh_user::{Event, UserClient, UserConfig};
use serde::Serialize;
use tokio::sync::mpsc;

use crate::client::connection::{self, Notice};
use crate::client::identity::{self, Login, Logins, UserIdentity, new_file_remedy};
use crate::process::runtime::block_on;
use crate::process::sources::variables;
use crate::terminal::error::CliError;
use crate::terminal::input::read_input;
use crate::terminal::print::{print, remark, render};
use crate::terminal::program::PROGRAM;
use crate::terminal::table::{Tone, or_dash, toned_table};

/// How long a proxy may take to accept the identity. After that, it is stored unchecked.
const CONNECT_DEADLINE: Duration = Duration::from_secs(5);
const HTTP_PROXY_DEADLINE: Duration = Duration::from_secs(15);

/// The time limit for closing the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// Arguments of `mesh login`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("action"))]
#[command(group = ArgGroup::new("sso").multiple(true).conflicts_with_all(["list", "cluster", "signer"]))]
pub(crate) struct LoginArgs {
    /// The address for single sign-on, HOST[:PORT] or a URL. Or the user's join file, - for standard input, or alice.pem
    /// next to alice.key and ca.pem.
    #[arg(value_name = "ADDRESS|FILE", group = "action")]
    file: Option<PathBuf>,
    /// Trust only the cluster with this CA, as the signer logs it, instead of the address's HTTPS certificate.
    #[arg(long, value_name = "sha256:HEX", group = "sso")]
    ca: Option<AuthorityPin>,
    /// Log in with a code that you enter on another device.
    #[arg(long, group = "sso")]
    device: bool,
    /// For a job: log in with the token of its platform; - for standard input. Needs --ca.
    #[arg(long, value_name = "FILE", group = "sso", requires = "ca", conflicts_with_all = ["device", "no_browser"])]
    token_file: Option<PathBuf>,
    /// Let the provider ask for an account, even if the browser is signed in.
    #[arg(long, group = "sso", conflicts_with_all = ["device", "token_file"])]
    switch_account: bool,
    /// Only print the address that the browser must open.
    #[arg(long, group = "sso")]
    no_browser: bool,
    /// Print the claims that the signer's rules use, and the resulting name and groups; store nothing.
    #[arg(long, group = "sso")]
    test: bool,
    /// A proxy, HOST[:PORT] or a URL, in place of those of the file or the signer; may be repeated.
    #[arg(long, value_name = "ADDR", value_delimiter = ',', conflicts_with_all = ["list", "cluster"])]
    proxy: Vec<String>,
    /// The agent that renews the certificate, if tls.renew of the proxies is not "signer".
    #[arg(long, value_name = "NAME", requires = "file", conflicts_with_all = ["list", "cluster"])]
    signer: Option<NodeName>,
    /// List the logins; a star marks the one that commands use.
    #[arg(long, group = "action")]
    list: bool,
    /// With --list: print JSON, for programs.
    #[arg(long, requires = "list", conflicts_with_all = ["file", "cluster", "sso"])]
    json: bool,
    /// Make commands use the login to this cluster.
    #[arg(long = "use", value_name = "CLUSTER", group = "action")]
    cluster: Option<Cluster>,
}

/// Arguments of `mesh logout`.
#[derive(Debug, Args)]
pub(crate) struct LogoutArgs {
    /// The cluster; by default, the one that commands use.
    cluster: Option<Cluster>,
}

/// A row of `--list`.
#[derive(Serialize)]
struct ListedLogin {
    cluster: String,
    current: bool,
    user: Option<String>,
    until: Option<String>,
    expired: bool,
    proxies: Vec<String>,
    groups: Vec<String>,
    /// The address of a login by single sign-on.
    address: Option<String>,
    /// Why the file cannot be used.
    error: Option<String>,
}

/// The response of the proxies to an identity.
enum Admission {
    Accepted(UserClient),
    Rejected(String),
    Unreachable(String),
}

impl LoginArgs {
    fn has_sso_flag(&self) -> bool {
        self.ca.is_some()
            || self.device
            || self.token_file.is_some()
            || self.no_browser
            || self.switch_account
            || self.test
    }

    /// Whether the argument is an address, and not a file.
    fn names_address(&self, argument: &Path) -> bool {
        let text = argument.to_string_lossy();
        let exists = argument.symlink_metadata().is_ok() && !argument.is_dir();
        // A single word can be either.
        let is_host = self.has_sso_flag() && text.parse::<NodeName>().is_ok();
        is_host || (!exists && self.signer.is_none() && address::resembles_address(&text))
    }
}

pub(crate) fn login(args: &LoginArgs) -> Result<(), CliError> {
    let logins = Logins::of_user();
    match (&args.file, &args.cluster) {
        (Some(path), _) if !args.names_address(path) => {
            if args.has_sso_flag() {
                return Err(CliError::Usage(format!(
                    "{} is a file, but --ca, --device, --token-file, --switch-account, --test and --no-browser are for an address: remove them, or write https://HOST",
                    path.display()
                )));
            }
            block_on(Box::pin(store(path, args, &logins)))
        }
        (None, Some(cluster)) => block_on(async {
            let login = existing(&logins, cluster)?;
            logins.write().await?.select(&login)?;
            warn_of_variables();
            print(&format!("commands now use {cluster}\n"))
        }),
        _ if args.list => print(&render(&list(&logins)?, args.json, |all| list_text(all))?),
        _ => block_on(Box::pin(sso::login(args, &logins))),
    }
}

pub(crate) fn logout(args: &LogoutArgs) -> Result<(), CliError> {
    let logins = Logins::of_user();
    let login = match &args.cluster {
        Some(cluster) => existing(&logins, cluster)?,
        None => logins.current()?.ok_or_else(|| {
            CliError::Usage(format!(
                "no login is selected: name a cluster of `{PROGRAM} login --list`"
            ))
        })?,
    };
    block_on(async {
        ssh_agent::remove_key(&login).await;
        logins.write().await?.remove(&login)
    })?;
    let mut text = format!("logged out of {}\n", login.cluster);
    if matches!(logins.current(), Ok(None)) && !logins.all()?.is_empty() {
        text.push_str(&format!(
            "next: select another login with `{PROGRAM} login --use CLUSTER`\n"
        ));
    }
    print(&text)
}

fn existing(logins: &Logins, cluster: &Cluster) -> Result<Login, CliError> {
    match logins.of(cluster) {
        Some(login) if login.exists() => Ok(login),
        Some(login) => Err(login.missing()),
        None => Err(CliError::Usage(Logins::no_directory())),
    }
}

async fn store(path: &Path, args: &LoginArgs, logins: &Logins) -> Result<(), CliError> {
    let (name, text) = read_input(path)?;
    let (mut file, mut credentials) = identity::import(name, &text).map_err(CliError::Usage)?;
    let cluster = credentials.identity().cluster.clone();
    let previous = logins.of(&cluster).as_ref().and_then(read_valid);
    identity::check_time(name, &credentials).map_err(|error| {
        let note = previous.as_ref().map(|(_, stored)| {
            let until = format_utc(stored.not_after());
            format!("; the login to {cluster} is unchanged, and valid until {until}")
        });
        CliError::Usage(error + &note.unwrap_or_default())
    })?;
    if let Some((_, stored)) = &previous {
        check_same_user(stored, &credentials)?;
    }
    if identity::names_proxies(&args.proxy) {
        file.proxies = identity::proxies(&args.proxy)?;
    }
    if file.proxies.is_empty() {
        let proxies = previous.as_ref().map(|(stored, _)| stored.proxies.clone());
        file.proxies = proxies.ok_or_else(|| {
            CliError::Usage(format!(
                "{} names no proxy: add --proxy HOST[:PORT]",
                name.display()
            ))
        })?;
    }

    let known = previous.as_ref().map(|(_, stored)| stored.chain().to_vec());
    let mut kept = None;
    if let Some((mut newer, stored)) =
        previous.filter(|(_, stored)| supersedes(stored, &credentials))
    {
        newer.proxies.clone_from(&file.proxies);
        let admission = connect(&newer, &stored).await?;
        if !matches!(admission, Admission::Rejected(_)) {
            (file, credentials, kept) = (newer, stored, Some(admission));
        }
    }
    let is_kept = kept.is_some();
    let admission = match kept {
        Some(admission) => admission,
        None => connect(&file, &credentials).await?,
    };
    if let Admission::Rejected(why) = &admission {
        return Err(CliError::Failed(format!(
            "cannot log in with {}: {why}; {remedy}",
            name.display(),
            remedy = new_file_remedy()
        )));
    }
    // The file may be denied, and the stored key may be the only copy.
    if let Admission::Unreachable(why) = &admission
        && known
            .as_deref()
            .is_some_and(|known| known != credentials.chain())
    {
        return Err(CliError::Failed(format!(
            "keeping the login to {cluster}, because no proxy has accepted {}: {why}; try again, or run `{PROGRAM} logout {cluster}` first",
            name.display()
        )));
    }

    if let Some(previous) = logins.of(&cluster) {
        ssh_agent::remove_key(&previous).await;
    }
    let writer = logins.write().await?;
    let login = writer.login(&cluster);
    if read_valid(&login).is_some_and(|(_, stored)| Some(stored.chain()) != known.as_deref()) {
        return Err(CliError::Failed(format!(
            "another process has changed the login to {cluster} meanwhile: run the command again"
        )));
    }
    writer.store(&file, &credentials, args.signer.as_ref(), None, None)?;
    writer.select(&login)?;
    drop(writer);

    if is_kept {
        remark(&format!(
            "note: keeping the stored certificate, which is newer than that of {}\n",
            name.display()
        ));
    }
    report(&login, admission).await
}

/// Renews the stored login if it is due, and prints it.
async fn report(login: &Login, admission: Admission) -> Result<(), CliError> {
    let load = || UserIdentity::load(login.path(), "the login", "login");
    match admission {
        Admission::Accepted(client) => {
            load()?.renew(client.dialer()).finish().await;
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, client.shutdown()).await;
        }
        Admission::Rejected(why) | Admission::Unreachable(why) => remark(&format!(
            "warning: no proxy has confirmed the identity: {why}; if the address is wrong, log in again with --proxy\n"
        )),
    }
    warn_of_variables();
    let credentials = load()?.credentials;
    let mut text = format!(
        "logged in to {} as {}, until {}\n",
        login.cluster,
        credentials.identity().name,
        format_utc(credentials.not_after())
    );
    let groups = groups(&credentials);
    if !groups.is_empty() {
        let _ = writeln!(text, "groups: {}", groups.join(", "));
    }
    let _ = writeln!(text, "stored in {}", login.path().display());
    if login.ssh_key_path().exists() {
        super::ssh_config::note_outdated(login);
        text.push_str(&format!(
            "the login includes an ssh certificate, for `{PROGRAM} ssh ACCOUNT@AGENT`\n"
        ));
    }
    text.push_str(&format!(
        "next: `{PROGRAM} agents`, `{PROGRAM} forward`, or `{PROGRAM} ssh-config --append`\n"
    ));
    print(&text)
}

fn groups(credentials: &Credentials) -> Vec<String> {
    let groups = credentials.terms().groups;
    groups.iter().map(ToString::to_string).collect()
}

/// Returns a login unless it is missing, damaged or expired.
fn read_valid(login: &Login) -> Option<(JoinFile, Credentials)> {
    let now = WallClock::system().unix_time();
    let stored = login.read().ok();
    stored.filter(|(_, stored)| now <= stored.not_after())
}

/// The stored key may be the only copy, so a login of another user or authority does not replace it. A login by
/// single sign-on can be repeated, so only its authority is kept.
fn check_same_user(stored: &Credentials, new: &Credentials) -> Result<(), CliError> {
    let identity = stored.identity();
    let difference = if !identity::is_same_mesh(stored, new) {
        "with another authority".to_owned()
    } else if identity == new.identity() || stored.terms().is_sso {
        return Ok(());
    } else {
        format!("as {}", identity.name)
    };
    Err(CliError::Usage(format!(
        "already logged in to {cluster} {difference}: run `{PROGRAM} logout {cluster}` first, or use the file with --identity",
        cluster = identity.cluster
    )))
}

/// Whether the stored credentials are valid already, are newer than those of a file, and trust all its authorities.
fn supersedes(stored: &Credentials, file: &Credentials) -> bool {
    // The starts come first, because an operator can replace a certificate with a shorter one.
    (stored.not_before(), stored.not_after()) > (file.not_before(), file.not_after())
        && stored.not_before() <= WallClock::system().unix_time()
        && !stored.terms().is_sso
        && file
            .authority_keys()
            .all(|key| stored.authority_keys().any(|own| own == key))
}

async fn connect(file: &JoinFile, credentials: &Credentials) -> Result<Admission, CliError> {
    let config = UserConfig::new(Arc::new(credentials.clone()), file.proxies.clone());
    let (transport, _) = TransportSettings::from_variables(&variables());
    // The refusal of an HTTP proxy is reported only when the attempt over UDP has failed too.
    let deadline = match transport.http_proxy {
        Some(_) => HTTP_PROXY_DEADLINE,
        None => CONNECT_DEADLINE,
    };
    let (sender, mut failed) = mpsc::channel(1);
    let client = connection::start(config, move |notice| match notice {
        Notice::Event(Event::Unreachable { failures, .. }, _) => {
            let texts = failures
                .iter()
                .map(|failure| format!("{}: {}", failure.at, failure.message));
            let _ = sender.try_send(texts.collect::<Vec<_>>().join("; "));
        }
        Notice::Warning(warning) => remark(&format!("warning: {warning}\n")),
        Notice::Event(..)
        | Notice::Replaced { .. }
        | Notice::Paused { .. }
        | Notice::PauseEnded { .. } => {}
    })
    .map_err(|error| CliError::Failed(error.to_string()))?;
    let connected = tokio::select! {
        biased;
        connected = client.connected() => connected,
        Some(why) = failed.recv() => return Ok(Admission::Unreachable(why)),
        () = tokio::time::sleep(deadline) => {
            let proxies = file.proxies.join(", ");
            return Ok(Admission::Unreachable(format!(
                "no connection to {proxies} within {deadline:?}"
            )));
        }
    };
    Ok(match connected {
        Ok(()) => Admission::Accepted(client),
        Err(gave_up) => Admission::Rejected(gave_up.to_string()),
    })
}

fn warn_of_variables() {
    for name in [
        "MESH_IDENTITY",
        "MESH_PROXY",
        "MESH_ADMIN",
        "MESH_TOKEN_FILE",
    ] {
        if std::env::var_os(name).is_some_and(|value| !value.is_empty()) {
            remark(&format!(
                "warning: {name} is set, and takes precedence over the login: unset it\n"
            ));
        }
    }
}

fn list(logins: &Logins) -> Result<Vec<ListedLogin>, CliError> {
    // The list also helps to correct a damaged selection.
    let current = logins.current().ok().flatten().map(|login| login.cluster);
    let now = WallClock::system().unix_time();
    let row = |login: Login| {
        let stored = login.read();
        let credentials = stored.as_ref().ok().map(|(_, credentials)| credentials);
        ListedLogin {
            cluster: login.cluster.to_string(),
            current: current.as_ref() == Some(&login.cluster),
            user: credentials.map(|stored| stored.identity().name.to_string()),
            until: credentials.map(|stored| format_utc(stored.not_after())),
            expired: credentials.is_some_and(|stored| stored.not_after() < now),
            groups: credentials.map(groups).unwrap_or_default(),
            address: login.sso_options().map(|options| options.address),
            error: stored.as_ref().err().map(ToString::to_string),
            proxies: stored.map(|(file, _)| file.proxies).unwrap_or_default(),
        }
    };
    Ok(logins.all()?.into_iter().map(row).collect())
}

fn list_text(logins: &[ListedLogin]) -> String {
    if logins.is_empty() {
        return format!("not logged in: run `{PROGRAM} login ADDRESS` or `{PROGRAM} login FILE`\n");
    }
    let rows = logins.iter().map(|login| {
        let (tone, state) = match (&login.error, login.expired) {
            (Some(_), _) => (Tone::Bad, "damaged"),
            (None, true) => (Tone::Bad, "expired"),
            (None, false) => (Tone::Plain, "valid"),
        };
        let row = [
            if login.current { "*" } else { "" }.to_owned(),
            login.cluster.clone(),
            or_dash(login.user.as_ref()),
            state.to_owned(),
            or_dash(login.until.as_ref()),
            login.proxies.join(","),
        ];
        (tone, row)
    });
    let mut text = toned_table(["", "CLUSTER", "USER", "STATE", "UNTIL", "PROXIES"], rows);
    for login in logins {
        let cluster = &login.cluster;
        if let Some(address) = &login.address {
            let _ = writeln!(text, "{cluster}: single sign-on at {address}");
        }
        if !login.groups.is_empty() {
            let _ = writeln!(text, "{cluster}: groups {}", login.groups.join(", "));
        }
    }
    text
}
