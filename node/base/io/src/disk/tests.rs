use tokio::sync::RwLock;

use super::*;

/// Files that do not exist count as one file system, and never as that of their directory.
#[tokio::test]
async fn a_hung_file_system_keeps_three_threads_and_delays_no_other() {
    let mut paths: Vec<PathBuf> = (0..100).map(|n| format!("/missing/{n}").into()).collect();
    paths.push("/".into());
    let gate = Arc::new(RwLock::new(()));
    let responses = || {
        let gate = gate.clone();
        let results = try_each(&paths, move |path| {
            if path.starts_with("/missing") {
                drop(gate.blocking_read());
            }
        });
        assert_eq!(results.last(), Some(&Some(())));
        results.into_iter().flatten().count()
    };
    assert_eq!(responses(), 101);
    let closed = gate.write().await;
    for _ in 0..10 {
        assert_eq!(responses(), 1);
        assert_eq!(OPERATIONS.lock().abandoned().count(), HUNG_PER_DEVICE_MAX);
    }
    drop(closed);
    while paths.iter().any(|path| is_hung(path)) {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    assert_eq!(responses(), 101);
}

#[test]
fn only_a_slow_file_gets_a_longer_wait() {
    let path = Path::new("file");
    for (last_secs, is_late) in [(0, true), (9, false), (3600, true)] {
        let mut operations = Operations::default();
        operations.record(path, None, Duration::from_secs(last_secs));
        let operation = RunningOperation {
            path: path.to_owned(),
            started: now().checked_sub(WAIT).unwrap(),
            is_abandoned: false,
        };
        operations.running.insert(0, operation);
        assert_eq!(operations.abandon_if_late(0), is_late, "{last_secs}");
        assert_eq!(operations.is_hung(path), is_late);
        assert!(!operations.is_hung(Path::new("neighbour")));
    }
}

#[test]
fn a_file_that_stays_slow_is_overdue() {
    let (mut operations, path) = (Operations::default(), Path::new("file"));
    operations.record(path, None, WAIT);
    assert!(operations.overdue().is_empty());
    operations.record(path, None, WAIT);
    assert_eq!(operations.overdue(), [path]);
}
