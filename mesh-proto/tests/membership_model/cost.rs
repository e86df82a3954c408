//! The cost of gossip in packets and bytes, with a limit.

use super::world::{SECOND, World};
use crate::depth;

/// Without changes, each member sends a probe and an answer per period, and sometimes a list of members. The
/// cost does not depend on the number of members.
#[test]
fn the_cost_of_idle_gossip_does_not_depend_on_the_number_of_members() {
    for count in depth([5, 20, 50], [10, 50, 200]) {
        let mut world = World::grown(1, count);
        let (packets, bytes) = (world.packets, world.bytes);
        world.run(60 * SECOND);
        let members = 60.0 * count as f64;
        let packets = (world.packets - packets) as f64 / members;
        let bytes = (world.bytes - bytes) as f64 / members;
        println!(
            "{count} members without changes: {packets:.2} packets, {bytes:.0} bytes a second each"
        );
        assert!(packets <= 2.5, "{packets}");
        assert!(bytes <= 400.0, "{bytes}");
    }
}

/// The routes of one member change once per second.
#[test]
fn changing_routes_cost_few_additional_packets() {
    for count in depth([5, 20, 50], [10, 50, 200]) {
        let mut world = World::grown(1, count);
        let (packets, bytes) = (world.packets, world.bytes);
        for sequence in 0..30 {
            let now = world.now;
            let head = mesh_proto::wire::RoutesHead {
                epoch: 1,
                sequence,
                count: 10,
            };
            world.nodes[0].membership.set_head(now, head);
            world.pump(0);
            world.run(SECOND);
        }
        let members = 30.0 * count as f64;
        let packets = (world.packets - packets) as f64 / members;
        let bytes = (world.bytes - bytes) as f64 / members;
        println!(
            "{count} members, one new head per second: {packets:.2} packets, {bytes:.0} bytes each"
        );
        assert!(packets <= 20.0, "{packets}");
        assert!(bytes <= 4000.0, "{bytes}");
        assert!(world.longest <= mesh_proto::wire::GOSSIP_BYTES_MAX);
    }
}
