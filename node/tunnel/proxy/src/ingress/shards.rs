//! Runs the connections of users on the threads of the shards.
//!
//! A connection is cheapest on its *home*, the shard with the QUIC connection that its streams use, because no other
//! thread has to be woken. It runs there while that shard has time, and otherwise moves to an idle one. It can move
//! between any two polls, so that a few long connections spread too.
//!
//! | file | subject |
//! |---|---|
//! | `load` | the load of each shard, and the choice of a shard |
//! | `socket` | a socket that follows its connection |

mod load;
mod socket;

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Poll;

use futures_util::FutureExt as _;
use mesh_io::net::Socket;
use tokio::runtime::{Handle, Id};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use self::load::{Activity, Loads};
use self::socket::FollowingSocket;
use crate::router::stream::Stream;

tokio::task_local! {
    static PLACEMENT: Arc<Placement>;
}

/// The runtimes of a proxy.
#[derive(Debug)]
pub struct Shards {
    runtimes: Vec<Handle>,
    ids: Vec<Id>,
    loads: Loads,
}

impl Shards {
    /// `runtimes` must not be empty.
    pub(crate) fn new(runtimes: Vec<Handle>) -> Self {
        Self {
            ids: runtimes.iter().map(Handle::id).collect(),
            loads: Loads::new(runtimes.iter().map(Activity::of), Instant::now()),
            runtimes,
        }
    }

    pub fn count(&self) -> usize {
        self.runtimes.len()
    }

    /// Returns the number of the caller's shard; 0 on any other runtime.
    pub fn current(&self) -> usize {
        if self.count() == 1 {
            return 0;
        }
        self.number(&Handle::current()).unwrap_or(0)
    }

    /// Returns the shard with the QUIC connection of `stream`, if there are several shards.
    pub fn home_of(&self, stream: &Stream) -> Option<usize> {
        match stream {
            Stream::Tunnel(tunnel) if self.count() > 1 => self.number(tunnel.home.as_ref()?),
            Stream::Tunnel(_) | Stream::Direct(_) => None,
        }
    }

    /// Runs `work` so that the tasks that it spawns run on `home`, if the caller's connection is about to move there.
    pub async fn spawning_at<F: Future>(&self, home: Option<usize>, work: F) -> F::Output {
        let home = home.filter(|home| self.loads.has_time(*home));
        let mut work = pin!(work);
        poll_fn(|cx| {
            let _entered = home.map(|home| self.runtimes[home].enter());
            work.as_mut().poll(cx)
        })
        .await
    }

    /// Serves a connection that the first shard has accepted, until it ends or `cut` is cancelled. The returned future
    /// must run on the first shard, and owns the tasks on the others. See [`pin_to_home`] for `is_pinned`.
    pub(super) fn serve<F: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        socket: Box<dyn Socket>,
        last_home: &Arc<Home>,
        is_pinned: bool,
        cut: CancellationToken,
        serve: impl FnOnce(Box<dyn Socket>) -> F,
    ) -> impl Future<Output = ()> + Send + 'static {
        self.period();
        let first = match last_home.get() {
            Some(home) if is_pinned => home,
            home => self.loads.place(home.unwrap_or(0)),
        };
        let placement = Arc::new(Placement {
            shard: AtomicUsize::new(first),
            home: Home::default(),
            last_home: last_home.clone(),
            is_pinned: AtomicBool::new(is_pinned),
        });
        let socket = Box::new(FollowingSocket::new(socket, placement.clone()));
        let connection = MovableConnection {
            work: Box::pin(PLACEMENT.scope(placement.clone(), serve(socket))),
            shards: self.clone(),
            placement,
            checked: None,
        };
        connection.run(cut)
    }

    fn number(&self, runtime: &Handle) -> Option<usize> {
        let id = runtime.id();
        self.ids.iter().position(|other| *other == id)
    }

    fn period(&self) -> u64 {
        let activities = self.runtimes.iter().map(Activity::of);
        self.loads.period(Instant::now(), activities)
    }
}

/// One value for each shard, so that threads do not compete for a lock.
#[derive(Debug)]
pub struct PerShard<T>(Box<[CacheLine<T>]>);

#[derive(Debug)]
#[repr(align(64))]
struct CacheLine<T>(T);

impl<T> PerShard<T> {
    pub fn new(count: usize, create: impl Fn() -> T) -> Self {
        Self((0..count).map(|_| CacheLine(create())).collect())
    }

    pub fn get(&self, shard: usize) -> &T {
        &self.0[shard].0
    }

    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|line| &line.0)
    }
}

/// The number of a shard, or none.
#[derive(Debug, Default)]
pub(super) struct Home(AtomicUsize);

impl Home {
    fn get(&self) -> Option<usize> {
        self.0.load(Ordering::Relaxed).checked_sub(1)
    }

    /// Returns whether it has changed. Writes only then, because other threads read it.
    fn set(&self, shard: usize) -> bool {
        let has_changed = self.get() != Some(shard);
        if has_changed {
            self.0.store(shard + 1, Ordering::Relaxed);
        }
        has_changed
    }
}

/// Where a connection runs, and where it would be cheapest.
#[derive(Debug)]
struct Placement {
    shard: AtomicUsize,
    home: Home,
    /// The home that a connection of the ingress has found last. Its next connections start there.
    last_home: Arc<Home>,
    is_pinned: AtomicBool,
}

impl Placement {
    fn shard(&self) -> usize {
        self.shard.load(Ordering::Relaxed)
    }
}

/// Sets the home of the caller's connection.
pub fn set_home(home: Option<usize>) {
    let Some(home) = home else {
        return;
    };
    let _ = PLACEMENT.try_with(|placement| {
        if placement.home.set(home) {
            placement.last_home.set(home);
        }
    });
}

/// Keeps the caller's connection on its home under any load. For connections that only copy bytes, which costs less
/// than to pass them to another thread.
pub fn pin_to_home() {
    let _ = PLACEMENT.try_with(|placement| placement.is_pinned.store(true, Ordering::Relaxed));
}

/// Lets `request` call [`set_home`] for the caller's connection, even from another task, as with HTTP/2.
pub fn in_connection<F: Future>(request: F) -> impl Future<Output = F::Output> {
    match PLACEMENT.try_with(Arc::clone) {
        Ok(placement) => PLACEMENT.scope(placement, request).left_future(),
        Err(_) => request.right_future(),
    }
}

/// A connection that one task after the other polls.
struct MovableConnection {
    work: Pin<Box<dyn Future<Output = ()> + Send>>,
    shards: Arc<Shards>,
    placement: Arc<Placement>,
    /// The period in which its shard was checked last, and whether it had a home then.
    checked: Option<(u64, bool)>,
}

impl MovableConnection {
    async fn run(self, cut: CancellationToken) {
        let mut next = Some(self);
        while let Some(connection) = next {
            let shard = connection.placement.shard();
            if shard == 0 {
                next = cut.run_until_cancelled(connection.stay()).await.flatten();
                continue;
            }
            let runtime = connection.shards.runtimes[shard].clone();
            let mut task = AbortOnDropHandle::new(runtime.spawn(connection.stay()));
            let Some(ended) = cut.run_until_cancelled(&mut task).await else {
                task.abort();
                // The connection is counted and logged when it is dropped.
                let _ = task.await;
                return;
            };
            next = ended.unwrap_or_else(|error| match error.try_into_panic() {
                // The owner of this task reports it.
                Ok(panic) => std::panic::resume_unwind(panic),
                Err(_) => None,
            });
        }
    }

    /// Polls the connection until it ends. Returns it earlier if it has to continue on another shard.
    async fn stay(mut self) -> Option<Self> {
        let has_moved = poll_fn(|cx| {
            if self.work.as_mut().poll(cx).is_ready() {
                return Poll::Ready(false);
            }
            let Some(shard) = self.better_shard() else {
                return Poll::Pending;
            };
            self.placement.shard.store(shard, Ordering::Relaxed);
            Poll::Ready(true)
        });
        has_moved.await.then_some(self)
    }

    fn better_shard(&mut self) -> Option<usize> {
        let (shard, home) = (self.placement.shard(), self.placement.home.get());
        if home.is_some() && self.placement.is_pinned.load(Ordering::Relaxed) {
            return home.filter(|home| *home != shard);
        }
        let period = self.shards.period();
        let before = self.checked.replace((period, home.is_some()));
        if before == self.checked {
            return None;
        }
        if before.is_none_or(|(checked, _)| checked != period) {
            self.shards.loads.count_connection(shard);
        }
        self.shards.loads.rebalance(shard, home)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::io::Write as _;
    use std::time::Duration;

    use mesh_io::net::{Network as _, SystemNetwork};
    use tokio::io::AsyncReadExt as _;
    use tokio::runtime::Builder;
    use tokio::sync::oneshot;

    use super::*;

    /// Only one runtime runs at a time, so a socket that stays registered with the first one never becomes readable.
    #[test]
    fn a_connection_moves_with_its_socket_and_ends_at_the_cut() {
        let [first, second] =
            [(); 2].map(|()| Builder::new_current_thread().enable_all().build().unwrap());
        let shards = Shards::new(vec![first.handle().clone(), second.handle().clone()]);
        let (shards, cut) = (Arc::new(shards), CancellationToken::new());
        let ((report, read), (alive, ended)) = (oneshot::channel(), oneshot::channel::<()>());
        let (mut client, _owner) = first.block_on(async {
            let listener = SystemNetwork.listen(([127, 0, 0, 1], 0).into()).unwrap();
            let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let socket = listener.accept().await.unwrap();
            let serve = move |mut socket: Box<dyn Socket>| async move {
                let _alive = alive;
                pin_to_home();
                set_home(Some(1));
                report.send(socket.read_u8().await.unwrap()).unwrap();
                std::future::pending::<()>().await;
            };
            let owner =
                tokio::spawn(shards.serve(socket, &Arc::default(), false, cut.clone(), serve));
            while second.metrics().num_alive_tasks() == 0 {
                tokio::task::yield_now().await;
            }
            (client, owner)
        });
        client.write_all(&[7]).unwrap();
        let patience = Duration::from_secs(60);
        let read = second.block_on(async { tokio::time::timeout(patience, read).await });
        assert_eq!(read, Ok(Ok(7)));

        cut.cancel();
        first.block_on(tokio::task::yield_now());
        let ended = second.block_on(async { tokio::time::timeout(patience, ended).await });
        assert!(ended.is_ok());
    }
}
