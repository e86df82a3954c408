//! `mesh certs lifetimes`: shows or writes `lifetimes.toml` beside the CA.

use std::path::{Path, PathBuf};

use certs::{DAYS_MAX, LEAF_DAYS};
use clap::Args;
use clap::builder::RangedI64ValueParser;
use mesh_config::Lifetimes;
use mesh_config::setup_layout::may_exist;
use mesh_files::atomic::{self, Durability, FileAccess};
use mesh_os::fs::USES_ACCESS_LISTS;

use super::{authority_dir, serve};
use crate::terminal::error::{CliError, failed, usage};
use crate::terminal::program::PROGRAM;

#[derive(Debug, Args)]
pub(super) struct LifetimesArgs {
    /// The directory of ca.pem and ca.key. Without a CA in the default, that in /var/lib/mesh-signer is used. [default: certs]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// The lifetime for agents, the signer and enrolment files. With 400, an agent can be switched off for a year.
    #[arg(long, value_name = "DAYS", value_parser = days())]
    agent_days: Option<u32>,
    /// The lifetime for users, except those with single sign-on.
    #[arg(long, value_name = "DAYS", value_parser = days())]
    user_days: Option<u32>,
    /// The lifetime for proxies.
    #[arg(long, value_name = "DAYS", value_parser = days())]
    proxy_days: Option<u32>,
}

fn days() -> RangedI64ValueParser<u32> {
    RangedI64ValueParser::new().range(1..=i64::from(DAYS_MAX))
}

/// Returns the output.
pub(super) fn run(args: &LifetimesArgs) -> Result<String, CliError> {
    let dir = authority_dir::load(args.dir.as_deref())?.dir;
    let (path, current) = (Lifetimes::path(&dir), Lifetimes::read(&dir).map_err(usage)?);
    let shown = path.display();
    if [args.agent_days, args.user_days, args.proxy_days] == [None; 3] {
        return Ok(match current {
            Some(lifetimes) => format!("{shown}: {lifetimes}\n"),
            None => format!(
                "{shown} does not exist, so certificates are issued for {LEAF_DAYS} days and renewed for {}\n\
                 next: to let agents be switched off for a year, add --agent-days {}\n",
                serve::DEFAULT_DAYS,
                Lifetimes::OF_NEW_CLUSTER.agent
            ),
        });
    }
    let current = current.unwrap_or_default();
    let new = Lifetimes {
        agent: args.agent_days.unwrap_or(current.agent),
        user: args.user_days.unwrap_or(current.user),
        proxy: args.proxy_days.unwrap_or(current.proxy),
    };
    write(&path, new).map_err(|error| failed(format!("cannot write {shown}: {error}")))?;
    Ok(format!(
        "wrote {shown}: {new}\n\
         A signer with this directory uses it at once, unless it runs with --days. Each certificate gets the lifetime at \
         its next renewal, but a longer one keeps its length.\n"
    ))
}

/// Writes the lifetimes of a new cluster beside its CA, unless the operator has put some there. Returns a line of output.
pub(super) fn init(dir: &Path) -> Result<String, CliError> {
    let path = Lifetimes::path(dir);
    let shown = path.display();
    if may_exist(&path) {
        return Ok(format!("kept {shown}"));
    }
    let lifetimes = Lifetimes::OF_NEW_CLUSTER;
    write(&path, lifetimes).map_err(|error| {
        failed(format!(
            "wrote the CA, but cannot write {shown}: {error}; create it with `{PROGRAM} certs lifetimes` and the option --agent-days {}",
            lifetimes.agent
        ))
    })?;
    Ok(format!("wrote {shown} ({lifetimes})"))
}

fn write(path: &Path, lifetimes: Lifetimes) -> std::io::Result<()> {
    // Root writes it, and the signer's account reads it. Without modes, it gets the access of the CA's key.
    let access = if USES_ACCESS_LISTS {
        FileAccess::Private
    } else {
        FileAccess::Mode(0o644)
    };
    atomic::write(
        path,
        lifetimes.to_text().as_bytes(),
        access,
        Durability::Full,
    )
}
