//! Proxies that have been away for longer than gossip remembers them.

use std::fs;
use std::time::Duration;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::sim::run;
use mesh_harness::week::files::{Files, read_tree, write, write_tree};
use mesh_harness::week::{Change, Driver as _, FIRST, LOGIN_SITE, cookie_field};
use serde_json::json;

use super::hosts::Hosts;

const SECOND: Duration = Duration::from_secs(1);

/// Requires that both followers connect to the source soon after its start.
async fn start_source(hosts: &mut Hosts<'_>) -> Result {
    hosts.start(FIRST).await?;
    hosts.wait(3 * SECOND).await?;
    let coverage = &hosts.status(FIRST).await?["coverage"];
    ensure!(coverage["answered"][2].is_string(), "{coverage}");
    hosts.wait(15 * SECOND).await
}

#[test]
fn followers_reach_a_source_that_returns_without_its_state() -> Result {
    run(
        "followers_reach_a_source_that_returns_without_its_state",
        async |world| {
            let files = Files::new()?;
            let mut hosts = Hosts::start_all(world, &files, true).await?;
            for seconds in [0, 0, 1, 1, 2, 2, 7, 31, 700] {
                hosts.kill(FIRST);
                fs::remove_dir_all(files.state(FIRST))?;
                hosts.wait(seconds * SECOND).await?;
                start_source(&mut hosts).await?;
            }
            Ok(())
        },
    )
}

#[test]
fn a_restarted_follower_finds_its_source_by_its_history() -> Result {
    run(
        "a_restarted_follower_finds_its_source_by_its_history",
        async |world| {
            let files = Files::new()?;
            let mut hosts = Hosts::start_all(world, &files, true).await?;
            for proxy in 0..3 {
                hosts.stop(proxy).await?;
            }
            for proxy in [1, 2] {
                let text = fs::read_to_string(files.config(proxy))?;
                write(
                    &files.config(proxy),
                    text.replace(&hosts.address(FIRST).to_string(), "former.test:7443"),
                )?;
                hosts.start(proxy).await?;
            }
            hosts.wait(30 * SECOND).await?;
            start_source(&mut hosts).await
        },
    )
}

/// No follower can find the source, and its `proxy.peers` is empty. One follower is stopped at first.
#[test]
fn a_source_that_is_restored_at_another_address_dials_its_followers() -> Result {
    run(
        "a_source_that_is_restored_at_another_address_dials_its_followers",
        async |world| {
            let files = Files::new()?;
            let mut hosts = Hosts::start_all(world, &files, true).await?;
            hosts.change(Change::AddSite(0)).await?;
            hosts.wait(3 * SECOND).await?;
            let backup = read_tree(&files.host(FIRST))?;
            hosts.change(Change::RemoveSite(0)).await?;
            hosts.wait(3 * SECOND).await?;

            hosts.stop(1).await?;
            hosts.kill(FIRST);
            hosts.move_source()?;
            write_tree(&files.host(FIRST), &backup)?;
            hosts.name_new_address(FIRST)?;
            hosts.start(FIRST).await?;
            for _ in 0..30 {
                ensure!(!hosts.visit(FIRST, 0, None).await?, "the site is back");
                hosts.wait(SECOND).await?;
            }

            hosts.stop(2).await?;
            hosts.wait(700 * SECOND).await?;
            hosts.start(1).await?;
            hosts.wait(15 * SECOND).await?;
            let status = hosts.status(FIRST).await?;
            assert_eq!(status["coverage"]["answered"][1], "proxy-2", "{status}");
            ensure!(status.to_string().contains("recover --from"), "{status}");
            Ok(())
        },
    )
}

#[test]
fn a_source_connects_to_a_follower_until_it_is_forgotten() -> Result {
    run(
        "a_source_connects_to_a_follower_until_it_is_forgotten",
        async |world| {
            let files = Files::new()?;
            let mut hosts = Hosts::start_first(world, &files, true, 2).await?;
            hosts.stop(FIRST).await?;
            hosts.stop(1).await?;
            hosts.move_source()?;
            hosts.name_new_address(FIRST)?;
            hosts.start(FIRST).await?;
            hosts.wait(30 * SECOND).await?;
            ensure!(hosts.reporter(FIRST)?.forget_peer(&"proxy-2".parse()?));
            // The attempts that have begun must end first.
            hosts.wait(60 * SECOND).await?;
            hosts.start(1).await?;
            hosts.wait(60 * SECOND).await?;
            let status = hosts.status(FIRST).await?;
            assert_eq!(status["coverage"]["answered"], json!(["proxy-1"]));
            Ok(())
        },
    )
}

/// The second proxy has one address in `proxy.peers`, and still one member.
#[test]
fn a_configured_peer_stays_missing_during_a_long_partition() -> Result {
    run(
        "a_configured_peer_stays_missing_during_a_long_partition",
        async |world| {
            let files = Files::new()?;
            let mut hosts = Hosts::start_all(world, &files, false).await?;
            hosts.partition([true, false, false])?;
            hosts.wait(700 * SECOND).await?;
            let coverage = &hosts.status(1).await?["coverage"];
            ensure!(
                coverage["missing"][0]["proxy"] == hosts.address(FIRST).to_string(),
                "{coverage}"
            );
            Ok(())
        },
    )
}

/// The first proxy has no `proxy.peers`, and the others have seen it leave, so only its history shows the partition.
#[test]
fn a_proxy_that_starts_behind_a_partition_misses_its_former_peers() -> Result {
    run(
        "a_proxy_that_starts_behind_a_partition_misses_its_former_peers",
        async |world| {
            let files = Files::new()?;
            let mut hosts = Hosts::start_all(world, &files, false).await?;
            hosts.stop(FIRST).await?;
            hosts.partition([true, false, false])?;
            hosts.start(FIRST).await?;
            hosts.wait(15 * SECOND).await?;
            for peer in ["proxy-2", "proxy-3"] {
                let coverage = &hosts.status(FIRST).await?["coverage"];
                assert_eq!(coverage["missing"][0]["proxy"], peer, "{coverage}");
                ensure!(hosts.reporter(FIRST)?.forget_peer(&peer.parse()?));
            }
            assert_eq!(hosts.status(FIRST).await?["coverage"]["complete"], true);
            Ok(())
        },
    )
}

#[test]
fn a_proxy_with_the_history_of_a_peer_does_not_miss_itself() -> Result {
    run(
        "a_proxy_with_the_history_of_a_peer_does_not_miss_itself",
        async |world| {
            let files = Files::new()?;
            let mut hosts = Hosts::start_first(world, &files, false, 2).await?;
            hosts.stop(FIRST).await?;
            hosts.stop(1).await?;
            let history = |proxy| files.state(proxy).join("history.json");
            fs::copy(history(1), history(FIRST))?;
            hosts.start(FIRST).await?;
            let coverage = &hosts.status(FIRST).await?["coverage"];
            assert_eq!(coverage["missing"], json!([]));
            Ok(())
        },
    )
}

#[test]
fn a_source_reports_a_follower_that_may_have_returned_unseen() -> Result {
    run(
        "a_source_reports_a_follower_that_may_have_returned_unseen",
        async |world| {
            let files = Files::new()?;
            let mut hosts = Hosts::start_all(world, &files, true).await?;
            hosts.stop(2).await?;
            for (seconds, is_reported) in [(30, false), (40, true), (600, true)] {
                hosts.wait(seconds * SECOND).await?;
                let problems = hosts.status(FIRST).await?["problems"].to_string();
                ensure!(problems.contains("proxy-3") == is_reported, "{problems}");
            }
            Ok(())
        },
    )
}

#[test]
fn a_starting_proxy_refuses_a_ticket_that_was_denied_meanwhile() -> Result {
    run(
        "a_starting_proxy_refuses_a_ticket_that_was_denied_meanwhile",
        async |world| {
            let denied = cookie_field(world.pki().authority(), 0, 0)?;
            let allowed = cookie_field(world.pki().authority(), 0, 1)?;
            let files = Files::new()?;
            let mut hosts = Hosts::start_first(world, &files, false, 2).await?;
            hosts.stop(1).await?;
            let sites = format!("{LOGIN_SITE}{}auth.sso = ['user:*']\n", hosts.site(0));
            write(&files.shared(1).join("sites.toml"), sites)?;
            hosts.deny(FIRST, "user:sso-e0").await?;
            hosts.start(1).await?;
            ensure!(!hosts.visit(1, 0, Some(&denied)).await?, "it is admitted");
            hosts.wait(3 * SECOND).await?;
            ensure!(hosts.visit(1, 0, Some(&allowed)).await?);
            Ok(())
        },
    )
}
