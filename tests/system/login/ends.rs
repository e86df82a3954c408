//! Open connections at the end of a login by single sign-on.

use std::io::{ErrorKind, Read as _, Write as _};
use std::process::ChildStdin;

use certs::format_utc;
use mesh_harness::Result;
use mesh_harness::binary::{self, Process};
use mesh_harness::ports::free_port;
use mesh_harness::processes::CLUSTER;
use mesh_harness::sso::{Forward, Laptop, SsoFleet, wait, wait_for};
use mesh_harness::wall_clock::MovableClock;

/// Commands warn of a login that ends so soon. The provider's tokens last longer, so a login works after that time.
const SHORT_SECS: i64 = 300;

fn start_forward(sso: &SsoFleet, laptop: &Laptop) -> Result<Forward> {
    let address = free_port()?;
    let line = format!("forward {}:{}", address.port(), sso.granted());
    let mut process = laptop.begin(&line)?.process;
    process.wait_for_log("ready: ")?;
    Ok(Forward { address, process })
}

fn exchange(stdio: &mut Process, input: &mut ChildStdin, line: &str) -> Result {
    writeln!(input, "{line}")?;
    stdio.wait_for_log(line)
}

/// Waits until streams have moved to another connection `count` times.
fn wait_for_moves(sso: &SsoFleet, count: f64) -> Result {
    wait_for("the moves of the streams", || {
        let metrics = wait(Box::pin(binary::metrics(sso.fleet.agents[0].admin))).ok()?;
        let moves = metrics
            .get(r#"mesh_agent_resumptions_total{result="ok"}"#)
            .ok()?;
        (moves >= count).then_some(())
    })
}

#[test]
fn streams_survive_a_timely_login() -> Result {
    let clock = MovableClock::new()?;
    let (sso, laptop) = SsoFleet::with_login()?;
    let mut forward = start_forward(&sso, &laptop)?;
    let mut stream = forward.connect()?;
    // This one keeps the first certificate, and shows when the proxy cuts it.
    let witness = Laptop::new()?;
    sso.login(&witness)?.expect(0, "")?;

    sso.replace_login(&laptop, "sso-alice", SHORT_SECS)?;
    sso.replace_login(&witness, "sso-alice", SHORT_SECS)?;
    let (mut cut, mut cut_input) = sso.start_stdio(&witness)?;
    exchange(&mut cut, &mut cut_input, "witness")?;
    let (mut stdio, mut input) = sso.start_stdio(&laptop)?;
    stdio.wait_for_log("expires at")?;
    exchange(&mut stdio, &mut input, "first line")?;
    forward.process.wait_for_log("expires at")?;
    stream.write_all(b"before ")?;
    // The forward's stream has moved once already, to the short login.
    wait_for_moves(&sso, 1.0)?;
    laptop.login("login")?.expect(0, "sso-alice")?;
    wait_for_moves(&sso, 3.0)?;
    clock.set_ahead(SHORT_SECS + 10)?;

    assert_eq!(cut.wait()?.code(), Some(1));
    stream.write_all(b"after")?;
    let mut received = [0; 12];
    stream.read_exact(&mut received)?;
    assert_eq!(&received, b"before after");
    exchange(&mut stdio, &mut input, "still here")?;
    for log in [forward.process.log(), stdio.log()] {
        assert_eq!(log.matches("warning: ").count(), 1, "{log}");
    }
    Ok(())
}

#[test]
fn the_end_cuts_connections_and_a_forward_waits_for_a_late_login() -> Result {
    let clock = MovableClock::new()?;
    let (sso, laptop) = SsoFleet::with_login()?;
    let mut forward = start_forward(&sso, &laptop)?;
    let mut stream = forward.connect()?;
    let end = format_utc(sso.replace_login(&laptop, "sso-alice", SHORT_SECS)?);
    let (mut stdio, mut input) = sso.start_stdio(&laptop)?;
    stdio.wait_for_log("expires at")?;
    exchange(&mut stdio, &mut input, "open")?;
    wait_for_moves(&sso, 1.0)?;
    clock.set_ahead(SHORT_SECS + 10)?;

    let line = format!("the login to {CLUSTER} expired at {end}: run `mesh login`");
    assert_eq!(stdio.wait()?.code(), Some(1));
    let log = stdio.log();
    let after_warning: Vec<_> = log.lines().skip(1).collect();
    let error = format!("error: the connection to {} broke: {line}", sso.granted());
    assert_eq!(after_warning, ["open", &error]);

    forward.process.wait_for_log(&format!("warning: {line}"))?;
    let cut = stream.read(&mut [0]).unwrap_err();
    assert_eq!(cut.kind(), ErrorKind::ConnectionReset);
    assert!(forward.echoes().is_err());
    forward.process.wait_for_log(&format!("ended: {line}"))?;
    let log = forward.process.log();
    assert!(!log.contains("lost") && !log.contains("paused"), "{log}");

    laptop.login("login")?.expect(0, "sso-alice")?;
    forward.process.wait_for_logs("connected to", 2)?;
    forward.echoes()
}
