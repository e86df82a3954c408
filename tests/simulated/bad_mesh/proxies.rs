//! Proxies that send a wrong name, answer late or not at all, or close the connection.

use std::future::pending;

use anyhow::ensure;
use certs::Kind;
use mesh_harness::Result;
use mesh_harness::quic;
use mesh_harness::rogue::{Rogue, Serve, greeted, hello, sends, serve, welcome};
use mesh_proto::wire::{Answer, Opened};

use crate::bad_mesh::support::{MINUTE, Mesh, SECOND, scenario};

/// A dial fails, and a backoff follows, if the name in the hello is not that of the certificate.
#[test]
fn false_proxy_names_are_refused() -> Result {
    scenario("false_proxy_names_are_refused", async |world, log| {
        let cluster = world.cluster();
        // One that uses a good proxy's name, one of another cluster, and one with another proxy's certificate.
        let rogues = vec![
            Rogue::start(world, "liar", &sends(cluster, "proxy-1", Vec::new()))?,
            Rogue::start(
                world,
                "stray",
                &sends("other.example.com", "stray", Vec::new()),
            )?,
            Rogue::start_as(
                world,
                "masked",
                &*world.pki().issue(Kind::Proxy, "somebody")?,
                &sends(cluster, "masked", Vec::new()),
            )?,
        ];
        let mesh = Mesh::start(world, rogues).await?;
        mesh.announce_rogues(world)?;
        mesh.live(world, 4 * MINUTE).await?;
        assert_eq!(world.connections(mesh.agent), 3);
        assert_eq!(mesh.gauge(world, "mesh_agent_connected_proxies")?, 3);
        assert_eq!(mesh.gauge(world, "mesh_agent_desired_proxies")?, 6);
        assert_eq!(mesh.connects(world, "ok")?, 3);
        let failed = mesh.connects(world, "failed")?;
        let dials: usize = mesh.rogues.iter().map(Rogue::accepted).sum();
        ensure!((6..=80).contains(&failed), "{failed} failed");
        ensure!(failed <= dials, "{failed} of {dials}");
        // The TLS handshake with `masked` fails, so it does not accept a connection.
        let untrusted = mesh.connects(world, "untrusted")?;
        ensure!((3..=40).contains(&untrusted), "{untrusted} untrusted");
        log.warns_once(&["\"address\":\"liar\""], "it claims to be proxy-1")?;
        log.warns_once(&["\"address\":\"stray\""], "stray of other.example.com")?;
        log.warns_once(&["\"address\":\"masked\""], "do not trust each other")?;
        assert_eq!(log.warnings(&[]).len(), 3);
        let mut cooling = 0;
        for _ in 0..60 {
            world.run_for(SECOND).await;
            cooling = cooling.max(mesh.gauge(world, "mesh_agent_cooling_proxies")?);
        }
        assert_eq!(cooling, 3);
        Ok(())
    })
}

/// The agent dials misbehaving proxies at the pace of its backoff, and counts none of them as connected.
#[test]
fn bad_manners_are_met_with_patience() -> Result {
    scenario("bad_manners_are_met_with_patience", async |world, log| {
        let cluster = world.cluster();
        let late = serve(move |connection| async move {
            let (mut send, _recv) = greeted(&connection).await?;
            tokio::time::sleep(30 * SECOND).await;
            quic::write(&mut send, &Answer::Opened(Opened::default())).await?;
            quic::write(&mut send, &hello(cluster, "late")?).await?;
            connection.closed().await;
            Ok(())
        });
        let never = serve(|connection| async move {
            let _streams = greeted(&connection).await?;
            connection.closed().await;
            Ok(())
        });
        let opened = serve(|connection| async move {
            let (mut send, _recv) = greeted(&connection).await?;
            quic::write(&mut send, &Answer::Opened(Opened::default())).await?;
            connection.closed().await;
            Ok(())
        });
        let deaf = serve(|connection| async move {
            let _kept = connection;
            pending().await
        });
        let shut = serve(|connection| async move {
            connection.close(77u32.into(), b"not today");
            Ok(())
        });
        // The reason differs each time.
        let moody = serve(|connection| async move {
            let why = format!("not at {:?}", tokio::time::Instant::now());
            connection.close(77u32.into(), why.as_bytes());
            Ok(())
        });
        let fickle = serve(move |connection| async move {
            let _streams = welcome(&connection, cluster, "fickle").await?;
            // If the close came together with the hello, the agent would process the close first.
            tokio::time::sleep(SECOND / 10).await;
            connection.close(77u32.into(), b"after all, no");
            Ok(())
        });
        // The numbers are the most dials in an hour.
        // A slow dial takes 10 s and the backoff; the others only the backoff, which is 15 s on average.
        let cases: Vec<(&str, Serve, usize, &str)> = vec![
            ("late", late, 260, "sent no hello"),
            ("never", never, 260, "sent no hello"),
            ("opened", opened, 260, "sent no hello"),
            ("deaf", deaf, 260, "sent no hello"),
            ("shut", shut, 400, "not today"),
            ("moody", moody, 400, "not at"),
            ("fickle", fickle, 400, "after all, no"),
        ];
        let rogues = cases
            .iter()
            .map(|(name, serve, ..)| (*name, serve.clone()))
            .collect();
        let mesh = Mesh::with(world, rogues).await?;
        mesh.live(world, 4 * MINUTE).await?;
        for (name, _, _, why) in &cases {
            let parts = match *name {
                "fickle" => format!("\"proxy\":\"{name}\""),
                _ => format!("\"address\":\"{name}\""),
            };
            if *name == "moody" {
                let lines = log.warnings(&[&parts]).len();
                ensure!((1..=4).contains(&lines), "{lines} lines");
            } else {
                log.warns_once(&[&parts], why)?;
            }
        }
        let minutes: usize = world.size(15, 60);
        mesh.live(world, u32::try_from(minutes - 4)? * MINUTE)
            .await?;
        for ((name, _, most, _), rogue) in cases.iter().zip(&mesh.rogues) {
            let dials = rogue.accepted() * 60 / minutes;
            ensure!(
                (60..=*most).contains(&dials),
                "{name}: {dials} dials an hour"
            );
            // The agent logs the failure again at every 20th attempt, but not within 5 minutes.
            let parts = [
                format!("\"address\":\"{name}\""),
                format!("\"proxy\":\"{name}\""),
            ];
            let lines: usize = parts.iter().map(|part| log.warnings(&[part]).len()).sum();
            ensure!(
                (2..=4 + minutes / 5).contains(&lines),
                "{name}: {lines} lines"
            );
        }
        let accepted = |index: usize| mesh.rogues[index].accepted();
        assert_eq!(mesh.connects(world, "ok")?, 3 + accepted(6));
        let hung_up = mesh.disconnects(world, "closed_by_proxy")?;
        ensure!(hung_up == accepted(6), "{hung_up} of {}", accepted(6));
        let timeouts = mesh.connects(world, "timeout")?;
        let slow: usize = (0..4).map(accepted).sum();
        ensure!(
            timeouts + 4 >= slow && timeouts <= slow,
            "{timeouts} of {slow}"
        );
        assert_eq!(world.connections(mesh.agent), 3);
        Ok(())
    })
}
