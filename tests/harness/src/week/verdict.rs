//! Compares what the proxies do and report with the model.

use std::collections::BTreeMap;

use anyhow::ensure;

use super::model::{Attempt, Model};
use super::{FIRST, PROXIES, name};
use crate::Result;

/// Whether a proxy has admitted each attempt.
pub(super) type Answers = BTreeMap<Attempt, bool>;

/// By the indexes of the running proxies.
#[derive(Debug, Default)]
pub(super) struct Observation {
    pub(super) answers: BTreeMap<usize, Answers>,
    /// The problems and the missing proxies in the status of the whole mesh.
    pub(super) findings: BTreeMap<usize, Vec<String>>,
}

pub(super) fn check_refusals(model: &Model, proxy: usize, answers: &Answers) -> Result {
    for (attempt, is_admitted) in answers {
        ensure!(
            !(*is_admitted && model.must_refuse(proxy, *attempt)),
            "{} admits {attempt:?}, although it can know better",
            name(proxy)
        );
    }
    Ok(())
}

impl Observation {
    pub(super) fn check(&self, model: &Model) -> Result {
        for (&proxy, answers) in &self.answers {
            check_refusals(model, proxy, answers)?;
            for (&attempt, &is_admitted) in answers {
                if is_admitted == model.intent.admits(attempt) {
                    continue;
                }
                let verb = if is_admitted { "admits" } else { "refuses" };
                let what = format!("{} {verb} {attempt:?}", name(proxy));
                ensure!(
                    !model.is_current(proxy),
                    "{what}, although all changes have reached it"
                );
                ensure!(
                    self.is_reported(model, proxy, attempt),
                    "{what}, and the status does not name it"
                );
            }
        }
        ensure!(
            !model.is_well() || self.findings.values().all(Vec::is_empty),
            "all is well, but the status fails"
        );
        Ok(())
    }

    fn is_reported(&self, model: &Model, proxy: usize, attempt: Attempt) -> bool {
        let names = |at: usize, proxy: usize| {
            self.findings[&at]
                .iter()
                .any(|it| it.contains(&name(proxy)))
        };
        // Without `follow`, a proxy may have sites of its own, so one that has never had a site does not compare it.
        let compares = |proxy: usize| match attempt {
            Attempt::Visit { site, .. } | Attempt::Ticket { site, .. } => {
                model.follows || model.hosts[proxy].in_force.sites_ever.contains(&site)
            }
            Attempt::Dial { .. } => true,
        };
        let is_right = |peer: usize| {
            compares(peer) && self.answers[&peer][&attempt] == model.intent.admits(attempt)
        };
        if !compares(proxy) {
            return true;
        }
        if model
            .linked(proxy)
            .any(|it| is_right(it) && !(it == FIRST && model.may_be_behind))
        {
            return model.linked(proxy).all(|at| names(at, proxy));
        }
        // Its connected peers are just as wrong, so the status can only name the proxy that holds the change back.
        let is_cause = |other: usize| {
            let host = &model.hosts[other];
            let is_lost_source =
                model.follows && other == FIRST && (host.is_stopped || model.may_be_behind);
            other == proxy || host.is_cut_off || host.has_typo || is_lost_source
        };
        let names_cause = |at: usize| (0..PROXIES).any(|it| is_cause(it) && names(at, it));
        if model.follows {
            return model.running().all(names_cause);
        }
        // One side of a partition forgets the other, unless `proxy.peers` names it.
        model.running().any(names_cause)
            || !model.running().any(is_right) && !model.running().all(compares)
    }
}
