//! The sockets at both ends of a stream, and the traffic between them.

use std::io::ErrorKind;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use mesh_harness::Result;
use mesh_harness::services::{Checksum, pattern};
use node::net::Socket;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf, split};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::support::{MS, Resumable, TIMEOUT};

/// The size of each write of [`Traffic`] and of [`transfer`].
const CHUNK_BYTES: usize = 3000;

type BoxSocket = Box<dyn Socket>;

pub(super) struct Sockets {
    /// That of the user's program.
    pub(super) user: BoxSocket,
    pub(super) target: BoxSocket,
}

impl Sockets {
    pub(super) async fn exchange(&mut self) -> Result {
        transfer(&mut self.user, &mut self.target).await?;
        transfer(&mut self.target, &mut self.user).await
    }

    /// Returns the times after which the user's and the target's socket were reset.
    pub(super) async fn expect_resets(&mut self, bound: Duration) -> Result<[Duration; 2]> {
        let (user, target) = tokio::join!(
            expect_reset(&mut self.user, bound),
            expect_reset(&mut self.target, bound)
        );
        Ok([user.context("the user")?, target.context("the target")?])
    }

    /// Returns the user's socket first if `is_upload`.
    pub(super) fn into_writer_and_reader(self, is_upload: bool) -> (BoxSocket, BoxSocket) {
        if is_upload {
            (self.user, self.target)
        } else {
            (self.target, self.user)
        }
    }
}

pub(super) async fn transfer(from: &mut BoxSocket, to: &mut BoxSocket) -> Result {
    let (sent, mut received) = (pattern(0, CHUNK_BYTES), vec![0; CHUNK_BYTES]);
    from.write_all(&sent).await?;
    timeout(TIMEOUT, to.read_exact(&mut received)).await??;
    ensure!(received == sent, "the bytes have changed");
    Ok(())
}

/// Reads up to an orderly end of file.
pub(super) async fn read_rest(socket: &mut BoxSocket) -> Result<Vec<u8>> {
    let mut rest = Vec::new();
    timeout(TIMEOUT, socket.read_to_end(&mut rest)).await??;
    Ok(rest)
}

/// Returns the time after which the socket was reset. Bytes or an end of file are an error.
pub(super) async fn expect_reset(socket: &mut BoxSocket, bound: Duration) -> Result<Duration> {
    let started = Instant::now();
    match timeout(bound, socket.read(&mut [0])).await {
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionReset => Ok(started.elapsed()),
        other => bail!("expected a reset within {bound:?}, got {other:?}"),
    }
}

/// Streams that carry checksummed bytes in both directions, at a steady rate.
pub(super) struct Traffic {
    directions: JoinSet<Result<Duration>>,
    stop: CancellationToken,
}

impl Traffic {
    pub(super) const STREAMS: usize = 3;

    pub(super) async fn start(fleet: &Resumable) -> Result<Self> {
        let (mut directions, stop) = (JoinSet::new(), CancellationToken::new());
        for _ in 0..Self::STREAMS {
            let Sockets { user, target } = fleet.open().await?;
            let (user, target) = (split(user), split(target));
            for (from, to) in [(user.1, target.0), (target.1, user.0)] {
                // No two directions carry the same bytes.
                let offset = (directions.len() as u64) << 32;
                directions.spawn(carry(from, to, offset, stop.clone()));
            }
        }
        Ok(Self { directions, stop })
    }

    /// Ends all directions in order, checks their bytes, and returns the longest pause of any.
    pub(super) async fn finish(mut self) -> Result<Duration> {
        self.stop.cancel();
        let mut longest = Duration::ZERO;
        while let Some(pause) = timeout(TIMEOUT, self.directions.join_next()).await? {
            longest = longest.max(pause??);
        }
        Ok(longest)
    }
}

/// Returns the longest time between two reads.
async fn carry(
    mut from: WriteHalf<BoxSocket>,
    mut to: ReadHalf<BoxSocket>,
    mut offset: u64,
    stop: CancellationToken,
) -> Result<Duration> {
    let send = async {
        let mut checksum = Checksum::default();
        while !stop.is_cancelled() {
            let chunk = pattern(offset, CHUNK_BYTES);
            from.write_all(&chunk).await?;
            checksum.update(&chunk);
            offset += CHUNK_BYTES as u64;
            sleep(100 * MS).await;
        }
        from.shutdown().await?;
        anyhow::Ok(checksum.to_string())
    };
    let receive = async {
        let (mut checksum, mut buffer) = (Checksum::default(), vec![0; 64 << 10]);
        let mut longest = Duration::ZERO;
        loop {
            let started = Instant::now();
            let bytes = to.read(&mut buffer).await?;
            longest = longest.max(started.elapsed());
            if bytes == 0 {
                return anyhow::Ok((checksum.to_string(), longest));
            }
            checksum.update(&buffer[..bytes]);
        }
    };
    let (sent, (received, longest)) = tokio::try_join!(send, receive)?;
    ensure!(sent == received, "sent {sent}, but received {received}");
    Ok(longest)
}
