//! The commands that narrow the grants with which users can bypass the login of a site.

use std::path::Path;

use mesh_config::{Place, Resolved, Warning, WarningKind};
use mesh_io::message::shell_word;
use mesh_proto::grant::TargetPattern;
use serde::Deserialize;

use crate::install::setup::host::Host;
use crate::install::setup::node::{configs, grant};
use crate::install::setup::plan::{Plan, read};
use crate::install::setup::{checksum, sources};
use crate::terminal::program;

/// The two targets that `mesh ssh` tries.
const SSH_TARGETS: [&str; 2] = ["127.0.0.1:22", "service:ssh"];

/// A file that `mesh setup user` may replace.
#[derive(Deserialize)]
struct GrantFile {
    grant: [WrittenGrant; 1],
}

#[derive(Deserialize)]
struct WrittenGrant {
    who: [String; 1],
    agents: Vec<String>,
    targets: Option<Vec<String>>,
}

/// Returns a step for each such grant that setup has written, and that no one has edited since. `plan` has the site.
pub(super) fn steps(plan: &Plan, host: &Host, staged: &Resolved) -> String {
    let bypasses = staged.warnings.iter().filter(|warning| is_bypass(warning));
    bypasses
        .filter_map(|warning| step(plan, host, &warning.place))
        .collect()
}

fn is_bypass(warning: &Warning) -> bool {
    warning.kind == WarningKind::SsoBypass
}

fn step(plan: &Plan, host: &Host, place: &Place) -> Option<String> {
    let Place::File { path, .. } = place else {
        return None;
    };
    let text = read(path).ok().filter(|text| checksum::is_unedited(text))?;
    let GrantFile { grant: [written] } = toml::from_str(&text).ok()?;
    let [who] = &written.who;
    if !path.ends_with(format!("{}.toml", who.replace(':', "-"))) {
        return None;
    }
    let targets = written.safe_targets(plan, path);
    let (advice, options) = if targets.is_empty() {
        let advice = if who.starts_with("user:") {
            "remove the user, whose grant has no target that is safe to keep. That also revokes the user's certificates; \
             to keep them, give the command --agent, another --target and --replace instead"
        } else {
            "remove its grant, which has no target that is safe to keep"
        };
        (advice, "--remove".to_owned())
    } else {
        let agents = shell_word(written.agents.join(","));
        let targets = shell_word(targets.join(","));
        (
            "narrow its grant, and add any other service that it needs to --target",
            format!("--agent {agents} --target {targets} --replace"),
        )
    };
    Some(format!(
        "Visitors need no grant. To keep {who} from reaching the application directly, {advice}:\n\
         next: {} setup user {} {options}{}\n",
        program::name(),
        who.strip_prefix("user:").unwrap_or(who),
        proxy_options(host, &plan.config)
    ))
}

impl WrittenGrant {
    /// Returns the targets that lead to no site with a login. A grant cannot have exceptions, so only ssh remains of
    /// one whose targets are all too wide.
    fn safe_targets(&self, plan: &Plan, file: &Path) -> Vec<&str> {
        let is_safe = |target: &&str| {
            let text = grant(&self.who[0], &self.agents, &[target]);
            plan.trial(&sources(&plan.config), Some((file, &text)))
                .is_ok_and(|staged| {
                    !staged
                        .warnings
                        .iter()
                        .any(|warning| is_bypass(warning) && warning.is_in(file))
                })
        };
        let own = self.targets.iter().flatten().map(String::as_str);
        let kept: Vec<&str> = own.filter(is_safe).collect();
        if !kept.is_empty() {
            return kept;
        }
        let ssh = SSH_TARGETS.into_iter().filter(|target| self.covers(target));
        ssh.filter(is_safe).collect()
    }

    fn covers(&self, target: &str) -> bool {
        let Some(written) = &self.targets else {
            return true;
        };
        let mut patterns = written
            .iter()
            .flat_map(|text| text.parse::<TargetPattern>());
        target
            .parse()
            .is_ok_and(|target| patterns.any(|pattern| pattern.matches(&target)))
    }
}

/// The options with which another command finds the proxy of `config`.
fn proxy_options(host: &Host, config: &Path) -> String {
    let mut options = String::new();
    if !host.starts_at_boot() {
        options += &format!(" --dir {}", shell_word(&host.config_dir));
    }
    if let Some(name) = config
        .file_stem()
        .filter(|_| configs(host, "proxy").len() > 1)
    {
        options += &format!(" --name {}", shell_word(name));
    }
    options
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    setup_grant_file,
    ["[[grant]]\nwho = ['user:a']\nagents = ['a1', 'web-*']\ntargets = ['service:*']\n"],
    |text: &str| {
        let Ok(GrantFile { grant: [written] }) = toml::from_str::<GrantFile>(text) else {
            return;
        };
        let covers_ssh = SSH_TARGETS.into_iter().all(|target| written.covers(target));
        assert!(covers_ssh || written.targets.is_some());
        let narrowed = grant("user:a", &written.agents, &SSH_TARGETS);
        let again = toml::from_str::<GrantFile>(&narrowed);
        assert!(again.is_ok_and(|file| file.grant[0].agents == written.agents));
    }
);
