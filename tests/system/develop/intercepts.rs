//! Which requests reach a developer.

use mesh_harness::Result;

use super::staging::{A1, A2, INGRESS, Staging};
use super::support::{DEV, ROOT};

#[test]
fn only_flagged_requests_reach_the_developer() -> Result {
    let staging = Staging::start()?;
    let alice = staging.developer("alice", "a1/web --intercept 3001")?;
    let bob = staging.developer(
        "bob",
        "a1/web --intercept web=3002 --path /api --header X-Tenant:blue",
    )?;
    let (flag, to_alice, to_bob) = (alice.flag()?, alice.header()?, bob.header()?);
    for (request, expected) in [
        (format!("{to_alice} {A1}"), "alice"),
        (A1.to_owned(), "original"),
        (
            format!("-H 'X-Mesh-Session: alice-aaaaaaaa' {A1}"),
            "original",
        ),
        (
            format!("-H 'baggage: a=b, mesh-session={flag};c' {A1}"),
            "alice",
        ),
        (format!("-H 'tracestate: a=b,mesh={flag}' {A1}"), "alice"),
        (format!("{to_bob} -H 'x-tenant: blue' {A1}/api/cart"), "bob"),
        (
            format!("{to_bob} -H 'x-tenant: red' {A1}/api/cart"),
            "original",
        ),
        (
            format!("{to_bob} -H 'x-tenant: blue' {A1}/cart"),
            "original",
        ),
        (format!("-H 'x-tenant: blue' {A1}/api/cart"), "original"),
    ] {
        for version in ["--http1.1", "--http2-prior-knowledge"] {
            let request = format!("{version} {request}");
            assert_eq!(staging.curl(&request)?, expected, "{request}");
        }
    }
    assert_eq!(staging.intercepted("developer")?, 8);

    for url in [
        A1,
        &format!("{INGRESS}/service:web/"),
        &format!("{INGRESS}/127.0.0.1:3000/"),
    ] {
        let request = format!("-w '%{{num_connects}} ' {url}");
        assert_eq!(
            staging.curl(&format!(
                "{request} --next {to_alice} {request} --next {request}"
            ))?,
            "original\n1 alice\n0 original\n0",
            "{url}"
        );
    }

    let sum = staging.sh("head -c 5M /dev/urandom | tee large | sha256sum | cut -d' ' -f1")?;
    for (header, name) in [(to_alice.as_str(), "alice"), ("", "original")] {
        assert_eq!(
            staging.curl(&format!("{header} -T large {A1}"))?,
            format!("{name} {sum}")
        );
        let headers = |address| {
            staging.curl(&format!(
                "{header} -H 'Host: web' -H 'x-ODD: 1' {address}/headers"
            ))
        };
        assert_eq!(
            headers(A1)?,
            headers("127.0.0.1:3000")?.replace("original", name)
        );
    }
    // The session flags its own requests.
    assert_eq!(staging.office.exec("curl -sS web")?, "alice");
    // More parallel requests than idle reverse connections.
    assert_eq!(
        staging.curl(&format!(
            "{to_alice} -Z --parallel-immediate --parallel-max 12 '{A1}/[1-48]' | sort | uniq -c | xargs"
        ))?,
        "48 alice"
    );
    Ok(())
}

#[test]
fn an_offer_of_h2c_does_not_hide_later_requests() -> Result {
    let staging = Staging::start()?;
    let alice = staging.developer("alice", "a1/web --intercept 3001")?;
    // The original accepts every upgrade.
    let request = format!("--http2 -m 20 -w '%{{num_connects}} ' {A1}");
    assert_eq!(
        staging.curl(&format!("{request} --next {} {request}", alice.header()?))?,
        "original\n1 alice\n0"
    );
    Ok(())
}

#[test]
fn no_grpc_call_fails_at_the_limits_of_the_original() -> Result {
    let staging = Staging::start()?;
    let _alice = staging.developer("alice", "a1/web --intercept 3001")?;
    let script = staging.office.shared.dir().join("limits.py");
    std::fs::write(script, include_str!("../sites/grpc_limits.py"))?;
    staging.original.signal("KILL")?;
    staging.sh(&format!("eventually '! curl 127.0.0.1:3000'; /usr/bin/python3 /shared/limits.py 127.0.0.1:3000 {A1} web")).map(drop)
}

#[test]
fn two_developers_share_two_agents_with_every_protocol() -> Result {
    let staging = Staging::start()?;
    let _second = staging.second_agent()?;
    let alice = staging.developer("alice", "'a*/web' --intercept 3001")?;
    let bob = staging.developer("bob", "'a*/web' --intercept 3002")?;
    let call = |cases: String| {
        staging.office.remote.start(
            ROOT,
            &format!("/usr/bin/python3 /shared/callers.py original= {cases}"),
            "round complete",
        )
    };
    let mut others = call(format!("bob={}", bob.flag()?))?;
    call(format!("alice={} bob={}", alice.flag()?, bob.flag()?))?
        .wait_for_logs("round complete", 3)?;

    staging
        .office
        .laptop
        .signal_session(&alice.session, "KILL")?;
    let mut orphaned = call(format!("original={} bob={}", alice.flag()?, bob.flag()?))?;
    staging.sh("touch /shared/stop")?;
    for callers in [&mut orphaned, &mut others] {
        assert!(callers.wait()?.success(), "{}", callers.log());
    }
    for (name, program) in [
        ("alice", &alice.session),
        ("bob", &bob.session),
        ("original", &staging.original),
    ] {
        let log = program.log();
        assert_eq!(
            log.matches("received /").count(),
            log.matches(&format!("received /for/{name} ")).count(),
            "{log}"
        );
    }
    Ok(())
}

#[test]
fn intercept_covers_every_agent_of_a_service() -> Result {
    let mut staging = Staging::start()?;
    let alice = staging.developer("alice", "'a*/web' --intercept 3001")?;
    let header = alice.header()?;
    let _late = staging.second_agent()?;
    staging.wait_for_response(&format!("{header} {A2}"), "alice")?;
    assert_eq!(
        staging.curl(&format!("{header} {A1} --next {A2}"))?,
        "alice\noriginal"
    );

    staging.office.agent.signal("TERM")?;
    assert!(staging.office.agent.wait()?.success());
    assert_eq!(staging.curl(&format!("{header} {A2}"))?, "alice");
    staging.office.agent = staging.office.remote.start(
        ROOT,
        "mesh --config /shared/a1.toml",
        "connected to a proxy",
    )?;
    staging.wait_for_response(&format!("{header} {A1}"), "alice")
}

#[test]
fn flags_belong_to_their_user() -> Result {
    let staging = Staging::start()?;
    let laptop = &staging.office.laptop;
    let alice = staging.developer("alice", "a1/web --intercept 3001")?;
    let _bob = staging.developer("bob", "a1/web --intercept 3002 --all")?;
    let _api = laptop.start(
        DEV,
        "mesh forward 9000:a1/service:workloads --identity /shared/bob.pem",
        ":9000",
    )?;
    let get_as_bob = |path: &str| {
        laptop.sh(DEV, &format!(
        r"printf 'GET {path} HTTP/1.1\r\nHost: a1\r\nConnection: upgrade\r\nUpgrade: ptth\r\n\r\n' |
        timeout 60 openssl s_client -quiet -alpn mesh-workloads/1 -cert /shared/bob.pem -key /shared/bob.key 127.0.0.1:9000"))
    };
    let flag = alice.flag()?;
    let refusal = get_as_bob(&format!("/v1/services/web/reverse-connection?flag={flag}"))?;
    assert!(
        refusal.starts_with("HTTP/1.1 403")
            && refusal.contains("the flag of user:bob must begin with"),
        "{refusal}"
    );
    let document = get_as_bob("/v1/workloads/web")?;
    assert!(
        document.contains("user:alice") && !document.contains(&flag),
        "{document}"
    );

    let all = "mesh session intercept 3001 --all";
    laptop.exits(DEV, all, 1, "user:bob intercepts all requests to web since")?;
    assert_eq!(
        staging.curl(&format!("{A1} --next {} {A1}", alice.header()?))?,
        "bob\nalice"
    );
    laptop.sh(DEV, &format!("{all} --path /api"))?;
    assert_eq!(staging.curl(&format!("{A1}/api {A1}"))?, "alice\nbob");
    Ok(())
}

#[test]
fn requests_keep_their_flag_through_another_session() -> Result {
    let staging = Staging::start()?;
    let bob = staging.developer("bob", "a1/web --intercept 3002 --path /headers")?;
    // The newer intercept would win a request with both flags.
    let _alice = staging.developer("alice", "a1/web --intercept 3001 --path /headers --all")?;
    let own = staging.office.exec("printenv MESH_SESSION_FLAG")?;
    let other = bob.flag()?;
    for carrier in [
        "X-Mesh-Session: ",
        "baggage: mesh-session=",
        "tracestate: mesh=",
    ] {
        let call = |flag| {
            staging
                .office
                .exec(&format!("curl -sS -H '{carrier}{flag}' web/headers"))
        };
        let seen = call(&other)?;
        assert!(seen.starts_with("bob ") && !seen.contains(&own), "{seen}");
        let seen = call(&own)?;
        assert!(seen.contains(&format!("mesh-session={own}")), "{seen}");
    }
    // With --all, a program replaces the original, and must propagate the flags of others.
    let seen = staging.curl(&format!(
        "-H 'baggage: mesh-session=carol-aaaaaaaa' {A1}/headers"
    ))?;
    assert!(
        seen.starts_with("alice ") && seen.contains("carol-aaaaaaaa"),
        "{seen}"
    );
    Ok(())
}

#[test]
fn host_header_matches_in_every_http_version() -> Result {
    let staging = Staging::start()?;
    let _alice = staging.developer(
        "alice",
        "a1/web --intercept 3001 --all --header Host:beta.shop",
    )?;
    for version in ["--http1.0", "--http1.1", "--http2-prior-knowledge"] {
        for (host, expected) in [("beta.shop", "alice"), ("web.shop", "original")] {
            let request = format!("{version} -H 'Host: {host}' {A1}");
            assert_eq!(staging.curl(&request)?, expected, "{request}");
        }
    }
    Ok(())
}

#[test]
fn intercepts_need_the_rights_of_a_workload() -> Result {
    let mut staging = Staging::start()?;
    let mut alice = staging.developer("alice", "a1/web --intercept 3001 --all")?;
    assert_eq!(staging.curl(A1)?, "alice");
    staging.office.reconfigure("= true", "= false")?;
    alice.session.wait_for_log("workload.intercept_all")?;
    assert_eq!(staging.curl(A1)?, "original");
    for (user, arguments, code, message) in [
        (
            "carol",
            "a1/jobs --intercept web=3002",
            125,
            "workload.intercept at a1",
        ),
        (
            "bob",
            "a1/web --intercept 3002 --all",
            125,
            "workload.intercept_all at a1",
        ),
        ("bob", "a1/web --expose 3002", 125, "workload.expose at a1"),
        ("bob", "a1/web --intercept cart=3002", 125, "cart"),
        (
            "bob",
            "a1/web --intercept 3002 --header blue",
            2,
            "NAME:VALUE",
        ),
        ("bob", "a1/web --all", 2, "--intercept"),
    ] {
        let command =
            format!("mesh session exec {arguments} --identity /shared/{user}.pem -- true");
        staging.office.laptop.exits(DEV, &command, code, message)?;
    }
    Ok(())
}

#[test]
fn tcp_is_intercepted_as_a_whole() -> Result {
    let staging = Staging::start()?;
    let laptop = &staging.office.laptop;
    laptop.exits(
        DEV,
        "mesh session exec a1/web --intercept db -- true",
        125,
        "--all",
    )?;
    // The server speaks first, and answers after the client's half-close.
    let server = r#"mesh session exec a1/web --intercept db --all -- python3 -uc 'import socket, subprocess
listener = socket.create_server(("127.0.0.1", 8001)); print("service is ready")
while True:
    with listener.accept()[0] as client: subprocess.run("echo hello; wc -c", shell=True, stdin=client, stdout=client)'"#;
    let _session = laptop.start(DEV, server, "service is ready")?;
    let client = ": >reply; (eventually grep hello reply; head -c 1000000 /dev/zero) | busybox nc 127.0.0.1 8100 >reply; cat reply";
    assert_eq!(staging.sh(client)?, "hello\n1000000");
    Ok(())
}

#[test]
fn bytes_are_unchanged_without_an_intercept() -> Result {
    let mut staging = Staging::start()?;
    staging
        .sh("busybox nc -ll -p 3009 -e cat >/dev/null 2>&1 & eventually 'ss -ltn | grep :3009'")?;
    staging.office.reconfigure(":3000", ":3009")?;
    let echo = r"printf 'GET /a/../%%7e HTTP/1.1\r\nhOsT:web \r\nA: 1\nB: 2\r\n folded\r\nA: 3\r\nTransfer-Encoding: chunked\r\n\r\n01;x=y\r\na\r\n0\r\n\r\n' >sent
        head -c 100000 /dev/urandom >>sent; busybox nc 127.0.0.1 81 <sent | cmp - sent";
    staging.sh(echo)?;
    staging
        .office
        .laptop
        .sh(DEV, "mesh session exec a1/web --intercept 3001 -- true")?;
    staging.sh(echo).map(drop)
}

#[test]
fn copies_never_delay_the_original() -> Result {
    let staging = Staging::start()?;
    let mut alice = staging.developer("alice", "a1/web --intercept 3001 --all --copy")?;
    assert!(
        staging
            .curl(&format!("-d hello {A1}/order"))?
            .starts_with("original ")
    );
    alice.session.wait_for_log("received /order 5")?;

    // The program of alice neither reads nor answers these requests.
    assert_eq!(staging.curl(&format!("{A1}/stall/alice"))?, "original");
    alice.session.wait_for_log("stalled")?;
    let sum = staging.sh("head -c 32M /dev/zero | tee large | sha256sum | cut -d' ' -f1")?;
    assert_eq!(
        staging.curl(&format!("-T large {A1}/stall/alice"))?,
        format!("original {sum}")
    );
    staging
        .office
        .laptop
        .signal_session(&alice.session, "STOP")?;
    assert_eq!(
        staging.curl(&format!("'{A1}/[1-200]' | grep -c original"))?,
        "200"
    );
    Ok(())
}

#[test]
fn exposed_port_is_a_service_until_the_session_ends() -> Result {
    let staging = Staging::start()?;
    let mut alice = staging.developer("alice", "a1/web --expose 3001")?;
    alice.session.wait_for_log("web-alice")?;
    let (url, laptop) = (
        format!("{INGRESS}/service:web-alice/"),
        &staging.office.laptop,
    );
    assert_eq!(staging.curl(&format!("{url} {A1}"))?, "alice\noriginal");
    laptop.sh(DEV, "eventually 'mesh services | grep web-alice'; mesh session close; eventually '! mesh services | grep web-alice'")?;
    staging.wait_for_response(&format!("-o /dev/null -w '%{{http_code}}' {url}"), "400")
}
