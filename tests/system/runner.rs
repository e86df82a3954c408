//! `tests/tools/runner`, through which cargo starts each test.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::programs::{Finished, run};

const RUNNER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tools/runner");

/// Runs a shell script in the place of the executable of `suite`.
fn run_suite(suite: &str, script: &str, args: &[&str], deadline_secs: u32) -> Result<Finished> {
    let dir = tempfile::tempdir()?;
    fs::create_dir(dir.path().join("out"))?;
    let executable = dir.path().join(format!("out/{suite}-0123abcd"));
    fs::write(&executable, format!("#!/bin/sh\n{script}"))?;
    fs::set_permissions(&executable, fs::Permissions::from_mode(0o755))?;
    run(Command::new(RUNNER)
        .arg(executable)
        .args(args)
        .env_remove("MESH_TEST_COSTS")
        .env("MESH_TEST_DEADLINE", deadline_secs.to_string()))
}

#[test]
fn a_test_that_hangs_ends_with_its_name() -> Result {
    let parallel = "echo 'test slow has been running for over 60 seconds'
        echo 'test hangs has been running for over 60 seconds'
        echo 'test slow ... ok'";
    for (output, args) in [
        (parallel, &[][..]),
        ("printf 'test hangs ... '", &["--test-threads=1"]),
        (":", &["--exact", "hangs"]),
    ] {
        // `run` also waits for the child that keeps the output open.
        let finished = run_suite("unit", &format!("{output}\nsleep 1000 & wait"), args, 5)?;
        let is_named = finished.stderr.contains("still running: hangs\n");
        ensure!(!finished.status.success() && is_named, "{finished:?}");
    }
    Ok(())
}

#[test]
fn a_child_that_a_test_leaves_behind_is_no_hang() -> Result {
    // The child keeps the standard output open, and ends when nothing reads it any more.
    let script = "python3 -c 'import select; ends = select.poll(); ends.register(1, 0); ends.poll()' 2>/dev/null &";
    run_suite("unit", script, &[], 60)?.must().map(drop)
}

#[test]
fn the_output_and_the_result_of_a_suite_are_unchanged() -> Result {
    for code in [0, 101] {
        let script = format!("printf '%s\\n' ' a\\ ' '' \"$1\"; exit {code}");
        let finished = run_suite("loopback", &script, &["two words"], 60)?;
        assert_eq!(finished.text(), " a\\ \n\ntwo words\n");
        assert_eq!(finished.code(), Some(code));
    }
    Ok(())
}

#[test]
fn each_system_test_has_its_own_process_and_ports() -> Result {
    let taken = TcpListener::bind("127.0.0.1:0")?;
    let port = taken.local_addr()?.port();
    let script = format!(
        r#"[ "$1" != --list ] || exec printf 'one: test\ntwo: test\n'
        python3 -c 'import socket; socket.create_server(("127.0.0.1", {port}))' && echo "$2 has the port"
        [ "$2" = one ]"#
    );
    let finished = run_suite("system", &script, &[], 60)?;
    let text = finished.text();
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["one has the port", "two has the port"]);
    ensure!(!finished.status.success(), "the failure of `two` is lost");
    Ok(())
}
