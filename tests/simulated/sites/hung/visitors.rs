//! One address cannot take an ingress or a site.

use certs::Kind;
use mesh_harness::sim::{World, run, settings};
use mesh_harness::{Result, logs};
use node::config::Settings;
use node::net::Socket;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

use super::{HungSite, OPEN, SECOND, SITES, config_text, status};

/// How the ingress learns the address of a visitor.
const BALANCER: &str = "accept_proxy = ['10.0.0.0/8']";
const CDN: &str = "trusted_proxies = ['10.0.0.0/8']";

/// It stays open, because the target waits for the body.
const LEAK: &str = "POST / HTTP/1.1\r\nHost: healthy\r\nContent-Length: 1\r\n\r\n";

/// Its ingress admits every address.
fn config(world: &World, ingress: &str, sites: &str) -> Result<Settings> {
    settings(
        world,
        Kind::Proxy,
        &config_text(&SITES, ingress, sites).replacen(OPEN, "open = true", 1),
    )
}

fn from(front: &str, address: &str, request: &str) -> String {
    match front {
        BALANCER => format!("PROXY TCP6 2001:db8:{address} ::1 4711 80\r\n{request}"),
        _ => request.replace(
            "Host:",
            &format!("X-Forwarded-For: 2001:db8:{address}\r\nHost:"),
        ),
    }
}

/// Sends `request` from so many addresses of one /64.
async fn crowd(
    scene: &HungSite,
    world: &World,
    front: &str,
    network: u8,
    request: &str,
    count: usize,
) -> Result<Vec<Box<dyn Socket>>> {
    let mut sockets = Vec::new();
    for host in 1..=count {
        sockets.push(
            scene
                .send(world, &from(front, &format!("{network}::{host}"), request))
                .await?,
        );
    }
    sleep(SECOND / 10).await;
    Ok(sockets)
}

async fn is_reset(socket: &mut Box<dyn Socket>) -> bool {
    matches!(
        timeout(SECOND / 2, socket.read_to_end(&mut Vec::new())).await,
        Ok(Err(_))
    )
}

/// Counts at the proxy that has the agent.
fn displaced(scene: &HungSite, world: &World) -> Result<f64> {
    world
        .metrics(scene.fleet.proxies[0])?
        .get("mesh_ingress_displaced_total")
}

#[test]
fn another_address_gets_room_at_each_limit() -> Result {
    // Of fewer than 10 connections, none is kept for other sites.
    for (front, proxy, connections_max, streams_max, leaks) in [
        (BALANCER, 0, 8, 4096, 12),
        (CDN, 0, 8, 4096, 12),
        (BALANCER, 0, 40, 4096, 38),
        (CDN, 0, 40, 4096, 38),
        (BALANCER, 0, 4096, 80, 70),
        (CDN, 1, 4096, 80, 70),
    ] {
        for makes_room in [true, false] {
            let keys =
                format!("{front}\nconnections_max = {connections_max}\nmake_room = {makes_room}");
            run("another_address_gets_room_at_each_limit", async |world| {
                let mut scene =
                    HungSite::start(world, config(world, &keys, "")?, streams_max).await?;
                scene
                    .address
                    .set_ip(world.net().ip(scene.fleet.proxies[proxy]));
                let mut leaked = crowd(&scene, world, front, 1, LEAK, leaks).await?;
                sleep(3 * SECOND).await;
                assert_eq!(displaced(&scene, world)?, 0.0, "{keys}");

                let answer = scene
                    .ask(world, &from(front, "2::1", SITES.healthy))
                    .await?;
                assert_eq!(answer == "200", makes_room, "{keys}: {answer}");
                assert_eq!(is_reset(&mut leaked[0]).await, makes_room, "{keys}");
                assert!(!is_reset(&mut leaked[1]).await, "{keys}");
                assert_eq!(
                    displaced(&scene, world)?,
                    f64::from(u8::from(makes_room)),
                    "{keys}"
                );
                Ok(())
            })?;
        }
    }
    Ok(())
}

async fn eight_connections(world: &mut World) -> Result<HungSite> {
    let keys = format!("{BALANCER}\nconnections_max = 8");
    HungSite::start(world, config(world, &keys, "")?, 4096).await
}

#[test]
fn an_address_loses_idle_connections_first_and_keeps_half() -> Result {
    run(
        "an_address_loses_idle_connections_first_and_keeps_half",
        async |world| {
            let scene = eight_connections(world).await?;
            let mut busy = crowd(&scene, world, BALANCER, 1, LEAK, 6).await?;
            let _idle = crowd(&scene, world, BALANCER, 1, SITES.healthy, 1).await?;
            let _silent = crowd(&scene, world, BALANCER, 1, "", 1).await?;
            sleep(3 * SECOND).await;
            let _second = crowd(&scene, world, BALANCER, 2, LEAK, 2).await?;
            assert_eq!(displaced(&scene, world)?, 2.0);
            assert!(!is_reset(&mut busy[0]).await);

            let _third = crowd(&scene, world, BALANCER, 3, LEAK, 5).await?;
            assert_eq!(displaced(&scene, world)?, 4.0);
            assert!(is_reset(&mut busy[1]).await);
            assert!(!is_reset(&mut busy[2]).await);
            Ok(())
        },
    )
}

#[test]
fn the_queue_of_one_address_is_served_and_hides_no_visitor() -> Result {
    let log = logs::capture();
    run(
        "the_queue_of_one_address_is_served_and_hides_no_visitor",
        async |world| {
            let scenario = logs::of_scenario();
            let scene = eight_connections(world).await?;
            let _busy = crowd(&scene, world, BALANCER, 1, LEAK, 8).await?;
            let once = "GET / HTTP/1.1\r\nHost: unknown\r\nConnection: close\r\n\r\n";
            let mut queue = crowd(&scene, world, BALANCER, 1, once, 1100).await?;
            assert_eq!(status(&mut queue[0]).await, "waits");
            assert_eq!(status(&mut queue[1024]).await, "ended");
            let warnings = log.lines_with(&[&scenario, "WARN", "the ingress is full"]);
            assert_eq!(warnings.len(), 1, "{warnings:?}");
            assert_eq!(
                scene
                    .ask(world, &from(BALANCER, "2::1", SITES.healthy))
                    .await?,
                "200"
            );
            // A low limit of open files shortens the queue.
            for socket in &mut queue[..200] {
                assert_eq!(status(socket).await, "404");
            }
            Ok(())
        },
    )
}

#[test]
fn a_connection_of_a_trusted_proxy_counts_for_its_current_visitor() -> Result {
    run(
        "a_connection_of_a_trusted_proxy_counts_for_its_current_visitor",
        async |world| {
            let keys = format!("{CDN}\nconnections_max = 8");
            let scene = HungSite::start(world, config(world, &keys, "")?, 4096).await?;
            let mut sockets = crowd(&scene, world, CDN, 1, SITES.healthy, 8).await?;
            for socket in &mut sockets[..4] {
                socket.write_all(from(CDN, "2::1", LEAK).as_bytes()).await?;
            }
            sleep(SECOND).await;
            assert_eq!(
                scene.ask(world, &from(CDN, "3::1", SITES.healthy)).await?,
                "waits"
            );
            assert_eq!(displaced(&scene, world)?, 0.0);
            Ok(())
        },
    )
}

#[test]
fn only_a_visitor_who_would_be_served_displaces_another() -> Result {
    run(
        "only_a_visitor_who_would_be_served_displaces_another",
        async |world| {
            let keys = format!("{BALANCER}\nconnections_max = 8\ndeny_from = '2001:db8:2::1'");
            let scene = HungSite::start(world, config(world, &keys, "")?, 4096).await?;
            let _office = crowd(&scene, world, BALANCER, 1, LEAK, 8).await?;
            assert_eq!(
                scene
                    .ask(world, &from(BALANCER, "2::1", SITES.healthy))
                    .await?,
                "403"
            );
            assert_eq!(
                scene.ask(world, &from(BALANCER, "3::1", "")).await?,
                "waits"
            );
            assert_eq!(displaced(&scene, world)?, 0.0);
            Ok(())
        },
    )
}

#[test]
fn a_site_that_hangs_takes_no_connection_from_another() -> Result {
    run(
        "a_site_that_hangs_takes_no_connection_from_another",
        async |world| {
            let keys = format!("{BALANCER}\nconnections_max = 100");
            let scene = HungSite::start(world, config(world, &keys, "")?, 4096).await?;
            let _office = crowd(&scene, world, BALANCER, 1, LEAK, 60).await?;
            let _others = crowd(&scene, world, BALANCER, 2, SITES.hung, 39).await?;
            sleep(3 * SECOND).await;
            assert_eq!(scene.hung.stats.accepted(), 36);
            assert_eq!(displaced(&scene, world)?, 0.0);
            Ok(())
        },
    )
}

#[test]
fn each_visitor_has_a_rate_at_each_site() -> Result {
    run("each_visitor_has_a_rate_at_each_site", async |world| {
        let keys = "client_requests_per_second = 1\nclient_requests_burst = 3";
        let scene = HungSite::start(world, config(world, CDN, keys)?, 4096).await?;
        for (pause_seconds, address, request, expected) in [
            (0, "1::1", SITES.healthy, "200"),
            (0, "1::2", SITES.healthy, "200"),
            (0, "1::3", SITES.healthy, "200"),
            (0, "1::4", SITES.healthy, "429"),
            (0, "2::1", SITES.healthy, "200"),
            (0, "1::1", super::NEIGHBOUR, "200"),
            (1, "1::1", SITES.healthy, "200"),
            (0, "1::1", SITES.healthy, "429"),
        ] {
            sleep(pause_seconds * SECOND).await;
            assert_eq!(
                scene.ask(world, &from(CDN, address, request)).await?,
                expected,
                "{address}"
            );
        }
        Ok(())
    })
}
