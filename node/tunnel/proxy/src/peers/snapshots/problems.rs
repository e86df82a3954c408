//! Describes the shared config for the admin API: its state, and the problems that need an operator.
//!
//! One proxy, the *source*, shares its config files with the proxies that follow it, its *followers*. Each version of
//! the files is a numbered *snapshot*. The source *offers* its current snapshot, and a follower fetches it and then
//! serves clients with that *copy*.
//!
//! Both send their peers a *report* that names their source and their last snapshot. It also has the snapshot's
//! ancestry, the *lineage*, which shows whether one snapshot descends from another.
//!
//! [`crate::peers::snapshots`] has the state. The files in `report/` call the methods here.

use mesh_api::admin_api::{Problem, ProblemKind, SharedConfig};
use mesh_config::snapshot::SavedSnapshot;
use mesh_link::observe::problems::listed;
use mesh_proto::name::NodeName;
use mesh_proto::wire::MemberState;

use super::{Reports, Snapshots, State, newest_ahead};
use crate::context::lifecycle::Closure;
use crate::directory::members::SharedMembership;
use crate::peers::comparison::TOLERANCE;

/// A problem and its remedy.
type Finding = (String, String);

impl Snapshots {
    /// Returns the role and the snapshot of this proxy, the states of its followers, and which peers offer a snapshot.
    pub(crate) fn describe(&self) -> SharedConfig {
        let mut state = self.state.lock();

        // Refresh first: a caller that waits for its change to reach the followers must not see their states for the
        // previous change.
        self.refresh_locked(&mut state);
        let reports = self.reports().into_iter();
        let peers = reports
            .map(|(peer, report)| (peer.to_string(), report.is_offer_of(&peer)))
            .collect();
        // `self.report` is this proxy's own report. It names no source if this proxy is neither a source nor a
        // follower.
        let Some(source) = self.report.now().source.clone() else {
            return SharedConfig {
                peers,
                ..SharedConfig::default()
            };
        };

        // A source has its files in its offer, and a follower in its copy.
        let files = state
            .offer
            .as_ref()
            .map(|offer| &offer.files)
            .or(state.saved.copy.as_ref())
            .cloned();
        let mut described = SharedConfig {
            source: Some(source.to_string()),
            number: state.saved.lineage.number(),
            digest: String::new(),
            closed: self.lifecycle.closure().map(|closure| closure.to_string()),
            error: state.rejection.clone(),
            followers: self.followers(&state.saved),
            peers,
        };

        // Hash the files without holding the lock.
        drop(state);
        described.digest.extend(files.map(|files| files.digest()));
        described
    }

    /// Returns the problems of a source or a follower. Other proxies have none.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let Some(source) = self.report.now().source.clone() else {
            return Vec::new();
        };

        let reports = self.reports();
        let state = self.state.lock();
        // While the proxy admits no clients because it is starting, that replaces the problems of its role.
        let role_findings = if self.lifecycle.closure() == Some(Closure::Starting) {
            vec![Some((
                Closure::Starting.to_string(),
                "wait for at most proxy.join_deadline".into(),
            ))]
        } else if source == self.settings.name {
            vec![
                source_is_behind(&state.saved, &reports),
                other_sources(&state.saved, &reports),
            ]
        } else {
            vec![
                rejected(&state, &source),
                self.sync_obstacle(&state, &source),
            ]
        };

        let unsaved = Option::clone(&self.save_error.now()).map(|error| {
            (
                format!("the snapshot of the shared config is in force, but cannot be saved, so a restart would begin with an older one: {error}"),
                "repair the disk or the permissions of proxy.state_dir".into(),
            )
        });
        let findings = role_findings.into_iter().flatten().chain(unsaved);
        findings
            .map(|(what, remedy)| Problem::new(ProblemKind::SharedConfig, what, remedy))
            .collect()
    }

    /// Reports the followers that have been stopped for longer than a restart takes, or that gossip does not know. They
    /// may still serve clients with an old config, behind a network partition.
    pub(crate) fn lost_followers(&self, membership: &SharedMembership) -> Option<Problem> {
        let mut members = membership.members();
        // A follower counts as lost unless it remains in this list. These two kinds remain:
        // - one that left less than `TOLERANCE` ago, because it may only be restarting;
        // - one that is down without having left, because `report/problems.rs` already reports it.
        members.retain(|member| {
            member.state != MemberState::Left || membership.age(member.since) < TOLERANCE
        });
        let state = self.state.lock();
        // Only a source has an offer. One that starts has not had the time to meet its followers.
        if state.offer.is_none() || state.is_starting {
            return None;
        }

        let is_lost = |name: &&NodeName| members.iter().all(|member| member.profile.name != **name);
        let lost: Vec<_> = state.saved.followers.iter().filter(is_lost).collect();
        let lost = listed(&lost)?;
        Some(Problem::new(
            ProblemKind::SharedConfig,
            format!("followers are not connected, so removed access may still work there: {lost}"),
            "start them, or repair their connection to this proxy; if you have retired one, forget it, as in `mesh peers forget proxy-2`",
        ))
    }

    /// Finds the reason why changes of `source` do not reach this follower. Returns `None` if no obstacle is known.
    fn sync_obstacle(&self, state: &State, source: &NodeName) -> Option<Finding> {
        let (why, remedy) = match self.links.best(source).map(|link| link.snapshot_report()) {
            None => (
                "is not connected".to_owned(),
                "start it, or check the name in proxy.follow and its address in `mesh peers`; if it is lost, make one follower the source: see docs/reference/follow.md#another-source",
            ),
            // The source is connected, and its report has not arrived yet.
            Some(None) => return None,
            Some(Some(report)) if report.source.as_ref() != Some(source) => (
                "offers no config".to_owned(),
                "set proxy.serve_config there, which may need an upgrade, or correct proxy.follow here",
            ),
            // The source admits no clients itself, or its snapshot does not descend from the one here.
            Some(Some(report))
                if !report.is_current || !report.lineage.covers(&state.saved.lineage) =>
            {
                (
                    "may have outdated files".to_owned(),
                    "run `mesh status` on its host",
                )
            }
            // The source offers a usable snapshot, so there is a problem only if the last fetch has failed.
            Some(Some(_)) => (
                format!(
                    "has not delivered its snapshot ({})",
                    state.fetch_error.as_ref()?
                ),
                "check the connection to it in `mesh peers`",
            ),
        };
        Some((
            format!("the source {source} {why}, so this proxy {}", effect(state)),
            remedy.into(),
        ))
    }
}

/// What a follower does without the current snapshot, as the end of a sentence.
fn effect(follower: &State) -> &'static str {
    match follower.saved.copy {
        Some(_) => "serves its last copy",
        None => "has no copy and admits no one",
    }
}

/// Reports that this follower could not apply the last snapshot.
fn rejected(state: &State, source: &NodeName) -> Option<Finding> {
    let (number, reason) = (state.saved.lineage.number(), state.rejection.as_ref()?);
    Some((
        format!("this proxy has rejected snapshot {number} of {source}, so it {}: {reason}", effect(state)),
        "correct that at the source or here: until then, only removals from tokens_file and client_ca take effect".into(),
    ))
}

/// Reports that this source lacks changes that followers have, and names the follower with the newest copy.
/// `saved.ahead` lists those followers.
fn source_is_behind(saved: &SavedSnapshot, reports: &Reports) -> Option<Finding> {
    let peers: Vec<_> = saved.ahead.keys().collect();
    let peers = listed(&peers)?;
    let newest = newest_ahead(saved, reports).map_or("FOLLOWER", NodeName::as_str);
    Some((
        format!(
            "this source lacks changes that have reached {peers}, as after a restore from a backup, so it admits no one"
        ),
        format!(
            "on its host, run `mesh config recover --from {newest}` to take the newer files, \
             or `mesh config recover --keep` to replace them with its own"
        ),
    ))
}

/// Finds the peers that once had the same source as this proxy, which their related lineage shows, and now have
/// another.
fn other_sources(saved: &SavedSnapshot, reports: &Reports) -> Option<Finding> {
    let split = reports.iter().filter(|(_, report)| {
        report.source != saved.source && report.lineage.is_related(&saved.lineage)
    });
    let peers: Vec<_> = split.map(|(peer, _)| peer).collect();
    let peers = listed(&peers)?;
    Some((
        format!("the source of the shared config differs at {peers}, so changes here do not apply there"),
        "choose one source, and point each other proxy to it with proxy.follow, as in `mesh setup follow proxy-2`".into(),
    ))
}
