//! How intercepts end, and what they survive.

use mesh_harness::Result;
use serde_json::Value;

use super::staging::{A1, Staging};
use super::support::{DEV, ROOT};

#[test]
fn lost_developer_delays_at_most_one_request() -> Result {
    let staging = Staging::start()?;
    let alice = staging.developer("alice", "a1/web --intercept 3001")?;
    let request = format!("{} {A1}", alice.header()?);
    for signal in ["STOP", "KILL"] {
        staging
            .office
            .laptop
            .signal_session(&alice.session, "CONT")?;
        staging.wait_for_response(&request, "alice")?;
        let before = staging.intercepted("original")?;
        staging
            .office
            .laptop
            .signal_session(&alice.session, signal)?;
        // More at once than there are idle reverse connections.
        assert_eq!(
            staging.curl(&format!(
                "-Z --parallel-immediate {request}'/[1-12]' | grep -c original"
            ))?,
            "12"
        );
        // The agent waits only for active sessions.
        assert_ne!(
            intercept(&staging)?["activity"]["state"].as_str().unwrap(),
            "active"
        );
        assert_eq!(
            staging.curl(&format!(
                "-d body {request}'/[1-200]' | grep -c '^original .'"
            ))?,
            "200"
        );
        assert_eq!(staging.intercepted("original")? - before, 212);
    }
    assert!(!alice.session.log().contains("received /1"));
    Ok(())
}

#[test]
fn intercept_survives_a_proxy_drain() -> Result {
    let mut staging = Staging::start()?;
    let alice = staging.developer("alice", "a1/web --intercept 3001")?;
    let office = &mut staging.office;
    let script = format!(
        "sh -ec \"until [ -e /shared/stop ]; do curl -fsS {} {A1}; sleep 0.02; done\"",
        alice.header()?
    );
    let mut requests = office.remote.start(ROOT, &script, "alice")?;
    let _next = office
        .remote
        .start(ROOT, "mesh --config /shared/p2.toml", "proxy started")?;
    office.agent.wait_for_logs("connected to a proxy", 2)?;
    office.proxy.signal("TERM")?;
    assert!(office.proxy.wait()?.success());
    requests.wait_for_logs("alice", requests.log().lines().count() + 10)?;
    staging.sh("touch /shared/stop")?;
    assert!(
        requests.wait()?.success() && requests.log().lines().all(|line| line == "alice"),
        "{}",
        requests.log()
    );
    Ok(())
}

#[test]
fn operator_sees_and_ends_an_intercept() -> Result {
    let mut staging = Staging::start()?;
    let mut alice = staging.developer("alice", "a1/web")?;
    let laptop = &staging.office.laptop;
    laptop.sh(
        DEV,
        "mesh session intercept 3001 --all; eventually 'mesh session list | grep \"all requests\"'",
    )?;
    assert_eq!(staging.curl(A1)?, "alice");
    assert!(
        staging
            .sh("mesh status --admin http://127.0.0.1:7480")?
            .contains("user:alice")
    );
    staging.wait_for_response("127.0.0.1:7480/metrics", "mesh_agent_intercepts 1")?;

    let end = format!(
        "-X DELETE -o /dev/null -w '%{{http_code}}' 127.0.0.1:7480/api/v1/intercepts/{}",
        intercept(&staging)?["id"]
    );
    assert_eq!(staging.curl(&end)?, "204");
    alice
        .session
        .wait_for_log("the operator of a1 ended this intercept")?;
    assert_eq!(
        staging.curl(&format!("{A1} --next {end}"))?,
        "original\n404"
    );
    staging.wait_for_response("127.0.0.1:7480/metrics", "mesh_agent_intercepts 0")?;
    staging
        .office
        .agent
        .wait_for_logs("who=user:alice action=intercept ", 2)
}

#[test]
fn closed_port_is_reported_and_a_closed_session_reserves_nothing() -> Result {
    let staging = Staging::start()?;
    let mut alice = staging.developer("alice", "a1/web --intercept 3005 --all")?;
    let response = staging.curl(&format!("-i {A1}"))?;
    assert!(
        response.starts_with("HTTP/1.1 502")
            && response.contains("nothing listens on alice's port 3005"),
        "{response}"
    );
    assert_eq!(staging.intercepted("refused")?, 1);
    alice.session.signal("TERM")?;
    alice.session.wait()?;
    assert_eq!(intercept(&staging)?, Value::Null);
    assert_eq!(staging.curl(A1)?, "original");
    Ok(())
}

#[test]
fn verbs_change_the_intercepts_of_a_running_session() -> Result {
    let staging = Staging::start()?;
    let laptop = &staging.office.laptop;
    laptop.exits(
        DEV,
        "mesh session intercept 3001",
        1,
        "no session is running",
    )?;
    let _alice = staging.developer("alice", "a1/web")?;
    let _outside = laptop.start(
        DEV,
        "nodejs /shared/service.js outside 127.0.0.1 3003",
        "service is ready",
    )?;
    for (arguments, expected) in [
        ("3001 --all", "alice"),
        ("3003 --all", "outside"),
        ("web --stop", "original"),
        ("3001 --all", "alice"),
        ("--stop", "original"),
    ] {
        laptop.sh(DEV, &format!("mesh session intercept {arguments}"))?;
        assert_eq!(staging.curl(A1)?, expected, "{arguments}");
    }
    let stopped = laptop.sh(DEV, "mesh session expose 3001; mesh session expose --stop")?;
    assert!(
        stopped.contains("stopped: requests to web-alice"),
        "{stopped}"
    );
    for verb in ["intercept", "expose"] {
        laptop.exits(DEV, &format!("mesh session {verb}"), 2, "PORT")?;
        laptop.exits(
            DEV,
            &format!("mesh session {verb} 4040"),
            1,
            "this session's inspector",
        )?;
    }
    assert_eq!(
        laptop.sh(
            DEV,
            "mesh session exec a1/web --intercept 3001 --all -- curl -sS web"
        )?,
        "alice"
    );
    staging.wait_for_response(A1, "original")
}

#[test]
fn programs_notice_that_a_caller_has_left() -> Result {
    let mut staging = Staging::start()?;
    let mut alice = staging.developer("alice", "a1/web --intercept 3001")?;
    let (remote, laptop) = (&staging.office.remote, &staging.office.laptop);
    let flagged = format!("curl {} {A1}", alice.header()?);
    let programs = [&mut staging.original, &mut alice.session];
    let mut calls = Vec::new();
    for (host, curl, program) in [
        (remote, format!("curl {A1}"), 0),
        (remote, flagged, 1),
        (laptop, "mesh session exec a1/web -- curl web".into(), 1),
    ] {
        for version in ["--http1.1", "--http2-prior-knowledge"] {
            for (kind, ready) in [("poll", "> GET"), ("stream", "event")] {
                let path = format!("/endless/{}/{kind}", calls.len());
                let caller = host.start(DEV, &format!("{curl}{path} -svN {version}"), ready)?;
                programs[program].wait_for_log(&format!("began {path}"))?;
                caller.signal("TERM")?;
                calls.push((program, path, caller));
            }
        }
    }
    for (program, path, _caller) in calls {
        programs[program].wait_for_log(&format!("abandoned {path}"))?;
    }
    Ok(())
}

#[test]
fn developer_learns_why_requests_do_not_arrive() -> Result {
    let staging = Staging::start()?;
    let mut alice = staging.developer("alice", "a1/web --intercept 3001 --all --expose 3001")?;
    for options in ["--intercept 3002 --all", "--expose 3002"] {
        // As on a second machine, which does not find the running session.
        let second =
            format!("XDG_STATE_HOME=$HOME/other mesh session exec a1/web {options} -- true");
        staging
            .office
            .laptop
            .exits(DEV, &second, 125, "if it was killed, try again")?;
    }
    let callers = format!(
        "sh -c 'echo calling; curl -sZ --parallel-immediate --parallel-max 70 \"{A1}/stall/alice#[1-99999]\"'"
    );
    let _callers = staging.office.remote.start(ROOT, &callers, "calling")?;
    alice.session.wait_for_log("uses all 64 connections")
}

#[test]
fn service_listener_follows_reloads() -> Result {
    let mut staging = Staging::start()?;
    staging.office.reconfigure(":81\"", ":83\"")?;
    staging.wait_for_response("127.0.0.1:83", "original")?;
    staging.sh(&format!("eventually ! curl {A1}")).map(drop)
}

/// Returns the first intercept in the status of a1.
fn intercept(staging: &Staging) -> Result<Value> {
    let status: Value = serde_json::from_str(&staging.curl("127.0.0.1:7480/api/v1/status")?)?;
    Ok(status["agent"]["intercepts"][0].clone())
}
