//! `mesh tap run` and `mesh tap connect`.

use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::sync::mpsc;
use std::thread;

use anyhow::Context as _;
use mesh_config::LogConfig;
use mesh_develop::tap::process::{self, SOCKET};
use tokio_util::sync::CancellationToken;

use crate::process::logging::{init_log, report_dropped};
use crate::process::runtime::{Signals, block_on};
use crate::terminal::error::CliError;
use crate::terminal::output;

pub(super) fn run() -> Result<(), CliError> {
    let _flush = output::start(report_dropped)?;
    init_log(&LogConfig::default())?;
    mesh_os::host::raise_file_limit(u64::MAX);
    block_on(async {
        let (mut signals, terminated) = (Signals::new()?, CancellationToken::new());
        let mut tap = Box::pin(process::run(terminated.clone()));
        loop {
            tokio::select! {
                ended = &mut tap => return ended.map_err(|error| CliError::Failed(format!("the tap cannot listen: {error}"))),
                _ = signals.next() => terminated.cancel(),
            }
        }
    })
}

/// Copies between the standard streams and the tap's socket, until one direction ends.
pub(super) fn connect() -> anyhow::Result<()> {
    let tap = UnixStream::connect(SOCKET).context("the tap does not listen yet")?;
    let tap = File::from(tap.as_fd().try_clone_to_owned()?);
    // The handles of the standard library have buffers.
    let input = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let (ended, first_end) = mpsc::sync_channel(2);
    for (mut from, mut to) in [(input, tap.try_clone()?), (tap, output)] {
        let ended = ended.clone();
        #[expect(clippy::disallowed_methods, reason = "main creates the threads")]
        thread::Builder::new().spawn(move || ended.send(copy(&mut from, &mut to)))?;
    }
    Ok(first_end.recv()??)
}

/// `io::copy` would use splice(2), which keeps a pipe locked while it waits for the socket.
fn copy(from: &mut impl io::Read, to: &mut impl io::Write) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        match from.read(&mut buffer)? {
            0 => return Ok(()),
            length => to.write_all(&buffer[..length])?,
        }
    }
}
