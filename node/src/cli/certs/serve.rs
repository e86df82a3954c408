//! `mesh certs serve`: runs the signer.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use certs::Authority;
use clap::Args;
use mesh_core::config::{NO_TARGETS_WARNING, Resolved, Role};

use super::{authority_error, validity};
use crate::cli::CliError;
use crate::cli::config::SourceArgs;
use crate::cli::print::print;
use crate::cli::run::run_node;

#[derive(Debug, Args)]
pub(super) struct ServeArgs {
    /// The directory of ca.pem and ca.key.
    #[arg(long, default_value = "certs")]
    dir: PathBuf,
    /// The validity of renewed certificates, in days; it never exceeds that of the authority.
    #[arg(long, default_value_t = 30)]
    days: u32,
    /// How long after its expiry an agent can still renew, as in 90d. It applies to the certificates that are issued
    /// from now on.
    #[arg(long, value_name = "DURATION", value_parser = grace)]
    grace: Option<Duration>,
    /// A file of identities and certificates that are not renewed. The same as the key tls.deny.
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
    validity(args.days)?;
    let mut sources = args.source.sources();
    if sources.role.replace(Role::Agent) == Some(Role::Proxy) {
        return Err(CliError::Usage(
            "--role proxy: the signer is an agent; remove the flag".into(),
        ));
    }
    sources.set.extend(
        args.deny
            .iter()
            .map(|path| ("tls.deny".into(), path.display().to_string())),
    );
    let authority = Arc::new(Authority::load(&args.dir).map_err(authority_error)?);
    let (cluster, days) = (authority.cluster(), args.days);
    let prepare = |loaded: &mut Resolved| {
        let common = loaded.settings.0.common();
        if common.cluster != *cluster {
            return Err(CliError::Usage(format!(
                "--dir {}: this is the authority of {cluster}, but the signer belongs to {}: use the files of one cluster",
                args.dir.display(),
                common.cluster
            )));
        }
        // A signer needs no targets.
        loaded
            .warnings
            .retain(|warning| !warning.contains(NO_TARGETS_WARNING));
        let (name, renewal) = (&common.name, loaded.settings.renewal());
        if let Some(other) = renewal.signer.as_ref().filter(|signer| *signer != name) {
            loaded.warnings.push(format!(
                "this signer is the agent {name}, but tls.renew names {other}: set tls.renew = \"{name}\" here and on every node"
            ));
        }
        loaded.settings.serve_renewals(authority.clone(), days);
        loaded
            .settings
            .set_renewal_grace(args.grace.unwrap_or_default());
        Ok(())
    };
    run_node(sources, prepare, || {
        // The signer works without standard output.
        let _ = print(&format!(
            "ready: renews certificates of {cluster} for {days} days each\n"
        ));
    })
}
