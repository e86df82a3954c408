//! Invalid or odd views from proxies.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::rogue::{Rogue, Serve, encoded, member, sends, serve, view, welcome};
use mesh_harness::sim::FIRST_EPOCH;
use mesh_proto::name::Generation;
use mesh_proto::wire::{MEMBERS_MAX, Member};

use crate::bad_mesh::support::{MINUTE, MS, Mesh, SECOND, scenario, unroutable_datagrams};

/// Placeholder in a frame for a name that the encoder would reject.
const PLACEHOLDER: &str = "stand-in";

/// Encoded size of the length of a list with 251 to 65,535 entries.
const COUNT_BYTES: usize = 3;
/// Bytes after the members in a view without announcements.
const TAIL_BYTES: usize = 3;
/// Bytes of a frame's header.
const HEADER_BYTES: usize = 6;

/// Encodes a view of one member, with `text` in place of the placeholder.
fn with_placeholder_replaced(member: Member, text: &[u8]) -> Result<Vec<u8>> {
    let mut bytes = encoded(&view(vec![member]))?;
    let prefixed = [&[u8::try_from(PLACEHOLDER.len())?], PLACEHOLDER.as_bytes()].concat();
    let at = bytes
        .windows(prefixed.len())
        .position(|window| window == prefixed)
        .context("no placeholder")?;
    let replacement = [&[u8::try_from(text.len())?], text].concat();
    bytes.splice(at..at + prefixed.len(), replacement);
    sized(bytes)
}

/// Sets the length in a frame's header to that of its body.
fn sized(mut bytes: Vec<u8>) -> Result<Vec<u8>> {
    let body_bytes = u32::try_from(bytes.len() - HEADER_BYTES)?;
    bytes[..4].copy_from_slice(&body_bytes.to_be_bytes());
    Ok(bytes)
}

/// Encodes a view with more members than the encoder allows in one frame.
fn in_one_frame(members: &[Member]) -> Result<Vec<u8>> {
    let count = u16::try_from(members.len())?;
    let mut frame = Vec::new();
    let mut entries = Vec::new();
    let mut tail = Vec::new();
    for part in members.chunks(MEMBERS_MAX) {
        // The length of a shorter list has fewer bytes.
        ensure!(part.len() > 250);
        frame = encoded(&view(part.to_vec()))?;
        let body = &frame[HEADER_BYTES..];
        entries.extend_from_slice(&body[COUNT_BYTES..body.len() - TAIL_BYTES]);
        tail = body[body.len() - TAIL_BYTES..].to_vec();
    }
    frame.truncate(HEADER_BYTES);
    frame.push(0xfb);
    frame.extend_from_slice(&count.to_le_bytes());
    frame.extend(entries);
    frame.extend(tail);
    sized(frame)
}

fn named(member: Member) -> Result<Member> {
    Ok(Member {
        name: PLACEHOLDER.parse()?,
        ..member
    })
}

/// An invalid view ends the connection, and a backoff follows.
#[test]
fn names_that_are_none_end_the_connection() -> Result {
    let name = "names_that_are_none_end_the_connection";
    scenario(name, async |world, log| {
        let cluster = world.cluster();
        let other = member("other", &["10.99.0.1:7443"])?;
        let long = [b'a'; 64];
        let longer = [b'a'; 250];
        let names: [(&str, &[u8]); 8] = [
            ("empty", b""),
            ("overlong", &long),
            ("longest", &longer),
            ("capital", b"Proxy"),
            ("slash", b"a/b"),
            ("dot", b"a.b"),
            ("nul", b"a\0b"),
            ("no-utf8", b"\xff\xfe"),
        ];
        let mut rogues: Vec<(&str, Serve)> = Vec::new();
        for (what, text) in names {
            let bytes = with_placeholder_replaced(named(other.clone())?, text)?;
            rogues.push((what, sends(cluster, what, bytes)));
        }
        for (what, text) in [("group-empty", &b""[..]), ("group-odd", b"a group")] {
            let odd = Member {
                group: PLACEHOLDER.parse()?,
                ..other.clone()
            };
            rogues.push((
                what,
                sends(cluster, what, with_placeholder_replaced(odd, text)?),
            ));
        }
        // A frame with ten thousand members, and one that claims them but ends after the count.
        let many = (0..10_000)
            .map(|index| -> Result<Member> {
                // A small epoch takes few bytes, so that all members fit into the frame.
                let epoch = 1;
                Ok(Member {
                    epoch,
                    ..member(&format!("m{index}"), &[])?
                })
            })
            .collect::<Result<Vec<_>>>()?;
        let crowd = in_one_frame(&many)?;
        ensure!(crowd.len() < 256 << 10, "{} bytes", crowd.len());
        let mut claim = crowd[..HEADER_BYTES + COUNT_BYTES].to_vec();
        claim = sized(std::mem::take(&mut claim))?;
        rogues.push(("crowd", sends(cluster, "crowd", crowd)));
        rogues.push(("claim", sends(cluster, "claim", claim)));
        let whats: Vec<String> = rogues.iter().map(|(what, _)| (*what).to_owned()).collect();

        let mesh = Mesh::with(world, rogues).await?;
        mesh.live(world, 4 * MINUTE).await?;
        let mut ended = 0;
        for (what, rogue) in whats.iter().zip(&mesh.rogues) {
            let why = match what.as_str() {
                "group-empty" | "group-odd" => "group \\\"",
                "no-utf8" => "UTF-8",
                "crowd" | "claim" => "10000 members, and at most 1024 are allowed",
                _ => "name \\\"",
            };
            log.warns_once(&[&format!("\"proxy\":\"{what}\"")], why)?;
            let dials = rogue.accepted();
            ensure!((3..=40).contains(&dials), "{what}: {dials} dials");
            ended += dials;
        }
        let broken = mesh.disconnects(world, "protocol_error")?;
        ensure!(broken.abs_diff(ended) <= 4, "{broken} of {ended}");
        // The agent has dialled none of the announced addresses.
        assert_eq!(unroutable_datagrams(world), 0);
        ensure!(
            log.warnings(&[]).len() == whats.len(),
            "{:#?}",
            log.warnings(&[])
        );
        Ok(())
    })
}

/// A view with duplicates, or without the sender itself, does not end the connection.
#[test]
fn duplicate_and_missing_members_are_harmless() -> Result {
    let name = "duplicate_and_missing_members_are_harmless";
    scenario(name, async |world, log| {
        let cluster = world.cluster();
        let twice = member("friend", &[])?;
        let duplicates = encoded(&view(vec![twice.clone(), twice.clone(), twice]))?;
        let absent = encoded(&view(vec![]))?;
        let rogues = vec![
            ("repeats", sends(cluster, "repeats", duplicates)),
            ("forgets", sends(cluster, "forgets", absent)),
        ];
        let mesh = Mesh::with(world, rogues).await?;
        mesh.live(world, 10 * MINUTE).await?;
        for rogue in &mesh.rogues {
            assert_eq!(rogue.accepted(), 1, "{}", rogue.name);
        }
        assert_eq!(world.connections(mesh.agent), 5);
        assert_eq!(mesh.ignored(world, "duplicate")?, 2);
        log.warns_once(&["\"proxy\":\"repeats\""], "the last entry is used")?;
        assert_eq!(log.warnings(&[]).len(), 1);
        Ok(())
    })
}

/// If no view contains a proxy, not even its own, its entry expires. The agent keeps the connection and looks for the
/// proxy now and then.
#[test]
fn unannounced_proxy_stays_connected() -> Result {
    scenario("unannounced_proxy_stays_connected", async |world, log| {
        let absent = encoded(&view(vec![]))?;
        let forgets = sends(world.cluster(), "forgets", absent);
        let rogue = Rogue::start(world, "forgets", &forgets)?;
        let address = rogue.address.to_string();
        let agents = world
            .start_agents_with(1, &mut |_, plan| {
                plan.config.proxies = vec![address.clone()];
                Ok(())
            })
            .await?;
        world.run_for(SECOND).await;
        for _ in 0..30 * 60 {
            world.run_for(SECOND).await;
            ensure!(
                world.connections(agents[0]) == 1,
                "the agent closed the connection"
            );
        }
        // Every three minutes, when the entry from the hello has expired.
        let dials = rogue.accepted();
        ensure!((2..=1 + 10).contains(&dials), "{dials} dials");
        assert_eq!(log.warnings(&[]).len(), 0);
        Ok(())
    })
}

/// The agent stores a bounded number of members, dials a few at a time, and keeps its connections to the good proxies.
#[test]
fn ten_thousand_members_are_bounded() -> Result {
    scenario("ten_thousand_members_are_bounded", async |world, log| {
        let cluster = world.cluster();
        let mut announced = Vec::new();
        for part in 0..10 {
            let members = (0..1_000)
                .map(|index| {
                    let index = part * 1_000 + index;
                    let address = format!("10.99.{}.{}:7443", index / 250, index % 250);
                    member(&format!("m{index}"), &[&address])
                })
                .collect::<Result<Vec<_>>>()?;
            announced.extend(encoded(&view(members))?);
        }
        let rogues = vec![("crowd", sends(cluster, "crowd", announced))];
        let mesh = Mesh::with(world, rogues).await?;
        world
            .until("the view has arrived", |w| {
                mesh.ignored(w, "over_limit").unwrap() > 0
            })
            .await?;
        let before = mesh.attempts(world)?;
        mesh.live(world, 2 * MINUTE).await?;
        let ignored = mesh.ignored(world, "over_limit")?;
        let remembered = 10_000 - ignored;
        ensure!(
            (2 * MEMBERS_MAX - 4..=2 * MEMBERS_MAX).contains(&remembered),
            "{remembered} are remembered"
        );
        let desired = mesh.gauge(world, "mesh_agent_desired_proxies")?;
        ensure!(desired <= 2 * MEMBERS_MAX, "{desired} are wanted");
        // Four concurrent dials of 10 s each, and those through the balancer.
        let attempts = mesh.attempts(world)? - before;
        let duplicates = mesh.connects(world, "duplicate")?;
        ensure!((20..=56).contains(&(attempts - duplicates)), "{attempts}");
        ensure!(duplicates <= 60, "{duplicates}");
        assert_eq!(mesh.rogues[0].accepted(), 1);
        log.warns_once(&["\"proxy\":\"crowd\""], "their number exceeds the limit")?;
        let unreached = log.warnings(&["cannot connect"]).len();
        ensure!(unreached <= 64, "{unreached} lines");
        Ok(())
    })
}

/// Sends the views in turn, `pause` apart, and starts again after the last one.
fn in_turn(cluster: &str, name: &str, pause: Duration, views: Vec<Vec<Member>>) -> Serve {
    let (cluster, name) = (cluster.to_owned(), name.to_owned());
    serve(move |connection| {
        let (cluster, name, views) = (cluster.clone(), name.clone(), views.clone());
        async move {
            let (mut send, _recv) = welcome(&connection, &cluster, &name).await?;
            for members in views.iter().cycle() {
                send.write_all(&encoded(&view(members.clone()))?).await?;
                tokio::select! {
                    () = tokio::time::sleep(pause) => {}
                    _ = connection.closed() => break,
                }
            }
            Ok(())
        }
    })
}

/// Generations and epochs that go back and forth cause neither disconnects nor dials without end.
#[test]
fn old_epochs_and_generations_are_ignored() -> Result {
    let name = "old_epochs_and_generations_are_ignored";
    scenario(name, async |world, log| {
        let cluster = world.cluster();
        // `start` counts from 1, which is the first epoch.
        let at = |name: &str, start: u64, generation| -> Result<Member> {
            Ok(Member {
                epoch: FIRST_EPOCH - 1 + start,
                generation: Generation(generation),
                ..member(name, &["10.99.0.1:7443"])?
            })
        };
        // About other proxies, and about the sender itself.
        let older = vec![
            vec![at("proxy-1", 0, 0)?],
            vec![at("proxy-1", 0, 7)?, at("proxy-2", 0, 0)?],
        ];
        let itself = vec![vec![at("yoyo", 1, 9)?], vec![at("yoyo", 1, 0)?]];
        let starts = vec![vec![at("again", 5, 0)?], vec![at("again", 1, 0)?]];
        let rogues = vec![
            ("older", in_turn(cluster, "older", SECOND, older)),
            ("yoyo", in_turn(cluster, "yoyo", SECOND, itself)),
            ("again", in_turn(cluster, "again", SECOND, starts)),
        ];
        let mesh = Mesh::with(world, rogues).await?;
        mesh.live(world, 4 * MINUTE).await?;
        for rogue in &mesh.rogues {
            let dials = rogue.accepted();
            // The agent takes a newer epoch for a restart, and dials the announced address again.
            ensure!(dials <= 2, "{}: {dials} dials", rogue.name);
            log.warns_once(
                &[&format!("\"proxy\":\"{}\"", rogue.name)],
                "keeps reporting",
            )?;
        }
        let stale = mesh.ignored(world, "stale")?;
        ensure!(stale > 400, "{stale}");
        let attempts = mesh.attempts(world)?;
        ensure!(attempts < 150, "{attempts} dials");
        Ok(())
    })
}

/// The agent clamps times to live: 0 to the minimum, and years to an hour.
#[test]
fn times_to_live_have_bounds() -> Result {
    scenario("times_to_live_have_bounds", async |world, log| {
        let cluster = world.cluster();
        let brief = Member {
            ttl_ms: 0,
            ..member("brief", &["10.99.0.1:7443"])?
        };
        let eternal = Member {
            ttl_ms: u64::MAX,
            ..member("eternal", &["10.99.0.2:7443"])?
        };
        let views = vec![vec![brief], vec![eternal]];
        let rogues = vec![("timeless", in_turn(cluster, "timeless", 200 * MS, views))];
        let mesh = Mesh::with(world, rogues).await?;
        mesh.live(world, 3 * MINUTE).await?;
        let ignored = mesh.ignored(world, "ttl")?;
        ensure!(ignored > 800, "{ignored}");
        // Two unreachable members: each dial takes 10 s, and so does the backoff.
        let timeouts = mesh.connects(world, "timeout")?;
        ensure!((6..=36).contains(&timeouts), "{timeouts} dials");
        log.warns_once(
            &["\"proxy\":\"timeless\""],
            "a time to live is out of bounds",
        )?;
        assert_eq!(mesh.gauge(world, "mesh_agent_desired_proxies")?, 6);
        // No proxy announces them any more.
        mesh.friend.announce(mesh.good_view(world)?);
        world.net().set_isolated(mesh.rogues[0].host, true);
        mesh.live(world, 3 * MINUTE + 30 * SECOND).await?;
        assert_eq!(mesh.gauge(world, "mesh_agent_desired_proxies")?, 4);
        world.run_for(57 * MINUTE).await;
        assert_eq!(mesh.gauge(world, "mesh_agent_desired_proxies")?, 3);
        assert_eq!(mesh.gauge(world, "mesh_agent_inflight_leases")?, 0);
        let before = mesh.attempts(world)?;
        mesh.live(world, 2 * MINUTE).await?;
        assert_eq!(mesh.attempts(world)?, before, "the agent still dials");
        Ok(())
    })
}
