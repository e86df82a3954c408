//! The problems that an agent reports in the `ext` of [`Connections`].
//!
//! Only their kinds travel. An agent can therefore neither reveal its config, nor put text before an operator.

use super::{Connections, ext, tags};

use crate::labels;

labels! {
    /// A problem that leaves an agent connected for now. Its position is its bit on the wire, so a new one goes last.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
    pub enum AgentProblem {
        Config = "config",
        DenyList = "deny_list",
        ProxyAddresses = "proxy_addresses",
        RenewalFailed = "renewal_failed",
        RenewalUnsaved = "renewal_unsaved",
        /// Normal in a cluster without a signer, which only the proxy can recognize.
        SignerUnreachable = "signer_unreachable",
        RestartPending = "restart_pending",
        FutureCertificate = "future_certificate",
    }
    pub const ALL;
}

impl AgentProblem {
    /// `None` for a kind of a later version.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == name)
    }
}

/// A set of [`AgentProblem`]s.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AgentProblems(u32);

impl AgentProblems {
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    #[must_use]
    pub fn contains(self, kind: AgentProblem) -> bool {
        self.0 & (1 << kind as u32) != 0
    }

    pub fn kinds(self) -> impl Iterator<Item = AgentProblem> {
        AgentProblem::ALL
            .into_iter()
            .filter(move |kind| self.contains(*kind))
    }

    #[must_use]
    pub fn names(self) -> Vec<String> {
        self.kinds().map(|kind| kind.as_str().to_owned()).collect()
    }
}

impl FromIterator<AgentProblem> for AgentProblems {
    fn from_iter<I: IntoIterator<Item = AgentProblem>>(kinds: I) -> Self {
        Self(
            kinds
                .into_iter()
                .fold(0, |bits, kind| bits | (1 << kind as u32)),
        )
    }
}

impl Connections {
    /// Adds all current problems of the agent.
    #[doc(hidden)]
    #[must_use]
    pub fn with_problems(mut self, problems: AgentProblems) -> Self {
        if !problems.is_empty() {
            ext::set(
                &mut self.ext,
                tags::connections::PROBLEMS,
                &problems.0.to_be_bytes(),
            );
        }
        self
    }

    /// The agent's problems, without the kinds of later versions.
    #[doc(hidden)]
    #[must_use]
    pub fn problems(&self) -> AgentProblems {
        let bits =
            ext::get_array(&self.ext, tags::connections::PROBLEMS).map_or(0, u32::from_be_bytes);
        AgentProblems(bits).kinds().collect()
    }
}
