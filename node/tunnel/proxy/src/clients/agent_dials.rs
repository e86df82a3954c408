//! Serves the streams on which agents dial.

use std::sync::Arc;

use mesh_config::QuicConfig;
use mesh_link::quic::transport::STREAMS_BEFORE_HELLO;
use mesh_link::quic::{RecvStream, SendStream};
use mesh_proto::grant::{Permission, Policy};
use mesh_proto::name::AgentName;
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::Open;

use crate::router::{InboundStream, Router, SearchScope};

/// The streams that an agent with a grant to dial can have open to this proxy, including the control stream,
/// unless `quic.streams_max` is lower. QUIC reserves 116 bytes for each, used or not: 30 KiB per connection.
const DIALLING_STREAMS_MAX: u32 = 256;

/// The number of streams that this agent may open. An agent without a grant to dial can open the few that each
/// connection has before its hello, so that it receives the reason of the refusal.
pub(crate) fn agent_streams(policy: &Policy, quic: &QuicConfig, agent: &AgentName) -> u32 {
    let may = |agent| policy.may(&Principal::Agent(agent), Permission::Dial);
    let streams = if agent.node().is_some_and(may) {
        DIALLING_STREAMS_MAX
    } else {
        STREAMS_BEFORE_HELLO
    };
    streams.min(quic.streams_max)
}

/// Serves a stream that an agent or a proxy of another cluster has opened besides its control stream.
pub(crate) async fn serve(
    router: Arc<Router>,
    agent: AgentName,
    send: SendStream,
    recv: RecvStream,
) {
    let kind = if agent.is_cluster() {
        "cluster"
    } else {
        "agent"
    };
    let Some((inbound, open)) =
        InboundStream::accept(&router, format!("{kind}:{agent}"), send, recv).await
    else {
        return;
    };
    match (agent.node(), open) {
        // The certificate decides the principal; the one in the frame is ignored.
        (
            Some(agent),
            Open::Dial(dial) | Open::Flow(dial) | Open::Resume(_, dial) | Open::WithId(dial),
        ) => {
            inbound
                .dial(dial, Principal::Agent(agent).into(), SearchScope::Mesh)
                .await;
        }
        (_, Open::Control(open)) if open.is_for_denials() => {
            let scope = router.access.denial_scope(&agent);
            inbound.exchange_denials(scope).await;
        }
        (Some(_), _) => {
            let message = "besides its control stream, an agent can only open streams for dials";
            inbound.refuse(Reason::Unsupported, message).await;
        }
        (None, _) => {
            let message = format!(
                "this connection only carries dials from {} into {agent}; the other direction needs its own tunnel",
                router.cluster()
            );
            inbound.refuse(Reason::NotAllowed, &message).await;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use mesh_proto::grant::Grant;

    use super::*;

    fn policy() -> Policy {
        let grant = Grant {
            who: vec!["agent:db-*".parse().unwrap()],
            may: [Permission::Dial].into(),
            agents: None,
            targets: None,
        };
        Policy::new("example.com".parse().unwrap(), vec![grant])
    }

    #[test]
    fn agents_who_may_dial_get_more_streams() {
        let mut quic = QuicConfig::default();
        let streams = |quic: &QuicConfig, agent: &str| {
            agent_streams(&policy(), quic, &agent.parse().unwrap())
        };
        assert_eq!(streams(&quic, "db-1"), DIALLING_STREAMS_MAX);
        assert_eq!(streams(&quic, "web"), STREAMS_BEFORE_HELLO);
        assert_eq!(streams(&quic, "db-1.example.com"), STREAMS_BEFORE_HELLO);
        quic.streams_max = 5;
        assert_eq!(streams(&quic, "db-1"), 5);
        assert_eq!(streams(&quic, "web"), 5);
    }
}
