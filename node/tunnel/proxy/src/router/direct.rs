//! Dials that this proxy makes itself, so that services next to a proxy need no agent.
//!
//! A client requests one by giving the name of the cluster as the agent. After the router has checked the client's
//! permission, it calls [`DirectConnector::connect`] or, for UDP, [`DirectConnector::connect_flow`]. They use
//! [`Targets`], as an agent does, which resolves the target and connects only to allowed addresses. The allow list is
//! `proxy.allow` or, for a dial from another cluster, the `allow` of that cluster's `[[trust]]`.

use std::sync::{Arc, OnceLock};

use mesh_io::net::pipe;
use mesh_link::flow::FlowEnd as _;
use mesh_link::observe::metrics::StreamMeter;
use mesh_link::targets::{TargetError, Targets};
use mesh_proto::allow::AllowList;
use mesh_proto::name::NodeName;
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::flow::DialledFlow;
use super::record::DialRecorder;
use super::signer::SignerDial;
use super::stream::open::StreamPath;
use super::stream::{DirectStream, Stream};
use super::{DialRequest, Refusal, StreamRoute};
use crate::context::environment::Environment;
use crate::context::settings::ProxySettings;

/// Connects to the targets of this proxy. It checks the allow list, and leaves the grants to its caller.
#[derive(Debug)]
pub(super) struct DirectConnector {
    env: Arc<Environment>,
    settings: Arc<ProxySettings>,
    recorder: Arc<DialRecorder>,
    /// Set if the signer runs in this process.
    pub(super) signer: OnceLock<mpsc::Sender<SignerDial>>,
}

impl DirectConnector {
    pub(super) fn new(
        env: Arc<Environment>,
        settings: Arc<ProxySettings>,
        recorder: Arc<DialRecorder>,
    ) -> Self {
        Self {
            env,
            settings,
            recorder,
            signer: OnceLock::new(),
        }
    }

    /// Connects to the signer in this process.
    pub(super) async fn connect_signer(&self, request: &DialRequest) -> Result<Stream, Refusal> {
        let stopped = || Refusal::new(Reason::Draining, "the signer of this proxy has stopped");
        let meter = StreamMeter::open(&self.env.node_metrics);
        let (near, far) = pipe::pair();
        let signer = self.signer.get().ok_or_else(stopped)?;
        let queued = signer.send((request.principal.clone(), far)).await;
        queued.map_err(|_| stopped())?;
        self.recorder
            .track(request, StreamPath::Direct(None), &meter, None, ());
        Ok(Stream::Direct(DirectStream::new(near, meter)))
    }

    /// Connects to the target of `request`, and sends `header` first, which is a PROXY protocol header or empty.
    pub(super) async fn connect(
        &self,
        request: &DialRequest,
        header: &[u8],
    ) -> Result<Stream, Refusal> {
        // Counted from the start of the attempt, so that a drain waits for it.
        let meter = StreamMeter::open(&self.env.node_metrics);
        let until = Instant::now() + request.deadline;
        let connect = async |targets: &Targets<'_>| {
            if request.extensions.is_connect_only {
                targets.probe(&request.target, until).await
            } else {
                targets.connect(&request.target, until).await
            }
        };
        let socket = self.with_targets(request, connect).await?;

        let peer = socket.peer_addr();
        let mut stream = DirectStream::new(socket, meter.clone());
        stream.write_all(header).await.map_err(|error| {
            let message = format!(
                "cannot send the PROXY header to {}: {error}",
                request.target
            );
            Refusal::new(Reason::Lost, message)
        })?;
        self.recorder
            .track(request, StreamPath::Direct(peer), &meter, None, ());
        Ok(Stream::Direct(stream))
    }

    /// Connects a UDP socket to the target of `request`, and sends the `first` packet.
    pub(super) async fn connect_flow(
        &self,
        request: &DialRequest,
        first: Option<&[u8]>,
    ) -> Result<DialledFlow, Refusal> {
        let meter = StreamMeter::open(&self.env.node_metrics);
        let connect = async |targets: &Targets<'_>| targets.connect_flow(&request.target).await;
        let mut end = Box::new(
            self.with_targets(request, connect)
                .await?
                .counted_by(meter.clone()),
        );
        if let Some(first) = first {
            end.send(first);
        }
        self.recorder
            .track(request, StreamPath::Direct(None), &meter, None, ());
        Ok(DialledFlow {
            route: StreamRoute::default(),
            direct: Some(end.addresses()),
            end,
            meter,
        })
    }

    /// Calls `check` with the targets of this proxy that `principal` may reach now. After a reload, open streams and
    /// flows are checked again in this way.
    pub(super) fn check(
        &self,
        principal: &Principal,
        check: impl FnOnce(&Targets<'_>) -> Result<(), String>,
    ) -> Result<(), String> {
        check(&self.direct_rules(principal).targets(&self.env))
    }

    /// Returns `proxy.allow` or, for another cluster, the `allow` of its `[[trust]]`.
    fn direct_rules(&self, principal: &Principal) -> DirectRules {
        let config = self.settings.config();
        let (allow, list, reveals_dns) = match principal {
            Principal::Cluster(cluster) => (
                // If the cluster has lost its trust since the dial was admitted, the list is empty.
                self.settings.trust.allow(cluster).unwrap_or_default(),
                format!("allow of the [[trust]] of {cluster} in its config"),
                false,
            ),
            Principal::User(_)
            | Principal::Agent(_)
            | Principal::Token(_)
            | Principal::Ingress(_) => (
                AllowList::clone(&config.allow),
                "proxy.allow in its config".to_owned(),
                true,
            ),
        };
        DirectRules {
            allow,
            name: self.settings.name.clone(),
            list,
            reveals_dns,
        }
    }

    /// Calls `connect` within the deadline, with the targets that the principal may reach.
    async fn with_targets<T>(
        &self,
        request: &DialRequest,
        connect: impl AsyncFnOnce(&Targets<'_>) -> Result<T, TargetError>,
    ) -> Result<T, Refusal> {
        let rules = self.direct_rules(&request.principal);
        let targets = rules.targets(&self.env);
        let name = &rules.name;
        match tokio::time::timeout(request.deadline, connect(&targets)).await {
            Ok(connected) => connected.map_err(|error| Refusal::new(error.reason, error.diagnosis)),
            Err(_) => {
                let message = format!(
                    "{} did not answer the proxy {name} within {:?}",
                    request.dial_target(),
                    request.deadline
                );
                Err(Refusal::new(Reason::Timeout, message))
            }
        }
    }
}

/// The values that the [`Targets`] of one principal borrow.
struct DirectRules {
    allow: AllowList,
    /// The name of this proxy.
    name: NodeName,
    /// Names the setting that `allow` comes from, for error messages.
    list: String,
    /// Whether refusals may show how names that are not allowed resolve. Another cluster must not be able to query this
    /// host's resolver in that way.
    reveals_dns: bool,
}

impl DirectRules {
    fn targets<'a>(&'a self, env: &'a Environment) -> Targets<'a> {
        Targets {
            network: &env.network,
            attempts: &env.attempts,
            allow: &self.allow,
            // Only agents offer named services and workloads.
            services: &[],
            workloads: &[],
            role: "the proxy",
            name: &self.name,
            list: &self.list,
            // Only for the config of an agent can a refusal suggest a rule for `mesh setup allow`.
            is_own_config: false,
            reveals_dns: self.reveals_dns,
        }
    }
}
