//! `mesh certs serve`: runs the signer.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use certs::{Authority, Credentials};
use clap::Args;
use mesh_config::{Lifetimes, Resolved, Role, Warning, WarningKind, is_same_place};

use super::authority_dir::{self, FoundAuthority};
use super::{trust, validity};
use crate::daemon::run::run_node;
use crate::process::sources::SourceArgs;
use crate::terminal::error::{CliError, usage};
use crate::terminal::print::print;

/// The config that `mesh setup sso` writes beside the CA key. The signer finds it there, so its unit needs no change.
pub(crate) const SSO_FILE: &str = "sso.toml";

/// The validity of renewed certificates without `--days` and `lifetimes.toml`.
pub(super) const DEFAULT_DAYS: u32 = 30;

#[derive(Debug, Args)]
pub(super) struct ServeArgs {
    /// The directory of ca.pem and ca.key. If it has the file sso.toml, that is the default of --config.
    /// Without a CA in the default, that in /var/lib/mesh-signer is used. [default: certs]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// The validity of renewed certificates, in days; it never exceeds that of the authority. A lifetimes.toml
    /// beside the CA replaces the default for each kind. [default: 30]
    #[arg(long)]
    days: Option<u32>,
    /// How long after its expiry an agent can still renew, as in 90d. It applies to the certificates that are issued
    /// from now on.
    #[arg(long, value_name = "DURATION", value_parser = grace)]
    grace: Option<Duration>,
    /// A file of identities and certificates that are not renewed, in addition to the cluster's deny list. The same as
    /// the key tls.deny.
    #[arg(long, value_name = "FILE")]
    deny: Option<PathBuf>,
    #[command(flatten)]
    source: SourceArgs,
}

fn grace(text: &str) -> Result<Duration, &'static str> {
    const GRACE_MAX: Duration = Duration::from_secs(3650 * 86_400);
    let grace = humantime::parse_duration(text)
        .ok()
        .filter(|grace| *grace <= GRACE_MAX);
    grace.ok_or("write a duration with its unit, as in 90d, and at most 3650d")
}

/// Runs an agent that signs, until a signal ends it.
pub(super) fn run(args: &ServeArgs) -> Result<(), CliError> {
    let days = args.days.unwrap_or(DEFAULT_DAYS);
    validity(days)?;
    let mut sources = args.source.sources();
    if sources.role.replace(Role::Agent) == Some(Role::Proxy) {
        return Err(CliError::Usage(
            "--role proxy: the signer is an agent; remove the flag".into(),
        ));
    }
    let FoundAuthority { authority, dir, .. } = authority_dir::load(args.dir.as_deref())?;
    let sso_file = dir.join(SSO_FILE);
    sources.file.get_or_insert_with(|| sso_file.clone());
    // Deleting it turns logins off, and creating it turns them on.
    sources.optional_file = Some(sso_file.clone());
    sources.set.extend(
        args.deny
            .iter()
            .map(|path| ("tls.deny".into(), path.display().to_string())),
    );
    let authority = Arc::new(authority);
    let cluster = authority.cluster();
    let lifetimes = match args.days {
        Some(_) => None,
        None => Lifetimes::read(&dir).map_err(usage)?,
    };
    let prepare = |loaded: &mut Resolved| {
        let common = loaded.settings.0.common();
        if common.cluster != *cluster {
            return Err(CliError::Usage(format!(
                "--dir {}: this is the authority of {cluster}, but the signer belongs to {}: use the files of one cluster",
                dir.display(),
                common.cluster
            )));
        }
        let warning = check_trust(&authority, &dir, &common.credentials)?;
        loaded.warnings.extend(warning.map(Warning::from));
        if sso_file.exists()
            && !loaded
                .texts
                .keys()
                .any(|read| is_same_place(read, &sso_file))
        {
            let warning = format!(
                "{} is ignored because of --config: name it in the key include of that file",
                sso_file.display()
            );
            loaded.warnings.push(warning.into());
        }
        // A signer needs no targets.
        loaded
            .warnings
            .retain(|warning| warning.kind != WarningKind::NoTargets);
        let (name, renewal) = (&common.name, loaded.settings.renewal());
        if let Some(other) = renewal.signer.as_ref().filter(|signer| *signer != name) {
            let warning = format!(
                "this signer is the agent {name}, but tls.renew names {other}: set tls.renew = \"{name}\" here and on every node"
            );
            loaded.warnings.push(warning.into());
        }
        loaded.settings.serve_renewals(authority.clone(), days);
        if args.days.is_none() {
            loaded.settings.follow_lifetimes(&dir).map_err(usage)?;
        } else if Lifetimes::path(&dir).exists() {
            let warning = format!(
                "{} is ignored because of --days: remove that option",
                Lifetimes::path(&dir).display()
            );
            loaded.warnings.push(warning.into());
        }
        loaded
            .settings
            .set_renewal_grace(args.grace.unwrap_or_default());
        Ok(())
    };
    run_node(sources, prepare, || {
        let length = lifetimes.map_or_else(|| format!("{days} days each"), |it| it.to_string());
        // The signer works without standard output.
        let _ = print(&format!(
            "ready: renews certificates of {cluster} for {length}\n"
        ));
    })
}

/// Compares the authority with the signer's `own` credentials. Trust in only one direction can occur during a rotation,
/// so it returns a warning.
fn check_trust(
    authority: &Authority,
    dir: &Path,
    own: &Credentials,
) -> Result<Option<String>, CliError> {
    let Some(sample) = trust::sample(authority) else {
        return Ok(None);
    };
    let (dir, cluster) = (dir.display(), authority.cluster());
    let is_trusted = sample.with_authorities_of(own).is_ok();
    let trusts_signer = own.with_authorities_of(&sample).is_ok();
    match (is_trusted, trusts_signer) {
        (true, true) => Ok(None),
        (false, false) => Err(CliError::Usage(format!(
            "--dir {dir}: this is another authority of {cluster} than the one that the signer trusts: name the directory that issued the signer's certificate, or reissue that certificate from this one"
        ))),
        (false, true) => Ok(Some(format!(
            "--dir {dir}: the signer does not trust the authority of ca.key, and nodes with the same authorities will reject its certificates: add it to the authorities of every node, or name another directory"
        ))),
        (true, false) => Ok(Some(format!(
            "--dir {dir}: ca.pem lacks the authority of the signer's own certificate, so no certificate of that authority is renewed: reissue them, or name another directory"
        ))),
    }
}
