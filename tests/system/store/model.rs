//! Random operations against a map in memory, and watches that replay them.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use mesh_harness::Result;
use node::store::{Entry, Event, Revision, StoreError};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::over_engines;
use crate::store::support::{Engine, next_many};

over_engines! {
    random_operations_match_the_model;
}

const OPERATIONS: usize = 300;
const KEYS: [&str; 8] = ["t/a", "t/b", "t/ab", "t/", "u/a", "u", "t", "t0"];
const PREFIXES: [&str; 6] = ["", "t/", "t/a", "u", "u/", "x"];

/// The reference model: a map, and the list of all changes to it.
#[derive(Default)]
struct Model {
    entries: BTreeMap<String, Entry>,
    history: Vec<Event>,
    revision: Revision,
}

impl Model {
    fn current(&self, key: &str) -> Revision {
        self.entries
            .get(key)
            .map_or(Revision::NONE, |entry| entry.modified)
    }

    fn list(&self, prefix: &str) -> Vec<Entry> {
        let has_prefix = |entry: &&Entry| entry.key.starts_with(prefix);
        self.entries.values().filter(has_prefix).cloned().collect()
    }

    /// Sets the revision, which must be higher than all earlier ones.
    fn advance(&mut self, revision: Revision) -> Result {
        ensure!(
            revision > self.revision,
            "{revision} after {}",
            self.revision
        );
        self.revision = revision;
        Ok(())
    }

    fn put(&mut self, key: &str, value: Bytes, revision: Revision) -> Result {
        self.advance(revision)?;
        let created = self
            .entries
            .get(key)
            .map_or(revision, |entry| entry.created);
        let entry = Entry {
            key: key.to_owned(),
            value,
            created,
            modified: revision,
        };
        self.history.push(Event::Put(entry.clone()));
        self.entries.insert(key.to_owned(), entry);
        Ok(())
    }

    fn delete(&mut self, key: &str, revision: Revision) -> Result {
        self.advance(revision)?;
        self.entries.remove(key);
        self.history.push(Event::Delete {
            key: key.to_owned(),
            revision,
        });
        Ok(())
    }

    /// Returns the changes that a watch of `prefix` must return.
    fn after(&self, prefix: &str, after: Revision) -> Vec<Event> {
        let is_selected =
            |event: &&Event| event.key().starts_with(prefix) && event.revision() > after;
        self.history.iter().filter(is_selected).cloned().collect()
    }
}

async fn random_operations_match_the_model<E: Engine>() -> Result {
    for seed in 0..3 {
        compare_with_model::<E>(seed)
            .await
            .with_context(|| format!("seed {seed}"))?;
    }
    Ok(())
}

async fn compare_with_model<E: Engine>(seed: u64) -> Result {
    let engine = E::start().await?;
    let store = engine.store();
    let mut random = StdRng::seed_from_u64(seed);
    let start = store.list("").await?.revision;
    let mut model = Model {
        revision: start,
        ..Model::default()
    };
    // Watches that begin at various times, from the current revision or an earlier one.
    let mut watches = vec![("", start, store.watch("", start).await?)];
    let mut revisions = vec![start];
    for _ in 0..OPERATIONS {
        let key = *KEYS.choose(&mut random).context("a key")?;
        let current = model.current(key);
        let expected = match random.random_range(0..10) {
            0 => Revision::NONE,
            1 => *revisions.choose(&mut random).context("a revision")?,
            _ => current,
        };
        match random.random_range(0..100) {
            0..50 => {
                let length = *[0, 1, 30, 3000].choose(&mut random).context("a length")?;
                let value: Bytes = (0..length).map(|_| random.random::<u8>()).collect();
                let done = store.put(key, value.clone(), expected, None).await;
                match done {
                    Ok(revision) if expected == current => model.put(key, value, revision)?,
                    other => assert_eq!(other, Err(StoreError::Conflict { current })),
                }
            }
            50..70 => {
                let expected = random.random_bool(0.7).then_some(expected);
                match store.delete(key, expected).await {
                    Err(StoreError::Conflict { current: received }) => {
                        assert_eq!(received, current);
                        assert!(expected.is_some_and(|expected| expected != current));
                    }
                    Ok(None) => assert_eq!(current, Revision::NONE),
                    Ok(Some(revision)) => {
                        assert!(expected.is_none_or(|expected| expected == current));
                        assert_ne!(current, Revision::NONE);
                        model.delete(key, revision)?;
                    }
                    Err(error) => return Err(error.into()),
                }
            }
            70..85 => assert_eq!(store.get(key).await?.as_ref(), model.entries.get(key)),
            85..96 => {
                let prefix = *PREFIXES.choose(&mut random).context("a prefix")?;
                let listing = store.list(prefix).await?;
                assert_eq!(listing.entries, model.list(prefix));
                assert_eq!(listing.revision, model.revision);
            }
            _ => {
                let prefix = *PREFIXES.choose(&mut random).context("a prefix")?;
                let after = *revisions.choose(&mut random).context("a revision")?;
                watches.push((prefix, after, store.watch(prefix, after).await?));
            }
        }
        revisions.push(model.revision);
    }
    assert_eq!(store.list("").await?.entries, model.list(""));
    for (prefix, after, mut watch) in watches {
        let expected = model.after(prefix, after);
        let received = next_many(&mut *watch, expected.len()).await?;
        assert_eq!(received, expected, "{prefix} after {after}");
        // The changes are complete: replayed on an empty map, they give the current entries.
        if after == start {
            let mut replayed = BTreeMap::new();
            for event in received {
                match event {
                    Event::Put(entry) => replayed.insert(entry.key.clone(), entry),
                    Event::Delete { key, .. } => replayed.remove(&key),
                };
            }
            let replayed: Vec<Entry> = replayed.into_values().collect();
            assert_eq!(replayed, model.list(prefix));
        }
    }
    Ok(())
}
