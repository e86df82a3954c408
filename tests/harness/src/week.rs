//! An operator's week: 16 random steps on three proxies, and then the repair of their faults.
//!
//! The steps add and remove users, passwords, sites and grants, change a site's `auth.sso`, and deny users and people
//! with tickets at any one proxy. They also stop, kill, partition and restore proxies, make typos, fill disks, and with an
//! odd seed add the third proxy later. With `proxy.follow`, they restore the source at another address. Without it, the
//! operator copies the files, and sometimes forgets a proxy. Denials spread by themselves in both cases.
//!
//! After each step, every principal tries every proxy, and a model decides:
//!
//! - A proxy that all changes have reached admits exactly those who should get in.
//! - A proxy that a removal has reached enforces it, also while it starts and whatever its status is.
//! - A denial reaches every proxy that is connected to one that has it. A starting proxy waits for it.
//! - If any other proxy answers wrongly, the status of the mesh names it. If its connected peers are just as wrong, the
//!   status may name the proxy that holds the change back.
//! - When all faults are repaired, the status is ok.
//!
//! The model leaves out two cases that no status reports. One is a change that only stopped proxies have, unless one of
//! them is the source. The other is a site that a proxy without `follow` has never had: see "Find proxies that missed a
//! change" in `docs/operate/running.md`.
//!
//! ```sh
//! tests/run week::                                  # 2 weeks with follow and 2 without
//! MESH_SIM_SEED=1-500 tests/run weeks_              # 1,000 weeks, as at full depth
//! MESH_TEST_DEPTH=full tests/run --system week::    # one of each with the real commands, in real time
//! ```
//!
//! A week takes about 3 s of CPU time in the simulator, and up to ten minutes with the real commands. The same seed
//! gives the same steps in both, and a failure prints them.
//!
//! | file | content |
//! |---|---|
//! | `steps.rs` | the steps, and their choice from a seed |
//! | `model.rs` | who should get in, and what each proxy can know |
//! | `verdict.rs` | the comparison of the proxies with the model |
//! | `sso.rs` | sites with single sign-on, and the tickets of their visitors |
//! | `files.rs` | the files of the hosts |
//!
//! `tests/simulated/week.rs` and `tests/system/week.rs` each have a [`Driver`]. The proxies dial the targets themselves,
//! so that neither the checks of a peer nor the problems of an agent can hide a fault.

pub mod files;
mod model;
mod sso;
mod steps;
mod verdict;

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use certs::Authority;
use serde_json::Value;

use self::files::{Files, Tree, read_tree, write, write_tree};
use self::model::{Attempt, Model};
use self::sso::{EMPLOYEES, SSO_SITES};
pub use self::sso::{LOGIN_SITE, cookie_field};
use self::steps::Step;
pub use self::steps::{Change, Password, first_proxies};
use self::verdict::{Answers, Observation, check_refusals};
use crate::Result;

/// The number of proxies. Each has the earlier ones in `proxy.peers`.
pub const PROXIES: usize = 3;

/// The proxy at which the operator makes changes. With `follow`, it is the source.
pub const FIRST: usize = 0;

/// The ingress of the sites, and the grant for its visitors.
pub const INGRESS: &str = "[[ingress]]\nkind = 'sites'\nlisten = '0.0.0.0:8080'\nopen = true\n[[grant]]\nwho = ['ingress:*']\nmay = ['dial']\n";

const TYPO: &str = "\n[[grant\n";

/// The pauses after which a failed check is repeated, in seconds. Proxies report a difference after a minute.
const PAUSES_SECONDS: [u64; 3] = [10, 52, 30];

/// Three proxies with the [`Files`] of a week, of which the [`first_proxies`] run. They reload changed files by themselves.
#[expect(async_fn_in_trait, reason = "a week runs on one thread")]
pub trait Driver {
    /// Returns the address that a proxy advertises.
    fn address(&self, proxy: usize) -> SocketAddr;
    /// Returns the text of a grant of the first or the second target.
    fn grant(&self, who: &str, target: usize) -> String;
    /// Returns the text of a public site that leads to the first target.
    fn site(&self, site: usize) -> String;
    /// Returns the header line with a person's password.
    fn password(&self, person: usize) -> String;
    /// Does what `mesh setup` does at the first proxy.
    async fn change(&mut self, change: Change) -> Result;
    /// Sends an entry of the deny list to one proxy. A proxy with a full disk cannot save it.
    async fn deny(&mut self, proxy: usize, entry: &str) -> Result;
    /// Does what `mesh config recover` does at the source, with `--from` or else `--keep`.
    async fn recover(&mut self, from: Option<usize>) -> Result;
    /// Starts a proxy, and does not wait until it is ready.
    async fn start(&mut self, proxy: usize) -> Result;
    /// Drains a proxy.
    async fn stop(&mut self, proxy: usize) -> Result;
    /// Kills a proxy if it runs.
    fn kill(&mut self, proxy: usize);
    /// Gives the host of the stopped source another address.
    fn move_source(&mut self) -> Result;
    /// Writes the current address of the source into the config of a proxy.
    fn name_new_address(&self, proxy: usize) -> Result;
    /// Separates just these proxies from all others.
    fn partition(&mut self, is_cut_off: [bool; PROXIES]) -> Result;
    /// Makes the writes to a state directory fail, or work again.
    fn set_full(&mut self, proxy: usize, is_full: bool) -> Result;
    /// Lets time pass.
    async fn wait(&mut self, time: Duration) -> Result;
    /// Whether a request with this header line reaches the site's target.
    async fn visit(&self, proxy: usize, site: usize, field: Option<&str>) -> Result<bool>;
    /// Whether a new connection of the user reaches each of the two targets.
    async fn dial(&self, proxy: usize, user: usize) -> Result<[bool; 2]>;
    /// Returns the document of `/api/v1/mesh/status`.
    async fn status(&self, proxy: usize) -> Result<Value>;
}

/// Returns the name of a proxy.
pub fn name(proxy: usize) -> String {
    format!("proxy-{}", proxy + 1)
}

/// Returns the host name of a site.
pub fn site_name(site: usize) -> String {
    format!("s{site}.localhost")
}

/// Runs a week of `length` random steps, and repairs their faults. An error lists the steps so far.
pub async fn run(
    driver: &mut impl Driver,
    files: &Files,
    authority: &Authority,
    seed: u64,
    follows: bool,
    length: usize,
) -> Result {
    let mut tickets = BTreeMap::new();
    for site in SSO_SITES {
        for employee in 0..EMPLOYEES.len() {
            tickets.insert((site, employee), cookie_field(authority, site, employee)?);
        }
    }
    let mut week = Week {
        driver,
        files,
        model: Model::new(follows, first_proxies(seed)),
        tickets,
        newest: Tree::new(),
        backups: Default::default(),
    };
    let mut log = format!("the week with the seed {seed}, where 0 is proxy-1:");
    for group in steps::generate(seed, follows, length) {
        log += &format!("\n  {group:?}");
        Box::pin(week.run_group(&group))
            .await
            .with_context(|| log.clone())?;
    }
    Ok(())
}

struct Week<'a, D> {
    driver: &'a mut D,
    files: &'a Files,
    model: Model,
    /// By site and employee. They stay the same all week, so the proxies have them in their caches.
    tickets: BTreeMap<(usize, usize), String>,
    /// The operator's own copy of `shared`.
    newest: Tree,
    backups: [Tree; PROXIES],
}

impl<D: Driver> Week<'_, D> {
    async fn run_group(&mut self, group: &[Step]) -> Result {
        for &step in group {
            self.perform(step).await?;
            self.model.apply(step);
            if let Step::Start(proxy) | Step::Restore(proxy) | Step::AddProxy(proxy) = step {
                check_refusals(&self.model, proxy, &self.answers(proxy).await?)
                    .context("while it starts")?;
            }
        }
        let settle = group.iter().copied().map(settle_seconds).max();
        let mut verdict = Ok(());
        for seconds in settle.into_iter().chain(PAUSES_SECONDS) {
            self.driver.wait(Duration::from_secs(seconds)).await?;
            let mut seen = Observation::default();
            for proxy in self.model.running() {
                seen.findings.insert(proxy, self.findings(proxy).await?);
                seen.answers.insert(proxy, self.answers(proxy).await?);
            }
            verdict = seen
                .check(&self.model)
                .with_context(|| format!("the status: {:#?}", seen.findings));
            if verdict.is_ok() {
                break;
            }
        }
        verdict
    }

    async fn perform(&mut self, step: Step) -> Result {
        let (files, model) = (self.files, &self.model);
        match step {
            Step::Change(Change::RemovePassword(it)) if model.hosts[FIRST].has_typo => {
                files.remove_password(it)?;
            }
            Step::Change(change) => self.driver.change(change).await?,
            Step::Grant { user, exists } => {
                let file = files.shared(FIRST).join(format!("grant-u{user}.toml"));
                match exists {
                    true => write(&file, self.driver.grant(&format!("user:u{user}"), 1))?,
                    false => fs::remove_file(file)?,
                }
            }
            Step::SsoSite {
                site,
                audience: Some(audience),
            } => {
                write(&files.shared(FIRST).join("login.toml"), LOGIN_SITE)?;
                write(
                    &files.site(site, "toml"),
                    self.driver.site(site) + &audience.line(),
                )?;
            }
            Step::SsoSite { site, .. } => fs::remove_file(files.site(site, "toml"))?,
            Step::Deny { denial, at } => self.driver.deny(at, &denial.entry()).await?,
            Step::Update(proxy) => write_tree(&files.shared(proxy), &self.newest)?,
            Step::Stop(proxy) => self.driver.stop(proxy).await?,
            Step::Kill(proxy) => self.driver.kill(proxy),
            Step::Start(proxy) => self.driver.start(proxy).await?,
            Step::Partition(proxy, begins) => {
                let mut is_cut_off = model.hosts.each_ref().map(|it| it.is_cut_off);
                is_cut_off[proxy] = begins;
                self.driver.partition(is_cut_off)?;
            }
            Step::Typo(proxy, begins) => {
                let text = fs::read_to_string(files.config(proxy))?;
                write(
                    &files.config(proxy),
                    if begins {
                        text + TYPO
                    } else {
                        text.replace(TYPO, "")
                    },
                )?;
            }
            Step::FullDisk(proxy, begins) => self.driver.set_full(proxy, begins)?,
            Step::Backup(proxy) => self.backups[proxy] = read_tree(&files.host(proxy))?,
            Step::Restore(proxy) => {
                self.driver.kill(proxy);
                self.restore(proxy, model.has_moved).await?;
            }
            Step::MoveSource => {
                self.driver.kill(FIRST);
                self.driver.move_source()?;
                self.driver
                    .partition(model.hosts.each_ref().map(|host| host.is_cut_off))?;
                self.restore(FIRST, true).await?;
            }
            Step::NameNewAddress(proxy) => self.driver.name_new_address(proxy)?,
            Step::AddProxy(proxy) => {
                if !model.follows {
                    write_tree(&files.shared(proxy), &self.newest)?;
                }
                if model.has_moved {
                    self.driver.name_new_address(proxy)?;
                }
                self.driver.start(proxy).await?;
            }
            Step::Recover { from } => {
                if from.is_none() {
                    write_tree(&files.shared(FIRST), &self.newest)?;
                    self.driver.wait(Duration::from_secs(3)).await?;
                }
                // The operator runs the command only if the status names it.
                if self
                    .driver
                    .status(FIRST)
                    .await?
                    .to_string()
                    .contains("mesh config recover")
                {
                    self.driver.recover(from).await?;
                }
            }
            Step::Wait { .. } => {}
        }
        if step.edits_files() {
            self.newest = read_tree(&files.shared(FIRST))?;
        }
        Ok(())
    }

    /// Starts a stopped proxy from its backup. A source that has moved must advertise its new address.
    async fn restore(&mut self, proxy: usize, has_source_moved: bool) -> Result {
        write_tree(&self.files.host(proxy), &self.backups[proxy])?;
        if proxy == FIRST && has_source_moved {
            self.driver.name_new_address(proxy)?;
        }
        self.driver.start(proxy).await
    }

    async fn answers(&self, proxy: usize) -> Result<Answers> {
        let mut answers = Answers::new();
        let mut tickets: Vec<_> = self
            .tickets
            .iter()
            .map(|(&(site, employee), field)| (Attempt::Ticket { site, employee }, site, field))
            .collect();
        // A starting proxy soon has the deny list, so only the first attempt shows whether it waits for it.
        tickets.sort_by_key(|(attempt, ..)| !self.model.intent.is_revoked(*attempt));
        for (attempt, site, field) in tickets {
            answers.insert(attempt, self.driver.visit(proxy, site, Some(field)).await?);
        }
        for (site, person) in self.model.visits() {
            let field = person.map(|it| self.driver.password(it));
            answers.insert(
                Attempt::Visit { site, person },
                self.driver.visit(proxy, site, field.as_deref()).await?,
            );
        }
        for user in 0..self.model.users {
            let results = self.driver.dial(proxy, user).await?.into_iter().enumerate();
            answers.extend(results.map(|(target, it)| (Attempt::Dial { user, target }, it)));
        }
        Ok(answers)
    }

    /// Returns the reasons for which `mesh status --check --scope mesh` fails, with names in place of addresses.
    async fn findings(&self, proxy: usize) -> Result<Vec<String>> {
        let status = self.driver.status(proxy).await?;
        let problems = status["problems"]
            .as_array()
            .context("no list of problems")?;
        let missing = status["coverage"]["missing"]
            .as_array()
            .context("no coverage")?;
        let problems = problems
            .iter()
            .map(|it| format!("at {}: {}", it["proxies"], it["what"]));
        let missing = missing
            .iter()
            .map(|it| format!("{}: {}", it["proxy"], it["why"]));
        let named = |text: String, proxy| {
            text.replace(&self.driver.address(proxy).to_string(), &name(proxy))
        };
        Ok(problems
            .chain(missing)
            .map(|text| (0..PROXIES).fold(text.replace('"', ""), named))
            .collect())
    }
}

/// Returns the time before the first check, in which the passing problems of a step end.
fn settle_seconds(step: Step) -> u64 {
    match step {
        Step::Backup(_) | Step::FullDisk(_, true) => 0,
        Step::Change(_)
        | Step::Grant { .. }
        | Step::SsoSite { .. }
        | Step::Deny { .. }
        | Step::Update(_)
        | Step::Typo(..)
        | Step::NameNewAddress(_)
        | Step::Stop(_)
        | Step::Recover { .. } => 3,
        Step::Kill(_)
        | Step::Start(_)
        | Step::Restore(_)
        | Step::MoveSource
        | Step::AddProxy(_)
        | Step::Partition(..) => 15,
        // Failed writes are repeated within a minute.
        Step::FullDisk(_, false) => 62,
        Step::Wait { seconds } => seconds,
    }
}
