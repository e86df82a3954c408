//! A cluster of three members, some of which stop during operations.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use mesh_harness::Result;
use mesh_harness::probe::until;
use node::store::{Event, Freshness, Revision, Store, StoreError, WatchedPrefix};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::support::Etcd;
use crate::store::support::next;

const NONE: Revision = Revision::NONE;

/// Increments the value of one key until `stop` is set. Returns each written number with its revision.
async fn count_up(
    store: Arc<dyn Store>,
    done: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
) -> Result<Vec<(u64, Revision)>> {
    let mut written = Vec::new();
    let mut current = NONE;
    let mut unknown = 0;
    while !stop.load(Ordering::SeqCst) {
        let number = written.len() as u64;
        let value = Bytes::from(number.to_string());
        match store.put("t/n", value.clone(), current, None).await {
            Ok(revision) => {
                ensure!(revision > current, "{revision} after {current}");
                current = revision;
                written.push((number, revision));
                done.fetch_add(1, Ordering::SeqCst);
            }
            // There is no other writer, so a conflict would mean that an earlier write was reported as not done.
            Err(StoreError::Unreachable { maybe_done, .. }) => {
                unknown += u64::from(maybe_done);
                let entry = loop {
                    match store.get("t/n").await {
                        Ok(entry) => break entry,
                        Err(StoreError::Unreachable { .. }) if !stop.load(Ordering::SeqCst) => {}
                        Err(error) => return Err(error.into()),
                    }
                };
                if let Some(entry) = entry
                    && entry.modified != current
                {
                    ensure!(
                        maybe_done,
                        "the write was reported as not done, but {entry:?} exists"
                    );
                    ensure!(entry.value == value, "{entry:?} instead of {number}");
                    current = entry.modified;
                    written.push((number, current));
                }
            }
            Err(error) => return Err(error.into()),
        }
    }
    println!(
        "{} writes, {unknown} of them with an unknown result at first",
        written.len()
    );
    Ok(written)
}

#[tokio::test]
async fn members_stop_while_operations_run() -> Result {
    let mut etcd = Etcd::start(3)?;
    let store = etcd.store("/mesh").await?;
    let start = store.list("").await?.revision;
    let done = Arc::new(AtomicU64::new(0));
    let stop = Arc::new(AtomicBool::new(false));
    let writer = tokio::spawn(count_up(store.clone(), done.clone(), stop.clone()));
    // The reader has its own connection, so that reader and writer are both connected to a member that stops.
    let watching = etcd.store("/mesh").await?;
    let mut watch = watching.watch("", start).await?;
    let received = Arc::new(AtomicU64::new(0));
    let last = Arc::new(AtomicU64::new(u64::MAX));
    let reader = {
        let (received, last) = (received.clone(), last.clone());
        tokio::spawn(async move {
            let mut events: Vec<Event> = Vec::new();
            let mut breaks = 0;
            while events.last().map_or(0, |event| event.revision().0) < last.load(Ordering::SeqCst)
            {
                // The timeout lets the loop check for the last revision.
                match tokio::time::timeout(std::time::Duration::from_secs(1), watch.next()).await {
                    Ok(Ok(more)) => {
                        events.extend(more);
                        received.store(events.len() as u64, Ordering::SeqCst);
                    }
                    Ok(Err(StoreError::Unreachable { .. })) => breaks += 1,
                    Ok(Err(error)) => return Err(error.into()),
                    Err(_) => {}
                }
            }
            println!("{} events, {breaks} times unreachable", events.len());
            Ok::<_, anyhow::Error>(events)
        })
    };
    let mut view = WatchedPrefix::new(watching.clone(), "t/", StdRng::seed_from_u64(2));
    // Waits until further writes and further events have arrived.
    let wait_for_progress = async |what: &str| -> Result {
        let (written, received_before) =
            (done.load(Ordering::SeqCst), received.load(Ordering::SeqCst));
        until(what, || {
            done.load(Ordering::SeqCst) > written + 20
                && received.load(Ordering::SeqCst) > received_before + 20
        })
        .await
    };
    wait_for_progress("all members run").await?;
    // Each member stops once, including the leader and the one that the client is connected to.
    for index in 0..3 {
        etcd.signal(index, "STOP")?;
        wait_for_progress(&format!("member {index} is stopped")).await?;
        etcd.signal(index, "CONT")?;
        wait_for_progress(&format!("member {index} continues")).await?;
        etcd.kill(index);
        wait_for_progress(&format!("member {index} is killed")).await?;
        etcd.restart(index)?;
        wait_for_progress(&format!("member {index} is back")).await?;
    }
    stop.store(true, Ordering::SeqCst);
    let written = writer.await??;
    let (number, revision) = *written.last().context("something was written")?;
    last.store(revision.0, Ordering::SeqCst);
    let events = reader.await??;
    // The watch returned every write once and in order, and nothing else.
    let changes: Vec<(u64, Revision)> = events
        .iter()
        .map(|event| match event {
            Event::Put(entry) => {
                let number = std::str::from_utf8(&entry.value)?.parse()?;
                Ok((number, entry.modified))
            }
            Event::Delete { .. } => anyhow::bail!("{event:?}"),
        })
        .collect::<Result<_>>()?;
    assert_eq!(changes, written);
    let entry = store.get("t/n").await?.context("the entry is missing")?;
    assert_eq!(
        (entry.value, entry.modified),
        (number.to_string().into(), revision)
    );
    while view.entries().get("t/n").map(|entry| entry.modified) != Some(revision) {
        view.next().await;
    }
    Ok(())
}

/// Without a majority, operations fail and the view keeps its entries. With a majority, both work again.
#[tokio::test]
async fn a_cluster_without_a_majority_is_unreachable() -> Result {
    let mut etcd = Etcd::start(3)?;
    let store = etcd.store("/mesh").await?;
    let revision = store.put("t/a", "1".into(), NONE, None).await?;
    let mut view = WatchedPrefix::new(store.clone(), "t/", StdRng::seed_from_u64(3));
    view.next().await;
    let known = view.entries().clone();
    // Member 0 keeps running without a majority, so that no connection to it breaks.
    etcd.kill(1);
    etcd.kill(2);
    let update = view.next().await;
    assert_eq!(update.changes, []);
    ensure!(
        matches!(update.freshness, Freshness::Stale { error: Some(_), .. }),
        "{update:?}"
    );
    let (read, listed, written) = tokio::join!(
        store.get("t/a"),
        store.list(""),
        store.put("t/a", "2".into(), revision, None),
    );
    for result in [read.map(drop), listed.map(drop), written.map(drop)] {
        assert!(
            matches!(result, Err(StoreError::Unreachable { .. })),
            "{result:?}"
        );
    }
    assert_eq!(view.entries(), &known);
    etcd.kill(0);
    etcd.restart_all()?;
    while *view.freshness() != Freshness::UpToDate {
        view.next().await;
    }
    // The write with an unknown result may or may not have happened.
    let entry = store.get("t/a").await?.context("the entry is missing")?;
    let mut watch = store.watch("", entry.modified).await?;
    let revision = store.put("t/a", "3".into(), entry.modified, None).await?;
    assert_eq!(next(&mut *watch).await?[0].revision(), revision);
    Ok(())
}
