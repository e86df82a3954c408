//! Decides which variables of a workload a command gets.

use std::collections::BTreeMap;

use mesh_api::workload::{Workload, is_variable_name, is_variable_value};
use serde::{Deserialize, Serialize};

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
    "MESH_PROXY_ORDER",
    "MESH_IDENTITY",
    "MESH_SESSION*",
    "MESH_WORKLOAD",
    // Shells delete history according to these.
    "HISTCONTROL",
    "HISTFILESIZE",
    "HISTORY_IGNORE",
    "HISTSIZE",
    "SAVEHIST",
];

/// Variables that locate a toolchain or its caches. The workload's values are paths of another host.
const TOOLCHAIN: &[&str] = &[
    "JAVA_HOME",
    "JDK_HOME",
    "JRE_HOME",
    "GRAALVM_HOME",
    "CLASSPATH",
    "M2_HOME",
    "MAVEN_HOME",
    "MAVEN_CONFIG",
    "MAVEN_USER_HOME",
    "GRADLE_HOME",
    "GRADLE_USER_HOME",
    "ANT_HOME",
    "SBT_HOME",
    "SCALA_HOME",
    "KOTLIN_HOME",
    "GROOVY_HOME",
    "CATALINA_HOME",
    "CATALINA_BASE",
    "JETTY_HOME",
    "JETTY_BASE",
    "ANDROID_HOME",
    "ANDROID_SDK_ROOT",
    "GOROOT",
    "GOPATH",
    "GOBIN",
    "GOCACHE",
    "GOMODCACHE",
    "GOENV",
    "GOTMPDIR",
    "CARGO_HOME",
    "CARGO_TARGET_DIR",
    "RUSTUP_HOME",
    "VIRTUAL_ENV",
    "PYENV_ROOT",
    "PYTHONUSERBASE",
    "PYTHONPYCACHEPREFIX",
    "CONDA_PREFIX",
    "CONDA_DIR",
    "PIP_CACHE_DIR",
    "PIPX_HOME",
    "POETRY_HOME",
    "POETRY_CACHE_DIR",
    "POETRY_VIRTUALENVS_PATH",
    "UV_CACHE_DIR",
    "UV_PROJECT_ENVIRONMENT",
    "UV_PYTHON_INSTALL_DIR",
    "GEM_HOME",
    "GEM_PATH",
    "BUNDLE_PATH",
    "BUNDLE_BIN",
    "BUNDLE_APP_CONFIG",
    "BUNDLE_GEMFILE",
    "RBENV_ROOT",
    "NVM_DIR",
    "NPM_CONFIG_PREFIX",
    "NPM_CONFIG_CACHE",
    "npm_config_prefix",
    "npm_config_cache",
    "YARN_CACHE_FOLDER",
    "PNPM_HOME",
    "COREPACK_HOME",
    "VOLTA_HOME",
    "BUN_INSTALL",
    "BUN_INSTALL_BIN",
    "DENO_DIR",
    "DENO_INSTALL_ROOT",
    "DOTNET_ROOT*",
    "DOTNET_CLI_HOME",
    "NUGET_PACKAGES",
    "PHP_INI_DIR",
    "PHP_INI_SCAN_DIR",
    "PHPRC",
    "COMPOSER_HOME",
    "COMPOSER_CACHE_DIR",
    "MIX_HOME",
    "HEX_HOME",
    "ERL_LIBS",
    "R_HOME",
    "PUB_CACHE",
    "FLUTTER_ROOT",
    "CUDA_HOME",
    "PKG_CONFIG_PATH",
    "SDKMAN_DIR",
    "ASDF_DIR",
    "ASDF_DATA_DIR",
];

/// Variables that make programs load or run code.
const RUN_CODE: &[&str] = &[
    "LD_*",
    "DYLD_*",
    "GCONV_PATH",
    "BASH_ENV",
    "BASH_LOADABLES_PATH",
    "BASHOPTS",
    "SHELLOPTS",
    "FPATH",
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

/// Settings with which a shell loads or runs code.
const SHELL_SETTINGS: &[&str] = &[
    "BASH_ALIASES",
    "BASH_CMDS",
    "FCEDIT",
    "HISTFILE",
    "INPUTRC",
    "MODULE_PATH",
    "NULLCMD",
    "READNULLCMD",
    "STTY",
    "fpath",
    "module_path",
    "path",
    "chpwd_functions",
    "periodic_functions",
    "precmd_functions",
    "preexec_functions",
    "zshaddhistory_functions",
    "zshexit_functions",
];

/// Variables whose value bash, zsh or ksh evaluates as arithmetic. That runs the commands in an index, also in that of
/// another variable which the value names.
const ARITHMETIC: &[&str] = &[
    "BASHPID",
    "BAUD",
    "COLUMNS",
    "DIRSTACKSIZE",
    "EGID",
    "ERRNO",
    "EUID",
    "FUNCNEST",
    "GID",
    "HISTCMD",
    "JOBMAX",
    "KEYTIMEOUT",
    "KSHEGID",
    "KSHGID",
    "KSHUID",
    "LINENO",
    "LINES",
    "LISTMAX",
    "LOGCHECK",
    "MAILCHECK",
    "MENUSCROLL",
    "OPTIND",
    "PERIOD",
    "PGRP",
    "PPID",
    "RANDOM",
    "REPORTMEMORY",
    "REPORTTIME",
    "SECONDS",
    "SHLVL",
    "SRANDOM",
    "TMOUT",
    "TRY_BLOCK_*",
    "UID",
    "ZLE_RPROMPT_INDENT",
];

/// Variables in whose value an interactive shell substitutes commands.
const EXPANDED: &[&str] = &[
    "MAILPATH",
    "PROMPT",
    "PROMPT2",
    "PROMPT3",
    "PROMPT4",
    "PROMPT_EOL_MARK",
    "PS3",
    "RPROMPT",
    "RPROMPT2",
    "RPS1",
    "RPS2",
    "SPROMPT",
    "mailpath",
    "prompt",
];

/// The developer's exceptions from the rules.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct VariableFilter {
    /// Variables that keep the developer's value.
    pub keep: Vec<String>,
    /// Variables that are set although they run code, locate a toolchain, or spoil a file for some of its readers.
    pub accept: Vec<String>,
    /// Whether the variables reach a shell that evaluates its own settings. An export derives it from its format.
    #[serde(skip)]
    pub is_for_shell: bool,
}

/// The variables to set.
#[derive(Default)]
pub struct Environment {
    pub variables: BTreeMap<String, String>,
    /// The variables that are not set, each with the reason.
    pub withheld: BTreeMap<String, String>,
    /// The variables that are set, but not exactly for all readers of a format; each with those readers.
    pub inexact: BTreeMap<String, String>,
}

impl VariableFilter {
    pub fn apply(&self, workload: &Workload) -> Environment {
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
            } else if self.runs_code(&name, &value) && !self.accept.contains(&name) {
                let reason = format!("makes programs run code: --accept {name}");
                environment.withheld.insert(name, reason);
            } else if is_listed(TOOLCHAIN, &name) && !self.accept.contains(&name) {
                let reason = format!("is a path of the workload's host: --accept {name}");
                environment.withheld.insert(name, reason);
            } else {
                environment.variables.insert(name, value);
            }
        }
        environment
    }

    fn runs_code(&self, name: &str, value: &str) -> bool {
        is_listed(RUN_CODE, name)
            // Shells expand ENV and run that file, but `ENV=production` is common.
            || (name == "ENV" && value.contains(['/', '$', '`']))
            || (self.is_for_shell && runs_code_in_shell(name, value))
    }
}

fn runs_code_in_shell(name: &str, value: &str) -> bool {
    is_listed(SHELL_SETTINGS, name)
        || (is_listed(ARITHMETIC, name) && !value.bytes().all(|byte| byte.is_ascii_digit()))
        || (is_listed(EXPANDED, name) && value.contains(['$', '`']))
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
            accept: vec!["GIT_SHA".into(), "GOPATH".into(), "PATH".into()],
            is_for_shell: true,
        };
        let (set, kept, withheld) = ((1, 0), (0, 0), (0, 1));
        for (name, value, expected) in [
            ("LDAP_URL", "x", set),
            ("log.level", "x", set),
            ("ENV", "production", set),
            ("GIT_SHA", "x", set),
            ("PERIOD", "60", set),
            ("PROMPT", "Be brief.", set),
            ("PERIOD", "OTHER", withheld),
            ("PROMPT", "`id`", withheld),
            ("USER_ID", "usr_42", set),
            ("HISTFILESIZE", "0", kept),
            ("HISTSIZE", "0", kept),
            ("SAVEHIST", "0", kept),
            ("PORT", "x", kept),
            ("PATH", "x", kept),
            ("LC_ALL", "x", kept),
            ("MESH_SESSION", "x", kept),
            ("GOPATH", "/go", set),
            ("JAVA_OPTS", "-Xmx1g", set),
            ("JAVA_HOME", "/opt/java", withheld),
            ("DOTNET_ROOT_X64", "/opt/dotnet", withheld),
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
