//! The file of a store: which files it refuses and leaves unchanged, concurrent users, expiry without requests,
//! limits.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use mesh_harness::Result;
use mesh_harness::store::virtual_clock;
use node::store::{
    Clock, Listing, RedbLimits, RedbStore, Revision, Store as _, StoreError, StoreUrl,
};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use redb::{Database, TableDefinition};
use tempfile::TempDir;
use tokio::time::Instant;

use crate::store::support::Answer;

const NONE: Revision = Revision::NONE;

fn store_path() -> Result<(TempDir, PathBuf)> {
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("store.redb");
    Ok((dir, path))
}

async fn open(path: &Path) -> Answer<RedbStore> {
    RedbStore::open(path, Clock::system()).await
}

/// Fills a store with entries of many sizes, with and without a time to live, and deletes some of them.
async fn filled(path: &Path) -> Result<Listing> {
    let store = open(path).await?;
    for number in 0..60_u32 {
        let ttl = (number % 3 == 0).then_some(Duration::from_secs(1_000_000));
        let value = format!("{number} ").repeat(50 + number as usize * 7);
        store
            .put(&format!("k/{number}"), value.into(), NONE, ttl)
            .await?;
    }
    for number in 0..20_u32 {
        store.delete(&format!("k/{}", number * 3), None).await?;
    }
    let listing = store.list("").await?;
    store.close().await;
    Ok(listing)
}

/// Expects that the store refuses the file and leaves it unchanged.
async fn refused(path: &Path) -> Result<StoreError> {
    let before = std::fs::read(path)?;
    let error = match open(path).await {
        Ok(_) => anyhow::bail!("the store opened the file"),
        Err(error) => error,
    };
    ensure!(
        std::fs::read(path)? == before,
        "the file was changed: {error}"
    );
    ensure!(
        std::fs::read_dir(path.parent().context("a directory")?)?.count() == 1,
        "another file was left in the directory"
    );
    Ok(error)
}

fn is_foreign(error: &StoreError) -> bool {
    matches!(error, StoreError::Foreign { .. })
}

fn is_corrupt(error: &StoreError) -> bool {
    matches!(error, StoreError::Corrupt { .. })
}

#[tokio::test]
async fn entries_survive_a_restart() -> Result {
    let (dir, path) = store_path()?;
    let listing = filled(&path).await?;
    assert_eq!(listing.entries.len(), 40);
    for _ in 0..3 {
        let store = open(&path).await?;
        assert_eq!(store.list("").await?, listing);
        store.close().await;
    }
    let names: Vec<_> = std::fs::read_dir(dir.path())?.collect::<std::io::Result<_>>()?;
    assert_eq!(names.len(), 1, "{names:?}");
    let mode = std::os::unix::fs::PermissionsExt::mode(&path.metadata()?.permissions());
    assert_eq!(mode & 0o777, 0o600);
    Ok(())
}

#[tokio::test]
async fn foreign_files_are_refused() -> Result {
    let (_dir, path) = store_path()?;
    for content in [
        "# a text\n".repeat(1000).into_bytes(),
        b"SQLite format 3\0".repeat(300),
        b"redb".to_vec(),
        vec![0; 8192],
    ] {
        std::fs::write(&path, content)?;
        let error = refused(&path).await?;
        assert!(is_foreign(&error), "{error}");
        assert!(error.to_string().contains("choose another path"), "{error}");
    }

    // A file of another program that also uses redb.
    std::fs::remove_file(&path)?;
    let other: TableDefinition<'_, &str, u64> = TableDefinition::new("entries");
    let database = Database::create(&path)?;
    let tx = database.begin_write()?;
    tx.open_table(other)?.insert("a", 1)?;
    tx.commit()?;
    drop(database);
    let error = refused(&path).await?;
    assert!(
        is_foreign(&error) && error.to_string().contains("another program"),
        "{error}"
    );

    // A file of a later format version.
    std::fs::remove_file(&path)?;
    filled(&path).await?;
    let meta: TableDefinition<'_, &str, u64> = TableDefinition::new("mesh-store");
    let database = Database::create(&path)?;
    let tx = database.begin_write()?;
    tx.open_table(meta)?.insert("format", 2)?;
    tx.commit()?;
    drop(database);
    let error = refused(&path).await?;
    assert!(
        is_foreign(&error) && error.to_string().contains("format 2"),
        "{error}"
    );
    Ok(())
}

#[tokio::test]
async fn truncated_files_are_refused() -> Result {
    let (_dir, path) = store_path()?;
    filled(&path).await?;
    let intact = std::fs::read(&path)?;
    for length in [
        0,
        9,
        64,
        320,
        4096,
        4097,
        intact.len() / 2,
        intact.len() - 1,
    ] {
        std::fs::write(&path, &intact[..length])?;
        let error = refused(&path)
            .await
            .with_context(|| format!("{length} bytes"))?;
        assert!(is_corrupt(&error), "{length} bytes: {error}");
        assert!(
            error.to_string().contains("restore it from a backup"),
            "{error}"
        );
    }
    Ok(())
}

/// After any damage, the store either refuses the file and leaves it unchanged, or has all entries.
#[tokio::test]
async fn damaged_files_are_refused_or_complete() -> Result {
    let (_dir, path) = store_path()?;
    let listing = filled(&path).await?;
    let intact = std::fs::read(&path)?;
    let mut random = StdRng::seed_from_u64(3);
    let mut refusals = 0;
    for round in 0..150 {
        let mut bytes = intact.clone();
        // Most of a file is free space. Most of the rest is at the beginning.
        let bound = if round % 2 == 0 {
            24_000.min(bytes.len())
        } else {
            bytes.len()
        };
        let at = random.random_range(9..bound);
        let length = *rand::seq::IndexedRandom::choose(&[1, 1, 8, 600][..], &mut random)
            .context("a length")?;
        for byte in bytes.iter_mut().skip(at).take(length) {
            *byte ^= random.random_range(1..=255_u8);
        }
        std::fs::write(&path, &bytes)?;
        match open(&path).await {
            Ok(store) => {
                assert_eq!(store.list("").await?, listing, "{length} bytes at {at}");
                store.close().await;
            }
            Err(error) => {
                refusals += 1;
                assert!(is_corrupt(&error) || is_foreign(&error), "{at}: {error}");
                ensure!(
                    std::fs::read(&path)? == bytes,
                    "{length} bytes at {at} and more"
                );
            }
        }
    }
    ensure!(refusals > 20, "only {refusals} of 150 were refused");
    Ok(())
}

#[tokio::test]
async fn a_file_has_one_user() -> Result {
    let (_dir, path) = store_path()?;
    let store = open(&path).await?;
    let error = open(&path).await.expect_err("the file is in use");
    assert_eq!(error, StoreError::InUse { path: path.clone() });
    assert!(error.to_string().contains("use etcd"), "{error}");
    // Each version takes this lock before it reads or truncates the file.
    let locked = std::fs::File::open(&path)?.try_lock();
    ensure!(matches!(locked, Err(std::fs::TryLockError::WouldBlock)));
    store.put("a", "1".into(), NONE, None).await?;
    // An open watch does not keep the file locked.
    let watch = store.watch("", NONE).await?;
    store.close().await;
    let store = open(&path).await?;
    assert_eq!(store.list("").await?.entries.len(), 1);
    drop(watch);
    Ok(())
}

/// Of several openers that find no file, one creates it, and the others get an error with the reason.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn one_of_many_openers_creates_the_file() -> Result {
    for _ in 0..20 {
        let (dir, path) = store_path()?;
        let openers = (0..6).map(|_| {
            let path = path.clone();
            tokio::spawn(async move { open(&path).await })
        });
        let mut opened = Vec::new();
        for result in futures_util::future::join_all(openers).await {
            match result? {
                Ok(store) => opened.push(store),
                Err(StoreError::InUse { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        assert_eq!(opened.len(), 1);
        opened[0].put("a", "1".into(), NONE, None).await?;
        assert_eq!(std::fs::read_dir(dir.path())?.count(), 1);
    }
    Ok(())
}

#[tokio::test]
async fn leftover_temporary_files_are_replaced() -> Result {
    let (dir, path) = store_path()?;
    std::fs::write(
        dir.path().join("store.redb.new"),
        b"redb\x1a\x0a\xa9 and no more",
    )?;
    let store = open(&path).await?;
    store.put("a", "1".into(), NONE, None).await?;
    store.close().await;
    assert_eq!(std::fs::read_dir(dir.path())?.count(), 1);
    Ok(())
}

#[tokio::test]
async fn leftover_link_does_not_destroy_a_moved_store() -> Result {
    let (dir, path) = store_path()?;
    let store = open(&path).await?;
    store.put("a", "1".into(), NONE, None).await?;
    store.close().await;
    // As after a crash between linking the new file and removing its temporary name.
    std::fs::hard_link(&path, dir.path().join("store.redb.new"))?;
    let moved = dir.path().join("moved.redb");
    std::fs::rename(&path, &moved)?;
    let before = std::fs::read(&moved)?;

    let store = open(&path).await?;
    store.put("b", "2".into(), NONE, None).await?;
    store.close().await;
    assert!(std::fs::read(&moved)? == before, "the moved store changed");
    assert_eq!(std::fs::read_dir(dir.path())?.count(), 2);
    Ok(())
}

#[tokio::test]
async fn errors_name_unusable_paths() -> Result {
    let (dir, path) = store_path()?;
    for path in [dir.path().to_owned(), dir.path().join("none/store.redb")] {
        let error = open(&path).await.expect_err("it cannot be opened");
        assert!(matches!(error, StoreError::Unreachable { .. }), "{error}");
        assert!(
            error.to_string().contains(&path.display().to_string()),
            "{error}"
        );
    }
    let url: StoreUrl = format!("redb:{}", path.display()).parse()?;
    let store = node::store::open(&url, Clock::system()).await?;
    store.put("a", "1".into(), NONE, None).await?;
    Ok(())
}

/// Entries expire by the store's own timer, without requests.
#[tokio::test(start_paused = true)]
async fn entries_expire_without_requests() -> Result {
    let (_dir, path) = store_path()?;
    let clock = virtual_clock();
    let store = RedbStore::open(&path, clock.clone()).await?;
    let start = Instant::now();
    let mut watch = store.watch("", NONE).await?;
    for (key, seconds) in [("c", 900), ("a", 600), ("b", 600)] {
        let ttl = Some(Duration::from_secs(seconds));
        store.put(key, Bytes::new(), NONE, ttl).await?;
    }
    store.put("d", Bytes::new(), NONE, None).await?;
    let mut expired = Vec::new();
    while expired.len() < 3 {
        for event in watch.next().await? {
            if let node::store::Event::Delete { key, .. } = event {
                expired.push((key, start.elapsed().as_secs()));
            }
        }
    }
    let expected = [("a", 600), ("b", 600), ("c", 900)];
    assert_eq!(expired, expected.map(|(key, at)| (key.to_owned(), at)));

    // Entries whose time ended while the store was closed expire when it opens.
    let ttl = Some(Duration::from_secs(60));
    store.put("e", Bytes::new(), NONE, ttl).await?;
    let before = store.list("").await?.revision;
    store.close().await;
    drop(store);
    tokio::time::advance(Duration::from_secs(3600)).await;
    let store = RedbStore::open(&path, clock).await?;
    let listing = store.list("").await?;
    assert_eq!(listing.entries.len(), 1);
    assert_eq!(listing.revision, Revision(before.0 + 1));
    // A new watch from an earlier revision returns the deletion.
    let mut watch = store.watch("", before).await?;
    assert_eq!(watch.next().await?[0].key(), "e");
    Ok(())
}

/// A change whose caller has dropped its call is still reported to watches, and its entry still expires.
#[tokio::test(start_paused = true)]
async fn a_change_without_a_waiting_caller_is_reported() -> Result {
    let (_dir, path) = store_path()?;
    let store = RedbStore::open(&path, virtual_clock()).await?;
    let mut watch = store.watch("", NONE).await?;
    // The watch waits since before the change, and has no other source of events.
    let mut received = tokio::spawn(async move {
        let first = watch.next().await?;
        let second = watch.next().await?;
        Ok::<_, StoreError>([first, second].concat())
    });
    tokio::time::sleep(Duration::from_secs(1)).await;
    let start = Instant::now();
    let mut put = store.put("a", "1".into(), NONE, Some(Duration::from_secs(600)));
    let polled = futures_util::poll!(&mut put);
    ensure!(
        polled.is_pending(),
        "the change completed at once: {polled:?}"
    );
    drop(put);
    // Virtual time reaches this limit only if one of the events is missing.
    let received = tokio::time::timeout(Duration::from_secs(3600), &mut received)
        .await
        .context("an event is missing")???;
    let keys: Vec<_> = received.iter().map(|event| event.key()).collect();
    assert_eq!(keys, ["a", "a"], "{received:?}");
    ensure!(
        matches!(received[1], node::store::Event::Delete { .. }),
        "{received:?}"
    );
    assert_eq!(start.elapsed().as_secs(), 600);
    Ok(())
}

#[tokio::test]
async fn entries_and_history_are_bounded() -> Result {
    let (_dir, path) = store_path()?;
    let limits = RedbLimits {
        entries_max: 20,
        history_events_max: 50,
        history_bytes_max: 40_000,
    };
    let store = RedbStore::open_with(&path, Clock::system(), limits).await?;
    for number in 0..20 {
        store
            .put(&format!("{number}"), Bytes::new(), NONE, None)
            .await?;
    }
    let full = store.put("more", Bytes::new(), NONE, None).await;
    assert!(
        matches!(full, Err(StoreError::TooLarge { max: 20, .. })),
        "{full:?}"
    );
    // Existing entries can still be changed, and a deletion makes room.
    let mut revision = store
        .get("0")
        .await?
        .context("the entry is missing")?
        .modified;
    for _ in 0..60 {
        revision = store.put("0", Bytes::new(), revision, None).await?;
    }
    let known = |after: Revision| store.watch("", after);
    assert!(known(Revision(revision.0 - 50)).await.is_ok());
    assert_eq!(
        known(Revision(revision.0 - 51)).await.err(),
        Some(StoreError::Compacted)
    );
    let large = Bytes::from(vec![0; 10_000]);
    for _ in 0..4 {
        revision = store.put("0", large.clone(), revision, None).await?;
    }
    assert!(known(Revision(revision.0 - 3)).await.is_ok());
    assert_eq!(
        known(Revision(revision.0 - 4)).await.err(),
        Some(StoreError::Compacted)
    );
    store.delete("0", None).await?;
    store.put("more", Bytes::new(), NONE, None).await?;
    Ok(())
}
