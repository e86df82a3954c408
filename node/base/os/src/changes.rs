//! Events for the changes of files. Only Linux has them; elsewhere, the caller polls [`crate::fs::status`].

#[cfg_attr(linux, path = "changes/linux.rs")]
#[cfg_attr(not(linux), path = "changes/polled.rs")]
mod system;

use std::ffi::OsString;
use std::io;
use std::path::Path;

/// The events that a watch reports. Each scope includes the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// The move or the removal of the file or directory itself.
    Itself,
    /// New, removed and moved entries, changed attributes, and the close of a writer.
    Entries,
    /// Each write.
    Writes,
}

/// Identifies the watch of one file or directory, whichever path leads to it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct WatchId(system::WatchId);

/// A change of a watched file or directory.
#[derive(Debug)]
pub struct Event {
    /// The watch that reports it.
    pub watch: WatchId,
    /// The entry of a directory, or `None` for the watched file or directory itself.
    pub name: Option<OsString>,
    /// What has happened.
    pub kind: EventKind,
}

/// What has happened to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    /// A file or a link to one was created.
    Created,
    /// A file was written.
    Written,
    /// A writer has closed the file, or the name was removed or refers to another file.
    Finished,
    /// The watch has ended.
    Unwatched,
    /// The queue was full, so events of any watch are missing.
    Lost,
    /// Any other change.
    Other,
}

/// Adds and removes watches. Clones share them.
#[derive(Debug, Clone)]
pub struct Watches(system::Watches);

/// The events of [`Watches`], before a runtime reads them.
#[derive(Debug)]
pub struct EventQueue(system::EventQueue);

/// The events of [`Watches`].
#[derive(Debug)]
pub struct Events(system::Events);

/// Returns an empty set of watches with its events, or `None` if this system has no events.
///
/// # Errors
/// Returns an error if a limit of the system is reached.
pub fn open() -> io::Result<Option<(Watches, EventQueue)>> {
    Ok(system::open()?.map(|(watches, queue)| (Watches(watches), EventQueue(queue))))
}

impl Watches {
    /// Watches `path` with at least this scope. Blocks on the disk.
    ///
    /// # Errors
    /// Returns an error if the path is missing or unreadable, or if a limit of the system is reached.
    pub fn widen(&mut self, path: &Path, scope: Scope) -> io::Result<WatchId> {
        self.0.add(path, scope, true).map(WatchId)
    }

    /// Like [`Self::widen`], but replaces the scope, during which events can be lost.
    ///
    /// # Errors
    /// As [`Self::widen`].
    pub fn replace(&mut self, path: &Path, scope: Scope) -> io::Result<WatchId> {
        self.0.add(path, scope, false).map(WatchId)
    }

    /// Ends a watch, unless the removal of its file has done so.
    pub fn remove(&mut self, watch: WatchId) {
        self.0.remove(watch.0);
    }
}

impl EventQueue {
    /// Registers the queue with the current runtime.
    ///
    /// # Errors
    /// Returns the error of the system.
    pub fn listen(self) -> io::Result<Events> {
        self.0.listen().map(Events)
    }
}

impl Events {
    /// Waits for the next event. Does not yield while events are waiting.
    pub async fn next(&mut self) -> Option<io::Result<Event>> {
        self.0.next().await
    }
}
