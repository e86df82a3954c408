//! The steps of `mesh explain`, and how the journal of a dial becomes steps.

use std::time::Duration;

use mesh_api::admin_api::{Step, StepFacts, StepState};
use mesh_proto::diagnosis::Diagnosis;
use mesh_proto::remedy::Remedy;

use crate::router::{JournalEntry, NextHop};

/// The steps of an explanation.
#[derive(Debug, Default)]
pub(super) struct Steps {
    pub(super) list: Vec<Step>,
    pub(super) facts: Vec<StepFacts>,
}

impl Steps {
    pub(super) fn ok(&mut self, step: &str, found: impl Into<String>) {
        self.add(step, StepState::Ok, found, None);
    }

    pub(super) fn add(
        &mut self,
        step: &str,
        state: StepState,
        found: impl Into<String>,
        remedy: Option<Remedy>,
    ) {
        self.list.push(Step {
            step: step.to_owned(),
            state,
            found: found.into(),
            remedy,
            seconds: None,
        });
    }

    pub(super) fn add_diagnosis(&mut self, step: &str, state: StepState, diagnosis: &Diagnosis) {
        if diagnosis.needs_allow_rule() {
            self.facts.push(StepFacts {
                step: self.list.len(),
                needs_allow_rule: true,
                presented_pin: None,
            });
        }
        let remedy = diagnosis.remedy().cloned();
        self.add(step, state, diagnosis.cause.as_str(), remedy);
    }

    /// Suggests pinning the key that a target has presented.
    pub(super) fn suggest_pin(&mut self, pin: &str) {
        self.facts.push(StepFacts {
            step: self.list.len(),
            needs_allow_rule: false,
            presented_pin: Some(pin.to_owned()),
        });
        let found = "the target presents this key; if it is the right one, pin it in the [[site]]";
        let entry = Remedy::default().entry("target_pins", vec![pin]);
        self.add("tls", StepState::Warning, found, Some(entry));
    }

    /// Turns the failures so far into warnings, because another agent is tried.
    pub(super) fn unblock(&mut self) {
        for step in &mut self.list {
            if step.state == StepState::Blocked {
                step.state = StepState::Warning;
            }
        }
    }

    pub(super) fn took(&mut self, time: Duration) {
        if let Some(last) = self.list.last_mut() {
            last.seconds = Some(time.as_secs_f64());
        }
    }
}

/// How far a dial has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    /// There was no hop to try.
    NoHop,
    /// All hops failed.
    Failed,
    /// A node has answered for the target.
    Answered,
}

/// Reports the hops that were tried.
pub(super) fn explain_hops(steps: &mut Steps, tried: &[JournalEntry]) -> Progress {
    let mut progress = Progress::NoHop;
    // The step of the last failed hop.
    let mut last_failure = None;
    for tried in tried {
        match tried {
            JournalEntry::QueriedPeers { peers: 0, .. } => {}
            JournalEntry::QueriedPeers { peers, took, found } => {
                let answer = if *found {
                    "one holds it"
                } else {
                    "none holds it"
                };
                steps.ok(
                    "route",
                    format!("queried the other proxies ({peers}): {answer}"),
                );
                steps.took(*took);
            }
            JournalEntry::NextHop { hop, failure } => {
                let step = match hop {
                    NextHop::Agent(_) => "session",
                    NextHop::Peer(_) => "peer",
                };
                match failure {
                    None => {
                        progress = Progress::Answered;
                        steps.ok(step, described(hop));
                    }
                    Some(diagnosis) => {
                        if progress == Progress::NoHop {
                            progress = Progress::Failed;
                        }
                        steps.add_diagnosis(step, StepState::Warning, diagnosis);
                        last_failure = Some(steps.list.len() - 1);
                    }
                }
                steps.took(hop.rtt());
            }
        }
    }
    if progress == Progress::Failed
        && let Some(step) = last_failure.and_then(|index| steps.list.get_mut(index))
    {
        step.state = StepState::Blocked;
    }
    progress
}

fn described(hop: &NextHop) -> String {
    match hop {
        NextHop::Agent(connection) => {
            let whose = match &connection.proxy {
                Some(proxy) => format!("{proxy} of {}", connection.agent),
                None => connection.agent.to_string(),
            };
            format!(
                "{whose} is connected here from {}, version {}",
                connection.remote, connection.version
            )
        }
        NextHop::Peer(link) => format!(
            "{} at {} forwarded the dial",
            link.name,
            link.connection.remote_address()
        ),
    }
}
