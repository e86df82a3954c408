//! After a change of either certificate, new streams use a new connection, and open streams continue.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use certs::{Credentials, Inspection, Kind, Validity};
use mesh_harness::Result;
use mesh_harness::pki::Pki;
use mesh_harness::sim::{self, Balancing, Link, NodeId, World, echoes};
use mesh_proto::refusal::Reason;

use super::hops::{Hop, agent_hop, load, peer_hop, tunnel_hop};
use super::support::{common, deny, issue, left, skip_hours, start_signer};
use crate::websocket::support::{ECHO, EchoStream, start_agent};

const SECOND: Duration = Duration::from_secs(1);

impl Hop {
    /// Issues `node` a certificate that counts as a minute newer than its current one.
    fn next_certificate(&self, world: &World, node: NodeId) -> Result<Arc<Credentials>> {
        let pki = self.pki(world, node);
        let current = world.bound(node)?.credentials();
        let validity = Validity::between(current.not_before() + 60, current.not_after())?;
        let identity = current.identity();
        pki.issue_for(identity.kind, identity.name.as_str(), &validity)
    }

    /// The numbers of open connections of both ends.
    fn connections(&self, world: &World) -> Result<[f64; 2]> {
        let [a, b] = self.ends.map(|end| world.metrics(end));
        Ok([a?, b?].map(|metrics| metrics.sum("mesh_transport_connections")))
    }

    /// Reloads `node` with a new certificate, and dials while its connection is replaced.
    async fn change_certificate(&self, world: &mut World, node: NodeId) -> Result {
        load(world, node, self.next_certificate(world, node)?)?;
        let world = &*world;
        // At least one dial in each round trip.
        let count = world.size(160, 400);
        let dials = (0..count).map(async |number| {
            world.run_for(8 * SECOND * number / count).await;
            echoes(self.open(world).await?, b"ping").await
        });
        let dialled = futures_util::future::try_join_all(dials).await;
        dialled.map(drop).context("a dial during the move")
    }

    async fn check(&self, world: &mut World, renewed: NodeId, judge: NodeId) -> Result {
        world.run_for(30 * SECOND).await;
        let first = serial_entry(world, renewed)?;
        let connections = self.connections(world)?;
        let old = EchoStream::new(self.open(world).await?).await?;
        self.change_certificate(world, renewed).await?;
        let mut second = EchoStream::new(self.open(world).await?).await?;
        // No drain deadline applies.
        world.run_for(world.size(60, 600) * SECOND).await;
        old.finish().await.context("the stream from before")?;
        world.run_for(10 * SECOND).await;
        ensure!(
            self.connections(world)? == connections,
            "the replaced connection is still open"
        );

        deny(world, judge, &first)?;
        world.run_for(10 * SECOND).await;
        let moved = second.exchange().await;
        moved.context("a new stream depends on the first certificate")?;

        self.change_certificate(world, renewed).await?;
        let mut third = EchoStream::new(self.open(world).await?).await?;
        second.exchange().await.context("after the next change")?;
        deny(world, judge, &serial_entry(world, renewed)?)?;
        world.run_for(SECOND).await;
        ensure!(third.exchange().await.is_err(), "a stream continues");
        ensure!(second.exchange().await.is_err(), "an older one continues");
        world.run_for(10 * SECOND).await;
        ensure!(self.open(world).await.is_err(), "dials continue");
        Ok(())
    }

    /// The new certificate is denied before its first handshake.
    async fn check_refusal(&self, world: &mut World, renewed: NodeId, judge: NodeId) -> Result {
        world.run_for(30 * SECOND).await;
        let first = world.bound(renewed)?.credentials();
        load(world, renewed, self.next_certificate(world, renewed)?)?;
        world.run_for(10 * SECOND).await;
        let mut stream = EchoStream::new(self.open(world).await?).await?;
        let third = self.next_certificate(world, renewed)?;
        deny(world, judge, &entry_of(&first)?)?;
        deny(world, judge, &entry_of(&third)?)?;

        load(world, renewed, first)?;
        world.run_for(10 * SECOND).await;
        let kept = stream.exchange().await;
        kept.context("an older certificate has ended the connection")?;

        load(world, renewed, third)?;
        world.run_for(40 * SECOND).await;
        ensure!(stream.exchange().await.is_err(), "a stream continues");
        ensure!(self.open(world).await.is_err(), "dials continue");
        Ok(())
    }
}

fn serial_entry(world: &World, node: NodeId) -> Result<String> {
    entry_of(&world.bound(node)?.credentials())
}

fn entry_of(credentials: &Credentials) -> Result<String> {
    let serial = Inspection::from_der(&credentials.chain()[0])?.serial;
    Ok(format!("serial {serial}"))
}

/// Checks a hop over both transports, with a new certificate at either end.
fn check_each(name: &str, start: impl AsyncFn(&mut World) -> Result<Hop> + Sync) -> Result {
    for (has_udp, end) in [(true, 0), (true, 1), (false, 0), (false, 1)] {
        for is_refused in [false, true] {
            sim::run(name, async |world| {
                world.net().set_default_link(Link::latency(SECOND / 40));
                let hop = start(world).await?;
                if !has_udp {
                    world.net().drop_udp(hop.ends[0], hop.ends[1]);
                }
                let (renewed, judge) = (hop.ends[end], hop.ends[1 - end]);
                if is_refused {
                    hop.check_refusal(world, renewed, judge).await
                } else {
                    hop.check(world, renewed, judge).await
                }
            })
            .with_context(|| {
                format!("UDP: {has_udp}, new certificate at end {end}, refused: {is_refused}")
            })?;
        }
    }
    Ok(())
}

#[test]
fn agents_move_to_new_certificates() -> Result {
    check_each("agents_move_to_new_certificates", agent_hop)
}

/// The names of two proxies decide which of their connections remains, so each of them is the dialer once.
#[test]
fn peers_move_to_new_certificates() -> Result {
    for name in ["proxy-0", "proxy-2"] {
        check_each("peers_move_to_new_certificates", async |world| {
            peer_hop(world, name).await
        })
        .with_context(|| format!("{name} dials proxy-1"))?;
    }
    Ok(())
}

#[test]
fn tunnels_move_to_new_certificates() -> Result {
    check_each("tunnels_move_to_new_certificates", tunnel_hop)
}

#[test]
fn the_serial_of_a_renewed_agent_is_denied() -> Result {
    let name = "the_serial_of_a_renewed_agent_is_denied";
    sim::run(name, async |world| {
        let proxy = world.start_proxies(1).await?[0];
        start_signer(world).await?;
        let token = issue(world, "a-2", 1)?;
        let agent = start_agent(world, |plan| plan.config.common.credentials = token.clone());
        let agent = agent.await?;
        world.run_for(5 * SECOND).await;
        skip_hours(world, 17).await;
        skip_hours(world, 8).await;
        ensure!(left(world, agent)? > 0);
        echoes(world.dial(proxy, agent, ECHO).await?, b"ping").await?;
        deny(world, proxy, &serial_entry(world, agent)?)?;
        world.run_for(SECOND).await;
        ensure!(world.connections(agent) == 0);
        ensure!(world.dial(proxy, agent, ECHO).await.is_err());
        Ok(())
    })
}

#[test]
fn a_replaced_connection_without_its_successor_is_still_denied() -> Result {
    let name = "a_replaced_connection_without_its_successor_is_still_denied";
    for end in [0, 1] {
        sim::run(name, async |world| {
            let hop = agent_hop(world).await?;
            let [agent, proxy] = hop.ends;
            world.run_for(5 * SECOND).await;
            let mut stream = EchoStream::new(hop.open(world).await?).await?;
            let (renewed, judge) = (hop.ends[end], hop.ends[1 - end]);
            hop.change_certificate(world, renewed).await?;
            let entry = serial_entry(world, renewed)?;

            // The agent releases the successor of a proxy that has a later generation beside it.
            let later = world
                .start_proxies_with(1, &mut |_, plan| {
                    plan.config.generation.0 += 1;
                    Ok(())
                })
                .await?[0];
            world.run_for(120 * SECOND).await;
            ensure!(world.agent_connections(proxy) == 1 && world.agent_connections(later) == 1);
            // With this certificate, the agent cannot return to the first proxy.
            load(
                world,
                agent,
                Pki::new(world.cluster())?.issue(Kind::Agent, "a-1")?,
            )?;
            world.stop(later).await?;
            world.run_for(60 * SECOND).await;

            stream.exchange().await?;
            ensure!(world.agent_connections(proxy) == 1 && world.connections(agent) == 0);
            let refusal = hop.open(world).await.err().context("a dial succeeded")?;
            ensure!(refusal.downcast::<node::DialError>()?.reason == Reason::NoAgent);
            deny(world, judge, &entry)?;
            world.run_for(SECOND).await;
            ensure!(stream.exchange().await.is_err(), "the stream continues");
            Ok(())
        })
        .with_context(|| format!("new certificate at end {end}"))?;
    }
    Ok(())
}

#[test]
fn a_denied_process_does_not_disconnect_another_one() -> Result {
    let name = "a_denied_process_does_not_disconnect_another_one";
    sim::run(name, async |world| {
        let hop = agent_hop(world).await?;
        let [agent, proxy] = hop.ends;
        world.run_for(5 * SECOND).await;
        let stream = EchoStream::new(hop.open(world).await?).await?;
        let stolen = hop.next_certificate(world, agent)?;
        deny(world, proxy, &entry_of(&stolen)?)?;
        super::support::start_agent(world, stolen).await?;
        world.run_for(60 * SECOND).await;
        let refused = r#"mesh_proxy_handshakes_refused_total{reason="denied"}"#;
        ensure!(world.metrics(proxy)?.get(refused)? > 0.0);
        stream.finish().await
    })
}

/// The connection may be the only access to a host that was given the wrong file.
#[test]
fn a_rejected_certificate_does_not_end_the_connection() -> Result {
    let name = "a_rejected_certificate_does_not_end_the_connection";
    sim::run(name, async |world| {
        let hop = agent_hop(world).await?;
        let [agent, _] = hop.ends;
        world.run_for(5 * SECOND).await;
        let stream = EchoStream::new(hop.open(world).await?).await?;
        common(world, agent).credentials = Pki::new(world.cluster())?.issue(Kind::Agent, "a-1")?;
        world.reload(agent)?;
        world.run_for(600 * SECOND).await;
        echoes(hop.open(world).await?, b"ping").await?;
        stream.finish().await
    })
}

#[test]
fn agents_move_behind_a_load_balancer() -> Result {
    sim::run("agents_move_behind_a_load_balancer", async |world| {
        let balancer = world.net().add_balancer(7443, Balancing::FourTuple);
        let proxies = world
            .start_proxies_with(3, &mut |_, plan| {
                let quic = &mut plan.config.common.quic;
                quic.peer_advertise = quic.advertise.first().cloned();
                quic.advertise = vec!["192.0.2.1:7443".into()];
                Ok(())
            })
            .await?;
        for proxy in &proxies {
            world.net().add_backend(balancer, world.quic_addr(*proxy));
        }
        let address = world.net().balancer_address(balancer).to_string();
        let agent = start_agent(world, |plan| plan.config.proxies = vec![address.clone()]).await?;
        let connected = |world: &World| world.connections(agent) == 3;
        world.until("three connections", connected).await?;
        let first = serial_entry(world, agent)?;
        common(world, agent).credentials = world.pki().issue(Kind::Agent, "a-1")?;
        world.reload(agent)?;
        world.run_for(300 * SECOND).await;
        for proxy in proxies {
            deny(world, proxy, &first)?;
        }
        world.run_for(SECOND / 2).await;
        ensure!(connected(world));
        let lost = r#"mesh_agent_disconnects_total{reason="left"}"#;
        ensure!(world.metrics(agent)?.get(lost)? == 3.0);
        Ok(())
    })
}
