//! Only the key of the CA can deny a proxy, which then loses its peers and its agents.

use std::sync::Arc;

use anyhow::ensure;
use certs::{Credentials, Inspection, Kind, Request, Validity};
use mesh_harness::Result;
use mesh_harness::pki::Pki;
use mesh_harness::sim::{NodeId, World, run};
use mesh_link::denied;
use mesh_proto::denials::Statement;

use super::{deny, deny_signed, differing, lift, listed};
use crate::mesh::support::{SECOND, is_meshed, mesh, peers};

fn has_peers(world: &World, proxy: NodeId) -> bool {
    peers(world, proxy).is_ok_and(|peers| peers.iter().any(|peer| peer.connection.is_some()))
}

#[test]
fn a_denial_reaches_a_fleet_within_seconds() -> Result {
    run("a_denial_reaches_a_fleet_within_seconds", async |world| {
        let proxies = mesh(world, world.size(8, 50)).await?;
        let agents = world
            .start_agents_with(world.size(60, 1000), &mut |_, plan| {
                plan.config.connection_count = Some(2);
                Ok(())
            })
            .await?;
        world
            .until("all agents", |w| w.all_hold(&agents, 2))
            .await?;
        world.run_for(30 * SECOND).await;

        deny(world, proxies[1], &["user:alice"])?;
        let is_listed = |w: &World| proxies.iter().all(|proxy| listed(w, *proxy).len() == 1);
        world.within(2 * SECOND, "the entry", is_listed).await?;

        let load = |proxy: &&NodeId| world.agent_connections(**proxy);
        let revoked = *proxies[1..].iter().max_by_key(load).unwrap();
        ensure!(world.agent_connections(revoked) > 0);
        deny_signed(world, proxies[0], &format!("proxy:{}", world.name(revoked))).await?;
        let is_alone = |w: &World| w.agent_connections(revoked) == 0 && !has_peers(w, revoked);
        world.within(5 * SECOND, "its isolation", is_alone).await?;
        world.run_for(120 * SECOND).await;
        ensure!(is_alone(world) && world.all_hold(&agents, 2));
        Ok(())
    })
}

#[test]
fn an_agent_that_has_only_a_revoked_proxy_leaves_it_within_the_hour() -> Result {
    let name = "an_agent_that_has_only_a_revoked_proxy_leaves_it_within_the_hour";
    run(name, async |world| {
        let proxies = mesh(world, 2).await?;
        world
            .start_agents_with(1, &mut |_, plan| {
                plan.config.connection_count = Some(1);
                Ok(())
            })
            .await?;
        world.run_for(120 * SECOND).await;
        let index = usize::from(world.agent_connections(proxies[1]) == 1);
        let revoked = proxies[index];
        let honest = proxies[1 - index];
        // The revoked proxy never learns of its denial, which has the same effect as withholding it.
        world.cut(revoked, honest);
        deny_signed(world, honest, &format!("proxy:{}", world.name(revoked))).await?;
        world.run_for(60 * SECOND).await;
        assert_eq!(world.agent_connections(revoked), 1);

        let has_moved =
            |w: &World| w.agent_connections(honest) == 1 && w.agent_connections(revoked) == 0;
        world.within(3540 * SECOND, "the move", has_moved).await?;
        Ok(())
    })
}

#[test]
fn the_lines_of_a_proxy_deny_no_other_proxy_elsewhere() -> Result {
    let name = "the_lines_of_a_proxy_deny_no_other_proxy_elsewhere";
    run(name, async |world| {
        let proxies = mesh(world, 3).await?;
        let credentials = world.config(proxies[2]).common().credentials.clone();
        let serial = Inspection::from_der(&credentials.chain()[0])?.serial;
        let by_time = "proxy:proxy-3 issued-before 2999-01-01T00:00:00Z";
        deny(
            world,
            proxies[0],
            &["proxy:proxy-3", by_time, &format!("serial {serial}")],
        )?;
        world.run_for(120 * SECOND).await;
        let peers = peers(world, proxies[1])?;
        assert_eq!(peers.len(), 2);
        for peer in peers {
            let age = peer.connection.map_or(0.0, |link| link.age_seconds);
            ensure!(age > 100.0, "{}: {age}", peer.name);
        }
        ensure!(differing(world, proxies[0])?.contains("need a signature"));
        Ok(())
    })
}

/// In one of the two cases, only the denied proxy has the address of the other.
#[test]
fn a_denied_proxy_delivers_the_lifting_of_its_denial() -> Result {
    for denied in [0, 1] {
        run(
            "a_denied_proxy_delivers_the_lifting_of_its_denial",
            async |world| {
                let proxies = mesh(world, 2).await?;
                let entry = format!("proxy:{}", world.name(proxies[denied]));
                deny_signed(world, proxies[1 - denied], &entry).await?;
                world.run_for(600 * SECOND).await;
                ensure!(!has_peers(world, proxies[0]));
                lift(world, proxies[denied], &entry).await?;
                world.until("a mesh", |w| is_meshed(w, &proxies)).await
            },
        )?;
    }
    Ok(())
}

#[test]
fn a_lasting_difference_of_deny_lists_is_a_problem() -> Result {
    let name = "a_lasting_difference_of_deny_lists_is_a_problem";
    run(name, async |world| {
        let proxies = mesh(world, 2).await?;
        // Only the first proxy trusts a second CA, as during a rotation.
        let other = Pki::new(world.cluster())?;
        let request = Request::new(Kind::Proxy, "proxy-1".parse()?, Validity::days(90)?);
        let issued = world.pki().authority().issue(&request)?;
        let both = [world.pki().authority().ca_pem(), other.authority().ca_pem()].concat();
        let [ca, cert, key] = [&both, &issued.cert_pem, &issued.key_pem].map(String::as_bytes);
        let trusting = Arc::new(Credentials::from_pem(ca, cert, key)?);
        let own = std::mem::replace(
            &mut world.config(proxies[0]).common_mut().credentials,
            trusting,
        );
        world.reload(proxies[0])?;
        let record = denied::sign(
            &Statement::Lift(vec![1]),
            other.authority(),
            &Validity::days(1)?,
        )?;
        let reporter = world.proxy(proxies[0])?.reporter();
        reporter.deny(&[], vec![record], "test").await?;

        world.run_for(30 * SECOND).await;
        assert_eq!(differing(world, proxies[1])?, "");
        world.run_for(60 * SECOND).await;
        ensure!(differing(world, proxies[1])?.ends_with("from that of proxy-1"));

        world.config(proxies[0]).common_mut().credentials = own;
        world.reload(proxies[0])?;
        world.run_for(5 * SECOND).await;
        assert_eq!(differing(world, proxies[1])?, "");
        Ok(())
    })
}
