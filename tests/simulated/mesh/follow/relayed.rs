//! Denials that only a follower has, and that its source passes on to the other followers.

use std::fs;

use anyhow::ensure;
use certs::Inspection;
use mesh_harness::Result;
use mesh_harness::sim::{Link, run};

use super::hosts::{Hosts, SOURCE};
use super::recovery::write_copy;
use crate::mesh::support::SECOND;

const ALL: &str = "ann bob alice";
const WITHOUT_ALICE: &str = "ann bob";

#[test]
fn a_denial_while_the_source_is_down_reaches_a_later_follower() -> Result {
    run(
        "a_denial_while_the_source_is_down_reaches_a_later_follower",
        async |world| {
            let mut hosts = Hosts::start(world, 3).await?;
            hosts.stop(2).await?;
            fs::remove_file(hosts.saved(2)?)?;
            hosts.stop(0).await?;
            hosts.change(1, "denied", "user:alice\n").await?;
            hosts.restart(0).await?;
            hosts.world.run_for(20 * SECOND).await;

            hosts.restart(2).await?;
            hosts.world.run_for(2 * SECOND).await;
            assert_eq!(hosts.admitted(2).await?, WITHOUT_ALICE);
            // Followers of version 0.5.0 would enforce an entry of the snapshot against proxies too.
            let snapshot = fs::read_to_string(hosts.saved(2)?)?;
            ensure!(snapshot.contains(r#""deny": """#), "{snapshot}");
            assert_eq!(fs::read_to_string(hosts.path(2, "denied"))?, "");

            hosts.change(1, "denied", "").await?;
            hosts.all_admit(ALL).await
        },
    )
}

#[test]
fn a_follower_keeps_a_relayed_entry_until_its_source_offers_another_list() -> Result {
    run(
        "a_follower_keeps_a_relayed_entry_until_its_source_offers_another_list",
        async |world| {
            let mut hosts = Hosts::start(world, 3).await?;
            hosts.change(1, "denied", "user:alice\n").await?;
            hosts.stop(0).await?;
            hosts.stop(1).await?;
            assert_eq!(hosts.admitted(2).await?, WITHOUT_ALICE);

            // The source has lost the entry, and still waits for the follower that has it.
            hosts.restart(0).await?;
            hosts.world.run_for(2 * SECOND).await;
            ensure!(hosts.shared(2)?.peers.contains_key("proxy-1"));
            assert_eq!(hosts.admitted(2).await?, WITHOUT_ALICE);
            Ok(())
        },
    )
}

#[test]
fn an_entry_that_is_added_at_the_source_applies_without_a_gap() -> Result {
    run(
        "an_entry_that_is_added_at_the_source_applies_without_a_gap",
        async |world| {
            let hosts = Hosts::start(world, 3).await?;
            let latency = 2 * SECOND / 5;
            hosts
                .world
                .net()
                .set_path(hosts.proxies[0], hosts.proxies[2], Link::latency(latency));
            hosts.change(1, "denied", "user:alice\n").await?;
            hosts.world.run_for(60 * SECOND).await;

            hosts.write(0, "denied", "user:alice\n")?;
            hosts.reload(0)?;
            // The source has stopped relaying the entry, and its snapshot needs a further round trip.
            hosts.world.run_for(latency).await;
            assert_eq!(hosts.admitted(2).await?, WITHOUT_ALICE);

            hosts.change(1, "denied", "").await?;
            hosts.change(0, "denied", "").await?;
            hosts.all_admit(ALL).await
        },
    )
}

#[test]
fn an_entry_does_not_return_to_the_follower_that_has_it() -> Result {
    run(
        "an_entry_does_not_return_to_the_follower_that_has_it",
        async |world| {
            let mut hosts = Hosts::start(world, 3).await?;
            hosts.change(1, "denied", "user:alice\n").await?;
            hosts.stop(0).await?;
            hosts.change(1, "denied", "").await?;
            assert_eq!(hosts.admitted(1).await?, ALL);
            assert_eq!(hosts.admitted(2).await?, WITHOUT_ALICE);
            hosts.restart(0).await?;
            hosts.all_admit(ALL).await
        },
    )
}

#[test]
fn a_follower_that_has_just_died_does_not_hold_a_lifted_denial() -> Result {
    run(
        "a_follower_that_has_just_died_does_not_hold_a_lifted_denial",
        async |world| {
            let hosts = Hosts::start(world, 3).await?;
            hosts.change(0, "denied", "user:alice\n").await?;
            hosts.world.net().kill(hosts.proxies[2]);
            hosts.change(0, "denied", "").await?;
            hosts.world.run_for(120 * SECOND).await;
            for index in [0, 1] {
                assert_eq!(hosts.admitted(index).await?, ALL, "{index}");
            }
            Ok(())
        },
    )
}

#[test]
fn a_follower_that_returns_with_a_lifted_denial_disconnects_no_one() -> Result {
    run(
        "a_follower_that_returns_with_a_lifted_denial_disconnects_no_one",
        async |world| {
            let mut hosts = Hosts::start(world, 3).await?;
            hosts.change(0, "denied", "agent:a-1\n").await?;
            hosts.stop(1).await?;
            hosts.change(0, "denied", "").await?;
            hosts.world.run_for(120 * SECOND).await;

            hosts.restart(1).await?;
            hosts.world.run_for(20 * SECOND).await;
            for index in [0, 2] {
                let proxy = hosts.world.proxy(hosts.proxies[index])?;
                let age = proxy.agent_connections()[0].since.elapsed();
                ensure!(age > 20 * SECOND, "{index}: {age:?}");
            }
            Ok(())
        },
    )
}

#[test]
fn a_new_source_keeps_relayed_entries_until_the_others_follow_it() -> Result {
    run(
        "a_new_source_keeps_relayed_entries_until_the_others_follow_it",
        async |world| {
            let mut hosts = Hosts::start(world, 3).await?;
            hosts.change(1, "denied", "user:alice\n").await?;
            hosts.stop(0).await?;
            let saved = hosts.saved(2)?;
            write_copy(&hosts, 2, &saved)?;
            hosts.reconfigure(2, SOURCE).await?;
            assert_eq!(hosts.admitted(2).await?, WITHOUT_ALICE);
            hosts.reconfigure(1, "follow = 'proxy-3'").await?;
            assert_eq!(hosts.admitted(2).await?, WITHOUT_ALICE);
            hosts.change(1, "denied", "").await?;
            assert_eq!(hosts.admitted(2).await?, ALL);
            Ok(())
        },
    )
}

#[test]
fn a_relayed_entry_never_applies_to_a_proxy() -> Result {
    run("a_relayed_entry_never_applies_to_a_proxy", async |world| {
        let hosts = Hosts::start(world, 4).await?;
        let config = hosts.world.config(hosts.proxies[3]);
        let serial = Inspection::from_der(&config.common().credentials.chain()[0])?.serial;
        let entries = format!("user:alice\nproxy:proxy-4\nserial {serial}\n");
        hosts.change(1, "denied", &entries).await?;
        hosts.world.run_for(120 * SECOND).await;

        assert_eq!(hosts.admitted(2).await?, WITHOUT_ALICE);
        let peers = hosts.world.proxy(hosts.proxies[2])?.reports().peers();
        assert_eq!(peers.len(), 3);
        for peer in peers {
            let age = peer.connection.map_or(0.0, |link| link.age_seconds);
            ensure!(age > 100.0, "{}: {age}", peer.name);
        }
        Ok(())
    })
}
