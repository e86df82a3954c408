//! Connections to targets, and their reuse.

use super::*;

#[tokio::test]
async fn connections_to_the_target_are_reused() {
    let mesh = Mesh::start().await;
    let target = Target::mirror("\r\n\r\n").await;
    for _ in 0..5 {
        let answer = mesh
            .fetch(
                target.addr,
                "GET TARGET/ HTTP/1.1\r\nHOST\r\nConnection: close\r\n\r\n",
            )
            .await;
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    }
    assert_eq!(target.accepted(), 1);
    mesh.stop().await;
}

#[tokio::test]
async fn requests_are_repeated_if_the_pooled_connection_was_closed() {
    let mesh = Mesh::start().await;
    let received = Arc::new(Mutex::new(0));
    let count = received.clone();
    // Closes the connection instead of responding to its second request.
    let target = Target::start(move |mut stream, _| {
        let count = count.clone();
        async move {
            for response in ["HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok", ""] {
                read_until(&mut stream, "\r\n\r\n").await;
                *count.lock().unwrap() += 1;
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        }
    })
    .await;
    for (method, status, requests) in [("GET", "200", 2), ("PUT", "200", 2), ("POST", "502", 1)] {
        let request = format!("{method} TARGET/ HTTP/1.1\r\nHOST\r\nConnection: close\r\n\r\n");
        // A request gets a new connection if none is pooled, and a POST also if the pooled one has been idle for long.
        for attempt in 1.. {
            let answer = mesh.fetch(target.addr, &request).await;
            let outcome = (
                &answer[9..12],
                std::mem::take(&mut *received.lock().unwrap()),
            );
            if outcome == (status, requests) {
                assert_eq!(answer.contains("X-Mesh-Error: lost"), status == "502");
                break;
            }
            assert!(outcome == ("200", 1) && attempt < 20, "{method}: {answer}");
        }
    }
    mesh.stop().await;
}

#[tokio::test]
async fn pools_are_emptied_when_the_agent_leaves() {
    let mesh = Mesh::start().await;
    let closed = Arc::new(tokio::sync::Notify::new());
    let notify = closed.clone();
    let target = Target::start(move |mut stream, _| {
        let notify = notify.clone();
        async move {
            read_until(&mut stream, "\r\n\r\n").await;
            stream
                .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
                .await
                .unwrap();
            assert_eq!(read_all(&mut stream).await.expect("a reset"), "");
            notify.notify_one();
        }
    })
    .await;
    let answer = mesh
        .fetch(
            target.addr,
            "GET TARGET/ HTTP/1.1\r\nHOST\r\nConnection: close\r\n\r\n",
        )
        .await;
    assert!(answer.ends_with("ok"), "{answer}");
    let leaving = mesh.agent.shutdown();
    tokio::time::timeout(STEP_TIMEOUT, async {
        tokio::join!(leaving, closed.notified())
    })
    .await
    .unwrap();
    mesh.proxy.shutdown().await;
}

#[tokio::test]
async fn the_list_of_open_streams_keeps_its_limit() {
    let mesh = Mesh::start().await;
    let target = Target::start(|mut stream, _| async move {
        let _ = read_all(&mut stream).await;
    })
    .await;
    let dialer = mesh.proxy.dialer("a1").unwrap();
    let mut open = Vec::new();
    for _ in 0..3 {
        open.push(dialer.dial(&target.addr.to_string()).await.unwrap());
    }
    for (limit, listed) in [(Some(2), 2), (Some(4), 3), (None, 3)] {
        let query = mesh_api::admin_api::StreamsQuery {
            limit,
            ..Default::default()
        };
        let report = mesh
            .proxy
            .reporter()
            .streams(&mesh_proxy::View::Everything, &query)
            .unwrap();
        assert_eq!((report.fitting, report.streams.len()), (3, listed));
        assert_eq!(report.streams[0].resumption, "plain");
    }
    drop(open);
    mesh.stop().await;
}
