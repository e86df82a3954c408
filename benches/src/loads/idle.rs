//! The memory of idle streams and UDP flows.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::open;
use super::udp::Flow;
use crate::process::resident_bytes;
use crate::service::{MESSAGE_BYTES, Mode};

/// The number of streams that are opened concurrently.
const AT_ONCE: usize = 64;

/// The number of streams that are opened and closed first, so that one-time allocations are not counted.
pub(crate) const BEFORE: usize = 100;

/// The time after which opened streams are idle.
const SETTLE: Duration = Duration::from_secs(1);

/// Returns the memory per stream in each process, in bytes.
pub(crate) async fn memory<const N: usize>(
    entry: SocketAddr,
    pids: [u32; N],
    streams: usize,
) -> anyhow::Result<[f64; N]> {
    memory_of(pids, streams, || open(entry, Mode::Echo)).await
}

/// Returns the memory per UDP flow in both processes, in bytes.
pub(crate) async fn flow_memory(
    entry: SocketAddr,
    pids: [u32; 2],
    flows: usize,
) -> anyhow::Result<[f64; 2]> {
    memory_of(pids, flows, || Flow::open(entry, MESSAGE_BYTES)).await
}

async fn memory_of<T, F, const N: usize>(
    pids: [u32; N],
    streams: usize,
    open: impl Fn() -> F,
) -> anyhow::Result<[f64; N]>
where
    T: Send + 'static,
    F: Future<Output = anyhow::Result<T>> + Send + 'static,
{
    drop(hold(&open, BEFORE).await?);
    tokio::time::sleep(SETTLE).await;
    let before = pids.map(resident_bytes);
    let held = hold(&open, streams).await?;
    tokio::time::sleep(SETTLE).await;
    let after = pids.map(resident_bytes);
    drop(held);
    let mut each = [0.0; N];
    for ((each, before), after) in each.iter_mut().zip(before).zip(after) {
        *each = after?.saturating_sub(before?) as f64 / streams as f64;
    }
    Ok(each)
}

/// Opens downloads that are not read.
pub(crate) async fn unread(entry: SocketAddr, streams: usize) -> anyhow::Result<Vec<TcpStream>> {
    let mut held = Vec::with_capacity(streams);
    for _ in 0..streams {
        held.push(open(entry, Mode::Download).await?);
    }
    Ok(held)
}

/// Opens streams or flows.
async fn hold<T, F>(open: impl Fn() -> F, streams: usize) -> anyhow::Result<Vec<T>>
where
    T: Send + 'static,
    F: Future<Output = anyhow::Result<T>> + Send + 'static,
{
    let slots = Arc::new(Semaphore::new(AT_ONCE));
    let mut tasks = JoinSet::new();
    for _ in 0..streams {
        let slot = slots.clone().acquire_owned().await?;
        let opening = open();
        tasks.spawn(async move {
            let socket = opening.await;
            drop(slot);
            socket
        });
    }
    let mut held = Vec::with_capacity(streams);
    while let Some(socket) = tasks.join_next().await {
        held.push(socket?.with_context(|| format!("stream {} of {streams}", held.len() + 1))?);
    }
    Ok(held)
}
