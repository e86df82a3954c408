//! What earlier connections have shown about their targets. Losing a note costs only some dials.

use std::collections::HashMap;
use std::sync::Arc;

use mesh_io::http::idle::IdleLimit;
use parking_lot::Mutex;
use rustls::pki_types::ServerName;

use super::PoolKey;

/// The most notes of an ingress. It forgets all of them when there is no room for another.
const NOTES_MAX: usize = 8192;

#[derive(Debug, Default)]
pub(super) struct TargetNotes(Mutex<HashMap<PoolKey, Note>>);

#[derive(Debug, Default)]
struct Note {
    idle_limit: Arc<IdleLimit>,
    /// The name with which a handshake has succeeded after another one had failed.
    accepted_name: Option<ServerName<'static>>,
}

impl TargetNotes {
    pub(super) fn idle_limit(&self, key: &PoolKey) -> Arc<IdleLimit> {
        self.with(key, |note| note.idle_limit.clone())
    }

    pub(super) fn accepted_name(&self, key: &PoolKey) -> Option<ServerName<'static>> {
        self.0.lock().get(key)?.accepted_name.clone()
    }

    pub(super) fn accept_name(&self, key: &PoolKey, name: ServerName<'static>) {
        self.with(key, |note| note.accepted_name = Some(name));
    }

    fn with<T>(&self, key: &PoolKey, access: impl FnOnce(&mut Note) -> T) -> T {
        let mut notes = self.0.lock();
        if let Some(note) = notes.get_mut(key) {
            return access(note);
        }
        if notes.len() == NOTES_MAX {
            notes.clear();
        }
        access(notes.entry(key.clone()).or_default())
    }
}
