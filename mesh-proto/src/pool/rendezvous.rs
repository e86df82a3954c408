//! Rendezvous hashing (Thaler and Ravishankar, 1998), and other choices that are derived from a hash of names.
//!
//! Each agent ranks all proxies by a hash of both names, and the [pool](super) prefers the highest-ranked ones. Agents
//! spread evenly without knowing each other, and a proxy that is added or removed changes the choice of few agents. A
//! proxy ranks agents for a client's address in the same way ([`sticky_score`]).
//!
//! The same hash gives each agent its own first address and its own delays, so that a fleet does not act in step.

use std::net::IpAddr;
use std::time::Duration;

use crate::name::NodeName;
use crate::rng::mix;

/// The rank of `proxy` for `agent`, higher first. It is the same on all machines and in all versions.
#[must_use]
pub fn rank(agent: &NodeName, proxy: &NodeName) -> u64 {
    let proxy = proxy.as_str().bytes();
    // The zero byte separates the names, so that "ab" with "c" differs from "a" with "bc".
    hash(agent.as_str().bytes().chain([0]).chain(proxy))
}

/// The rank of `agent` for a client, higher first. It is the same on all proxies. A proxy uses it for a *sticky*
/// ingress or site, which sends all connections from one client address to the same agent.
#[must_use]
pub fn sticky_score(client: IpAddr, agent: &NodeName) -> u64 {
    let client = match client {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    };
    hash(client.octets().into_iter().chain(agent.as_str().bytes()))
}

/// The index of the first of `count` addresses that `agent` tries; 0 if there are none.
pub(super) fn first(agent: &NodeName, count: usize) -> usize {
    let Some(count) = u64::try_from(count).ok().filter(|count| *count > 0) else {
        return 0;
    };
    usize::try_from(hash(agent.as_str().bytes()) % count).unwrap_or_default()
}

/// The delay of `agent`, from zero to `bound`, when all agents learn at the same time that `proxy` has started with
/// `epoch`, the number of that start. Delays are uniform over the agents and independent of [`rank`].
pub(super) fn delay(agent: &NodeName, proxy: &NodeName, epoch: u64, bound: Duration) -> Duration {
    // `mix` scrambles the bits, but maps 0 to 0. The constant, the increment of SplitMix64, avoids that for epoch 0.
    let hash = mix(rank(agent, proxy) ^ mix(epoch.wrapping_add(0x9e37_79b9_7f4a_7c15)));
    part_of(bound, hash)
}

/// The delay of `agent`, from zero to `bound`, before it moves connections or probes a proxy. It is always the same
/// fraction of the bound.
pub(super) fn own_delay(agent: &NodeName, bound: Duration) -> Duration {
    // The extra byte makes this hash independent of the one in `first`.
    part_of(bound, hash(agent.as_str().bytes().chain([1])))
}

/// Scales `bound` by the fraction `hash / 2^64`.
fn part_of(bound: Duration, hash: u64) -> Duration {
    // 32 bits are precise enough, and the multiplication below cannot overflow.
    let part = u32::try_from(hash >> 32).unwrap_or(u32::MAX);
    let nanoseconds = (bound.as_nanos() * u128::from(part)) >> 32;
    Duration::from_nanos(u64::try_from(nanoseconds).unwrap_or(u64::MAX))
}

/// FNV-1a, then the finalizer of SplitMix64, because FNV-1a alone maps similar names to close values.
fn hash(bytes: impl Iterator<Item = u8>) -> u64 {
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    for byte in bytes {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    }
    mix(hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(prefix: &str, index: usize) -> NodeName {
        format!("{prefix}-{index}").parse().unwrap()
    }

    #[test]
    fn agents_spread_evenly() {
        let mut firsts = [0usize; 10];
        for agent in 0..10_000 {
            let agent = name("agent", agent);
            let best = (0..10)
                .max_by_key(|proxy| rank(&agent, &name("proxy", *proxy)))
                .unwrap();
            firsts[best] += 1;
        }
        assert!(
            firsts.iter().all(|count| (900..1100).contains(count)),
            "{firsts:?}"
        );
    }

    #[test]
    fn agents_start_with_different_addresses() {
        let mut firsts = [0usize; 3];
        for agent in 0..3000 {
            firsts[first(&name("agent", agent), 3)] += 1;
        }
        assert!(
            firsts.iter().all(|count| (900..1100).contains(count)),
            "{firsts:?}"
        );
        assert_eq!(first(&name("agent", 1), 0), 0);
        assert_eq!(first(&name("agent", 1), 1), 0);
    }

    #[test]
    fn removing_a_proxy_moves_only_its_own_agents() {
        for agent in 0..1000 {
            let agent = name("agent", agent);
            let best = |proxies: std::ops::Range<usize>| {
                proxies
                    .max_by_key(|proxy| rank(&agent, &name("proxy", *proxy)))
                    .unwrap()
            };
            let (before, after) = (best(0..10), best(0..9));
            assert!(before == 9 || before == after);
        }
    }

    /// A change would move all agents of a fleet during an upgrade.
    #[test]
    fn scores_are_pinned() {
        assert_eq!(rank(&name("a", 1), &name("p", 1)), 0x7231_87e6_0599_bf83);
        assert_eq!(
            rank(&name("agent", 42), &name("proxy", 7)),
            0x5c35_a46c_b83b_2d5f
        );
        assert_ne!(
            rank(&name("a", 1), &name("p", 1)),
            rank(&name("p", 1), &name("a", 1))
        );
    }

    #[test]
    fn turns_are_even_and_differ_from_start_to_start() {
        let bound = Duration::from_secs(50);
        let proxy = name("proxy", 1);
        let mut seconds = [0usize; 50];
        let mut earlier = 0;
        for agent in 0..10_000 {
            let agent = name("agent", agent);
            let turn_of = |epoch| delay(&agent, &proxy, epoch, bound);
            seconds[usize::try_from(turn_of(1).as_secs()).unwrap()] += 1;
            earlier += usize::from(turn_of(1) < turn_of(2));
        }
        assert!(
            seconds.iter().all(|count| (140..260).contains(count)),
            "{seconds:?}"
        );
        assert!((4800..5200).contains(&earlier), "{earlier}");
        assert_eq!(
            delay(&name("a", 1), &proxy, 1, Duration::ZERO),
            Duration::ZERO
        );
        assert!(delay(&name("a", 1), &proxy, u64::MAX, Duration::MAX) <= Duration::MAX);
    }
}
