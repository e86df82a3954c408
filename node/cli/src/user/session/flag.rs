//! `mesh session flag`: prints or replaces the flag of an identity.

use anyhow::Result;
use clap::Args;
use mesh_session::flag;
use mesh_session::undo_journal::lock_starts;
use serde_json::json;

use super::{SessionOptions, manage, target};
use crate::terminal::print::{print, remark, render};
use crate::terminal::program::PROGRAM;

#[derive(Debug, Args)]
pub(super) struct FlagArgs {
    /// Create a new flag. Running sessions keep the previous one until they end.
    #[arg(long)]
    replace: bool,
}

pub(super) async fn run(args: &FlagArgs, options: &SessionOptions) -> Result<()> {
    let credentials = target::identity(options)?.credentials;
    let starting = lock_starts()?;
    let flag = if args.replace {
        flag::replace(&credentials)?
    } else {
        flag::load_or_create(&credentials)?
    };
    drop(starting);
    manage::warn_of_sudo();
    for (_, state) in manage::running().await? {
        if state.info.has_identity(&credentials) && state.info.flag != flag {
            let id = state.info.id;
            remark(&format!(
                "warning: session {id} still uses a previous flag: run `{PROGRAM} session close {id}`, and start it again\n"
            ));
        }
    }
    let object = json!({ "flag": flag });
    Ok(print(&render(&object, options.json, |_: &_| {
        format!("{flag}\n")
    })?)?)
}
