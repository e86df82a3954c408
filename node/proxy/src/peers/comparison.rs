//! Detects peers that admit other clients than this proxy, because their deny lists or their access rules differ.
//!
//! Each proxy checks clients by its own files, so access that was removed still works at a proxy with outdated files.
//! [`Comparison`] compares the lists that peers have sent (see [`super::lists`]) with those of this proxy, and
//! `report/problems.rs` shows lasting differences to the operator. The same task calls [`adopt`], which enforces
//! entries of the peers' deny lists here.
//!
//! A *subject* is the text that names one thing in which two proxies differ: an entry of a deny list, or an access
//! rule. Peers send their access rules in a short form, an [`AccessSummary`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesh_config::api::admin_api::{KnownKind, Problem};
use mesh_config::{AccessSummary, DenyEntry, DenyList, ProxySpec};
use mesh_io::changes::Changes;
use mesh_io::message::truncated;
use mesh_link::observe::problems::listed;
use mesh_proto::name::NodeName;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::adopter::adopt;
use crate::context::settings::ProxySettings;
use crate::directory::peer_links::{PeerDenyList, PeerLink, PeerLinks};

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
    /// The entries that only one of the two deny lists has.
    denials: Differences,
    /// Whether this proxy has lacked entries of the peer's deny list ever since the peer connected. It has then missed
    /// a change, and waiting does not help, so the problem is reported without [`TOLERANCE`].
    has_missed_entries: bool,
    /// The access rules that differ.
    access: Differences,
    /// The epoch of the peer, which identifies its start, and the result from which `access` was computed.
    access_result: Option<(u64, Arc<AccessResult>)>,
}

/// Compares this proxy with its connected peers.
///
/// One task executes [`Self::run`], which is the only writer. The other methods read the result of the last comparison.
/// That result has no entry for a peer that was disconnected, or whose first deny list was still arriving.
#[derive(Debug, Default)]
pub(crate) struct Comparison {
    /// The results by the peer's name, so that the replacement of a connection does not restart the times of
    /// differences.
    peers: Mutex<BTreeMap<NodeName, Compared>>,
    /// Changes after each comparison.
    pub(crate) compared: Changes,
}

impl Comparison {
    /// Adopts and compares after each change on either side. Never completes.
    pub(crate) async fn run(self: Arc<Self>, settings: Arc<ProxySettings>, links: Arc<PeerLinks>) {
        let mut own_changes = settings.changes();
        let mut peer_changes = links.changes();
        let mut summaries = settings.access_summary.changes();
        loop {
            let connected = links.all();
            let lists: Vec<_> = connected.iter().map(|link| link.deny_list()).collect();

            // Adopt before comparing, because `has_compared` promises that the peer's list is in force.
            adopt(&settings, &connected, &lists);
            self.compare(&settings, &connected, lists, &settings.access_summary.now());
            tokio::select! {
                biased;
                () = own_changes.changed() => {}
                () = summaries.changed() => {}
                () = peer_changes.changed() => {}
            }
        }
    }

    /// Whether the deny list of this connected peer has arrived, and is in force if this proxy adopts it. A starting
    /// proxy waits for this before it is ready.
    pub(crate) fn has_compared(&self, peer: &NodeName) -> bool {
        self.peers.lock().contains_key(peer)
    }

    /// Returns a problem if the deny list of a peer has differed for [`TOLERANCE`], or if this proxy has missed
    /// entries.
    pub(crate) fn deny_problem(&self) -> Option<Problem> {
        let peers = self.peers.lock().clone();
        // Returns the names of the selected peers and their differing entries as two texts, or `None` if there are
        // none.
        let select = |is_selected: fn(&Compared) -> bool| {
            let selected = peers.iter().filter(|(_, compared)| is_selected(compared));
            let (names, results): (Vec<_>, Vec<_>) = selected.unzip();
            let entries = results
                .iter()
                .flat_map(|compared| compared.denials.0.keys())
                .map(|subject| &**subject);
            Some((listed(&names)?, describe(entries)?))
        };

        let what = match select(|compared| compared.denials.lasting().next().is_some()) {
            Some((peers, entries)) => format!(
                "the deny list of this proxy has differed for over a minute from that of {peers}: {entries}"
            ),
            None => {
                let (peers, entries) = select(|compared| compared.has_missed_entries)?;
                format!(
                    "the deny list of this proxy lacks entries that are in that of {peers}: {entries}"
                )
            }
        };
        Some(Problem::new(
            KnownKind::DenyListsDiffer,
            what,
            "put the same entries into the file that tls.deny names at every proxy, \
             because one proxy without an entry admits that certificate to the whole cluster; \
             `mesh status` at each proxy shows whether it has rejected its file"
                .into(),
        ))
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
            KnownKind::AccessDiffers,
            format!(
                "access at this proxy has differed for over a minute from that at {}: {}",
                listed(&names)?,
                describe(results.iter().flat_map(|compared| compared.access.lasting()))?
            ),
            "give all proxies the same files, because removed access still works at a proxy with the old ones; \
             `mesh status` at each proxy shows whether it has rejected them; \
             if the difference is meant, set proxy.compare_access = false"
                .into(),
        ))
    }

    /// Replaces the results for all peers. `lists` has the deny list of each of the `links`, and `own` summarizes the
    /// access rules of this proxy.
    fn compare(
        &self,
        settings: &ProxySettings,
        links: &[Arc<PeerLink>],
        lists: Vec<PeerDenyList>,
        own: &Arc<AccessSummary>,
    ) {
        debug_assert_eq!(links.len(), lists.len());

        let config = settings.config();
        let digest = settings.deny_digest();
        let before = self.peers.lock().clone();
        let mut after = BTreeMap::new();

        // Most peers have the same lists, and most calls change none, so two caches avoid repeating a comparison. They
        // identify a list by its pointer, because equal lists share one `Arc`.
        let mut access_cache: Vec<_> = before
            .values()
            .filter_map(|compared| Some(compared.access_result.clone()?.1))
            .collect();
        let mut deny_cache = BTreeMap::new();

        for (link, list) in links.iter().zip(lists) {
            let before = before.get(&link.name).cloned();
            if matches!(list, PeerDenyList::Announced) {
                // The peer's list is still arriving, so keep the previous result.
                after.extend(before.map(|before| (link.name.clone(), before)));
                continue;
            }

            // `has_missed_entries` can only be set in the first comparison with a peer. A difference that begins later
            // may be a change that is still on its way here.
            let may_have_missed = before
                .as_ref()
                .is_none_or(|compared| compared.has_missed_entries);
            let mut compared = before.unwrap_or_default();
            let list = list.complete();
            // Nothing differs if the digests are equal. A peer that reports no digest cannot be compared.
            let entries: &[_] = match link.deny_digest().filter(|theirs| *theirs != digest) {
                Some(_) => deny_cache
                    .entry(list.as_ref().map(Arc::as_ptr))
                    .or_insert_with(|| differing_entries(&config.deny, list.as_deref())),
                None => &[],
            };
            compared.denials.update(entries);
            compared.has_missed_entries =
                may_have_missed && !entries.is_empty() && lacks_entries(&config, list.as_deref());

            compared.compare_access(own, link, &mut access_cache);
            after.insert(link.name.clone(), compared);
        }

        *self.peers.lock() = after;
        self.compared.notify();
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

/// Returns the entries that only one side denies, for a peer whose deny list has another digest. Earlier versions send
/// only the digest, and no `list`.
fn differing_entries(own: &DenyList, list: Option<&DenyList>) -> Vec<Arc<str>> {
    let Some(list) = list else {
        return vec!["unknown entries".into()];
    };
    let differing = own.entries.symmetric_difference(&list.entries);
    // Drop an entry that both lists cover. For example, a list covers an `issued-before` entry if it has the same one
    // with a later time, which denies at least as much.
    let differing = differing.filter(|entry| !own.includes(entry) || !list.includes(entry));
    differing.map(|entry| entry.to_string().into()).collect()
}

/// Whether a peer with another digest has entries that this proxy does not enforce. `list` is `None` if the peer sends
/// only the digest.
fn lacks_entries(config: &ProxySpec, list: Option<&DenyList>) -> bool {
    let is_enforced = |entry: &DenyEntry| {
        // An entry that names a proxy is never adopted, so that a stolen proxy cannot split the mesh.
        config.adopt_denials && !entry.names_proxy() || config.deny.includes(entry)
    };
    match list {
        Some(list) => !list
            .entries
            .difference(&config.deny.entries)
            .all(is_enforced),
        // The digest does not show which list lacks entries. It is certain only if this proxy's list is empty.
        None => config.deny.entries.is_empty(),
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
