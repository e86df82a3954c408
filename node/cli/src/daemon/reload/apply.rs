//! Applies a config that has been read, and logs the result.

use std::collections::BTreeSet;

use mesh_app::{ReloadError, ReloadHandle};
use mesh_config::{ReloadTrigger, Reloaded};
use mesh_io::message::list_first;
use mesh_os::signals::HOW_TO_RELOAD;

use super::{Reason, Reloader, Retry, RunningConfig, Update, text};
use crate::log_target;

/// The most keys that the log names for one reload. A certificate that all ingresses share changes thousands.
const LOGGED_KEYS_MAX: usize = 100;

impl Reloader {
    /// Applies the changes that need no restart. After an error, only removed tokens and authorities apply.
    pub(crate) fn reload(
        &mut self,
        node: &ReloadHandle,
        update: Update,
        reason: Reason,
        is_leaving: bool,
    ) {
        let Update {
            loaded,
            auth_files,
            is_complete,
        } = update;
        let running = loaded.as_ref().ok().map(RunningConfig::of);
        let warnings = match &loaded {
            Ok(loaded) => loaded.warnings.iter().map(ToString::to_string).collect(),
            Err(_) => BTreeSet::new(),
        };
        let text = loaded.as_ref().map(text).unwrap_or_default();
        let result = match loaded {
            Ok(loaded) => node.apply(loaded.settings),
            Err(errors) => Err(node.reject(errors)),
        };
        match result {
            Ok(reloaded) => {
                node.config_text.replace(match &reloaded.needs_restart[..] {
                    [] => text,
                    keys => format!("# not before a restart: {}\n{text}", keys.join(", ")),
                });
                for warning in warnings.difference(&self.warnings) {
                    tracing::warn!(target: log_target::RELOAD, "{warning}");
                }
                self.warnings = warnings;
                if let Some(running) = running {
                    self.running = running;
                }
                let had_failed = self.retry.take().is_some();
                log_reload(&reloaded, reason, had_failed, is_leaving);
            }
            Err(error) => self.failed(&error, reason),
        }
        if let Err(error) = node.limit_auth(&auth_files) {
            tracing::error!(target: log_target::RELOAD, %error, "cannot apply the removals from tokens_file and client_ca; restart the node");
        }
        self.update_change_check(node, is_complete);
    }

    pub(super) fn failed(&mut self, error: &ReloadError, reason: Reason) {
        let concerns_deny_list = error.rejection().concerns_deny_list();
        let error = error.to_string().replace('\n', "; ");
        let before = self.retry.take();
        let is_known = before.as_ref().is_some_and(|before| before.error == error);
        if reason == Reason::Hangup || !is_known {
            let next = match self.running.trigger {
                ReloadTrigger::Change => "it will be tried again".to_owned(),
                ReloadTrigger::Signal => format!("correct it and {HOW_TO_RELOAD}"),
            };
            tracing::error!(
                target: log_target::RELOAD,
                %error,
                "the config was not reloaded, and nothing has changed; only denials and removals from tokens_file and client_ca apply; {next}"
            );
            if concerns_deny_list {
                tracing::error!(
                    target: log_target::RELOAD,
                    "tls.deny could not be read: the previous list stays in force, and only valid new lines are added to it"
                );
            }
        }
        let attempts = match before {
            Some(before) if reason == Reason::Retry => before.attempts.saturating_add(1),
            Some(_) | None => 0,
        };
        self.retry = Some(Retry::after(attempts, error));
    }
}

/// Logs the changes, and those that need a restart.
fn log_reload(reloaded: &Reloaded, reason: Reason, had_failed: bool, is_leaving: bool) {
    let Reloaded {
        changed,
        needs_restart,
    } = reloaded;
    let mut parts = Vec::new();
    if !changed.is_empty() {
        parts.push(format!("changed: {}", list_first(changed, LOGGED_KEYS_MAX)));
    }
    if !needs_restart.is_empty() {
        parts.push(format!(
            "needs a restart: {}",
            list_first(needs_restart, LOGGED_KEYS_MAX)
        ));
    }
    if parts.is_empty() {
        if reason != Reason::Hangup && !had_failed {
            // A file was written with the same contents.
            tracing::debug!(target: log_target::RELOAD, "reloaded the config: nothing has changed");
            return;
        }
        parts.push("nothing has changed".to_owned());
    }
    let phase = if is_leaving { " while leaving" } else { "" };
    tracing::info!(target: log_target::RELOAD, "reloaded the config{phase}: {}", parts.join("; "));
}
