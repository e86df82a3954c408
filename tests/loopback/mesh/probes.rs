//! Tests of a TCP port open no connection that its server sees, because MariaDB blocks a host for those.

use std::fmt::Write as _;
use std::net::{SocketAddr, TcpListener};

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::processes::{CLUSTER, Fleet};

/// The tests of the port in each case. A process that stalls for 200 ms during one leaves a connection, so only as many
/// connections as tests are a failure.
const PROBES: usize = 5;

/// A port whose connections stay in its queue until they are counted.
struct CountingPort {
    listener: TcpListener,
    address: SocketAddr,
}

impl CountingPort {
    fn new() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        Ok(Self { listener, address })
    }

    fn ensure_unnoticed(&self, prober: &str) -> Result {
        let accepted = self
            .listener
            .incoming()
            .map_while(std::io::Result::ok)
            .count();
        ensure!(accepted < PROBES, "{prober}: {accepted} connections");
        Ok(())
    }
}

#[test]
fn health_checks_and_doctor_are_not_noticed() -> Result {
    let mut fleet = Fleet::new(1, 0)?;
    fleet.start_proxy(0, 0, "")?;
    let port = CountingPort::new()?;
    let mut services = String::new();
    for number in 0..PROBES {
        writeln!(
            services,
            "[[service]]\nname = 'db-{number}'\naddress = '{}'\ncheck = 'tcp'",
            port.address
        )?;
    }
    let agent = fleet.agent("a1", &fleet.addresses()).text(&services);

    let (report, _) = fleet.exits(&["doctor", "--config", &agent.write()?], 0)?;
    ensure!(
        report.matches("accepts connections").count() == PROBES,
        "{report}"
    );
    port.ensure_unnoticed("doctor")?;

    // An agent connects after its first checks.
    let _agent = agent.connect()?;
    fleet.until_status(0, &|status| {
        status.contains("agents 1 ") && !status.contains("health check")
    })?;
    port.ensure_unnoticed("health checks")
}

#[test]
fn explain_is_not_noticed_on_any_path() -> Result {
    let mut fleet = Fleet::new(2, 1)?;
    fleet.start_proxy(0, 1, "allow = ['127.0.0.1:*']")?;
    fleet.start_proxy(1, 1, "")?;
    fleet.start_agent(1, &[0], 1)?;
    fleet.until_ok(0)?;
    fleet.until_ok(1)?;
    let port = CountingPort::new()?;
    let target = port.address.to_string();

    for (proxy, agent) in [(0, "a1"), (1, "a1"), (0, CLUSTER)] {
        let url = fleet.proxies[proxy].url();
        for _ in 0..PROBES {
            fleet.exits(&["explain", agent, &target, "--admin", &url], 0)?;
        }
        port.ensure_unnoticed(&format!("{agent} through {url}"))?;
    }
    Ok(())
}
