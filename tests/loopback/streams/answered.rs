//! Services that answer and close before they have read the whole request, so that their host sends a reset after the
//! answer. On every path through the mesh, the user receives the whole answer, and then the failure.

use std::os::fd::AsFd as _;
use std::sync::atomic::Ordering;

use anyhow::{Context as _, ensure};
use certs::Kind;
use http::Request;
use http_body_util::Full;
use mesh_harness::fleet::{Pair, http_ingress, tcp_ingress};
use mesh_harness::http::Client;
use mesh_harness::services::Service;
use mesh_harness::{Result, probe};
use node::user::{Request as Dial, UserClient, UserConfig, UserParts};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;

use crate::streams::support::{MIB, body, expect_broken, expect_bytes, expect_whole};

/// The part of a request that is unread when the service closes.
const REQUEST_BYTES: usize = 100_000;

/// How a service ends its answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// The service only sends a reset.
    Reset,
    /// The service ends its answer, and then sends a reset.
    Whole,
}

/// Reads four bytes of a request and answers with `head` and `bytes` of the pattern, which count as written once the
/// host has sent them. Closes when `may_close` is true.
async fn early_closing_service(
    head: &'static str,
    bytes: usize,
    end: End,
    may_close: &watch::Sender<bool>,
) -> Result<Service> {
    let may_close = may_close.subscribe();
    Service::start(move |mut stream, stats| {
        let mut may_close = may_close.clone();
        async move {
            stream.read_exact(&mut [0; 4]).await?;
            stream.write_all(head.as_bytes()).await?;
            stream.write_all(body(bytes)).await?;
            all_sent(&stream).await?;
            if end == End::Whole {
                stream.shutdown().await?;
            }
            // The host sends a reset only if some bytes are unread.
            stream.peek(&mut [0]).await?;
            stats.written.fetch_add(bytes as u64, Ordering::SeqCst);
            let _ = may_close.wait_for(|may| *may).await;
            Ok(())
        }
    })
    .await
}

/// Waits until the host has sent all written bytes, because a reset discards the rest.
async fn all_sent(stream: &TcpStream) -> std::io::Result<()> {
    socket2::SockRef::from(stream).set_tcp_notsent_lowat(1)?;
    // A newly registered socket is writable only when the low-water mark is reached.
    let second = stream.as_fd().try_clone_to_owned()?;
    TcpStream::from_std(second.into())?.writable().await
}

/// Sends a request, and reads the answer after the service has closed.
async fn ask<S>(mut user: S, bytes: usize, end: End, close: impl AsyncFn() -> Result) -> Result
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    user.write_all(body(REQUEST_BYTES)).await?;
    close().await?;
    match end {
        End::Reset => {
            expect_bytes(&mut user, body(bytes)).await?;
            expect_broken(&mut user).await?;
        }
        End::Whole => expect_whole(&mut user, body(bytes)).await?,
    }
    Ok(())
}

/// Streams of bytes: from a TCP ingress, from the proxy's process, from a QUIC user, and to a service that the proxy
/// connects to itself.
#[tokio::test]
async fn answer_is_delivered_before_the_reset() -> Result {
    for (bytes, end) in [
        (1000, End::Reset),
        (1000, End::Whole),
        (MIB, End::Reset),
        (MIB, End::Whole),
    ] {
        let may_close = watch::Sender::new(false);
        let service = early_closing_service("", bytes, end, &may_close).await?;
        let rule = service.rule();
        let ingresses = vec![
            tcp_ingress("a1", &rule)?,
            tcp_ingress("test.example.com", &rule)?,
        ];
        let own = rule.parse()?;
        let pair = Pair::start_with(
            std::slice::from_ref(&rule),
            |config| {
                config.ingresses = ingresses;
                config.allow.0.push(own);
            },
            |_| {},
        )
        .await?;
        let close = async || {
            let written = || service.stats().written.swap(0, Ordering::SeqCst);
            probe::until("the service has answered", || written() > 0).await?;
            may_close.send_replace(true);
            probe::until("the service has closed", || service.open() == 0).await?;
            may_close.send_replace(false);
            Ok(())
        };
        let named = |way: &str| format!("{way}, {bytes} bytes, {end:?}");

        let user = TcpStream::connect(pair.proxy.ingress(0)?).await?;
        let outcome = ask(user, bytes, end, close).await;
        outcome.with_context(|| named("tcp ingress"))?;

        let user = TcpStream::connect(pair.proxy.ingress(1)?).await?;
        let outcome = ask(user, bytes, end, close).await;
        outcome.with_context(|| named("tcp ingress to a target of the proxy"))?;

        let user = pair.proxy.as_proxy()?.dialer("a1")?.dial(&rule).await?;
        let outcome = ask(user, bytes, end, close).await;
        outcome.with_context(|| named("library"))?;

        let alice = pair.pki.issue(Kind::User, "alice")?;
        let config = UserConfig::new(alice, vec![pair.proxy.quic_addr()?.to_string()]);
        let client = UserClient::start(config, UserParts::default())?;
        let request = Dial {
            agent: "a1".parse()?,
            target: rule.parse()?,
        };
        let user = client.dialer().dial(&request, None).await?;
        let outcome = ask(user, bytes, end, close).await;
        outcome.with_context(|| named("user by QUIC"))?;
    }
    Ok(())
}

/// HTTP: one request exceeds all buffers on its path, and an answer without a length is complete only if the service
/// has ended it.
#[tokio::test]
async fn http_answer_is_delivered_before_the_reset() -> Result {
    const WITH_LENGTH: &str = "HTTP/1.1 200 OK\r\ncontent-length: 1048576\r\n\r\n";
    const UNTIL_END: &str = "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n";
    let may_close = watch::Sender::new(true);
    for (head, end, is_whole) in [
        (WITH_LENGTH, End::Reset, true),
        (WITH_LENGTH, End::Whole, true),
        (UNTIL_END, End::Reset, false),
        (UNTIL_END, End::Whole, true),
    ] {
        let service = early_closing_service(head, MIB, end, &may_close).await?;
        let pair = Pair::start(&[service.rule()], vec![http_ingress()]).await?;
        for request_bytes in [REQUEST_BYTES, 16 * MIB] {
            let request = Request::post(format!("/client/a1/http/{}/", service.addr))
                .body(Full::from(body(request_bytes)))?;
            let mut client = Client::connect(pair.proxy.ingress(0)?).await?;
            let answer = client.ask(request).await;
            let named = || format!("{request_bytes} bytes to {head:?}, {end:?}");
            if is_whole {
                let answer = answer.with_context(named)?;
                ensure!(answer.status == 200, "{}: {}", named(), answer.text());
                ensure!(answer.body == body(MIB), "{}", named());
            } else {
                ensure!(
                    answer.is_err(),
                    "{}: an interrupted answer looks complete",
                    named()
                );
            }
        }
    }
    Ok(())
}
