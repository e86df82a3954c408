//! The inodes that the kernel knows of a volume, and the cache of their attributes.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fuser::asynchronous::Result;
use fuser::{Errno, FileType, INodeNo};
use tokio::time::Instant;

use super::attributes::Attributes;
use super::client::RemoteFile;
use super::walk::Walk;

/// The time for which a response of the agent is used.
pub(super) const CACHE_DURATION: Duration = Duration::from_millis(1500);

/// The names and types in a directory.
pub(super) type DirectoryEntries = Arc<[(String, FileType)]>;

/// The table of inodes.
///
/// The kernel has one size and one page cache for an inode. While a file is open, its inode is therefore *bound* to
/// the version that was opened first. When its name leads to another version, the inode is *detached* from the name,
/// and the name gets a new one. Programs keep using a detached inode through their open files, as on a local disk.
///
/// The kernel bounds the table: it forgets the inodes that it evicts.
pub(super) struct Inodes {
    inodes: HashMap<INodeNo, Inode>,
    /// The inodes that are not detached, by their directory and name.
    names: HashMap<(INodeNo, String), INodeNo>,
    /// Contains all inodes that are bound.
    bound: HashSet<INodeNo>,
    listings: HashMap<INodeNo, Cached<Listing>>,
    /// Cached values from before this time have expired.
    valid_from: Instant,
    /// The time of the last rename. A link's target depends on its path, and may leave the volume from another one.
    renamed_at: Instant,
    last_number: u64,
}

struct Inode {
    parent: INodeNo,
    name: String,
    kind: FileType,
    /// The number of references that the kernel holds.
    lookups: u64,
    /// The version to which the inode is bound. Its open files keep that alive.
    version: Weak<RemoteFile>,
    attributes: Option<Cached<Attributes>>,
    /// The time at which the name last led to this inode.
    confirmed_at: Instant,
    link_target: Option<Cached<PathBuf>>,
    /// Counts this mount's changes to the file, or to the entries of the directory.
    changes: u64,
    /// Of a directory that was listed.
    walk: Option<Box<Walk>>,
}

struct Listing {
    /// `None` after this mount has added or removed one.
    entries: Option<DirectoryEntries>,
    /// Of the entries that have no inode.
    attributes: HashMap<String, Attributes>,
}

struct Cached<T> {
    value: T,
    at: Instant,
}

impl<T> Cached<T> {
    fn new(value: T) -> Self {
        Self {
            value,
            at: Instant::now(),
        }
    }
}

impl Inode {
    fn new(parent: INodeNo, name: &str, kind: FileType) -> Self {
        Self {
            parent,
            name: name.to_owned(),
            kind,
            lookups: 0,
            version: Weak::new(),
            attributes: None,
            confirmed_at: Instant::now(),
            link_target: None,
            changes: 0,
            walk: None,
        }
    }

    fn is_bound(&self) -> bool {
        self.version.strong_count() > 0
    }
}

impl Inodes {
    pub(super) fn new() -> Self {
        let root = Inode::new(INodeNo::ROOT, "", FileType::Directory);
        Self {
            inodes: HashMap::from([(INodeNo::ROOT, root)]),
            names: HashMap::new(),
            bound: HashSet::new(),
            listings: HashMap::new(),
            valid_from: Instant::now(),
            renamed_at: Instant::now(),
            last_number: INodeNo::ROOT.0,
        }
    }

    /// Fails with `ESTALE` if the inode is detached.
    pub(super) fn path(&self, mut ino: INodeNo) -> Result<String> {
        let mut names = Vec::new();
        while ino != INodeNo::ROOT {
            let inode = self.inodes.get(&ino).ok_or(Errno::ESTALE)?;
            if self.child(inode.parent, &inode.name) != Some(ino) {
                return Err(Errno::ESTALE);
            }
            names.push(inode.name.as_str());
            ino = inode.parent;
        }
        names.reverse();
        Ok(format!("/{}", names.join("/")))
    }

    pub(super) fn path_in(&self, parent: INodeNo, name: &str) -> Result<String> {
        let directory = self.path(parent)?;
        Ok(format!("{}/{name}", directory.trim_end_matches('/')))
    }

    /// Returns the path that the inode has, or had when it was detached.
    pub(super) fn last_path(&self, ino: INodeNo) -> Result<String> {
        let inode = self.inodes.get(&ino).ok_or(Errno::ESTALE)?;
        self.path_in(inode.parent, &inode.name)
    }

    pub(super) fn child(&self, parent: INodeNo, name: &str) -> Option<INodeNo> {
        self.names.get(&(parent, name.to_owned())).copied()
    }

    /// Returns the version to which the inode is bound.
    pub(super) fn version(&self, ino: INodeNo) -> Option<Arc<RemoteFile>> {
        self.inodes.get(&ino)?.version.upgrade()
    }

    /// Binds an inode that is not bound.
    pub(super) fn bind(&mut self, ino: INodeNo, version: &Arc<RemoteFile>) {
        self.bound
            .retain(|ino| self.inodes.get(ino).is_some_and(Inode::is_bound));
        if let Some(inode) = self.inodes.get_mut(&ino) {
            inode.version = Arc::downgrade(version);
            self.bound.insert(ino);
        }
    }

    /// Returns the names of the open files, without their directories.
    pub(super) fn open_names(&self) -> impl Iterator<Item = &str> {
        self.bound
            .iter()
            .filter_map(|ino| self.inodes.get(ino))
            .filter(|inode| inode.is_bound())
            .map(|inode| inode.name.as_str())
    }

    /// Records what a name leads to, and counts a reference of the kernel to the returned inode. The caller has
    /// detached an inode that is bound to another version.
    pub(super) fn enter(&mut self, parent: INodeNo, name: &str, found: Attributes) -> INodeNo {
        self.enter_cached(parent, name, Cached::new(found))
    }

    fn enter_cached(&mut self, parent: INodeNo, name: &str, found: Cached<Attributes>) -> INodeNo {
        let kind = found.value.kind;
        let known = self
            .child(parent, name)
            .filter(|ino| self.inodes.get(ino).is_some_and(|inode| inode.kind == kind));
        let ino = known.unwrap_or_else(|| {
            self.last_number += 1;
            INodeNo(self.last_number)
        });
        self.names.insert((parent, name.to_owned()), ino);
        if let Some(listing) = self.listings.get_mut(&parent) {
            listing.value.attributes.remove(name);
        }
        let inode = self
            .inodes
            .entry(ino)
            .or_insert_with(|| Inode::new(parent, name, kind));
        inode.lookups += 1;
        inode.confirmed_at = found.at;
        inode.attributes = Some(found);
        ino
    }

    /// Looks a name up in the cache, and counts a reference of the kernel to the returned inode.
    pub(super) fn look_up(&mut self, parent: INodeNo, name: &str) -> Option<(INodeNo, Attributes)> {
        if let Some(ino) = self.child(parent, name) {
            let attributes = self.attributes(ino)?;
            if !self.is_fresh(self.inodes.get(&ino)?.confirmed_at) {
                return None;
            }
            self.inodes.get_mut(&ino)?.lookups += 1;
            return Some((ino, attributes));
        }
        let listing = self.listings.get(&parent)?;
        let value = *self.fresh(listing)?.attributes.get(name)?;
        let at = listing.at;
        Some((self.enter_cached(parent, name, Cached { value, at }), value))
    }

    pub(super) fn forget(&mut self, ino: INodeNo, lookups: u64) {
        let Some(inode) = self.inodes.get_mut(&ino) else {
            return;
        };
        inode.lookups = inode.lookups.saturating_sub(lookups);
        if inode.lookups == 0 && ino != INodeNo::ROOT {
            self.detach(ino);
            self.inodes.remove(&ino);
            self.listings.remove(&ino);
        }
    }

    pub(super) fn detach(&mut self, ino: INodeNo) {
        if let Some(inode) = self.inodes.get(&ino)
            && self.child(inode.parent, &inode.name) == Some(ino)
        {
            self.names.remove(&(inode.parent, inode.name.clone()));
        }
    }

    pub(super) fn attributes(&self, ino: INodeNo) -> Option<Attributes> {
        let cached = self.inodes.get(&ino)?.attributes.as_ref()?;
        self.fresh(cached).copied()
    }

    /// Returns the attributes even if they have expired, but not after a change by this mount.
    pub(super) fn last_attributes(&self, ino: INodeNo) -> Option<Attributes> {
        Some(self.inodes.get(&ino)?.attributes.as_ref()?.value)
    }

    /// Detaches the inode, and fails with `ESTALE`, if the type has changed.
    pub(super) fn set_attributes(&mut self, ino: INodeNo, found: Attributes) -> Result<()> {
        let inode = self.inodes.get_mut(&ino).ok_or(Errno::ESTALE)?;
        if inode.kind != found.kind {
            self.detach(ino);
            return Err(Errno::ESTALE);
        }
        inode.attributes = Some(Cached::new(found));
        Ok(())
    }

    pub(super) fn link_target(&self, ino: INodeNo) -> Option<PathBuf> {
        let cached = self.inodes.get(&ino)?.link_target.as_ref()?;
        let is_in_place = cached.at > self.renamed_at;
        self.fresh(cached).filter(|_| is_in_place).cloned()
    }

    pub(super) fn set_link_target(&mut self, ino: INodeNo, target: PathBuf) {
        if let Some(inode) = self.inodes.get_mut(&ino) {
            inode.link_target = Some(Cached::new(target));
        }
    }

    pub(super) fn entries(&self, directory: INodeNo) -> Option<DirectoryEntries> {
        self.fresh(self.listings.get(&directory)?)?.entries.clone()
    }

    /// Caches a listing that began at `started`, so that a program can examine its entries without further requests.
    ///
    /// The listing expires [`CACHE_DURATION`] after its end, because a slow one would otherwise be useless. It does not
    /// replace attributes that have arrived since its start, which may be newer.
    pub(super) fn set_listing(
        &mut self,
        directory: INodeNo,
        entries: DirectoryEntries,
        mut attributes: HashMap<String, Attributes>,
        started: Instant,
    ) {
        // It may contain the file whose replacement or removal has expired the cache.
        if started < self.valid_from {
            return;
        }
        // A listing cannot show whether an open file was replaced, nor the size of its replacement.
        for name in self.open_names() {
            attributes.remove(name);
        }
        attributes.retain(|name, found| {
            let Some(ino) = self.child(directory, name) else {
                return true;
            };
            let inode = self.inodes.get(&ino);
            let cached = inode.and_then(|inode| inode.attributes.as_ref());
            if cached.is_none_or(|cached| cached.at < started)
                && self.set_attributes(ino, *found).is_ok()
                && let Some(inode) = self.inodes.get_mut(&ino)
            {
                inode.confirmed_at = Instant::now();
            }
            false
        });
        self.listings
            .retain(|_, listing| listing.at.elapsed() < CACHE_DURATION);
        let listing = Listing {
            entries: Some(entries),
            attributes,
        };
        self.listings.insert(directory, Cached::new(listing));
    }

    /// Records how long it took to list a directory, and starts to count its misses.
    pub(super) fn record_listing_time(&mut self, directory: INodeNo, took: Duration) {
        if let Some(walk) = self.walk(directory) {
            walk.record_listing(took);
        } else if let Some(inode) = self.inodes.get_mut(&directory) {
            inode.walk = Some(Box::new(Walk::after_listing(took)));
        }
    }

    /// Records that the cache has answered a lookup in `directory`.
    pub(super) fn record_hit(&mut self, directory: INodeNo) {
        if self.has_fresh_listing(directory)
            && let Some(walk) = self.walk(directory)
        {
            walk.record_hit();
        }
    }

    /// Records that the agent has found an entry of `directory`, in a request that began at `started`.
    pub(super) fn record_miss(&mut self, directory: INodeNo, started: Instant) {
        // With a fresh listing, the entry is new or has changed, and other entries are still cached.
        if !self.has_fresh_listing(directory)
            && let Some(walk) = self.walk(directory)
        {
            walk.record_miss(started);
        }
    }

    /// Returns whether the caller should list the directory again: see [`Walk`]. Only one caller gets `true`, and it
    /// must then call [`Self::end_repeated_listing`].
    pub(super) fn start_repeated_listing(&mut self, directory: INodeNo) -> bool {
        self.walk(directory).is_some_and(Walk::start_repetition)
    }

    pub(super) fn end_repeated_listing(&mut self, directory: INodeNo) {
        if let Some(walk) = self.walk(directory) {
            walk.end_repetition();
        }
    }

    /// Returns a number that rises with each change by this mount.
    pub(super) fn changes(&self, ino: INodeNo) -> u64 {
        self.inodes.get(&ino).map_or(0, |inode| inode.changes)
    }

    /// Records that this mount may have changed the content or the attributes of an inode.
    pub(super) fn record_change(&mut self, ino: INodeNo) {
        let Some(inode) = self.inodes.get_mut(&ino) else {
            return;
        };
        let old = inode.attributes.take();
        inode.changes += 1;
        let parent = inode.parent;
        if let Some(parent) = self.inodes.get_mut(&parent) {
            parent.changes += 1;
        }
        // The other names of the file are unknown.
        if old.is_some_and(|old| old.value.links > 1) {
            self.expire_all();
        }
    }

    /// Records that this mount may have added, replaced or removed a name.
    pub(super) fn record_entry_change(&mut self, parent: INodeNo, name: &str) {
        self.record_change(parent);
        if let Some(ino) = self.child(parent, name) {
            self.record_change(ino);
        }
        if let Some(listing) = self.listings.get_mut(&parent) {
            listing.value.entries = None;
            listing.value.attributes.remove(name);
        }
    }

    /// Detaches the inode of a name, and returns it.
    pub(super) fn remove(&mut self, parent: INodeNo, name: &str) -> Option<INodeNo> {
        self.names.remove(&(parent, name.to_owned()))
    }

    pub(super) fn rename(&mut self, old: (INodeNo, &str), new: (INodeNo, &str)) {
        self.renamed_at = Instant::now();
        let moved = self.remove(old.0, old.1);
        let (parent, name) = new;
        self.remove(parent, name);
        if let Some(ino) = moved
            && let Some(inode) = self.inodes.get_mut(&ino)
        {
            inode.parent = parent;
            inode.name = name.to_owned();
            self.names.insert((parent, name.to_owned()), ino);
        }
    }

    /// Expires the whole cache, after it has led a program to a file that the workload has replaced or removed, or
    /// after a change to a file with several names.
    pub(super) fn expire_all(&mut self) {
        self.valid_from = Instant::now();
    }

    /// Records that a name does not exist. If it did, a cached link may have led to it, as after an update of a
    /// ConfigMap.
    pub(super) fn record_missing(&mut self, parent: INodeNo, name: &str) {
        if let Some(ino) = self.child(parent, name)
            && let Some(inode) = self.inodes.get_mut(&ino)
            && !inode.is_bound()
            && inode.attributes.take().is_some()
        {
            self.expire_all();
        }
    }

    fn walk(&mut self, directory: INodeNo) -> Option<&mut Walk> {
        self.inodes.get_mut(&directory)?.walk.as_deref_mut()
    }

    fn has_fresh_listing(&self, directory: INodeNo) -> bool {
        let listing = self.listings.get(&directory);
        listing.is_some_and(|listing| self.is_fresh(listing.at))
    }

    fn fresh<'a, T>(&self, cached: &'a Cached<T>) -> Option<&'a T> {
        self.is_fresh(cached.at).then_some(&cached.value)
    }

    fn is_fresh(&self, at: Instant) -> bool {
        at > self.valid_from && at.elapsed() < CACHE_DURATION
    }
}
