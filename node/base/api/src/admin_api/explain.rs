//! The types of `POST /api/v1/explain`, which checks each step of a dial, and of `POST /api/v1/access`.

use mesh_proto::labels;
use mesh_proto::remedy::Remedy;
use serde::{Deserialize, Serialize};

/// The body of `POST /api/v1/explain`
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ExplainRequest {
    /// The agent as users write it: `<agent>`, `<agent>.<cluster>` or `<cluster>`; or `service:<name>` for an
    /// agent that offers this service; or a pattern such as `web-*`; or the URL of a site, without `target`.
    pub agent: String,
    /// The target to dial. Without it, the check ends at the agent.
    #[serde(default)]
    pub target: Option<String>,
    /// The principal of the dial, as in grants: `user:alice`. The default is the caller; for the admin listener,
    /// the first ingress. Another principal than the caller needs the right `admin`. A user may be followed by
    /// groups, and by `sso` for single sign-on: `user:alice,group:ops,sso`.
    #[serde(default)]
    pub principal: Option<String>,
}

/// The steps of a dial, and their results.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Explanation {
    /// The agent.
    pub agent: String,
    /// The target; `None` if only the agent was checked.
    pub target: Option<String>,
    /// The principal of the dial.
    pub principal: String,
    /// The queried proxy, at which the dial starts.
    pub proxy: String,
    /// Whether the target can be reached; without a target, the agent. For UDP, only the path is checked.
    pub reachable: bool,
    /// The trace id of the dial in the logs of all nodes that it has reached.
    pub trace: String,
    /// The steps, in the order of the dial.
    pub steps: Vec<Step>,
}

/// The answer of `POST /api/v1/explain`
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DetailedExplanation {
    /// The steps of the dial.
    #[serde(flatten)]
    pub explanation: Explanation,
    /// What a program needs to carry out the remedies of some steps.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub facts: Vec<StepFacts>,
}

/// The remedy of a step as data.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StepFacts {
    /// The position of the step in `steps`, from 0.
    pub step: usize,
    /// Whether the agent's own config file needs a rule for the target.
    #[serde(default)]
    pub needs_allow_rule: bool,
    /// The key that the target has presented, as `target_pins` names it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub presented_pin: Option<String>,
}

/// The body of `POST /api/v1/access`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AccessRequest {
    /// The agent as users write it: `<agent>`, `<agent>.<cluster>` or `<cluster>`.
    pub agent: String,
    /// The target.
    pub target: String,
    /// The principal, as in grants: `user:alice`. The default is the caller; for the admin listener, the first
    /// ingress. Another principal than the caller needs the right `admin`. A user may be followed by groups, and
    /// by `sso` for single sign-on: `user:alice,group:ops,sso`.
    #[serde(default)]
    pub principal: Option<String>,
}

/// The decision of a proxy about a dial, and its reasons.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AccessDecision {
    /// The agent.
    pub agent: String,
    /// The target.
    pub target: String,
    /// The principal.
    pub principal: String,
    /// The queried proxy.
    pub proxy: String,
    /// Whether the config of the proxy allows the dial.
    pub allowed: bool,
    /// The steps `name` and `grant`, and a step `also` for each further grant of the principal that matters.
    pub steps: Vec<Step>,
}

/// A step of a dial.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Step {
    /// `proxy`, `site`, `ingress`, `login` (at a site with `auth.sso`), `agent` (the choice among several),
    /// `name`, `service`, `grant`, `peers`, `route`, `session` (a connection of the agent to the
    /// queried proxy), `peer` (another proxy), `link` (between the agent and its proxy), `target`,
    /// `tls` (the handshake with the target of a site) or `time` (the recent requests of a site).
    pub step: String,
    /// The result of the step.
    pub state: StepState,
    /// The result as a text.
    pub found: String,
    /// What to do, if there is a problem.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub remedy: Option<Remedy>,
    /// For a connection, its round-trip time; for the target, the duration of the dial; for `time`, the mean time of a request.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub seconds: Option<f64>,
}

labels! {
    /// The result of a step.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
    #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
    #[serde(rename_all = "snake_case")]
    pub enum StepState {
        /// No problem.
        Ok = "ok",
        /// A problem that does not prevent the dial.
        Warning = "warning",
        /// The dial fails at this step.
        Blocked = "blocked",
    }
}
