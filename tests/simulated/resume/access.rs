//! Resuming is a dial, and does not undo the decision of an operator.

use anyhow::{bail, ensure};
use mesh_harness::Result;
use mesh_harness::sim::{Link, NodeId, World, run};
use mesh_proto::allow::AllowList;
use node::config::NodeConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::sockets::expect_reset;
use super::support::{
    DETECTION, Resumable, SECOND, detached_streams, expect_no_request_to_resume, grant, resumptions,
};

const KICK: &[u8] = b"POST /api/v1/agents/a-1/kick HTTP/1.1\r\nhost: localhost\r\n\
    content-type: application/json\r\ncontent-length: 2\r\n\r\n{}";

#[test]
fn streams_of_a_kicked_connection_do_not_resume() -> Result {
    let name = "streams_of_a_kicked_connection_do_not_resume";
    run(name, async |world| {
        let fleet = Resumable::start(world).await?;
        let mut sockets = fleet.open().await?;
        let (_, mut admin) = fleet.user.client.dialer().administer().await?;
        admin.write_all(KICK).await?;
        let mut status = [0; 12];
        admin.read_exact(&mut status).await?;
        ensure!(&status == b"HTTP/1.1 200", "{}", status.escape_ascii());
        sockets.expect_resets(SECOND).await?;
        expect_no_request_to_resume(world, fleet.agent)
    })
}

/// The other proxy would still accept the user.
#[test]
fn streams_of_a_denied_user_do_not_resume() -> Result {
    run("streams_of_a_denied_user_do_not_resume", async |world| {
        let fleet = Resumable::start(world).await?;
        let mut sockets = fleet.open().await?;
        world.settings(fleet.proxies[0]).deny("user:alice")?;
        world.reload(fleet.proxies[0])?;
        sockets.expect_resets(SECOND).await?;
        expect_no_request_to_resume(world, fleet.agent)
    })
}

#[test]
fn a_user_that_the_agent_denies_does_not_resume() -> Result {
    let name = "a_user_that_the_agent_denies_does_not_resume";
    run(name, async |world| {
        let fleet = Resumable::start(world).await?;
        let mut sockets = fleet.open().await?;
        world.settings(fleet.agent).deny("user:alice")?;
        world.reload(fleet.agent)?;
        sockets.expect_resets(SECOND).await?;
        expect_no_request_to_resume(world, fleet.agent)
    })
}

#[test]
fn a_removed_grant_refuses_the_resumption() -> Result {
    run("a_removed_grant_refuses_the_resumption", async |world| {
        let fleet = Resumable::start(world).await?;
        let mut sockets = fleet.open().await?;
        grant_only(world, fleet.proxies[1], "user:bob")?;
        world.kill(fleet.proxies[0]);
        sockets.expect_resets(DETECTION).await?;
        expect_no_request_to_resume(world, fleet.agent)
    })
}

#[test]
fn a_narrowed_allow_list_refuses_the_resumption() -> Result {
    let name = "a_narrowed_allow_list_refuses_the_resumption";
    run(name, async |world| {
        let fleet = Resumable::start(world).await?;
        let mut sockets = fleet.open().await?;
        let NodeConfig::Agent(config) = world.config(fleet.agent) else {
            bail!("not an agent")
        };
        let other_port = format!("{}:80", fleet.target.address.ip());
        config.allow = AllowList(vec![other_port.parse()?]);
        world.reload(fleet.agent)?;
        sockets.exchange().await?;
        world.kill(fleet.proxies[0]);
        sockets.expect_resets(DETECTION).await?;
        ensure!(resumptions(world, fleet.agent, "not_allowed")? >= 1.0);
        ensure!(resumptions(world, fleet.agent, "ok")? == 0.0);
        Ok(())
    })
}

/// The user notices the loss first, and its next proxy reaches the agent only through a peer.
#[test]
fn a_refusal_frees_the_target_behind_a_peer() -> Result {
    run("a_refusal_frees_the_target_behind_a_peer", async |world| {
        let fleet = Resumable::start_with(world, 3, &|plan| {
            plan.config.connection_count = Some(1);
            Ok(())
        })
        .await?;
        let mut sockets = fleet.open().await?;
        world.kill(fleet.proxies[0]);
        for proxy in &fleet.proxies[1..] {
            grant_only(world, *proxy, "user:bob")?;
        }
        sockets.user.write_all(b"?").await?;
        sockets.expect_resets(DETECTION).await?;
        ensure!(fleet.user.proxy() == world.name(fleet.proxies[1]));
        expect_no_request_to_resume(world, fleet.agent)
    })
}

#[test]
fn a_refusal_reaches_an_agent_that_returns_later() -> Result {
    let name = "a_refusal_reaches_an_agent_that_returns_later";
    run(name, async |world| {
        let fleet = Resumable::start_with(world, 1, &|_| Ok(())).await?;
        let (proxy, mut sockets) = (fleet.proxies[0], fleet.open().await?);
        // The proxy reads it at its restart.
        write_grant(world, proxy, "user:bob")?;
        world.cut(proxy, fleet.agent);
        world.kill(proxy);
        world.run_for(SECOND).await;
        world.restart(proxy).await?;
        expect_reset(&mut sockets.user, DETECTION).await?;
        world.run_for(2 * SECOND).await;
        world.heal(proxy, fleet.agent);
        expect_reset(&mut sockets.target, 3 * DETECTION).await?;
        Ok(())
    })
}

/// The grant reaches the second proxy late, but before the first one ends the path.
#[test]
fn a_stream_survives_a_refused_move() -> Result {
    run("a_stream_survives_a_refused_move", async |world| {
        let fleet = Resumable::start(world).await?;
        let (first, second) = (fleet.proxies[0], fleet.proxies[1]);
        let mut sockets = fleet.open().await?;
        world.config(first).common_mut().drain_deadline = 20 * SECOND;
        world.reload(first)?;
        grant_only(world, second, "user:bob")?;
        let drain = world.leave(first)?;
        let (cut, granted) = tokio::join!(drain, async {
            world.run_for(15 * SECOND).await;
            sockets.exchange().await?;
            grant_only(world, second, "user:alice")
        });
        granted?;
        ensure!(cut > 0, "the stream has moved without a grant");
        sockets.exchange().await
    })
}

/// Only one of the two proxies on the path loses the grant.
#[test]
fn each_proxy_on_the_path_ends_a_revoked_stream() -> Result {
    run(
        "each_proxy_on_the_path_ends_a_revoked_stream",
        async |world| {
            let fleet = Resumable::start_with(world, 2, &|plan| {
                plan.config.connection_count = Some(1);
                Ok(())
            })
            .await?;
            for timeout_secs in [120, 0] {
                fleet.user.client.set_resume_timeout(timeout_secs * SECOND);
                for &proxy in &fleet.proxies {
                    let mut sockets = fleet.open().await?;
                    grant_only(world, proxy, "user:*")?;
                    sockets.exchange().await?;
                    grant_only(world, proxy, "user:bob")?;
                    sockets.expect_resets(SECOND).await?;
                    grant_only(world, proxy, "user:alice")?;
                }
            }
            expect_no_request_to_resume(world, fleet.agent)
        },
    )
}

#[test]
fn a_revoked_stream_frees_its_target_without_its_user() -> Result {
    run(
        "a_revoked_stream_frees_its_target_without_its_user",
        async |world| {
            let fleet = Resumable::start(world).await?;
            let mut sockets = fleet.open().await?;
            world.net().set_link(
                fleet.user_host,
                fleet.proxies[0],
                Link::latency(60 * SECOND),
            );
            grant_only(world, fleet.proxies[0], "user:bob")?;
            expect_reset(&mut sockets.target, SECOND).await.map(drop)
        },
    )
}

#[test]
fn an_agent_ends_a_revoked_stream_that_has_no_path() -> Result {
    run(
        "an_agent_ends_a_revoked_stream_that_has_no_path",
        async |world| {
            let fleet = Resumable::start_with(world, 1, &|_| Ok(())).await?;
            let mut sockets = fleet.open().await?;
            world.kill(fleet.proxies[0]);
            world.run_for(DETECTION).await;
            ensure!(detached_streams(world, fleet.agent)? == 1.0);
            world.settings(fleet.agent).deny("user:alice")?;
            world.reload(fleet.agent)?;
            expect_reset(&mut sockets.target, SECOND).await?;
            ensure!(detached_streams(world, fleet.agent)? == 0.0);
            Ok(())
        },
    )
}

#[test]
fn an_agent_ends_a_stream_a_minute_after_the_last_loss_of_its_right() -> Result {
    let name = "an_agent_ends_a_stream_a_minute_after_the_last_loss_of_its_right";
    run(name, async |world| {
        let fleet = Resumable::start(world).await?;
        for timeout_secs in [120, 0] {
            fleet.user.client.set_resume_timeout(timeout_secs * SECOND);
            let mut sockets = fleet.open().await?;
            let allowed = replace_allow(world, fleet.agent, AllowList::default())?;
            world.run_for(55 * SECOND).await;
            sockets.exchange().await?;

            // A repair cancels the end.
            replace_allow(world, fleet.agent, allowed.clone())?;
            world.run_for(120 * SECOND).await;
            sockets.exchange().await?;

            // Each loss gets the whole time, and other reloads do not extend it.
            for list in [AllowList::default(), allowed.clone(), AllowList::default()] {
                replace_allow(world, fleet.agent, list)?;
                world.run_for(25 * SECOND).await;
            }
            world.reload(fleet.agent)?;
            world.run_for(32 * SECOND).await;
            sockets.exchange().await?;
            sockets.expect_resets(4 * SECOND).await?;
            replace_allow(world, fleet.agent, allowed)?;
        }
        Ok(())
    })
}

#[test]
fn a_denial_and_end_revoked_cut_the_wait_of_an_agent_short() -> Result {
    let name = "a_denial_and_end_revoked_cut_the_wait_of_an_agent_short";
    run(name, async |world| {
        let fleet = Resumable::start(world).await?;
        for is_denied in [false, true] {
            let mut sockets = fleet.open().await?;
            let allowed = replace_allow(world, fleet.agent, AllowList::default())?;
            world.run_for(10 * SECOND).await;
            sockets.exchange().await?;
            if is_denied {
                world.settings(fleet.agent).deny("user:alice")?;
            } else {
                world.settings(fleet.agent).set_end_revoked(true);
            }
            world.reload(fleet.agent)?;
            sockets.expect_resets(SECOND).await?;
            world.settings(fleet.agent).set_end_revoked(false);
            replace_allow(world, fleet.agent, allowed)?;
        }
        Ok(())
    })
}

/// Reloads the agent with `allow`, and returns the previous list.
fn replace_allow(world: &mut World, agent: NodeId, allow: AllowList) -> Result<AllowList> {
    let NodeConfig::Agent(config) = world.config(agent) else {
        bail!("not an agent")
    };
    let previous = std::mem::replace(&mut config.allow, allow);
    world.reload(agent)?;
    Ok(previous)
}

fn grant_only(world: &mut World, proxy: NodeId, who: &str) -> Result {
    write_grant(world, proxy, who)?;
    world.reload(proxy)
}

fn write_grant(world: &mut World, proxy: NodeId, who: &str) -> Result {
    let NodeConfig::Proxy(config) = world.config(proxy) else {
        bail!("not a proxy")
    };
    config.grants = vec![grant(who)?];
    Ok(())
}
