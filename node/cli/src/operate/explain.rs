//! `mesh explain`: why a target of an agent can be reached, or cannot.

use std::fmt::Write as _;

use clap::Args;
use http::Method;
use mesh_api::admin_api::{
    AccessDecision, AccessRequest, Coverage, ExplainRequest, Explanation, MeshAccessDecision,
    MeshExplanation, PeerStep, Step, StepState,
};
use mesh_io::escape;
use mesh_proto::target::IpProtocol;

use super::scope::{ScopeArgs, Scoped, indented, missing_text, names};
use crate::client::admin::{self, AdminArgs, AdminClient};
use crate::terminal::error::CliError;
use crate::terminal::print::{print, render};
use crate::terminal::table::millis;

/// The most findings of other proxies that the text lists.
const PEER_STEPS_MAX: usize = 12;

/// Arguments of `mesh explain`.
#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// The agent as users write it: AGENT, AGENT.CLUSTER or CLUSTER; or service:NAME, for an agent that
    /// offers the service; or a pattern, as in 'web-*'; or the URL of a site. AGENT/TARGET checks only
    /// the grants, and dials nothing.
    #[arg(value_name = "AGENT")]
    agent: String,
    /// The target at the agent: HOST:PORT, unix:PATH or service:NAME; for UDP, udp:HOST:PORT or
    /// udp:service:NAME. Without it, only the path to the agent is checked.
    #[arg(value_name = "TARGET")]
    target: Option<String>,
    /// The principal, as in grants: user:alice; or a person's email address. The default is you, or for an admin
    /// listener, the first ingress of its proxy, or the one that serves the URL. A connected user has the groups of
    /// their certificate. For others, add groups as in user:alice,group:ops, and the entry sso for single sign-on.
    #[arg(long = "as", value_name = "PRINCIPAL")]
    principal: Option<String>,
    /// Print JSON, for programs.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    admin: AdminArgs,
}

impl ExplainArgs {
    async fn principal(&self, client: &AdminClient) -> Result<Option<String>, CliError> {
        match &self.principal {
            Some(text) => client.resolve_address(text).await.map(Some),
            None => Ok(None),
        }
    }
}

/// Requests the explanation from a proxy, and prints it.
///
/// # Errors
/// If the target cannot be reached, or the proxy does not answer.
pub(crate) fn run(args: &ExplainArgs) -> Result<(), CliError> {
    match args.agent.split_once('/') {
        Some((agent, target)) if !agent.ends_with(':') => check_access(args, agent, target),
        Some(_) | None => dial(args),
    }
}

fn check_access(args: &ExplainArgs, agent: &str, target: &str) -> Result<(), CliError> {
    if args.target.is_some() {
        return Err(CliError::Usage(
            "two targets: write AGENT/TARGET to check the grants, or AGENT TARGET to dial".into(),
        ));
    }
    let report = admin::with_client(&args.admin, async |client| {
        let request = AccessRequest {
            agent: agent.to_owned(),
            target: target.to_owned(),
            principal: args.principal(client).await?,
        };
        let body = admin::json(&request);
        let node = client.call::<AccessDecision>(Method::POST, "/api/v1/access", body.clone());
        let mesh = client.call::<MeshAccessDecision>(Method::POST, "/api/v1/mesh/access", body);
        let response = args
            .scope
            .fetch(args.json, Box::pin(node), Box::pin(mesh))
            .await;
        Ok(response?)
    })?;
    let mesh_text = |mesh: &MeshAccessDecision| {
        decision_text(&mesh.decision)
            + &peers_text(&mesh.decision.proxy, &mesh.peer_steps, &mesh.coverage)
    };
    print(&render(&report, args.json, |it| {
        it.text(decision_text, mesh_text)
    })?)?;
    let (Scoped::Node(decision) | Scoped::Mesh(MeshAccessDecision { decision, .. })) = report;
    if decision.allowed {
        return Ok(());
    }
    Err(CliError::Failed(format!(
        "{} may not dial {target} of {agent}",
        decision.principal
    )))
}

fn dial(args: &ExplainArgs) -> Result<(), CliError> {
    let report = admin::with_client(&args.admin, async |client| {
        let request = ExplainRequest {
            agent: args.agent.clone(),
            target: args.target.clone(),
            principal: args.principal(client).await?,
        };
        let body = admin::json(&request);
        let node = client.call::<Explanation>(Method::POST, "/api/v1/explain", body.clone());
        let mesh = client.call::<MeshExplanation>(Method::POST, "/api/v1/mesh/explain", body);
        Ok(args
            .scope
            .fetch(args.json, Box::pin(node), Box::pin(mesh))
            .await?)
    })?;
    let mesh_text = |mesh: &MeshExplanation| {
        text(&mesh.explanation)
            + &peers_text(&mesh.explanation.proxy, &mesh.peer_steps, &mesh.coverage)
    };
    print(&render(&report, args.json, |it| it.text(text, mesh_text))?)?;
    let (Scoped::Node(explanation) | Scoped::Mesh(MeshExplanation { explanation, .. })) = report;
    if explanation.reachable {
        return Ok(());
    }
    let blocked = explanation
        .steps
        .iter()
        .rfind(|step| step.state == StepState::Blocked);
    let at = blocked.map_or_else(String::new, |step| format!(": blocked at `{}`", step.step));
    Err(CliError::Failed(format!(
        "{} cannot be reached{at}",
        destination(&explanation)
    )))
}

fn destination(explanation: &Explanation) -> String {
    match &explanation.target {
        Some(target) if *target != explanation.agent => {
            format!("{target} of {}", explanation.agent)
        }
        Some(_) | None => explanation.agent.clone(),
    }
}

fn text(explanation: &Explanation) -> String {
    let Explanation {
        principal,
        proxy,
        reachable,
        trace,
        steps,
        ..
    } = explanation;
    let target = explanation.target.as_deref().unwrap_or_default();
    let verdict = match (reachable, IpProtocol::split(target).0) {
        (true, IpProtocol::Tcp) => "reachable",
        (true, IpProtocol::Udp) => "path is open",
        (false, _) => "not reachable",
    };
    let mut text = format!(
        "{verdict}: {}, from {proxy}, as {principal}\n",
        destination(explanation)
    );
    write_steps(&mut text, steps);
    if !trace.is_empty() {
        let _ = writeln!(text, "trace {trace}, in the logs of the nodes on the path");
    }
    text
}

fn decision_text(decision: &AccessDecision) -> String {
    let AccessDecision {
        agent,
        target,
        principal,
        proxy,
        allowed,
        steps,
    } = decision;
    let verdict = if *allowed { "allowed" } else { "not allowed" };
    let mut text = format!("{verdict}: {target} of {agent}, at {proxy}, as {principal}\n");
    write_steps(&mut text, steps);
    if *allowed {
        text += "nothing was dialled; to test the agent and the target too, write a space instead of the slash\n";
    }
    text
}

/// Returns the findings of the proxies other than `own`.
fn peers_text(own: &str, steps: &[PeerStep], coverage: &Coverage) -> String {
    let others = coverage.answered.iter().filter(|proxy| *proxy != own);
    let others = Vec::from_iter(others.cloned());
    let mut text = match (others.is_empty(), steps.is_empty()) {
        (true, _) => String::new(),
        (false, true) => format!(
            "no findings at {}, without a dial\n",
            names(&others, coverage)
        ),
        (false, false) => "at the other proxies, without a dial:\n".to_owned(),
    };
    let shown = steps.iter().take(PEER_STEPS_MAX);
    let shown = shown.map(|PeerStep { step, proxies }| Step {
        step: escape::line(&step.step).into_owned(),
        found: format!(
            "at {}: {}",
            names(proxies, coverage),
            indented(&step.found, 29)
        ),
        remedy: step
            .remedy
            .as_ref()
            .map(|remedy| indented(&remedy.to_string(), 29).into()),
        ..*step
    });
    write_steps(&mut text, &Vec::from_iter(shown));
    if let more @ 1.. = steps.len().saturating_sub(PEER_STEPS_MAX) {
        let _ = writeln!(
            text,
            "{more} more findings, which --json --scope mesh lists"
        );
    }
    text + &missing_text(coverage)
}

fn write_steps(text: &mut String, steps: &[Step]) {
    for step in steps {
        let duration = step.seconds.map_or_else(String::new, millis);
        let _ = writeln!(
            text,
            "{:<8} {:<8} {duration:>9}  {}",
            step.state.as_str(),
            step.step,
            step.found
        );
        if let Some(remedy) = &step.remedy {
            let _ = writeln!(text, "{:>27}  -> {remedy}", "");
        }
    }
}
