//! The timers that release the packets of an emulated link.

use std::io;
use std::time::{Duration, Instant};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe::Receiver;

/// The time between two deliveries of a fine timer, as between the interrupts of a network card.
const TICK: Duration = Duration::from_micros(100);

/// How exactly a link keeps the times of its packets.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Resolution {
    /// A millisecond. The emulator needs little CPU time, but its batches also save the receiver's.
    Coarse,
    /// A tenth of that, for measurements of CPU time.
    Fine,
}

/// A timer for one direction of a link.
#[derive(Debug)]
pub(super) enum Timer {
    Coarse,
    Fine(FineTimer),
}

impl Timer {
    /// Creates a timer on the current runtime. Fine timers with the same `epoch` expire together.
    pub(super) fn new(resolution: Resolution, epoch: Instant) -> io::Result<Self> {
        Ok(match resolution {
            Resolution::Coarse => Self::Coarse,
            Resolution::Fine => Self::Fine(FineTimer::new(epoch)?),
        })
    }

    /// Waits until `at` has passed, or forever without it. Cancel safe.
    pub(super) async fn wait(&mut self, at: Option<Instant>) -> io::Result<()> {
        match (self, at) {
            (_, None) => std::future::pending().await,
            (Self::Coarse, Some(at)) => tokio::time::sleep_until(at.into()).await,
            (Self::Fine(timer), Some(at)) => timer.wait(at).await?,
        }
        Ok(())
    }
}

/// A timer of the kernel, because those of tokio count in milliseconds.
#[derive(Debug)]
pub(super) struct FineTimer {
    /// A timerfd. It can be read like a pipe, whereas `AsyncFd` needs unsafe code.
    file: Receiver,
    epoch: Instant,
    /// The time for which the kernel's timer was last set.
    deadline: Option<Instant>,
}

impl FineTimer {
    fn new(epoch: Instant) -> io::Result<Self> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let file = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        Ok(Self {
            file: Receiver::from_owned_fd_unchecked(file)?,
            epoch,
            deadline: None,
        })
    }

    async fn wait(&mut self, at: Instant) -> io::Result<()> {
        let deadline = next_tick(self.epoch, at);
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                // A busy link must not starve its other direction.
                tokio::task::coop::consume_budget().await;
                return Ok(());
            }
            if self.deadline.replace(deadline) != Some(deadline) {
                let once = Itimerspec {
                    it_interval: Timespec::default(),
                    it_value: left.try_into().map_err(io::Error::other)?,
                };
                timerfd_settime(&self.file, TimerfdTimerFlags::empty(), &once)?;
            }
            self.file.read_u64().await?;
        }
    }
}

/// Rounds `at` up to a whole number of ticks after `epoch`.
fn next_tick(epoch: Instant, at: Instant) -> Instant {
    let nanos = (at - epoch).as_nanos();
    epoch + Duration::from_nanos_u128(nanos.next_multiple_of(TICK.as_nanos()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlines_are_rounded_up_to_ticks() {
        let epoch = Instant::now();
        assert_eq!(next_tick(epoch, epoch + TICK), epoch + TICK);
        assert_eq!(next_tick(epoch, epoch + TICK * 3 / 2), epoch + TICK * 2);
    }

    #[tokio::test]
    async fn a_fine_timer_expires_repeatedly_and_never_early() {
        let mut timer = Timer::new(Resolution::Fine, Instant::now()).unwrap();
        for _ in 0..20 {
            let at = Instant::now() + TICK * 3;
            timer.wait(Some(at)).await.unwrap();
            assert!(Instant::now() >= at);
        }
    }
}
