//! Sends the deny list of this proxy to a peer, and receives that of the peer. A list can exceed a frame, so it travels
//! in parts on the control stream. The hello has a first part without lines, which announces the others.

use std::collections::BTreeSet;
use std::sync::Arc;

use mesh_core::config::{DenyEntry, DenyList};
use mesh_proto::wire::{PeerChanged, PeerFrame, Profile};

use super::Peers;
use crate::directory::peer_links::{PeerDenyList, PeerLink};

/// The size from which a part gets no further line, in bytes.
const PART_BYTES: usize = 32 << 10;

/// The most entries that are kept of one list; more than fit into the file of `tls.deny`.
const ENTRIES_MAX: usize = 1 << 17;

/// Tracks which list the peer of a connection has.
pub(super) struct DenySender {
    /// `None` while the peer waits for the parts that the hello has announced.
    sent: Option<Arc<DenyList>>,
}

impl DenySender {
    pub(super) fn after_hello(has_announced_parts: bool) -> Self {
        Self {
            sent: (!has_announced_parts).then(Arc::default),
        }
    }

    /// Returns the frames of `list`, unless the peer has it.
    pub(super) fn frames(&mut self, list: &Arc<DenyList>, profile: &Profile) -> Vec<PeerFrame> {
        let before = self.sent.replace(list.clone());
        if before.is_some_and(|sent| Arc::ptr_eq(&sent, list) || sent.entries == list.entries) {
            return Vec::new();
        }
        let part = |lines: &str, has_more| {
            let changed = PeerChanged {
                profile: profile.clone(),
                ext: Vec::new(),
            };
            PeerFrame::Changed(changed.with_deny_part(lines, has_more))
        };
        let (mut frames, mut lines) = (Vec::new(), String::new());
        for entry in &list.entries {
            if lines.len() >= PART_BYTES {
                frames.push(part(&std::mem::take(&mut lines), true));
            }
            lines += &format!("{entry}\n");
        }
        frames.push(part(&lines, false));
        frames
    }
}

impl Peers {
    /// Adds a part to the `received` entries. Only a complete list replaces the previous one of the peer.
    pub(super) fn receive_deny_part(
        &self,
        link: &PeerLink,
        received: &mut BTreeSet<DenyEntry>,
        (lines, has_more): (&str, bool),
    ) {
        // Later versions may have other kinds of entries.
        let entries = lines
            .lines()
            .filter_map(|line| DenyEntry::parse(line, &self.settings.cluster).ok());
        received.extend(entries.take(ENTRIES_MAX - received.len()));
        if has_more {
            return;
        }
        let entries = std::mem::take(received);
        // Equal lists share their memory.
        let links = self.links.all();
        let others = links.iter().filter_map(|link| link.deny_list().complete());
        let mut known = others.chain([self.settings.config().deny.clone()]);
        let equal = known.find(|list| list.entries == entries);
        let list = equal.unwrap_or_else(|| {
            Arc::new(DenyList {
                file: None,
                entries,
            })
        });
        self.links.set_deny_list(link, PeerDenyList::Complete(list));
    }
}
