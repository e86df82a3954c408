//! Fleets that enrol, and agents that renew after their expiry.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::sim::{self, NodeId, World};

use super::support::{
    DAY_SECS, DAYS, deny, issue, left, renewals, save, skip_hours, start_agent, start_signer,
};

#[test]
fn a_fleet_enrols_at_once_and_misses_no_renewal() -> Result {
    sim::run(
        "a_fleet_enrols_at_once_and_misses_no_renewal",
        async |world| {
            let count = world.size(60, 10_000);
            let mut others = world.start_proxies(1).await?;
            others.push(start_signer(world).await?);
            others.push(start_agent(world, issue(world, "by-hand", DAYS)?).await?);
            let file = world.pki().issue_enrolment("web")?;
            let agents = world.enrol_agents(count, &file).await?;
            // The signer enrols 50 in a second.
            ensure!(
                world.elapsed() < Duration::from_secs(30 + count as u64 / 40),
                "{:?}",
                world.elapsed()
            );
            world
                .until("all connections", |world| world.all_hold(&agents, 1))
                .await?;
            let name =
                |agent: &NodeId| Ok(world.bound(*agent)?.credentials().identity().name.clone());
            ensure!(
                agents
                    .iter()
                    .map(name)
                    .collect::<Result<BTreeSet<_>>>()?
                    .len()
                    == count
            );

            // Renewals are due on the days 16 to 20. A jump makes those of its hours arrive together.
            skip_hours(world, 15 * 24).await;
            let step = world.size(4, 1);
            for _ in 0..7 * 24 / step {
                skip_hours(world, step).await;
            }
            for agent in agents.iter().chain(&others[1..]) {
                ensure!(renewals(&world.metrics(*agent)?, "ok")? == 1.0);
                ensure!(left(world, *agent)? > 20 * DAY_SECS);
            }
            ensure!(renewals(&world.metrics(others[2])?, "refused").unwrap_or_default() == 0.0);
            world
                .until("one connection of each", |world| {
                    world.agent_connections(others[0]) == count + 2
                })
                .await?;

            let serial = certs::Inspection::from_der(&file.chain()[0])?.serial;
            deny(world, others[0], &format!("enrolled-by {serial}"))?;
            world.run_for(Duration::from_secs(2)).await;
            ensure!(world.agent_connections(others[0]) == 2);
            let refusal = world.enrol_agents(1, &file).await.unwrap_err().to_string();
            ensure!(refusal.contains("are denied by proxy-1"), "{refusal}");
            Ok(())
        },
    )
}

#[test]
fn the_signer_checks_its_own_deny_list() -> Result {
    sim::run("the_signer_checks_its_own_deny_list", async |world| {
        world.start_proxies(1).await?;
        let signer = start_signer(world).await?;
        let file = world.pki().issue_enrolment("web")?;
        let agent = world.enrol_agents(1, &file).await?[0];
        let serial = certs::Inspection::from_der(&file.chain()[0])?.serial;
        // The file alone: its agent is still renewed.
        deny(world, signer, &format!("serial {serial}"))?;
        let refusal = world.enrol_agents(1, &file).await.unwrap_err().to_string();
        ensure!(refusal.contains("is denied by signer"), "{refusal}");
        skip_hours(world, 21 * 24).await;
        ensure!(left(world, agent)? > 29 * DAY_SECS);
        deny(world, signer, &format!("enrolled-by {serial}"))?;
        skip_hours(world, 21 * 24).await;
        ensure!(left(world, agent)? < 10 * DAY_SECS);
        Ok(())
    })
}

#[test]
fn agents_return_within_their_grace() -> Result {
    sim::run("agents_return_within_their_grace", async |world| {
        let proxy = world.start_proxies(1).await?[0];
        let signer = start_signer(world).await?;
        world
            .settings(signer)
            .set_renewal_grace(Duration::from_hours(10 * 24));
        world.restart(signer).await?;
        let file = world.pki().issue_enrolment("box")?;
        let [off, cut, denied, late] = world.enrol_agents(4, &file).await?[..] else {
            unreachable!()
        };
        let by_hand = start_agent(world, issue(world, "by-hand", DAYS)?).await?;
        for agent in [off, denied, late, by_hand] {
            save(world, agent)?;
            world.kill(agent);
        }
        world.cut(cut, proxy);
        let name = world.config(denied).common().name.clone();
        deny(world, proxy, &format!("agent:{name}"))?;

        pass_days(world, 35).await;
        world.heal(cut, proxy);
        for agent in [off, denied, by_hand] {
            world.restart(agent).await?;
        }
        let returned = |world: &World| world.all_hold(&[off, cut], 1);
        world
            .within(
                Duration::from_secs(120),
                "the return of two agents",
                returned,
            )
            .await?;
        pass_days(world, 6).await;
        world.restart(late).await?;
        world.run_for(Duration::from_secs(300)).await;
        for agent in [denied, late, by_hand] {
            ensure!(
                world.connections(agent) == 0 && left(world, agent)? < 0,
                "{}",
                world.name(agent)
            );
        }
        Ok(())
    })
}

async fn pass_days(world: &World, days: u32) {
    for _ in 0..days {
        skip_hours(world, 24).await;
    }
}
