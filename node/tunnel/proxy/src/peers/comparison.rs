//! Detects peers that admit other clients than this proxy, because their access rules differ.
//!
//! Each proxy checks clients by its own files, so access that was removed still works at a proxy with outdated files.
//! [`Comparison`] compares the summaries that peers have sent (see [`super::lists`]) with that of this proxy, and
//! `report/problems.rs` shows lasting differences to the operator.
//!
//! A *subject* is the text that names one access rule in which two proxies differ. Peers send their access rules in a
//! short form, an [`AccessSummary`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesh_api::admin_api::{Problem, ProblemKind};
use mesh_config::AccessSummary;
use mesh_link::observe::problems::listed;
use mesh_proto::name::NodeName;
use mesh_proto::text::truncated;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::context::settings::ProxySettings;
use crate::directory::peer_links::{PeerLink, PeerLinks};

/// How long a change may take to reach all proxies before the difference is a problem.
pub(super) const TOLERANCE: Duration = Duration::from_secs(60);

/// The longest subject that a problem quotes, in characters.
const SUBJECT_CHARS_MAX: usize = 200;

/// The subjects in which a peer differs, each with the time at which it began to differ. Separate times ensure that a
/// series of quick changes is not reported as one long difference.
#[derive(Debug, Clone, Default)]
struct Differences(Arc<BTreeMap<Arc<str>, Instant>>);

impl Differences {
    /// Replaces the subjects. Those that differed before keep their time.
    fn update(&mut self, subjects: &[Arc<str>]) {
        let now = Instant::now();
        let since =
            |subject: &Arc<str>| (subject.clone(), self.0.get(subject).copied().unwrap_or(now));
        self.0 = Arc::new(subjects.iter().map(since).collect());
    }

    /// The subjects that have differed for at least [`TOLERANCE`].
    fn lasting(&self) -> impl Iterator<Item = &str> {
        let lasting = self
            .0
            .iter()
            .filter(|(_, since)| since.elapsed() >= TOLERANCE);
        lasting.map(|(subject, _)| &**subject)
    }
}

/// The summaries of the access rules of this proxy and of a peer, and the subjects in which they differ. Peers with the
/// same summary share one result.
#[derive(Debug)]
struct AccessResult {
    own: Arc<AccessSummary>,
    theirs: Arc<AccessSummary>,
    subjects: Vec<Arc<str>>,
}

/// How one peer differs from this proxy.
#[derive(Debug, Clone, Default)]
struct Compared {
    /// The access rules that differ.
    access: Differences,
    /// The epoch of the peer, which identifies its start, and the result from which `access` was computed.
    access_result: Option<(u64, Arc<AccessResult>)>,
}

/// Compares this proxy with its connected peers.
///
/// One task executes [`Self::run`], which is the only writer. The other methods read the result of the last comparison.
/// That result has no entry for a peer that was disconnected.
#[derive(Debug, Default)]
pub(crate) struct Comparison {
    /// The results by the peer's name, so that the replacement of a connection does not restart the times of
    /// differences.
    peers: Mutex<BTreeMap<NodeName, Compared>>,
}

impl Comparison {
    /// Compares after each change on either side. Never completes.
    pub(crate) async fn run(self: Arc<Self>, settings: Arc<ProxySettings>, links: Arc<PeerLinks>) {
        let mut peer_changes = links.changes();
        let mut summaries = settings.access_summary.changes();
        loop {
            self.compare(&links.all(), &settings.access_summary.now());
            tokio::select! {
                biased;
                () = summaries.changed() => {}
                () = peer_changes.changed() => {}
            }
        }
    }

    /// Returns a problem if the access rules of a peer have differed for [`TOLERANCE`]. Leaves out the peers for which
    /// `is_leaving` is true, because a rollout replaces them.
    pub(crate) fn access_problem(&self, is_leaving: impl Fn(&NodeName) -> bool) -> Option<Problem> {
        let peers = self.peers.lock().clone();
        let differing = peers.iter().filter(|(name, compared)| {
            compared.access.lasting().next().is_some() && !is_leaving(name)
        });
        let (names, results): (Vec<_>, Vec<_>) = differing.unzip();
        // `listed` and `describe` return `None` for an empty list, so there is no problem if no peer differs.
        Some(Problem::new(
            ProblemKind::AccessDiffers,
            format!(
                "access at this proxy has differed for over a minute from that at {}: {}",
                listed(&names)?,
                describe(
                    results
                        .iter()
                        .flat_map(|compared| compared.access.lasting())
                )?
            ),
            "give all proxies the same files, because removed access still works at a proxy with the old ones; \
             `mesh status` at each proxy shows whether it has rejected them; \
             if the difference is meant, set proxy.compare_access = false",
        ))
    }

    /// Replaces the results. `own` summarizes the access rules of this proxy.
    fn compare(&self, links: &[Arc<PeerLink>], own: &Arc<AccessSummary>) {
        let before = self.peers.lock().clone();
        let mut after = BTreeMap::new();

        // Most peers have the same summary, and most calls change none, so a cache avoids repeating a comparison. It
        // identifies a summary by its pointer, because equal ones share one `Arc`.
        let mut cache: Vec<_> = before
            .values()
            .filter_map(|compared| Some(compared.access_result.clone()?.1))
            .collect();
        for link in links {
            let mut compared = before.get(&link.name).cloned().unwrap_or_default();
            compared.compare_access(own, link, &mut cache);
            after.insert(link.name.clone(), compared);
        }
        *self.peers.lock() = after;
    }
}

impl Compared {
    /// Updates `access` for the peer of `link`. Reuses one of the `results` if it is for the same two summaries, and
    /// adds a new one otherwise.
    fn compare_access(
        &mut self,
        own: &Arc<AccessSummary>,
        link: &PeerLink,
        results: &mut Vec<Arc<AccessResult>>,
    ) {
        // The previous result applies only to the same start of the peer.
        let before = self
            .access_result
            .take()
            .filter(|(epoch, _)| *epoch == link.epoch)
            .map(|(_, result)| result);
        // A connection that replaces another has no summary at first, so the previous one is used. Without any summary,
        // the access rules are not compared.
        let Some(theirs) = link
            .access()
            .or_else(|| Some(before.as_ref()?.theirs.clone()))
        else {
            self.access = Differences::default();
            return;
        };

        let known = results
            .iter()
            .find(|result| Arc::ptr_eq(&result.own, own) && Arc::ptr_eq(&result.theirs, &theirs));
        let result = known.cloned().unwrap_or_else(|| {
            let subjects = own
                .differences(&theirs)
                .into_iter()
                .map(Arc::from)
                .collect();
            let result = Arc::new(AccessResult {
                own: own.clone(),
                theirs,
                subjects,
            });
            results.push(result.clone());
            result
        });

        if before.is_none_or(|before| !Arc::ptr_eq(&before, &result)) {
            self.access.update(&result.subjects);
        }
        self.access_result = Some((link.epoch, result));
    }
}

/// Lists the distinct subjects, or returns `None` if there are none. The texts may come from a peer, so they are
/// shortened and lose their control characters.
fn describe<'a>(subjects: impl Iterator<Item = &'a str>) -> Option<String> {
    let printable =
        |subject: &str| truncated(subject, SUBJECT_CHARS_MAX).replace(char::is_control, " ");
    let distinct: BTreeSet<_> = subjects.collect();
    let texts: Vec<_> = distinct.into_iter().map(printable).collect();
    listed(&texts)
}
