//! The reports about the whole mesh. Each file has the part of one proxy, and how the queried proxy combines the parts.

mod access_list;
mod agent_problems;
mod agents;
mod discovery;
mod lost_agents;
mod offline;
mod overview;
mod sites;
mod status;
mod traffic;

use std::fmt;
use std::time::Duration;

use mesh_api::admin_api::{
    AccessListQuery, AgentsQuery, Coverage, ExplainRequest, SitesQuery, StreamsQuery, TrafficQuery,
};
use mesh_io::net::BoxFuture;
use mesh_proto::actor::Actor;
use mesh_proto::grant::Permission;
use mesh_proto::name::NodeName;
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::read::PeerRead;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use self::discovery::DiscoveryError;
pub use self::overview::{MeshOverview, PeerOverviews};
use super::{ProxyReporter, View};
use crate::clients::administer::Caller;
use crate::context::metrics::traffic::StreamSelection;
use crate::peers::reads::{ReadError, ReportSource, TRANSFER_DEADLINE};

/// Everything that a peer can read. None of it changes the proxy, dials, or queries another proxy.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Query {
    Status,
    Agents(AgentsQuery),
    Streams(StreamsQuery),
    Traffic(TrafficQuery),
    Sites(SitesQuery),
    Explain(ExplainRequest),
    /// `known` is the digest of the rows that the sender has.
    AccessList {
        query: AccessListQuery,
        known: u64,
    },
    Overview,
    User(NodeName),
    /// Whether the proxy has saved this entry.
    Denial(String),
    DenyMatches(String),
    /// The records after this name.
    Offline(Option<NodeName>),
    /// The records of these agents.
    Disconnects(Vec<NodeName>),
    /// The changes of the known services after this version.
    Services(u64),
}

impl Query {
    fn to_read(&self, reader: Reader<'_>) -> PeerRead {
        PeerRead {
            caller: match reader.caller {
                Caller::Operator(_) => String::new(),
                Caller::Remote(user) => user.to_list(),
            },
            is_own_view: matches!(reader.view, View::Own(_)),
            // Cannot fail, because a query has only texts and integers.
            query: serde_json::to_string(self).unwrap_or_default(),
            ext: Vec::new(),
        }
    }

    fn deadline(&self) -> Duration {
        match matches!(self, Self::Overview) {
            true => overview::DEADLINE,
            false => TRANSFER_DEADLINE,
        }
    }
}

/// Why this proxy does not answer the read of a peer.
#[derive(Debug, thiserror::Error)]
pub(super) enum AnswerError {
    /// The query is one of a later version.
    #[error("{0}")]
    Unknown(serde_json::Error),
    #[error("{0}")]
    NotAllowed(String),
    /// A parameter is invalid.
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Encoding(serde_json::Error),
}

impl AnswerError {
    pub(super) fn invalid(why: impl fmt::Display) -> Self {
        Self::Invalid(why.to_string())
    }

    fn lacks_read(user: &Actor) -> Self {
        Self::NotAllowed(format!("{user} lacks the right `read` there"))
    }

    const fn reason(&self) -> Reason {
        match self {
            Self::Unknown(_) => Reason::Unsupported,
            Self::NotAllowed(_) => Reason::NotAllowed,
            Self::Invalid(_) => Reason::BadTarget,
            Self::Encoding(_) => Reason::Internal,
        }
    }
}

/// The client of a report about the whole mesh.
#[derive(Debug, Clone, Copy)]
pub struct Reader<'a> {
    /// Each peer checks its rights.
    pub caller: &'a Caller,
    /// What it may see at the queried proxy. No peer shows more.
    pub view: &'a View,
}

impl ProxyReporter {
    /// Passes the name and the answer of each peer to `merge`.
    pub(super) async fn gather<T: DeserializeOwned>(
        &self,
        reader: Reader<'_>,
        query: Query,
        mut merge: impl FnMut(&str, T) + Send,
    ) -> Coverage {
        let read = query.to_read(reader);
        let mut parse = |peer: &str, body: &[u8]| -> Result<(), ReadError> {
            let part = serde_json::from_slice(body).map_err(|_| ReadError::Invalid)?;
            merge(peer, part);
            Ok(())
        };
        let round = self.peer_reader.round(read, query.deadline(), &mut parse);
        round.await
    }

    /// Returns the user of a read, unless it comes from an admin listener, and the view that this proxy permits.
    fn authorize(&self, read: &PeerRead) -> Result<(Option<Actor>, View), AnswerError> {
        if read.caller.is_empty() {
            return Ok((None, View::Everything));
        }
        let user = Actor::from_list(&read.caller).map_err(AnswerError::invalid)?;
        if !matches!(user.principal, Principal::User(_)) {
            return Err(AnswerError::NotAllowed(format!("{user} is not a user")));
        }
        self.settings
            .check_principal(&user.principal)
            .map_err(AnswerError::NotAllowed)?;
        let view = if read.is_own_view {
            View::Own(user.clone())
        } else if self.may(&user, Permission::Read) {
            View::Everything
        } else {
            // A caller that expects everything gets no smaller view, which would look complete.
            return Err(AnswerError::lacks_read(&user));
        };
        Ok((Some(user), view))
    }

    /// The table of routes decides who gets a view of their own. A query that applies no view refuses such a user.
    async fn answer(&self, read: &PeerRead) -> Result<Vec<u8>, AnswerError> {
        let query = serde_json::from_str(&read.query).map_err(AnswerError::Unknown)?;
        let (user, view) = self.authorize(read)?;
        let json = match (query, &view) {
            (Query::Agents(query), view) => {
                let part = self.agents_part(view, &query).await;
                serde_json::to_vec(&part.map_err(AnswerError::invalid)?)
            }
            (Query::Streams(query), view) => {
                let part = self.select_streams(view, &query, StreamSelection::Arrived);
                serde_json::to_vec(&part.map_err(AnswerError::invalid)?)
            }
            (Query::Explain(request), view) => {
                serde_json::to_vec(&self.explain_part(user.as_ref(), view, &request).await?)
            }
            (_, View::Own(user)) => return Err(AnswerError::lacks_read(user)),
            (Query::Status, _) => serde_json::to_vec(&self.status_part(&self.status())),
            (Query::Traffic(query), _) => serde_json::to_vec(&self.traffic_part(&query)),
            (Query::Sites(query), _) => serde_json::to_vec(&self.site_list(&query).await),
            (Query::AccessList { query, known }, _) => {
                let part = self.access_part_for_peer(&query, known).await;
                serde_json::to_vec(&part.map_err(AnswerError::Invalid)?)
            }
            (Query::Denial(entry), _) => serde_json::to_vec(&self.has_saved_denial(&entry)),
            (Query::DenyMatches(entry), _) => {
                let found = self.deny_matches(&entry).await;
                serde_json::to_vec(&found.map_err(AnswerError::invalid)?)
            }
            (Query::User(name), _) => serde_json::to_vec(&self.connected_user(&name)),
            (Query::Offline(after), _) => serde_json::to_vec(&self.offline_part(after.as_ref())),
            (Query::Disconnects(agents), _) => serde_json::to_vec(&self.disconnects_part(agents)),
            (Query::Services(version), _) => {
                serde_json::to_vec(&self.directory.services.changes_after(version))
            }
            (Query::Overview, _) => serde_json::to_vec(&self.overview_part()),
        };
        json.map_err(AnswerError::Encoding)
    }
}

impl ReportSource for ProxyReporter {
    fn report<'a>(
        &'a self,
        read: &'a PeerRead,
    ) -> BoxFuture<'a, Result<Vec<u8>, (Reason, String)>> {
        Box::pin(async move {
            let answer = self.answer(read).await;
            answer.map_err(|error| (error.reason(), error.to_string()))
        })
    }
}

/// Adds a proxy to a sorted list of names.
pub(super) fn add_name(proxies: &mut Vec<String>, proxy: &str) {
    if let Err(index) = proxies.binary_search_by(|it| it.as_str().cmp(proxy)) {
        proxies.insert(index, proxy.to_owned());
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    peer_query,
    [
        r#""status""#,
        r#"{"agents":{"name":"a*","limit":5}}"#,
        r#"{"access_list":{"query":{"who":"anyone"},"known":1}}"#,
        r#"{"user":"bob"}"#,
        r#"{"denial":"serial 8f"}"#,
        r#"{"deny_matches":"agent:a1"}"#,
        r#"{"offline":"a1"}"#,
        r#"{"services":7}"#,
        r#"{"disconnects":["a1"]}"#
    ],
    |text: &str| {
        if let Ok(query) = serde_json::from_str::<Query>(text) {
            let written = serde_json::to_string(&query).unwrap_or_default();
            assert!(serde_json::from_str::<Query>(&written).is_ok());
        }
    }
);
