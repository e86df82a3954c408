//! Queries the name servers of a pod's `dnsConfig`. Each query is an ordinary dial, so grants and `agent.allow` apply.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use mesh_api::workload::names::{NameQuery, RecordKind};
use mesh_io::dns;
use mesh_proto::target::Target;
use mesh_user::{DialError, Request};
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::api::WorkloadApi;

/// The wait for one server. A client that waits the usual 5 s still gets the answer of the second one.
const SERVER_TIMEOUT: Duration = Duration::from_secs(3);

/// The time for the orderly end of a stream, so that access logs do not show it as cut.
const CLOSE_GRACE: Duration = Duration::from_millis(500);

/// Returns the answer of the first server that has one, in the form of [`WorkloadApi::resolve`]. Returns `None`
/// if there is no server that this user can dial.
pub(super) async fn resolve(
    api: &WorkloadApi,
    servers: Vec<IpAddr>,
    query: &NameQuery,
) -> Result<Option<Bytes>> {
    let kind = match query.kind {
        RecordKind::Address => TYPE::A,
        RecordKind::Srv => TYPE::SRV,
        RecordKind::Txt => TYPE::TXT,
    };
    let mut result = Ok(None);
    for server in servers {
        let message = question(&query.name, kind)?;
        let response = timeout(SERVER_TIMEOUT, Box::pin(exchange(api, server, &message))).await;
        if let Ok(Err(error)) = &response
            && matches!(error.downcast_ref(), Some(DialError::Refused { .. }))
        {
            continue;
        }
        result = response
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .and_then(|response| answers(&response, kind).map(Some))
            .with_context(|| format!("the name server {server} of the pod's dnsConfig has failed"));
        if result.is_ok() {
            break;
        }
    }
    result
}

fn question(name: &str, kind: TYPE) -> Result<Vec<u8>> {
    // A connection carries one query, so its id does not matter.
    let mut query = Packet::new_query(0);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions.push(Question::new(
        Name::new_unchecked(name),
        kind.into(),
        CLASS::IN.into(),
        false,
    ));
    Ok(query.build_bytes_vec()?)
}

async fn exchange(api: &WorkloadApi, server: IpAddr, message: &[u8]) -> Result<Vec<u8>> {
    let request = Request {
        agent: api.agent.as_str().parse()?,
        target: Target::address(SocketAddr::new(server, dns::PORT))?,
    };
    let mut stream = api.dialer.dial(&request, None).await?;
    dns::write_message(&mut stream, message).await?;
    let response = dns::read_message(&mut stream).await?;
    // The answer is complete, however the stream ends.
    let _ = stream.shutdown().await;
    let _ = timeout(CLOSE_GRACE, stream.read_u8()).await;
    Ok(response)
}

fn answers(response: &[u8], kind: TYPE) -> Result<Bytes> {
    let response = Packet::parse(response)?;
    let code = response.rcode();
    ensure!(
        matches!(code, RCODE::NoError | RCODE::NameError),
        "it returned {code:?}"
    );
    let mut reply = Packet::new_reply(0);
    *reply.rcode_mut() = code;
    reply.answers = response.answers;
    reply
        .answers
        .retain(|record| record.rdata.type_code() == kind);
    Ok(reply.build_bytes_vec_compressed()?.into())
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    pod_dns_response,
    [b"\0\0\x81\x80\0\0\0\x01\0\0\0\0\x02db\0\0\x01\0\x01\0\0\0\x05\0\x04\x0a\0\0\x07"],
    |data: &[u8]| {
        for kind in [TYPE::A, TYPE::SRV, TYPE::TXT] {
            if let Ok(reply) = answers(data, kind)
                && let Ok(reply) = Packet::parse(&reply)
            {
                assert!(reply.answers.iter().all(|it| it.rdata.type_code() == kind));
            }
        }
    }
);
