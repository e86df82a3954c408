//! The commands and hooks of a program that embeds its nodes, when the network or its database fails.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::ensure;
use certs::{Authority, Credentials, Kind, Request, Terms, Validity};
use mesh_harness::Result;
use mesh_harness::sim::{World, run};
use node::hooks::HookError;

use crate::mesh::support::{SECOND, connected_agent_at, is_meshed};

/// After 1 s the other proxy is only silent, and after 120 s it counts as down. The caller restarts, and so forgets its call.
#[test]
fn a_proxy_that_was_cut_off_catches_up_with_a_removal() -> Result {
    for (cut_for, is_confirmed) in [(SECOND, false), (120 * SECOND, true)] {
        run(
            "a_proxy_that_was_cut_off_catches_up_with_a_removal",
            async |world| {
                let is_removed = Arc::new(AtomicBool::new(false));
                let proxies = world
                    .start_proxies_with(2, &mut |_, plan| {
                        let is_removed = is_removed.clone();
                        plan.hooks
                            .admit(async move |_| match is_removed.load(Ordering::Relaxed) {
                                true => Err(HookError::denied("removed")),
                                false => Ok(()),
                            });
                        Ok(())
                    })
                    .await?;
                world
                    .until("a mesh", |world| is_meshed(world, &proxies))
                    .await?;
                let (agent, _echo) = connected_agent_at(world, proxies[1]).await?;
                world.cut(agent, proxies[0]);
                world.cut(proxies[0], proxies[1]);
                world.run_for(cut_for).await;

                is_removed.store(true, Ordering::Relaxed);
                let result = world.proxy(proxies[0])?.disconnect(world.name(agent)).await;
                ensure!(result.is_ok() == is_confirmed, "{result:?}");
                world.kill(proxies[0]);
                world.run_for(30 * SECOND).await;
                ensure!(world.connections(agent) == 1);
                world.restart(proxies[0]).await?;
                world.heal(proxies[0], proxies[1]);
                world
                    .within(120 * SECOND, "the removal", |world| {
                        world.connections(agent) == 0
                    })
                    .await?;
                Ok(())
            },
        )?;
    }
    Ok(())
}

#[test]
fn a_certificate_is_offered_until_the_program_has_stored_it() -> Result {
    run(
        "a_certificate_is_offered_until_the_program_has_stored_it",
        async |world| {
            let authority = authority_of(world)?;
            let proxy = world
                .start_proxies_with(1, &mut |_, plan| {
                    plan.settings.serve_renewals(authority.clone(), 1000);
                    Ok(())
                })
                .await?[0];
            let calls = Arc::new(AtomicUsize::new(0));
            let agent = world
                .start_agents_with(1, &mut |_, plan| {
                    let calls = calls.clone();
                    plan.hooks.on_renewed(async move |_| {
                        match calls.fetch_add(1, Ordering::Relaxed) {
                            0 => Err(HookError::unavailable("the database is down")),
                            1 => std::future::pending().await,
                            _ => Ok(()),
                        }
                    });
                    Ok(())
                })
                .await?[0];
            world
                .until("a connection", |world| world.agent_connections(proxy) == 1)
                .await?;
            let left = world.bound(agent)?.credentials().not_after() - world.unix_time();
            world.skip_time(Duration::from_secs(u64::try_from(left)? - 3600));
            world.run_for(1200 * SECOND).await;
            ensure!(calls.load(Ordering::Relaxed) == 3, "{calls:?}");
            Ok(())
        },
    )
}

#[test]
fn a_removed_agent_cannot_renew_after_its_expiry() -> Result {
    for is_removed in [false, true] {
        run(
            "a_removed_agent_cannot_renew_after_its_expiry",
            async |world| {
                let authority = authority_of(world)?;
                world
                    .start_proxies_with(1, &mut |_, plan| {
                        plan.settings.serve_renewals(authority.clone(), 1000);
                        plan.settings
                            .set_renewal_grace(Duration::from_secs(30 * 86_400));
                        plan.hooks.admit(async move |_| match is_removed {
                            true => Err(HookError::denied("removed")),
                            false => Ok(()),
                        });
                        Ok(())
                    })
                    .await?;
                let now = world.unix_time();
                let validity = Validity::between(now - 3600, now + 60)?;
                let mut terms = Terms::default();
                terms.grace_secs = 86_400;
                let issued = authority.issue_with(
                    &Request::new(Kind::Agent, "away".parse()?, validity),
                    &terms,
                )?;
                let pem =
                    [authority.ca_pem(), &issued.cert_pem, &issued.key_pem].map(str::as_bytes);
                let credentials = Arc::new(Credentials::from_pem(pem[0], pem[1], pem[2])?);
                world.run_for(120 * SECOND).await;
                let agent = world
                    .start_agents_with(1, &mut |_, plan| {
                        plan.config.common.name = credentials.identity().name.clone();
                        plan.config.common.credentials = credentials.clone();
                        Ok(())
                    })
                    .await?[0];
                world.run_for(600 * SECOND).await;
                let is_renewed = world.bound(agent)?.credentials().not_after() > world.unix_time();
                ensure!(is_renewed != is_removed);
                Ok(())
            },
        )?;
    }
    Ok(())
}

fn authority_of(world: &World) -> Result<Arc<Authority>> {
    let authority = world.pki().authority();
    let pem = [authority.ca_pem(), authority.key_pem()].map(str::as_bytes);
    Ok(Arc::new(Authority::from_pem(pem[0], pem[1])?))
}
