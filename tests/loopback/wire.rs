//! Invalid bytes and floods, from clients and from proxies.
//!
//! | file | subject |
//! |---|---|
//! | `agents` | agents and users with valid certificates that break the protocol |
//! | `floods` | floods of handshakes and of streams |
//! | `datagrams` | UDP datagrams that are not valid QUIC packets |
//! | `proxies` | proxies with valid certificates that break the protocol |
//! | `limits` | limits on rates, numbers and times |
//! | `support` | malformed frames, and sessions that a test controls |

mod agents;
mod datagrams;
mod floods;
mod limits;
mod packets;
mod proxies;
mod support;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::fleet::Bystander;

/// The proxy refuses invalid bytes, with or without a certificate, with a reason, and counts each refusal once. Its
/// memory does not grow, and the session beside them continues.
#[tokio::test]
async fn hostile_bytes() -> Result {
    let bystander = Bystander::start().await?;
    let registry = bystander.pair.proxy.0.registry();
    registry.register(mesh_os::host::process_metrics()?)?;
    let memory = || {
        bystander
            .pair
            .proxy
            .metrics()?
            .get("process_resident_memory_bytes")
    };
    let before = memory()?;
    agents::first_streams(&bystander).await?;
    agents::control_streams(&bystander).await?;
    agents::further_streams(&bystander).await?;
    agents::users(&bystander).await?;
    datagrams::garbage(&bystander).await?;
    let grown = memory()? - before;
    ensure!(
        grown < f64::from(256u32 << 20),
        "the process has grown by {grown} bytes"
    );
    support::wait_for_cleanup(&bystander).await?;
    bystander.stop().await;
    Ok(())
}
