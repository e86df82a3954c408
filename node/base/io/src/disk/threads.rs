//! Limits the threads that wait for file systems. A thread in one that hangs outlasts the timeout of its request.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::FileOperation;
use crate::tasks::{Erased, restore};

/// The most threads for one subject, and for all. A runtime has 512.
const SUBJECT_THREADS_MAX: usize = 2;
const THREADS_MAX: usize = 256;

/// The time limit of [`write_in_time`]. Clients of the admin API wait longer, so that they get the error.
const WRITE_TIMEOUT: Duration = super::OVERDUE;

static THREADS: Semaphore = Semaphore::const_new(THREADS_MAX);
static SUBJECTS: Mutex<BTreeMap<PathBuf, Weak<Semaphore>>> = Mutex::new(BTreeMap::new());

/// Runs `work` on another thread, when one is free for `subject`: the path or the name of the workload that it reads.
pub async fn run_blocking<T: Send + 'static>(
    subject: &Path,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let work = Box::new(|| Box::new(work()) as Erased);
    run(subject, SUBJECT_THREADS_MAX, work).await.map(restore)
}

/// Runs `write` after the earlier writes of `path`. After an error of the kind `TimedOut`, it may still complete.
pub async fn write_in_time<T: Send + 'static>(
    path: &Path,
    write: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let write = Box::new(|| Box::new(write()) as Erased);
    match tokio::time::timeout(WRITE_TIMEOUT, run(path, 1, write)).await {
        Ok(written) => restore(written?),
        Err(_) => Err(io::Error::new(
            io::ErrorKind::TimedOut,
            format!("its disk has not responded for {WRITE_TIMEOUT:?}"),
        )),
    }
}

async fn run(
    subject: &Path,
    threads_max: usize,
    work: Box<dyn FnOnce() -> Erased + Send>,
) -> io::Result<Erased> {
    let own = threads_of(subject, threads_max).acquire_owned().await;
    let permits = (
        own.map_err(io::Error::other)?,
        THREADS.acquire().await.map_err(io::Error::other)?,
    );
    let subject = subject.to_owned();
    #[expect(
        clippy::disallowed_methods,
        reason = "a slow file system must not stop the shard"
    )]
    let thread = tokio::task::spawn_blocking(move || {
        let _permits = permits;
        let _operation = FileOperation::begin(&subject);
        work()
    });
    Ok(thread.await?)
}

fn threads_of(subject: &Path, threads_max: usize) -> Arc<Semaphore> {
    let mut subjects = SUBJECTS.lock();
    if let Some(threads) = subjects.get(subject).and_then(Weak::upgrade) {
        return threads;
    }
    subjects.retain(|_, threads| threads.strong_count() > 0);
    let threads = Arc::new(Semaphore::new(threads_max));
    subjects.insert(subject.into(), Arc::downgrade(&threads));
    threads
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn abandoned_requests_for_a_hung_subject_leave_threads_for_others() {
        let gate = Arc::new(tokio::sync::RwLock::new(()));
        let closed = gate.write().await;
        for _ in 0..1000 {
            let gate = gate.clone();
            let request = run_blocking(Path::new("hung"), move || drop(gate.blocking_read()));
            assert!(request.now_or_never().is_none());
        }
        // Each thread has a reference.
        assert_eq!(Arc::strong_count(&gate), 1 + SUBJECT_THREADS_MAX);
        run_blocking(Path::new("other"), || ()).await.unwrap();
        drop(closed);
        run_blocking(Path::new("hung"), || ()).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_hung_write_fails_in_time_and_keeps_later_ones_from_starting() {
        let gate = Arc::new(tokio::sync::RwLock::new(()));
        let _closed = gate.write().await;
        for _ in 0..3 {
            let held = gate.clone();
            let write = write_in_time(Path::new("written"), move || {
                drop(held.blocking_read());
                Ok(())
            });
            let (written, ()) =
                tokio::join!(biased; write, tokio::time::advance(WRITE_TIMEOUT * 2));
            assert_eq!(written.unwrap_err().kind(), io::ErrorKind::TimedOut);
            assert_eq!(Arc::strong_count(&gate), 2);
        }
    }
}
