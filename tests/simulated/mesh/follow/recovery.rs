//! A source that is restored, lost or replaced.

use std::fs;

use anyhow::{Context as _, ensure};
use mesh_config::snapshot::SavedSnapshot;
use mesh_harness::Result;
use mesh_harness::sim::{Service, run};

use super::hosts::{Hosts, SOURCE, WEB, obstruct, tokens};
use crate::mesh::support::SECOND;

/// Removes bob and denies alice, stops the source, and restores its earlier files.
async fn restore(hosts: &mut Hosts<'_>) -> Result {
    let backup = fs::read(hosts.saved(0)?)?;
    hosts.write(0, "denied", "user:alice\n")?;
    hosts
        .change(0, "shared/web.tokens", &tokens(&["ann"]))
        .await?;
    hosts.stop(0).await?;
    fs::write(hosts.saved(0)?, backup)?;
    hosts.write(0, "denied", "")?;
    hosts.write(0, "shared/web.tokens", &tokens(&["ann", "bob"]))
}

pub(super) fn write_copy(hosts: &Hosts<'_>, index: usize, file: &std::path::Path) -> Result {
    let copy = SavedSnapshot::read(file)?
        .and_then(|it| it.copy)
        .context("no copy")?;
    copy.texts
        .iter()
        .try_for_each(|(name, text)| hosts.write(index, &format!("shared/{name}"), text))
}

#[test]
fn a_restored_source_admits_no_one_until_it_has_the_newer_files() -> Result {
    run(
        "a_restored_source_admits_no_one_until_it_has_the_newer_files",
        async |world| {
            let mut hosts = Hosts::start(world, 2).await?;

            restore(&mut hosts).await?;
            hosts.world.run_for(600 * SECOND).await;
            hosts.restart(0).await?;
            assert_eq!(
                [hosts.admitted(0).await?, hosts.admitted(1).await?],
                ["", "ann"]
            );
            hosts.reports(0, &["mesh config recover --from proxy-2", "--keep"])?;
            hosts.reports(1, &["proxy-1 may have outdated files"])?;
            // It remembers that without the follower.
            for index in [1, 0] {
                hosts.stop(index).await?;
            }
            hosts.restart(0).await?;
            hosts.world.run_for(60 * SECOND).await;
            assert_eq!(
                (hosts.status(0, 80, "bob").await?, hosts.is_ready(0)?),
                (503, false)
            );

            hosts.restart(1).await?;
            hosts.world.run_for(2 * SECOND).await;
            let source = hosts.world.proxy(hosts.proxies[0])?.reporter();
            source
                .fetch_shared_config("proxy-2")
                .await
                .map_err(anyhow::Error::msg)?;
            let (fetched, newer) = (
                SavedSnapshot::fetched_path(&hosts.state_dir(0)?),
                hosts.shared(1)?.digest,
            );
            write_copy(&hosts, 0, &fetched)?;
            ensure!(hosts.keep(0, &newer).is_err());
            hosts.reload(0)?;
            hosts.keep(0, &newer)?;
            hosts.all_admit("ann").await
        },
    )
}

#[test]
fn a_closed_source_blames_no_agent() -> Result {
    run("a_closed_source_blames_no_agent", async |world| {
        let mut hosts = Hosts::start(world, 2).await?;
        hosts
            .world
            .start_agents_with(1, &mut |_, plan| plan.allow(&["127.0.0.1:*".into()]))
            .await?;
        hosts
            .change(0, "shared/web.toml", &WEB.replace("'a-1'", "'a-*'"))
            .await?;

        restore(&mut hosts).await?;
        hosts.restart(0).await?;
        hosts.world.run_for(60 * SECOND).await;
        assert_eq!(hosts.status(0, 80, "ann").await?, 503);
        let metrics = hosts.world.metrics(hosts.proxies[0])?;
        assert_eq!(metrics.sum("mesh_ingress_failovers_total"), 0.0);
        Ok(())
    })
}

#[test]
fn an_empty_source_waits_for_followers_that_it_does_not_know() -> Result {
    run(
        "an_empty_source_waits_for_followers_that_it_does_not_know",
        async |world| {
            let mut hosts = Hosts::start(world, 2).await?;

            restore(&mut hosts).await?;
            for name in ["snapshot.json", "history.json"] {
                fs::remove_file(hosts.state_dir(0)?.join(name))?;
            }
            hosts.world.run_for(600 * SECOND).await;
            hosts.restart(0).await?;
            assert_eq!(hosts.status(0, 80, "bob").await?, 503);
            hosts.reports(0, &["lacks changes", "proxy-2"])
        },
    )
}

#[test]
fn a_follower_refuses_a_higher_number_of_another_lineage() -> Result {
    run(
        "a_follower_refuses_a_higher_number_of_another_lineage",
        async |world| {
            let mut hosts = Hosts::start(world, 2).await?;

            restore(&mut hosts).await?;
            hosts.stop(1).await?;
            hosts.restart(0).await?;
            hosts.world.run_for(60 * SECOND).await;
            for round in 0..5 {
                hosts
                    .change(0, "shared/note.toml", &format!("# {round}"))
                    .await?;
            }
            // This leaves an idle connection to the target.
            assert_eq!(hosts.status(0, 80, "bob").await?, 200);
            hosts.restart(1).await?;
            hosts.world.run_for(2 * SECOND).await;
            ensure!(hosts.shared(0)?.number > hosts.shared(1)?.number);
            assert_eq!(
                [hosts.admitted(0).await?, hosts.admitted(1).await?],
                ["", "ann"]
            );

            hosts.keep(0, &hosts.shared(0)?.digest)?;
            hosts.all_admit("ann bob").await?;
            Ok(())
        },
    )
}

#[test]
fn a_follower_replaces_the_source_and_keeps_its_denials() -> Result {
    run(
        "a_follower_replaces_the_source_and_keeps_its_denials",
        async |world| {
            let mut hosts = Hosts::start(world, 3).await?;

            hosts.change(0, "denied", "user:alice\n").await?;
            hosts.stop(0).await?;
            let saved = hosts.saved(1)?;
            write_copy(&hosts, 1, &saved)?;
            hosts.reconfigure(1, SOURCE).await?;
            hosts.reports(1, &["differs at proxy-3"])?;
            hosts.reconfigure(2, "follow = 'proxy-2'").await?;
            hosts
                .change(1, "shared/web.tokens", &tokens(&["ann"]))
                .await?;
            assert_eq!(hosts.admitted(2).await?, "ann");

            hosts.restart(0).await?;
            hosts.world.run_for(60 * SECOND).await;
            hosts.reports(0, &["differs at proxy-2, proxy-3"])?;
            hosts.reports(1, &["differs at proxy-1"])?;
            hosts
                .change(0, "shared/web.tokens", &tokens(&["cat"]))
                .await?;
            hosts.reconfigure(0, "follow = 'proxy-2'").await?;
            hosts.all_admit("ann").await
        },
    )
}

#[test]
fn a_new_source_publishes_no_older_files() -> Result {
    run("a_new_source_publishes_no_older_files", async |world| {
        let mut hosts = Hosts::start(world, 3).await?;

        // The follower cannot save the removal, so only the copy in its memory has it.
        let saved = hosts.saved(1)?;
        write_copy(&hosts, 1, &saved)?;
        obstruct(&saved)?;
        hosts
            .change(0, "shared/web.tokens", &tokens(&["ann"]))
            .await?;
        hosts.stop(0).await?;
        hosts.reconfigure(1, SOURCE).await?;
        assert_eq!(hosts.admitted(1).await?, "");

        // It can go on without a follower, but replaces no copy that the operator has not seen.
        hosts.keep(1, &hosts.shared(1)?.digest)?;
        assert_eq!(hosts.shared(1)?.closed, None);
        hosts.reconfigure(2, "follow = 'proxy-2'").await?;
        assert_eq!(
            [hosts.admitted(1).await?, hosts.admitted(2).await?],
            ["", "ann alice"]
        );
        hosts.reports(1, &["--from proxy-3"])
    })
}

#[test]
fn a_new_source_that_had_rejected_a_snapshot_is_behind() -> Result {
    run(
        "a_new_source_that_had_rejected_a_snapshot_is_behind",
        async |world| {
            let mut hosts = Hosts::start(world, 3).await?;

            hosts.world.serve(hosts.proxies[1], 81, Service::Silent)?;
            hosts
                .change(
                    0,
                    "shared/alice.toml",
                    "[[ingress]]\nkind = 'sites'\nlisten = '0.0.0.0:81'\nopen = true",
                )
                .await?;
            hosts.stop(0).await?;
            let saved = hosts.saved(1)?;
            write_copy(&hosts, 1, &saved)?;
            hosts.reconfigure(1, SOURCE).await?;
            hosts.reconfigure(2, "follow = 'proxy-2'").await?;
            assert_eq!(
                [hosts.admitted(1).await?, hosts.admitted(2).await?],
                ["", "ann bob"]
            );
            hosts.reports(1, &["--from proxy-3"])
        },
    )
}

#[test]
fn a_follower_rejoins_the_others_while_the_source_is_down() -> Result {
    run(
        "a_follower_rejoins_the_others_while_the_source_is_down",
        async |world| {
            let mut hosts = Hosts::start(world, 3).await?;

            // As after `mesh setup proxy`, each follower has only the address of the source.
            let second = format!(", \"{}\"", hosts.world.quic_addr(hosts.proxies[1]));
            let config = fs::read_to_string(hosts.path(2, "node.toml"))?;
            ensure!(config.contains(&second));
            hosts
                .change(2, "node.toml", &config.replace(&second, ""))
                .await?;
            for index in [0, 2] {
                hosts.stop(index).await?;
            }
            hosts.restart(2).await?;
            hosts.world.run_for(30 * SECOND).await;
            ensure!(hosts.shared(2)?.peers.contains_key("proxy-2"));
            assert_eq!(hosts.admitted(2).await?, "ann bob alice");
            Ok(())
        },
    )
}

#[test]
fn a_source_recovers_only_from_the_newest_copy() -> Result {
    run(
        "a_source_recovers_only_from_the_newest_copy",
        async |world| {
            let mut hosts = Hosts::start(world, 3).await?;

            hosts.stop(2).await?;
            restore(&mut hosts).await?;
            fs::remove_file(hosts.saved(0)?)?;
            hosts.write(0, "shared/older.toml", "")?;
            for index in [2, 0] {
                hosts.restart(index).await?;
            }
            hosts.world.run_for(60 * SECOND).await;
            hosts.reports(0, &["proxy-2, proxy-3", "--from proxy-2"])?;
            let source = hosts.world.proxy(hosts.proxies[0])?.reporter();
            ensure!(
                source
                    .fetch_shared_config("proxy-3")
                    .await
                    .is_err_and(|it| it.contains("proxy-2 has a newer copy"))
            );
            Ok(())
        },
    )
}
