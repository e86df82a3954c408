//! Nodes in a cgroup whose memory limit the kernel enforces.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use mesh_harness::binary::{self, Process};
use mesh_harness::command_line::{agent_config, checked, proxy_config};
use mesh_harness::ports::{free_port, shrink_tcp_buffers};
use mesh_harness::processes::Fleet;
use mesh_harness::services::{self, Service};
use mesh_harness::{Result, probe, programs};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

const LIMIT_BYTES: u64 = 256 << 20;

/// The windows of an unlimited node would have 400 MiB.
const STREAMS: usize = 200;

/// The windows in a quarter of the limit.
const STALLED_MAX: usize = 128;

/// A cgroup with [`LIMIT_BYTES`]. Drop its processes first.
struct Cgroup(PathBuf);

impl Cgroup {
    fn new(name: &str) -> Result<Self> {
        let groups = fs::read_to_string("/proc/self/cgroup")?;
        let own = |marker| {
            groups
                .lines()
                .find_map(|line| Some(line.split_once(marker)?.1))
        };
        let (parent, limit) = if let Some(own) = own(":memory:/") {
            (
                Path::new("/sys/fs/cgroup/memory").join(own),
                "memory.limit_in_bytes",
            )
        } else {
            // In version 2, a cgroup with processes cannot limit its children.
            let own = Path::new("/sys/fs/cgroup").join(own("::/").context("no cgroup")?);
            let delegates = |group: &&Path| {
                fs::read_to_string(group.join("cgroup.subtree_control"))
                    .is_ok_and(|names| names.contains("memory"))
            };
            let parent = own
                .ancestors()
                .find(delegates)
                .context("no cgroup has the memory controller")?;
            (parent.to_owned(), "memory.max")
        };
        let this = Self(parent.join(format!("mesh-test-{}-{name}", std::process::id())));
        fs::create_dir(&this.0).with_context(|| this.0.display().to_string())?;
        fs::write(this.0.join(limit), LIMIT_BYTES.to_string())?;
        Ok(this)
    }

    fn mesh(&self, fleet: &Fleet, config: &str, args: &[&str]) -> Result<Command> {
        let file = tempfile::NamedTempFile::new_in(fleet.dir())?.keep()?.1;
        fs::write(&file, config)?;
        let mut command = programs::command("sh")?;
        command
            .current_dir(fleet.dir())
            .args(["-ec", r#"echo $$ > "$0"; exec "$@""#])
            .args([self.0.join("cgroup.procs"), binary::path()?])
            .args(args)
            .arg("--config")
            .arg(file);
        Ok(command)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_roles_survive_a_burst_of_stalled_streams() -> Result {
    // The streams stall only when the kernel has no more room for their bytes.
    shrink_tcp_buffers()?;
    let fleet = Fleet::new(1, 1)?;
    let targets = [
        Service::source(u64::MAX).await?,
        Service::silent().await?,
        Service::echo().await?,
    ];
    let [source, _, _] = &targets;
    let ports = [free_port()?, free_port()?, free_port()?];
    let ingresses = [0, 1, 2].map(|index| {
        let (listen, target) = (ports[index], targets[index].addr);
        format!("[[ingress]]\nkind = \"tcp\"\nlisten = \"{listen}\"\nagent = \"a1\"\ntarget = \"{target}\"\n")
    });
    let [downloads, uploads, echo] = ports;
    let groups = [Cgroup::new("proxy")?, Cgroup::new("agent")?];
    let config = proxy_config(&fleet, "0s", "1s", &ingresses.concat());
    let mut proxy = Process::spawn(groups[0].mesh(&fleet, &config, &[])?)?;
    proxy.wait_for_log("proxy started")?;
    let agent = Process::spawn(groups[1].mesh(&fleet, &agent_config(&fleet, ""), &[])?)?;
    proxy.wait_for_log("agent connected")?;

    let mut paused = Vec::new();
    for _ in 0..STREAMS {
        paused.push(TcpStream::connect(downloads).await?);
    }
    let is_at_budget = || source.accepted() == STREAMS && source.open() <= STALLED_MAX;
    probe::until("the excess of downloads is reset", is_at_budget).await?;
    services::echoes(echo, b"after the downloads").await?;
    drop(paused);

    let mut writers = JoinSet::new();
    for _ in 0..STREAMS {
        let mut stream = TcpStream::connect(uploads).await?;
        let block = vec![0; 64 << 10];
        writers.spawn(async move { while stream.write_all(&block).await.is_ok() {} });
    }
    while writers.len() > STALLED_MAX {
        tokio::time::timeout(probe::PATIENCE, writers.join_next()).await?;
    }
    services::echoes(echo, b"after the uploads").await?;

    for node in [&proxy, &agent] {
        // Swap would hide an excess from the kernel's limit.
        let (peak, log) = (programs::peak_resident_bytes(node.id())?, node.log());
        ensure!(
            peak < LIMIT_BYTES && log.contains("slow readers"),
            "{peak}: {log}"
        );
    }
    Ok(())
}

#[test]
fn a_written_budget_holds_with_a_warning_if_it_cannot_fit() -> Result {
    let (fleet, group) = (Fleet::new(1, 1)?, Cgroup::new("show")?);
    for (written, buffer, stalled, warned_key) in [
        ("", "64MiB", 128, None),
        ("stream_window = '2MiB'", "64MiB", 32, None),
        ("stream_window = '256KiB'", "64MiB", 128, None),
        ("buffer_bytes_max = '128MiB'", "128MiB", 64, None),
        (
            "buffer_bytes_max = '1GiB'",
            "1GiB",
            128,
            Some("quic.buffer_bytes_max"),
        ),
        (
            "stalled_streams_max = 512",
            "64MiB",
            512,
            Some("quic.stalled_streams_max"),
        ),
    ] {
        let config = agent_config(&fleet, &format!("[quic]\n{written}\n"));
        let (shown, warnings) = checked(
            &group.mesh(&fleet, &config, &["config", "show"])?.output()?,
            0,
        )?;
        ensure!(
            shown.contains(&format!("buffer_bytes_max = \"{buffer}\"")),
            "{shown}"
        );
        ensure!(
            shown.contains(&format!("stalled_streams_max = {stalled}")),
            "{shown}"
        );
        ensure!(
            warnings.contains("memory limit of 256MiB") == warned_key.is_some(),
            "{warnings}"
        );
        ensure!(
            warned_key.is_none_or(|key| warnings.contains(key)),
            "{warnings}"
        );
    }
    Ok(())
}
