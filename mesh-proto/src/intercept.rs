//! The intercepts of an agent: which developer session gets a request, and when an intercept ends.

mod rule;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

pub use self::rule::{
    BAGGAGE_KEY, FLAG_HEADER, Flag, HeaderMatch, InterceptRule, InvalidRule, PathPrefix,
    SERVED_BY_HEADER, exposed_name, flags,
};
use crate::labels;
use crate::name::ServiceName;
use crate::time::Time;

/// How long a request waits for a session before it goes to the original.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// How long an intercept outlasts its last reverse connection.
pub const RESERVATION: Duration = Duration::from_secs(30);

/// The most reverse connections that a session opens for one intercept.
pub const CONNECTIONS_MAX: usize = 64;

/// The most intercepts of an agent.
const INTERCEPTS_MAX: usize = 256;

/// The most intercepts of one user at an agent.
const USER_INTERCEPTS_MAX: usize = 64;

/// The most ended intercepts whose connections are still rejected.
const ENDED_MAX: usize = 1024;

/// The intercepts of an agent, each with a value of the caller. An id is never used again.
#[derive(Debug)]
pub struct InterceptTable<T> {
    entries: BTreeMap<u64, InterceptEntry<T>>,
    last_id: u64,
    /// Oldest first.
    ended: VecDeque<(InterceptRule, EndReason)>,
    removed: VecDeque<(T, EndReason)>,
}

/// An intercept in the table.
#[derive(Debug)]
pub struct InterceptEntry<T> {
    /// The value of the caller.
    pub value: T,
    /// The number of open reverse connections.
    pub connections: usize,
    rule: InterceptRule,
    last_opened: Time,
    last_closed: Time,
    is_unresponsive: bool,
}

labels! {
    /// Whether a session gets the requests that match its intercept.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    #[non_exhaustive]
    pub enum InterceptState {
        /// It gets them.
        Active = "active",
        /// It has missed an answer, and has opened no connection since.
        Unresponsive = "unresponsive",
        /// It has no connection.
        Reserved = "reserved",
    }
}

labels! {
    /// Why an intercept has ended.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    #[non_exhaustive]
    pub enum EndReason {
        /// Its session ended it.
        Session = "session",
        /// The agent's operator ended it.
        Operator = "operator",
        /// The config does not permit it any more.
        Config = "config",
        /// Its reservation has expired.
        Expired = "expired",
        /// It was not active, and its user started a conflicting one.
        Replaced = "replaced",
        /// The agent shuts down.
        Shutdown = "shutdown",
    }
}

/// Why a reverse connection was rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum OpenError<T> {
    /// The intercept with this value takes the same requests.
    Conflict(T),
    /// The session or the operator has ended the intercept.
    Ended(EndReason),
    /// There are too many intercepts or connections.
    Limit,
}

impl<T> Default for InterceptTable<T> {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            last_id: 0,
            ended: VecDeque::new(),
            removed: VecDeque::new(),
        }
    }
}

impl<T: Clone> InterceptTable<T> {
    /// Counts a new reverse connection. The first one starts the intercept, and calls `create` with its id.
    ///
    /// # Errors
    /// Returns why the connection must be rejected.
    pub fn open(
        &mut self,
        now: Time,
        rule: &InterceptRule,
        create: impl FnOnce(u64) -> T,
    ) -> Result<T, OpenError<T>> {
        self.expire(now);
        if let Some(entry) = self.entries.values_mut().find(|entry| entry.rule == *rule) {
            // A session replaces a connection before the agent has seen its end.
            if entry.connections >= 2 * CONNECTIONS_MAX {
                return Err(OpenError::Limit);
            }
            entry.connections += 1;
            entry.last_opened = now;
            entry.is_unresponsive = false;
            return Ok(entry.value.clone());
        }
        self.admit(now, rule)?;
        self.last_id += 1;
        let value = create(self.last_id);
        let entry = InterceptEntry {
            value: value.clone(),
            connections: 1,
            rule: rule.clone(),
            last_opened: now,
            last_closed: now,
            is_unresponsive: false,
        };
        self.entries.insert(self.last_id, entry);
        Ok(value)
    }

    /// Counts the end of a reverse connection.
    pub fn close(&mut self, now: Time, id: u64) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.connections = entry.connections.saturating_sub(1);
            entry.last_closed = now;
        }
    }

    /// Skips the affected intercepts after a request has waited for [`ANSWER_TIMEOUT`] in vain, and returns them. One
    /// that still gets new connections is only busy, and is not skipped.
    pub fn missed(&mut self, now: Time, is_affected: impl Fn(&InterceptRule) -> bool) -> Vec<T> {
        let mut skipped = Vec::new();
        for entry in self.entries.values_mut() {
            if is_affected(&entry.rule) && now - entry.last_opened >= ANSWER_TIMEOUT / 2 {
                entry.is_unresponsive = true;
                skipped.push(entry.value.clone());
            }
        }
        skipped
    }

    /// Ends an intercept. If the session or the operator does so, later connections cannot start it again.
    pub fn end(&mut self, rule: &InterceptRule, reason: EndReason) {
        self.remove(reason, |entry| entry.rule == *rule);
        if matches!(reason, EndReason::Session | EndReason::Operator) {
            if self.ended.len() == ENDED_MAX {
                self.ended.pop_front();
            }
            self.ended.push_back((rule.clone(), reason));
        }
    }

    /// Ends the intercepts whose reservation has expired.
    pub fn expire(&mut self, now: Time) {
        self.remove(EndReason::Expired, |entry| {
            entry.connections == 0 && now - entry.last_closed >= RESERVATION
        });
    }

    /// Returns the next intercept that has ended.
    pub fn poll_ended(&mut self) -> Option<(T, EndReason)> {
        self.removed.pop_front()
    }

    /// Returns the intercept that a request matches best: by flag, length of the path, header, and then the newest.
    /// After the flag, copies rank last, so that they do not take requests from a session that answers them.
    /// Names in `headers` are in lower case.
    ///
    /// The intercept may not be active. The original then gets the request, never another session.
    #[must_use]
    pub fn select(
        &self,
        service: &ServiceName,
        path: &str,
        headers: &[(&str, &[u8])],
    ) -> Option<&T> {
        let flags = flags(headers);
        self.iter()
            .filter(|entry| entry.rule.service == *service)
            .filter_map(|entry| Some((entry.rule.rank(&flags, path, headers)?, &entry.value)))
            .max_by_key(|(rank, _)| *rank)
            .map(|(_, value)| value)
    }

    /// Returns an intercept by its id.
    #[must_use]
    pub fn get(&self, id: u64) -> Option<&InterceptEntry<T>> {
        self.entries.get(&id)
    }

    /// Returns all intercepts, the oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &InterceptEntry<T>> {
        self.entries.values()
    }

    fn admit(&mut self, now: Time, rule: &InterceptRule) -> Result<(), OpenError<T>> {
        if let Some((_, reason)) = self.ended.iter().find(|(ended, _)| ended == rule) {
            return Err(OpenError::Ended(*reason));
        }
        let is_own = |entry: &InterceptEntry<T>| entry.rule.flag.user() == rule.flag.user();
        self.remove(EndReason::Replaced, |entry| {
            entry.rule.conflicts_with(rule)
                && is_own(entry)
                && entry.state(now) != InterceptState::Active
        });
        if let Some(other) = self.iter().find(|entry| entry.rule.conflicts_with(rule)) {
            return Err(OpenError::Conflict(other.value.clone()));
        }
        let own = self.iter().filter(|entry| is_own(entry)).count();
        if self.entries.len() >= INTERCEPTS_MAX || own >= USER_INTERCEPTS_MAX {
            return Err(OpenError::Limit);
        }
        Ok(())
    }

    fn remove(&mut self, reason: EndReason, has_ended: impl Fn(&InterceptEntry<T>) -> bool) {
        self.entries.retain(|_, entry| {
            let has_ended = has_ended(entry);
            if has_ended {
                self.removed.push_back((entry.value.clone(), reason));
            }
            !has_ended
        });
    }
}

impl<T> InterceptEntry<T> {
    /// Returns the state. An intercept stays active for [`ANSWER_TIMEOUT`] after its last connection, because the
    /// replacements may be on their way.
    #[must_use]
    pub fn state(&self, now: Time) -> InterceptState {
        if self.connections == 0 && now - self.last_closed >= ANSWER_TIMEOUT {
            InterceptState::Reserved
        } else if self.is_unresponsive {
            InterceptState::Unresponsive
        } else {
            InterceptState::Active
        }
    }
}
