//! An allowed name gives no access to a cloud's metadata service, or to other addresses that need a rule of their own.
//!
//! These cases are simulated, so that a broken guard cannot reach such a service.

use mesh_harness::Result;
use mesh_harness::sim::{Answer, NodeId, Service, World, run};
use mesh_proto::refusal::Reason;
use node::config::ServiceConfig;

const NAME: &str = "db.svc.local";
const METADATA: &str = "169.254.169.254";

struct Pair {
    proxy: NodeId,
    agent: NodeId,
}

impl Pair {
    /// Starts an agent that allows `rule` and the name, and offers the name as `service:db`.
    async fn start(world: &mut World, rule: &str) -> Result<Self> {
        let proxy = world.start_proxies(1).await?[0];
        let agents = world
            .start_agents_with(1, &mut |_, plan| {
                plan.config.services = vec![ServiceConfig {
                    name: "db".parse()?,
                    address: format!("{NAME}:80").parse()?,
                    protocol: mesh_proto::wire::Protocol::Tcp,
                }];
                plan.allow(&["*.svc.local:80".into(), rule.into()])
            })
            .await?;
        world.serve_loopback(agents[0], 80, Service::Echo)?;
        world
            .until("a connection", |world| world.all_hold(&agents, 1))
            .await?;
        Ok(Self {
            proxy,
            agent: agents[0],
        })
    }

    async fn dial(&self, world: &World, target: &str) -> Result<Option<Reason>> {
        let dialer = world.proxy(self.proxy)?.dialer(world.name(self.agent))?;
        match dialer.dial(target).await {
            Ok(_) => Ok(None),
            Err(refused) => Ok(Some(refused.reason)),
        }
    }
}

fn resolve_to(world: &World, addresses: &[&str]) -> Result {
    let addresses = addresses.iter().map(|address| address.parse());
    let addresses = addresses.collect::<std::result::Result<_, _>>()?;
    world.net().set_name(NAME, Answer::Addresses(addresses));
    Ok(())
}

#[test]
fn a_name_does_not_lead_to_a_metadata_service() -> Result {
    run(
        "a_name_does_not_lead_to_a_metadata_service",
        async |world| {
            let pair = Pair::start(world, "127.0.0.1:7").await?;
            let refused = Some(Reason::NotAllowed);
            for (addresses, expected) in [
                (&["127.0.0.1"][..], None),
                (&[METADATA], refused),
                (&["::ffff:169.254.169.254"], refused),
                (&["fd00:ec2::254"], refused),
                (&["100.100.100.200"], refused),
                (&["fe80::1"], refused),
                (&["224.0.0.1"], refused),
                (&["255.255.255.255"], refused),
                (&[METADATA, "fe80::1"], refused),
                (&[METADATA, "127.0.0.1", "fe80::1"], None),
            ] {
                resolve_to(world, addresses)?;
                for target in ["db.svc.local:80", "service:db"] {
                    let found = pair.dial(world, target).await?;
                    assert_eq!(found, expected, "{target} as {addresses:?}");
                }
            }
            assert_eq!(pair.dial(world, "169.254.169.254:80").await?, refused);
            Ok(())
        },
    )
}

#[test]
fn an_address_rule_permits_a_metadata_service() -> Result {
    run(
        "an_address_rule_permits_a_metadata_service",
        async |world| {
            let pair = Pair::start(world, "169.254.169.254:80").await?;
            resolve_to(world, &[METADATA])?;
            // The agent tries to connect, and the simulated network has no such host.
            let found = pair.dial(world, "service:db").await?;
            assert_eq!(found, Some(Reason::Unreachable));
            Ok(())
        },
    )
}
