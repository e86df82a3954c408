//! The keys of a proxy's QUIC endpoint, from its state directory.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use mesh_io::clock::WallClock;
use mesh_proto::epoch;
pub use mesh_quic::keys::EndpointKeys;
use rand::Rng;

use super::state_dir::StateDir;
pub use super::state_dir::StateError;

/// The state of one start of a proxy.
#[deprecated(note = "a proxy reads its state directory itself")]
#[derive(Debug, Clone)]
pub struct EndpointState {
    /// The epoch of the start. Of two starts with the same name, the one with the higher epoch is later.
    pub epoch: u64,
    /// Its keys.
    pub keys: EndpointKeys,
    /// Prevents other processes from using the directory.
    pub lock: Option<Arc<fs::File>>,
}

/// Opens the state directory `dir` for a start of a proxy.
///
/// # Errors
/// [`StateError`].
#[deprecated(note = "a proxy reads its state directory itself")]
#[expect(deprecated, reason = "the type that this function has always returned")]
pub fn load(dir: &Path, rng: &mut dyn Rng) -> Result<EndpointState, StateError> {
    let mut state = StateDir::open(dir, rng)?;
    let epoch = epoch::at_start(state.last_epoch(), WallClock::system().unix_seconds());
    state.store(epoch)?;
    Ok(EndpointState {
        epoch,
        keys: state.keys().clone(),
        lock: state.into_lock().map(Arc::new),
    })
}
