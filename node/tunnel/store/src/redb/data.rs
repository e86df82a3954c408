//! The contents of the file: four tables, and the transactions on them.
//!
//! | table | key | value |
//! |---|---|---|
//! | `mesh-store` | text | format, revision, last revision removed from the history, bytes of history |
//! | `entries` | key | revision of creation, of the value, expiry, value |
//! | `history` | revision | the change |
//! | `ends` | expiry, key | |

use std::path::Path;

use bytes::Bytes;
use redb::{
    Database, ReadTransaction, ReadableDatabase as _, ReadableTable, ReadableTableMetadata as _,
    Table, TableDefinition, WriteTransaction,
};

use crate::{ENTRIES_MAX, Entry, Event, Listing, Revision, StoreError, check_limit};

/// The name of this table distinguishes a store from other redb files.
const META: TableDefinition<'_, &str, u64> = TableDefinition::new(META_NAME);
const ENTRIES: TableDefinition<'_, &str, EntryRow<'_>> = TableDefinition::new("entries");
const HISTORY: TableDefinition<'_, u64, HistoryRow<'_>> = TableDefinition::new("history");
const EXPIRIES: TableDefinition<'_, (u64, &str), ()> = TableDefinition::new("ends");

pub(super) const META_NAME: &str = "mesh-store";

/// Created, modified, expiry in ms since 1970 (0: none), value.
type EntryRow<'a> = (u64, u64, u64, &'a [u8]);
/// Key, created (0: a deletion), value.
type HistoryRow<'a> = (&'a str, u64, &'a [u8]);

const FORMAT: u64 = 1;
/// The revision of an empty store, as in etcd.
const FIRST_REVISION: u64 = 1;

/// The maximum number of changes that a watch receives at once.
const EVENTS_AT_ONCE_MAX: usize = 256;
/// The maximum number of past changes that are scanned for them at once.
const SCANNED_AT_ONCE_MAX: usize = 4096;
/// The maximum number of entries that expire in one transaction.
const EXPIRED_AT_ONCE_MAX: usize = 1024;

/// The limits of a file store.
#[derive(Debug, Clone, Copy)]
pub struct RedbLimits {
    /// The maximum number of entries.
    pub entries_max: usize,
    /// The number of past changes that are kept for watches that resume.
    pub history_events_max: u64,
    /// The size of the keys and values in these changes, in bytes.
    pub history_bytes_max: u64,
}

impl Default for RedbLimits {
    fn default() -> Self {
        Self {
            entries_max: ENTRIES_MAX,
            history_events_max: 10_000,
            history_bytes_max: 16 << 20,
        }
    }
}

/// An open database with its path and limits.
pub(super) struct Tables<'a> {
    pub(super) database: &'a Database,
    pub(super) path: &'a Path,
    pub(super) limits: RedbLimits,
}

/// Changes for a watch.
pub(super) struct Batch {
    pub(super) events: Vec<Event>,
    /// All changes up to this revision were scanned.
    pub(super) up_to: Revision,
    /// There are no further changes.
    pub(super) is_last: bool,
}

impl Tables<'_> {
    /// Creates the tables of an empty store.
    pub(super) fn initialise(&self) -> Result<(), StoreError> {
        self.write(|tx| {
            let mut meta = self.open(tx.open_table(META))?;
            self.ok(meta.insert("format", FORMAT))?;
            self.ok(meta.insert("revision", FIRST_REVISION))?;
            self.ok(meta.insert("forgotten", 0))?;
            self.ok(meta.insert("history_bytes", 0))?;
            self.open(tx.open_table(ENTRIES))?;
            self.open(tx.open_table(HISTORY))?;
            self.open(tx.open_table(EXPIRIES))?;
            Ok(())
        })
    }

    /// Reads all tables, and checks that they are consistent.
    pub(super) fn check(&self) -> Result<(), StoreError> {
        let tx = self.begin_read()?;
        let mut names = self.ok(tx.list_tables())?;
        if !names.any(|table| redb::TableHandle::name(&table) == META_NAME) {
            return Err(self.foreign("it is a redb file of another program"));
        }
        let meta = self.open(tx.open_table(META))?;
        let format = self.meta(&meta, "format")?;
        if format != FORMAT {
            return Err(self.foreign(&format!(
                "it has format {format}, and this version reads format {FORMAT}"
            )));
        }
        let revision = self.meta(&meta, "revision")?;
        let forgotten = self.meta(&meta, "forgotten")?;
        let entries = self.open(tx.open_table(ENTRIES))?;
        let ends = self.open(tx.open_table(EXPIRIES))?;
        let mut expiring = 0;
        for row in self.ok(entries.iter())? {
            let (key, row) = self.ok(row)?;
            let (created, modified, expires_ms, _) = row.value();
            if created > modified || modified > revision {
                return Err(self.corrupt("an entry is newer than the store"));
            }
            if expires_ms != 0 {
                expiring += 1;
                if self.ok(ends.get((expires_ms, key.value())))?.is_none() {
                    return Err(self.corrupt("the expiry of an entry is not in the index"));
                }
            }
        }
        if self.ok(ends.len())? != expiring {
            return Err(self.corrupt("the index of expiries has an entry that does not exist"));
        }
        let history = self.open(tx.open_table(HISTORY))?;
        let (mut bytes, mut next) = (0, forgotten.max(FIRST_REVISION) + 1);
        for row in self.ok(history.iter())? {
            let (number, row) = self.ok(row)?;
            let (key, _, value) = row.value();
            if number.value() != next {
                return Err(self.corrupt("the history lacks a change"));
            }
            next += 1;
            bytes += history_bytes(key, value);
        }
        if next != revision + 1 || bytes != self.meta(&meta, "history_bytes")? {
            return Err(self.corrupt("the history does not match the current revision"));
        }
        Ok(())
    }

    pub(super) fn revision(&self) -> Result<u64, StoreError> {
        let tx = self.begin_read()?;
        let meta = self.open(tx.open_table(META))?;
        self.meta(&meta, "revision")
    }

    /// Returns when the next entry expires, in ms since 1970; `u64::MAX` if none does.
    pub(super) fn next_expiry_ms(&self) -> Result<u64, StoreError> {
        let tx = self.begin_read()?;
        let ends = self.open(tx.open_table(EXPIRIES))?;
        let first = self.ok(ends.first())?;
        Ok(first.map_or(u64::MAX, |(key, _)| key.value().0))
    }

    pub(super) fn get(&self, key: &str) -> Result<Option<Entry>, StoreError> {
        let tx = self.begin_read()?;
        let entries = self.open(tx.open_table(ENTRIES))?;
        let row = self.ok(entries.get(key))?;
        Ok(row.map(|row| entry(key, row.value())))
    }

    pub(super) fn list(&self, prefix: &str) -> Result<Listing, StoreError> {
        let tx = self.begin_read()?;
        let meta = self.open(tx.open_table(META))?;
        let table = self.open(tx.open_table(ENTRIES))?;
        let mut entries = Vec::new();
        for row in self.ok(table.range(prefix..))? {
            let (key, row) = self.ok(row)?;
            if !key.value().starts_with(prefix) {
                break;
            }
            entries.push(entry(key.value(), row.value()));
        }
        Ok(Listing {
            entries,
            revision: Revision(self.meta(&meta, "revision")?),
        })
    }

    pub(super) fn put(
        &self,
        key: &str,
        value: &[u8],
        expected: Revision,
        expires_ms: Option<u64>,
    ) -> Result<Revision, StoreError> {
        self.write(|tx| {
            let mut entries = self.open(tx.open_table(ENTRIES))?;
            let before = self.ok(entries.get(key))?.map(|row| {
                let (created, modified, expires_ms, _) = row.value();
                (created, modified, expires_ms)
            });
            let current = Revision(before.map_or(0, |(_, modified, _)| modified));
            if current != expected {
                return Err(StoreError::Conflict { current });
            }
            if before.is_none() {
                let count = usize::try_from(self.ok(entries.len())?).unwrap_or(usize::MAX);
                let max = self.limits.entries_max;
                check_limit("a store", "entries", count.saturating_add(1), max)?;
            }
            let mut ends = self.open(tx.open_table(EXPIRIES))?;
            if let Some((_, _, old_expires_ms @ 1..)) = before {
                self.ok(ends.remove((old_expires_ms, key)))?;
            }
            // Zero means no expiry. An expiry in the first millisecond of 1970 is past in any case.
            let expires_ms = expires_ms.map_or(0, |expires_ms| expires_ms.max(1));
            if expires_ms != 0 {
                self.ok(ends.insert((expires_ms, key), ()))?;
            }
            let mut meta = self.open(tx.open_table(META))?;
            let revision = self.meta(&meta, "revision")?.saturating_add(1);
            let created = before.map_or(revision, |(created, ..)| created);
            self.append_history(tx, &mut meta, (key, created, value))?;
            self.ok(entries.insert(key, (created, revision, expires_ms, value)))?;
            Ok(Revision(revision))
        })
    }

    pub(super) fn delete(
        &self,
        key: &str,
        expected: Option<Revision>,
    ) -> Result<Option<Revision>, StoreError> {
        let current = self
            .get(key)?
            .map_or(Revision::NONE, |entry| entry.modified);
        if expected.is_some_and(|expected| expected != current) {
            return Err(StoreError::Conflict { current });
        }
        if current == Revision::NONE {
            return Ok(None);
        }
        self.write(|tx| self.remove(tx, key).map(Revision).map(Some))
    }

    /// Deletes the entries that have expired at `now_ms`.
    pub(super) fn expire_entries(&self, now_ms: u64) -> Result<(), StoreError> {
        while self.next_expiry_ms()? <= now_ms {
            self.write(|tx| {
                let expired: Vec<String> = {
                    let ends = self.open(tx.open_table(EXPIRIES))?;
                    self.ok(ends.range(..=(now_ms, "\u{10ffff}")))?
                        .take(EXPIRED_AT_ONCE_MAX)
                        .map(|row| Ok(self.ok(row)?.0.value().1.to_owned()))
                        .collect::<Result<_, StoreError>>()?
                };
                for key in expired {
                    self.remove(tx, &key)?;
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Returns an error if the history does not have all changes after `after`.
    pub(super) fn check_history(&self, after: Revision) -> Result<(), StoreError> {
        let tx = self.begin_read()?;
        let meta = self.open(tx.open_table(META))?;
        self.check_history_has(&meta, after)
    }

    fn check_history_has(
        &self,
        meta: &impl ReadableTable<&'static str, u64>,
        after: Revision,
    ) -> Result<(), StoreError> {
        let known = self.meta(meta, "forgotten")?..=self.meta(meta, "revision")?;
        if known.contains(&after.0) {
            Ok(())
        } else {
            Err(StoreError::Compacted)
        }
    }

    pub(super) fn changes_after(&self, prefix: &str, after: Revision) -> Result<Batch, StoreError> {
        let tx = self.begin_read()?;
        let meta = self.open(tx.open_table(META))?;
        self.check_history_has(&meta, after)?;
        let history = self.open(tx.open_table(HISTORY))?;
        let mut batch = Batch {
            events: Vec::new(),
            up_to: after,
            is_last: true,
        };
        for (scanned, row) in self
            .ok(history.range(after.0.saturating_add(1)..))?
            .enumerate()
        {
            if batch.events.len() == EVENTS_AT_ONCE_MAX || scanned == SCANNED_AT_ONCE_MAX {
                batch.is_last = false;
                break;
            }
            let (number, row) = self.ok(row)?;
            let revision = Revision(number.value());
            batch.up_to = revision;
            let (key, created, value) = row.value();
            if !key.starts_with(prefix) {
                continue;
            }
            batch.events.push(match created {
                0 => Event::Delete {
                    key: key.to_owned(),
                    revision,
                },
                _ => Event::Put(entry(key, (created, revision.0, 0, value))),
            });
        }
        Ok(batch)
    }

    /// Removes an existing entry. Returns the revision of the change.
    fn remove(&self, tx: &WriteTransaction, key: &str) -> Result<u64, StoreError> {
        let mut entries = self.open(tx.open_table(ENTRIES))?;
        let expires_ms = match self.ok(entries.remove(key))? {
            Some(row) => row.value().2,
            None => {
                return Err(self.corrupt("the index of expiries has an entry that does not exist"));
            }
        };
        if expires_ms != 0 {
            let mut ends = self.open(tx.open_table(EXPIRIES))?;
            self.ok(ends.remove((expires_ms, key)))?;
        }
        let mut meta = self.open(tx.open_table(META))?;
        self.append_history(tx, &mut meta, (key, 0, &[]))
    }

    /// Adds a change to the history, and removes the oldest changes beyond the limits. Returns the
    /// new revision.
    fn append_history(
        &self,
        tx: &WriteTransaction,
        meta: &mut Table<'_, &'static str, u64>,
        row: HistoryRow<'_>,
    ) -> Result<u64, StoreError> {
        let revision = self.meta(meta, "revision")?.saturating_add(1);
        let mut bytes = self.meta(meta, "history_bytes")? + history_bytes(row.0, row.2);
        let mut history = self.open(tx.open_table(HISTORY))?;
        self.ok(history.insert(revision, row))?;
        while self.ok(history.len())? > self.limits.history_events_max.max(1)
            || bytes > self.limits.history_bytes_max
        {
            let Some((number, oldest)) = self.ok(history.pop_first())? else {
                break;
            };
            let (key, _, value) = oldest.value();
            bytes = bytes.saturating_sub(history_bytes(key, value));
            self.ok(meta.insert("forgotten", number.value()))?;
        }
        self.ok(meta.insert("history_bytes", bytes))?;
        self.ok(meta.insert("revision", revision))?;
        Ok(revision)
    }

    fn begin_read(&self) -> Result<ReadTransaction, StoreError> {
        self.ok(self.database.begin_read())
    }

    /// Runs one transaction, which is on the disk when this returns. It has no effect if `work` fails.
    fn write<T>(
        &self,
        work: impl FnOnce(&WriteTransaction) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let tx = self.ok(self.database.begin_write())?;
        let done = work(&tx)?;
        tx.commit().map_err(|error| {
            let mut error = self.failed(&error.into());
            if let StoreError::Unreachable { maybe_done, .. } = &mut error {
                *maybe_done = true;
            }
            error
        })?;
        Ok(done)
    }

    fn meta(
        &self,
        meta: &impl ReadableTable<&'static str, u64>,
        name: &str,
    ) -> Result<u64, StoreError> {
        match self.ok(meta.get(name))? {
            Some(number) => Ok(number.value()),
            None => Err(self.corrupt(&format!("it has no {name}"))),
        }
    }

    /// Returns the table. If it is missing or has other types, the store is damaged.
    fn open<T>(&self, table: Result<T, redb::TableError>) -> Result<T, StoreError> {
        table.map_err(|error| {
            if let redb::TableError::Storage(error) = error {
                self.failed(&error.into())
            } else {
                self.corrupt(&error.to_string())
            }
        })
    }

    fn ok<T, E: Into<redb::Error>>(&self, result: Result<T, E>) -> Result<T, StoreError> {
        result.map_err(|error| self.failed(&error.into()))
    }

    fn failed(&self, error: &redb::Error) -> StoreError {
        convert_error(self.path, error)
    }

    fn corrupt(&self, what: &str) -> StoreError {
        StoreError::corrupt(self.path, what)
    }

    fn foreign(&self, what: &str) -> StoreError {
        StoreError::foreign(self.path, what)
    }
}

/// Converts an error of redb.
pub(super) fn convert_error(path: &Path, error: &redb::Error) -> StoreError {
    if let redb::Error::Corrupted(what) = error {
        return StoreError::corrupt(path, what);
    }
    StoreError::unreachable(format!("{}: {error}", path.display()))
}

/// The size of a past change, as counted for `history_bytes_max`.
fn history_bytes(key: &str, value: &[u8]) -> u64 {
    (key.len() + value.len()) as u64
}

fn entry(key: &str, (created, modified, _, value): EntryRow<'_>) -> Entry {
    Entry {
        key: key.to_owned(),
        value: Bytes::copy_from_slice(value),
        created: Revision(created),
        modified: Revision(modified),
    }
}
