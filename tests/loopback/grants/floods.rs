//! Users with many streams, and dials without time left.

use std::future::Future as _;
use std::task::{Context, Poll, Waker};

use anyhow::{bail, ensure};
use mesh_harness::access::everyone;
use mesh_harness::{Result, probe, quic};
use mesh_proto::refusal::Reason;
use mesh_proto::wire::{Answer, Open};
use quinn::{Connection, RecvStream, SendStream};

use crate::grants::support::{EchoAgents, dial_frame};

/// Opens a stream if the limit allows one more now.
fn open(connection: &Connection) -> Option<(SendStream, RecvStream)> {
    let mut context = Context::from_waker(Waker::noop());
    match std::pin::pin!(connection.open_bi()).poll(&mut context) {
        Poll::Ready(halves) => halves.ok(),
        Poll::Pending => None,
    }
}

/// A proxy allows a user's connection few streams at first, more as they are used, and at most `quic.streams_max`.
#[tokio::test]
async fn streams_of_users_are_allowed_as_they_are_used() -> Result {
    const MAX: u32 = 300;
    let mesh =
        EchoAgents::start_with(&["a1"], |config| config.common.quic.streams_max = MAX).await?;
    let user = mesh.user("alice").await?;
    let mut streams = Vec::new();
    // The proxy does not notice a stream before data is sent on it.
    probe::until("the first are allowed", || {
        streams.extend(open(&user.connection));
        streams.len() == 64
    })
    .await?;
    ensure!(
        open(&user.connection).is_none(),
        "more streams than the initial limit"
    );

    let frame = dial_frame("a1", "service:echo", "user:alice")?;
    for index in 0..MAX as usize {
        if index == streams.len() {
            streams.push(user.connection.open_bi().await?);
        }
        let (send, recv) = &mut streams[index];
        quic::write(send, &frame).await?;
        let answer = quic::read::<Answer>(recv).await?;
        ensure!(matches!(answer, Answer::Opened(_)), "{index}: {answer:?}");
    }
    ensure!(open(&user.connection).is_none(), "more than streams_max");
    // When half of them end, new ones are allowed.
    streams.truncate(MAX as usize / 2);
    streams.push(user.connection.open_bi().await?);
    drop((streams, user));
    mesh.stop().await
}

/// A dial with a deadline of 0 is refused with `Timeout`, not with `NoAgent`.
#[tokio::test]
async fn dial_without_time_is_refused_with_timeout() -> Result {
    let mesh = EchoAgents::start(vec![everyone()?], &["a1"]).await?;
    let user = mesh.user("alice").await?;
    let Open::Dial(mut dial) = dial_frame("a1", "service:echo", "user:alice")? else {
        bail!("no dial")
    };
    dial.deadline_ms = 0;
    let (answer, ..) = quic::ask(&user.connection, &Open::Dial(dial)).await?;
    let Answer::Refused(refused) = answer else {
        bail!("{answer:?}")
    };
    ensure!(refused.reason == Reason::Timeout, "{refused:?}");
    drop(user);
    mesh.stop().await
}
