//! Who should get in, and how much of that each proxy can know. It uses no code of the product.

use std::collections::{BTreeMap, BTreeSet};

use super::sso::{Audience, SSO_SITES};
use super::steps::{Change, Denial, Password, Step};
use super::{FIRST, PROXIES};

/// A principal, and what it tries to reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Attempt {
    Visit { site: usize, person: Option<usize> },
    Ticket { site: usize, employee: usize },
    Dial { user: usize, target: usize },
}

/// The contents of a directory `shared`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Rules {
    /// The people with a password for each site; `None` if it is public.
    sites: BTreeMap<usize, Option<BTreeSet<usize>>>,
    sso_sites: BTreeMap<usize, Audience>,
    /// Users and their targets.
    grants: BTreeSet<(usize, usize)>,
}

impl Rules {
    fn has(&self, Password { site, person }: Password) -> bool {
        matches!(self.sites.get(&site), Some(Some(people)) if people.contains(&person))
    }

    fn permit(&self, attempt: Attempt) -> bool {
        match attempt {
            Attempt::Visit { site, person } => {
                self.sites.get(&site) == Some(&None)
                    || person.is_some_and(|person| self.has(Password { site, person }))
            }
            Attempt::Ticket { site, employee } => self
                .sso_sites
                .get(&site)
                .is_some_and(|it| it.admits(employee)),
            Attempt::Dial { user, target } => self.grants.contains(&(user, target)),
        }
    }
}

/// What the operator or a proxy knows.
#[derive(Debug, Clone, Default)]
pub(super) struct Knowledge {
    rules: Rules,
    /// The number of the step that has put `rules` in force.
    version: usize,
    denials: BTreeSet<Denial>,
    /// The current and the former sites.
    pub(super) sites_ever: BTreeSet<usize>,
}

impl Knowledge {
    pub(super) fn admits(&self, attempt: Attempt) -> bool {
        self.rules.permit(attempt) && !self.denies(attempt)
    }

    /// Whether only a denial refuses the attempt.
    pub(super) fn is_revoked(&self, attempt: Attempt) -> bool {
        self.rules.permit(attempt) && self.denies(attempt)
    }

    fn denies(&self, attempt: Attempt) -> bool {
        match attempt {
            Attempt::Visit { .. } => false,
            Attempt::Ticket { employee, .. } => self.denials.contains(&Denial::Employee(employee)),
            Attempt::Dial { user, .. } => self.denials.contains(&Denial::User(user)),
        }
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Host {
    pub(super) is_stopped: bool,
    pub(super) is_cut_off: bool,
    pub(super) has_typo: bool,
    is_full: bool,
    /// It has never run, so it is also stopped.
    is_new: bool,
    /// Its `proxy.peers` has the former address of the source.
    has_old_address: bool,
    /// Empty at a follower.
    files: Rules,
    pub(super) in_force: Knowledge,
    saved: Knowledge,
    backup: Backup,
}

#[derive(Debug, Clone, Default)]
struct Backup {
    files: Rules,
    saved: Knowledge,
    has_old_address: bool,
}

impl Host {
    fn has_fault(&self) -> bool {
        self.is_stopped || self.is_cut_off || self.has_typo || self.is_full
    }

    /// With a typo, only the removal of passwords applies.
    fn reload(&mut self, version: usize) {
        let mut rules = if self.has_typo {
            &self.in_force.rules
        } else {
            &self.files
        }
        .clone();
        for (&site, people) in &mut rules.sites {
            if let Some(people) = people {
                people.retain(|&person| self.files.has(Password { site, person }));
            }
        }
        self.in_force.sites_ever.extend(rules.sites.keys());
        self.in_force.sites_ever.extend(rules.sso_sites.keys());
        if rules != self.in_force.rules {
            (self.in_force.rules, self.in_force.version) = (rules, version);
        }
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Model {
    pub(super) follows: bool,
    /// The result of all changes. It decides who should get in.
    pub(super) intent: Knowledge,
    pub(super) hosts: [Host; PROXIES],
    /// All that were ever issued.
    pub(super) passwords: Vec<Password>,
    pub(super) users: usize,
    /// The source may have lost state, and the operator has not recovered it yet.
    pub(super) may_be_behind: bool,
    /// The source has another address than at first. It moves at most once.
    pub(super) has_moved: bool,
    steps: usize,
}

impl Model {
    pub(super) fn new(follows: bool, running: usize) -> Self {
        let mut model = Self {
            follows,
            ..Self::default()
        };
        for host in &mut model.hosts[running..] {
            host.is_new = true;
            host.is_stopped = true;
        }
        model
    }

    pub(super) fn visits(&self) -> impl Iterator<Item = (usize, Option<usize>)> {
        let anonymous = (0..SSO_SITES.end).map(|site| (site, None));
        anonymous.chain(self.passwords.iter().map(|it| (it.site, Some(it.person))))
    }

    pub(super) fn running(&self) -> impl Iterator<Item = usize> {
        (0..PROXIES).filter(|it| !self.hosts[*it].is_stopped)
    }

    pub(super) fn are_linked(&self, one: usize, other: usize) -> bool {
        let hosts = [&self.hosts[one], &self.hosts[other]];
        hosts
            .iter()
            .all(|it| !it.is_stopped && (one == other || !it.is_cut_off))
    }

    /// The proxy itself and its connected peers.
    pub(super) fn linked(&self, proxy: usize) -> impl Iterator<Item = usize> {
        (0..PROXIES).filter(move |it| self.are_linked(proxy, *it))
    }

    pub(super) fn is_well(&self) -> bool {
        (0..PROXIES).all(|proxy| {
            let host = &self.hosts[proxy];
            !host.has_fault() && !host.has_old_address && self.is_current(proxy)
        })
    }

    /// Whether all changes have reached the proxy.
    pub(super) fn is_current(&self, proxy: usize) -> bool {
        self.has_rules(proxy)
            && self.hosts[proxy].in_force.denials == self.intent.denials
            && !(proxy == FIRST && self.may_be_behind)
    }

    pub(super) fn has_rules(&self, proxy: usize) -> bool {
        self.hosts[proxy].in_force.rules == self.intent.rules && !self.may_take_restored(proxy)
    }

    /// A restored source updates older followers until it meets a newer one.
    fn may_take_restored(&self, proxy: usize) -> bool {
        self.may_be_behind
            && self.hosts[FIRST].in_force.version > self.hosts[proxy].in_force.version
    }

    /// Whether the proxy has been able to learn that it must refuse the attempt. No status excuses an admission then.
    pub(super) fn must_refuse(&self, proxy: usize, attempt: Attempt) -> bool {
        let own = &self.hosts[proxy].in_force;
        let is_refused_by = |peer: usize| {
            let known = &self.hosts[peer].in_force;
            known.version > own.version && !known.rules.permit(attempt)
        };
        let is_permitted = own.rules.permit(attempt)
            || self.may_take_restored(proxy) && self.hosts[FIRST].in_force.rules.permit(attempt);
        !is_permitted
            || own.denies(attempt)
            || self.follows && proxy == FIRST && self.linked(proxy).any(is_refused_by)
    }

    /// Whether an operator can take the step, and it has an effect.
    pub(super) fn permits(&self, step: Step) -> bool {
        let (rules, first) = (&self.intent.rules, &self.hosts[FIRST]);
        let can_edit = !first.is_stopped && first.files == *rules && !self.may_be_behind;
        let is_possible = match step {
            Step::Change(change) => {
                can_edit
                    && match change {
                        Change::RemovePassword(password) => rules.has(password),
                        // `mesh setup` refuses.
                        _ if first.has_typo => false,
                        Change::AddSite(site) => !rules.sites.contains_key(&site),
                        Change::RemoveSite(site) | Change::AddPassword(Password { site, .. }) => {
                            rules.sites.contains_key(&site)
                        }
                        Change::AddUser(_) => true,
                        Change::RemoveUser(user) => rules.grants.contains(&(user, 0)),
                    }
            }
            Step::Grant { user, exists } => can_edit && rules.grants.contains(&(user, 1)) != exists,
            Step::SsoSite { site, audience } => {
                can_edit && rules.sso_sites.get(&site) != audience.as_ref()
            }
            Step::Deny { denial, at } => {
                !self.hosts[at].is_stopped && !self.intent.denials.contains(&denial)
            }
            Step::Update(proxy) => {
                let host = &self.hosts[proxy];
                !self.follows && !host.is_stopped && host.files != *rules
            }
            Step::Stop(proxy) | Step::Kill(proxy) => !self.hosts[proxy].is_stopped,
            Step::AddProxy(proxy) => {
                self.hosts[proxy].is_new && !first.has_fault() && !self.may_be_behind
            }
            Step::Start(proxy)
            | Step::Partition(proxy, _)
            | Step::Typo(proxy, _)
            | Step::FullDisk(proxy, _)
            | Step::Restore(proxy)
                if self.hosts[proxy].is_new =>
            {
                false
            }
            Step::Start(proxy) => self.hosts[proxy].is_stopped && !self.hosts[proxy].has_typo,
            Step::Partition(proxy, begins) => self.hosts[proxy].is_cut_off != begins,
            Step::Typo(proxy, begins) => self.hosts[proxy].has_typo != begins,
            Step::FullDisk(proxy, begins) => self.hosts[proxy].is_full != begins,
            Step::Backup(proxy) => !self.hosts[proxy].has_fault() && !self.may_be_behind,
            Step::Restore(proxy) => {
                !(self.hosts[proxy].is_full || proxy == FIRST && self.may_be_behind)
            }
            Step::MoveSource => {
                self.follows && !self.has_moved && self.permits(Step::Restore(FIRST))
            }
            Step::NameNewAddress(proxy) => self.hosts[proxy].has_old_address,
            Step::Recover { from } => {
                self.may_be_behind
                    && self
                        .hosts
                        .iter()
                        .all(|host| host.is_new || !host.has_fault())
                    && from.is_none_or(|it| self.has_rules(it))
            }
            Step::Wait { .. } => true,
        };
        is_possible && {
            let mut next = self.clone();
            next.apply(step);
            next.is_knowable()
        }
    }

    /// No status can report a change of which no running proxy has a trace. Followers do report a stopped source.
    fn is_knowable(&self) -> bool {
        let is_witness = |proxy: &usize| {
            !self.hosts[*proxy].is_stopped || self.follows && *proxy == FIRST && !self.may_be_behind
        };
        let witnesses = || (0..PROXIES).filter(is_witness);
        let has_changes = |proxy: usize| match self.follows && proxy != FIRST {
            true => self.has_rules(proxy),
            false => self.hosts[proxy].files == self.intent.rules,
        };
        let is_listed =
            |denial| witnesses().any(|it| self.hosts[it].in_force.denials.contains(denial));
        witnesses().any(has_changes) && self.intent.denials.iter().all(is_listed)
    }

    pub(super) fn apply(&mut self, step: Step) {
        match step {
            Step::Change(change) => self.change(change),
            Step::Grant { user, exists: true } => drop(self.intent.rules.grants.insert((user, 1))),
            Step::Grant { user, .. } => drop(self.intent.rules.grants.remove(&(user, 1))),
            Step::SsoSite {
                site,
                audience: Some(it),
            } => drop(self.intent.rules.sso_sites.insert(site, it)),
            Step::SsoSite { site, .. } => drop(self.intent.rules.sso_sites.remove(&site)),
            Step::Deny { denial, at } => self.deny(at, denial),
            Step::Update(proxy) => self.hosts[proxy].files = self.intent.rules.clone(),
            Step::Stop(proxy) | Step::Kill(proxy) => {
                let host = &mut self.hosts[proxy];
                (host.is_stopped, host.in_force) = (true, host.saved.clone());
                self.may_be_behind |= self.follows && proxy == FIRST && host.is_full;
            }
            Step::Start(proxy) => self.hosts[proxy].is_stopped = false,
            Step::AddProxy(proxy) => {
                let host = &mut self.hosts[proxy];
                host.is_stopped = false;
                host.is_new = false;
                if !self.follows {
                    host.files = self.intent.rules.clone();
                }
            }
            Step::Partition(proxy, begins) => self.hosts[proxy].is_cut_off = begins,
            Step::Typo(proxy, begins) => self.hosts[proxy].has_typo = begins,
            Step::FullDisk(proxy, begins) => self.hosts[proxy].is_full = begins,
            Step::Backup(proxy) => {
                let host = &mut self.hosts[proxy];
                host.backup = Backup {
                    files: host.files.clone(),
                    saved: host.saved.clone(),
                    has_old_address: host.has_old_address,
                };
            }
            Step::Restore(proxy) => self.restore(proxy),
            Step::MoveSource => {
                self.restore(FIRST);
                self.has_moved = true;
                for follower in self.hosts[FIRST + 1..]
                    .iter_mut()
                    .filter(|host| !host.is_new)
                {
                    follower.has_old_address = true;
                    follower.backup.has_old_address = true;
                }
            }
            Step::NameNewAddress(proxy) => self.hosts[proxy].has_old_address = false,
            Step::Recover { .. } => self.may_be_behind = false,
            Step::Wait { .. } => {}
        }
        if step.edits_files() || matches!(step, Step::Recover { .. }) {
            self.hosts[FIRST].files = self.intent.rules.clone();
        }
        self.settle();
    }

    fn restore(&mut self, proxy: usize) {
        let host = &mut self.hosts[proxy];
        let backup = host.backup.clone();
        host.files = backup.files;
        host.in_force = backup.saved;
        host.has_old_address = backup.has_old_address;
        host.is_stopped = false;
        host.has_typo = false;
        self.may_be_behind |= self.follows && proxy == FIRST;
    }

    fn change(&mut self, change: Change) {
        let Rules { sites, grants, .. } = &mut self.intent.rules;
        match change {
            Change::AddSite(site) => drop(sites.insert(site, None)),
            Change::RemoveSite(site) => drop(sites.remove(&site)),
            Change::AddPassword(it) => {
                sites
                    .entry(it.site)
                    .or_default()
                    .get_or_insert_default()
                    .insert(it.person);
                self.passwords.push(it);
            }
            Change::RemovePassword(it) => {
                sites
                    .entry(it.site)
                    .or_default()
                    .get_or_insert_default()
                    .remove(&it.person);
            }
            Change::AddUser(user) => {
                grants.insert((user, 0));
                self.users += 1;
            }
            Change::RemoveUser(user) => {
                grants.remove(&(user, 0));
                self.deny(FIRST, Denial::User(user));
            }
        }
    }

    fn deny(&mut self, proxy: usize, denial: Denial) {
        self.intent.denials.insert(denial);
        self.hosts[proxy].in_force.denials.insert(denial);
    }

    fn settle(&mut self) {
        self.steps += 1;
        for proxy in Vec::from_iter(self.running()) {
            let lists = self
                .linked(proxy)
                .map(|peer| &self.hosts[peer].in_force.denials);
            self.hosts[proxy].in_force.denials = lists.flatten().copied().collect();
            if proxy == FIRST || !self.follows {
                self.hosts[proxy].reload(self.steps);
            } else if self.are_linked(FIRST, proxy) && !self.may_be_behind {
                self.hosts[proxy].in_force = self.hosts[FIRST].in_force.clone();
            }
            let host = &mut self.hosts[proxy];
            if !host.is_full {
                host.saved = host.in_force.clone();
            }
        }
    }
}
