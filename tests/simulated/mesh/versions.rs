//! Nodes of adjacent versions in one mesh.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::sim::{Link, NodeId, Running, Service, World, run};
use mesh_proto::wire::{FRAME_HEADER_BYTES, FrameHeader};
use node::hooks::Hooks;
use parking_lot::Mutex;

use crate::mesh::support::{MS, SECOND, is_meshed, peers, reaches};

/// A frame type that only the later version knows.
const LATER_KIND: u16 = 0x7e01;

/// An entry of `ext` that only the later version knows: tag 0x7e02, three bytes.
const LATER_ENTRY: [u8; 7] = [0xfb, 0x02, 0x7e, 3, 0xaa, 0xbb, 0xcc];

/// Simulates the next version: it sends an unknown optional frame before each frame, and adds an unknown entry to the
/// `ext` of each frame.
#[derive(Debug, Clone, Default)]
struct Later {
    /// Types of the frames that were changed.
    sent: Arc<Mutex<BTreeSet<u16>>>,
}

impl Later {
    fn hooks(&self) -> Hooks {
        let sent = self.sent.clone();
        Hooks {
            on_frame: Some(Arc::new(move |frame| with_later_additions(frame, &sent))),
            ..Hooks::default()
        }
    }

    fn sent(&self) -> BTreeSet<u16> {
        let sent = self.sent.lock();
        sent.clone()
    }
}

fn with_later_additions(frame: Vec<u8>, sent: &Mutex<BTreeSet<u16>>) -> Vec<u8> {
    let Some((header, body)) = frame.split_first_chunk::<FRAME_HEADER_BYTES>() else {
        return frame;
    };
    // Every body ends with its `ext`. That is empty, or has an agent's limit of streams, or the hash of a certificate
    // and the status of a deny list or the hashes of grants and sites. The hello of a peer also announces its two lists and single sign-on.
    // A frame with another end is sent unchanged, and the check at the end of the test reports its type as missing.
    let starts: [(usize, &[u8]); 5] = [
        (146, &[7, 2, 32]),
        (103, &[3, 2, 32]),
        (54, &[2, 2, 32]),
        (9, &[2, 5, 0]),
        (1, &[0]),
    ];
    let parts = starts.into_iter().find_map(|(ext_bytes, start)| {
        let (rest, ext) = body.split_at(body.len().checked_sub(ext_bytes)?);
        ext.starts_with(start).then(|| (rest, ext[0], &ext[1..]))
    });
    let Some((rest, count, entries)) = parts else {
        return frame;
    };
    let Ok(header) = FrameHeader::decode(*header, body.len()) else {
        return frame;
    };
    // The `ext` of `Members` is never empty, but the digest of an empty deny list ends with a zero too.
    if header.kind == 0x0304 && count == 0 {
        return frame;
    }
    let body = [rest, &[count + 1], entries, &LATER_ENTRY].concat();
    let unknown = b"of a later version";
    let extra = FrameHeader {
        kind: LATER_KIND,
        optional: true,
        body_bytes: unknown.len() as u32,
    };
    let header = FrameHeader {
        body_bytes: body.len() as u32,
        ..header
    };
    sent.lock().insert(header.kind);
    [&extra.encode()[..], unknown, &header.encode(), &body].concat()
}

async fn all_reach_all(world: &World, proxies: &[NodeId], agents: &[(NodeId, Running)]) -> Result {
    for proxy in proxies {
        for (agent, echo) in agents {
            reaches(world, *proxy, *agent, echo).await?;
        }
    }
    Ok(())
}

/// Checks that no node closed a connection because of an unknown frame or entry.
fn no_protocol_errors(world: &World, proxies: &[NodeId]) -> Result {
    for proxy in proxies {
        let metrics = world.metrics(*proxy)?;
        for series in [
            "mesh_proxy_handshakes_refused_total{reason=\"protocol\"}",
            "mesh_proxy_agent_disconnects_total{reason=\"protocol_error\"}",
        ] {
            let count = metrics.get(series)?;
            ensure!(
                count == 0.0,
                "{series} of {} is {count}",
                world.name(*proxy)
            );
        }
    }
    Ok(())
}

#[test]
fn neighbouring_versions_interoperate() -> Result {
    run("neighbouring_versions_interoperate", async |world| {
        world.net().set_default_link(Link::latency(10 * MS));
        let version = Later::default();
        let proxies = world
            .start_proxies_with(4, &mut |index, plan| {
                if index % 2 == 1 {
                    plan.hooks = version.hooks();
                }
                plan.config.drain_notice = SECOND;
                plan.config.common.drain_deadline = 5 * SECOND;
                Ok(())
            })
            .await?;
        let mut agents = Vec::new();
        let started = world
            .start_agents_with(8, &mut |index, plan| {
                if index % 2 == 1 {
                    plan.hooks = version.hooks();
                }
                plan.config.connection_count = Some(2);
                plan.allow(&["127.0.0.1:7".into()])
            })
            .await?;
        for agent in &started {
            agents.push((*agent, world.serve_loopback(*agent, 7, Service::Echo)?));
        }
        let whole = |w: &World| is_meshed(w, &proxies) && w.all_hold(&started, 2);
        world
            .within(20 * SECOND, "all nodes are connected", whole)
            .await?;
        all_reach_all(world, &proxies, &agents).await?;

        let dials = |world: &World| -> Result<Vec<f64>> {
            let each = started.iter();
            each.map(|agent| Ok(world.metrics(*agent)?.sum("mesh_agent_dials_total")))
                .collect()
        };
        let before = dials(world)?;
        // Longer than the interval of membership refreshes, and longer than incompatible peers would stay connected.
        world.run_for(120 * SECOND).await;
        for proxy in &proxies {
            for peer in peers(world, *proxy)? {
                let age = peer.connection.map_or(0.0, |held| held.age_seconds);
                ensure!(
                    age >= 120.0,
                    "the connection to {} is {age} s old",
                    peer.name
                );
            }
        }
        ensure!(dials(world)? == before, "an agent has connected again");
        all_reach_all(world, &proxies, &agents).await?;
        no_protocol_errors(world, &proxies)?;

        // Each proxy asks all others for an unknown agent.
        for proxy in &proxies {
            let unknown_agent = world.proxy(*proxy)?.dialer("nobody")?;
            let refused = unknown_agent.dial("127.0.0.1:7").await.err();
            let refused = refused.map(|error| error.to_string());
            ensure!(
                refused
                    .as_ref()
                    .is_some_and(|text| text.contains("no_agent")),
                "{refused:?}"
            );
        }

        // One proxy of each version drains and returns.
        for leaver in &proxies[..2] {
            let rest: Vec<NodeId> = proxies.iter().copied().filter(|p| p != leaver).collect();
            world.stop(*leaver).await?;
            ensure!(
                world.all_hold(&started, 2),
                "agents left it before they had another connection"
            );
            all_reach_all(world, &rest, &agents).await?;
            no_protocol_errors(world, &rest)?;
            world.restart(*leaver).await?;
            world
                .within(20 * SECOND, "the proxy is connected again", whole)
                .await?;
            all_reach_all(world, &proxies, &agents).await?;
        }

        // Proxies of each version consider those of the other one dead, and learn later that they are alive.
        for (a, b) in [(0, 1), (0, 3), (2, 1), (2, 3)] {
            world.cut(proxies[a], proxies[b]);
        }
        world
            .within(
                60 * SECOND,
                "each version considers the other one dead",
                |w| {
                    proxies.iter().all(|proxy| {
                        let peers = peers(w, *proxy).unwrap_or_default();
                        let lost = peers
                            .iter()
                            .filter(|peer| peer.state == "down" && peer.connection.is_none());
                        lost.count() == 2
                    })
                },
            )
            .await?;
        world.net().heal_all();
        world
            .within(10 * SECOND, "the proxies are a mesh again", |w| {
                is_meshed(w, &proxies)
            })
            .await?;
        all_reach_all(world, &proxies, &agents).await?;
        no_protocol_errors(world, &proxies)?;

        let sent = version.sent();
        let all = BTreeSet::from([
            0x0001, 0x0003, 0x0005, 0x000a, // Open: Control, Routes, Find, Read
            0x0101, 0x0102, // Opened, Refused
            0x0201, 0x0203, 0x0204, // AgentHello, Leaving, Connections
            0x0301, 0x0302, 0x0303, 0x0304, // ProxyHello, Draining, Released, Members
            0x0401, 0x0402, 0x0403, // PeerHello, PeerChanged, PeerTakenForDead
            0x0501, 0x0502, 0x0503, 0x0581, // RoutesSnapshot, Rows, Delta, Applied
        ]);
        let kinds = |set: &BTreeSet<u16>| {
            set.iter()
                .map(|kind| format!("{kind:04x}"))
                .collect::<Vec<_>>()
        };
        ensure!(
            sent == all,
            "sent {:?}, not {:?}",
            kinds(&sent),
            kinds(&all)
        );
        Ok(())
    })
}
