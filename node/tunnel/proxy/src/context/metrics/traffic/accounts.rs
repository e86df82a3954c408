//! Tables of traffic by name, with bounded memory and series.

use std::borrow::Borrow;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use mesh_api::admin_api::{TrafficRow, TrafficTable};
use prometheus::{IntCounter, IntCounterVec};

use super::StreamSelection;
use super::counts::{Counts, SampleClock, SampledCounts};

/// A table keeps this many names without an open stream, and forgets further ones when it has grown by as many.
const IDLE_NAMES_MAX: usize = 20_000;

/// The row of the forgotten names. No agent or principal can have this name.
const OTHERS: &str = "(others)";

const DIRECTIONS: [&str; 2] = ["to_target", "from_target"];

/// Accounts with their names. That of the forgotten names has none.
pub(super) type AccountList<K> = Vec<(Option<K>, Account)>;

/// The traffic of one name.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Account {
    counts: SampledCounts,
    open: u64,
}

impl Account {
    pub(super) fn add(&mut self, counts: Counts, opened: i64, clock: SampleClock) {
        self.counts.add(counts, clock);
        // A stream can outlive its site, and end after the site was added again.
        self.open = self.open.saturating_add_signed(opened);
    }

    /// The open streams, and the bytes per second to and from targets.
    pub(super) fn load(&self, clock: SampleClock) -> (u64, [u64; 2]) {
        (self.open, self.counts.rates(clock))
    }
}

/// The traffic of an agent or a principal, for each [`StreamSelection`].
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct NamedAccount {
    all: Account,
    arrived: Account,
}

impl NamedAccount {
    pub(super) fn add(
        &mut self,
        counts: Counts,
        opened: i64,
        clock: SampleClock,
        is_from_peer: bool,
    ) {
        self.all.add(counts, opened, clock);
        if !is_from_peer {
            self.arrived.add(counts, opened, clock);
        }
    }

    fn select(&self, selection: StreamSelection) -> Account {
        match selection {
            StreamSelection::All => self.all,
            StreamSelection::Arrived => self.arrived,
        }
    }
}

/// Accounts whose names come from clients.
#[derive(Debug)]
pub(super) struct RecentAccounts<K> {
    by_name: BTreeMap<K, NamedAccount>,
    others: Option<NamedAccount>,
    /// The number of names at which the next ones are forgotten.
    trim_at: usize,
}

impl<K: Ord + Clone> RecentAccounts<K> {
    pub(super) fn new() -> Self {
        Self {
            by_name: BTreeMap::new(),
            others: None,
            trim_at: 2 * IDLE_NAMES_MAX,
        }
    }

    pub(super) fn contains(&self, name: &K) -> bool {
        self.by_name.contains_key(name)
    }

    pub(super) fn update(&mut self, name: &K, change: impl FnOnce(&mut NamedAccount)) {
        if let Some(account) = self.by_name.get_mut(name) {
            return change(account);
        }
        if self.by_name.len() >= self.trim_at {
            self.trim();
        }
        change(self.by_name.entry(name.clone()).or_default());
    }

    /// Moves the accounts that have been idle longest to `others`.
    fn trim(&mut self) {
        let idle = self
            .by_name
            .iter()
            .filter(|(_, account)| account.all.open == 0);
        let mut idle: Vec<_> = idle
            .map(|(name, it)| (it.all.counts.sample, name.clone()))
            .collect();
        idle.sort_by_key(|(sample, _)| Reverse(*sample));
        for (_, name) in idle.iter().skip(IDLE_NAMES_MAX) {
            let forgotten = self.by_name.remove(name).unwrap_or_default();
            let others = self.others.get_or_insert_default();
            others.all.counts.total += forgotten.all.counts.total;
            others.arrived.counts.total += forgotten.arrived.counts.total;
        }
        self.trim_at = self.by_name.len() + IDLE_NAMES_MAX;
    }

    pub(super) fn copy(&self, selection: StreamSelection) -> AccountList<K> {
        let named = self
            .by_name
            .iter()
            .map(|(name, it)| (Some(name.clone()), it.select(selection)));
        named
            .chain(self.others.map(|it| (None, it.select(selection))))
            .collect()
    }
}

/// Accounts whose names come from the config. Each has four series.
#[derive(Debug)]
pub(super) struct ConfiguredAccounts<K> {
    by_name: BTreeMap<K, (Account, [IntCounter; 4])>,
    bytes: IntCounterVec,
    dials: IntCounterVec,
    failures: IntCounterVec,
}

impl<K: Ord + Clone + ToString> ConfiguredAccounts<K> {
    pub(super) fn new(bytes: IntCounterVec, dials: IntCounterVec, failures: IntCounterVec) -> Self {
        Self {
            by_name: BTreeMap::new(),
            bytes,
            dials,
            failures,
        }
    }

    /// Adds the accounts of new names, and removes those that are not listed.
    pub(super) fn configure(&mut self, names: impl Iterator<Item = K>) {
        let mut before = std::mem::take(&mut self.by_name);
        for name in names {
            let account = before.remove(&name);
            let account =
                account.unwrap_or_else(|| (Account::default(), self.series(&name.to_string())));
            self.by_name.entry(name).or_insert(account);
        }
        // A removal fails only if the series does not exist.
        for name in before.keys().map(K::to_string) {
            for direction in DIRECTIONS {
                let _ = self.bytes.remove_label_values(&[name.as_str(), direction]);
            }
            let _ = self.dials.remove_label_values(&[&name]);
            let _ = self.failures.remove_label_values(&[&name]);
        }
    }

    fn series(&self, name: &str) -> [IntCounter; 4] {
        let [sent, received] = DIRECTIONS.map(|it| self.bytes.with_label_values(&[name, it]));
        let [dials, failures] =
            [&self.dials, &self.failures].map(|it| it.with_label_values(&[name]));
        [sent, received, dials, failures]
    }

    /// Does nothing for a name that has left the config.
    pub(super) fn add<Q: Ord + ?Sized>(
        &mut self,
        name: &Q,
        counts: Counts,
        opened: i64,
        clock: SampleClock,
    ) where
        K: Borrow<Q>,
    {
        if let Some((account, [sent, received, dials, failures])) = self.by_name.get_mut(name) {
            account.add(counts, opened, clock);
            sent.inc_by(counts.sent_bytes);
            received.inc_by(counts.received_bytes);
            dials.inc_by(counts.dials);
            failures.inc_by(counts.failures);
        }
    }

    pub(super) fn copy(&self) -> AccountList<K> {
        let accounts = self.by_name.iter();
        accounts
            .map(|(name, (account, _))| (Some(name.clone()), *account))
            .collect()
    }
}

/// Returns the accounts with the highest rates, and then those with the most bytes.
pub(super) fn busiest<K: ToString>(
    mut accounts: AccountList<K>,
    clock: SampleClock,
    rows_max: usize,
) -> TrafficTable {
    accounts.sort_by_cached_key(|(_, Account { counts, .. })| {
        let rate: u64 = counts.rates(clock).iter().sum();
        Reverse((rate, counts.total.sent_bytes + counts.total.received_bytes))
    });
    let rows = accounts.iter().take(rows_max).map(|(name, account)| {
        let (total, [sent, received]) = (account.counts.total, account.counts.rates(clock));
        TrafficRow {
            name: name
                .as_ref()
                .map_or_else(|| OTHERS.to_owned(), K::to_string),
            open: account.open,
            dials: total.dials,
            failures: total.failures,
            sent_bytes: total.sent_bytes,
            received_bytes: total.received_bytes,
            sent_bytes_per_second: sent,
            received_bytes_per_second: received,
            proxies: Vec::new(),
        }
    });
    TrafficTable {
        count: accounts.len(),
        rows: rows.collect(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn forgetting_names_loses_no_traffic_and_no_open_stream() {
        let (mut accounts, mut clock) = (RecentAccounts::new(), SampleClock::default());
        let names = 5 * IDLE_NAMES_MAX;
        for name in 0..names {
            accounts.update(&name, |it| {
                it.add(Counts::FAILURE, (name == 0).into(), clock, name % 2 == 1);
            });
            clock.advance(Duration::from_secs(1));
            assert!(accounts.by_name.len() <= 2 * IDLE_NAMES_MAX + 1);
        }
        let kept = [0, 1, names - IDLE_NAMES_MAX].map(|name| accounts.contains(&name));
        assert_eq!(kept, [true, false, true]);
        let arrived = busiest(accounts.copy(StreamSelection::Arrived), clock, usize::MAX).rows;
        let failures: u64 = arrived.iter().map(|row| row.failures).sum();
        assert_eq!(failures, names as u64 / 2);
        let rows = busiest(accounts.copy(StreamSelection::All), clock, usize::MAX).rows;
        assert_eq!(
            rows.iter().map(|row| row.failures).sum::<u64>(),
            names as u64
        );
        assert_eq!(rows.last().unwrap().name, OTHERS);
    }
}
