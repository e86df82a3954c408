//! The denial of a user or an agent reaches every proxy, and stays.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, bail, ensure};
use certs::{Kind, Validity};
use mesh_harness::Result;
use mesh_harness::sim::{Fleet, HostId, NodeId, World, run, settings};
use mesh_harness::sso::ticket;
use node::config::NodeConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{deny, differing, is_ready, lift, listed};
use crate::mesh::support::{SECOND, is_meshed};
use crate::users::{User, addresses, fleet};

/// Proxies, an agent at all of them, and the host of the user alice.
struct Cluster {
    proxies: Vec<NodeId>,
    host: HostId,
    forward: String,
}

impl Cluster {
    /// Runs `scenario` with `count` proxies. The first one has no `proxy.peers`.
    fn run(
        name: &str,
        count: usize,
        scenario: impl AsyncFn(&mut World, &Self) -> Result + Sync,
    ) -> Result {
        run(name, async |world| {
            let (proxies, _, echo, host) = fleet(world, count).await?;
            let forward = format!("0:a-1/{}", echo.address);
            scenario(
                world,
                &Self {
                    proxies,
                    host,
                    forward,
                },
            )
            .await
        })
    }

    fn user(&self, world: &World, index: usize) -> Result<User> {
        User::start(
            world,
            self.host,
            addresses(world, &[self.proxies[index]]),
            &self.forward,
        )
    }

    /// Whether alice reaches the target through this proxy.
    async fn admits(&self, world: &World, index: usize) -> Result<bool> {
        let user = self.user(world, index)?;
        let reaches = user.echoes(b"hello").await.is_ok();
        user.stop().await;
        Ok(reaches)
    }
}

fn state_file(world: &mut World, proxy: NodeId, name: &str) -> Result<PathBuf> {
    let NodeConfig::Proxy(config) = world.config(proxy) else {
        bail!("not a proxy")
    };
    Ok(config
        .state_dir
        .as_ref()
        .context("no state_dir")?
        .join(name))
}

/// Only the proxy to which alice presents her certificate can apply this entry.
const ALICE: &str = "user:alice issued-before 2999-01-01T00:00:00Z";

#[test]
fn a_proxy_that_missed_an_entry_never_admits_the_user() -> Result {
    let name = "a_proxy_that_missed_an_entry_never_admits_the_user";
    for (stale, current) in [(0, 1), (1, 0)] {
        Cluster::run(name, 2, async |world, fleet| {
            let [stale_proxy, current] = [stale, current].map(|index| fleet.proxies[index]);
            ensure!(fleet.admits(world, stale).await?);
            world.stop(stale_proxy).await?;
            for number in 0..3000 {
                world
                    .settings(current)
                    .deny(&format!("user:former-{number}"))?;
            }
            deny(world, current, &[ALICE])?;
            // The agent and the user arrive before the peer.
            world.cut(stale_proxy, current);
            world.restart(stale_proxy).await?;
            let user = fleet.user(world, stale)?;
            let early = tokio::time::timeout(4 * SECOND, user.echoes(b"hello")).await;
            ensure!(!matches!(early, Ok(Ok(()))) && !is_ready(world, stale_proxy));
            world.heal(stale_proxy, current);
            world
                .until("readiness", |w| is_ready(w, stale_proxy))
                .await?;
            ensure!(user.echoes(b"hello").await.is_err());
            user.stop().await;
            assert_eq!(differing(world, stale_proxy)?, "");

            // The entry outlasts its peer, and a restart. A proxy without peers starts nevertheless.
            world.kill(current);
            world.run_for(600 * SECOND).await;
            ensure!(!fleet.admits(world, stale).await?);
            world.stop(stale_proxy).await?;
            world.restart(stale_proxy).await?;
            world
                .within(11 * SECOND, "readiness", |w| is_ready(w, stale_proxy))
                .await?;
            world.run_for(60 * SECOND).await;
            ensure!(!fleet.admits(world, stale).await?);
            Ok(())
        })?;
    }
    Ok(())
}

/// The other two are connected to each other, and do not dial a member that has left.
#[test]
fn a_proxy_that_missed_an_entry_never_accepts_the_ticket() -> Result {
    const SITES: &str = "role = 'proxy'\n\
        [[ingress]]\nkind = 'sites'\nlisten = '0.0.0.0:80'\nopen = true\ntrusted_proxies = ['10.0.0.0/8']\n\
        [[site]]\nname = 'wiki.test'\nagent = 'a-1'\ntarget = '127.0.0.1:80'\nauth.sso = ['group:ops']\n\
        [[site]]\nname = 'login.test'\npath = '/.well-known/mesh'\nlogin_url = 'https://login.test'\n\
        agent = 'signer'\ntarget = 'service:sso'";
    let name = "a_proxy_that_missed_an_entry_never_accepts_the_ticket";
    run(name, async |world| {
        let config = settings(world, Kind::Proxy, SITES)?;
        let builder = Fleet::builder(2, 1).proxy_settings(config);
        let fleet = builder
            .allow("127.0.0.1:*")
            .connected(2)
            .start(world)
            .await?;
        let now = world.unix_time();
        let validity = Validity::between(now - 60, now + 3600)?;
        let content = ticket::content("sso-carol", &["ops"], "wiki.test")?;
        let cookie = ticket::cookie_field(&content.sign(world.pki().authority(), &validity)?)?;
        let request = format!(
            "GET / HTTP/1.1\r\nHost: wiki.test\r\nX-Forwarded-Proto: https\r\n{cookie}\r\n\r\n"
        );
        let status = async |world: &World| -> Result<String> {
            let address = fleet.address(world, 1, 80);
            let mut socket = world.connect(fleet.client, address).await?;
            socket.write_all(request.as_bytes()).await?;
            let mut start = [0; 12];
            socket.read_exact(&mut start).await?;
            Ok(String::from_utf8(start.into())?)
        };
        // The ticket is accepted, and nothing listens at the target.
        assert_eq!(status(world).await?, "HTTP/1.1 502");

        let current = fleet.proxies[0];
        let stale = fleet.proxies[1];
        world.stop(stale).await?;
        deny(
            world,
            current,
            &["user:sso-carol issued-before 2999-01-01T00:00:00Z"],
        )?;
        world.restart(stale).await?;
        ensure!(listed(world, stale).is_empty());
        assert_eq!(status(world).await?, "HTTP/1.1 403");
        Ok(())
    })
}

#[test]
fn a_first_proxy_without_peers_is_dialled_before_its_deadline() -> Result {
    let name = "a_first_proxy_without_peers_is_dialled_before_its_deadline";
    Cluster::run(name, 3, async |world, fleet| {
        let first = fleet.proxies[0];
        deny(world, fleet.proxies[2], &[ALICE])?;
        for down in [0, 3, 20, 100] {
            world.run_for(70 * SECOND).await;
            world.stop(first).await?;
            world.run_for(down * SECOND).await;
            world.restart(first).await?;
            world.until("readiness", |w| is_ready(w, first)).await?;
            ensure!(is_meshed(world, &fleet.proxies), "after {down} s");
            ensure!(!fleet.admits(world, 0).await?);
        }
        Ok(())
    })
}

/// An agent could otherwise renew its certificate, and so escape the entry.
#[test]
fn a_proxy_that_missed_an_entry_never_admits_the_agent() -> Result {
    let name = "a_proxy_that_missed_an_entry_never_admits_the_agent";
    Cluster::run(name, 2, async |world, fleet| {
        let [current, stale] = [fleet.proxies[0], fleet.proxies[1]];
        world.stop(stale).await?;
        deny(
            world,
            current,
            &["agent:a-1 issued-before 2999-01-01T00:00:00Z"],
        )?;
        world.cut(stale, current);
        if let NodeConfig::Proxy(config) = world.config(stale) {
            config.join_deadline = 120 * SECOND;
        }
        world.restart(stale).await?;
        for second in 0..120 {
            if second == 90 {
                world.heal(stale, current);
            }
            world.run_for(SECOND).await;
            assert_eq!(world.agent_connections(stale), 0, "after {second} s");
        }
        ensure!(is_ready(world, stale));
        Ok(())
    })
}

/// Its peers know a later start, and send it no lists until it has a higher epoch.
#[test]
fn a_restored_proxy_with_an_old_epoch_admits_no_user_meanwhile() -> Result {
    let name = "a_restored_proxy_with_an_old_epoch_admits_no_user_meanwhile";
    Cluster::run(name, 2, async |world, fleet| {
        let [current, stale] = [fleet.proxies[0], fleet.proxies[1]];
        let epoch = state_file(world, stale, "epoch")?;
        let backup = std::fs::read(&epoch)?;
        for _ in 0..2 {
            world.stop(stale).await?;
            world.restart(stale).await?;
            world.until("readiness", |w| is_ready(w, stale)).await?;
        }
        world.kill(stale);
        world.run_for(SECOND).await;
        deny(world, current, &[ALICE])?;
        std::fs::write(&epoch, backup)?;
        world.restart(stale).await?;
        let user = fleet.user(world, 1)?;
        while !is_ready(world, stale) {
            let early = tokio::time::timeout(SECOND, user.echoes(b"hello")).await;
            ensure!(!matches!(early, Ok(Ok(()))) && user.proxy().is_empty());
            world.run_for(SECOND / 10).await;
            ensure!(world.elapsed() < 300 * SECOND, "the proxy is never ready");
        }
        user.stop().await;
        ensure!(!fleet.admits(world, 1).await?);
        Ok(())
    })
}

#[test]
fn only_a_lifting_ends_a_denial() -> Result {
    Cluster::run("only_a_lifting_ends_a_denial", 3, async |world, fleet| {
        let proxies = &fleet.proxies;
        let user = fleet.user(world, 1)?;
        user.echoes(b"hello").await?;
        let without_entry = world.settings(proxies[0]).clone();
        deny(world, proxies[0], &[ALICE])?;
        world.run_for(SECOND).await;
        ensure!(user.proxy().is_empty(), "the connection is still open");
        user.stop().await;

        *world.settings(proxies[0]) = without_entry;
        world.reload(proxies[0])?;
        world.run_for(90 * SECOND).await;
        for (index, proxy) in proxies.iter().enumerate() {
            ensure!(!fleet.admits(world, index).await?, "proxy {index}");
            assert_eq!(differing(world, *proxy)?, "");
        }

        // Neither the saved list nor the stale line of a stopped proxy undoes the lifting for the others.
        deny(world, proxies[2], &[ALICE])?;
        world.stop(proxies[2]).await?;
        lift(world, proxies[1], ALICE).await?;
        world.restart(proxies[2]).await?;
        world.run_for(60 * SECOND).await;
        for index in 0..3 {
            assert_eq!(fleet.admits(world, index).await?, index != 2);
        }
        ensure!(differing(world, proxies[2])?.contains("apply only at this proxy"));
        Ok(())
    })
}

#[test]
fn a_denial_outlives_the_replacement_of_all_proxies() -> Result {
    let name = "a_denial_outlives_the_replacement_of_all_proxies";
    run(name, async |world| {
        let old = world.start_proxies(2).await?;
        let entries = ["user:alice".to_owned()];
        let reporter = world.proxy(old[0])?.reporter();
        reporter.deny(&entries, Vec::new(), "test").await?;
        drop(reporter);
        let mut new = Vec::new();
        for proxy in old {
            let added = world.start_proxies(1).await?[0];
            world.until("readiness", |w| is_ready(w, added)).await?;
            world.stop(proxy).await?;
            new.push(added);
        }
        for proxy in new {
            assert_eq!(
                listed(world, proxy),
                ["spiffe://sim.example.com/user/alice"]
            );
        }
        Ok(())
    })
}

#[test]
fn a_proxy_with_a_damaged_list_admits_no_one_until_a_peer_has_sent_its_own() -> Result {
    let name = "a_proxy_with_a_damaged_list_admits_no_one_until_a_peer_has_sent_its_own";
    Cluster::run(name, 2, async |world, fleet| {
        let proxies = &fleet.proxies;
        deny(world, proxies[1], &[ALICE])?;
        world.run_for(5 * SECOND).await;
        world.stop(proxies[0]).await?;
        world.stop(proxies[1]).await?;
        let file = state_file(world, proxies[0], "denials.json")?;
        let damaged = fs::read_to_string(&file)?.replace("alice", "alicf");
        fs::write(&file, &damaged)?;
        world.restart(proxies[0]).await?;
        world.run_for(60 * SECOND).await;
        ensure!(!is_ready(world, proxies[0]) && !fleet.admits(world, 0).await?);
        assert_eq!(fs::read_to_string(&file)?, damaged);

        world.restart(proxies[1]).await?;
        world
            .until("readiness", |w| is_ready(w, proxies[0]))
            .await?;
        world.run_for(60 * SECOND).await;
        ensure!(world.agent_connections(proxies[0]) == 1 && !fleet.admits(world, 0).await?);
        ensure!(fs::read_to_string(&file)?.contains("alice"));
        assert_eq!(fs::read_to_string(file.with_extension("damaged"))?, damaged);
        Ok(())
    })
}

#[test]
fn a_proxy_dials_no_denied_agent_through_a_peer_that_holds_it() -> Result {
    let name = "a_proxy_dials_no_denied_agent_through_a_peer_that_holds_it";
    Cluster::run(name, 2, async |world, fleet| {
        // After its lifting, a line applies only where it is.
        lift(world, fleet.proxies[0], "agent:a-1").await?;
        deny(world, fleet.proxies[0], &["agent:a-1"])?;
        world.run_for(5 * SECOND).await;
        ensure!(fleet.admits(world, 1).await?);
        ensure!(!fleet.admits(world, 0).await?);
        Ok(())
    })
}

#[test]
fn a_long_list_costs_an_idle_cluster_nothing() -> Result {
    let name = "a_long_list_costs_an_idle_cluster_nothing";
    Cluster::run(name, 3, async |world, fleet| {
        let proxies = &fleet.proxies;
        let traffic = async |world: &World| {
            world.run_for(60 * SECOND).await;
            let before = world.net().udp_bytes(proxies[0]);
            world.run_for(600 * SECOND).await;
            world.net().udp_bytes(proxies[0]) - before
        };
        let without = traffic(world).await;
        let entries: Vec<_> = (0..10_000)
            .map(|number| format!("user:u{number}"))
            .collect();
        let reporter = world.proxy(proxies[0])?.reporter();
        reporter.deny(&entries, Vec::new(), "test").await?;
        let with = traffic(world).await;
        assert_eq!(listed(world, proxies[2]).len(), 10_000);
        ensure!(with < without + without / 20, "{with} and {without} bytes");
        Ok(())
    })
}
