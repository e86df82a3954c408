//! A client with hand-made frames requests paths that it must not get. The stream is not disturbed.

use anyhow::{Context as _, bail, ensure};
use mesh_harness::quic::{self, Raw};
use mesh_harness::{Result, probe};
use mesh_proto::close::ResetCode;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::{
    Answer, Dial, Open, Refused, Resume, ResumeAnswer, ResumeId, ResumeOffer, ResumeRequest,
};
use quinn::{RecvStream, SendStream};

use crate::grants::support::{EchoAgents, grant};

const ECHO: &str = "service:echo";

/// A frame with two bytes of payload.
const DATA: &[u8; 8] = b"\0\0\0\x02\x07\x01hi";

/// The header of an acknowledgement, which a count of eight bytes follows.
const ACK: &[u8; 6] = b"\0\0\0\x08\x07\x02";

type Path = (SendStream, RecvStream);

/// The frame claims to be from alice, also if bob sends it.
fn opening(target: &str, request: ResumeRequest) -> Result<Open> {
    let dial = Dial {
        target: target.parse()?,
        agent: "a1".parse()?,
        principal: "user:alice".parse()?,
        hops_left: 0,
        deadline_ms: 30_000,
        trace: None,
        ext: Vec::new(),
    };
    Ok(Open::resumable(request, dial))
}

async fn accepted(user: &Raw, request: ResumeRequest) -> Result<(ResumeAnswer, Path)> {
    let (answer, send, recv) = quic::ask(&user.connection, &opening(ECHO, request)?).await?;
    let Answer::Opened(opened) = &answer else {
        bail!("{answer:?}")
    };
    let answer = opened.resume_answer(&request).context("a plain stream")?;
    Ok((answer, (send, recv)))
}

async fn refused(user: &Raw, target: &str, resume: Resume) -> Result<Refused> {
    let frame = opening(target, ResumeRequest::Resume(resume))?;
    match quic::ask(&user.connection, &frame).await?.0 {
        Answer::Opened(_) => bail!("{resume:?} was accepted for {target}"),
        Answer::Refused(refused) => Ok(refused),
    }
}

/// Opens a stream. Returns its first request to resume, and its path.
async fn open(user: &Raw) -> Result<(Resume, Path)> {
    let offer = ResumeRequest::Offer(ResumeOffer {
        timeout_ms: 600_000,
        early_bytes: 0,
        id: None,
    });
    let (ResumeAnswer::Ticket(ticket), mut path) = accepted(user, offer).await? else {
        bail!("no ticket")
    };
    // The first acknowledgement confirms the ticket.
    path.0.write_all(&[&ACK[..], &[0; 8]].concat()).await?;
    let resume = Resume {
        instance: ticket.instance,
        id: ticket.id,
        attempt: 1,
        received: 0,
    };
    Ok((resume, path))
}

async fn echoes((send, recv): &mut Path) -> Result {
    send.write_all(DATA).await?;
    let mut frame = [0; 8];
    loop {
        tokio::time::timeout(probe::PATIENCE, recv.read_exact(&mut frame)).await??;
        if !frame.starts_with(ACK) {
            break;
        }
        recv.read_exact(&mut [0; 6]).await?;
    }
    ensure!(&frame == DATA, "{frame:?}");
    Ok(())
}

#[tokio::test]
async fn an_id_works_only_with_its_principal_and_its_target() -> Result {
    let mesh = EchoAgents::start(vec![grant(&["user:*"], &[], &[])?], &["a1"]).await?;
    let (alice, bob) = (mesh.user("alice").await?, mesh.user("bob").await?);
    let (resume, mut path) = open(&alice).await?;
    let id = ResumeId([0; 16]);
    let unknown = refused(&alice, ECHO, Resume { id, ..resume }).await?;
    ensure!(unknown.reason == Reason::BadTarget, "{unknown:?}");

    // The agent allows this address too. No refusal reveals that the id exists.
    let address = mesh.echoes[0].addr.to_string();
    for (user, target) in [(&bob, ECHO), (&alice, address.as_str())] {
        let refusal = refused(user, target, resume).await?;
        ensure!(refusal.reason == unknown.reason, "{refusal:?}");
        ensure!(refusal.message == unknown.message, "{refusal:?}");
    }
    echoes(&mut path).await?;

    // The refused requests have not used up the attempt.
    let (answer, _path) = accepted(&alice, ResumeRequest::Resume(resume)).await?;
    ensure!(answer == ResumeAnswer::Received(2), "{answer:?}");
    ensure!(mesh.echoes[0].accepted() == 1);
    Ok(())
}

#[tokio::test]
async fn only_a_higher_attempt_replaces_a_path() -> Result {
    let mesh = EchoAgents::start(vec![grant(&["user:*"], &[], &[])?], &["a1"]).await?;
    let alice = mesh.user("alice").await?;
    let (resume, _first) = open(&alice).await?;
    let numbered = |attempt| Resume { attempt, ..resume };
    let (_, mut path) = accepted(&alice, ResumeRequest::Resume(numbered(5))).await?;
    for attempt in [0, 4, 5] {
        let refusal = refused(&alice, ECHO, numbered(attempt)).await?;
        ensure!(refusal.reason == Reason::Lost, "{attempt}: {refusal:?}");
    }
    echoes(&mut path).await?;
    accepted(&alice, ResumeRequest::Resume(numbered(6))).await?;
    ensure!(mesh.echoes[0].accepted() == 1);
    Ok(())
}

#[tokio::test]
async fn a_request_with_an_outdated_count_is_not_counted_as_accepted() -> Result {
    let mesh = EchoAgents::start(vec![grant(&["user:*"], &[], &[])?], &["a1"]).await?;
    let alice = mesh.user("alice").await?;
    let (outdated, mut path) = open(&alice).await?;
    echoes(&mut path).await?;
    let acknowledgement = [&ACK[..], &2_u64.to_be_bytes()].concat();
    path.0.write_all(&acknowledgement).await?;
    // This echo follows the acknowledgement, so the agent has dropped the first two bytes.
    echoes(&mut path).await?;

    let requests = |result: &str| {
        let series = format!("mesh_agent_resumptions_total{{result=\"{result}\"}}");
        mesh.agents[0].metrics()?.get(&series)
    };
    let is_counted = |result: &str| requests(result).is_ok_and(|count| count >= 1.0);
    refused(&alice, ECHO, outdated).await?;
    probe::until("the request is counted", || is_counted("lost")).await?;
    ensure!(requests("ok")? == 0.0);
    echoes(&mut path).await?;

    let current = Resume {
        attempt: 2,
        received: 6,
        ..outdated
    };
    let _path = accepted(&alice, ResumeRequest::Resume(current)).await?;
    probe::until("the path is counted", || is_counted("ok")).await
}

#[tokio::test]
async fn a_refusal_ends_only_a_detached_stream_of_its_own_principal() -> Result {
    let mesh = EchoAgents::start(vec![grant(&["user:alice"], &[], &[])?], &["a1"]).await?;
    let (alice, bob) = (mesh.user("alice").await?, mesh.user("bob").await?);
    let (resume, mut path) = open(&alice).await?;
    let numbered = |attempt| ResumeRequest::Resume(Resume { attempt, ..resume });
    let notify = async |user: &Raw, attempt| {
        let Open::Resume(resume, dial) = opening(ECHO, numbered(0))? else {
            bail!("not a request to resume")
        };
        let notice = Open::Resume(resume, dial.with_refused_attempt(attempt));
        let (answer, ..) = quic::ask(&user.connection, &notice).await?;
        ensure!(matches!(answer, Answer::Refused(_)), "{answer:?}");
        // The notice follows its answer. A new dial takes the same way after it.
        open(&alice).await
    };
    let until_detached = |count: f64| {
        let detached = || mesh.agents[0].metrics()?.get("mesh_agent_detached_streams");
        probe::until("the detached streams", move || {
            detached().is_ok_and(|found| found.total_cmp(&count).is_eq())
        })
    };
    let cancelled = ResetCode::Cancelled.code().into();

    // A path that works stays, and a later attempt outdates the refusal.
    let _first = notify(&alice, 1).await?;
    echoes(&mut path).await?;
    let (_, mut second) = accepted(&alice, numbered(2)).await?;
    second.0.reset(cancelled)?;
    until_detached(1.0).await?;

    let refusal = refused(
        &bob,
        ECHO,
        Resume {
            attempt: 9,
            ..resume
        },
    )
    .await?;
    ensure!(refusal.reason == Reason::NotAllowed, "{refusal:?}");
    let _others = [notify(&bob, 9).await?, notify(&alice, 2).await?];
    let (_, mut third) = accepted(&alice, numbered(3)).await?;
    until_detached(0.0).await?;

    third.0.reset(cancelled)?;
    until_detached(1.0).await?;
    let _last = notify(&alice, 4).await?;
    until_detached(0.0).await
}

/// A proxy can send a dial twice, and its second copy can arrive after the stream of the first has ended.
#[tokio::test]
async fn a_chosen_id_carries_bytes_only_once() -> Result {
    let mesh = EchoAgents::start(vec![grant(&["user:*"], &[], &[])?], &["a1"]).await?;
    let alice = mesh.user("alice").await?;
    let offer = async |id| {
        let request = ResumeRequest::Offer(ResumeOffer {
            timeout_ms: 600_000,
            early_bytes: 0,
            id,
        });
        match accepted(&alice, request).await? {
            (ResumeAnswer::Ticket(ticket), path) => Ok((ticket, path)),
            (other, _) => bail!("{other:?}"),
        }
    };
    let (earlier, _path) = offer(None).await?;
    let prefix = earlier.id_prefix.context("no prefix")?;
    let request = |byte, attempt| Resume {
        instance: earlier.instance,
        id: ResumeId([byte; 16]).with_prefix(prefix),
        attempt,
        received: 0,
    };

    // The origin asks before its dial has arrived.
    let withdrawn = request(1, 1);
    ensure!(refused(&alice, ECHO, withdrawn).await?.is_undelivered());
    ensure!(offer(Some(withdrawn.id)).await?.0.id != withdrawn.id);

    let found = request(2, 1);
    let (ticket, _unconfirmed) = offer(Some(found.id)).await?;
    ensure!(ticket.id == found.id);
    let (_, mut path) = accepted(&alice, ResumeRequest::Resume(found)).await?;
    path.0.write_all(&[&ACK[..], &[0; 8]].concat()).await?;
    echoes(&mut path).await?;
    path.0.reset(ResetCode::SocketFailed.code().into())?;
    let _ = tokio::time::timeout(probe::PATIENCE, path.1.read_to_end(1024)).await?;

    // An outdated attempt cannot take the stream over while the agent has not seen the reset yet.
    let ended = async {
        loop {
            let refusal = refused(&alice, ECHO, found).await?;
            if refusal.reason == Reason::BadTarget {
                return anyhow::Ok(refusal);
            }
        }
    };
    let refusal = tokio::time::timeout(probe::PATIENCE, ended).await??;
    ensure!(!refusal.is_undelivered());
    ensure!(offer(Some(found.id)).await?.0.id != found.id);
    Ok(())
}
