//! The DNS server of a session. It answers for services itself, queries the agent for remote names, and passes all
//! other messages unchanged to the host's name servers.

mod pod_servers;

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use mesh_api::workload::WorkloadName;
use mesh_api::workload::names::{NameQuery, RecordKind};
use mesh_io::dns::{self, Transport};
use mesh_proto::target::HostName;
use parking_lot::Mutex;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, OPCODE, Packet, PacketFlag, QTYPE, Question, RCODE, ResourceRecord, TYPE};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{OnceCell, Semaphore, mpsc};
use tokio::time::{Instant, timeout};

use super::names::Names;
use super::rules::NameSource;
use super::{ACCEPT_PAUSE, NAME_SERVER, Side, Sides};
use crate::api::WorkloadApi;

/// How long an answer of the agent is used here, and then by the client.
const TTL_SECONDS: u32 = 5;

/// The most queries over UDP and the most TCP connections in progress. Further ones wait in the kernel.
const CLIENTS_MAX: usize = 1024;

/// The most queries at the agent at one time, so that they leave its API to other sessions.
const AGENT_QUERIES_MAX: usize = 16;

/// The most cached answers. Beyond that, all are forgotten.
const ANSWERS_MAX: usize = 1024;

/// The longest wait for the agent, and for a TCP client.
const PATIENCE: Duration = Duration::from_secs(15);

/// The longest wait for the agent after the host's name servers have failed. Clients usually wait 5 s in all.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(1500);

/// The size of a response that every client accepts over UDP, in bytes.
const UDP_BYTES_MIN: u16 = 512;

/// An answer of the agent, and the time at which it has arrived.
type CachedAnswer = Arc<OnceCell<(Bytes, Instant)>>;

type Records = (RCODE, Vec<RData<'static>>);

pub(super) struct NameServer {
    api: WorkloadApi,
    workload: WorkloadName,
    names: Arc<Mutex<Names>>,
    answers: Mutex<HashMap<NameQuery, CachedAnswer>>,
    agent_queries: Semaphore,
    warnings: mpsc::Sender<String>,
}

impl NameServer {
    pub(super) fn new(
        api: WorkloadApi,
        workload: WorkloadName,
        names: Arc<Mutex<Names>>,
        warnings: mpsc::Sender<String>,
    ) -> Self {
        Self {
            api,
            workload,
            names,
            answers: Mutex::default(),
            agent_queries: Semaphore::new(AGENT_QUERIES_MAX),
            warnings,
        }
    }

    /// Opens the sockets, and returns the future that serves them.
    pub(super) async fn bind(self, sides: &Sides) -> io::Result<impl Future<Output = ()> + use<>> {
        let address = (NAME_SERVER, dns::PORT).into();
        let (socket, listener) = (
            sides.bind_udp(Side::Namespace, address).await?,
            sides.listen(Side::Namespace, address).await?,
        );
        Ok(async move {
            tokio::join!(self.serve_udp(&socket), self.serve_tcp(&listener));
        })
    }

    async fn serve_udp(&self, socket: &UdpSocket) {
        let queries = stream::unfold(vec![0; dns::MESSAGE_BYTES_MAX], |mut buffer| async move {
            let received = socket.recv_from(&mut buffer).await;
            Some((
                received.map(|(length, client)| (buffer[..length].to_vec(), client)),
                buffer,
            ))
        });
        let serving = queries.for_each_concurrent(CLIENTS_MAX, |received| async move {
            if let Ok((query, client)) = received
                && let Some(response) = self.respond(&query, Transport::Udp).await
            {
                // The client repeats its query.
                let _ = socket.send_to(&response, client).await;
            }
        });
        serving.await;
    }

    async fn serve_tcp(&self, listener: &TcpListener) {
        let clients = stream::repeat(()).then(|()| async move {
            let accepted = listener.accept().await;
            if accepted.is_err() {
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
            accepted.ok()
        });
        let serving = clients.for_each_concurrent(CLIENTS_MAX, |accepted| async move {
            if let Some((client, _)) = accepted {
                self.serve_connection(client).await;
            }
        });
        serving.await;
    }

    async fn serve_connection(&self, mut client: TcpStream) -> Option<()> {
        loop {
            let query = timeout(PATIENCE, dns::read_message(&mut client))
                .await
                .ok()?
                .ok()?;
            let response = self.respond(&query, Transport::Tcp).await?;
            timeout(PATIENCE, dns::write_message(&mut client, &response))
                .await
                .ok()?
                .ok()?;
        }
    }

    async fn respond(&self, message: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let query = Packet::parse(message)
            .ok()
            .filter(|query| query.opcode() == OPCODE::StandardQuery);
        let Some((query, [question])) = query.as_ref().map(|query| (query, &query.questions[..]))
        else {
            return dns::exchange(message, transport).await.ok();
        };
        let name = question.qname.to_string().to_ascii_lowercase();
        let (service, source, name) = {
            let names = self.names.lock();
            let (service, name) = (names.service_address(&name), names.long_name(name));
            (service, names.source_of(&name), name)
        };
        let kind = match question.qtype {
            QTYPE::TYPE(TYPE::A) | QTYPE::ANY => Some(RecordKind::Address),
            QTYPE::TYPE(TYPE::SRV) => Some(RecordKind::Srv),
            QTYPE::TYPE(TYPE::TXT) => Some(RecordKind::Txt),
            QTYPE::TYPE(_) | QTYPE::IXFR | QTYPE::AXFR | QTYPE::MAILB | QTYPE::MAILA => None,
        };
        let records = match (service, source, kind) {
            (Some(address), _, Some(RecordKind::Address)) => {
                Ok((RCODE::NoError, vec![RData::A(address.into())]))
            }
            (None, NameSource::Host { is_local }, _) => {
                match dns::exchange(message, transport).await {
                    Ok(response) => {
                        let parsed = is_local.then(|| Packet::parse(&response).ok()).flatten();
                        for address in parsed.iter().flat_map(addresses) {
                            self.names.lock().keep_local(address);
                        }
                        return Some(response);
                    }
                    // After a failure, the client would repeat its query before it tries the search domains.
                    Err(_) if !is_local && self.is_short_name(&name).await => {
                        Ok((RCODE::NameError, Vec::new()))
                    }
                    Err(_) => Ok((RCODE::ServerFailure, Vec::new())),
                }
            }
            (_, NameSource::Agent, Some(kind)) => {
                self.query_agent(NameQuery {
                    name: name.clone(),
                    kind,
                })
                .await
            }
            (_, NameSource::Dial, Some(RecordKind::Address)) => self.publish(&name, &[]),
            // The name has no record of this type.
            _ => Ok((RCODE::NoError, Vec::new())),
        };
        let records = records.unwrap_or_else(|error| {
            let _ = self.warnings.try_send(format!(
                "cannot resolve a name at {}: {error:#}",
                self.api.agent
            ));
            (RCODE::ServerFailure, Vec::new())
        });
        reply(query, question, records, transport)
    }

    /// Returns whether a search domain of the agent completes `name` to one that exists.
    async fn is_short_name(&self, name: &str) -> bool {
        let completions = self.names.lock().completions(name);
        let searching = async {
            for name in completions {
                let kind = RecordKind::Address;
                if let Ok((RCODE::NoError, _)) = self.query_agent(NameQuery { name, kind }).await {
                    return true;
                }
            }
            false
        };
        timeout(SEARCH_TIMEOUT, searching).await.unwrap_or(false)
    }

    async fn query_agent(&self, query: NameQuery) -> Result<Records> {
        if query.name.parse::<HostName>().is_err() {
            return Ok((RCODE::NameError, Vec::new()));
        }
        let cached = self.cached(&query);
        let answering = cached.get_or_try_init(|| async {
            let _permit = self.agent_queries.acquire().await?;
            let servers = self.names.lock().servers.clone();
            let message = match Box::pin(pod_servers::resolve(&self.api, servers, &query)).await? {
                Some(message) => message,
                None => self.api.resolve(&self.workload, &query).await?,
            };
            anyhow::Ok((message, Instant::now()))
        });
        let (message, _) = timeout(PATIENCE, answering).await.context("no answer")??;
        let answer = Packet::parse(message)?;
        if query.kind == RecordKind::Address && answer.rcode() == RCODE::NoError {
            return self.publish(&query.name, &addresses(&answer).collect::<Vec<_>>());
        }
        let code = answer.rcode();
        Ok((
            code,
            answer
                .answers
                .into_iter()
                .map(|record| record.rdata.into_owned())
                .collect(),
        ))
    }

    fn cached(&self, query: &NameQuery) -> CachedAnswer {
        let mut answers = self.answers.lock();
        if answers.len() == ANSWERS_MAX {
            answers.clear();
        }
        let cached = answers.entry(query.clone()).or_default();
        if cached
            .get()
            .is_some_and(|(_, at)| at.elapsed().as_secs() >= TTL_SECONDS.into())
        {
            *cached = CachedAnswer::default();
        }
        cached.clone()
    }

    fn publish(&self, name: &str, real: &[IpAddr]) -> Result<Records> {
        let Ok(name) = name.parse() else {
            return Ok((RCODE::NameError, Vec::new()));
        };
        let addresses = self.names.lock().publish(&name, real);
        let addresses = addresses.context("no address is left; restart the session")?;
        Ok((
            RCODE::NoError,
            addresses
                .into_iter()
                .map(|address| RData::A(address.into()))
                .collect(),
        ))
    }
}

fn addresses(response: &Packet<'_>) -> impl Iterator<Item = IpAddr> {
    response.answers.iter().filter_map(|record| {
        if let RData::A(data) = &record.rdata {
            return Some(Ipv4Addr::from(data.address).into());
        }
        let RData::AAAA(data) = &record.rdata else {
            return None;
        };
        Some(Ipv6Addr::from(data.address).into())
    })
}

/// Builds the response. If it is too large for UDP, it is truncated, so that the client retries over TCP.
fn reply(
    query: &Packet<'_>,
    question: &Question<'_>,
    (code, records): Records,
    transport: Transport,
) -> Option<Vec<u8>> {
    let mut reply = Packet::new_reply(query.id());
    reply.set_flags(PacketFlag::RECURSION_AVAILABLE);
    if query.has_flags(PacketFlag::RECURSION_DESIRED) {
        reply.set_flags(PacketFlag::RECURSION_DESIRED);
    }
    *reply.rcode_mut() = code;
    reply.questions.push(question.clone());
    let record = |data| ResourceRecord::new(question.qname.clone(), CLASS::IN, TTL_SECONDS, data);
    reply.answers.extend(records.into_iter().map(record));
    let message = reply.build_bytes_vec_compressed().ok()?;
    let accepted = query
        .opt()
        .map_or(0, |options| options.udp_packet_size)
        .max(UDP_BYTES_MIN);
    if transport == Transport::Tcp || message.len() <= accepted.into() {
        return Some(message);
    }
    reply.answers.clear();
    reply.set_flags(PacketFlag::TRUNCATION);
    reply.build_bytes_vec().ok()
}
