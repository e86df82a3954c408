//! Two proxies and an agent. The ingresses are at `proxy-1` and the agent is at `proxy-2`, so each dial passes all three.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;

use anyhow::Context as _;
use certs::Kind;
use mesh_harness::binary::Process;
use mesh_harness::curl::curl;
use mesh_harness::ports::free_port;
use mesh_harness::probe::PATIENCE;
use mesh_harness::processes::{Fleet, NodeBuilder};
use mesh_harness::programs::{Finished, command, run};
use mesh_harness::services::Service;
use mesh_harness::{Result, web};
use serde_json::Value;

/// The line of an ingress that requires [`TOKEN`].
pub(super) const TOKEN_AUTH: &str = "auth = { tokens_file = 'tokens.txt' }";

/// The line of an ingress for the certificate of 127.0.0.1.
pub(super) const TLS: &str = "tls = { cert = 'web.pem', key = 'web.key' }";

/// The line of `[tls]` for the deny list.
const DENY: &str = "deny = 'denied.txt'";

pub(super) const TOKEN: &str = "the-token-of-alice-0123456789";

pub(super) struct Gateways {
    /// `proxy-1`, which logs at the level `debug`.
    pub(super) proxy: Process,
    _others: [Process; 2],
    pub(super) socks: SocketAddr,
    pub(super) connect: SocketAddr,
    pub(super) metrics: SocketAddr,
    /// The agent's `service:web`.
    pub(super) web: Service,
    fleet: Fleet,
}

impl Gateways {
    /// Starts the nodes, with further lines for each ingress. The agent `a1` allows 127.0.0.1, `::1` and `localhost`.
    pub(super) async fn start(socks_keys: &str, connect_keys: &str) -> Result<Self> {
        let (fleet, web) = (fleet()?, web::start().await?);
        let (socks, connect) = (free_port()?, free_port()?);
        let (metrics, second) = (fleet.proxies[0].metrics, fleet.proxies[1].quic);
        let mut holder = proxy(&fleet, 1).start()?;
        let agent = fleet
            .agent("a1", &[second])
            .table("agent", "connection_count = 1\nrebalance = false")
            .table("agent", "allow = ['127.0.0.1:*', '[::1]:*', 'localhost:*']")
            .text(&format!(
                "[[service]]\nname = 'web'\naddress = '{}'",
                web.addr
            ))
            .connect()?;
        holder.wait_for_log("agent connected")?;
        let proxy = proxy(&fleet, 0)
            .addresses("proxy", "peers", &[second])
            .listen("metrics", metrics)
            .table("log", "level = 'debug'")
            .ingress("socks5", socks)
            .text(socks_keys)
            .ingress("connect", connect)
            .text(connect_keys)
            .start()?;
        mesh_harness::probe::eventually("proxy-1 is ready", || async {
            let status = mesh_harness::http::get(metrics, "/readyz").await?.status;
            anyhow::ensure!(status == 200, "{status}");
            Ok(())
        })
        .await?;
        Ok(Self {
            proxy,
            _others: [agent, holder],
            socks,
            connect,
            metrics,
            web,
            fleet,
        })
    }

    pub(super) fn dir(&self) -> &Path {
        self.fleet.dir()
    }

    /// Replaces a file atomically, and waits until `proxy-1` has reloaded `key`.
    pub(super) fn reload(&mut self, name: &str, text: &str, key: &str) -> Result {
        self.fleet.write(name, text)?;
        self.proxy.wait_for_log(&format!("changed: {key}"))
    }

    /// Runs `mesh forward --json` as alice, and waits until it is ready.
    pub(super) fn forward(&self, options: &[&str]) -> Result<Process> {
        let proxy = self.fleet.proxies[0].quic.to_string();
        let args = [
            "forward",
            "--json",
            "--identity",
            "alice.pem",
            "--proxy",
            &proxy,
        ];
        let mut forward = Process::start(self.dir(), &[&args, options].concat())?;
        forward.wait_for_log("\"ready\"")?;
        Ok(forward)
    }

    /// Returns a command for a program that runs in the directory.
    pub(super) fn command(&self, program: &str) -> Result<Command> {
        let mut command = command(program)?;
        command.current_dir(self.dir());
        Ok(command)
    }

    /// Runs curl through `proxy`.
    pub(super) fn curl(&self, proxy: &str, args: &[&str]) -> Result<Finished> {
        let mut curl = curl(["--max-time", "60", "--noproxy", "", "--proxy", proxy])?;
        run(curl.args(args).current_dir(self.dir()))
    }

    /// Requests `url` of [`Self::web`] through `proxy`, and returns the request as it has arrived.
    pub(super) fn echoed(&self, proxy: &str, url: &str) -> Result<Value> {
        let text = self.curl(proxy, &[url])?.must()?.text();
        serde_json::from_str(&text).context(text.clone())
    }
}

/// Returns a fleet with the files of alice, and those of [`TOKEN_AUTH`], [`TLS`] and [`DENY`]. Starts no node.
pub(super) fn fleet() -> Result<Fleet> {
    let fleet = Fleet::new(2, 1)?;
    fleet.issue(Kind::User, "alice")?;
    fleet.write("tokens.txt", &format!("alice:{TOKEN}\n"))?;
    fleet.write("denied.txt", "# none\n")?;
    let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=web \
                   -addext subjectAltName=IP:127.0.0.1,DNS:localhost -keyout web.key -out web.pem";
    let mut openssl = command("openssl")?;
    run(openssl
        .args(request.split_whitespace())
        .current_dir(fleet.dir()))?
    .must()?;
    Ok(fleet)
}

/// Begins the config of a proxy of a [`fleet`]. Only the first has the deny list, so no other node ends a stream.
pub(super) fn proxy(fleet: &Fleet, index: usize) -> NodeBuilder<'_> {
    fleet
        .proxy(index)
        .tls(if index == 0 { DENY } else { "" })
        .table(
            "quic",
            &format!("advertise = '{}'", fleet.proxies[index].quic),
        )
        .state_dir()
        .table("proxy", "group = 'test'\ndrain_notice = '0s'")
}

/// Connects, and sends `bytes` without waiting for any reply.
pub(super) fn send(to: SocketAddr, bytes: &[u8]) -> Result<TcpStream> {
    let mut socket = TcpStream::connect(to)?;
    socket.set_read_timeout(Some(PATIENCE))?;
    socket.write_all(bytes)?;
    Ok(socket)
}

/// Sends `bytes`, closes the sending side, and reads to the orderly end.
pub(super) fn exchange(to: SocketAddr, bytes: &[u8]) -> Result<Vec<u8>> {
    let (mut socket, mut received) = (send(to, bytes)?, Vec::new());
    socket.shutdown(Shutdown::Write)?;
    socket.read_to_end(&mut received)?;
    Ok(received)
}

/// The replies of a successful handshake with a password.
pub(super) const SOCKS_SUCCESS: [u8; 14] = [5, 2, 1, 0, 5, 0, 0, 1, 0, 0, 0, 0, 0, 0];

/// Returns all messages of a SOCKS5 client for the agent `a1`, which sends `host` as a domain name.
pub(super) fn socks_request(password: &str, command: u8, host: &str, port: u16) -> Vec<u8> {
    let field = |text: &str| [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
    [
        vec![5, 2, 0, 2, 1],
        field("a1"),
        field(password),
        vec![5, command, 0, 3],
        field(host),
        port.to_be_bytes().to_vec(),
    ]
    .concat()
}

/// Returns the head of a CONNECT request for the agent `a1`.
pub(super) fn connect_request(password: &str, target: SocketAddr) -> Vec<u8> {
    let credentials = data_encoding::BASE64.encode(format!("a1:{password}").as_bytes());
    format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\nProxy-Authorization: Basic {credentials}\r\n\r\n").into()
}

/// Opens a tunnel through each ingress, and reads the replies.
pub(super) fn tunnels(
    mesh: &Gateways,
    password: &str,
    target: SocketAddr,
) -> Result<[TcpStream; 2]> {
    let mut socks = send(
        mesh.socks,
        &socks_request(password, 1, "127.0.0.1", target.port()),
    )?;
    let mut replies = [0; SOCKS_SUCCESS.len()];
    socks.read_exact(&mut replies)?;
    assert_eq!(replies, SOCKS_SUCCESS);
    let mut connect = send(mesh.connect, &connect_request(password, target))?;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        connect.read_exact(&mut byte)?;
        head.extend(byte);
    }
    assert!(
        head.starts_with(b"HTTP/1.1 200 "),
        "{}",
        head.escape_ascii()
    );
    Ok([socks, connect])
}

#[track_caller]
pub(super) fn assert_reset(mut socket: TcpStream) {
    let ended = socket.read_to_end(&mut Vec::new());
    assert_eq!(
        ended.map_err(|error| error.kind()),
        Err(std::io::ErrorKind::ConnectionReset)
    );
}
