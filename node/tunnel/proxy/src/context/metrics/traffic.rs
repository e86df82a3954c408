//! Adds up the traffic of dials by agent, principal, site and ingress.
//!
//! Forwarding touches only the meter of its stream. The bytes reach the ledger with each sample and at the end of the
//! stream, so counting costs nothing per packet.

mod accounts;
mod counts;

use std::collections::VecDeque;
use std::time::Duration;

use mesh_api::admin_api::{TrafficGroup, TrafficTable};
use mesh_config::ListenRange;
use mesh_link::observe::metrics::{MetricsError, StreamTotals};
use mesh_proto::name::AgentRef;
use mesh_proto::principal::Principal;
use parking_lot::Mutex;
use prometheus::{IntGauge, Registry};
use serde::Serialize;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::accounts::{Account, AccountList, ConfiguredAccounts, NamedAccount, RecentAccounts};
pub(crate) use self::counts::SampledCounts;
use self::counts::{Counts, SampleClock};
use super::catalog;

/// The time between two samples.
pub const INTERVAL: Duration = Duration::from_secs(2);

/// How long the samples of the whole proxy are kept.
const HISTORY: Duration = Duration::from_secs(300);

/// The accounts that count a stream.
#[derive(Clone, Copy)]
pub(crate) struct StreamAccounts<'a> {
    /// It has one spelling for each agent.
    pub(crate) agent: &'a AgentRef,
    /// `None` for a probe.
    pub(crate) principal: Option<&'a Principal>,
    pub(crate) ingress: Option<ListenRange>,
    pub(crate) site: Option<&'a str>,
    /// A peer has forwarded the dial, and counts it too.
    pub(crate) is_from_peer: bool,
}

/// The streams that a report includes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StreamSelection {
    All,
    /// Those whose client has arrived at this proxy. The sum over all proxies counts each stream once.
    Arrived,
}

/// The traffic of a proxy since its start.
#[derive(Debug)]
pub struct TrafficLedger {
    books: Mutex<Books>,
    open: IntGauge,
    became_active: Notify,
}

#[derive(Debug)]
struct Books {
    clock: SampleClock,
    /// When the current sample began; `None` while there is nothing to sample.
    began: Option<Instant>,
    current: Counts,
    /// The traffic of all clients that have arrived at this proxy.
    arrived: Account,
    /// The samples with traffic, each with its beginning and its length.
    history: VecDeque<(Instant, Duration, Counts)>,
    agents: RecentAccounts<AgentRef>,
    principals: RecentAccounts<Principal>,
    sites: ConfiguredAccounts<String>,
    ingresses: ConfiguredAccounts<ListenRange>,
}

/// The traffic of the whole proxy in one sample.
#[derive(Debug, Serialize)]
pub(crate) struct TrafficSample {
    /// The time since its end.
    age_seconds: f64,
    /// Its length.
    seconds: f64,
    #[serde(flatten)]
    counts: Counts,
}

impl TrafficLedger {
    pub(crate) fn new(registry: &Registry) -> Result<Self, MetricsError> {
        Ok(Self {
            books: Mutex::new(Books {
                clock: SampleClock::default(),
                began: None,
                current: Counts::default(),
                arrived: Account::default(),
                history: VecDeque::new(),
                agents: RecentAccounts::new(),
                principals: RecentAccounts::new(),
                sites: ConfiguredAccounts::new(
                    catalog::SITE_BYTES.register(registry)?,
                    catalog::SITE_DIALS.register(registry)?,
                    catalog::SITE_FAILURES.register(registry)?,
                ),
                ingresses: ConfiguredAccounts::new(
                    catalog::INGRESS_BYTES.register(registry)?,
                    catalog::INGRESS_DIALS.register(registry)?,
                    catalog::INGRESS_FAILURES.register(registry)?,
                ),
            }),
            open: catalog::DIALS_OPEN.register(registry)?,
            became_active: Notify::new(),
        })
    }

    /// Sets the sites and ingresses that are counted.
    pub(crate) fn configure(
        &self,
        sites: impl Iterator<Item = String>,
        ingresses: impl Iterator<Item = ListenRange>,
    ) {
        let mut books = self.books.lock();
        books.sites.configure(sites);
        books.ingresses.configure(ingresses);
    }

    /// The number of open streams of dials.
    pub(crate) fn open_streams(&self) -> i64 {
        self.open.get()
    }

    /// Counts a stream as open until [`Self::settle`] closes it.
    pub(crate) fn open(&self, accounts: StreamAccounts<'_>, counts_as_dial: bool) {
        let counts = Counts {
            dials: counts_as_dial.into(),
            ..Counts::default()
        };
        let mut books = self.books.lock();
        self.open.inc();
        self.activate(&mut books);
        books.add(accounts, counts, 1);
    }

    /// Adds the bytes in `totals` that `settled` does not have yet.
    pub(crate) fn settle(
        &self,
        accounts: StreamAccounts<'_>,
        settled: &mut SampledCounts,
        totals: &StreamTotals,
        is_closed: bool,
    ) {
        let counts = settled.missing_from(totals);
        if counts == Counts::default() && !is_closed {
            return;
        }
        let mut books = self.books.lock();
        self.open.sub(is_closed.into());
        settled.add(counts, books.clock);
        books.add(accounts, counts, -i64::from(is_closed));
    }

    /// Settles an open stream, which counts for `site` from now on.
    pub(crate) fn move_to_site(
        &self,
        accounts: StreamAccounts<'_>,
        settled: &mut SampledCounts,
        totals: &StreamTotals,
        site: Option<&str>,
    ) {
        let counts = settled.missing_from(totals);
        let mut books = self.books.lock();
        let clock = books.clock;
        settled.add(counts, clock);
        let others = StreamAccounts {
            site: None,
            ..accounts
        };
        books.add(others, counts, 0);
        for (site, counts, opened) in [(accounts.site, counts, -1), (site, Counts::default(), 1)] {
            if let Some(site) = site {
                books.sites.add(site, counts, opened, clock);
            }
        }
    }

    /// Counts a refused dial. An agent gets no account unless it `was_found`, because clients can invent names.
    pub(crate) fn refused(
        &self,
        agent: &AgentRef,
        principal: &Principal,
        was_found: bool,
        is_from_peer: bool,
    ) {
        let mut books = self.books.lock();
        self.activate(&mut books);
        let clock = books.clock;
        books.current += Counts::FAILURE;
        let add = |account: &mut NamedAccount| account.add(Counts::FAILURE, 0, clock, is_from_peer);
        books.principals.update(principal, add);
        if was_found || books.agents.contains(agent) {
            books.agents.update(agent, add);
        }
    }

    /// Counts a connection or a request that the proxy could not serve through any agent.
    pub fn failed(&self, ingress: ListenRange, site: Option<&str>) {
        self.books.lock().add_at(ingress, site, Counts::FAILURE, 0);
    }

    fn activate(&self, books: &mut Books) {
        if books.began.is_none() {
            books.began = Some(Instant::now());
            self.became_active.notify_one();
        }
    }

    /// Completes when there is something to sample, so that an idle proxy needs no timer.
    pub(crate) async fn active(&self) {
        while self.books.lock().began.is_none() {
            self.became_active.notified().await;
        }
    }

    /// Ends the current sample, after all open streams were settled.
    pub(crate) fn end_sample(&self) {
        let (mut books, now) = (self.books.lock(), Instant::now());
        let began = books.began.unwrap_or(now);
        books.clock.advance(now - began);
        let counts = std::mem::take(&mut books.current);
        let has_traffic = counts != Counts::default();
        if has_traffic {
            books.history.retain(|(at, ..)| now - *at < HISTORY);
            books.history.push_back((began, now - began, counts));
        }
        books.began = (has_traffic || self.open_streams() > 0).then_some(now);
    }

    /// The bytes per second to and from the target of a stream.
    pub(crate) fn rates(&self, settled: &SampledCounts) -> [u64; 2] {
        settled.rates(self.books.lock().clock)
    }

    /// The recent samples with traffic, oldest first.
    pub(crate) fn history(&self) -> Vec<TrafficSample> {
        let books = self.books.lock();
        let recent = books.history.iter().filter(|it| it.0.elapsed() < HISTORY);
        recent
            .map(|&(began, length, counts)| TrafficSample {
                age_seconds: (began + length).elapsed().as_secs_f64(),
                seconds: length.as_secs_f64(),
                counts,
            })
            .collect()
    }

    /// The open streams of the clients that have arrived at this proxy, and their bytes per second to and from targets.
    pub(crate) fn arrived(&self) -> (u64, [u64; 2]) {
        let books = self.books.lock();
        books.arrived.load(books.clock)
    }

    /// The busiest accounts of a group. Sites and ingresses have only clients that have arrived at this proxy.
    pub(crate) fn table(
        &self,
        group: TrafficGroup,
        rows_max: usize,
        selection: StreamSelection,
    ) -> TrafficTable {
        match group {
            TrafficGroup::Agent => self.rank(&|it| it.agents.copy(selection), rows_max),
            TrafficGroup::User => self.rank(&|it| it.principals.copy(selection), rows_max),
            TrafficGroup::Site => self.rank(&|it| it.sites.copy(), rows_max),
            TrafficGroup::Ingress => self.rank(&|it| it.ingresses.copy(), rows_max),
        }
    }

    /// Sorts and formats a copy, because the lock delays dials.
    fn rank<K: ToString>(
        &self,
        copy: &dyn Fn(&Books) -> AccountList<K>,
        rows_max: usize,
    ) -> TrafficTable {
        let books = self.books.lock();
        let (accounts, clock) = (copy(&books), books.clock);
        drop(books);
        accounts::busiest(accounts, clock, rows_max)
    }
}

impl Books {
    /// `opened` is the change of the number of open streams.
    fn add(&mut self, accounts: StreamAccounts<'_>, counts: Counts, opened: i64) {
        let clock = self.clock;
        let is_from_peer = accounts.is_from_peer;
        let add = |account: &mut NamedAccount| account.add(counts, opened, clock, is_from_peer);
        self.current += counts;
        if !is_from_peer {
            self.arrived.add(counts, opened, clock);
        }
        self.agents.update(accounts.agent, add);
        if let Some(principal) = accounts.principal {
            self.principals.update(principal, add);
        }
        if let Some(ingress) = accounts.ingress {
            self.add_at(ingress, accounts.site, counts, opened);
        }
    }

    fn add_at(&mut self, ingress: ListenRange, site: Option<&str>, counts: Counts, opened: i64) {
        self.ingresses.add(&ingress, counts, opened, self.clock);
        if let Some(site) = site {
            self.sites.add(site, counts, opened, self.clock);
        }
    }
}
