//! The speed of the simulator.
//!
//! ```sh
//! MESH_SIM_AGENTS=200,1000 cargo test --test simulated --features full-depth simulator::speed:: -- --nocapture
//! ```
//!
//! On two cores, in the `dev` profile, with three proxies:
//!
//! | agents | connected after | a virtual minute of idling | resident memory |
//! |---|---|---|---|
//! | 200 | 1.2 s virtual, 1.5 s wall | 0.5 to 0.9 s wall, 29,200 packets | 0.1 GiB |
//! | 1,000 | 3.5 s virtual, 8 s wall | 3.6 to 4.9 s wall, 146,000 packets | 0.4 GiB |

use std::time::{Duration, Instant};

use mesh_harness::Result;
use mesh_harness::sim::{Action, Link, Transport, run_seeded, seeds};

/// A small fleet by default; `MESH_SIM_AGENTS` sets other sizes.
#[cfg_attr(feature = "full-depth", test)]
#[cfg_attr(
    not(feature = "full-depth"),
    expect(dead_code, reason = "runs at full depth")
)]
fn measure_fleets() -> Result {
    let counts = std::env::var("MESH_SIM_AGENTS").unwrap_or_else(|_| "50".into());
    for agents in counts.split(',') {
        measure(agents.parse()?)?;
    }
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "wall time is what is measured")]
fn wall() -> Instant {
    Instant::now()
}

fn measure(count: usize) -> Result {
    run_seeded("measure_fleets", *seeds()?.start(), async |world| {
        world
            .net()
            .set_default_link(Link::latency(Duration::from_millis(20)).lossy(0.02));
        let started = wall();
        world.start_proxies(3).await?;
        let agents = world.start_agents(count).await?;
        let issued = started.elapsed();
        world
            .until("every agent is connected to every proxy", |w| {
                w.all_hold(&agents, 3)
            })
            .await?;
        let connected = (started.elapsed() - issued, world.elapsed());
        let handshakes = world.net().count(Transport::Udp, Action::Sent);
        let (idle, minutes) = (wall(), 5);
        world.run_for(Duration::from_secs(60 * minutes)).await;
        let idle = idle.elapsed();
        let packets = world.net().count(Transport::Udp, Action::Sent) - handshakes;
        println!(
            "{count} agents x 3 proxies: started in {issued:?}; connected in {:?} of wall time, \
             {:?} of virtual time, {handshakes} packets; {minutes} virtual minutes idle: \
             {packets} packets in {idle:?}, {:?} per virtual minute",
            connected.0,
            connected.1,
            idle / u32::try_from(minutes)?
        );
        Ok(())
    })
}
