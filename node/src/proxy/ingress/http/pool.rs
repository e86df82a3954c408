//! The pool of idle connections to targets.

use std::collections::HashMap;
use std::time::Duration;

use mesh_proto::name::AgentRef;
use mesh_proto::principal::Principal;
use mesh_proto::target::Target;
use tokio::time::Instant;

use super::path::Scheme;

/// The maximum number of idle connections for a key. Above it, the one that was idle for longest is closed.
const PER_KEY_MAX: usize = 32;

/// The maximum number of all idle connections. Further ones are closed.
const CONNECTIONS_MAX: usize = 4096;

/// The maximum age of a connection for new requests. After that, the target's name may have another
/// address, which only a new dial detects.
pub(super) const AGE_MAX: Duration = Duration::from_secs(10);

/// The maximum idle time of a connection for requests that cannot be repeated, if the target does
/// not specify its own limit. Many services close idle connections after 5 s.
const IDLE_MAX: Duration = Duration::from_secs(2);

/// The margin before a target's own limit, because the target may close the connection earlier than
/// expected here.
const KEEP_ALIVE_MARGIN: Duration = Duration::from_secs(1);

/// The properties that requests must share to use the same connection.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct PoolKey {
    pub(super) agent: AgentRef,
    pub(super) target: Target,
    pub(super) scheme: Scheme,
    pub(super) principal: Principal,
}

#[derive(Debug)]
struct Idle<C> {
    connection: C,
    since: Instant,
    opened: Instant,
    /// The limit that the target specified in `Keep-Alive: timeout=…`.
    keep_alive: Option<Duration>,
}

impl<C> Idle<C> {
    fn may_serve(&self, now: Instant, is_repeatable: bool) -> bool {
        let idle_max = match self.keep_alive {
            Some(limit) => limit.saturating_sub(KEEP_ALIVE_MARGIN),
            None => IDLE_MAX,
        };
        now.duration_since(self.opened) < AGE_MAX
            && (is_repeatable || now.duration_since(self.since) < idle_max)
    }
}

/// Idle connections by key. The caller has to close the returned connections.
#[derive(Debug)]
pub(super) struct Pool<C> {
    by_key: HashMap<PoolKey, Vec<Idle<C>>>,
    count: usize,
    /// Whether the pool accepts no further connections.
    is_closed: bool,
}

impl<C> Default for Pool<C> {
    fn default() -> Self {
        Self {
            by_key: HashMap::new(),
            count: 0,
            is_closed: false,
        }
    }
}

impl<C> Pool<C> {
    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Adds a connection that has just become idle. If there are too many, returns one that must be closed.
    pub(super) fn put(
        &mut self,
        key: PoolKey,
        connection: C,
        opened: Instant,
        keep_alive: Option<Duration>,
        now: Instant,
    ) -> Option<C> {
        let is_old = now.duration_since(opened) >= AGE_MAX;
        if self.is_closed || is_old || self.count >= CONNECTIONS_MAX {
            return Some(connection);
        }
        let connections = self.by_key.entry(key).or_default();
        connections.push(Idle {
            connection,
            since: now,
            opened,
            keep_alive,
        });
        if connections.len() > PER_KEY_MAX {
            return Some(connections.remove(0).connection);
        }
        self.count += 1;
        None
    }

    /// Removes and returns the connection that became idle last, if one can serve the request.
    pub(super) fn take(&mut self, key: &PoolKey, is_repeatable: bool, now: Instant) -> Option<C> {
        let connections = self.by_key.get_mut(key)?;
        let at = connections
            .iter()
            .rposition(|idle| idle.may_serve(now, is_repeatable))?;
        let taken = connections.remove(at);
        if connections.is_empty() {
            self.by_key.remove(key);
        }
        self.count -= 1;
        Some(taken.connection)
    }

    /// Returns the connections of `key` that are not too old for a new request. They stay in the pool.
    pub(super) fn shared(&self, key: &PoolKey, now: Instant) -> impl Iterator<Item = &C> {
        let connections = self.by_key.get(key).into_iter().flatten();
        connections
            .filter(move |idle| idle.may_serve(now, true))
            .map(|idle| &idle.connection)
    }

    /// Removes connections that are too old, or for which `is_useless` returns true.
    pub(super) fn sweep(&mut self, now: Instant, is_useless: impl Fn(&C) -> bool) -> Vec<C> {
        self.remove(|_, idle| !idle.may_serve(now, true) || is_useless(&idle.connection))
    }

    /// Removes the connections of the keys for which `is_evicted` returns true.
    pub(super) fn evict(&mut self, is_evicted: impl Fn(&PoolKey) -> bool) -> Vec<C> {
        self.remove(|key, _| is_evicted(key))
    }

    /// Removes all connections, and accepts none from now on.
    pub(super) fn close(&mut self) -> Vec<C> {
        self.is_closed = true;
        self.evict(|_| true)
    }

    fn remove(&mut self, is_removed: impl Fn(&PoolKey, &Idle<C>) -> bool) -> Vec<C> {
        let mut removed = Vec::new();
        self.by_key.retain(|key, connections| {
            let extracted = connections.extract_if(.., |idle| is_removed(key, idle));
            removed.extend(extracted.map(|idle| idle.connection));
            !connections.is_empty()
        });
        self.count -= removed.len();
        removed
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn key(agent: &str) -> PoolKey {
        PoolKey {
            agent: agent.parse().unwrap(),
            target: "127.0.0.1:80".parse().unwrap(),
            scheme: Scheme::Http,
            principal: "user:alice".parse().unwrap(),
        }
    }

    fn seconds(seconds: f64) -> Duration {
        Duration::from_secs_f64(seconds)
    }

    #[test]
    fn idle_connections_are_reused_within_their_limits() {
        // The target's own limit, the idle time and the age in seconds, and whether the connection serves a request
        // that can be repeated, and one that cannot.
        for (keep_alive, idle, age, repeatable, other) in [
            (None, 0.0, 0.0, true, true),
            (None, 1.9, 5.0, true, true),
            (None, 2.0, 5.0, true, false),
            (None, 2.0, 9.9, true, false),
            (None, 0.1, 10.0, false, false),
            (Some(5), 3.9, 5.0, true, true),
            (Some(5), 4.0, 5.0, true, false),
            (Some(1), 0.0, 5.0, true, false),
            (Some(0), 0.0, 5.0, true, false),
            (Some(600), 9.0, 9.9, true, true),
        ] {
            let now = Instant::now() + seconds(60.0);
            for (is_repeatable, expected) in [(true, repeatable), (false, other)] {
                let mut pool = Pool::default();
                let opened = now - seconds(age);
                let since = now - seconds(idle);
                let keep_alive = keep_alive.map(Duration::from_secs);
                assert_eq!(
                    pool.put(key("a1"), 7, opened, keep_alive, since),
                    (since - opened >= AGE_MAX).then_some(7)
                );
                let taken = pool.take(&key("a1"), is_repeatable, now);
                assert_eq!(
                    taken.is_some(),
                    expected,
                    "{keep_alive:?}, idle {idle}, age {age}, {is_repeatable}"
                );
                assert_eq!(
                    pool.is_empty(),
                    taken.is_some() || since - opened >= AGE_MAX
                );
            }
        }
    }

    #[test]
    fn the_newest_is_reused_and_the_oldest_closed() {
        let now = Instant::now();
        let mut pool = Pool::default();
        for number in 0..PER_KEY_MAX {
            assert_eq!(pool.put(key("a1"), number, now, None, now), None);
        }
        assert_eq!(pool.put(key("a1"), 99, now, None, now), Some(0));
        assert_eq!(pool.take(&key("a2"), true, now), None);
        assert_eq!(pool.take(&key("a1"), true, now), Some(99));
        assert_eq!(pool.count, PER_KEY_MAX - 1);
        for number in (1..PER_KEY_MAX).rev() {
            assert_eq!(pool.take(&key("a1"), true, now), Some(number));
        }
        assert!(pool.is_empty() && pool.by_key.is_empty());
    }

    #[test]
    fn sweep_evict_and_close_remove_connections() {
        let now = Instant::now();
        let mut pool = Pool::default();
        for (agent, number) in [("a1", 1), ("a1", 2), ("a2", 3), ("a3", 4)] {
            assert_eq!(pool.put(key(agent), number, now, None, now), None);
        }
        assert_eq!(pool.sweep(now, |number| *number == 2), [2]);
        assert_eq!(pool.evict(|key| key.agent.as_str() == "a1"), [1]);
        let mut old = pool.sweep(now + AGE_MAX, |_| false);
        old.sort_unstable();
        assert_eq!(old, [3, 4]);
        assert!(pool.is_empty());
        pool.put(key("a1"), 5, now, None, now);
        assert_eq!(pool.close(), [5]);
        assert_eq!(pool.put(key("a1"), 6, now, None, now), Some(6));
        assert!(pool.is_empty());
    }

    #[test]
    fn the_number_of_connections_is_bounded() {
        let now = Instant::now();
        let mut pool = Pool::default();
        for number in 0..CONNECTIONS_MAX {
            let agent = format!("a{}", number / PER_KEY_MAX);
            assert_eq!(pool.put(key(&agent), number, now, None, now), None);
        }
        assert_eq!(pool.put(key("b"), 0, now, None, now), Some(0));
        assert_eq!(pool.evict(|_| true).len(), CONNECTIONS_MAX);
    }
}
