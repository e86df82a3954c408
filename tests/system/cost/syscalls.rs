//! System calls of the binary, under strace. They reveal packets that are sent one by one, small reads and needless
//! wake-ups. strace makes each call slow, so more bytes arrive per call than without it: the numbers are those of a
//! busy machine, and therefore similar on every machine.

use std::time::{Duration, Instant};

use certs::Kind;
use mesh_harness::binary::Process;
use mesh_harness::ports::free_port;
use mesh_harness::processes::{Fleet, NodeBuilder, tcp_ingress};
use mesh_harness::{Result, programs};
use node::Agent;
use node::app::{self, Parts};
use node::config::AgentConfig;
use tokio::runtime::Runtime;

use crate::cost::baseline::Measured;
use crate::cost::load::{self, Client};
use crate::cost::traced::{Calls, Traced};
use crate::cost::{BULK_BYTES, DIALS, MIB, MTU, WARM_UP_BYTES, WARM_UP_DIALS};

/// Minimum time for which idle nodes are observed: four keepalive periods.
const IDLE: Duration = Duration::from_secs(20);

/// Number of agents of the idle proxy.
const AGENTS: usize = 100;

/// Time between the starts of those agents, which spreads them over a keepalive period. Each packet then wakes the proxy,
/// and a busy machine can only lower the number of calls.
const AGENT_SPACING: Duration = Duration::from_millis(47);

/// Number of proxies that the idle agent is connected to.
const PROXIES: usize = 3;

const CONNECTED: &str = "connected to a proxy";

pub(crate) fn measure(measured: &mut Measured) -> Result {
    // The idle nodes start first, so that they have settled when they are observed.
    let agent = IdleAgent::start()?;
    let proxy = IdleProxy::start()?;
    // On one core, a receiver cannot run beside its sender, so chance hardly affects the packets that a wake-up finds.
    std::thread::scope(|scope| {
        let pinned = scope.spawn(|| {
            programs::pin_to_core()?;
            forwarding(measured)
        });
        pinned.join().expect("the measurement has panicked")
    })?;

    let nodes = [
        (
            format!("idle agent with {PROXIES} connections"),
            &agent.agent,
        ),
        (format!("idle proxy with {AGENTS} agents"), &proxy.proxy),
    ];
    let began = now();
    let marks = nodes
        .iter()
        .map(|(_, node)| node.mark())
        .collect::<Result<Vec<_>>>()?;
    #[expect(clippy::disallowed_methods, reason = "idling takes time")]
    std::thread::sleep(IDLE);
    let calls = nodes
        .iter()
        .zip(marks)
        .map(|((_, node), mark)| node.since(mark))
        .collect::<Result<Vec<_>>>()?;
    let minutes = began.elapsed().as_secs_f64() / 60.0;
    for ((what, _), calls) in nodes.iter().zip(calls) {
        // The number of packets per wake-up is random, but the number of sent packets is not.
        let sends = calls.get("sendmsg").copied().unwrap_or(0);
        measured.add(
            format!("{what}, sends per minute"),
            sends as f64 / minutes,
            "",
        );
        add(measured, &format!("{what}, per minute"), &calls, minutes);
    }
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "a rate over real time")]
fn now() -> Instant {
    Instant::now()
}

/// Adds a number, with the most frequent calls as details.
fn add(measured: &mut Measured, what: &str, calls: &Calls, units: f64) {
    let mut most: Vec<_> = calls.iter().collect();
    most.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
    let detail: Vec<_> = most
        .iter()
        .take(6)
        .map(|(name, count)| format!("{name} {:.1}", **count as f64 / units))
        .collect();
    let total: u64 = calls.values().sum();
    measured.add(what, total as f64 / units, detail.join(", "));
}

/// Measures a proxy and an agent under load.
fn forwarding(measured: &mut Measured) -> Result {
    let service = load::service()?;
    let (fleet, entry) = (Fleet::new(1, 1)?, free_port()?);
    let mtu = format!("mtu_max = {MTU}");
    let ingress = format!(
        "[[ingress]]\nlisten = \"{entry}\"\n{}",
        tcp_ingress(service)
    );
    proxy(&fleet, 0)
        .table("quic", &mtu)
        .text(&ingress)
        .write()?;
    fleet
        .agent("a1", &fleet.addresses())
        .table("agent", &format!("allow = [\"{service}\"]"))
        .table("quic", &mtu)
        .write()?;
    let proxy = Traced::start(fleet.dir(), "proxy-1", "proxy started")?;
    let agent = Traced::start(fleet.dir(), "a1", CONNECTED)?;

    let mut count = |per: &str, units: f64, load: &mut dyn FnMut() -> Result| -> Result {
        let marks = [proxy.mark()?, agent.mark()?];
        load()?;
        add(
            measured,
            &format!("proxy, per {per}"),
            &proxy.since(marks[0])?,
            units,
        );
        add(
            measured,
            &format!("agent, per {per}"),
            &agent.since(marks[1])?,
            units,
        );
        Ok(())
    };
    let mut client = Client::connect(entry)?;
    let mib = (BULK_BYTES / MIB) as f64;
    client.down(WARM_UP_BYTES)?;
    count("MiB down", mib, &mut || client.down(BULK_BYTES))?;
    client.up(WARM_UP_BYTES)?;
    count("MiB up", mib, &mut || client.up(BULK_BYTES))?;
    load::dials(entry, WARM_UP_DIALS)?;
    count("dial", DIALS.into(), &mut || load::dials(entry, DIALS))
}

fn proxy(fleet: &Fleet, index: usize) -> NodeBuilder<'_> {
    fleet.proxy(index).table("quic", "shards = 1").state_dir()
}

/// A traced agent and its proxies, which are not traced. The fields are dropped in this order.
struct IdleAgent {
    agent: Traced,
    _proxies: Vec<Process>,
    _fleet: Fleet,
}

impl IdleAgent {
    fn start() -> Result<Self> {
        let fleet = Fleet::new(PROXIES, 1)?;
        let addresses = fleet.addresses();
        let start = |index| {
            proxy(&fleet, index)
                .addresses("proxy", "peers", &addresses)
                .start()
        };
        let proxies = (0..PROXIES).map(start).collect::<Result<_>>()?;
        fleet
            .agent("a1", &addresses)
            .table("agent", &format!("connection_count = {PROXIES}"))
            .write()?;
        let mut agent = Traced::start(fleet.dir(), "a1", CONNECTED)?;
        agent.wait_for_logs(CONNECTED, PROXIES)?;
        Ok(Self {
            agent,
            _proxies: proxies,
            _fleet: fleet,
        })
    }
}

/// A traced proxy, and its agents in this process. The fields are dropped in this order.
struct IdleProxy {
    proxy: Traced,
    _agents: (Vec<Agent>, Runtime),
    _fleet: Fleet,
}

impl IdleProxy {
    fn start() -> Result<Self> {
        let fleet = Fleet::new(1, 0)?;
        let quic = fleet.proxies[0].quic;
        proxy(&fleet, 0).write()?;
        let proxy = Traced::start(fleet.dir(), "proxy-1", "proxy started")?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let agents = runtime.block_on(async {
            let mut agents = Vec::new();
            for number in 0..AGENTS {
                let credentials = fleet.pki.issue(Kind::Agent, &format!("idle-{number}"))?;
                let config = AgentConfig::new(credentials, vec![quic.to_string()]);
                let node = app::start(config.into(), Parts::current()).await?;
                agents.extend(node.agent().cloned());
                tokio::time::sleep(AGENT_SPACING).await;
            }
            for agent in &agents {
                agent
                    .connected()
                    .wait_for(|connected| *connected > 0)
                    .await?;
            }
            Result::Ok(agents)
        })?;
        Ok(Self {
            proxy,
            _agents: (agents, runtime),
            _fleet: fleet,
        })
    }
}
