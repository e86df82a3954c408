//! iperf3 through a `tcp` ingress: a control connection and concurrent data connections, in both directions.
//!
//! The tests check bytes and errors. They print the speed (`--nocapture`), but do not check it.

use std::fs;

use anyhow::Context as _;
use mesh_harness::ports::{free_port, shrink_tcp_buffers};
use mesh_harness::processes::Fleet;
use mesh_harness::programs::{Daemon, command, run};
use mesh_harness::{Result, depth};
use serde_json::Value;

const MIB: u64 = 1 << 20;

const STREAMS: u64 = 8;

/// The most bytes that can be in transit on a stream when iperf3 stops: the maximum socket buffers at the four ends of
/// two TCP connections, and the flow control window of the tunnel's stream.
fn bytes_in_transit() -> Result<u64> {
    let largest = |limits: &str| {
        let limits = fs::read_to_string(format!("/proc/sys/net/ipv4/{limits}"))?;
        let largest = limits.split_whitespace().last().context("no limits")?;
        anyhow::Ok(largest.parse::<u64>()?)
    };
    Ok(2 * (largest("tcp_wmem")? + largest("tcp_rmem")?) + 2 * MIB)
}

fn figure(report: &Value, path: &str) -> Result<f64> {
    let figure = report.pointer(path).and_then(Value::as_f64);
    figure.with_context(|| format!("no {path} in {report:#}"))
}

/// Sends so much that at least `expected` bytes must arrive.
async fn measure(expected: u64, reverse: bool) -> Result {
    // Otherwise the bytes in transit would be most of an upload.
    shrink_tcp_buffers()?;
    // iperf3 stops when the client has sent or received enough. When it receives, all bytes have arrived.
    let size = if reverse {
        expected
    } else {
        expected + bytes_in_transit()? * STREAMS
    };
    let server = free_port()?;
    let mut iperf3 = command("iperf3")?;
    iperf3.args(["-s", "-B", "127.0.0.1", "-p", &server.port().to_string()]);
    let _daemon = Daemon::start(iperf3, server)?;
    let mesh = Fleet::tcp(server)?;
    let ingress = mesh.ingress(0)?;
    let mut client = command("iperf3")?;
    client.args(["-c", "127.0.0.1", "-p", &ingress.port().to_string(), "-J"]);
    client.args(["-n", &size.to_string(), "-P", &STREAMS.to_string()]);
    if reverse {
        client.arg("-R");
    }
    let finished = run(&mut client)?.must()?;
    let report: Value = serde_json::from_slice(&finished.stdout)?;
    assert!(report.get("error").is_none(), "{report:#}");
    let ended = report
        .pointer("/end/streams")
        .and_then(Value::as_array)
        .context("no streams")?;
    assert_eq!(ended.len() as u64, STREAMS);
    let sent = figure(&report, "/end/sum_sent/bytes")?;
    let received = figure(&report, "/end/sum_received/bytes")?;
    assert!(sent >= size as f64, "{sent} bytes sent");
    for stream in 0..STREAMS {
        let received = figure(&report, &format!("/end/streams/{stream}/receiver/bytes"))?;
        assert!(received > 0.0, "stream {stream} received nothing");
    }
    assert!(
        received >= expected as f64,
        "{received} bytes received of {sent}, under {expected}"
    );
    let [proxy, agent] = mesh.metrics().await?;
    for (node, direction) in [
        (&proxy, if reverse { "received" } else { "sent" }),
        (&agent, if reverse { "sent" } else { "received" }),
    ] {
        let carried = node.get(&format!(
            "mesh_stream_bytes_total{{direction=\"{direction}\"}}"
        ))?;
        assert!(carried >= received, "{carried} bytes carried of {received}");
    }
    println!(
        "{STREAMS} streams {}: {:.0} Mbit/s",
        if reverse { "down" } else { "up" },
        figure(&report, "/end/sum_received/bits_per_second")? / 1e6
    );
    mesh.no_streams().await?;
    mesh.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upload_on_eight_streams() -> Result {
    measure(depth(64, 256) * MIB, false).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn download_on_eight_streams() -> Result {
    measure(depth(64, 256) * MIB, true).await
}
