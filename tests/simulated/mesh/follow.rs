//! Proxies that follow the config of a source.

mod forwarded;
mod hosts;
mod recovery;

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::ensure;
use mesh_api::admin_api::FollowerState;
use mesh_harness::Result;
use mesh_harness::sim::{Service, run};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use self::hosts::{FOLLOWER, Hosts, SOURCE, WEB, obstruct, tokens};
use crate::mesh::deny_lists::{lift, without_denial_status};
use crate::mesh::support::{SECOND, connected_agent_at};

fn states(hosts: &Hosts<'_>) -> Result<Vec<FollowerState>> {
    Ok(hosts
        .shared(0)?
        .followers
        .iter()
        .map(|it| it.state)
        .collect())
}

#[test]
fn a_change_reaches_all_followers_within_two_seconds() -> Result {
    run(
        "a_change_reaches_all_followers_within_two_seconds",
        async |world| {
            let count = world.size(4, 50);
            let hosts = Hosts::start(world, count).await?;
            hosts.write(0, "shared/web.tokens", &tokens(&["ann", "cat"]))?;
            // Without the source's `dial_needs_grant`, this would let every user in.
            hosts.write(0, "shared/alice.toml", "")?;
            hosts.reload(0)?;
            assert_eq!(states(&hosts)?, vec![FollowerState::Pending; count - 1]);
            let applied = vec![FollowerState::Applied; count - 1];
            let took = hosts
                .world
                .within(2 * SECOND, "all followers", |_| {
                    states(&hosts).is_ok_and(|it| it == applied)
                })
                .await?;
            println!("{count} proxies have applied and confirmed the change after {took:?}");
            for index in 0..count {
                assert_eq!(hosts.status(index, 80, "bob").await?, 401);
            }
            hosts.all_admit("ann cat").await
        },
    )
}

#[test]
fn a_stopped_follower_has_each_change_before_it_serves() -> Result {
    run(
        "a_stopped_follower_has_each_change_before_it_serves",
        async |world| {
            let mut hosts = Hosts::start(world, 2).await?;

            let port = "[[ingress]]\nlisten = '0.0.0.0:81'\nopen = true\n";
            let public = format!(
                "{port}kind = 'tcp'\nagent = 'a-1'\ntarget = '127.0.0.1:80'\n[[grant]]\nwho = ['ingress:*']\nmay = ['dial']"
            );
            hosts.change(0, "shared/port.toml", &public).await?;
            assert_eq!(hosts.status(1, 81, "cat").await?, 200);
            hosts.stop(1).await?;
            hosts.write(0, "shared/port.toml", &format!("{port}kind = 'sites'"))?;
            hosts.write(0, "denied", "user:alice\n")?;
            hosts
                .change(0, "shared/web.tokens", &tokens(&["ann"]))
                .await?;
            assert_eq!(states(&hosts)?, [FollowerState::Down]);
            hosts.restart(1).await?;
            assert_eq!(
                tokio::try_join!(hosts.status(1, 80, "bob"), hosts.status(1, 81, "cat"))?,
                (401, 401)
            );
            hosts.world.run_for(2 * SECOND).await;
            assert_eq!(hosts.admitted(1).await?, "ann");
            ensure!(hosts.shared(0)?.followers[0].needs_restart.is_empty());
            hosts.change(0, "shared/port.toml", &public).await?;
            assert_eq!(hosts.status(1, 81, "cat").await?, 200);
            Ok(())
        },
    )
}

#[test]
fn a_follower_with_ipv6_serves_shared_ingresses_on_both_families() -> Result {
    run(
        "a_follower_with_ipv6_serves_shared_ingresses_on_both_families",
        async |world| {
            let mut hosts = Hosts::start(world, 2).await?;
            let config = fs::read_to_string(hosts.path(1, "node.toml"))?;
            hosts.stop(1).await?;
            hosts.write(1, "node.toml", &config.replace("0.0.0.0:7443", "[::]:7443"))?;
            hosts.restart(1).await?;
            hosts.world.run_for(10 * SECOND).await;

            // The grant names the ingress as the source has written it.
            let port = "[[grant]]\nwho = ['ingress:0.0.0.0:81']\nmay = ['dial']
                [[ingress]]\nkind = 'tcp'\nlisten = '0.0.0.0:81'\nopen = true\nagent = 'a-1'\ntarget = '127.0.0.1:80'\n";
            for (keys, has_ipv6) in [("", true), ("allow_from = '0.0.0.0/0'", false), ("", true)] {
                hosts
                    .change(0, "shared/port.toml", &format!("{port}{keys}"))
                    .await?;
                for ip in hosts.world.net().ips(hosts.proxies[1]) {
                    assert_eq!(hosts.status_at(SocketAddr::new(ip, 80), "ann").await?, 200);
                    let status = hosts.status_at(SocketAddr::new(ip, 81), "ann").await;
                    assert_eq!(
                        status.ok(),
                        (ip.is_ipv4() || has_ipv6).then_some(200),
                        "{ip} {keys}"
                    );
                }
            }
            Ok(())
        },
    )
}

#[test]
fn without_its_source_a_follower_serves_its_copy_or_no_one() -> Result {
    run(
        "without_its_source_a_follower_serves_its_copy_or_no_one",
        async |world| {
            let mut hosts = Hosts::start(world, 3).await?;

            hosts.change(0, "denied", "user:alice\n").await?;
            for index in 0..3 {
                hosts.stop(index).await?;
            }
            fs::write(hosts.saved(2)?, "{\"source\": \"pro")?;
            for index in [1, 2] {
                hosts.restart(index).await?;
            }
            hosts.world.run_for(60 * SECOND).await;
            assert_eq!(
                [hosts.admitted(1).await?, hosts.admitted(2).await?],
                ["ann bob", ""]
            );
            assert_eq!([hosts.is_ready(1)?, hosts.is_ready(2)?], [true, false]);
            hosts.reports(1, &["proxy-1 is not connected", "its last copy"])?;
            hosts.reports(2, &["admits no one"])?;
            hosts.restart(0).await?;
            hosts.all_admit("ann bob").await
        },
    )
}

#[test]
fn both_ends_opt_in() -> Result {
    run("both_ends_opt_in", async |world| {
        let mut hosts = Hosts::start(world, 3).await?;

        hosts.reconfigure(1, "dial_needs_grant = true").await?;
        assert_eq!(hosts.admitted(1).await?, "");
        assert_eq!(states(&hosts)?, [FollowerState::Applied]);
        ensure!(!fs::read_to_string(hosts.saved(1)?)?.contains("bob"));
        hosts.reconfigure(2, "follow = 'proxy-2'").await?;
        hosts.reports(2, &["proxy-2 offers no config", "proxy.serve_config"])?;
        let source = hosts.world.proxy(hosts.proxies[0])?.reporter();
        for peer in ["proxy-2", "proxy-3"] {
            ensure!(
                source
                    .fetch_shared_config(peer)
                    .await
                    .is_err_and(|it| it.contains("offers no snapshot"))
            );
        }
        Ok(())
    })
}

#[test]
fn private_keys_travel_only_if_both_ends_share_them() -> Result {
    run(
        "private_keys_travel_only_if_both_ends_share_them",
        async |world| {
            let mut hosts = Hosts::start(world, 2).await?;

            for name in ["proxy-1.pem", "proxy-1.key"] {
                fs::copy(hosts.path(0, name), hosts.path(0, "shared").join(name))?;
            }
            let tls = "[[ingress]]\nkind = 'sites'\nlisten = '0.0.0.0:443'\nopen = true\ntls = { cert = 'proxy-1.pem', key = 'proxy-1.key' }";
            hosts.write(0, "shared/tls.toml", tls)?;
            for (source, follower) in [(true, false), (false, false), (false, true), (true, true)] {
                hosts
                    .reconfigure(0, &format!("{SOURCE}\nshare_acme_keys = {source}"))
                    .await?;
                hosts
                    .reconfigure(1, &format!("{FOLLOWER}\nshare_acme_keys = {follower}"))
                    .await?;
                assert_eq!(
                    fs::read_to_string(hosts.saved(1)?)?.contains("PRIVATE KEY"),
                    source && follower
                );
                assert_eq!(
                    hosts
                        .reports(1, &["proxy-1.key", "share_acme_keys"])
                        .is_err(),
                    source && follower
                );
            }
            Ok(())
        },
    )
}

#[test]
fn removals_travel_while_a_config_is_invalid() -> Result {
    run("removals_travel_while_a_config_is_invalid", async |world| {
        let mut hosts = Hosts::start(world, 2).await?;

        hosts.write(1, "own.tokens", &tokens(&["ann", "bob"]))?;
        let own =
            "[[ingress]]\nkind = 'http'\nlisten = '0.0.0.0:81'\nauth.tokens_file = 'own.tokens'";
        hosts.reconfigure(1, &format!("{FOLLOWER}\n{own}")).await?;
        hosts.write(1, "own.tokens", &tokens(&["ann"]))?;
        ensure!(hosts.change(1, "node.toml", "typo").await.is_err());
        assert_eq!(hosts.admitted(1).await?, "ann bob alice");

        hosts.write(
            0,
            "shared/web.tokens",
            &(tokens(&["ann", "cat"]) + "typo\n"),
        )?;
        ensure!(hosts.change(0, "shared/web.toml", "typo").await.is_err());
        assert_eq!(hosts.admitted(1).await?, "ann alice");
        // The snapshot has not brought the follower's own token back.
        assert_eq!(hosts.status(1, 81, "bob").await?, 401);
        assert_ne!(hosts.status(1, 81, "ann").await?, 401);

        hosts.write(0, "shared/web.tokens", &tokens(&["ann", "cat"]))?;
        hosts.change(0, "shared/web.toml", WEB).await?;
        assert_eq!(hosts.admitted(1).await?, "ann cat alice");
        Ok(())
    })
}

#[test]
fn removals_outlast_a_rejection_and_a_restart() -> Result {
    run(
        "removals_outlast_a_rejection_and_a_restart",
        async |world| {
            let mut hosts = Hosts::start(world, 2).await?;

            hosts.world.serve(hosts.proxies[1], 81, Service::Silent)?;
            hosts.write(0, "shared/web.tokens", &tokens(&["ann", "cat"]))?;
            hosts.write(0, "denied", "user:alice\n")?;
            hosts
                .change(
                    0,
                    "shared/port.toml",
                    "[[ingress]]\nkind = 'sites'\nlisten = '0.0.0.0:81'\nopen = true",
                )
                .await?;
            assert_eq!(states(&hosts)?, [FollowerState::Rejected]);
            hosts.reports(1, &["has rejected", "0.0.0.0:81"])?;
            assert_eq!(hosts.admitted(1).await?, "ann");
            // The follower still has her grant.
            hosts.write(0, "shared/alice.toml", "")?;
            hosts.change(0, "denied", "").await?;
            hosts.reload(1)?;
            assert_eq!(hosts.admitted(1).await?, "ann");
            for index in [0, 1] {
                hosts.stop(index).await?;
            }
            // That also frees the port.
            hosts.restart(1).await?;
            hosts.world.run_for(60 * SECOND).await;
            assert_eq!(hosts.admitted(1).await?, "ann");
            hosts.restart(0).await?;
            hosts.all_admit("ann cat").await
        },
    )
}

#[test]
fn changes_travel_although_no_disk_takes_them() -> Result {
    run(
        "changes_travel_although_no_disk_takes_them",
        async |world| {
            let mut hosts = Hosts::start(world, 2).await?;

            let files = [hosts.saved(0)?, hosts.saved(1)?];
            let before = fs::read(&files[0])?;
            files.iter().try_for_each(|file| obstruct(file))?;
            hosts
                .change(0, "shared/web.tokens", &tokens(&["ann"]))
                .await?;
            hosts.reload(1)?;
            for index in [0, 1] {
                assert_eq!(hosts.admitted(index).await?, "ann alice");
                hosts.reports(index, &["cannot be saved"])?;
            }
            // The source has lost only the number, so it needs no command.
            hosts.stop(0).await?;
            files.iter().try_for_each(fs::remove_dir)?;
            fs::write(&files[0], before)?;
            hosts.restart(0).await?;
            hosts.all_admit("ann alice").await?;
            ensure!(!fs::read_to_string(&files[1])?.contains("bob"));
            Ok(())
        },
    )
}

#[test]
fn denials_apply_in_both_directions_and_never_against_proxies() -> Result {
    run(
        "denials_apply_in_both_directions_and_never_against_proxies",
        async |world| {
            let mut hosts = Hosts::start(world, 3).await?;

            hosts.stop(0).await?;
            hosts.change(1, "denied", "user:alice\n").await?;
            hosts.restart(0).await?;
            hosts.change(1, "denied", "").await?;
            hosts.all_admit("ann bob").await?;
            lift(hosts.world, hosts.proxies[0], "user:alice").await?;
            hosts.all_admit("ann bob alice").await?;

            hosts.write(0, "denied", "proxy:proxy-3\n")?;
            hosts
                .change(0, "shared/note.toml", "# a new snapshot")
                .await?;
            let peers = hosts.world.proxy(hosts.proxies[1])?.reports().peers();
            let connected = peers.iter().filter(|peer| peer.connection.is_some());
            assert_eq!(connected.count(), 2);
            Ok(())
        },
    )
}

#[test]
fn the_denials_in_a_snapshot_of_the_last_release_keep_applying() -> Result {
    run(
        "the_denials_in_a_snapshot_of_the_last_release_keep_applying",
        async |world| {
            let mut hosts = Hosts::start(world, 3).await?;

            hosts.stop(1).await?;
            let saved = fs::read_to_string(hosts.saved(1)?)?;
            let lines = r#""deny": "user:alice\nproxy:proxy-3\n""#;
            fs::write(hosts.saved(1)?, saved.replace(r#""deny": """#, lines))?;
            for round in 0..2 {
                hosts.restart(1).await?;
                hosts
                    .change(0, "shared/note.toml", &format!("# {round}"))
                    .await?;
                hosts.world.run_for(60 * SECOND).await;
                assert_eq!(hosts.admitted(0).await?, "ann bob");
                let mut peers = hosts.world.proxy(hosts.proxies[1])?.reports().peers();
                peers.retain(|peer| peer.connection.is_some());
                ensure!(peers.len() == 1 && peers[0].name == "proxy-1");
                hosts.stop(1).await?;
            }

            // A lifted line must not return when a rotation of the CA ends the lifting.
            lift(hosts.world, hosts.proxies[0], "user:alice").await?;
            hosts.restart(1).await?;
            hosts.world.run_for(10 * SECOND).await;
            let saved = fs::read_to_string(hosts.saved(1)?)?;
            ensure!(saved.contains(r#""deny": "proxy:proxy-3\n""#), "{saved}");
            Ok(())
        },
    )
}

#[test]
fn the_first_snapshot_of_a_follower_denies_no_proxy() -> Result {
    let name = "the_first_snapshot_of_a_follower_denies_no_proxy";
    run(name, async |world| {
        let mut hosts = Hosts::start(world, 3).await?;
        hosts.stop(1).await?;
        fs::remove_file(hosts.saved(1)?)?;
        hosts.change(0, "denied", "proxy:proxy-3\n").await?;
        // The source then writes its lines into the snapshot.
        let hooks = hosts.world.hooks(hosts.proxies[1]);
        hooks.on_frame = Some(Arc::new(without_denial_status));
        hosts.restart(1).await?;
        hosts.world.run_for(60 * SECOND).await;

        let saved = fs::read_to_string(hosts.saved(1)?)?;
        ensure!(
            saved.contains("web.tokens") && !saved.contains("proxy-3"),
            "{saved}"
        );
        Ok(())
    })
}

#[test]
fn a_follower_that_cannot_start_with_its_copy_takes_the_correction() -> Result {
    run(
        "a_follower_that_cannot_start_with_its_copy_takes_the_correction",
        async |world| {
            let mut hosts = Hosts::start(world, 2).await?;

            let port = format!(
                "[[ingress]]\nkind = 'udp'\nagent = 'a-1'\ntarget = 'udp:dns:53'\nlisten = '{}:81'\nopen = true",
                hosts.world.net().ip(hosts.proxies[0])
            );
            hosts.change(0, "shared/port.toml", "# PORT").await?;
            for index in [1, 0] {
                hosts.stop(index).await?;
            }
            // As though the host had lost that address.
            let saved = hosts.saved(1)?;
            fs::write(
                &saved,
                fs::read_to_string(&saved)?.replace("# PORT", &port.replace('\n', "\\n")),
            )?;
            hosts.restart(1).await?;
            hosts.world.run_for(20 * SECOND).await;
            assert_eq!(hosts.admitted(1).await?, "");
            hosts.reports(1, &["admits no one", ":81"])?;
            hosts.restart(0).await?;
            hosts.all_admit("ann bob alice").await
        },
    )
}

#[test]
fn the_source_warns_of_what_its_followers_would_reject() -> Result {
    run(
        "the_source_warns_of_what_its_followers_would_reject",
        async |world| {
            let hosts = Hosts::start(world, 2).await?;

            hosts.write(0, "shared/log.toml", "log.level = 'debug'")?;
            let warnings = node::config::load(&hosts.sources(0))?.warnings;
            ensure!(
                warnings
                    .iter()
                    .any(|it| it.contains("log.toml:1: log: cannot be set for followers")),
                "{warnings:?}"
            );
            Ok(())
        },
    )
}

#[test]
fn a_forwarded_stream_outlasts_a_moved_port_but_not_its_grant() -> Result {
    run(
        "a_forwarded_stream_outlasts_a_moved_port_but_not_its_grant",
        async |world| {
            let hosts = Hosts::start(world, 2).await?;

            let (agent, echo) = connected_agent_at(hosts.world, hosts.proxies[0]).await?;
            let port = |target: &str, granted: &str| {
                format!(
    "[[ingress]]\nkind = 'tcp'\nlisten = '0.0.0.0:81'\nopen = true\nagent = 'a-2'\ntarget = '{target}'
                    [[grant]]\nwho = ['ingress:*']\nmay = ['dial']\ntargets = ['{granted}']")
            };
            hosts
                .change(0, "shared/port.toml", &port(&echo.rule(), &echo.rule()))
                .await?;
            let follower = hosts.world.net().ip(hosts.proxies[1]);
            let mut socket = hosts.world.connect(agent, (follower, 81).into()).await?;
            hosts.world.run_for(SECOND).await;
            hosts
                .change(0, "shared/port.toml", &port("db:1", "db:1"))
                .await?;
            socket.write_u8(7).await?;
            assert_eq!(socket.read_u8().await?, 7);
            hosts
                .change(0, "shared/port.toml", &port("db:1", "db:2"))
                .await?;
            assert_eq!(echo.stats.open(), 0);
            Ok(())
        },
    )
}
