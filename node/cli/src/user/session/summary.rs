//! The summary of a session. After the first one, a terminal gets only the parts that are new.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api::workload::{CURRENT_VALUES, POD_SETTINGS, Workload, is_variable_name};
use mesh_proto::wire::clean_message;
use mesh_session::control::{SessionInfo, SessionState};
use mesh_session::environment::VariableFilter;
use parking_lot::Mutex;
use serde_json::{Value, json};

/// The most entries of a list in a summary.
pub(super) const LISTED_MAX: usize = 20;

/// The summaries for one terminal.
#[derive(Default)]
pub(super) struct Summaries {
    pub(super) filter: VariableFilter,
    last: Mutex<Shown>,
}

#[derive(Default)]
struct Shown {
    /// Without the intercepts, of which a summary has none.
    workload: Workload,
    withheld: BTreeMap<String, String>,
    remarks: Vec<String>,
}

pub(super) struct Summary {
    pub(super) text: String,
    /// It is always complete.
    pub(super) object: Value,
    /// Not set if only the intercepts have changed, which may be those of other users.
    pub(super) is_new: bool,
}

impl Summaries {
    pub(super) fn new(filter: VariableFilter) -> Self {
        Self {
            filter,
            last: Mutex::default(),
        }
    }

    pub(super) fn next(&self, event: &str, state: &SessionState) -> Summary {
        let (info, environment) = (&state.info, self.filter.apply(&state.workload));
        let (variables, mut withheld) = (environment.variables.len(), environment.withheld);
        let object =
            json!({"event": event, "session": info, "variables": variables, "withheld": withheld});
        withheld.extend(info.withheld_files.clone());
        for (name, reason) in info.withheld_volumes.clone() {
            withheld.insert(format!("volume {name}"), reason);
        }
        let now = Shown {
            workload: Workload {
                intercepts: Vec::new(),
                ..state.workload.clone()
            },
            withheld,
            remarks: remarks(info),
        };
        let mut last = self.last.lock();
        let mut added = now.withheld.clone();
        added.retain(|name, _| !last.withheld.contains_key(name));
        let mut lines = vec![headline(info, variables)];
        lines.extend(withheld_lines(&added, &state.workload.withheld_secrets));
        let is_added = |line: &&String| !last.remarks.contains(line);
        lines.extend(now.remarks.iter().filter(is_added).cloned());
        let is_new = lines.len() > 1 || now.workload != last.workload;
        *last = now;
        Summary {
            text: lines.join("\n"),
            object,
            is_new,
        }
    }
}

fn headline(info: &SessionInfo, variables: usize) -> String {
    let services: BTreeSet<_> = info.services.iter().map(|service| &service.name).collect();
    let counts = [
        (services.len(), "service"),
        (variables, "variable"),
        (info.files.len(), "file"),
    ];
    let counts =
        counts.map(|(count, noun)| format!("{count} {noun}{}", if count == 1 { "" } else { "s" }));
    format!("{}/{}: {}", info.agent, info.workload, counts.join(", "))
}

/// Returns the lines for the routes and the warnings.
fn remarks(info: &SessionInfo) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(routing) = &info.routing {
        let list = |entries: &[String]| {
            let more = entries
                .len()
                .checked_sub(LISTED_MAX)
                .filter(|more| *more > 0)
                .map(|more| format!("{more} more"));
            entries
                .iter()
                .take(LISTED_MAX)
                .cloned()
                .chain(more)
                .flat_map(|entry| [", ".to_owned(), entry])
                .collect::<String>()
        };
        lines.push(format!(
            "through {}: services, private addresses{}",
            info.agent,
            list(&routing.remote)
        ));
        lines.push(format!(
            "from this host: public addresses, other names{}",
            list(&routing.local)
        ));
    }
    lines.extend(
        info.warnings
            .iter()
            .map(|warning| format!("warning: {warning}")),
    );
    lines
}

/// Returns a line for the secrets, without which programs usually fail, and one for the rest. Variables come first in each.
/// Warnings about the whole workload follow.
pub(super) fn withheld_lines(
    withheld: &BTreeMap<String, String>,
    secrets: &[String],
) -> Vec<String> {
    let (warnings, mut entries): (Vec<_>, Vec<_>) = withheld
        .iter()
        .partition(|(name, _)| [CURRENT_VALUES, POD_SETTINGS].contains(&name.as_str()));
    entries.sort_by_key(|(name, _)| !is_variable_name(name));
    let secrets: BTreeSet<_> = secrets.iter().collect();
    let (secrets, others): (Vec<_>, Vec<_>) = entries
        .into_iter()
        .partition(|(name, _)| secrets.contains(name));
    let line = |entries: &Vec<(&String, &String)>| {
        // The agent chose these texts, which must not control the terminal.
        let texts = entries
            .iter()
            .map(|(name, reason)| clean_message(&format!("{name} ({reason})")));
        format!("withheld: {}", Vec::from_iter(texts).join(", "))
    };
    let groups = [secrets, others];
    groups
        .iter()
        .filter(|it| !it.is_empty())
        .map(line)
        .chain(
            warnings
                .iter()
                .map(|(_, why)| format!("warning: {}", clean_message(why))),
        )
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_passwords_come_first() {
        let withheld = [
            ("/etc/app", "exists"),
            ("/keys", "needs workload.secrets_for"),
            ("JAVA_HOME", "is a path"),
            ("PASSWORD", "needs the Helm value agent.secretsFor"),
            ("TOKEN", "secrets/web has no key"),
        ];
        let withheld = withheld.map(|(name, why)| (name.to_owned(), why.to_owned()));
        let secrets = ["/keys", "PASSWORD", "TOKEN"].map(String::from);
        assert_eq!(
            withheld_lines(&withheld.into(), &secrets),
            [
                "withheld: PASSWORD (needs the Helm value agent.secretsFor), TOKEN (secrets/web has no key), /keys (needs workload.secrets_for)",
                "withheld: JAVA_HOME (is a path), /etc/app (exists)"
            ]
        );
    }
}
