//! `mesh forward --socks`: a local port whose clients name their targets, by SOCKS5 or as to an HTTP proxy.

use std::str::FromStr;
use std::sync::Arc;

use mesh_config::{AgentSelector, GatewayProtocol};
use mesh_io::net::Network;
use mesh_link::gateway::{self, Gateway, GatewayError, TargetStream};
use mesh_proto::name::{AgentRef, Cluster, InvalidName};
use mesh_proto::refusal::Reason;
use mesh_proto::target::Target;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{ANY_TARGET, BindError, ConnectionRelay, Forward, ForwardRemote, Forwarder, bind};
use crate::refusals::RefusalThrottle;
use crate::spec::{InvalidSpec, Local, parse_local};
use crate::{DialError, Event, Request, UserDialer, UserStream};

/// `[BIND:]PORT[:AGENT]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SocksSpec {
    local: Local,
    /// Without it, each client chooses an agent.
    pub agent: Option<AgentRef>,
}

impl FromStr for SocksSpec {
    type Err = InvalidSpec;

    fn from_str(text: &str) -> Result<Self, InvalidSpec> {
        let invalid = |why: String| InvalidSpec::new(text, why);
        if text.contains('/') {
            let why = "write [BIND:]PORT[:AGENT] without a target, as 1080:a1";
            return Err(invalid(why.into()));
        }
        // An agent follows the port, and no BIND ends in a field of digits only.
        let ends_with_port = |local: &str| {
            let last = local.rsplit(':').next().unwrap_or_default();
            !last.is_empty() && last.bytes().all(|byte| byte.is_ascii_digit())
        };
        let (local, agent) = match text.rsplit_once(':') {
            Some((local, agent)) if ends_with_port(local) => (local, Some(agent)),
            Some(_) | None => (text, None),
        };
        Ok(Self {
            local: parse_local(local).map_err(invalid)?,
            agent: agent
                .map(str::parse)
                .transpose()
                .map_err(|error: InvalidName| {
                    invalid(format!("the agent \"{}\": {}", error.value, error.rule))
                })?,
        })
    }
}

impl Forwarder {
    /// Adds a port, and returns its address. In host names, it recognizes the user's cluster and `other_clusters`.
    #[doc(hidden)]
    pub fn add_socks(
        &mut self,
        network: &dyn Network,
        spec: &SocksSpec,
        other_clusters: &[Cluster],
    ) -> Result<Local, BindError> {
        let (listeners, local) = bind::tcp(network, &spec.local)?;
        let dialer = self.context.dialer.clone();
        let own = dialer.0.config.credentials.identity().cluster.clone();
        let port = SocksPort {
            dialer,
            local: local.to_string(),
            agent: spec.agent.clone(),
            clusters: other_clusters.iter().cloned().chain([own]).collect(),
            refusals: Mutex::default(),
        };
        let forward = Arc::new(Forward {
            context: self.context.clone(),
            local: local.to_string(),
            remote: ForwardRemote::Any(port.into_relay(self.context.stop.clone())),
            refusals: Arc::default(),
        });
        for listener in listeners {
            self.tasks.spawn(forward.clone().run(listener));
        }
        Ok(local)
    }
}

struct SocksPort {
    dialer: UserDialer,
    local: String,
    agent: Option<AgentRef>,
    clusters: Vec<Cluster>,
    refusals: Mutex<RefusalThrottle>,
}

impl SocksPort {
    fn into_relay(self, stop: CancellationToken) -> ConnectionRelay {
        let port = Arc::new(self);
        Arc::new(move |socket| {
            let port = port.clone();
            let stop = stop.clone();
            Box::pin(async move {
                gateway::serve(socket, &port, stop.cancelled()).await;
                Ok(())
            })
        })
    }

    fn refused(&self, class: &'static str, remote: String, reason: &'static str, message: String) {
        let count = self.refusals.lock().count(class, Instant::now());
        if let Some(untold) = count {
            self.dialer.report(&Event::Refused {
                local: self.local.clone(),
                remote,
                reason,
                message,
                untold,
            });
        }
    }
}

impl Gateway for SocksPort {
    fn serves(&self, _: GatewayProtocol) -> bool {
        true
    }

    fn agents(&self) -> Option<AgentSelector> {
        self.agent.clone().map(AgentSelector::One)
    }

    fn is_cluster(&self, name: &Cluster) -> bool {
        self.clusters.contains(name)
    }

    async fn dial(
        &self,
        agents: AgentSelector,
        target: Target,
    ) -> Result<TargetStream, GatewayError> {
        let AgentSelector::One(agent) = agents else {
            return Err(GatewayError::Unsupported(
                "only ingresses accept patterns of agents",
            ));
        };
        let request = Request { agent, target };
        let error = match self.dialer.dial_resumable(&request, None).await {
            Ok(UserStream::Plain(tunnel)) => return Ok(TargetStream::Tunnel(tunnel)),
            Ok(stream) => return Ok(TargetStream::relayed(|client| stream.forward(client))),
            Err(error) => error,
        };
        let Request { agent, target } = request;
        let remote = format!("{agent}/{target}");
        self.refused(error.reason(), remote, error.reason(), error.to_string());
        Err(GatewayError::Target {
            reason: if let DialError::Refused { reason, .. } = error {
                reason
            } else {
                Reason::Lost
            },
            diagnosis: format!("cannot reach {target} through agent {agent}: {error}").into(),
            trace: None,
        })
    }

    fn report(&self, error: &GatewayError) {
        let reason = error.reason().as_str();
        self.refused(error.class(), ANY_TARGET.into(), reason, error.to_string());
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    socks_argument,
    ["1080:a1", "[::1]:1080", "localhost:0:a1.test"],
    |text: &str| {
        match text.parse::<SocksSpec>() {
            Ok(spec) => assert_eq!(parse_local(&spec.local.to_string()), Ok(spec.local)),
            Err(error) => assert!(!error.to_string().contains(char::is_control)),
        }
    }
);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn the_argument_has_a_port_and_may_have_an_agent() {
        for (text, address, agent) in [
            ("1080", "localhost:1080", None),
            ("1080:a1", "localhost:1080", Some("a1")),
            ("1080:7", "localhost:1080", Some("7")),
            ("0.0.0.0:1080", "0.0.0.0:1080", None),
            ("localhost:0:a1", "localhost:0", Some("a1")),
            ("[::1]:1080", "[::1]:1080", None),
            ("[::1]:1080:db.b.org", "[::1]:1080", Some("db.b.org")),
        ] {
            let spec: SocksSpec = text.parse().unwrap();
            assert_eq!(spec.local.to_string(), address);
            assert_eq!(spec.agent.as_ref().map(AgentRef::as_str), agent);
        }
        for (text, why) in [
            ("", "port is missing"),
            ("a1", "not a number"),
            ("1080:", "the agent"),
            ("1080:web-*", "the agent"),
            ("65536:a1", "not a number"),
            ("1080:a1/10.0.0.7:80", "without a target"),
        ] {
            let error = text.parse::<SocksSpec>().unwrap_err();
            assert!(error.why.contains(why), "{error}");
        }
    }
}
