//! `/api/v1/streams`: the open streams of dials and their traffic.

use std::cmp::Reverse;

use mesh_api::admin_api::{StreamOrder, StreamReport, Streams, StreamsQuery};
use mesh_proto::grant::{AgentPattern, PrincipalPattern};
use mesh_proto::wire::ResumeAnswer;

use super::{InvalidQuery, ProxyReporter, View, parse};
use crate::context::metrics::traffic::StreamSelection;
use crate::router::stream::open::{OpenStream, StreamPath};

/// The default number of streams in one answer.
const STREAMS_DEFAULT: usize = 100;

/// The maximum number of streams in one answer.
const STREAMS_MAX: usize = 10_000;

impl ProxyReporter {
    /// The open streams that match the request, in the requested order.
    pub fn streams(&self, view: &View, query: &StreamsQuery) -> Result<Streams, InvalidQuery> {
        self.select_streams(view, query, StreamSelection::All)
    }

    pub(super) fn select_streams(
        &self,
        view: &View,
        query: &StreamsQuery,
        selection: StreamSelection,
    ) -> Result<Streams, InvalidQuery> {
        let own = &self.settings.cluster;
        let agent: Option<AgentPattern> =
            parse(query.agent.as_ref()).map_err(InvalidQuery::Agent)?;
        let who: Option<PrincipalPattern> =
            parse(query.principal.as_ref()).map_err(InvalidQuery::Principal)?;
        let matches = |stream: &OpenStream| {
            let request = &stream.request;
            agent
                .as_ref()
                .is_none_or(|pattern| pattern.matches(&request.agent, own))
                && who
                    .as_ref()
                    .is_none_or(|pattern| pattern.includes(&request.principal, &request.attributes))
                && query
                    .target
                    .as_ref()
                    .is_none_or(|text| request.dial_target().to_string().contains(text))
        };
        let limit = limit(query);
        let order = query.sort.unwrap_or_default();
        let mut found = Vec::new();
        let (mut open, mut fitting) = (0, 0);
        for mut page in self.router.recorder.streams.pages() {
            page.retain(|(_, stream)| view.has_streams_of(&stream.request.principal));
            page.retain(|(_, stream)| selection == StreamSelection::All || !stream.is_from_peer());
            open += page.len();
            for (id, stream) in page {
                if !matches(&stream) {
                    continue;
                }
                // The stream may have ended meanwhile.
                let Some(totals) = stream.totals() else {
                    continue;
                };
                fitting += 1;
                let key = match order {
                    StreamOrder::Bytes => {
                        Reverse(totals.sent_bytes.saturating_add(totals.received_bytes))
                    }
                    StreamOrder::Oldest => Reverse(u64::MAX - id),
                    StreamOrder::Newest => Reverse(id),
                };
                found.push((key, id, stream));
            }
            // Limits the memory, however many streams are open.
            if found.len() > limit + STREAMS_MAX {
                found.sort_by_key(|(key, id, _)| (*key, *id));
                found.truncate(limit);
            }
        }
        found.sort_by_key(|(key, id, _)| (*key, *id));
        found.truncate(limit);
        Ok(Streams {
            open,
            fitting,
            streams: found
                .iter()
                .map(|(_, id, stream)| self.stream_report(*id, stream))
                .collect(),
        })
    }

    fn stream_report(&self, id: u64, stream: &OpenStream) -> StreamReport {
        let request = &stream.request;
        let totals = stream.totals().unwrap_or_default();
        let (path, connection, peer) = match &stream.path {
            StreamPath::Agent(connection) => ("local", Some(*connection), None),
            StreamPath::Peer(peer) => ("peer", None, Some(peer.to_string())),
            StreamPath::Direct(_) => ("local", None, None),
        };
        let [sent_bytes_per_second, received_bytes_per_second] =
            self.router.recorder.streams.rates(stream);
        StreamReport {
            id,
            principal: request.principal.to_string(),
            claimed: request.claimed.as_ref().map(ToString::to_string),
            agent: request.agent.to_string(),
            target: request.dial_target().to_string(),
            path: path.into(),
            session: connection,
            peer,
            trace: request.trace.id().to_string(),
            age_seconds: stream.since.elapsed().as_secs_f64(),
            sent_bytes: totals.sent_bytes,
            received_bytes: totals.received_bytes,
            resumption: resumption(stream).into(),
            client: request.client_address().map(|address| address.to_string()),
            site: stream.site().as_deref().map(str::to_owned),
            sent_bytes_per_second,
            received_bytes_per_second,
            proxy: None,
        }
    }
}

pub(super) fn limit(query: &StreamsQuery) -> usize {
    query.limit.unwrap_or(STREAMS_DEFAULT).clamp(1, STREAMS_MAX)
}

fn resumption(stream: &OpenStream) -> &'static str {
    let resumption = stream.request.resumption.as_ref();
    match resumption.and_then(|resumption| resumption.answer()) {
        None => "plain",
        Some(ResumeAnswer::Ticket(_)) => "resumable",
        Some(ResumeAnswer::Received(_)) => "resumed",
    }
}
