//! Refused connections, and how often the user is informed.

use std::fs;
use std::io::ErrorKind;

use mesh_harness::command_line::exits;
use mesh_harness::ports::free_port;
use mesh_harness::services::{Service, echoes};
use mesh_harness::{Result, probe};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::support::{Forward, Forwarding, Setup, count};

async fn assert_reset(forward: &Forward, index: usize) -> Result {
    let local = forward.local(index)?;
    let used = async {
        let mut stream = TcpStream::connect(local).await?;
        stream.read_to_end(&mut Vec::new()).await
    };
    // The forward itself may refuse a connection before the client knows that it is open.
    let error = used.await.expect_err("refused");
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_absent_agent_is_reported_without_a_dial() -> Result {
    let echo = Service::echo().await?;
    let mesh = Forwarding::start(1, &[echo.rule()])?;
    let mut forward = mesh.forward(&[&format!("0:a1/{}", echo.addr), "0:a2/service:web"])?;
    let warning = forward.wait_for("warning")?.to_string();
    assert!(warning.contains("the agent a2 is offline"), "{warning}");
    assert_eq!(forward.events_of("warning")?.len(), 1);
    assert_eq!(echo.accepted(), 0);
    forward.stop()
}

#[test]
fn a_refused_user_gets_the_same_warning_for_an_absent_agent() -> Result {
    let setup = Setup {
        proxy: "[[grant]]\nwho = ['user:bob']\nmay = ['dial']\n",
        ..Setup::default()
    };
    let mesh = Forwarding::start_as(1, &[], setup)?;
    let mut forward = mesh.forward(&["0:a1/service:web", "0:a2/service:web"])?;
    forward.until(|events| count(events, "warning") == 2)?;
    let warnings = forward.events_of("warning")?;
    let (present, absent) = (warnings[0].to_string(), warnings[1].to_string());
    assert!(present.contains("user:alice may not dial"), "{present}");
    assert_eq!(present.replace("a1", "a2"), absent);
    forward.stop()
}

#[test]
fn each_forward_to_an_agent_is_checked() -> Result {
    let setup = Setup {
        proxy: "[[grant]]\nwho = ['user:alice']\nmay = ['dial']\ntargets = ['service:web']\n",
        ..Setup::default()
    };
    let mesh = Forwarding::start_as(1, &[], setup)?;
    let mut forward = mesh.forward(&["0:a1/service:web", "0:a1/service:db"])?;
    let warning = forward.wait_for("warning")?.to_string();
    assert!(warning.contains("may not dial service:db"), "{warning}");
    forward.stop()
}

#[test]
fn the_suggested_grant_can_be_pasted() -> Result {
    let setup = Setup {
        proxy: "[[grant]]\nwho = ['user:bob']\nmay = ['dial']\n",
        ..Setup::default()
    };
    let mesh = Forwarding::start_as(1, &[], setup)?;
    let proxy = mesh.quic(0).to_string();
    let config = fs::read_to_string(mesh.dir().join("proxy-1.toml"))?;
    for command in [
        &["explain", "a1/unix:/a\"], b"][..],
        &["agents", "kick", "a1"],
    ] {
        let args = [
            command,
            &["--proxy", &proxy, "--identity", "certs/alice.pem"],
        ]
        .concat();
        let (stdout, stderr) = exits(mesh.dir(), &args, 1)?;
        let output = stdout + &stderr;
        let lines = output.lines().skip_while(|line| line.trim() != "[[grant]]");
        let grant: Vec<_> = lines.take_while(|line| line.starts_with(' ')).collect();
        assert!(grant.len() >= 3, "{output}");
        fs::write(
            mesh.dir().join("new.toml"),
            format!("{config}{}\n", grant.join("\n")),
        )?;
        exits(mesh.dir(), &["config", "check", "--config", "new.toml"], 0)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_refusal_reason_is_reported_once() -> Result {
    let echo = Service::echo().await?;
    let closed = free_port()?;
    let mesh = Forwarding::start(1, &[echo.rule(), closed.to_string()])?;
    let mut forward = mesh.forward(&[
        "0:nobody/127.0.0.1:22",
        "0:a1/127.0.0.1:1",
        &format!("0:a1/{closed}"),
        "0:a1/service:none",
        &format!("0:a1/{}", echo.addr),
    ])?;
    let expected = [
        ("no_agent", "no agent `nobody` is connected"),
        ("not_allowed", "127.0.0.1:1"),
        ("refused", "refused"),
        ("bad_target", "none"),
    ];
    for (index, (reason, words)) in expected.iter().enumerate() {
        for _ in 0..20 {
            assert_reset(&forward, index).await?;
        }
        forward.until(|events| {
            let mut of_it = events.iter().filter(|event| event["reason"] == *reason);
            of_it.any(|event| {
                event["message"]
                    .as_str()
                    .is_some_and(|text| text.contains(words))
            })
        })?;
    }
    let refusals = forward.events_of("refused")?;
    assert_eq!(refusals.len(), expected.len(), "{refusals:#?}");
    assert!(refusals.iter().all(|event| event["untold"] == 0));
    assert_eq!(refusals[0]["remote"], "nobody/127.0.0.1:22");
    // Other forwards still work.
    echoes(forward.local(4)?, b"still here").await?;
    forward.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_are_bounded() -> Result {
    let echo = Service::echo().await?;
    let mesh = Forwarding::start(1, &[echo.rule()])?;
    let spec = format!("0:a1/{}", echo.addr);
    let mut forward = mesh.forward_with(&["--connections-max", "3"], &[&spec])?;
    let local = forward.local(0)?;
    let mut open = Vec::new();
    for _ in 0..3 {
        let mut stream = TcpStream::connect(local).await?;
        stream.write_all(b"x").await?;
        stream.read_exact(&mut [0]).await?;
        open.push(stream);
    }
    for _ in 0..10 {
        assert_reset(&forward, 0).await?;
    }
    let event = forward.wait_for("refused")?;
    assert_eq!(event["reason"], "overloaded");
    assert!(event["message"].to_string().contains("--connections-max"));
    assert_eq!(forward.events_of("refused")?.len(), 1);
    // A closed connection frees its place.
    for stream in &mut open {
        stream.shutdown().await?;
        assert_eq!(stream.read(&mut [0]).await?, 0);
    }
    mesh.no_streams(0).await?;
    probe::eventually("another connection is accepted", || echoes(local, b"room")).await?;
    forward.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_without_a_proxy_is_reset_with_a_reason() -> Result {
    let echo = Service::echo().await?;
    let mut mesh = Forwarding::start(1, &[echo.rule()])?;
    let mut forward = mesh.forward(&[&format!("0:a1/{}", echo.addr)])?;
    let local = forward.local(0)?;
    echoes(local, b"before").await?;
    mesh.kill_proxy(0)?;
    assert_reset(&forward, 0).await?;
    let event = forward.wait_for("refused")?;
    assert!(
        ["no_proxy", "lost"].contains(&event["reason"].as_str().unwrap_or_default()),
        "{event}"
    );
    let event = forward.wait_for("unreachable")?;
    assert_eq!(event["failures"][0]["at"], mesh.quic(0).to_string());
    mesh.restart_proxy(0)?;
    probe::eventually("the target is reachable again", || echoes(local, b"after")).await?;
    forward.stop()
}
