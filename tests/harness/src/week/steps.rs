//! The steps of a week, and their random choice.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::model::Model;
use super::sso::{AUDIENCES, Audience, EMPLOYEES, SSO_SITES};
use super::{FIRST, PROXIES};

pub(super) const SITES: usize = 3;

/// A change of access at the first proxy. Sites, passwords and users have numbers, and only sites return.
#[derive(Debug, Clone, Copy)]
pub enum Change {
    /// Adds a public site.
    AddSite(usize),
    /// Removes a site with its passwords.
    RemoveSite(usize),
    /// Adds a password, and protects its site.
    AddPassword(Password),
    /// Removes a password. Its site stays protected.
    RemovePassword(Password),
    /// Issues a certificate, and grants the first target.
    AddUser(usize),
    /// Removes that grant, and denies the user's certificates.
    RemoveUser(usize),
}

/// A password of a site.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Password {
    /// The site's number.
    pub site: usize,
    /// The number of the person who has it.
    pub person: usize,
}

/// The number of a denied principal. No user gets a second certificate, so the kind of the entry makes no difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Denial {
    User(usize),
    Employee(usize),
}

impl Denial {
    pub(super) fn entry(self) -> String {
        match self {
            Self::User(user) => format!("user:u{user}"),
            Self::Employee(employee) => format!("user:sso-e{employee}"),
        }
    }
}

/// A bare number is the index of a proxy, and a `bool` begins or ends a fault.
#[derive(Debug, Clone, Copy)]
pub(super) enum Step {
    Change(Change),
    /// Adds or removes a grant of the second target, with an editor.
    Grant {
        user: usize,
        exists: bool,
    },
    /// Adds, changes or removes a site with `auth.sso`, with an editor.
    SsoSite {
        site: usize,
        audience: Option<Audience>,
    },
    /// Sends a denial to the proxy `at` alone.
    Deny {
        denial: Denial,
        at: usize,
    },
    /// Gives a proxy without `follow` the files that it has missed.
    Update(usize),
    Stop(usize),
    Kill(usize),
    Start(usize),
    /// Separates a proxy from its peers, but not from its clients.
    Partition(usize, bool),
    Typo(usize, bool),
    /// Concerns the state directory, which has the deny list.
    FullDisk(usize, bool),
    Backup(usize),
    /// Replaces all files of a proxy with its backup, and starts it.
    Restore(usize),
    /// Restores the source on a host with another address.
    MoveSource,
    /// Puts that address into `proxy.peers` of a follower.
    NameNewAddress(usize),
    /// Starts a proxy that has never run. Without `follow`, it gets the newest files first.
    AddProxy(usize),
    /// Gives a restored source the copy of a follower, or else the operator's own.
    Recover {
        from: Option<usize>,
    },
    Wait {
        seconds: u64,
    },
}

impl Step {
    /// Whether it changes the directory `shared` of the first proxy.
    pub(super) fn edits_files(self) -> bool {
        matches!(
            self,
            Self::Change(_) | Self::Grant { .. } | Self::SsoSite { .. }
        )
    }

    fn added_proxy(self) -> Option<usize> {
        if let Self::AddProxy(proxy) = self {
            Some(proxy)
        } else {
            None
        }
    }
}

/// Returns the number of proxies that run from the beginning. With an odd seed, the last one is added later.
pub fn first_proxies(seed: u64) -> usize {
    if seed % 2 == 1 { PROXIES - 1 } else { PROXIES }
}

/// Returns the steps of a week in groups, each of which is followed by a check. The first group gives access, the second
/// makes backups, `length` random ones follow, and the rest repairs all faults.
pub(super) fn generate(seed: u64, follows: bool, length: usize) -> Vec<Vec<Step>> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut model = Model::new(follows, first_proxies(seed));
    let updates = || (0..PROXIES).map(Step::Update);
    let password = |person| Change::AddPassword(Password { site: 0, person });
    let access = [
        Change::AddSite(0),
        password(0),
        password(1),
        Change::AddUser(0),
    ];
    let sso_site = Step::SsoSite {
        site: SSO_SITES.start,
        audience: Some(AUDIENCES[0]),
    };
    let mut groups = vec![
        take(
            &mut model,
            access
                .map(Step::Change)
                .into_iter()
                .chain([sso_site])
                .chain(updates()),
        ),
        take(&mut model, (0..PROXIES).map(Step::Backup)),
    ];
    let end = groups.len() + length;
    while groups.len() < end {
        let step = propose(&model, &mut rng);
        let mut group = take(&mut model, step);
        if group.iter().any(|it| it.edits_files()) {
            // The operator sometimes forgets a proxy.
            group.extend(take(
                &mut model,
                updates().filter(|_| rng.random_bool(0.75)),
            ));
        }
        let added = group.iter().find_map(|step| step.added_proxy());
        groups.extend((!group.is_empty()).then_some(group));
        // A source is protected only by the followers that its backup knows.
        if let Some(proxy) = added {
            groups.push(take(&mut model, [FIRST, proxy].map(Step::Backup)));
        }
    }
    while let Some(step) = repairs(&model).choose(&mut rng) {
        groups.push(take(&mut model, [*step]));
    }
    assert!(model.is_well(), "no step repairs {model:?}");
    // A difference becomes a problem only after a minute.
    groups.push(vec![Step::Wait { seconds: 65 }]);
    groups
}

/// Applies and returns those of the steps that are possible.
fn take(model: &mut Model, steps: impl IntoIterator<Item = Step>) -> Vec<Step> {
    let mut taken = Vec::new();
    for step in steps {
        if model.permits(step) {
            model.apply(step);
            taken.push(step);
        }
    }
    taken
}

fn propose(model: &Model, rng: &mut StdRng) -> Option<Step> {
    let (proxy, site) = (rng.random_range(0..PROXIES), rng.random_range(0..SITES));
    let (user, person) = (rng.random_range(0..model.users), model.passwords.len());
    Some(match rng.random_range(0..37) {
        0 | 1 => Step::Change(Change::AddSite(site)),
        2 | 3 => Step::Change(Change::RemoveSite(site)),
        4..=6 => Step::Change(Change::AddPassword(Password { site, person })),
        7..=9 => Step::Change(Change::RemovePassword(*model.passwords.choose(rng)?)),
        10 => Step::Change(Change::AddUser(model.users)),
        11 => Step::Change(Change::RemoveUser(user)),
        12..=14 => Step::Grant {
            user,
            exists: rng.random(),
        },
        15 => Step::Deny {
            denial: Denial::User(user),
            at: proxy,
        },
        16 => Step::Stop(proxy),
        17 => Step::Kill(proxy),
        18 => Step::Partition(proxy, true),
        19 => Step::Typo(proxy, true),
        20 => Step::FullDisk(proxy, true),
        21 => Step::Backup(proxy),
        22 => Step::Restore(proxy),
        // Gossip forgets a proxy after ten minutes.
        23 if rng.random_bool(0.4) && !(0..PROXIES).all(|it| model.are_linked(FIRST, it)) => {
            Step::Wait { seconds: 660 }
        }
        23 => Step::Wait { seconds: 65 },
        24..=26 => Step::SsoSite {
            site: rng.random_range(SSO_SITES),
            audience: AUDIENCES
                .get(rng.random_range(0..=AUDIENCES.len()))
                .copied(),
        },
        27 => Step::Deny {
            denial: Denial::Employee(rng.random_range(0..EMPLOYEES.len())),
            at: proxy,
        },
        28 | 29 => Step::MoveSource,
        _ => *repairs(model).choose(rng)?,
    })
}

fn repairs(model: &Model) -> Vec<Step> {
    let of_proxy = |proxy| {
        let from = (proxy != FIRST).then_some(proxy);
        [
            Step::Start(proxy),
            Step::AddProxy(proxy),
            Step::NameNewAddress(proxy),
            Step::Partition(proxy, false),
            Step::Typo(proxy, false),
            Step::FullDisk(proxy, false),
            Step::Update(proxy),
            Step::Recover { from },
        ]
    };
    (0..PROXIES)
        .flat_map(of_proxy)
        .filter(|it| model.permits(*it))
        .collect()
}
