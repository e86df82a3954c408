//! A program shuts a stream down and drops it without reading.

use std::time::Duration;

use anyhow::Result;
use certs::Kind;
use mesh_tunnel::Dialer;
use mesh_tunnel::app::{self, Parts};
use mesh_tunnel::hooks::Hooks;
use mesh_tunnel::user::{UserClient, UserConfig, UserParts};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

use super::support::{Cluster, PATIENCE, agent, dialer, proxy, start};

/// More than the pipe of a listener holds, and less than the window of a stream.
const SENT_BYTES: usize = 256 << 10;

async fn send(dialer: &Dialer) -> Result<()> {
    let mut stream = dialer.dial("service:sink").await?;
    stream.write_all(&vec![7; SENT_BYTES]).await?;
    Ok(stream.shutdown().await?)
}

#[tokio::test]
async fn a_late_reader_receives_all_from_each_dialer_whose_node_shuts_down() -> Result<()> {
    let mut cluster = Cluster::new()?;
    let mut config = cluster.proxy_config("p1")?;
    config.grants[0].who.push("agent:a2".parse()?);
    let node = start(config, &Hooks::default()).await?;
    let parts = Parts::current();
    let mut listener = parts.listen("sink")?;
    let _sink = app::start(cluster.agent_config("a1", &node)?.into(), parts).await?;
    let of_proxy = dialer(&node, "a1", "alice").await?;
    let sender = cluster.agent("a2", &node).await?;
    let mut connections = agent(&sender).connected();
    connections.wait_for(|count| *count > 0).await?;
    let proxies = vec![proxy(&node).quic_addr().to_string()];
    let config = UserConfig::new(cluster.identity(Kind::User, "alice")?, proxies);
    let user = UserClient::start(config, UserParts::default())?;

    let sending = async {
        send(&user.dialer().to("a1")?).await?;
        user.shutdown().await;
        send(&agent(&sender).dialer("a1")?).await?;
        assert_eq!(sender.shutdown().await, 0);
        send(&of_proxy).await?;
        assert_eq!(node.shutdown().await, 0);
        anyhow::Ok(())
    };
    let receiving = async {
        for _ in 0..3 {
            let (mut stream, _) = listener.accept().await.unwrap();
            sleep(Duration::from_millis(500)).await;
            assert_eq!(stream.read_to_end(&mut Vec::new()).await?, SENT_BYTES);
            stream.shutdown().await?;
        }
        anyhow::Ok(())
    };
    let both = Box::pin(async { tokio::try_join!(sending, receiving) });
    timeout(PATIENCE, both).await??;
    Ok(())
}

#[tokio::test]
async fn an_answer_to_a_dropped_stream_breaks_it_off() -> Result<()> {
    let cluster = Cluster::new()?;
    let node = start(cluster.proxy_config("p1")?, &Hooks::default()).await?;
    let parts = Parts::current();
    let mut listener = parts.listen("sink")?;
    let _sink = app::start(cluster.agent_config("a1", &node)?.into(), parts).await?;
    send(&dialer(&node, "a1", "alice").await?).await?;

    let (mut stream, _) = listener.accept().await.unwrap();
    assert_eq!(stream.read_to_end(&mut Vec::new()).await?, SENT_BYTES);
    let endless = async { while stream.write_all(&[0; 1024]).await.is_ok() {} };
    Ok(timeout(PATIENCE / 2, endless).await?)
}
