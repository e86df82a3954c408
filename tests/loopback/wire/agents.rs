//! Agents and users with valid certificates that break the protocol.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use certs::Kind;
use mesh_harness::fleet::{Bystander, Node, proxy_config};
use mesh_harness::pki::Pki;
use mesh_harness::{Result, logs, probe, quic};
use mesh_proto::close::{CloseCode, ResetCode};
use mesh_proto::refusal::Reason;
use mesh_proto::wire::{
    ALPN_AGENT, ALPN_USER, AgentFrame, Answer, Leaving, Open, OpenRoutes, ProxyFrame,
    SKIPPED_FRAMES_MAX, Services,
};
use quinn::{Connection, ReadExactError, RecvStream, SendStream};

use crate::wire::support::{
    after_optional, closed, control, counter, dial, encoded, frame, hello, malformed, session,
    wait_for_increment,
};

const PROTOCOL: &str = "mesh_proxy_handshakes_refused_total{reason=\"protocol\"}";
/// The maximum number of open streams of an agent.
const STREAMS_MAX: usize = 16;

const BROKEN: &str = "mesh_proxy_agent_disconnects_total{reason=\"protocol_error\"}";

/// Agents whose connections start with anything other than a hello.
pub(crate) async fn first_streams(bystander: &Bystander) -> Result {
    let logs = logs::capture();
    let opening = encoded(&control())?;
    let leaving = AgentFrame::Leaving(Leaving {
        deadline_ms: 0,
        ext: Vec::new(),
    });
    let behind_opening = |bytes: &[u8]| [&opening[..], bytes].concat();

    let mut cases = malformed(0x0001, &opening);
    cases.push((
        "half a header",
        opening[..3].to_vec(),
        "ended within a frame",
    ));
    cases.push((
        "half a body",
        frame(0x0002, false, &[0; 40])[..20].to_vec(),
        "ended within a frame",
    ));
    cases.push(("nothing", Vec::new(), "ended"));
    cases.push((
        "a dial",
        encoded(&dial("a1", &bystander.echo.rule())?)?,
        "not a control stream",
    ));
    cases.push(("no hello", opening.clone(), "ended"));
    cases.push((
        "another frame than a hello",
        behind_opening(&encoded(&leaving)?),
        "not a hello",
    ));
    cases.push(("two openings", behind_opening(&opening), "not known here"));
    for (what, bytes, why) in malformed(0x0201, &encoded(&hello())?) {
        cases.push((what, behind_opening(&bytes), why));
    }

    for (index, (what, bytes, why)) in cases.into_iter().enumerate() {
        let name = format!("first-{index}");
        let credentials = bystander.pair.pki.issue(Kind::Agent, &name)?;
        let before = counter(bystander, PROTOCOL)?;
        let raw = quic::connect(bystander.quic_addr()?, &credentials, ALPN_AGENT).await?;
        let (mut send, _recv) = raw.connection.open_bi().await?;
        // The proxy may close the connection before it has read everything.
        let _ = send.write_all(&bytes).await;
        let _ = send.finish();
        let (code, text) = closed(&raw.connection).await.context(what)?;
        ensure!(
            code == u64::from(CloseCode::ProtocolError.code()) && text.contains(why),
            "{what}: {code} {text}"
        );
        wait_for_increment(bystander, PROTOCOL, before)
            .await
            .context(what)?;
        let agent = format!("\"agent\":\"{name}\"");
        let lines = || logs.lines_with(&[&agent]);
        probe::until("a log line", || !lines().is_empty()).await?;
        let lines = lines();
        let [line] = &lines[..] else {
            bail!("{what}: {lines:?}")
        };
        ensure!(
            line["level"] == "WARN" && line.to_string().contains(why),
            "{what}: {line}"
        );
        bystander.check().await.context(what)?;
    }
    ensure!(bystander.pair.proxy.as_proxy()?.agent_connections().len() == 1);

    // The maximum number of unknown frames that a reader skips, before each expected frame.
    let first = [
        after_optional(SKIPPED_FRAMES_MAX, &opening),
        after_optional(SKIPPED_FRAMES_MAX, &encoded(&hello())?),
    ];
    let credentials = bystander.pair.pki.issue(Kind::Agent, "patient")?;
    let session = session(bystander, &credentials, &first.concat()).await?;
    bystander.pair.proxy.agent_connections(2).await?;
    session
        .raw
        .connection
        .close(CloseCode::Left.code().into(), b"");
    bystander.pair.proxy.agent_connections(1).await
}

/// Sessions that break the protocol on their control stream.
pub(crate) async fn control_streams(bystander: &Bystander) -> Result {
    let logs = logs::capture();
    let proxy = &bystander.pair.proxy;
    let first = [encoded(&control())?, encoded(&hello())?].concat();
    let services = encoded(&AgentFrame::Services(Services {
        services: Vec::new(),
        ext: Vec::new(),
    }))?;

    let mut cases = malformed(0x0202, &services);
    // The control stream has no such limit, because a long session may receive many frames of later versions.
    cases.retain(|(what, ..)| *what != "too many unknown frames");
    cases.push(("a second hello", encoded(&hello())?, "sent a second hello"));
    cases.push(("a second opening", encoded(&control())?, "not known here"));
    cases.push((
        "half a frame",
        services[..4].to_vec(),
        "ended within a frame",
    ));
    cases.push(("the end", Vec::new(), "the stream ended"));
    for (index, (what, bytes, why)) in cases.into_iter().enumerate() {
        let name = format!("control-{index}");
        let credentials = bystander.pair.pki.issue(Kind::Agent, &name)?;
        let before = counter(bystander, BROKEN)?;
        let mut session = session(bystander, &credentials, &first)
            .await
            .context(what)?;
        let _ = session.send.write_all(&bytes).await;
        let _ = session.send.finish();
        let (code, text) = closed(&session.raw.connection).await.context(what)?;
        ensure!(
            code == u64::from(CloseCode::ProtocolError.code()),
            "{what}: {code} {text}"
        );
        wait_for_increment(bystander, BROKEN, before)
            .await
            .context(what)?;
        let agent = format!("\"agent\":\"{name}\"");
        for part in [why, "agent lost"] {
            let lines = || logs.lines_with(&[&agent, "\"WARN\"", part]);
            probe::until(&format!("{what}: a log line of `{part}`"), || {
                !lines().is_empty()
            })
            .await?;
            ensure!(lines().len() == 1, "{what}: {:?}", lines());
        }
        bystander.check().await.context(what)?;
    }
    proxy.agent_connections(1).await?;

    let credentials = bystander.pair.pki.issue(Kind::Agent, "talkative")?;
    let mut session = session(bystander, &credentials, &first).await?;
    session
        .send
        .write_all(&after_optional(20 * SKIPPED_FRAMES_MAX, &services))
        .await?;
    let leaving = AgentFrame::Leaving(Leaving {
        deadline_ms: 0,
        ext: Vec::new(),
    });
    quic::write(&mut session.send, &leaving).await?;
    released(&mut session.recv).await?;
    session
        .raw
        .connection
        .close(CloseCode::Left.code().into(), b"");
    proxy.agent_connections(1).await
}

/// Sessions that open further streams: an agent may only dial, and only with a grant. The session continues after a
/// refusal.
pub(crate) async fn further_streams(bystander: &Bystander) -> Result {
    let proxy = &bystander.pair.proxy;
    let first = [encoded(&control())?, encoded(&hello())?].concat();
    let credentials = bystander.pair.pki.issue(Kind::Agent, "forward")?;
    let mut session = session(bystander, &credentials, &first).await?;
    let connection = session.raw.connection.clone();
    let dial = encoded(&dial("a1", &bystander.echo.rule())?)?;
    for (what, bytes, expected) in [
        ("a dial", &dial[..], Reason::NotAllowed),
        (
            "a second control stream",
            &encoded(&control())?,
            Reason::Unsupported,
        ),
        ("noise", &[0xff; 1000], Reason::Internal),
        (
            "an unknown request",
            &frame(0x7abc, false, b"?"),
            Reason::Unsupported,
        ),
    ] {
        let (mut send, mut recv) = connection.open_bi().await?;
        let _ = send.write_all(bytes).await;
        let reason = refusal(&mut recv).await.context(what)?.0;
        ensure!(reason == expected, "{what}: {reason}");
        bystander.check().await.context(what)?;
    }
    // These streams are refused, but the agent does not end them, so it reaches the limit. (quinn returns the credit
    // of earlier streams in batches of an eighth.)
    let mut held = Vec::new();
    while let Ok(opened) =
        tokio::time::timeout(Duration::from_millis(500), connection.open_bi()).await
    {
        let (mut send, mut recv) = opened?;
        send.write_all(&dial).await?;
        let (reason, _) = refusal(&mut recv).await?;
        ensure!(reason == Reason::NotAllowed, "{reason}");
        held.push((send, recv));
        ensure!(
            held.len() < STREAMS_MAX,
            "{} streams beside the control stream",
            held.len()
        );
    }
    ensure!(!held.is_empty());
    bystander.check().await?;
    drop(held);
    let (_send, mut recv) = ask(&connection, &dial).await?;
    ensure!(refusal(&mut recv).await?.0 == Reason::NotAllowed);
    // Only proxies use datagrams. The proxy does not read those of an agent, and keeps only the last few.
    for _ in 0..2_000 {
        connection.send_datagram(vec![b'x'; 1000].into())?;
    }

    // The session still works.
    let target = bystander.echo.rule();
    let dialer = proxy.as_proxy()?.dialer("forward")?;
    let dialled = tokio::join!(async { dialer.dial(&target).await.map(drop) }, async {
        let (mut send, mut recv) = connection.accept_bi().await?;
        let _: mesh_proto::wire::Open = quic::read(&mut recv).await?;
        let refused = mesh_proto::wire::Refused::new(Reason::Refused, "not today");
        quic::write(&mut send, &Answer::Refused(refused)).await
    });
    dialled.1?;
    let text = dialled.0.err().context("the dial succeeded")?.to_string();
    ensure!(text.contains("not today"), "{text}");

    // A connection that claims to be replaced is reported again when it dials, and stays so.
    let replaced = AgentFrame::Leaving(Leaving {
        deadline_ms: u64::MAX,
        ext: Vec::new(),
    });
    for expected in [1, 2] {
        quic::write(&mut session.send, &replaced).await?;
        released(&mut session.recv).await?;
        let status = proxy
            .as_proxy()?
            .reports()
            .status()
            .proxy
            .context("no status")?;
        ensure!(status.agents == expected, "{} agents", status.agents);
        let (_send, mut recv) = ask(&connection, &dial).await?;
        refusal(&mut recv).await?;
    }
    let leaving = AgentFrame::Leaving(Leaving {
        deadline_ms: 0,
        ext: Vec::new(),
    });
    quic::write(&mut session.send, &leaving).await?;
    released(&mut session.recv).await?;
    connection.close(CloseCode::Left.code().into(), b"");
    proxy.agent_connections(1).await
}

/// Reads until the proxy releases the agent, and ignores other frames.
async fn released(recv: &mut RecvStream) -> Result {
    while !matches!(
        quic::read::<ProxyFrame>(recv).await?,
        ProxyFrame::Released(_)
    ) {}
    Ok(())
}

/// Reads the refusal of a stream.
async fn refusal(recv: &mut RecvStream) -> Result<(Reason, String)> {
    match quic::read::<Answer>(recv).await? {
        Answer::Refused(refused) => Ok((refused.reason, refused.message)),
        Answer::Opened(_) => bail!("the stream was opened"),
    }
}

async fn ask(connection: &Connection, bytes: &[u8]) -> Result<(SendStream, RecvStream)> {
    let (mut send, recv) = connection.open_bi().await?;
    let _ = send.write_all(bytes).await;
    Ok((send, recv))
}

/// Users whose streams start with anything other than a dial. The connection survives all of them.
pub(crate) async fn users(bystander: &Bystander) -> Result {
    let credentials = bystander.pair.pki.issue(Kind::User, "eve")?;
    let raw = quic::connect(bystander.quic_addr()?, &credentials, ALPN_USER).await?;
    let good = encoded(&dial("a1", &bystander.echo.rule())?)?;
    let (_control, mut control_recv) = ask(&raw.connection, &encoded(&control())?).await?;
    ensure!(matches!(
        quic::read::<Answer>(&mut control_recv).await?,
        Answer::Opened(_)
    ));

    let mut cases = malformed(0x0002, &good);
    cases.push((
        "a second control stream",
        encoded(&control())?,
        "has a control stream already",
    ));
    let routes = Open::Routes(OpenRoutes::default());
    cases.push((
        "routes",
        encoded(&routes)?,
        "a user may dial and administer, and nothing else",
    ));
    cases.push((
        "no agent",
        encoded(&dial("nobody", "127.0.0.1:1")?)?,
        "no agent `nobody`",
    ));
    cases.push((
        "a target that is refused",
        encoded(&dial("a1", "127.0.0.1:1")?)?,
        "does not allow",
    ));
    for (what, bytes, why) in cases {
        let (_send, mut recv) = ask(&raw.connection, &bytes).await?;
        let (reason, message) = refusal(&mut recv).await.context(what)?;
        let expected = match what {
            "an unknown frame" | "an answer" | "a second control stream" | "routes" => {
                Reason::Unsupported
            }
            "no agent" => Reason::NoAgent,
            "a target that is refused" => Reason::NotAllowed,
            _ => Reason::Internal,
        };
        ensure!(
            reason == expected && message.contains(why),
            "{what}: {reason}: {message}"
        );
        bystander.check().await.context(what)?;
    }
    // Incomplete requests are reset without an answer.
    for (what, bytes) in [
        ("nothing", &b""[..]),
        ("half a header", &good[..3]),
        ("half a body", &good[..20]),
    ] {
        let (mut send, mut recv) = ask(&raw.connection, bytes).await?;
        send.finish()?;
        let read = recv.read_exact(&mut [0]).await;
        let cancelled = ResetCode::Cancelled.code().into();
        ensure!(
            matches!(&read, Err(ReadExactError::ReadError(quinn::ReadError::Reset(code))) if *code == cancelled),
            "{what}: {read:?}"
        );
    }
    // The proxy skips optional frames, and passes the bytes after the request to the target.
    let mut bytes = after_optional(SKIPPED_FRAMES_MAX, &good);
    bytes.extend_from_slice(b"still good");
    let (mut send, mut recv) = ask(&raw.connection, &bytes).await?;
    send.finish()?;
    let answer = quic::read::<Answer>(&mut recv).await?;
    ensure!(matches!(answer, Answer::Opened(_)), "{answer:?}");
    ensure!(recv.read_to_end(100).await? == b"still good");
    ensure!(
        raw.connection.close_reason().is_none(),
        "{:?}",
        raw.connection.close_reason()
    );
    raw.connection.close(CloseCode::Done.code().into(), b"");
    Ok(())
}

#[tokio::test]
async fn a_failed_hello_keeps_the_last_disconnect() -> Result {
    let pki = Pki::new("test.example.com")?;
    let proxy = Node::proxy(proxy_config(&pki, "proxy-1")?).await?;
    let credentials = pki.issue(Kind::Agent, "a1")?;
    let agent = quic::agent(proxy.quic_addr()?, &credentials).await?;
    agent
        .raw
        .connection
        .close(CloseCode::Left.code().into(), b"");
    proxy.agent_connections(0).await?;

    // The proxy registers this connection, and then fails to send its answer.
    let raw = quic::connect(proxy.quic_addr()?, &credentials, ALPN_AGENT).await?;
    let (mut send, mut recv) = raw.connection.open_bi().await?;
    recv.stop(0u32.into())?;
    send.write_all(&[encoded(&control())?, encoded(&hello())?].concat())
        .await?;
    closed(&raw.connection).await?;

    let dialer = proxy.as_proxy()?.dialer("a1")?;
    let error = dialer
        .dial("service:echo")
        .await
        .err()
        .context("no error")?;
    ensure!(error.to_string().contains("last seen at"), "{error}");
    Ok(())
}
