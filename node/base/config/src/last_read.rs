//! Lets a reload continue although a disk hangs: a file that does not respond counts as unchanged.
//!
//! Each file operation of a load goes through [`access`]. The results are in a variable of the thread, because only
//! a running node has earlier ones, and all other loads share the same code.

use std::any::{Any, TypeId};
use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mesh_io::disk;

/// By the path, and the type of the function that has read it.
type Results = HashMap<(PathBuf, TypeId), Arc<dyn Any + Send + Sync>>;

thread_local! {
    /// The previous read, and the one that runs.
    static READS: RefCell<Option<(LastRead, LastRead)>> = const { RefCell::new(None) };
}

/// The results of the file operations of a load. They include keys and tokens.
#[derive(Clone, Default)]
pub struct LastRead {
    results: Arc<Results>,
    hung: BTreeSet<PathBuf>,
}

impl LastRead {
    /// Runs `load`, which gets the results of `self` for files that do not respond. Also returns its own results.
    pub fn repeat<T>(&self, load: impl FnOnce() -> T) -> (T, Self) {
        READS.set(Some((self.clone(), Self::default())));
        let loaded = load();
        (loaded, READS.take().unwrap_or_default().1)
    }

    /// Adds the results of `earlier` that this read lacks.
    pub fn complete_with(&mut self, earlier: &Self) {
        let results = Arc::make_mut(&mut self.results);
        for (key, result) in earlier.results.iter() {
            results.entry(key.clone()).or_insert_with(|| result.clone());
        }
    }

    /// The files that did not respond.
    pub fn hung(&self) -> &BTreeSet<PathBuf> {
        &self.hung
    }
}

/// Returns the result of `read`, or its last one if `path` does not respond. `None` means that there is neither.
pub(super) fn access<T, F>(path: &Path, read: F) -> Option<T>
where
    T: Clone + Send + Sync + 'static,
    F: Fn(&Path) -> T + Clone + Send + 'static,
{
    if READS.with_borrow(Option::is_none) {
        return Some(read(path));
    }
    let fresh = disk::try_one(path, read);
    let key = (path.to_owned(), TypeId::of::<F>());
    READS.with_borrow_mut(|reads| {
        let (previous, current) = reads.as_mut()?;
        let result: Arc<dyn Any + Send + Sync> = if let Some(fresh) = fresh {
            Arc::new(fresh)
        } else {
            current.hung.insert(path.to_owned());
            let last = current.results.get(&key).or(previous.results.get(&key));
            last?.clone()
        };
        Arc::make_mut(&mut current.results).insert(key, result.clone());
        result.downcast_ref().cloned()
    })
}
