//! Systems without events. No value of these types can exist.

use std::io;
use std::path::Path;

use super::{Event, Scope};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Absent {}

pub(super) type WatchId = Absent;
pub(super) type Watches = Absent;
pub(super) type EventQueue = Absent;
pub(super) type Events = Absent;

pub(super) fn open() -> io::Result<Option<(Watches, EventQueue)>> {
    Ok(None)
}

impl Absent {
    pub(super) fn add(&mut self, _path: &Path, _scope: Scope, _widens: bool) -> io::Result<Self> {
        match *self {}
    }

    pub(super) fn remove(&mut self, _watch: Self) {
        match *self {}
    }

    pub(super) fn listen(self) -> io::Result<Self> {
        match self {}
    }

    pub(super) async fn next(&mut self) -> Option<io::Result<Event>> {
        match *self {}
    }
}
