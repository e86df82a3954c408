//! `mesh certs renew`: renews a user's certificate and key.

use std::path::PathBuf;
use std::time::Duration;

use certs::{Renewed, format_utc};
use clap::Args;
use mesh_config::{DEFAULT_SIGNER, ReplacedCertificates};
use mesh_io::clock::WallClock;
use mesh_link::renewal;
use mesh_proto::name::NodeName;
use mesh_user::{Event, LoginEnd, Request, UserConfig};

use crate::client::connection::{self, Notice};
use crate::client::identity::{IdentityFile, Login, Logins, UserIdentity};
use crate::process::runtime::block_on;
use crate::terminal::error::CliError;
use crate::terminal::print::remark;
use crate::terminal::program;

/// The time limit for connecting to a proxy.
const CONNECT_DEADLINE: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub(super) struct RenewArgs {
    /// The user's join file, or alice.pem next to alice.key and ca.pem; by default, that of `mesh login`.
    #[arg(env = "MESH_IDENTITY")]
    file: Option<PathBuf>,
    /// HOST[:PORT] or URL of a proxy; may be repeated.
    #[arg(long, value_name = "ADDR", value_delimiter = ',', env = "MESH_PROXY")]
    proxy: Vec<String>,
    /// The agent that signs: tls.renew of the proxies. That of a login replaces the default. [default: signer]
    #[arg(long, value_name = "NAME")]
    signer: Option<NodeName>,
}

/// Replaces the files and returns the output.
pub(super) fn run(args: &RenewArgs) -> Result<String, CliError> {
    let logins = Logins::of_user();
    let identity = match &args.file {
        Some(path) if IdentityFile::new(path).is_of_node() => {
            return Err(CliError::Usage(format!(
                "{}: this command is for users' certificates, and a running node renews its own join file: to replace it now, use `{} certs bundle`",
                path.display(),
                program::name()
            )));
        }
        Some(path) => UserIdentity::load(path, "certificate", "certs renew")?,
        None => UserIdentity::select(None, &logins, "certs renew")?,
    };
    if let Some(end) = LoginEnd::of(&identity.credentials) {
        return Err(CliError::Usage(format!(
            "a login by single sign-on cannot be renewed: {}",
            end.remedy()
        )));
    }
    let mut config = identity.config(&args.proxy, &logins)?;
    config.wait_max = CONNECT_DEADLINE;
    let (current, files) = (&identity.credentials, identity.file.credential_files());
    let signer = match (&args.signer, Login::at(identity.file.path())) {
        (Some(signer), _) => signer.clone(),
        (None, Some(login)) => login.signer()?,
        (None, None) => DEFAULT_SIGNER.parse().map_err(super::usage)?,
    };
    let file = identity.file.path().display();
    let failed = |why: String| CliError::Failed(format!("cannot renew {file}: {why}"));
    block_on(async {
        let renewed = Box::pin(request(config, &signer))
            .await
            .map_err(|error| failed(error.to_string()))?;
        let mut replaced = ReplacedCertificates::default();
        replaced.insert(current, &renewed.credentials);
        match renewal::save(&files, &renewed, &replaced).await {
            Ok(true) => Ok(format!(
                "renewed {file} until {}\n",
                format_utc(renewed.credentials.not_after())
            )),
            Ok(false) => Err(failed("another process has replaced it meanwhile".into())),
            Err(error) => Err(failed(format!(
                "{error}; check the permissions of its directory"
            ))),
        }
    })
}

async fn request(config: UserConfig, signer: &NodeName) -> anyhow::Result<Renewed> {
    let current = config.credentials.clone();
    let client = connection::start(config, |notice| match notice {
        Notice::Event(Event::Unreachable { failures, .. }, _) => {
            for failure in failures {
                remark(&format!("warning: {}: {}\n", failure.at, failure.message));
            }
        }
        Notice::Warning(warning) => remark(&format!("warning: {warning}\n")),
        Notice::Event(..)
        | Notice::Replaced { .. }
        | Notice::Paused { .. }
        | Notice::PauseEnded { .. } => {}
    })?;
    let request = Request {
        agent: signer.clone().into(),
        target: renewal::target(),
    };
    let result = match client.dialer().dial(&request, None).await {
        Ok(stream) => renewal::renew(stream, &current, &WallClock::system())
            .await
            .map_err(anyhow::Error::from),
        Err(error) => Err(error.into()),
    };
    client.shutdown().await;
    result
}
