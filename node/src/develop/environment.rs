//! Decides which variables of a workload a command gets.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::workload::{Workload, is_variable_name, is_variable_value};

/// Variables that describe the developer's machine. A star matches any end of a name.
const LOCAL: &[&str] = &[
    "HOME",
    "PATH",
    "SHELL",
    "USER",
    "LOGNAME",
    "PWD",
    "TMPDIR",
    "TERM",
    "LANG",
    "LC_*",
    "SSH_*",
    "XDG_*",
    "MESH_PROXY",
    "MESH_IDENTITY",
    "MESH_SESSION*",
    "MESH_WORKLOAD",
];

/// Variables that make programs load or run code.
const RUN_CODE: &[&str] = &[
    "LD_*",
    "DYLD_*",
    "GCONV_PATH",
    "BASH_ENV",
    "PROMPT_COMMAND",
    "PS0",
    "PS1",
    "PS2",
    "PS4",
    "ZDOTDIR",
    "PYTHONSTARTUP",
    "PYTHONPATH",
    "PYTHONHOME",
    "NODE_OPTIONS",
    "NODE_PATH",
    "PERL5OPT",
    "PERL5LIB",
    "RUBYOPT",
    "RUBYLIB",
    "JAVA_TOOL_OPTIONS",
    "JDK_JAVA_OPTIONS",
    "_JAVA_OPTIONS",
    "GIT_*",
];

/// The developer's exceptions from the rules.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct VariableFilter {
    /// Variables that keep the developer's value.
    pub(crate) keep: Vec<String>,
    /// Variables that are set although they run code.
    pub(crate) accept: Vec<String>,
}

/// The variables to set.
#[derive(Default)]
pub(crate) struct Environment {
    pub(crate) variables: BTreeMap<String, String>,
    /// The variables that are not set, each with the reason.
    pub(crate) withheld: BTreeMap<String, String>,
}

impl VariableFilter {
    pub(crate) fn apply(&self, workload: &Workload) -> Environment {
        let mut environment = Environment {
            withheld: workload.withheld.clone(),
            ..Environment::default()
        };
        for (name, value) in workload.variables.clone() {
            if is_listed(LOCAL, &name) || self.keep.contains(&name) {
                continue;
            }
            if !is_variable_name(&name) || !is_variable_value(&value) {
                environment
                    .withheld
                    .insert(name, "is not a valid variable".into());
            } else if runs_code(&name, &value) && !self.accept.contains(&name) {
                let reason = format!("makes programs run code: --accept {name}");
                environment.withheld.insert(name, reason);
            } else {
                environment.variables.insert(name, value);
            }
        }
        environment
    }
}

fn runs_code(name: &str, value: &str) -> bool {
    // Shells expand ENV and run that file, but `ENV=production` is common.
    is_listed(RUN_CODE, name) || (name == "ENV" && value.contains(['/', '$', '`']))
}

fn is_listed(patterns: &[&str], name: &str) -> bool {
    patterns
        .iter()
        .any(|pattern| match pattern.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == *pattern,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_set_kept_or_withheld() {
        let filter = VariableFilter {
            keep: vec!["PORT".into()],
            accept: vec!["GIT_SHA".into(), "PATH".into()],
        };
        let (set, kept, withheld) = ((1, 0), (0, 0), (0, 1));
        for (name, value, expected) in [
            ("LDAP_URL", "x", set),
            ("log.level", "x", set),
            ("ENV", "production", set),
            ("GIT_SHA", "x", set),
            ("PORT", "x", kept),
            ("PATH", "x", kept),
            ("LC_ALL", "x", kept),
            ("MESH_SESSION", "x", kept),
            ("ENV", "/x", withheld),
            ("ENV", "$(id)", withheld),
            ("LD_AUDIT", "x", withheld),
            ("GIT_SSH", "x", withheld),
            ("BASH_FUNC_ls%%", "x", withheld),
            ("A=B", "x", withheld),
            ("A", "\0", withheld),
        ] {
            let workload = Workload {
                variables: [(name.into(), value.into())].into(),
                ..Workload::default()
            };
            let found = filter.apply(&workload);
            assert_eq!(
                (found.variables.len(), found.withheld.len()),
                expected,
                "{name}={value}"
            );
        }
    }
}
