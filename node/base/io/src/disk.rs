//! File operations on a disk that may hang. No program can cancel such an operation, so its thread stays behind.
//!
//! This module records the operations that run in the process, so that a node can report the [`overdue`] ones. It also
//! limits their threads: [`run_blocking`] waits for a free one, and [`try_each`] skips the files that hang.

#[cfg(test)]
mod tests;
mod threads;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::Handle;

pub use self::threads::{run_blocking, write_in_time};
use crate::log_target;
use crate::tasks::{Erased, restore};

/// The duration after which an operation is overdue.
pub const OVERDUE: Duration = Duration::from_secs(10);

/// How long [`try_each`] waits for a file.
const WAIT: Duration = Duration::from_secs(2);

/// A file that has responded within this time is only slow. It gets twice its time, or it would never be read.
const SLOW_MAX: Duration = Duration::from_secs(10);

/// How long a slow file keeps the longer wait.
const SLOW_PERIOD: Duration = Duration::from_secs(60);

/// The interval at which [`try_each`] checks an operation that has not ended.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// With this many hung files, a whole file system counts as hung. One alone may be locked, or have a bad block.
const HUNG_PER_DEVICE_MAX: usize = 3;

/// The most paths whose file system is remembered.
const FILES_MAX: usize = 1 << 18;

static OPERATIONS: LazyLock<Mutex<Operations>> = LazyLock::new(Mutex::default);

#[derive(Default)]
struct Operations {
    next_id: u64,
    running: BTreeMap<u64, RunningOperation>,
    /// The file system of each path, which cannot be queried once it hangs. All other paths count as one more.
    devices: HashMap<PathBuf, u64>,
    slow: BTreeMap<PathBuf, SlowFile>,
}

struct RunningOperation {
    path: PathBuf,
    started: Instant,
    /// [`try_each`] no longer waits for it.
    is_abandoned: bool,
}

/// The last slow operation on a file.
struct SlowFile {
    ended: Instant,
    duration: Duration,
    /// Another one has preceded it.
    is_repeated: bool,
}

impl SlowFile {
    fn is_recent(&self) -> bool {
        self.ended.elapsed() < SLOW_PERIOD
    }
}

/// Records a file operation until it is dropped. Create it in the thread that blocks.
#[derive(Debug)]
#[must_use]
pub struct FileOperation(u64);

impl FileOperation {
    pub fn begin(path: &Path) -> Self {
        let mut operations = OPERATIONS.lock();
        let id = operations.reserve_ids(1);
        operations.begin(id, path)
    }
}

impl Drop for FileOperation {
    fn drop(&mut self) {
        OPERATIONS.lock().running.remove(&self.0);
    }
}

/// Returns the paths of the operations that have run for [`OVERDUE`], and those for which [`try_each`] keeps waiting longer.
pub fn overdue() -> Vec<PathBuf> {
    OPERATIONS.lock().overdue()
}

/// Whether [`try_each`] would skip `path` now.
pub fn is_hung(path: &Path) -> bool {
    OPERATIONS.lock().is_hung(path)
}

/// Returns the result of `read` for each path, or `None` if the file does not respond in time. A file is skipped until
/// its abandoned operation has ended. After such a file, a new clone of `read` continues.
///
/// It blocks. Outside a runtime there is no other thread, so it waits for every file.
pub fn try_each<T: Send + 'static>(
    paths: &[PathBuf],
    read: impl FnMut(&Path) -> T + Clone + Send + 'static,
) -> Vec<Option<T>> {
    let erased = try_each_erased(paths, &|| {
        let mut read = read.clone();
        Box::new(move |path| Box::new(read(path)))
    });
    let mut results = Vec::with_capacity(erased.len());
    for result in erased {
        results.push(result.map(restore));
    }
    results
}

type Read = Box<dyn FnMut(&Path) -> Erased + Send>;

fn try_each_erased(paths: &[PathBuf], new_read: &dyn Fn() -> Read) -> Vec<Option<Erased>> {
    let first_id = OPERATIONS.lock().reserve_ids(paths.len());
    let id = move |index: usize| first_id + index as u64;
    let Ok(runtime) = Handle::try_current() else {
        let mut read = new_read();
        let attempt = |(index, path): (_, &PathBuf)| attempt(id(index), path, &mut read);
        return paths.iter().enumerate().map(attempt).collect();
    };
    let paths = Arc::<[PathBuf]>::from(paths);
    let mut results = Vec::with_capacity(paths.len());
    while results.len() < paths.len() {
        let (done, all, mut read) = (results.len(), paths.clone(), new_read());
        // One thread does all files, because a switch of threads takes longer than most operations.
        let (sender, receiver) = sync_channel(paths.len() - done);
        runtime.spawn_blocking(move || {
            let mut rest = all.iter().enumerate().skip(done);
            rest.all(|(index, path)| sender.send(attempt(id(index), path, &mut read)).is_ok())
        });
        while let Some(path) = paths.get(results.len()) {
            match receiver.recv_timeout(CHECK_INTERVAL) {
                Ok(result) => {
                    results.push(result);
                    continue;
                }
                Err(RecvTimeoutError::Timeout) => {
                    if !OPERATIONS.lock().abandon_if_late(id(results.len())) {
                        continue;
                    }
                    tracing::warn!(
                        target: log_target::IO,
                        file = %path.display(),
                        "a file does not respond, so its changes do not apply until it does; check its disk"
                    );
                }
                // `read` has panicked, or the runtime is ending.
                Err(RecvTimeoutError::Disconnected) => {}
            }
            results.push(None);
            break;
        }
    }
    results
}

/// As [`try_each`], for one file.
pub fn try_one<T: Send + 'static>(
    path: &Path,
    read: impl FnMut(&Path) -> T + Clone + Send + 'static,
) -> Option<T> {
    try_each(&[path.to_owned()], read).pop().flatten()
}

fn attempt(id: u64, path: &Path, read: &mut Read) -> Option<Erased> {
    let _operation = {
        let mut operations = OPERATIONS.lock();
        if operations.is_hung(path) {
            return None;
        }
        operations.begin(id, path)
    };
    let started = now();
    let result = read(path);
    let device = mesh_os::fs::id(path).ok().map(|id| id.device);
    OPERATIONS.lock().record(path, device, started.elapsed());
    Some(result)
}

impl Operations {
    /// Returns the first of `count` consecutive ids.
    fn reserve_ids(&mut self, count: usize) -> u64 {
        let first = self.next_id;
        self.next_id += count as u64;
        first
    }

    fn begin(&mut self, id: u64, path: &Path) -> FileOperation {
        let operation = RunningOperation {
            path: path.to_owned(),
            started: now(),
            is_abandoned: false,
        };
        self.running.insert(id, operation);
        FileOperation(id)
    }

    fn abandoned(&self) -> impl Iterator<Item = &Path> {
        let running = self.running.values();
        running.filter_map(|operation| operation.is_abandoned.then_some(&*operation.path))
    }

    fn overdue(&self) -> Vec<PathBuf> {
        let running = self.running.values();
        let late = running.filter(|operation| operation.started.elapsed() >= OVERDUE);
        let slow = self
            .slow
            .iter()
            .filter(|(_, slow)| slow.is_repeated && slow.is_recent());
        let paths = late
            .map(|operation| &operation.path)
            .chain(slow.map(|(path, _)| path));
        BTreeSet::from_iter(paths).into_iter().cloned().collect()
    }

    fn is_hung(&self, path: &Path) -> bool {
        let is_neighbour = |hung: &&Path| self.devices.get(*hung) == self.devices.get(path);
        self.abandoned().any(|hung| hung == path)
            || self.abandoned().filter(is_neighbour).count() >= HUNG_PER_DEVICE_MAX
    }

    fn abandon_if_late(&mut self, id: u64) -> bool {
        let Some(operation) = self.running.get_mut(&id) else {
            return false;
        };
        let slow = self
            .slow
            .get(&operation.path)
            .filter(|slow| slow.is_recent());
        let wait = slow.map_or(WAIT, |slow| slow.duration * 2);
        operation.is_abandoned = operation.started.elapsed() >= wait;
        operation.is_abandoned
    }

    fn record(&mut self, path: &Path, device: Option<u64>, duration: Duration) {
        if (WAIT..=SLOW_MAX).contains(&duration) {
            self.slow.retain(|_, slow| slow.is_recent());
            let slow = SlowFile {
                ended: now(),
                duration,
                is_repeated: self.slow.contains_key(path),
            };
            self.slow.insert(path.to_owned(), slow);
        }
        // While a disk hangs, the records distinguish its files from the others.
        if self.devices.len() >= FILES_MAX && self.abandoned().next().is_none() {
            self.devices.clear();
        }
        // After an error, the last known device stays: the parent directory may be on another one.
        if let Some(device) = device.filter(|_| self.devices.len() < FILES_MAX) {
            self.devices.insert(path.to_owned(), device);
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "disks work in real time")]
fn now() -> Instant {
    Instant::now()
}
