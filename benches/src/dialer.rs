//! `dialer`: a program that dials through its own proxy, against the same program at a port of the binary.
//!
//! The program is a process of its own, on either kind of tokio's runtime. The agent is the binary, and the target echoes.
//! The CPU time is that of the program, plus that of the proxy if it is the binary. The table has the medians of the rounds.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::Args;
use node::Dialer;
use node::app::{self, Parts};
use node::config::{self, Sources};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::loads::latency::Latencies;
use crate::machine::Machine;
use crate::process::{Process, cpu_of};
use crate::subjects::agents::Fleet;
use crate::subjects::node::{PROXY_TLS, certificates, node_command};

const ROUNDS: usize = 5;
const LOAD_TIME: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(60);

/// The program's last line.
const DONE: &str = "done";

struct Load {
    name: &'static str,
    clients: usize,
    bytes: usize,
    /// Whether each exchange has a stream of its own.
    dials: bool,
}

const LOADS: [Load; 5] = [
    Load::new("64 B", 1, 64, false),
    Load::new("64 B, 32 clients", 32, 64, false),
    Load::new("a dial and 64 B", 1, 64, true),
    Load::new("a dial and 64 B, 32 clients", 32, 64, true),
    Load::new("1 MiB", 1, 1 << 20, false),
];

impl Load {
    const fn new(name: &'static str, clients: usize, bytes: usize, dials: bool) -> Self {
        Self {
            name,
            clients,
            bytes,
            dials,
        }
    }
}

/// Measures all loads with all subjects, and prints a table.
pub(crate) fn run() -> anyhow::Result<()> {
    Machine::measure(|_| compare())
}

async fn compare() -> anyhow::Result<()> {
    let dir = tempfile::Builder::new().prefix("mesh-benches-").tempdir()?;
    certificates(dir.path())?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let target = listener.local_addr()?;
    let mut service = JoinSet::new();
    service.spawn(echo(listener));

    // For each load and subject, the rounds of the median, the 99th percentile and the CPU time.
    let mut results = BTreeMap::<(usize, &str, &str), [Vec<f64>; 3]>::new();
    for _ in 0..ROUNDS {
        for runtime in ["current-thread", "multi-thread"] {
            for way in ["port", "Dialer"] {
                let output = run_subject(dir.path(), target, runtime, way == "port").await?;
                for (load, line) in output.lines().take(LOADS.len()).enumerate() {
                    let columns = results.entry((load, runtime, way)).or_default();
                    for (column, value) in columns.iter_mut().zip(line.split(' ')) {
                        column.push(value.parse()?);
                    }
                }
            }
        }
    }
    println!("| load | runtime | through | median, µs | p99, µs | CPU, µs |");
    println!("|---|---|---|---|---|---|");
    for ((load, runtime, way), columns) in results {
        let [median, p99, cpu] = columns.map(|mut rounds| {
            rounds.sort_by(f64::total_cmp);
            rounds[rounds.len() / 2]
        });
        let load = LOADS[load].name;
        println!("| {load} | {runtime} | {way} | {median:.0} | {p99:.0} | {cpu:.1} |");
    }
    Ok(())
}

async fn echo(listener: TcpListener) -> std::io::Result<()> {
    let mut connections = JoinSet::new();
    loop {
        let (socket, _) = listener.accept().await?;
        socket.set_nodelay(true)?;
        while connections.try_join_next().is_some() {}
        connections.spawn(async {
            let (reader, mut writer) = socket.into_split();
            let mut reader = tokio::io::BufReader::with_capacity(64 << 10, reader);
            tokio::io::copy_buf(&mut reader, &mut writer).await
        });
    }
}

/// Returns the output of the program.
async fn run_subject(
    dir: &Path,
    target: SocketAddr,
    runtime: &str,
    has_port: bool,
) -> anyhow::Result<String> {
    let quic = Fleet::free_port()?;
    let port = Fleet::free_port()?;
    // A program without a subscriber writes no access log either.
    let config = format!(
        "role = 'proxy'\nlog.level = 'info,access=off'\nquic = {{ listen = '{quic}', shards = 1 }}\n\
         ingress = [{{ kind = 'tcp', listen = '{port}', agent = 'a1', target = '{target}' }}]\n"
    );
    let mut program = Command::new(std::env::current_exe()?);
    program.args(["dialling-program", "--target", &target.to_string()]);
    program.args((runtime == "multi-thread").then_some("--multi-thread"));
    let mut proxy = None;
    if has_port {
        let process = Process::start(node_command(dir, "proxy-1", &config)?, dir, "proxy")?;
        program.args(["--port", &port.to_string()]);
        program.args(["--proxy-pid", &process.id().to_string()]);
        proxy = Some(process);
    } else {
        fs::write(dir.join("proxy-1.toml"), config + PROXY_TLS)?;
    }
    let config = format!(
        "role = 'agent'\nlog.level = 'info,access=off'\nagent = {{ proxies = ['{quic}'], allow = ['{target}'] }}\n"
    );
    let _agent = Process::start(node_command(dir, "a1", &config)?, dir, "agent")?;
    if let Some(proxy) = &mut proxy {
        proxy.logged("agent connected", PATIENCE).await?;
    }
    let mut program = Process::start(program, dir, "program")?;
    program.logged(DONE, PATIENCE).await?;
    Ok(program.log())
}

/// Arguments of the program.
#[derive(Debug, Args)]
pub(crate) struct ProgramArgs {
    #[arg(long)]
    target: String,
    #[arg(long)]
    multi_thread: bool,
    /// Without it, the program runs the proxy of `proxy-1.toml`.
    #[arg(long)]
    port: Option<SocketAddr>,
    #[arg(long)]
    proxy_pid: Option<u32>,
}

#[derive(Clone)]
enum Way {
    Port(SocketAddr),
    Dialer(Dialer, String),
}

/// Prints one line for each load, and then waits until it is killed.
pub(crate) fn run_program(args: &ProgramArgs) -> anyhow::Result<()> {
    let mut builder = match args.multi_thread {
        true => tokio::runtime::Builder::new_multi_thread(),
        false => tokio::runtime::Builder::new_current_thread(),
    };
    builder.enable_all().build()?.block_on(async {
        let (way, _node) = match args.port {
            Some(port) => (Way::Port(port), None),
            None => {
                let sources = Sources {
                    file: Some("proxy-1.toml".into()),
                    ..Sources::default()
                };
                let settings = config::load(&sources)?.into_settings();
                let node = app::start(settings, Parts::current()).await?;
                let proxy = node.proxy().context("not a proxy")?;
                proxy.wait_for("a1").await?;
                let way = Way::Dialer(proxy.dialer("a1")?, args.target.clone());
                (way, Some(node))
            }
        };
        let pids = Vec::from_iter(args.proxy_pid.into_iter().chain([std::process::id()]));
        for load in &LOADS {
            let before = cpu_of(&pids)?;
            let until = Instant::now() + LOAD_TIME;
            let clients = (0..load.clients).map(|_| client(way.clone(), load, until));
            let mut all = Latencies::new()?;
            for latencies in JoinSet::from_iter(clients).join_all().await {
                all.add(&latencies?)?;
            }
            let cpu = (cpu_of(&pids)? - before).as_secs_f64() * 1e6 / all.count() as f64;
            println!("{} {} {cpu}", all.micros(0.5), all.micros(0.99));
        }
        println!("{DONE}");
        std::future::pending().await
    })
}

async fn client(way: Way, load: &'static Load, until: Instant) -> anyhow::Result<Latencies> {
    match way {
        Way::Dialer(dialer, target) => {
            exchange(load, until, || async { Ok(dialer.dial(&target).await?) }).await
        }
        Way::Port(port) => {
            let connect = || async {
                let socket = TcpStream::connect(port).await?;
                socket.set_nodelay(true)?;
                Ok(socket)
            };
            exchange(load, until, connect).await
        }
    }
}

/// Sends a message and reads its echo, again and again.
async fn exchange<S, F>(
    load: &Load,
    until: Instant,
    open: impl Fn() -> F,
) -> anyhow::Result<Latencies>
where
    S: AsyncRead + AsyncWrite,
    F: Future<Output = anyhow::Result<S>>,
{
    let mut latencies = Latencies::new()?;
    let message = vec![1; load.bytes];
    let mut echo = message.clone();
    while Instant::now() < until {
        let mut began = Instant::now();
        let (mut reader, mut writer) = tokio::io::split(open().await?);
        loop {
            tokio::try_join!(writer.write_all(&message), reader.read_exact(&mut echo))?;
            latencies.record(began.elapsed())?;
            began = Instant::now();
            if load.dials || began >= until {
                break;
            }
        }
        writer.shutdown().await?;
        ensure!(reader.read(&mut [0]).await? == 0, "the echo is too long");
    }
    Ok(latencies)
}
