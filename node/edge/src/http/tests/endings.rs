//! The end of exchanges. A truncated message must never look complete.

use socket2::SockRef;
use tokio::sync::Notify;

use super::*;

fn reset_on_close(stream: &TcpStream) {
    SockRef::from(stream)
        .set_linger(Some(Duration::ZERO))
        .unwrap();
}

/// A target that sends `head` and a part of the body, and resets the connection after `seen`.
async fn cut_after(head: &'static str, seen: Arc<Notify>) -> Target {
    Target::start(move |mut stream, _| {
        let seen = seen.clone();
        async move {
            read_until(&mut stream, "\r\n\r\n").await;
            stream
                .write_all(format!("{head}\r\n\r\npart").as_bytes())
                .await
                .unwrap();
            seen.notified().await;
            reset_on_close(&stream);
        }
    })
    .await
}

#[tokio::test]
async fn a_truncated_response_does_not_look_complete() {
    let mesh = Mesh::start().await;
    for (head, version) in [
        ("HTTP/1.1 200 OK\r\nContent-Length: 100", "1.1"),
        ("HTTP/1.1 200 OK\r\nContent-Length: 100", "1.0"),
        ("HTTP/1.0 200 OK", "1.1"),
        ("HTTP/1.0 200 OK", "1.0"),
    ] {
        let seen = Arc::new(Notify::new());
        let target = cut_after(head, seen.clone()).await;
        let request = format!("GET TARGET/ HTTP/{version}\r\nHOST\r\n\r\n");
        let mut stream = mesh.send(target.addr, &request).await;
        read_until(&mut stream, "part").await;
        seen.notify_one();
        let end = read_all(&mut stream).await;
        assert!(end.is_err(), "{head} for {version}: {end:?}");
    }
    mesh.stop().await;
}

#[tokio::test]
async fn a_truncated_upload_does_not_look_complete() {
    let mesh = Mesh::start().await;
    let (tx, mut rx) = tokio::sync::mpsc::channel(1);
    let arrived = Arc::new(Notify::new());
    let arrives = arrived.clone();
    let target = Target::start(move |mut stream, _| {
        let (tx, arrives) = (tx.clone(), arrives.clone());
        async move {
            read_until(&mut stream, "part").await;
            arrives.notify_one();
            tx.send(read_all(&mut stream).await.is_err()).await.unwrap();
        }
    })
    .await;
    for reset in [true, false] {
        let request = "PUT TARGET/ HTTP/1.1\r\nHOST\r\nContent-Length: 100\r\n\r\npart";
        let stream = mesh.send(target.addr, request).await;
        tokio::time::timeout(STEP_TIMEOUT, arrived.notified())
            .await
            .unwrap();
        if reset {
            reset_on_close(&stream);
        }
        drop(stream);
        let broken = tokio::time::timeout(STEP_TIMEOUT, rx.recv())
            .await
            .unwrap()
            .unwrap();
        assert!(broken, "the target saw an end in order, reset {reset}");
    }
    mesh.stop().await;
}

#[tokio::test]
async fn a_half_closed_user_gets_the_complete_response() {
    let mesh = Mesh::start().await;
    let target = Target::start(|mut stream, _| async move {
        let head = read_until(&mut stream, "\r\n\r\n").await;
        if head.starts_with("POST") {
            read_until(&mut stream, "hello").await;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
        let head = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 10\r\n\r\nfirst";
        stream.write_all(head.as_bytes()).await.unwrap();
        tokio::time::sleep(Duration::from_millis(500)).await;
        stream.write_all(b"-last").await.unwrap();
        let _ = read_all(&mut stream).await;
    })
    .await;
    for request in [
        "GET TARGET/ HTTP/1.1\r\nHOST\r\n\r\n",
        "GET TARGET/ HTTP/1.0\r\nHOST\r\n\r\n",
        "POST TARGET/ HTTP/1.1\r\nHOST\r\nContent-Length: 5\r\n\r\nhello",
    ] {
        let mut stream = mesh.send(target.addr, request).await;
        stream.shutdown().await.unwrap();
        let answer = read_all(&mut stream).await.unwrap();
        assert!(answer.ends_with("first-last"), "{answer}");
    }
    mesh.stop().await;
}

/// There is no time limit, although a client such as `printf 'GET …' | nc` looks disconnected.
#[tokio::test]
async fn a_half_closed_user_can_wait_for_a_slow_target() {
    let mesh = Mesh::start().await;
    let arrived = Arc::new(Notify::new());
    let arrives = arrived.clone();
    let target = Target::start(move |mut stream, _| {
        let arrives = arrives.clone();
        async move {
            read_until(&mut stream, "\r\n\r\n").await;
            arrives.notify_one();
            tokio::time::sleep(Duration::from_secs(300)).await;
            let answer = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\nok";
            stream.write_all(answer.as_bytes()).await.unwrap();
            let _ = read_all(&mut stream).await;
        }
    })
    .await;
    let mut stream = mesh
        .send(target.addr, "GET TARGET/ HTTP/1.1\r\nHOST\r\n\r\n")
        .await;
    stream.shutdown().await.unwrap();
    arrived.notified().await;
    // The paused clock advances as soon as all tasks are idle.
    tokio::time::pause();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(answer.ends_with("ok"), "{answer}");
    mesh.stop().await;
}

#[tokio::test]
async fn a_disconnected_user_closes_the_target_connection() {
    let mesh = Mesh::start().await;
    let (closed, mut was_closed) = tokio::sync::mpsc::channel(1);
    let arrived = Arc::new(Notify::new());
    let arrives = arrived.clone();
    let target = Target::start(move |mut stream, _| {
        let (closed, arrives) = (closed.clone(), arrives.clone());
        async move {
            // Never responds.
            read_until(&mut stream, "\r\n\r\n").await;
            arrives.notify_one();
            let _ = read_all(&mut stream).await;
            closed.send(()).await.unwrap();
        }
    })
    .await;
    for ends_half_first in [true, false] {
        let mut stream = mesh
            .send(target.addr, "GET TARGET/ HTTP/1.1\r\nHOST\r\n\r\n")
            .await;
        tokio::time::timeout(STEP_TIMEOUT, arrived.notified())
            .await
            .unwrap();
        if ends_half_first {
            stream.shutdown().await.unwrap();
        }
        // The host of a disconnected client responds to a keep-alive with a reset.
        reset_on_close(&stream);
        drop(stream);
        tokio::time::timeout(STEP_TIMEOUT, was_closed.recv())
            .await
            .expect("the target's connection stays open")
            .unwrap();
    }
    mesh.stop().await;
}

#[tokio::test]
async fn a_rejected_upload_gets_the_response() {
    let mesh = Mesh::start().await;
    let (_reserved, gone) = closed_port();
    for _ in 0..5 {
        let head = "PUT TARGET/ HTTP/1.1\r\nHOST\r\nContent-Length: 4194304\r\n\r\n";
        let mut stream = mesh.send(gone, head).await;
        let body = vec![b'x'; 4 << 20];
        let (mut read, mut write) = stream.split();
        let (_, answer) = tokio::join!(write.write_all(&body), read_all(&mut read));
        let answer = answer.unwrap();
        assert!(answer.contains("X-Mesh-Error: refused"), "{answer}");
    }
    mesh.stop().await;
}

/// A target that switches protocols, sends `early` with the head, and echoes.
async fn switching() -> Target {
    Target::start(|mut stream, _| async move {
        let head = read_until(&mut stream, "\r\n\r\n").await;
        if head.contains("Upgrade: echo\r\n") {
            assert!(head.contains("Connection: upgrade\r\n"), "{head}");
        }
        let answer = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\nearly;";
        stream.write_all(answer.as_bytes()).await.unwrap();
        let mut buffer = [0; 4096];
        loop {
            match stream.read(&mut buffer).await {
                Ok(0) => break,
                Ok(read) if buffer[..read].ends_with(b"cut") => {
                    reset_on_close(&stream);
                    return;
                }
                Ok(read) => stream.write_all(&buffer[..read]).await.unwrap(),
                Err(_) => return,
            }
        }
        stream.write_all(b"end").await.unwrap();
    })
    .await
}

#[tokio::test]
async fn an_upgrade_forwards_bytes_and_ends() {
    let mesh = Mesh::start().await;
    let target = switching().await;
    let request =
        "GET TARGET/ HTTP/1.1\r\nHOST\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\nahead;";
    let mut stream = mesh.send(target.addr, request).await;
    let head = read_until(&mut stream, "\r\n\r\n").await;
    assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
    assert!(
        head.contains("Upgrade: echo\r\n") && head.contains("Connection: upgrade\r\n"),
        "{head}"
    );
    assert_eq!(
        read_until(&mut stream, "early;ahead;").await,
        "early;ahead;"
    );
    stream.write_all(b"more;").await.unwrap();
    assert_eq!(read_until(&mut stream, "more;").await, "more;");
    stream.shutdown().await.unwrap();
    assert_eq!(read_all(&mut stream).await.unwrap(), "end");

    let mut stream = mesh.send(target.addr, request).await;
    read_until(&mut stream, "ahead;").await;
    stream.write_all(b"cut").await.unwrap();
    assert!(
        read_all(&mut stream).await.is_err(),
        "a reset came as an end"
    );

    let answer = mesh
        .fetch(
            target.addr,
            "GET TARGET/ HTTP/1.1\r\nHOST\r\nConnection: close\r\n\r\n",
        )
        .await;
    assert!(
        answer.starts_with("HTTP/1.1 502 ") && answer.contains("not requested"),
        "{answer}"
    );
    mesh.stop().await;
}

#[tokio::test]
async fn a_drain_closes_idle_connections_at_once_and_busy_ones_after_the_response() {
    let mesh = Mesh::start().await;
    let (arrived, answer) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let (arrives, answers) = (arrived.clone(), answer.clone());
    let target = Target::start(move |mut stream, _| {
        let (arrives, answers) = (arrives.clone(), answers.clone());
        async move {
            loop {
                let head = read_until(&mut stream, "\r\n\r\n").await;
                if head.contains("/slow") {
                    arrives.notify_one();
                    answers.notified().await;
                }
                stream
                    .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
                    .await
                    .unwrap();
            }
        }
    })
    .await;
    let request = "GET TARGET/ HTTP/1.1\r\nHOST\r\n\r\n";
    let mut idle = mesh.send(target.addr, request).await;
    read_until(&mut idle, "ok").await;
    let mut fresh = mesh.connect().await;
    let mut busy = mesh
        .send(target.addr, &request.replace("TARGET/", "TARGET/slow"))
        .await;
    tokio::time::timeout(STEP_TIMEOUT, arrived.notified())
        .await
        .unwrap();

    let drain = tokio::spawn(async move { mesh.proxy.shutdown().await });
    assert_eq!(read_all(&mut idle).await.unwrap(), "");
    assert_eq!(read_all(&mut fresh).await.unwrap(), "");
    // The busy one has not received its response yet.
    answer.notify_one();
    let answer = read_all(&mut busy).await.unwrap();
    assert!(
        answer.contains("Connection: close\r\n") && answer.ends_with("ok"),
        "{answer}"
    );
    let streams_cut = tokio::time::timeout(STEP_TIMEOUT, drain)
        .await
        .unwrap()
        .unwrap();
    assert_eq!(streams_cut, 0);
    mesh.agent.shutdown().await;
}

#[tokio::test]
async fn a_drain_is_cut_at_its_deadline() {
    let mesh = Mesh::start().await;
    let target = Target::start(|mut stream, _| async move {
        read_until(&mut stream, "\r\n\r\n").await;
        stream
            .write_all(b"HTTP/1.0 200 OK\r\n\r\npart")
            .await
            .unwrap();
        let _ = read_all(&mut stream).await;
    })
    .await;
    let mut busy = mesh
        .send(target.addr, "GET TARGET/ HTTP/1.0\r\nHOST\r\n\r\n")
        .await;
    read_until(&mut busy, "part").await;
    // The paused clock reaches the deadline as soon as all tasks are idle.
    tokio::time::pause();
    let streams_cut = mesh.proxy.shutdown().await;
    assert_eq!(streams_cut, 1);
    assert!(
        read_all(&mut busy).await.is_err(),
        "the cut response looks whole"
    );
    mesh.agent.shutdown().await;
}

#[tokio::test]
async fn a_slow_head_times_out() {
    let mesh = Mesh::start().await;
    let mut silent = mesh.connect().await;
    let mut slow = mesh.connect().await;
    let mut second = mesh.connect().await;
    slow.write_all(b"GET / HT").await.unwrap();
    second
        .write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .await
        .unwrap();
    read_until(&mut second, "index.html\n").await;
    second.write_all(b"GET / HTTP/1.1\r\nHost: ").await.unwrap();
    // The clock is paused from here on, and advances as soon as all tasks are idle.
    tokio::time::pause();
    let started = tokio::time::Instant::now();
    for stream in [&mut silent, &mut slow, &mut second] {
        let _ = read_all(stream).await;
    }
    let waited = started.elapsed();
    assert!(
        waited > Duration::from_secs(8) && waited < Duration::from_secs(15),
        "{waited:?}"
    );
    mesh.stop().await;
}
