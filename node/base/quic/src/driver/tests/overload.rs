//! A server that accepts connections more slowly than they arrive.

use super::*;

const CLIENTS: usize = 20;

/// Lets all clients wait for this time, and returns how many of them are overdue.
async fn overdue_after(wait: Duration) -> usize {
    let (limits, random) = (Limits::FOR_TESTS, Random::system());
    let keys = EndpointKeys::random(&mut random.generator());
    let create = |server| {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let socket = crate::udp::bind(address, 1).expect("a socket").socket;
        let runtime = Arc::new(quinn::TokioRuntime);
        endpoint::create(
            socket,
            runtime,
            server,
            &limits,
            &keys,
            Shard::ALONE,
            &random,
        )
        .expect("an endpoint")
    };
    let (server, client) = configs(&limits, &keys, &random);
    let (proxy, agent) = (create(Some(server)), create(None));
    let address = proxy.local_addr().expect("bound");

    let mut attempts = Vec::new();
    for count in 1..=CLIENTS {
        let attempt = agent.connect_with(client.clone(), address, "proxy.test.example.com");
        attempts.push(attempt.expect("an address"));
        // The clock is paused, and does not advance while this task is ready to run.
        while proxy.shared().lock().incoming.len() < count {
            tokio::task::yield_now().await;
        }
    }

    tokio::time::advance(wait).await;
    let mut overdue = 0;
    for _ in 0..CLIENTS {
        overdue += usize::from(proxy.accept().await.expect("open").is_overdue());
    }
    overdue
}

#[tokio::test(start_paused = true)]
async fn only_the_old_attempts_of_a_long_queue_are_overdue() {
    assert_eq!(overdue_after(Duration::from_millis(900)).await, 0);
    assert_eq!(overdue_after(Duration::from_millis(1100)).await, 4);
}
