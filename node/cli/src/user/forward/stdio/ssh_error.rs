//! Shows an error through ssh itself. With `ControlPersist`, which Ansible sets, ssh discards the standard error of its
//! `ProxyCommand`, but it prints the reason of a server that disconnects.

use std::io;
use std::time::Duration;

use mesh_io::escape;
use mesh_os::stdio;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::caller::SSH_VERSION;
use crate::process::runtime::single_threaded;
use crate::terminal::error::CliError;

/// The time in which ssh must identify itself, read the reason and exit.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The longest reason. OpenSSH prints 400 bytes of it.
const REASON_BYTES_MAX: u16 = 1024;

/// RFC 4253, sections 6 and 11.1.
const BLOCK_BYTES: u8 = 8;
const MSG_DISCONNECT: u8 = 1;
const DISCONNECT_SERVICE_NOT_AVAILABLE: u32 = 7;

/// Sends `error` to the caller, if that is an ssh client that would not see it otherwise. Does nothing once a
/// connection has taken the standard output.
pub(in crate::user::forward) fn send(error: &CliError) {
    // In this order: on Windows, a query of the input during its pending read would abort the process.
    if !stdio::is_stderr_discarded() || !stdio::is_piped() {
        return;
    }
    let Ok(runtime) = single_threaded() else {
        return;
    };
    let reason = format!("mesh: {error}").replace('\n', " ");
    let reason = escape::line(&reason);
    let _ = runtime.block_on(async { tokio::time::timeout(TIMEOUT, answer(&reason)).await });
    runtime.shutdown_background();
}

async fn answer(reason: &str) -> io::Result<()> {
    let (mut input, mut output) = (tokio::io::stdin(), tokio::io::stdout());
    let mut version = [0; SSH_VERSION.len()];
    input.read_exact(&mut version).await?;
    if version == *SSH_VERSION {
        output.write_all(&disconnect(reason)).await?;
        output.flush().await?;
        // ssh writes before it reads, and would report a closed pipe instead.
        tokio::io::copy(&mut input, &mut tokio::io::sink()).await?;
    }
    Ok(())
}

/// Returns a server's identification, and a packet that disconnects.
fn disconnect(reason: &str) -> Vec<u8> {
    let reason = &reason[..reason.floor_char_boundary(REASON_BYTES_MAX.into())];
    let language = "";
    let mut packet = vec![0, MSG_DISCONNECT];
    packet.extend(DISCONNECT_SERVICE_NOT_AVAILABLE.to_be_bytes());
    packet.extend(with_length(reason.as_bytes()));
    packet.extend(with_length(language.as_bytes()));
    // The first byte counts the padding.
    while packet[0] < 4 || !(size_of::<u32>() + packet.len()).is_multiple_of(BLOCK_BYTES.into()) {
        packet[0] += 1;
        packet.push(0);
    }
    [SSH_VERSION.as_slice(), b"mesh\r\n", &with_length(&packet)].concat()
}

fn with_length(bytes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
    [&length.to_be_bytes(), bytes].concat()
}
