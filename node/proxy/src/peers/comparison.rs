//! Reports the peers that admit other clients than this proxy, by their deny lists or their access rules. Also adopts
//! the entries of their deny lists.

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

/// The subjects in which a peer differs. Each has its own start, so that a series of quick changes is no problem.
#[derive(Debug, Clone, Default)]
struct Differences(Arc<BTreeMap<Arc<str>, Instant>>);

impl Differences {
    fn update(&mut self, subjects: &[Arc<str>]) {
        let now = Instant::now();
        let since = |it: &Arc<str>| (it.clone(), self.0.get(it).copied().unwrap_or(now));
        self.0 = Arc::new(subjects.iter().map(since).collect());
    }

    fn lasting(&self) -> impl Iterator<Item = &str> {
        let lasting = self
            .0
            .iter()
            .filter(|(_, since)| since.elapsed() >= TOLERANCE);
        lasting.map(|(subject, _)| &**subject)
    }
}

/// The summaries of this proxy and of a peer, and the subjects in which they differ.
type AccessResult = ([Arc<AccessSummary>; 2], Vec<Arc<str>>);

/// The result for one peer.
#[derive(Debug, Clone, Default)]
struct Compared {
    denials: Differences,
    /// Since the peer has connected, it has had entries that this proxy does not enforce. This proxy has then missed a
    /// change, so that waiting does not help.
    has_missed_entries: bool,
    access: Differences,
    /// The start of the peer and the result from which `access` comes.
    source: Option<(u64, Arc<AccessResult>)>,
}

/// Compares this proxy with its connected peers.
#[derive(Debug, Default)]
pub(crate) struct Comparison {
    /// By name, so that the replacement of a connection does not restart the time.
    peers: Mutex<BTreeMap<NodeName, Compared>>,
    /// Changes after each comparison.
    pub(crate) compared: Changes,
}

impl Comparison {
    /// Adopts and compares after each change on either side. Never completes.
    pub(crate) async fn run(self: Arc<Self>, settings: Arc<ProxySettings>, links: Arc<PeerLinks>) {
        let (mut own_changes, mut peer_changes) = (settings.changes(), links.changes());
        let mut summaries = settings.access_summary.changes();
        loop {
            let connected = links.all();
            let lists: Vec<_> = connected.iter().map(|link| link.deny_list()).collect();
            // This comes first, because `has_compared` promises that a list is in force.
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

    /// Whether the list of this connected peer has arrived, and is in force if this proxy adopts it.
    pub(crate) fn has_compared(&self, peer: &NodeName) -> bool {
        self.peers.lock().contains_key(peer)
    }

    pub(crate) fn deny_problem(&self) -> Option<Problem> {
        let peers = self.peers.lock().clone();
        let select = |is_selected: fn(&Compared) -> bool| {
            let selected = peers.iter().filter(|(_, it)| is_selected(it));
            let (names, results): (Vec<_>, Vec<_>) = selected.unzip();
            let entries = results
                .iter()
                .flat_map(|it| it.denials.0.keys())
                .map(|it| &**it);
            Some((listed(&names)?, describe(entries)?))
        };
        let what = match select(|it| it.denials.lasting().next().is_some()) {
            Some((peers, entries)) => format!(
                "the deny list of this proxy has differed for over a minute from that of {peers}: {entries}"
            ),
            None => {
                let (peers, entries) = select(|it| it.has_missed_entries)?;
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

    /// Leaves out the peers that `is_leaving`, because a rollout replaces them.
    pub(crate) fn access_problem(&self, is_leaving: impl Fn(&NodeName) -> bool) -> Option<Problem> {
        let peers = self.peers.lock().clone();
        let differing = peers
            .iter()
            .filter(|(name, it)| it.access.lasting().next().is_some() && !is_leaving(name));
        let (names, results): (Vec<_>, Vec<_>) = differing.unzip();
        Some(Problem::new(
            KnownKind::AccessDiffers,
            format!(
                "access at this proxy has differed for over a minute from that at {}: {}",
                listed(&names)?,
                describe(results.iter().flat_map(|it| it.access.lasting()))?
            ),
            "give all proxies the same files, because removed access still works at a proxy with the old ones; \
             `mesh status` at each proxy shows whether it has rejected them; \
             if the difference is meant, set proxy.compare_access = false"
                .into(),
        ))
    }

    /// `lists` has the deny list of each of the `links`.
    fn compare(
        &self,
        settings: &ProxySettings,
        links: &[Arc<PeerLink>],
        lists: Vec<PeerDenyList>,
        own: &Arc<AccessSummary>,
    ) {
        let config = settings.config();
        let digest = settings.deny_digest();
        let before = self.peers.lock().clone();
        let mut after = BTreeMap::new();
        // Most peers have the same lists, and most calls change none.
        let mut results =
            Vec::from_iter(before.values().filter_map(|it| Some(it.source.clone()?.1)));
        let mut denials = BTreeMap::new();
        for (link, list) in links.iter().zip(lists) {
            let before = before.get(&link.name).cloned();
            if matches!(list, PeerDenyList::Announced) {
                after.extend(before.map(|before| (link.name.clone(), before)));
                continue;
            }
            let may_have_missed = before.as_ref().is_none_or(|it| it.has_missed_entries);
            let (mut compared, list) = (before.unwrap_or_default(), list.complete());
            let entries: &[_] = match link.deny_digest().filter(|it| *it != digest) {
                Some(_) => denials
                    .entry(list.as_ref().map(Arc::as_ptr))
                    .or_insert_with(|| differing_entries(&config.deny, list.as_deref())),
                None => &[],
            };
            compared.denials.update(entries);
            compared.has_missed_entries =
                may_have_missed && !entries.is_empty() && lacks_entries(&config, list.as_deref());
            compared.compare_access(own, link, &mut results);
            after.insert(link.name.clone(), compared);
        }
        *self.peers.lock() = after;
        self.compared.notify();
    }
}

impl Compared {
    fn compare_access(
        &mut self,
        own: &Arc<AccessSummary>,
        link: &PeerLink,
        results: &mut Vec<Arc<AccessResult>>,
    ) {
        let before = self
            .source
            .take()
            .filter(|(epoch, _)| *epoch == link.epoch)
            .map(|(_, it)| it);
        // A connection that replaces another has no summary at first.
        let Some(theirs) = link
            .access()
            .or_else(|| Some(before.as_ref()?.0[1].clone()))
        else {
            self.access = Differences::default();
            return;
        };
        let known = results
            .iter()
            .find(|it| Arc::ptr_eq(&it.0[0], own) && Arc::ptr_eq(&it.0[1], &theirs));
        let result = known.cloned().unwrap_or_else(|| {
            let subjects = own
                .differences(&theirs)
                .into_iter()
                .map(Arc::from)
                .collect();
            let result = Arc::new(([own.clone(), theirs], subjects));
            results.push(result.clone());
            result
        });
        if before.is_none_or(|before| !Arc::ptr_eq(&before, &result)) {
            self.access.update(&result.1);
        }
        self.source = Some((link.epoch, result));
    }
}

/// For a peer with another digest. Earlier versions send no `list`.
fn differing_entries(own: &DenyList, list: Option<&DenyList>) -> Vec<Arc<str>> {
    let Some(list) = list else {
        return vec!["unknown entries".into()];
    };
    let differing = own.entries.symmetric_difference(&list.entries);
    let differing = differing.filter(|it| !own.includes(it) || !list.includes(it));
    differing.map(|it| it.to_string().into()).collect()
}

/// Whether a peer with another digest has entries that this proxy does not enforce.
fn lacks_entries(config: &ProxySpec, list: Option<&DenyList>) -> bool {
    let is_enforced =
        |it: &DenyEntry| config.adopt_denials && !it.names_proxy() || config.deny.includes(it);
    match list {
        Some(list) => !list
            .entries
            .difference(&config.deny.entries)
            .all(is_enforced),
        // A digest shows which side lacks entries only if that side has none.
        None => config.deny.entries.is_empty(),
    }
}

/// Lists the distinct subjects, whose texts may come from a peer.
fn describe<'a>(subjects: impl Iterator<Item = &'a str>) -> Option<String> {
    let printable = |it: &str| truncated(it, SUBJECT_CHARS_MAX).replace(char::is_control, " ");
    listed(&Vec::from_iter(
        BTreeSet::from_iter(subjects).into_iter().map(printable),
    ))
}
