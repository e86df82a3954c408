//! Exchanges hellos with an authenticated agent, and registers its connection. [`AgentServer::serve`] calls this first,
//! within `quic.handshake_timeout`.
//!
//! 1. The agent opens the control stream, and sends `Open::Control` and its hello. A client that only checks the
//!    connection or measures its round trip gets an answer, and is not registered.
//! 2. Unless an embedding program refuses the agent, the proxy adds the connection to its directory, so that its own dials find the agent.
//! 3. The proxy announces a [route](mesh_proto::routes) to its peers, and waits briefly for their confirmations.
//! 4. The proxy answers with `Opened`, its own hello, and the list of all proxies.
//!
//! A *share* is the temporary agent that `mesh share` runs. Its name must be unique in the cluster.

use certs::Identity;
use mesh_config::DuplicateNames;
use mesh_link::connect::FrameStream;
use mesh_link::hooks::{DECISION_TIMEOUT, HookError};
use mesh_link::quic::frames::FrameReader;
use mesh_link::quic::{Connection, SendStream, transport};
use mesh_link::trust::Side;
use mesh_proto::denials::Scope;
use mesh_proto::name::AgentName;
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::{
    AgentFrame, AgentHello, Answer, Open, Opened, ProxyFrame, ProxyHello, Refused,
};

use super::error::HelloError;
use super::{AgentServer, ControlStream};
use crate::clients::{agent_dials, check, trusted};
use crate::directory::agent_connection::{NewAgentConnection, Registration};

impl AgentServer {
    /// Exchanges hellos. The agent is registered before it receives the answer, so that dials work as soon as it knows
    /// that it is connected.
    pub(super) async fn greet(
        &self,
        quic: &Connection,
        agent: &AgentName,
        identity: Identity,
    ) -> Result<(ControlStream, Registration), HelloError> {
        let (mut send, mut recv) = quic.accept_bi().await?;
        let mut reader = FrameReader::default();
        let Open::Control(open) = reader.next(&mut recv).await? else {
            return Err(HelloError::NotControl);
        };

        if open.is_for_denials() {
            // A denial closes only registered connections, so this one gets no more than a denied node does.
            let mut stream = FrameStream { send, recv, reader };
            Box::pin(self.settings.denials.serve(&mut stream, Scope::Signed)).await;
            return Err(HelloError::Probe);
        }
        if open.is_probe() {
            let opened =
                Opened::default().with_round_trips(&self.router.finder.links.round_trips());
            let answer = self.env.hooks.encode(&Answer::Opened(opened))?;
            send.write_all(&answer).await?;
            return Err(HelloError::Probe);
        }

        let mut admitted_at = None;
        self.admit(agent, quic, &mut admitted_at).await?;
        if open.is_check_only() {
            let processes = self.directory.instances(agent).len();
            send.write_all(&check::answer(&self.env, processes)?)
                .await?;
            return Err(HelloError::CheckOnly);
        }

        let AgentFrame::Hello(hello) = reader.next(&mut recv).await? else {
            return Err(HelloError::NotHello);
        };
        // The agent decides when its hello arrives, and must not get dials on an outdated answer.
        self.admit(agent, quic, &mut admitted_at).await?;
        let connections = &self.directory.connections;
        // If the certificate of this connection is denied, the earlier connections of the same process end too.
        trusted::record_agent_successor(&self.settings, connections, agent, hello.instance, quic);
        self.check_unique(agent, &hello, &mut send).await?;

        let share = (hello.is_share() && !agent.is_cluster()).then(|| agent.clone());
        let AgentHello {
            instance,
            version,
            services,
            ..
        } = hello.clone();
        let registration = connections.register(NewAgentConnection {
            agent: agent.clone(),
            proxy: agent.is_cluster().then(|| identity.name.clone()),
            instance,
            version,
            host: hello.host(),
            is_share: share.is_some(),
            keeps_denials: hello.keeps_denials(),
            streams_max: hello.streams_max(),
            services,
            failing: hello.failing(),
            quic: quic.clone(),
        });

        // Trust, the deny list and the program's decision may have changed meanwhile. They are checked after the registration, so
        // that no change is missed: a later one finds this connection among the registered ones.
        if let Some(cluster) = agent.cluster()
            && let Err(why) = self.settings.trust.verify(&cluster, quic, Side::Client)
        {
            return Err(HelloError::Untrusted(why));
        }
        self.settings
            .check_connection(quic)
            .map_err(HelloError::Denied)?;
        self.admit(agent, quic, &mut admitted_at).await?;

        // Dials go to the newest connection first, so this one changes their result.
        self.directory.changes.notify(agent);
        // If a share has a second connection, the older one may be that of a killed process.
        let is_restart = share.is_some() && connections.of(agent).len() > 1;
        // Peers must give up their idle streams on an old connection, and must learn of failing services. The routes
        // show neither. Notify them before adding the route, which uses another stream and can still arrive first.
        if is_restart
            || connections
                .of(agent)
                .iter()
                .any(|connection| connection.quic.is_silent() || !connection.failing().is_empty())
        {
            self.directory.changes.notify_reconfigured(agent);
        }

        let route = self
            .directory
            .routes_of(agent)
            .add_route(registration.connection.agent.clone(), instance);
        route.confirmed().await;
        if share.is_some() {
            // Another share may have passed the first check at the same time, on another thread or at a peer.
            self.check_unique(agent, &hello, &mut send).await?;
        }

        let config = self.settings.config();
        let sent_members = self.membership.view();
        let mut answer = self.env.hooks.encode(&Answer::Opened(Opened::default()))?;
        answer.extend(self.env.hooks.encode(&ProxyFrame::Hello(ProxyHello {
            name: config.common.name.clone(),
            cluster: config.common.cluster.clone(),
            epoch: self.membership.start().epoch,
            group: config.group.clone(),
            generation: config.generation,
            agent_connection_count: config.agent_connection_count,
            version: env!("CARGO_PKG_VERSION").into(),
            ext: Vec::new(),
        }))?);
        let sent_certificate = self.settings.fingerprint();
        let site_certificates = self.certificates.changes();
        let members = self.members(quic, sent_members.clone(), share.as_ref(), sent_certificate);
        let members = self.with_round_trips(members, &sent_members);
        let sent_denials = self.denial_status(agent);
        let members = members.with_denial_status(sent_denials);
        let sent_wait = members.certificate_wait();
        answer.extend(self.env.hooks.encode(&ProxyFrame::Members(members))?);
        send.write_all(&answer).await?;

        // The agent is accepted, so the strict limits of a new connection are lifted: those on unknown frames, on
        // streams and on the receive window.
        reader.skip_without_limit();
        let streams =
            agent_dials::agent_streams(&self.settings.policy(), &config.common.quic, agent);
        transport::admit(quic, &config.common.quic, streams);

        let control = ControlStream {
            send,
            recv,
            reader,
            sent_members,
            sent_certificate,
            sent_denials,
            route: Some(route),
            awaits_release: false,
            share,
            sent_wait,
            cloned: None,
            site_certificates,
        };
        Ok((control, registration))
    }

    /// Lets the embedding program decide about an agent of this cluster. Only `[[trust]]` decides about other clusters.
    ///
    /// `admitted_at` is the version of `admission_changes` at the last question. While that is current, it does not ask.
    async fn admit(
        &self,
        agent: &AgentName,
        quic: &Connection,
        admitted_at: &mut Option<u64>,
    ) -> Result<(), HelloError> {
        let version = self.env.admission_changes.version();
        if admitted_at.replace(version) == Some(version) {
            return Ok(());
        }
        let Some(agent) = agent.node() else {
            return Ok(());
        };
        // The agent should receive the refusal before its own attempt times out.
        let timeout = DECISION_TIMEOUT.min(self.settings.handshake_timeout() / 2);
        match self.env.hooks.check_admission(&agent, quic, timeout).await {
            Ok(()) => Ok(()),
            Err(HookError::Denied(why)) => {
                let principal = Principal::Agent(agent);
                self.router.refusals.record_connection(&principal, &why);
                Err(HelloError::Denied(why))
            }
            Err(HookError::Unavailable(_)) => Err(HelloError::Undecided),
        }
    }

    /// Refuses the agent if another process is connected under its name, here or at a peer. This applies only to
    /// shares, and to all agents if `proxy.duplicate_names` is `refuse`.
    async fn check_unique(
        &self,
        agent: &AgentName,
        hello: &AgentHello,
        send: &mut SendStream,
    ) -> Result<(), HelloError> {
        let (error, why) = if hello.is_share() {
            (
                HelloError::DuplicateShare,
                "another process is connected under this name; issue the share its own certificate",
            )
        } else if self.settings.config().duplicate_names == DuplicateNames::Refuse {
            (
                HelloError::Duplicate,
                "another process is connected under this name, and proxy.duplicate_names is \"refuse\"; stop it, or issue this one its own certificate",
            )
        } else {
            return Ok(());
        };

        let instances = self.directory.instances(agent);
        // The proxies of another cluster share one name here.
        if agent.is_cluster() || instances.iter().all(|other| *other == hello.instance) {
            return Ok(());
        }
        let refused = Answer::Refused(Refused::new(Reason::NotAllowed, why));
        send.write_all(&self.env.hooks.encode(&refused)?).await?;
        Err(error)
    }
}
