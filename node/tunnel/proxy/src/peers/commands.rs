//! Carries out the commands of an embedding program at all proxies of the mesh.
//!
//! A command travels as a [read](super::reads), and the peer answers when it has carried it out. QUIC delivers it as long as
//! the connection lasts, even after the sender has stopped waiting. A peer that has missed it therefore gets a new
//! connection later, and then asks its hooks again by itself (`clients/reauthorize.rs`).

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_proto::name::{AgentName, NodeName};
use mesh_proto::refusal::Reason;
use mesh_proto::wire::acme::PeerOpening;
use mesh_proto::wire::read::PeerRead;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::reads::{self, ReadError, ReadLimits, TRANSFER_DEADLINE};
use crate::context::environment::Environment;
use crate::context::lifecycle::{Lifecycle, Phase};
use crate::context::member_state::is_active;
use crate::context::settings::ProxySettings;
use crate::directory::AgentDirectory;
use crate::directory::members::SharedMembership;
use crate::directory::peer_links::{PeerLink, PeerLinks};
use crate::router::InboundStream;

/// How long the program waits for a proxy. One that takes longer still completes the command.
const DEADLINE: Duration = Duration::from_secs(60);

/// How long the program waits for a peer whose connection has fallen silent.
const SILENCE_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Command {
    Disconnect(NodeName),
    Reauthorize,
}

impl Command {
    /// Returns `None` for any other read. Users can cause reads, so one on behalf of a user is never a command.
    pub(super) fn of(read: &PeerRead) -> Option<Self> {
        let command = serde_json::from_str(&read.query).ok();
        command.filter(|_| read.caller.is_empty())
    }
}

/// Sends the commands of this proxy's program, and carries out those of all programs.
#[derive(Debug)]
pub(crate) struct Commands {
    pub(crate) env: Arc<Environment>,
    pub(crate) settings: Arc<ProxySettings>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) directory: Arc<AgentDirectory>,
    pub(crate) membership: Arc<SharedMembership>,
    pub(crate) links: Arc<PeerLinks>,
}

impl Commands {
    /// Carries out `command` here and at all peers.
    ///
    /// # Errors
    /// Lists the proxies that have not confirmed it. Those that gossip has declared down are not among them.
    pub(crate) async fn run_everywhere(&self, command: &Command) -> Result<(), String> {
        let here = async {
            let result = timeout(DEADLINE, self.run_here(command)).await;
            result.unwrap_or_else(|_| Err("its hooks are still running".to_owned()))
        };
        let everywhere = async { tokio::join!(biased; here, self.run_at_peers(command)) };
        let Some((here, mut failures)) = self.lifecycle.cut.run_until_cancelled(everywhere).await
        else {
            return Err("the proxy has stopped".to_owned());
        };
        failures.extend(
            here.err()
                .map(|why| format!("{}: {why}", self.settings.name)),
        );
        match failures.is_empty() {
            true => Ok(()),
            false => Err(format!(
                "not all proxies have confirmed the change, and will apply it later ({})",
                failures.join("; ")
            )),
        }
    }

    async fn run_at_peers(&self, command: &Command) -> Vec<String> {
        // A proxy that has just started does not know its peers yet.
        let joined = self.lifecycle.wait_for(|phase| phase != Phase::Joining);
        if timeout(DEADLINE, joined).await.is_err() {
            return vec!["this proxy has not joined its peers yet".to_owned()];
        }
        let links = self.links.all();
        let mut failures = Vec::new();
        for member in self.membership.members() {
            let name = &member.profile.name;
            if is_active(member.state) && links.iter().all(|link| link.name != *name) {
                failures.push(format!("{name}: it is not connected to this proxy"));
            }
        }
        let results = join_all(links.iter().map(|link| self.send(link, command))).await;
        for (link, result) in links.iter().zip(results) {
            failures.extend(result.err().map(|error| format!("{}: {error}", link.name)));
        }
        failures
    }

    async fn send(&self, link: &PeerLink, command: &Command) -> Result<(), ReadError> {
        let read = PeerRead {
            caller: String::new(),
            is_own_view: false,
            query: serde_json::to_string(command).map_err(|_| ReadError::Invalid)?,
            ext: Vec::new(),
        };
        let opening = self.env.hooks.encode(&PeerOpening::Read(read));
        let opening = opening.map_err(|_| ReadError::TooLarge)?;
        let limits = ReadLimits {
            silence_max: DEADLINE,
            bytes_max: 0,
        };
        let no_budget = Semaphore::new(0);
        let stays_silent = async {
            loop {
                link.connection.until_silence_is(true).await;
                let answers = link.connection.until_silence_is(false);
                if timeout(SILENCE_MAX, answers).await.is_err() {
                    break;
                }
            }
        };
        tokio::select! {
            biased;
            answer = reads::read(link, &opening, &no_budget, limits) => answer.map(drop),
            () = stays_silent => Err(ReadError::Silent),
        }
    }

    /// Serves the command of a peer.
    pub(super) async fn serve(&self, inbound: InboundStream<'_>, command: &Command) {
        match self.run_here(command).await {
            Ok(()) => reads::send_answer(inbound, &[], TRANSFER_DEADLINE).await,
            Err(why) => inbound.refuse(Reason::Overloaded, &why).await,
        }
    }

    async fn run_here(&self, command: &Command) -> Result<(), String> {
        match command {
            Command::Disconnect(agent) => {
                // An agent whose admission is running is not in the list yet, and must ask again itself.
                self.env.admission_changes.notify();
                for connection in self.directory.connections.of(&AgentName::from(agent)) {
                    connection.kick("the application has disconnected this agent");
                }
                Ok(())
            }
            Command::Reauthorize => self.env.rounds.request().await,
        }
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    peer_command,
    [r#"{"disconnect":"a1"}"#, r#""reauthorize""#],
    |text: &str| {
        let read = |caller: &str| PeerRead {
            caller: caller.to_owned(),
            is_own_view: false,
            query: text.to_owned(),
            ext: Vec::new(),
        };
        assert!(Command::of(&read("user:bob")).is_none());
        if let Some(command) = Command::of(&read("")) {
            let written = serde_json::to_string(&command).unwrap_or_default();
            assert!(serde_json::from_str::<Command>(&written).is_ok());
        }
    }
);
