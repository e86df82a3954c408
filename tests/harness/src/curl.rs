//! Runs the installed curl.

use std::ffi::OsStr;
use std::process::Command;

use crate::Result;
use crate::programs::{Finished, Sha256, command, run, run_fed, run_piped};
use crate::web;

/// Returns a `curl` command that prints no progress, only errors, and ignores the user's `.curlrc`.
///
/// # Errors
/// If it is not installed.
pub fn curl<S: AsRef<OsStr>>(args: impl IntoIterator<Item = S>) -> Result<Command> {
    let mut command = command("curl")?;
    // curl accepts `-q` only as the first argument.
    command
        .args(["-q", "--silent", "--show-error", "--noproxy", "*"])
        .args(args);
    Ok(command)
}

/// Runs curl, and returns its output.
///
/// # Errors
/// If it fails.
pub fn curled(args: &[&str]) -> Result<String> {
    Ok(run(&mut curl(args)?)?.must()?.text())
}

/// Runs curl, and returns the length of its output in bytes and the SHA-256 digest. The output is not kept in
/// memory.
///
/// # Errors
/// If it fails.
pub fn download(args: &[&str]) -> Result<(u64, String)> {
    let (mut bytes, mut sha256) = (0, Sha256::default());
    let digest = |piece: &[u8]| {
        bytes += piece.len() as u64;
        sha256.update(piece);
    };
    run_piped(&mut curl(args)?, |_| Ok(()), digest)?.must()?;
    Ok((bytes, sha256.finish()))
}

/// Runs curl with `bytes` bytes of [`crate::services::pattern`] as its input. Returns its output, and the digest of
/// the input.
///
/// # Errors
/// If it fails.
pub fn upload(args: &[&str], bytes: u64) -> Result<(Finished, String)> {
    let mut sha256 = Sha256::default();
    let finished = run_fed(&mut curl(args)?, |stdin| {
        for piece in web::pieces(bytes) {
            sha256.update(&piece);
            stdin.write_all(&piece)?;
        }
        Ok(())
    })?;
    Ok((finished.must()?, sha256.finish()))
}
