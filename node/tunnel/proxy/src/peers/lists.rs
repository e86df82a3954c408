//! Sends lists to a peer on the control stream, and receives those of the peer.
//!
//! | list | purpose |
//! |---|---|
//! | the denied lines | only with a peer of version 0.6.0, which has no [list of the cluster](super::denials) |
//! | the summary of the access rules | the peer compares it with its own: see [`super::comparison`] |
//!
//! A list can exceed a frame, so it is split into *parts* of whole lines. After each change, the whole list is sent
//! again. The hello carries no lines: it only announces that a deny list or a summary will follow.
//!
//! [`super::updates`] gets the parts to send from [`ListSender`], and passes each received one to
//! [`Peers::receive_part`].

use std::collections::BTreeSet;
use std::sync::Arc;

use mesh_config::snapshot::SnapshotReport;
use mesh_config::{AccessSummary, DenyEntry, DenyList};
use mesh_proto::wire::peer_update::{PeerList, PeerUpdate};

use super::Peers;
use super::hello::OwnDigests;
use crate::directory::peer_links::PeerLink;

/// A part is complete once it has at least this many bytes.
const PART_BYTES: usize = 32 << 10;

/// The most entries that are kept of one list; more than fit into the file of `tls.deny`.
const ENTRIES_MAX: usize = 1 << 17;

/// The most bytes that are kept of one summary. The rules beyond them count as missing.
const SUMMARY_BYTES_MAX: usize = 32 << 20;

/// Remembers the lists that were sent on one connection, so that only changed ones are sent again.
///
/// Each method counts the updates that it returns as sent, so the caller must send them or end the connection.
pub(super) struct ListSender {
    /// The last deny list that was sent, or `None` before the first one.
    deny: Option<Arc<DenyList>>,
    /// The last summary that was sent, or `None` before the first one.
    access: Option<Arc<AccessSummary>>,
    /// The last report about this proxy's [shared config](super::snapshots). It is sent in one frame.
    snapshot: Option<Arc<SnapshotReport>>,
}

impl ListSender {
    /// Creates the sender for a connection whose hello was just sent.
    ///
    /// If the hello has announced no report about the shared config, an empty one counts as sent.
    pub(super) fn after_hello(announced: OwnDigests) -> Self {
        Self {
            deny: None,
            access: None,
            snapshot: (!announced.shares_config).then(Arc::default),
        }
    }

    /// Returns the parts of `list`, unless the peer has it. They are sent twice, because a source or a follower of
    /// version 0.6.0 enforces only the relayed lines.
    pub(super) fn deny_parts(&mut self, list: &Arc<DenyList>) -> Vec<PeerUpdate> {
        let before = self.deny.replace(list.clone());
        if before.is_some_and(|sent| Arc::ptr_eq(&sent, list) || sent.all() == list.all()) {
            return Vec::new();
        }
        let text = list.to_text();
        let mut updates = parts(PeerList::Denied, &text);
        updates.extend(parts(PeerList::Relayed, &text));
        updates
    }

    /// Returns the update with `report`, unless the peer has it.
    pub(super) fn snapshot_report(&mut self, report: &Arc<SnapshotReport>) -> Option<PeerUpdate> {
        if self.snapshot.replace(report.clone()).as_ref() == Some(report) {
            return None;
        }
        serde_json::to_vec(&**report)
            .ok()
            .map(PeerUpdate::SnapshotReport)
    }

    /// Returns the parts of `summary`, unless the peer has it.
    pub(super) fn access_parts(&mut self, summary: &Arc<AccessSummary>) -> Vec<PeerUpdate> {
        let before = self.access.replace(summary.clone());
        if before.is_some_and(|sent| Arc::ptr_eq(&sent, summary)) {
            return Vec::new();
        }
        parts(PeerList::Access, &summary.0)
    }
}

/// Splits `text` into parts at the ends of lines. An empty text has one empty part.
fn parts(list: PeerList, text: &str) -> Vec<PeerUpdate> {
    let part = |lines, has_more| PeerUpdate::ListPart {
        list,
        lines,
        has_more,
    };
    let mut updates = Vec::new();
    let mut lines = String::new();
    for line in text.split_inclusive('\n') {
        if lines.len() >= PART_BYTES {
            updates.push(part(std::mem::take(&mut lines), true));
        }
        lines += line;
    }
    updates.push(part(lines, false));
    updates
}

/// The parts of each list that have arrived so far on one connection.
#[derive(Default)]
pub(super) struct ReceivedParts {
    denied: BTreeSet<DenyEntry>,
    relayed: BTreeSet<DenyEntry>,
    access: String,
}

impl Peers {
    /// Adds a part to those `received`. `part` has the lines, and whether more parts follow. Only a complete list
    /// replaces the previous one of the peer.
    pub(super) fn receive_part(
        &self,
        link: &PeerLink,
        received: &mut ReceivedParts,
        list: PeerList,
        part: (&str, bool),
    ) {
        match list {
            PeerList::Denied => {
                if let Some(entries) = self.receive_lines(link, &mut received.denied, part) {
                    link.denials.lines.replace(DenyList::from_entries(entries));
                    self.links.set_denials_merged(link);
                }
            }
            PeerList::Relayed => drop(self.receive_lines(link, &mut received.relayed, part)),
            PeerList::Access => self.receive_access_part(link, &mut received.access, part),
        }
    }

    /// Adds a part of the peer's summary. After the last part, stores the summary in `link`.
    fn receive_access_part(
        &self,
        link: &PeerLink,
        received: &mut String,
        (lines, has_more): (&str, bool),
    ) {
        if received.len() < SUMMARY_BYTES_MAX {
            received.push_str(lines);
        }
        if has_more {
            return;
        }

        // Equal summaries share their memory, which also lets the comparison reuse its result.
        let summary = Arc::new(AccessSummary(std::mem::take(received)));
        let links = self.links.all();
        let others = links.iter().filter_map(|link| link.access());
        let equal = others
            .chain([self.settings.access_summary.now()])
            .find(|known| *known == summary);
        self.links.set_access(link, equal.unwrap_or(summary));
    }

    /// Adds a part to the `received` entries, and drops those beyond [`ENTRIES_MAX`]. After the last part, adds all of
    /// them to the cluster's list, and returns them.
    fn receive_lines(
        &self,
        link: &PeerLink,
        received: &mut BTreeSet<DenyEntry>,
        (lines, has_more): (&str, bool),
    ) -> Option<BTreeSet<DenyEntry>> {
        // Skip lines that cannot be parsed, because later versions may have other kinds of entries.
        let entries = lines
            .lines()
            .filter_map(|line| DenyEntry::parse(line, &self.settings.cluster).ok());
        received.extend(entries.take(ENTRIES_MAX - received.len()));
        debug_assert!(received.len() <= ENTRIES_MAX);
        if has_more {
            return None;
        }
        let origin = format!("tls.deny at {}", link.name);
        self.settings.denials.add_lines(received, &origin);
        Some(std::mem::take(received))
    }
}
