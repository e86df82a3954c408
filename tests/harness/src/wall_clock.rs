//! Moves the wall clock of the `mesh` processes of a test, with libfaketime. Their timers keep their pace.
//!
//! A test of an expiry uses a lifetime that no start of a process can use up, opens its connections, and then moves the
//! clock. All processes of the test process share the clock, so only system tests can use it: each has its own process.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use parking_lot::Mutex;
use tempfile::{NamedTempFile, TempDir};

use crate::Result;

/// The file with the offset, while a [`MovableClock`] exists.
static OFFSET_FILE: Mutex<Option<Box<Path>>> = Mutex::new(None);

/// While this exists, new processes of the binary read their wall clock from it.
#[derive(Debug)]
pub struct MovableClock(TempDir);

impl MovableClock {
    /// Returns a clock that shows the real time.
    ///
    /// # Errors
    /// Outside the system tests, or if its file cannot be written.
    pub fn new() -> Result<Self> {
        ensure!(crate::suite() == "system", "move this test to tests/system");
        let clock = Self(tempfile::tempdir()?);
        clock.set_ahead(0)?;
        *OFFSET_FILE.lock() = Some(clock.0.path().join("offset").into());
        Ok(clock)
    }

    /// Sets the clock `seconds` ahead of the real time. A waiting process notices that within ten seconds.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn set_ahead(&self, seconds: i64) -> Result {
        // Atomically, because each reading of the clock reads the file.
        let file = NamedTempFile::new_in(&self.0)?;
        fs::write(&file, format!("{seconds:+}"))?;
        file.persist(self.0.path().join("offset"))?;
        Ok(())
    }
}

impl Drop for MovableClock {
    fn drop(&mut self) {
        *OFFSET_FILE.lock() = None;
    }
}

/// Gives `command` the [`MovableClock`] of the test, if it has one.
pub(crate) fn apply(command: &mut Command) {
    if let Some(file) = OFFSET_FILE.lock().as_deref() {
        command
            .env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1")
            .env("FAKETIME_TIMESTAMP_FILE", file)
            .env("FAKETIME_NO_CACHE", "1")
            .env("DONT_FAKE_MONOTONIC", "1");
    }
}
