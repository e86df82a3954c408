//! Events from inotify.

use std::io;
use std::path::Path;

use futures_util::StreamExt as _;
pub(super) use inotify::WatchDescriptor as WatchId;
use inotify::{EventMask, EventStream, Inotify, WatchMask};

use super::{Event, EventKind, Scope};

/// The size of the event buffer, in bytes: a dozen events with the longest names.
const EVENTS_BYTES: usize = 4096;

#[derive(Debug, Clone)]
pub(super) struct Watches(inotify::Watches);

#[derive(Debug)]
pub(super) struct EventQueue(Inotify);

#[derive(Debug)]
pub(super) struct Events(EventStream<[u8; EVENTS_BYTES]>);

pub(super) fn open() -> io::Result<Option<(Watches, EventQueue)>> {
    let inotify = Inotify::init()?;
    Ok(Some((Watches(inotify.watches()), EventQueue(inotify))))
}

impl Watches {
    pub(super) fn add(&mut self, path: &Path, scope: Scope, widens: bool) -> io::Result<WatchId> {
        // With EXCL_UNLINK, the writer of a file that was replaced does not count for its successor.
        let mut mask = WatchMask::DELETE_SELF | WatchMask::MOVE_SELF | WatchMask::EXCL_UNLINK;
        if scope >= Scope::Entries {
            mask |= WatchMask::ATTRIB
                | WatchMask::CLOSE_WRITE
                | WatchMask::CREATE
                | WatchMask::DELETE
                | WatchMask::MOVE;
        }
        mask.set(WatchMask::MODIFY, scope == Scope::Writes);
        mask.set(WatchMask::MASK_ADD, widens);
        self.0.add(path, mask)
    }

    pub(super) fn remove(&mut self, watch: WatchId) {
        let _ = self.0.remove(watch);
    }
}

impl EventQueue {
    pub(super) fn listen(self) -> io::Result<Events> {
        self.0.into_event_stream([0; EVENTS_BYTES]).map(Events)
    }
}

impl Events {
    pub(super) async fn next(&mut self) -> Option<io::Result<Event>> {
        Some(self.0.next().await?.map(|event| Event {
            watch: super::WatchId(event.wd),
            name: event.name,
            kind: kind(event.mask),
        }))
    }
}

fn kind(mask: EventMask) -> EventKind {
    let ends =
        EventMask::CLOSE_WRITE | EventMask::DELETE | EventMask::MOVED_FROM | EventMask::MOVED_TO;
    let is_file = !mask.contains(EventMask::ISDIR);
    if mask.contains(EventMask::Q_OVERFLOW) {
        EventKind::Lost
    } else if mask.contains(EventMask::IGNORED) {
        EventKind::Unwatched
    } else if mask.intersects(ends) {
        EventKind::Finished
    } else if is_file && mask.contains(EventMask::MODIFY) {
        EventKind::Written
    } else if is_file && mask.contains(EventMask::CREATE) {
        EventKind::Created
    } else {
        EventKind::Other
    }
}
