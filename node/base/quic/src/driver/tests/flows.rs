//! UDP flows on a path in virtual time.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

use super::body;
use super::path::{Path, RTT};
use crate::flow::{Datagrams, TunnelFlow};

async fn open(path: &Path, datagrams: Datagrams) -> (TunnelFlow, TunnelFlow) {
    let (mut near, mut far) = path.open().await;
    assert_eq!(near.send.set_flow(datagrams), far.send.set_flow(datagrams));
    (TunnelFlow::new(near), TunnelFlow::new(far))
}

async fn send(flow: &mut TunnelFlow, packet: &[u8]) {
    assert_eq!(flow.send(packet), 0);
    poll_fn(|cx| {
        flow.flush(cx);
        Poll::Ready(())
    })
    .await;
}

async fn recv(flow: &mut TunnelFlow, round_trips: u32) -> Option<Bytes> {
    let received = timeout(RTT * round_trips, poll_fn(|cx| flow.poll_recv(cx))).await;
    received
        .ok()
        .map(|packet| packet.expect("open").expect("not ended"))
}

#[tokio::test(start_paused = true)]
async fn only_packets_on_the_stream_are_repeated_after_a_loss() {
    for (datagrams, bytes, is_repeated) in [
        (Datagrams::Permitted, 100, false),
        (Datagrams::Permitted, 1200, true),
        (Datagrams::Expected, 100, true),
        (Datagrams::Unused, 100, true),
    ] {
        let path = Path::new(1 << 20, 16).await;
        let (mut near, mut far) = open(&path, datagrams).await;
        path.up.lose(|| true);
        send(&mut near, &body(bytes)).await;
        sleep(RTT / 2).await;
        path.up.lose(|| false);
        send(&mut near, b"next").await;
        let mut expected = vec![Bytes::from("next")];
        expected.extend(is_repeated.then(|| body(bytes).into()));
        while !expected.is_empty() {
            let packet = recv(&mut far, 20).await.expect("a packet");
            assert!(expected.contains(&packet), "{datagrams:?}");
            expected.retain(|other| *other != packet);
        }
        assert_eq!(recv(&mut far, 20).await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_burst_far_above_the_congestion_window_arrives_whole() {
    for datagrams in [Datagrams::Permitted, Datagrams::Unused] {
        let path = Path::new(1 << 20, 16).await;
        let (mut near, mut far) = open(&path, datagrams).await;
        assert_eq!((0..500).map(|_| near.send(&body(1100))).sum::<u64>(), 0);
        let flush = poll_fn(|cx| {
            near.flush(cx);
            Poll::<()>::Pending
        });
        let receive = async {
            for _ in 0..500 {
                assert_eq!(recv(&mut far, 5).await, Some(body(1100).into()));
            }
        };
        tokio::select! {
            () = flush => {}
            () = receive => {}
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_flood_starves_neither_a_stream_nor_another_flow() {
    let path = Path::new(1 << 20, 16).await;
    let (mut flooding, _flooded) = open(&path, Datagrams::Permitted).await;
    let (mut asking, mut asked) = open(&path, Datagrams::Permitted).await;
    let (mut writer, mut reader) = path.open().await;
    // It leaves no room for other frames in its QUIC packet.
    let packet = body(path.pair.proxy.max_datagram_size().expect("supported") - 10);
    let mut dropped = 0;
    let flood = async {
        loop {
            dropped = (0..100).map(|_| flooding.send(&packet)).sum();
            sleep(Duration::from_millis(1)).await;
        }
    };
    let others = async {
        sleep(RTT).await;
        send(&mut asking, b"query").await;
        writer.write_all(&body(10_000)).await.expect("open");
        assert_eq!(recv(&mut asked, 3).await, Some("query".into()));
        let read = timeout(RTT * 2, reader.read_exact(&mut [0; 10_000])).await;
        read.expect("the stream has its turn").expect("open");
    };
    tokio::select! {
        () = flood => {}
        () = others => {}
    }
    assert!(dropped > 50, "the path is no longer full: {dropped}");
}

#[tokio::test(start_paused = true)]
async fn flows_get_three_quarters_of_the_streams_until_they_are_dropped() {
    let path = Path::new(1 << 20, 16).await;
    path.pair.agent.set_streams_max(4);
    let mut streams = Vec::new();
    for expected in [Ok(()), Ok(()), Ok(()), Err(3)] {
        let (near, mut far) = path.open().await;
        assert_eq!(far.send.admit_flow(), expected);
        streams.push((near, far));
    }
    streams.remove(0);
    assert_eq!(streams[2].1.send.admit_flow(), Ok(()));
}
