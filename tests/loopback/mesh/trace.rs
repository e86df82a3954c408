//! One trace id identifies a dial in the logs of all nodes on its path.

use anyhow::{Context as _, ensure};
use http::Request;
use http_body_util::Full;
use mesh_harness::http::{Answer, Client};
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::{Result, web};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

/// The agent is connected to the first proxy, and users to the second: the path has three processes.
#[tokio::test]
async fn trace_id_is_in_the_logs_of_all_nodes_on_the_path() -> Result {
    let mut fleet = Fleet::new(2, 1)?;
    fleet.start_proxy(0, 1, "")?;
    fleet.start_proxy(1, 1, "drain_notice = \"0s\"\n")?;
    fleet.start_agent(1, &[0], 1)?;
    fleet.until_ok(0)?;
    fleet.until_ok(1)?;
    let entry = fleet.proxies[1].http;
    let send_request = async |target: &str, traceparent: Option<String>| -> Result<Answer> {
        let mut request = Request::get(format!("/client/a1/http/{target}/"));
        if let Some(traceparent) = traceparent {
            request = request.header("traceparent", traceparent);
        }
        let request = request.body(Full::default())?;
        Client::connect(entry).await?.ask(request).await
    };

    // Without a valid trace id in the request, the refusal contains a new one.
    let closed_port = free_port()?.to_string();
    let mut traces = Vec::new();
    for traceparent in [None, Some(format!("00-{TRACE}-0000000000000000-01"))] {
        let refused = send_request(&closed_port, traceparent).await?;
        ensure!(refused.status == 502 && refused.mesh_error() == "refused");
        let trace = refused.headers.get("x-mesh-trace").context("no trace")?;
        traces.push(trace.to_str()?.to_owned());
    }
    ensure!(
        traces[0] != traces[1] && !traces.contains(&TRACE.to_owned()),
        "{traces:?}"
    );

    // A valid trace id is kept.
    let traceparent = format!("00-{TRACE}-00f067aa0ba902b7-01");
    let refused = send_request(&closed_port, Some(traceparent.clone())).await?;
    ensure!(refused.headers["x-mesh-trace"] == TRACE);
    traces.push(TRACE.to_owned());

    // A connection that is reused for further requests is logged when it closes. Each request on it logs the trace id
    // with which the connection was dialled.
    let target = web::start().await?;
    let dialled = "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";
    let later = "bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb";
    for trace in [dialled, later] {
        let traceparent = format!("00-{trace}-00f067aa0ba902b7-01");
        let answer = send_request(&target.addr.to_string(), Some(traceparent)).await?;
        ensure!(!answer.headers.contains_key("x-mesh-trace"), "{answer:?}");
    }
    traces.push(dialled.to_owned());
    let mut second = fleet.proxies[1]
        .process
        .take()
        .context("the process is not running")?;
    second.signal("TERM")?;
    ensure!(second.wait()?.success(), "{}", second.log());
    let line = format!("trace={later} dial_trace={dialled}");
    ensure!(second.log().contains(&line), "{}", second.log());

    let first = fleet.proxies[0]
        .process
        .as_mut()
        .context("the process is not running")?;
    let nodes = [&mut second, first, &mut fleet.agents[0].process];
    for (node, kinds) in nodes.into_iter().zip([
        &["kind=\"http\"", "kind=\"dial\""][..],
        &["kind=\"dial\""],
        &["kind=\"served\""],
    ]) {
        for trace in &traces {
            node.wait_for_log(trace)?;
            let log = node.log();
            for kind in kinds {
                let found = log
                    .lines()
                    .filter(|line| line.contains("access") && line.contains(kind))
                    .any(|line| line.contains(trace.as_str()));
                ensure!(found, "{trace} is not in a line with {kind}:\n{log}");
            }
        }
    }
    Ok(())
}
