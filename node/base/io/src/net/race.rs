//! Connects to one of several addresses. Attempts start a short delay apart (RFC 8305), so that an unresponsive
//! address costs that delay and not its whole timeout.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::stream::{self, FuturesUnordered, Stream, StreamExt as _};
use tokio::time::Instant;

/// An address that can take part in a race.
pub trait Address: Clone + Ord {
    fn is_ipv4(&self) -> bool;
}

impl Address for SocketAddr {
    fn is_ipv4(&self) -> bool {
        Self::is_ipv4(self)
    }
}

/// The addresses of a race that were not tried yet.
pub trait Addresses<A> {
    /// Adds the addresses of one name.
    fn add(&mut self, addresses: Vec<A>);

    /// Removes and returns the address to try next.
    fn next(&mut self) -> Option<A>;

    /// Returns whether an address is left.
    fn has_next(&self) -> bool;
}

/// Addresses in the resolver's order, alternating between IPv4 and IPv6 (RFC 8305, section 4), because often one of
/// the two families does not work.
#[derive(Debug)]
pub struct Alternating<A>(VecDeque<A>);

impl<A> Default for Alternating<A> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<A: Address> Addresses<A> for Alternating<A> {
    fn add(&mut self, addresses: Vec<A>) {
        let first_is_ipv4 = addresses.first().is_some_and(A::is_ipv4);
        let (first, second): (Vec<_>, Vec<_>) = addresses
            .into_iter()
            .partition(|address| address.is_ipv4() == first_is_ipv4);
        let (mut first, mut second) = (first.into_iter(), second.into_iter());
        loop {
            let pair = [first.next(), second.next()];
            if pair == [None, None] {
                return;
            }
            self.0.extend(pair.into_iter().flatten());
        }
    }

    fn next(&mut self) -> Option<A> {
        self.0.pop_front()
    }

    fn has_next(&self) -> bool {
        !self.0.is_empty()
    }
}

/// The timing and the limit of the attempts.
#[derive(Debug, Clone, Copy)]
pub struct Race {
    /// The delay between the starts of two attempts. If an attempt fails, the next one starts immediately.
    stagger: Duration,
    /// The most attempts in progress.
    attempts_max: usize,
}

impl Race {
    /// For TCP, with the delay that RFC 8305 recommends.
    pub const TCP: Self = Self {
        stagger: Duration::from_millis(250),
        attempts_max: 16,
    };

    /// For QUIC. The delay is longer, because a handshake costs a proxy more than a SYN costs a host, and many nodes
    /// may connect at the same time.
    pub const QUIC: Self = Self {
        stagger: Duration::from_secs(1),
        attempts_max: 4,
    };

    /// For a name in `proxy.peers`. A proxy tries all its addresses anyway, so that a longer delay would save no
    /// handshake. The limit is not reached within the default `quic.handshake_timeout`.
    pub const PEERS: Self = Self {
        stagger: Duration::from_millis(250),
        attempts_max: 64,
    };

    /// Returns the result of the first attempt that succeeds, or all failures. `names` yields the addresses of each
    /// name when it is resolved. The other attempts are dropped, and their addresses are added to `addresses` again.
    pub async fn run<A: Address, T, E, F: Future<Output = Result<T, E>>>(
        self,
        addresses: &mut impl Addresses<A>,
        names: impl Stream<Item = Result<Vec<A>, E>> + Unpin,
        attempt: impl FnMut(A) -> F,
    ) -> Result<T, Vec<E>> {
        let mut failures = Vec::new();
        let failed = |error| failures.push(error);
        let won = self.first_success(addresses, names, attempt, failed).await;
        won.ok_or(failures)
    }

    /// Tries every address, and passes each outcome to `ended` as soon as it is known.
    pub async fn try_all<A: Address, T, F: Future<Output = T>>(
        self,
        addresses: Vec<A>,
        mut attempt: impl FnMut(A) -> F,
        ended: impl FnMut(T),
    ) {
        let names = stream::iter([Ok(addresses)]);
        let never_wins = |address| attempt(address).map(Err::<Infallible, T>);
        self.first_success(&mut Alternating::default(), names, never_wins, ended)
            .await;
    }

    async fn first_success<A: Address, T, E, F: Future<Output = Result<T, E>>>(
        self,
        addresses: &mut impl Addresses<A>,
        mut names: impl Stream<Item = Result<Vec<A>, E>> + Unpin,
        mut attempt: impl FnMut(A) -> F,
        mut failed: impl FnMut(E),
    ) -> Option<T> {
        let mut attempts = FuturesUnordered::new();
        let mut in_progress = Vec::new();
        let mut next_at = Instant::now();
        loop {
            // Adds all addresses that are already resolved, so that the first attempt uses the best of them.
            while let Some(Some(resolved)) = names.next().now_or_never() {
                match resolved {
                    Ok(resolved) => addresses.add(resolved),
                    Err(error) => failed(error),
                }
            }
            let has_room = attempts.len() < self.attempts_max;
            if (attempts.is_empty() || Instant::now() >= next_at)
                && has_room
                && let Some(address) = addresses.next()
            {
                let outcome = attempt(address.clone());
                in_progress.push(address.clone());
                attempts.push(async move { (address, outcome.await) });
                next_at = Instant::now() + self.stagger;
                continue;
            }
            let may_start = has_room && addresses.has_next();
            let stagger = pin!(tokio::time::sleep_until(next_at));
            tokio::select! {
                biased;
                Some((address, outcome)) = attempts.next() => {
                    in_progress.retain(|other| *other != address);
                    match outcome {
                        Ok(connected) => {
                            addresses.add(in_progress);
                            return Some(connected);
                        }
                        Err(error) => {
                            failed(error);
                            next_at = Instant::now();
                        }
                    }
                }
                Some(resolved) = names.next() => match resolved {
                    Ok(resolved) => addresses.add(resolved),
                    Err(error) => failed(error),
                },
                () = stagger, if may_start => {}
                else => return None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn addresses(text: &[&str]) -> Vec<SocketAddr> {
        let parsed = text.iter().map(|address| address.parse());
        parsed.collect::<Result<_, _>>().expect("addresses")
    }

    #[test]
    fn families_alternate() {
        for (resolved, order) in [
            (&["10.0.0.1:1", "10.0.0.2:1"][..], &[0, 1][..]),
            (
                &["[::1]:1", "[::2]:1", "[::3]:1", "10.0.0.1:1"],
                &[0, 3, 1, 2],
            ),
            (&["10.0.0.1:1", "[::1]:1", "[::2]:1"], &[0, 1, 2]),
            (&[], &[]),
        ] {
            let resolved = addresses(resolved);
            let mut queue = Alternating::<SocketAddr>::default();
            queue.add(resolved.clone());
            let taken: Vec<_> = std::iter::from_fn(|| queue.next()).collect();
            let expected: Vec<_> = order.iter().map(|index| resolved[*index]).collect();
            assert_eq!(taken, expected);
        }
    }

    /// `outcomes` has for each address whether it succeeds, and after how many ms. `expected` is the winning port and
    /// the time in ms.
    #[tokio::test(start_paused = true)]
    async fn an_unresponsive_address_costs_one_delay() {
        const NEVER: u64 = 100_000;
        for (outcomes, expected) in [
            (&[(true, 30)][..], Some((0, 30))),
            (&[(true, NEVER), (true, 30)], Some((1, 280))),
            (&[(true, NEVER), (true, NEVER), (true, 30)], Some((2, 530))),
            // After a failure, the next attempt starts immediately.
            (&[(false, 10), (true, 30)], Some((1, 40))),
            // A slow attempt may still win.
            (&[(true, 260), (true, 30)], Some((0, 260))),
            (&[(false, 10), (false, 10)], None),
            (&[], None),
        ] {
            let mut queue = Alternating::<SocketAddr>::default();
            let ports = 0..u16::try_from(outcomes.len()).expect("a few");
            queue.add(ports.map(|port| ([10, 0, 0, 1], port).into()).collect());
            let tried = RefCell::new(Vec::new());
            let started = Instant::now();
            let won = Race::TCP
                .run(&mut queue, stream::empty(), |address| {
                    tried.borrow_mut().push(address.port());
                    let (succeeds, after) = outcomes[usize::from(address.port())];
                    async move {
                        tokio::time::sleep(MS * u32::try_from(after).expect("short")).await;
                        succeeds.then_some(address.port()).ok_or(address.port())
                    }
                })
                .await;
            match expected {
                Some((port, after)) => {
                    assert_eq!(won, Ok(port), "{outcomes:?}");
                    assert_eq!(started.elapsed(), MS * after, "{outcomes:?}");
                }
                None => assert_eq!(won, Err(tried.into_inner()), "{outcomes:?}"),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_name_does_not_delay_others() {
        let names = stream::iter([10u64, 50_000])
            .map(|after| async move {
                tokio::time::sleep(MS * u32::try_from(after).expect("short")).await;
                Ok::<_, ()>(vec![([10, 0, 0, 1], 1).into()])
            })
            .buffer_unordered(2);
        let started = Instant::now();
        let won = Race::QUIC
            .run(
                &mut Alternating::<SocketAddr>::default(),
                Box::pin(names),
                |address| async move { Ok(address) },
            )
            .await;
        assert!(won.is_ok());
        assert_eq!(started.elapsed(), MS * 10);
    }
}
