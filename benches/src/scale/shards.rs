//! Downloads through several agents of one proxy, by its number of shards.
//!
//! Agents and load need more CPU time than the proxy, so a small machine cannot saturate several shards. The CPU time
//! of the proxy's busiest thread shows where its limit would be.

use std::fmt::Write as _;
use std::fs;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use super::CurveData;
use crate::loads::bulk::{Bulk, Direction};
use crate::process::{CpuMeter, Process};
use crate::service::Service;
use crate::subjects::agents::Fleet;
use crate::subjects::node::{binary, certs};

const SHARDS: [u32; 3] = [1, 2, 4];
const AGENTS: usize = 16;
const PATIENCE: Duration = Duration::from_secs(20);
const WARM_UP: Duration = Duration::from_millis(500);
const TIME: Duration = Duration::from_secs(3);

pub(super) async fn measure(service: &Service) -> anyhow::Result<CurveData> {
    let mut curve = CurveData::new(
        "Downloads through 16 agents that are pinned to one core, MTU 1500",
        &[
            "shards",
            "Gbit/s",
            "proxy: CPU s per GiB",
            "its busiest thread",
        ],
    );
    let target = service.addr();
    for shards in SHARDS {
        let mut config = "mtu_max = 1452\n".to_owned();
        let entries = (0..AGENTS)
            .map(|_| Fleet::free_port())
            .collect::<anyhow::Result<Vec<_>>>()?;
        for (number, entry) in entries.iter().enumerate() {
            writeln!(
                config,
                "[[ingress]]\nkind = 'tcp'\nlisten = '{entry}'\nagent = 'b{number}'\ntarget = '{target}'"
            )?;
        }
        let fleet = Fleet::start_with(&binary()?, shards, &config).await?;
        let mut agents = Vec::new();
        for number in 0..AGENTS {
            agents.push(start_agent(&fleet, &format!("b{number}"), target).await?);
        }
        let mut bulk = Bulk::start_at(entries, Direction::Down, service.counters()).await?;
        tokio::time::sleep(WARM_UP).await;
        let proxy = fleet.proxy.id();
        let meter = CpuMeter::start(&[proxy])?;
        let (moved, ()) = bulk.during(&[proxy], tokio::time::sleep(TIME)).await?;
        let share = meter.stop()?.busiest_share;
        bulk.end().await;
        let cpu = moved.cpu_s_per_gib();
        curve
            .rows
            .push(vec![shards.into(), moved.gbit_per_s(), cpu, cpu * share]);
    }
    Ok(curve)
}

async fn start_agent(fleet: &Fleet, name: &str, target: SocketAddr) -> anyhow::Result<Process> {
    let (dir, proxy) = (fleet.dir(), fleet.quic());
    certs(dir, &["issue", "agent", name])?;
    let file = dir.join(format!("{name}.toml"));
    let tls = format!("[tls]\nca = 'ca.pem'\ncert = '{name}.pem'\nkey = '{name}.key'");
    fs::write(
        &file,
        format!("role = 'agent'\n{tls}\n[agent]\nproxies = ['{proxy}']\nallow = ['{target}']\n"),
    )?;
    let mut command = Command::new("taskset");
    command
        .args(["--cpu-list", "0"])
        .arg(binary()?)
        .arg("--config")
        .arg(file);
    let mut agent = Process::start(command, dir, name)?;
    agent.logged("connected to a proxy", PATIENCE).await?;
    Ok(agent)
}
