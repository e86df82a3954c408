//! `mesh explain`: the path to a target, and the step that blocks it.

use std::net::SocketAddr;

use anyhow::{Context as _, ensure};
use http::Request;
use http_body_util::{BodyExt as _, Full};
use mesh_harness::binary;
use mesh_harness::http::Client;
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::services::Service;
use mesh_harness::{Result, probe};
use node::admin_api::{Explanation, Step, StepState};

const GRANT: &str = "[[grant]]\nwho = [\"user:bob\"]\nmay = [\"dial\"]\nagents = [\"a1\"]\n\
    [[grant]]\nwho = [\"ingress:*\"]\nmay = [\"dial\"]\n\
    [[grant]]\nwho = [\"user:*\"]\nmay = [\"read\"]\n";

/// Runs `mesh explain` with the options `by`; the exit code must match the result.
fn explain(fleet: &Fleet, by: &[&str], what: &[&str], reachable: bool) -> Result<Explanation> {
    let args = [&["explain"], what, &["--json"], by].concat();
    let (stdout, stderr) = fleet.exits(&args, if reachable { 0 } else { 1 })?;
    let explanation: Explanation = serde_json::from_str(&stdout).context(stderr)?;
    ensure!(explanation.reachable == reachable, "{explanation:?}");
    Ok(explanation)
}

fn blocked(explanation: &Explanation) -> Result<&Step> {
    let is_blocked = |step: &&Step| step.state == StepState::Blocked;
    let mut blocked = explanation.steps.iter().filter(is_blocked);
    let step = blocked.next().with_context(|| format!("{explanation:?}"))?;
    ensure!(blocked.next().is_none(), "{explanation:?}");
    Ok(step)
}

/// The first event that the admin page of a proxy receives.
async fn first_event(admin: SocketAddr) -> Result<String> {
    let mut client = Client::connect(admin).await?;
    let request = Request::get("/api/v1/events").body(Full::default())?;
    let mut events = client.send(request).await?.into_body();
    let mut event = Vec::new();
    while !event.ends_with(b"\n\n") {
        let frame = events.frame().await.context("the events ended")??;
        event.extend_from_slice(frame.data_ref().context("no data")?);
    }
    Ok(String::from_utf8(event)?)
}

/// `mesh explain` does not count as a user's dial: neither the proxies nor the agent count it or list it as refused.
#[tokio::test]
async fn explain_does_not_count_as_a_dial() -> Result {
    let mut fleet = Fleet::new(2, 1)?;
    fleet.start_proxy(0, 1, "")?;
    fleet.start_proxy(1, 1, "")?;
    fleet.start_agent(1, &[0], 1)?;
    fleet.until_ok(0)?;
    fleet.until_ok(1)?;
    let closed_port = free_port()?.to_string();
    for proxy in &fleet.proxies {
        let url = proxy.url();
        let by = ["--admin", url.as_str()];
        explain(&fleet, &by, &["a1"], true)?;
        explain(&fleet, &by, &["a1", &closed_port], false)?;
        explain(&fleet, &by, &["a2"], false)?;
    }
    for proxy in &fleet.proxies {
        let metrics = binary::metrics(proxy.admin).await?;
        let dials = metrics.sum("mesh_dials_total");
        ensure!(dials == 0.0, "{}: {dials} dials", proxy.name);
        let page = first_event(proxy.admin).await?;
        ensure!(page.contains("\"refusals\":[]"), "{}: {page}", proxy.name);
    }
    let metrics = binary::metrics(fleet.agents[0].admin).await?;
    let served = metrics.sum("mesh_agent_dials_total");
    ensure!(served == 0.0, "{served} dials");
    Ok(())
}

/// The agent is connected to the first proxy, and the second one explains the path.
#[tokio::test]
async fn explain_reports_each_step_and_the_remedy() -> Result {
    let mut fleet = Fleet::new(2, 1)?;
    fleet.start_proxy(0, 1, GRANT)?;
    fleet.start_proxy(1, 1, GRANT)?;
    fleet.start_agent(1, &[0], 1)?;
    fleet.until_ok(0)?;
    fleet.until_ok(1)?;
    let service = Service::echo().await?;
    let target = service.addr.to_string();
    let urls: Vec<String> = fleet
        .proxies
        .iter()
        .map(mesh_harness::processes::Proxy::url)
        .collect();
    let by = &["--admin", urls[1].as_str()];

    let found = explain(&fleet, by, &["a1", &target], true)?;
    let steps: Vec<&str> = found.steps.iter().map(|step| step.step.as_str()).collect();
    ensure!(
        steps
            == [
                "proxy", "name", "grant", "peers", "route", "peer", "link", "target"
            ],
        "{found:?}"
    );
    ensure!(
        found
            .steps
            .iter()
            .all(|step| step.state == StepState::Ok || step.step == "link")
    );
    ensure!(found.steps[5].found.contains("proxy-1") && found.steps[7].seconds.is_some());
    ensure!(found.principal == format!("ingress:{}", fleet.proxies[1].http));
    // The command made a real dial, through both proxies and the agent.
    fleet.agents[0].process.wait_for_log(&found.trace)?;
    let found = explain(&fleet, &["--admin", &urls[0]], &["a1"], true)?;
    ensure!(
        found.steps.iter().any(|step| step.step == "session"),
        "{found:?}"
    );

    let closed_port = free_port()?.to_string();
    for (what, step, text, remedy) in [
        (
            &["a1", &closed_port][..],
            "target",
            "refused",
            "does the service run",
        ),
        (
            &["a1", "127.0.0.2:80"],
            "target",
            "does not allow",
            "agent.allow",
        ),
        (&["a11", &target], "route", "there is a1", "mesh doctor"),
        (&["a1.other.example.org"], "name", "neither", "[[trust]]"),
        (
            &["test.example.com", &target],
            "target",
            "does not allow",
            "proxy.allow",
        ),
        (
            &["service:web"],
            "service",
            "offers the service web",
            "[[service]]",
        ),
        (
            &["a1", &target, "--as", "user:alice"],
            "grant",
            "user:alice may not dial",
            "[[grant]]",
        ),
    ] {
        let found = explain(&fleet, by, what, false)?;
        let blocked = blocked(&found)?;
        ensure!(
            blocked.step == step && blocked.found.contains(text),
            "{what:?}: {blocked:?}"
        );
        // The refusal of an agent arrives as one text, which ends with its remedy.
        let mut advice = blocked.remedy.as_ref().context("no remedy")?.to_string();
        if what[0] == "a1" && step == "target" {
            ensure!(advice.contains("the answer of a1"), "{blocked:?}");
            advice.clone_from(&blocked.found);
        }
        ensure!(advice.contains(remedy), "{what:?}: {blocked:?}");
    }
    let (text, error) = fleet.exits(&["explain", "a1", &closed_port, "--admin", &urls[1]], 1)?;
    ensure!(
        text.starts_with("not reachable: ") && text.contains("\nblocked  target"),
        "{text}"
    );
    ensure!(error.contains("blocked at `target`"), "{error}");
    let (_, error) = fleet.exits(&["explain", "a1", "nonsense", "--admin", &urls[1]], 1)?;
    ensure!(error.contains("target: "), "{error}");

    // Over QUIC, the user's own grants apply.
    for user in ["alice", "bob"] {
        binary::must(fleet.dir(), &["certs", "issue", "user", user, "--dir", "."])?;
    }
    let quic = fleet.proxies[1].quic.to_string();
    let as_user = |identity| ["--proxy", quic.as_str(), "--identity", identity];
    let found = explain(&fleet, &as_user("bob.pem"), &["a1", &target], true)?;
    ensure!(found.principal == "user:bob");
    let found = explain(&fleet, &as_user("alice.pem"), &["a1", &target], false)?;
    ensure!(blocked(&found)?.step == "grant");
    let as_another_user = [
        &["explain", "a1", "--as", "user:bob"][..],
        &as_user("alice.pem"),
    ];
    let (_, error) = fleet.exits(&as_another_user.concat(), 1)?;
    ensure!(error.contains("requires the right `admin`"), "{error}");

    // For a disconnected agent, the time and reason are known.
    fleet.agents[0].process.signal("TERM")?;
    fleet.agents[0].process.wait()?;
    let by = ["--admin", urls[0].as_str()];
    probe::eventually("the agent is gone", || async {
        let found = explain(&fleet, &by, &["a1"], false)?;
        let found = &blocked(&found)?.found;
        let parts = ["a1 is gone: it was connected to proxy-1 until", "cleanly"];
        ensure!(parts.iter().all(|part| found.contains(part)), "{found}");
        Ok(())
    })
    .await
}

/// The agent is connected to the first proxy, and the second one makes the probes.
#[tokio::test]
async fn each_node_logs_who_has_requested_a_probe() -> Result {
    let mut fleet = Fleet::new(2, 1)?;
    let admin = "[[grant]]\nwho = [\"user:bob\"]\nmay = [\"admin\"]\n\
        [[grant]]\nwho = [\"user:alice\"]\nmay = [\"dial\"]\n";
    fleet.start_proxy(0, 1, admin)?;
    fleet.start_proxy(1, 1, admin)?;
    fleet.start_agent(1, &[0], 1)?;
    fleet.until_ok(0)?;
    fleet.until_ok(1)?;
    binary::must(
        fleet.dir(),
        &["certs", "issue", "user", "bob", "--dir", "."],
    )?;
    let service = Service::echo().await?;
    let (url, quic) = (fleet.proxies[1].url(), fleet.proxies[1].quic.to_string());
    for (by, requester) in [
        (&["--admin", url.as_str()][..], "admin listener"),
        (&["--proxy", &quic, "--identity", "bob.pem"], "user:bob"),
    ] {
        for (target, reachable) in [
            (service.addr.to_string(), true),
            (free_port()?.to_string(), false),
        ] {
            let trace = explain(
                &fleet,
                by,
                &["a1", &target, "--as", "user:alice"],
                reachable,
            )?
            .trace;
            let proxies = fleet
                .proxies
                .iter_mut()
                .filter_map(|it| it.process.as_mut());
            for node in proxies.chain([&mut fleet.agents[0].process]) {
                node.wait_for_log(&format!("trace={trace} agent_fqdn="))?;
                let (log, mark) = (node.log(), format!(" probe_by=\"{requester}\""));
                let mut lines = log
                    .lines()
                    .filter(|line| line.contains(" access: ") && line.contains(&trace));
                ensure!(lines.all(|line| line.ends_with(&mark)), "{log}");
            }
        }
    }
    let (traffic, _) = fleet.exits(&["streams", "--by", "user", "--admin", &url], 0)?;
    ensure!(!traffic.contains("alice"), "{traffic}");
    Ok(())
}

#[tokio::test]
async fn explain_shows_the_deny_entries_and_refusals_of_a_user() -> Result {
    let mut fleet = Fleet::new(1, 1)?;
    for user in ["alice", "bob"] {
        binary::must(fleet.dir(), &["certs", "issue", "user", user, "--dir", "."])?;
    }
    fleet.start_proxy(0, 1, "")?;
    fleet.start_agent(1, &[0], 1)?;
    let (url, quic) = (fleet.proxies[0].url(), fleet.proxies[0].quic.to_string());
    let service = Service::echo().await?;
    let (target, closed_port) = (service.addr.to_string(), free_port()?.to_string());
    let as_alice = ["--proxy", quic.as_str(), "--identity", "alice.pem"];
    let closed = format!("a1/{closed_port}");
    let refused = binary::run(
        fleet.dir(),
        &[&["forward", "--stdio", &closed][..], &as_alice].concat(),
    )?;
    ensure!(!refused.status.success());

    let entry = "user:alice issued-before 2099-01-01T00:00:00Z";
    std::fs::write(
        fleet.dir().join("denied.txt"),
        format!("{entry}\nuser:carol\n"),
    )?;
    let (file, staged) = (fleet.dir().join("proxy-1.toml"), fleet.dir().join("staged"));
    let config = std::fs::read_to_string(&file)?;
    std::fs::write(
        &staged,
        config.replace("[tls]\n", "[tls]\ndeny = \"denied.txt\"\n"),
    )?;
    std::fs::rename(staged, file)?;
    let proxy = fleet.proxies[0].process.as_mut().context("no proxy")?;
    proxy.wait_for_log("changed: tls.deny")?;
    let refused = binary::run(fleet.dir(), &[&["agents"][..], &as_alice].concat())?;
    ensure!(!refused.status.success());

    let slashed = format!("a1/{target}");
    for what in [&["a1", target.as_str()][..], &[slashed.as_str()]] {
        let about = |user| {
            fleet.exits(
                &[&["explain"], what, &["--as", user, "--admin", &url]].concat(),
                0,
            )
        };
        let (text, _) = about("user:alice")?;
        for parts in [
            ["warning  deny ", entry, "deny list"],
            [
                "warning  refused ",
                "a connection of user:alice",
                "is denied by proxy-1",
            ],
            ["warning  refused ", "a dial of user:alice", &closed_port],
        ] {
            let has_parts = |line: &str| parts.iter().all(|part| line.contains(part));
            ensure!(text.lines().any(has_parts), "{parts:?}: {text}");
        }
        ensure!(!text.contains("carol"), "{text}");
        let (text, _) = about("user:bob")?;
        ensure!(
            !text.contains("warning  deny") && !text.contains("refused"),
            "{text}"
        );
    }
    Ok(())
}
