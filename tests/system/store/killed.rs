//! The process that writes to a file is killed during writes, many times.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use mesh_harness::{Result, depth};
use node::store::{Clock, Event, RedbStore, Revision, Store as _};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

/// The file that the child process writes to. Only the child process has this variable.
const PATH: &str = "MESH_STORE_WRITER_PATH";
/// The number of changes that the store already has.
const DONE: &str = "MESH_STORE_WRITER_DONE";

const KEYS: u64 = 12;

/// Returns the n-th change, counted from 1. It depends on `n` alone, so that the number of changes determines the
/// content of the store.
fn change(n: u64) -> (String, Option<Bytes>) {
    let key = format!("k/{}", n % KEYS);
    // Every third round deletes the keys, which the rounds before have written.
    if (n / KEYS) % 3 == 2 {
        return (key, None);
    }
    let length = usize::try_from(n * 7919 % 5000).unwrap_or(0);
    let text = format!("{n};").repeat(1 + length / 5);
    (key, Some(text.into()))
}

/// Returns key, value and revision of all entries after `done` changes.
fn state(done: u64) -> Vec<(String, Bytes, Revision)> {
    let mut entries = std::collections::BTreeMap::new();
    for n in 1..=done {
        match change(n) {
            // The first revision of a store is 1, when it is empty.
            (key, Some(value)) => entries.insert(key.clone(), (key, value, Revision(n + 1))),
            (key, None) => entries.remove(&key),
        };
    }
    entries.into_values().collect()
}

/// `MESH_STORE_KILLS` sets the number of kills. The writers are further processes of this test.
#[tokio::test]
async fn every_acknowledged_write_survives_a_kill() -> Result {
    if let Some(path) = std::env::var_os(PATH) {
        return write_until_killed(Path::new(&path)).await;
    }
    let kills = match std::env::var("MESH_STORE_KILLS") {
        Ok(kills) => kills.parse()?,
        Err(_) => depth(50, 200),
    };
    // In this many rounds, the file does not exist at first.
    let kills_while_making = kills / 5;
    let mut random = StdRng::seed_from_u64(7);
    let mut killed_between = 0;
    let mut dir = tempfile::tempdir()?;
    let mut done = 0;
    for round in 0..kills {
        if round <= kills_while_making {
            dir = tempfile::tempdir()?;
            done = 0;
        }
        let path = dir.path().join("store.redb");
        // The kill falls into the creation of the file, or some changes later.
        let changes_max = if round < kills_while_making { 2 } else { 12 };
        let acknowledged = write_and_kill(&path, done, changes_max, &mut random)?;
        let store = RedbStore::open(&path, Clock::system())
            .await
            .with_context(|| format!("round {round} after {acknowledged}"))?;
        let listing = store.list("").await?;
        let now = listing.revision.0 - 1;
        // The change in progress is either complete or absent.
        ensure!(
            now == acknowledged || now == acknowledged + 1,
            "round {round}: {acknowledged} changes acknowledged, {now} stored"
        );
        killed_between += u64::from(now > acknowledged);
        let there: Vec<_> = listing
            .entries
            .into_iter()
            .map(|entry| (entry.key, entry.value, entry.modified))
            .collect();
        ensure!(there == state(now), "round {round} after {now}: {there:?}");
        if now > done {
            check_history(&store, done, now).await?;
        }
        done = now;
        store.close().await;
    }
    println!(
        "{kills} kills, {done} changes in the last file, {killed_between} kills between write and acknowledgement"
    );
    ensure!(
        done > 100,
        "killed too early for a useful test: {done} changes"
    );
    Ok(())
}

/// Watches return the changes of the killed process like any other.
async fn check_history(store: &RedbStore, done: u64, now: u64) -> Result {
    let mut watch = store.watch("", Revision(done + 1)).await?;
    let mut n = done;
    while n < now {
        for event in watch.next().await? {
            n += 1;
            let (key, value) = change(n);
            ensure!(
                event.key() == key && event.revision() == Revision(n + 1),
                "{event:?}"
            );
            let received = match event {
                Event::Put(entry) => Some(entry.value),
                Event::Delete { .. } => None,
            };
            ensure!(received == value, "change {n}");
        }
    }
    Ok(())
}

/// Starts a writer and kills it at a random time. Returns the number of the last change that it acknowledged.
fn write_and_kill(path: &Path, done: u64, changes_max: u32, random: &mut StdRng) -> Result<u64> {
    let mut child = Command::new(std::env::current_exe()?)
        .args([
            "--exact",
            "store::killed::every_acknowledged_write_survives_a_kill",
            "--nocapture",
            "--quiet",
        ])
        .env(PATH, path)
        .env(DONE, done.to_string())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let stdout = child.stdout.take().context("a pipe")?;
    let mut lines = BufReader::new(stdout).lines();
    let mut acknowledged = done;
    let mut take = |line: String| -> Result<bool> {
        let Some(n) = line.strip_prefix("done ") else {
            return Ok(false);
        };
        let n: u64 = n.parse()?;
        ensure!(n == acknowledged + 1, "{n} after {acknowledged}");
        acknowledged = n;
        Ok(true)
    };
    // Waits for some changes, or for none: then the writer is still opening or creating the file.
    let mut left = random.random_range(0..changes_max);
    if left == 0 {
        wait(Duration::from_micros(random.random_range(0..30_000)));
    }
    while left > 0 {
        match lines.next() {
            Some(line) => left -= u32::from(take(line?)?),
            None => {
                let output = child.wait_with_output()?;
                bail!(
                    "the writer ended: {}",
                    String::from_utf8_lossy(&output.stderr)
                );
            }
        }
    }
    // This delay ends at a random point of the next change.
    wait(Duration::from_micros(random.random_range(0..2_000)));
    child.kill()?;
    child.wait()?;
    // Lines that the writer printed before it died count too.
    for line in lines {
        take(line?)?;
    }
    Ok(acknowledged)
}

#[expect(
    clippy::disallowed_methods,
    reason = "the child process runs in real time"
)]
fn wait(time: Duration) {
    let start = Instant::now();
    while start.elapsed() < time {
        std::hint::spin_loop();
    }
}

/// The child process: writes until it is killed, and prints the number of each completed change.
async fn write_until_killed(path: &Path) -> Result {
    let done: u64 = std::env::var(DONE)?.parse()?;
    let store = RedbStore::open(path, Clock::system()).await?;
    let mut revisions = std::collections::BTreeMap::new();
    for entry in store.list("").await?.entries {
        revisions.insert(entry.key, entry.modified);
    }
    for n in done + 1.. {
        let (key, value) = change(n);
        let expected = revisions.remove(&key).unwrap_or(Revision::NONE);
        match value {
            Some(value) => {
                let revision = store.put(&key, value, expected, None).await?;
                revisions.insert(key, revision);
            }
            None => {
                store.delete(&key, Some(expected)).await?;
            }
        }
        println!("done {n}");
    }
    Ok(())
}
