//! The demo of the README.

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::command_line::exits;

#[test]
fn demo_checks_itself() -> Result {
    ensure!(include_str!("../../docs/start/demo.md").contains("`mesh demo --check`"));
    let dir = tempfile::tempdir()?;
    let (printed, _) = exits(dir.path(), &["demo", "--check"], 0)?;
    let passed = printed.lines().filter(|line| line.starts_with("ok "));
    assert_eq!(
        (passed.count(), printed.lines().count()),
        (10, 10),
        "{printed}"
    );
    ensure!(
        std::fs::read_dir(dir.path())?.count() == 0,
        "the demo left files"
    );
    Ok(())
}
