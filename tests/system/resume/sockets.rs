//! The test holds both sockets of a stream, and so sees whether it continues, ends in order or is reset.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::binary::Process;
use mesh_harness::probe::PATIENCE;
use mesh_harness::processes::SHORT_TIMERS;

use super::fleet::Restartable;
use crate::agents::support::until;
use crate::forward::support::Forward;

#[test]
fn socks_connection_survives_a_restart() -> Result {
    let (mut site, target) = (Restartable::start(None, 2, "")?, Target::new()?);
    let forward = site.forward("alice", "--socks 0:a1", 1)?;
    let mut client = connect(forward.local(0)?)?;
    let mut reply = [0; 10];
    client.write_all(&[5, 1, 0])?;
    client.read_exact(&mut reply[..2])?;
    let [high, low] = target.address.port().to_be_bytes();
    client.write_all(&[5, 1, 0, 1, 127, 0, 0, 1, high, low])?;
    client.read_exact(&mut reply)?;
    assert_eq!(reply[..2], [5, 0]);
    let mut ends = Ends([client, target.accept()?]);
    for proxy in 0..2 {
        ends.exchange()?;
        site.restart_in_order(proxy)?;
    }
    ends.close()?;
    forward.stop()
}

/// The stream of bob has the same timeout and continues, so the outage alone does not explain the resets.
#[test]
fn user_denied_meanwhile_does_not_resume() -> Result {
    let (mut site, target) = (Restartable::start(None, 1, SHORT_TIMERS)?, Target::new()?);
    let (mut alice, denied) = target.open(&site, "alice", "20s")?;
    let (bob, allowed) = target.open(&site, "bob", "20s")?;
    site.kill_proxies()?;
    alice.wait_for("paused")?;
    site.deny("proxy-1", "user:alice\n")?;
    site.start_proxies()?;
    allowed.close().with_context(|| bob.0.log())?;
    for socket in denied.0 {
        expect_reset(socket).with_context(|| alice.0.log())?;
    }
    Ok(())
}

#[test]
fn both_sockets_are_reset_after_the_timeout() -> Result {
    let (mut site, target) = (Restartable::start(None, 1, SHORT_TIMERS)?, Target::new()?);
    let (mut forward, ends) = target.open(&site, "alice", "1s")?;
    site.kill_proxies()?;
    ends.0.into_iter().try_for_each(expect_reset)?;
    let ended = forward.wait_for("pause_ended")?;
    ensure!(ended["resumed"] == 0 && ended["reset"] == 1, "{ended}");
    ensure!(ended["message"].to_string().contains("--resume"), "{ended}");
    forward.stop()
}

#[test]
fn a_second_agent_ends_a_stream_only_when_the_first_has_gone() -> Result {
    let (site, target) = (Restartable::start(None, 1, SHORT_TIMERS)?, Target::new()?);
    let (mut forward, mut ends) = target.open(&site, "alice", "10m")?;
    let mut second = site.second_agent()?;
    site.signal_agent("STOP")?;
    forward.wait_for("paused")?;
    second.wait_for_log("no_agent")?;
    site.signal_agent("CONT")?;
    ends.exchange()?;

    site.signal_agent("KILL")?;
    let [client, _] = ends.0;
    expect_reset(client).with_context(|| forward.0.log())
}

#[test]
fn stdio_fails_after_the_timeout() -> Result {
    let (mut site, target) = (Restartable::start(None, 1, SHORT_TIMERS)?, Target::new()?);
    let options = format!("--resume 1s --stdio a1/{}", target.address);
    let (mut stdio, _input) = Process::spawn_with_input(site.forward_command("alice", &options)?)?;
    let mut socket = target.accept()?;
    socket.write_all(b"the first row\n")?;
    stdio.wait_for_log("the first row")?;
    site.kill_proxies()?;
    let (status, log) = (stdio.wait()?, stdio.log());
    ensure!(
        status.code() == Some(1) && log.contains("broke") && log.contains("--resume"),
        "{status}:\n{log}"
    );
    expect_reset(socket)
}

struct Target {
    listener: TcpListener,
    address: SocketAddr,
}

impl Target {
    fn new() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        Ok(Self { listener, address })
    }

    fn accept(&self) -> Result<TcpStream> {
        let mut accepted = None;
        until("the agent connects to the target", || {
            accepted = self.listener.accept().ok();
            Ok(accepted.is_some())
        })?;
        let (socket, _) = accepted.context("no connection")?;
        socket.set_read_timeout(Some(PATIENCE))?;
        Ok(socket)
    }

    /// Starts a forward with this value of `--resume`, and opens a stream through it.
    fn open(&self, site: &Restartable<'_>, user: &str, resume: &str) -> Result<(Forward, Ends)> {
        let options = format!("--resume {resume} 0:a1/{}", self.address);
        let forward = site.forward(user, &options, 1)?;
        let mut ends = Ends([connect(forward.local(0)?)?, self.accept()?]);
        ends.exchange()?;
        Ok((forward, ends))
    }
}

/// The sockets of the client and of the target.
struct Ends([TcpStream; 2]);

impl Ends {
    fn exchange(&mut self) -> Result {
        for (from, to) in [(0, 1), (1, 0)] {
            let mut received = [0; 4];
            self.0[from].write_all(b"ping")?;
            self.0[to].read_exact(&mut received)?;
            assert_eq!(&received, b"ping");
        }
        Ok(())
    }

    /// Checks that each direction still works, and ends in order.
    fn close(mut self) -> Result {
        self.exchange()?;
        for (from, to) in [(0, 1), (1, 0)] {
            self.0[from].shutdown(Shutdown::Write)?;
            assert_eq!(self.0[to].read(&mut [0])?, 0);
        }
        Ok(())
    }
}

fn connect(address: SocketAddr) -> Result<TcpStream> {
    let socket = TcpStream::connect(address)?;
    socket.set_read_timeout(Some(PATIENCE))?;
    Ok(socket)
}

fn expect_reset(mut socket: TcpStream) -> Result {
    let read = socket.read(&mut [0]).map_err(|error| error.kind());
    ensure!(read == Err(ErrorKind::ConnectionReset), "{read:?}");
    Ok(())
}
