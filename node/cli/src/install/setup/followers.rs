//! Refuses a change that followers cannot get, and waits until they have applied any other.

use mesh_api::admin_api::{Follower, FollowerState, SharedConfig};
use mesh_config::snapshot::SavedSnapshot;
use mesh_config::{ConfigFiles, ProxySpec, Sources};
use mesh_link::observe::problems::listed;
use mesh_proto::name::NodeName;
use mesh_proto::remedy::Remedy;
use tokio::time::{Instant, sleep};

use super::node::proxy_spec;
use super::plan::{Changes, Plan};
use super::verify::{POLL_INTERVAL, QUIET_WAIT, RELOAD_MAX, Running, reload_remedy};
use super::{load, sources};
use crate::client::admin::ClientError;
use crate::install::certs::deny::how_to_retire;
use crate::operate::checks::Finding;
use crate::terminal::error::{CliError, failed};
use crate::terminal::progress::Progress;

pub(super) const PATH: &str = "/api/v1/shared-config";

const CHECK: &str = "followers";

/// What a change has done at the followers.
#[derive(Default)]
pub(super) struct Propagation {
    pub(super) followers: Vec<String>,
    pub(super) findings: Vec<Finding>,
}

/// Fails if the followers would reject the staged config. A change that may take access away fails only if it is itself
/// the cause, because removed passwords reach the followers anyway.
pub(super) fn check_obstacles(
    plan: &Plan,
    changes: &Changes,
    may_replace: bool,
) -> Result<(), CliError> {
    let Some(Ok(staged)) = plan.staged.clone().map(proxy_spec) else {
        return Ok(());
    };
    let obstacles = &staged.sharing.obstacles;
    if obstacles.is_empty() || changes.paths().next().is_none() {
        return Ok(());
    }
    let Some(followers) = listed(&stored(&staged)) else {
        return Ok(());
    };
    if may_replace || changes.planned(false).next().is_some() {
        let installed = load(&sources(&plan.config), &ConfigFiles::Disk);
        if !installed.is_ok_and(|it| it.settings.0.sharing.obstacles.len() < obstacles.len()) {
            return Ok(());
        }
    }
    let lines = String::from_iter(obstacles.iter().map(|it| format!("\n{it}")));
    Err(failed(format!(
        "{followers} would reject the shared config, so nothing was changed:{lines}"
    )))
}

/// For a proxy that cannot be queried.
pub(super) fn unchecked(spec: &ProxySpec) -> Propagation {
    let (name, followers) = (&spec.common.name, stored(spec));
    let findings = Vec::from_iter(listed(&followers).map(|names| {
        Finding::warning(
            CHECK,
            format!("the change reaches {names} only while {name} runs"),
            Remedy::from(format!("start {name}, and check ")).command("status"),
        )
    }));
    Propagation {
        followers,
        findings,
    }
}

/// For a source whose config is invalid. It reports no load to wait for, but passes removed passwords on to the
/// followers that it reaches.
pub(super) async fn out_of_reach(node: &Running, spec: &ProxySpec) -> Propagation {
    let state = node.client.get::<SharedConfig>(PATH).await;
    let known = state.map(|state| state.followers).unwrap_or_default();
    let absent = known
        .iter()
        .filter(|follower| matches!(follower.state, FollowerState::Down | FollowerState::Ahead));
    Propagation {
        followers: stored(spec),
        findings: absent.map(finding).collect(),
    }
}

/// Whether a follower has saved a copy that is from this source, and not from a former one.
pub(super) fn has_copy_from(spec: &ProxySpec, source: &NodeName) -> bool {
    saved(spec).is_some_and(|saved| saved.source.as_ref() == Some(source) && saved.is_current)
}

/// Returns the followers that a source has noted in its state directory.
fn stored(spec: &ProxySpec) -> Vec<String> {
    let saved = spec.serve_config.as_ref().and_then(|_| saved(spec));
    saved
        .unwrap_or_default()
        .followers
        .iter()
        .map(NodeName::to_string)
        .collect()
}

fn saved(spec: &ProxySpec) -> Option<SavedSnapshot> {
    SavedSnapshot::read(&SavedSnapshot::path(spec.state_dir.as_ref()?)).ok()?
}

/// Waits until the followers of a source have its files, or until a follower has those of its source.
pub(super) async fn wait(node: &Running, sources: &Sources, spec: &ProxySpec) -> Propagation {
    if let Some(source) = &spec.follow {
        let mut findings = vec![wait_for_source(node, spec, source).await];
        if node.is_new {
            findings.extend(first_certificate(node, sources, source).await);
        }
        return Propagation {
            findings,
            ..Propagation::default()
        };
    }
    if spec.serve_config.is_none() {
        return Propagation::default();
    }
    let name = &spec.common.name;
    let is_settled = |state: &SharedConfig| {
        let has = |wanted| state.followers.iter().any(|it| it.state == wanted);
        let may_change = state.closed.is_some()
            || has(FollowerState::Pending)
            || node.is_new && has(FollowerState::Down);
        state.followers.is_empty()
            || has(FollowerState::Ahead)
            || !may_change && has_files(state, sources)
    };
    let (state, is_settled) = match poll(node, "the followers", &is_settled).await {
        Ok(polled) => polled,
        Err(error) => {
            let followers = stored(spec);
            let found = listed(&followers).map(|names| {
                format!("cannot tell whether the change has reached {names}: {error}")
            });
            let findings = Vec::from_iter(
                found.map(|it| Finding::error(CHECK, it, Remedy::from("check ").command("status"))),
            );
            return Propagation {
                followers,
                findings,
            };
        }
    };
    let source = state.source.as_deref();
    if source.is_some_and(|source| source != name.as_str()) {
        return Propagation {
            followers: Vec::new(),
            findings: vec![Finding::warning(
                "source",
                format!("{name} is not the source yet"),
                reload_remedy(),
            )],
        };
    }
    let cause = match &state.closed {
        _ if state.followers.is_empty() => None,
        Some(why) => Some(why.clone()),
        None if is_settled || has_files(&state, sources) => None,
        None => Some(format!("{name} has not applied it")),
    };
    let findings = match cause {
        Some(cause) => {
            let found = format!("the change has reached no follower, because {cause}");
            vec![Finding::error(
                CHECK,
                found,
                Remedy::default()
                    .command("status")
                    .then(" shows the remedy"),
            )]
        }
        None => state.followers.iter().map(finding).collect(),
    };
    let followers = state.followers.into_iter().map(|it| it.name).collect();
    Propagation {
        followers,
        findings,
    }
}

/// Waits until a source has applied the files on its disk, and returns their digest.
pub(super) async fn wait_for_files(node: &Running, sources: &Sources) -> Option<String> {
    let (state, is_applied) = poll(node, "the reload", &|it| has_files(it, sources))
        .await
        .ok()?;
    is_applied.then_some(state.digest)
}

/// Reads the files each time, because another command may change them meanwhile.
fn has_files(state: &SharedConfig, sources: &Sources) -> bool {
    let files = load(sources, &ConfigFiles::Disk)
        .ok()
        .and_then(|it| it.settings.0.sharing.files);
    files.is_some_and(|it| it.digest() == state.digest)
}

async fn wait_for_source(node: &Running, spec: &ProxySpec, source: &NodeName) -> Finding {
    // Only the file shows whether the copy is from this source or from a former one.
    let has_answer = |it: &SharedConfig| {
        saved(spec).is_some_and(|saved| saved.source.as_ref() == Some(source))
            && (it.closed.is_none() || it.error.is_some())
    };
    let is_done =
        |it: &SharedConfig| it.peers.get(source.as_str()) == Some(&true) && has_answer(it);
    match poll(node, source.as_str(), &is_done).await.ok() {
        Some((
            SharedConfig {
                error: Some(error), ..
            },
            _,
        )) => Finding::error(
            "source",
            format!("this proxy rejects the config of {source}: {error}"),
            "correct that here or at the source; to add an option such as --share-acme-keys, also add --replace",
        ),
        Some((_, true)) => Finding::ok("source", format!("this proxy has the config of {source}")),
        Some((state, false)) if has_answer(&state) => Finding::warning(
            "source",
            format!("this proxy receives no changes from {source}, and serves its last copy"),
            Remedy::default().command("status").then(format!(
                " shows why; start {source}, or correct its address in proxy.peers"
            )),
        ),
        Some((_, false)) | None => Finding::error(
            "source",
            format!("this proxy has not saved the config of {source}"),
            Remedy::default()
                .command("status")
                .then(format!(" shows why; if {source} is not a source yet, run "))
                .command("setup source")
                .then(" there"),
        ),
    }
}

/// A follower gets the config, but no ACME certificate, from a source that does not share its keys.
async fn first_certificate(
    node: &Running,
    sources: &Sources,
    source: &NodeName,
) -> Option<Finding> {
    let spec = proxy_spec(load(sources, &ConfigFiles::Disk).ok()?.settings).ok()?;
    let ingress = spec.ingresses.iter().find(|it| it.acme.is_some())?;
    let site = spec
        .sites
        .iter()
        .find(|it| ingress.serves(it) && !it.name.starts_with('*'))?;
    let mut finding = node.certificate(&site.name).await?;
    if let Some(remedy) = &mut finding.remedy {
        let first = format!("{source} needs proxy.share_acme_keys too; if it has that, ");
        *remedy = Remedy::from(first).then(&*remedy);
    }
    Some(finding)
}

/// Returns the last state, and whether `is_done` has accepted it in time.
pub(super) async fn poll(
    node: &Running,
    subject: &str,
    is_done: &dyn Fn(&SharedConfig) -> bool,
) -> Result<(SharedConfig, bool), ClientError> {
    let (started, mut progress) = (Instant::now(), Progress::new());
    loop {
        let state = node.client.get(PATH).await?;
        let is_done = is_done(&state);
        if is_done || started.elapsed() >= RELOAD_MAX {
            return Ok((state, is_done));
        }
        if started.elapsed() >= QUIET_WAIT {
            progress.show(format!("waiting for {subject}"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn finding(follower: &Follower) -> Finding {
    let name = &follower.name;
    match (follower.state, listed(&follower.needs_restart)) {
        (FollowerState::Applied, None) => {
            Finding::ok(CHECK, format!("{name} has applied the change"))
        }
        (FollowerState::Applied, Some(keys)) => Finding::warning(
            CHECK,
            format!("{name} needs a restart for {keys}"),
            "restart it",
        ),
        (FollowerState::Down, _) => Finding::warning(
            CHECK,
            format!(
                "{name} is stopped or cut off, and keeps its previous config until it reaches this proxy"
            ),
            format!("start it or repair its connection; {}", how_to_retire(name)),
        ),
        (FollowerState::Rejected, _) => Finding::error(
            CHECK,
            format!(
                "{name} rejects the change: {}",
                follower.error.as_deref().unwrap_or_default()
            ),
            "correct or undo that; until then, only removed passwords and revocations apply there",
        ),
        (FollowerState::Pending, _) => Finding::error(
            CHECK,
            format!("{name} has not applied the change within {RELOAD_MAX:?}"),
            Remedy::default()
                .command("status")
                .then(" on its host shows why"),
        ),
        (FollowerState::Ahead, _) => Finding::error(
            CHECK,
            format!("{name} has changes that this proxy lacks"),
            Remedy::from("choose between the two with ").command("config recover"),
        ),
    }
}
