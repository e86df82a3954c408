//! Parses the request of `mesh explain`.

use mesh_api::admin_api::ExplainRequest;
use mesh_config::AgentSelector;
use mesh_proto::actor::Actor;
use mesh_proto::grant::InvalidPattern;
use mesh_proto::name::{InvalidName, ServiceName};
use mesh_proto::principal::InvalidPrincipal;
use mesh_proto::target::{DialTarget, InvalidTarget, IpProtocol};

use crate::report::explain_backend::SiteUrl;

/// A parameter of the request is invalid.
#[derive(Debug, thiserror::Error)]
pub enum BadRequest {
    #[error("agent: {0}")]
    Agent(#[from] InvalidName),
    #[error("agent: {0}")]
    Pattern(#[from] InvalidPattern),
    #[error("agent: the URL is not valid: write http://HOST/PATH or https://HOST/PATH")]
    Url,
    #[error("target: the site of a URL determines the target: remove it")]
    TargetOfUrl,
    #[error(
        "agent: grants are checked for one agent: write its name instead of a pattern or a set"
    )]
    SeveralAgents,
    #[error("target: {0}")]
    Target(#[from] InvalidTarget),
    #[error("principal: {0}")]
    Principal(#[from] InvalidPrincipal),
}

/// The parsed request.
#[derive(Debug)]
pub struct ExplainQuery {
    pub(super) subject: Subject,
    pub(super) target: Option<DialTarget>,
    pub actor: Option<Actor>,
}

#[derive(Debug)]
pub(super) enum Subject {
    Agents(AgentSelector),
    /// The agents of the site for this URL.
    Url(SiteUrl),
    /// An agent that offers this service. Without the prefix `udp:`, the protocol is the announced one.
    Service(ServiceName, IpProtocol),
}

impl ExplainQuery {
    /// The agent, pattern, service or URL, in a form that may be logged.
    pub fn subject(&self) -> String {
        match &self.subject {
            Subject::Agents(agents) => agents.to_string(),
            Subject::Url(url) => url.label(),
            Subject::Service(service, protocol) => {
                format!("{}service:{service}", protocol.prefix())
            }
        }
    }
}

impl TryFrom<&ExplainRequest> for ExplainQuery {
    type Error = BadRequest;

    fn try_from(request: &ExplainRequest) -> Result<Self, BadRequest> {
        let (protocol, rest) = IpProtocol::split(&request.agent);
        let subject = match rest.strip_prefix("service:") {
            Some(service) => Subject::Service(service.parse()?, protocol),
            None if request.agent.contains("://") => match request.target {
                Some(_) => return Err(BadRequest::TargetOfUrl),
                None => Subject::Url(SiteUrl::parse(&request.agent).ok_or(BadRequest::Url)?),
            },
            None if request.agent.contains('*') => {
                Subject::Agents(AgentSelector::Pattern(request.agent.parse()?))
            }
            None => Subject::Agents(AgentSelector::One(request.agent.parse()?)),
        };
        let target = request.target.as_deref().map(str::parse).transpose()?;
        let actor = request
            .principal
            .as_deref()
            .map(Actor::from_list)
            .transpose()?;
        Ok(Self {
            subject,
            target,
            actor,
        })
    }
}
