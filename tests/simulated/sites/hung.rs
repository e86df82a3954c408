//! An application that hangs affects only its own clients.

mod visitors;

use std::net::SocketAddr;
use std::time::Duration;

use certs::Kind;
use mesh_harness::Result;
use mesh_harness::sim::{Fleet, Running, Service, World, run, settings};
use node::config::Settings;
use node::net::Socket;
use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

/// Without `allow_from`, the simulator's own config would replace an `http` or `tcp` ingress.
pub(super) const OPEN: &str = "open = true\nallow_from = ['10.0.0.0/8']";

/// The number of further sites, each with a path, that publish the target that hangs.
const HUNG_PATHS: usize = 8;

const LARGE_PUT: &str = "PUT / HTTP/1.1\r\nContent-Length: 999999999\r\nHost: hung";

/// The keys of an ingress, a request to the target that hangs, and one to the other target.
struct WayIn {
    keys: &'static str,
    hung: &'static str,
    healthy: &'static str,
}

const SITES: WayIn = WayIn {
    keys: "kind = 'sites'",
    hung: "GET / HTTP/1.1\r\nHost: hung\r\n\r\n",
    healthy: "GET / HTTP/1.1\r\nHost: healthy\r\n\r\n",
};
const BY_PATH: WayIn = WayIn {
    keys: "kind = 'http'",
    hung: "GET /client/a-1/http/127.0.0.1:1/ HTTP/1.1\r\nHost: p\r\n\r\n",
    healthy: "GET /client/a-1/http/127.0.0.1:2/ HTTP/1.1\r\nHost: p\r\n\r\n",
};
const HTTP_PROXY: WayIn = WayIn {
    keys: "kind = 'connect'\nagent = 'a-1'",
    hung: "GET http://127.0.0.1:1/ HTTP/1.1\r\nHost: p\r\n\r\n",
    healthy: "GET http://127.0.0.1:2/ HTTP/1.1\r\nHost: p\r\n\r\n",
};

/// Two proxies, and an agent that is connected to the first one only.
struct HungSite {
    fleet: Fleet,
    /// The ingress that clients use.
    address: SocketAddr,
    hung: Running,
    healthy: Running,
}

/// `ingress` and `sites` are further keys.
fn config(world: &World, way: &WayIn, ingress: &str, sites: &str) -> Result<Settings> {
    settings(world, Kind::Proxy, &config_text(way, ingress, sites))
}

fn config_text(way: &WayIn, ingress: &str, sites: &str) -> String {
    let mut text = format!(
        "role = 'proxy'\n[[ingress]]\nlisten = '0.0.0.0:80'\n{OPEN}\n{}\n{ingress}\n\
         [[ingress]]\nkind = 'tcp'\nlisten = '0.0.0.0:81'\n{OPEN}\nagent = 'a-1'\ntarget = '127.0.0.1:1'\n",
        way.keys
    );
    for (name, port) in [("hung", 1), ("healthy", 2), ("neighbour", 2)] {
        text += &format!(
            "[[site]]\nname = '{name}'\nagent = 'a-1'\ntarget = '127.0.0.1:{port}'\n{sites}\n"
        );
    }
    for path in 0..HUNG_PATHS {
        let agent = ["a-1", "a-1.sim.example.com"][path % 2];
        text += &format!(
            "[[site]]\nname = 'hung'\npath = '/{path}'\nagent = '{agent}'\ntarget = '127.0.0.1:1'\n"
        );
    }
    text
}

impl HungSite {
    async fn start(world: &mut World, config: Settings, streams_max: u32) -> Result<Self> {
        let fleet = Fleet::builder(2, 1)
            .proxy_settings(config)
            .each_agent(&|plan| {
                plan.config.common.quic.streams_max = streams_max;
                Ok(())
            })
            .allow("127.0.0.1:1-2")
            .at_first_proxy()
            .settle(3 * SECOND)
            .start(world)
            .await?;
        Ok(Self {
            hung: world.serve_loopback(fleet.agents[0], 1, Service::Silent)?,
            healthy: world.serve_loopback(fleet.agents[0], 2, Service::HttpEcho)?,
            address: fleet.address(world, 0, 80),
            fleet,
        })
    }

    async fn send(&self, world: &World, request: &str) -> Result<Box<dyn Socket>> {
        let mut socket = world.connect(self.fleet.client, self.address).await?;
        socket.write_all(request.as_bytes()).await?;
        Ok(socket)
    }

    /// Sends `request` on so many connections, and lets the proxy settle.
    async fn crowd(
        &self,
        world: &World,
        request: &str,
        count: usize,
    ) -> Result<Vec<Box<dyn Socket>>> {
        let mut sockets = Vec::new();
        for _ in 0..count {
            sockets.push(self.send(world, request).await?);
        }
        sleep(3 * SECOND).await;
        Ok(sockets)
    }

    async fn ask(&self, world: &World, request: &str) -> Result<String> {
        Ok(status(&mut self.send(world, request).await?).await)
    }

    fn streams(&self, world: &World) -> Result<f64> {
        Ok(world
            .metrics(self.fleet.agents[0])?
            .sum("mesh_streams_open"))
    }
}

/// Returns the status that arrives within half a second, `waits` or `ended`.
async fn status(socket: &mut Box<dyn Socket>) -> String {
    let mut start = [0; 12];
    match timeout(SECOND / 2, socket.read_exact(&mut start)).await {
        Ok(Ok(_)) => String::from_utf8_lossy(&start[9..]).into_owned(),
        Ok(Err(_)) => "ended".into(),
        Err(_) => "waits".into(),
    }
}

#[test]
fn abandoned_requests_are_bounded() -> Result {
    for (way, kept, newest) in [
        (SITES, 256.0, "waits"),
        (BY_PATH, 256.0, "waits"),
        (HTTP_PROXY, 0.0, "ended"),
    ] {
        run("abandoned_requests_are_bounded", async |world| {
            let scene = HungSite::start(world, config(world, &way, "", "")?, 4096).await?;
            let mut patient = scene.send(world, way.hung).await?;
            let mut clients = scene.crowd(world, way.hung, 270).await?;
            for client in &mut clients {
                client.shutdown().await?;
                sleep(SECOND / 100).await;
            }
            sleep(9 * SECOND).await;
            assert_eq!(scene.streams(world)?, kept + 1.0, "{}", way.keys);
            assert_eq!(status(&mut clients[0]).await, "ended");
            assert_eq!(status(&mut clients[269]).await, newest);
            assert_eq!(status(&mut patient).await, "waits");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn patient_clients_leave_room_in_an_ingress() -> Result {
    for way in [SITES, BY_PATH, HTTP_PROXY] {
        run("patient_clients_leave_room_in_an_ingress", async |world| {
            let config = config(world, &way, "connections_max = 40", "")?;
            let scene = HungSite::start(world, config, 4096).await?;
            let mut clients = scene.crowd(world, way.hung, 60).await?;
            assert_eq!(scene.hung.stats.accepted(), 36, "{}", way.keys);
            assert_eq!(status(&mut clients[59]).await, "503");
            assert_eq!(scene.ask(world, way.healthy).await?, "200");
            sleep(600 * SECOND).await;
            assert_eq!(status(&mut clients[0]).await, "waits");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn the_paths_of_a_target_have_one_share() -> Result {
    for (proxy, ingress, streams_max, share) in [
        (0, "connections_max = 100", 4096, 95),
        (0, "", 80, 67),
        (1, "", 80, 67),
    ] {
        run("the_paths_of_a_target_have_one_share", async |world| {
            let config = config(world, &SITES, ingress, "")?;
            let mut scene = HungSite::start(world, config, streams_max).await?;
            scene
                .address
                .set_ip(world.net().ip(scene.fleet.proxies[proxy]));
            let mut clients = Vec::new();
            for path in 0..HUNG_PATHS {
                let request = format!("GET /{path}/ HTTP/1.1\r\nHost: hung\r\n\r\n");
                clients.extend(scene.crowd(world, &request, 20).await?);
            }
            assert_eq!(scene.hung.stats.accepted(), share, "{proxy}, {ingress}");
            assert_eq!(scene.ask(world, SITES.healthy).await?, "200");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn idle_connections_give_way_to_new_ones() -> Result {
    run("idle_connections_give_way_to_new_ones", async |world| {
        let config = config(world, &SITES, "connections_max = 40", "")?;
        let scene = HungSite::start(world, config, 4096).await?;
        let _idle = scene.crowd(world, SITES.healthy, 20).await?;
        assert_eq!(
            world
                .metrics(scene.fleet.proxies[0])?
                .sum("mesh_ingress_connections"),
            20.0
        );
        let _waiting = scene.crowd(world, SITES.hung, 30).await?;
        assert_eq!(scene.ask(world, SITES.healthy).await?, "200");
        Ok(())
    })
}

#[test]
fn patient_clients_leave_streams_of_an_agent() -> Result {
    // It holds a stream to the target of the healthy site, which waits for the body.
    let same_target = "POST / HTTP/1.1\r\nHost: neighbour\r\nContent-Length: 1\r\n\r\n";
    for (proxy, port, request) in [
        (0, 80, SITES.hung),
        (0, 81, ""),
        (0, 80, same_target),
        (1, 80, same_target),
    ] {
        run("patient_clients_leave_streams_of_an_agent", async |world| {
            let mut scene = HungSite::start(world, config(world, &SITES, "", "")?, 80).await?;
            scene.address = SocketAddr::new(world.net().ip(scene.fleet.proxies[proxy]), port);
            let mut clients = scene.crowd(world, request, 90).await?;
            assert_eq!(scene.streams(world)?, 63.0);
            assert_eq!(status(&mut clients[89]).await, "waits");
            sleep(15 * SECOND).await;
            let refusal = if port == 80 { "503" } else { "ended" };
            assert_eq!(status(&mut clients[89]).await, refusal);
            scene.address.set_port(80);
            // Each needs a new stream, so the agent must allow further ones.
            for _ in 0..30 {
                assert_eq!(scene.ask(world, SITES.healthy).await?, "200");
                sleep(12 * SECOND).await;
            }
            Ok(())
        })?;
    }
    Ok(())
}

const NEIGHBOUR: &str = "GET / HTTP/1.1\r\nHost: neighbour\r\n\r\n";

#[test]
fn a_site_takes_idle_connections_only_within_its_share() -> Result {
    let name = "a_site_takes_idle_connections_only_within_its_share";
    let post = |site| format!("POST / HTTP/1.1\r\nHost: {site}\r\nContent-Length: 1\r\n\r\n");
    run(name, async |world| {
        let scene = HungSite::start(world, config(world, &SITES, "", "")?, 80).await?;
        let mut finished = scene.crowd(world, &post("healthy"), 20).await?;
        for client in &mut finished {
            client.write_all(b"a").await?;
        }
        sleep(SECOND / 10).await;
        let _waiting = scene.crowd(world, &post("neighbour"), 63).await?;
        assert_eq!(scene.healthy.stats.accepted(), 63);
        assert_eq!(scene.ask(world, SITES.healthy).await?, "200");
        assert_eq!(scene.ask(world, NEIGHBOUR).await?, "waits");
        assert_eq!(scene.ask(world, SITES.healthy).await?, "200");
        assert_eq!(scene.healthy.stats.accepted(), 64);
        Ok(())
    })
}

#[test]
fn sites_share_connections_only_at_the_proxy_of_their_agent() -> Result {
    let name = "sites_share_connections_only_at_the_proxy_of_their_agent";
    let upload = "PUT / HTTP/1.1\r\nHost: neighbour\r\nContent-Length: 5000\r\n\r\n";
    let upload = upload.to_owned() + &"a".repeat(5000);
    for (proxy, dials) in [(0, 1), (1, 2)] {
        run(name, async |world| {
            let mut scene = HungSite::start(world, config(world, &SITES, "", "")?, 4096).await?;
            let proxy = scene.fleet.proxies[proxy];
            scene.address.set_ip(world.net().ip(proxy));
            let mut clients = Vec::new();
            for request in [SITES.healthy, &upload, SITES.healthy, NEIGHBOUR] {
                let mut client = scene.send(world, request).await?;
                assert_eq!(status(&mut client).await, "200");
                clients.push(client);
                sleep(SECOND / 10).await;
            }
            assert_eq!(scene.healthy.stats.accepted(), dials);
            sleep(15 * SECOND).await;
            let metrics = world.metrics(proxy)?;
            for (site, bytes) in [("healthy", 100.0..1000.0), ("neighbour", 5100.0..6000.0)] {
                for direction in ["to_target", "from_target"] {
                    let labels = format!("direction=\"{direction}\",site=\"{site}/\"");
                    let counted = metrics.get(&format!("mesh_site_bytes_total{{{labels}}}"))?;
                    assert!(bytes.contains(&counted), "{labels}: {counted}");
                }
            }
            let [sites, ingresses] =
                ["site", "ingress"].map(|it| metrics.sum(&format!("mesh_{it}_bytes_total")));
            assert_eq!(sites, ingresses);
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn response_timeout_limits_only_the_target() -> Result {
    run("response_timeout_limits_only_the_target", async |world| {
        let config = config(world, &SITES, "", "response_timeout = '5s'")?;
        let scene = HungSite::start(world, config, 4096).await?;
        let post = |site| format!("POST / HTTP/1.1\r\nHost: {site}\r\nContent-Length: 2\r\n\r\na");
        let mut get = scene.send(world, SITES.hung).await?;
        let mut hung = scene.send(world, &post("hung")).await?;
        sleep(4 * SECOND).await;
        assert_eq!(status(&mut get).await, "waits");
        sleep(SECOND).await;
        assert_eq!(status(&mut get).await, "504");

        let mut healthy = scene.send(world, &post("healthy")).await?;
        sleep(20 * SECOND).await;
        healthy.write_all(b"b").await?;
        hung.write_all(b"b").await?;
        assert_eq!(status(&mut healthy).await, "200");
        assert_eq!(status(&mut hung).await, "waits");
        sleep(5 * SECOND).await;
        assert_eq!(status(&mut hung).await, "504");
        Ok(())
    })
}

#[test]
fn requests_max_has_a_bounded_queue() -> Result {
    run("requests_max_has_a_bounded_queue", async |world| {
        let config = config(world, &SITES, "", "requests_max = 2")?;
        let scene = HungSite::start(world, config, 4096).await?;
        let mut clients = scene.crowd(world, SITES.hung, 2 + 256).await?;
        assert_eq!(scene.ask(world, SITES.hung).await?, "503");
        assert_eq!(scene.hung.stats.accepted(), 2);
        for mut client in scene.crowd(world, SITES.healthy, 20).await? {
            assert_eq!(status(&mut client).await, "200");
        }
        clients.remove(0).set_reset_on_close(true);
        assert_eq!(status(&mut clients[256]).await, "waits");
        sleep(30 * SECOND).await;
        assert_eq!(scene.hung.stats.accepted(), 3);
        assert_eq!(status(&mut clients[1]).await, "waits");
        assert_eq!(status(&mut clients[256]).await, "503");
        Ok(())
    })
}

async fn write_until_blocked(socket: &mut (impl AsyncWrite + Unpin)) -> Result {
    let piece = vec![0; 1 << 16];
    while let Ok(written) = timeout(SECOND, socket.write_all(&piece)).await {
        written?;
    }
    Ok(())
}

#[test]
fn a_timeout_ends_a_blocked_upload() -> Result {
    run("a_timeout_ends_a_blocked_upload", async |world| {
        let keys = "requests_max = 1\nresponse_timeout = '5s'";
        let scene = HungSite::start(world, config(world, &SITES, "", keys)?, 4096).await?;
        let mut upload = scene.send(world, &format!("{LARGE_PUT}\r\n\r\n")).await?;
        write_until_blocked(&mut upload).await?;
        sleep(6 * SECOND).await;
        assert_eq!(scene.ask(world, SITES.hung).await?, "waits");
        assert_eq!(scene.hung.stats.accepted(), 2);
        Ok(())
    })
}

#[test]
fn a_half_closed_post_waits_in_the_queue() -> Result {
    run("a_half_closed_post_waits_in_the_queue", async |world| {
        let config = config(world, &SITES, "", "requests_max = 1")?;
        let scene = HungSite::start(world, config, 4096).await?;
        let head = "POST / HTTP/1.1\r\nHost: healthy\r\nContent-Length: 1\r\n\r\n";
        let mut first = scene.send(world, head).await?;
        let mut second = scene.send(world, &format!("{head}b")).await?;
        second.shutdown().await?;
        sleep(5 * SECOND).await;
        assert_eq!(status(&mut second).await, "waits");
        first.write_all(b"a").await?;
        assert_eq!(status(&mut second).await, "200");
        Ok(())
    })
}

#[test]
fn connections_max_follows_a_reload() -> Result {
    run("connections_max_follows_a_reload", async |world| {
        let limited =
            |world: &World, max| config(world, &SITES, &format!("connections_max = {max}"), "");
        let scene = HungSite::start(world, limited(world, 2)?, 4096).await?;
        let (proxy, mut clients) = (
            scene.fleet.proxies[0],
            scene.crowd(world, SITES.hung, 3).await?,
        );
        assert_eq!(scene.hung.stats.accepted(), 2);
        for (max, answer) in [(5, "200"), (1, "waits")] {
            let file = limited(world, max)?;
            world.load(proxy, &file);
            world.reload(proxy)?;
            assert_eq!(scene.ask(world, SITES.healthy).await?, answer);
            assert_eq!(status(&mut clients[2]).await, "waits");
            assert_eq!(scene.hung.stats.accepted(), 3);
            let limits = world.metrics(proxy)?.sum("mesh_ingress_connections_max");
            assert_eq!(limits, f64::from(max + 4096));
        }
        Ok(())
    })
}
