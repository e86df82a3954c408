//! The programs for ARM as agents, under qemu.

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::binary::Process;
use mesh_harness::probe::PATIENCE;
use mesh_harness::programs::command;
use mesh_harness::services::pattern;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::release::dist;
use crate::release::relay::Relay;

#[cfg_attr(feature = "release", tokio::test)]
async fn an_agent_runs_on_a_raspberry_pi_3() -> Result {
    echo("aarch64", "cortex-a53", 16).await
}

#[cfg_attr(feature = "release", tokio::test)]
async fn a_raspberry_pi_zero_carries_more_than_4_gib_each_way() -> Result {
    echo("arm", "arm1176", 4200).await
}

async fn echo(cpu: &str, model: &str, mebibytes: u64) -> Result {
    let (archive, mut relay) = (dist::unpack_archive_for(cpu)?, Relay::start().await?);
    let mut qemu = command(&format!("qemu-{cpu}"))?;
    qemu.args(["-cpu", model])
        .arg(archive.path().join("mesh"))
        .envs(&relay.variables);
    let agent = Process::spawn(qemu)?;
    relay
        .proxy
        .wait_for_log("agent connected")
        .with_context(|| agent.log())?;
    let mut stream = TcpStream::connect(relay.port).await?;
    let ((mut reader, mut writer), block) = (stream.split(), pattern(0, 1 << 20));
    let send = async {
        for number in 0..mebibytes {
            writer.write_u64(number).await?;
            writer.write_all(&block).await?;
        }
        Ok(writer.shutdown().await?)
    };
    let receive = async {
        let mut received = vec![0; 8 + block.len()];
        for number in 0..mebibytes {
            timeout(PATIENCE, reader.read_exact(&mut received)).await??;
            ensure!(
                received[..8] == number.to_be_bytes() && received[8..] == block,
                "block {number}"
            );
        }
        ensure!(timeout(PATIENCE, reader.read(&mut received)).await?? == 0);
        Ok(())
    };
    tokio::try_join!(send, receive).with_context(|| agent.log())?;
    Ok(())
}
