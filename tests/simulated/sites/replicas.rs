//! Replicas of an application that freeze, close each connection, have a slow URL, or are replaced.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use certs::Kind;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use mesh_harness::Result;
use mesh_harness::fleet::{exposed, http_ingress};
use mesh_harness::sim::{Answer, Fleet, HostId, World, run, settings};
use node::net::{Listener, Network as _};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
const STICKY: &str = "sticky = true";
const HTTP2: &str = "target_http2 = true";

#[derive(Default)]
struct Application {
    frozen: Vec<usize>,
    /// These replicas close each connection without a response.
    closing: Vec<usize>,
    /// The number of each request, and the replica that has received it.
    received: Vec<(String, usize)>,
    sent: usize,
}

/// A site and an `http` ingress. Each agent has a replica, which never answers `/slow`, and drops `/drop`.
struct Replicas {
    fleet: Fleet,
    application: Arc<Mutex<Application>>,
    servers: JoinSet<()>,
}

impl Replicas {
    async fn start(world: &mut World, count: usize, keys: &str) -> Result<Self> {
        Self::with_target(world, count, keys, "127.0.0.1:80").await
    }

    async fn with_target(
        world: &mut World,
        count: usize,
        keys: &str,
        target: &str,
    ) -> Result<Self> {
        let config = format!(
            "role = 'proxy'\n[[ingress]]\nkind = 'sites'\nlisten = '0.0.0.0:80'\nopen = true\n\
             [[site]]\nname = 'shop.test'\nagent = 'a-*'\ntarget = '{target}'\nresponse_timeout = '2s'\n{keys}"
        );
        let fleet = Fleet::builder(1, count)
            .proxy_settings(settings(world, Kind::Proxy, &config)?)
            .each_proxy(&|plan| {
                plan.config.ingresses.push(exposed(http_ingress(), 8123));
                Ok(())
            })
            .allow(target)
            .allow("10.0.0.0/8:80")
            .at_first_proxy()
            .start(world)
            .await?;
        let (application, mut servers) = (Arc::default(), JoinSet::new());
        for (replica, agent) in fleet.agents.iter().enumerate() {
            let network = world.net().network((*agent).into());
            let listener = network.listen("127.0.0.1:80".parse()?)?;
            servers.spawn(serve(listener, replica, Arc::clone(&application)));
        }
        Ok(Self {
            fleet,
            application,
            servers,
        })
    }

    /// Sends a request of the form `METHOD PATH [BODY]`. Returns its status, and the replicas that have received it.
    async fn send(&self, world: &World, client: HostId, text: &str) -> Result<(u16, Vec<usize>)> {
        let mut words = text.split(' ');
        let [method, path, body] = [(); 3].map(|()| words.next().unwrap_or_default());
        self.application.lock().sent += 1;
        let number = self.application.lock().sent.to_string();
        let port = if path.starts_with("/client/") {
            8123
        } else {
            80
        };
        let socket = world
            .connect(client, self.fleet.address(world, 0, port))
            .await?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
        tokio::spawn(connection);
        let request = Request::builder()
            .method(method)
            .uri(format!("{path}?{number}"))
            .header("host", "shop.test")
            .body(Full::<Bytes>::from(body.to_owned()))?;
        let status = sender.send_request(request).await?.status().as_u16();
        let application = self.application.lock();
        let copies = application.received.iter().filter(|it| it.0 == number);
        Ok((status, copies.map(|it| it.1).collect()))
    }

    /// Returns a new sticky client of replica 0.
    async fn visitor(&self, world: &World) -> Result<HostId> {
        for _ in 0..100 {
            let name = format!("c{}", self.application.lock().sent);
            let client = world.net().add_host(&name);
            if self.send(world, client, "GET /").await? == (200, vec![0]) {
                return Ok(client);
            }
        }
        anyhow::bail!("replica 0 gets no clients")
    }

    fn freeze(&self, replicas: &[usize]) {
        self.application.lock().frozen = replicas.to_vec();
    }
}

/// Cuts its connections when it is dropped.
async fn serve(listener: Box<dyn Listener>, replica: usize, application: Arc<Mutex<Application>>) {
    let service = service_fn(move |request: Request<Incoming>| {
        let (mut application, uri) = (application.lock(), request.uri());
        let number = uri.query().unwrap_or_default().to_owned();
        application.received.push((number, replica));
        let hangs = uri.path() == "/slow" || application.frozen.contains(&replica);
        let drops = uri.path() == "/drop" || application.closing.contains(&replica);
        async move {
            if drops {
                return Err(io::Error::other("dropped"));
            }
            let _ = request.into_body().collect().await;
            sleep(if hangs { 3600 * SECOND } else { SECOND / 2 }).await;
            Ok(Response::new(String::new()))
        }
    });
    let mut connections = JoinSet::new();
    while let Ok(socket) = listener.accept().await {
        let server = auto::Builder::new(TokioExecutor::new());
        let connection = server.serve_connection(TokioIo::new(socket), service.clone());
        connections.spawn(connection.into_owned());
    }
}

#[test]
fn sticky_visitors_leave_a_frozen_replica_and_return() -> Result {
    for keys in ["", HTTP2, "prefer = 'near'"] {
        let name = "sticky_visitors_leave_a_frozen_replica_and_return";
        run(name, async |world| {
            let site = Replicas::start(world, 2, &format!("{STICKY}\n{keys}")).await?;
            let (reader, writer) = (site.visitor(world).await?, site.visitor(world).await?);
            site.freeze(&[0]);
            assert_eq!(site.send(world, reader, "GET /").await?, (200, vec![0, 1]));
            world.run_for(40 * SECOND).await;
            assert_eq!(site.send(world, writer, "POST / x").await?, (504, vec![0]));
            let slow = site.send(world, reader, "POST /slow").await?;
            assert_eq!(slow, (504, vec![1]));
            for client in [reader, writer] {
                assert_eq!(site.send(world, client, "POST / x").await?, (200, vec![1]));
            }
            site.freeze(&[]);
            world.run_for(20 * SECOND).await;
            // The reader's absence has ended, and the response to it brings back the writer.
            for (client, replica) in [(writer, 1), (reader, 0), (writer, 0)] {
                assert_eq!(site.send(world, client, "GET /").await?.1, [replica]);
            }
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn only_safe_requests_without_a_body_are_sent_twice() -> Result {
    for (count, keys) in [(1, ""), (1, STICKY), (3, ""), (3, STICKY), (3, HTTP2)] {
        let name = "only_safe_requests_without_a_body_are_sent_twice";
        run(name, async |world| {
            let site = Replicas::start(world, count, keys).await?;
            for (text, copies) in [
                ("GET /slow", count.min(2)),
                ("HEAD /slow", count.min(2)),
                ("GET /slow x", 1),
                ("POST /slow", 1),
                ("POST /slow x", 1),
                ("DELETE /slow", 1),
            ] {
                let started = world.elapsed();
                let (status, replicas) = site.send(world, site.fleet.client, text).await?;
                let timeouts = usize::try_from((world.elapsed() - started).as_secs() / 2)?;
                let found = (status, replicas.len(), timeouts);
                assert_eq!(found, (504, copies, copies), "{text} {keys}");
                assert_ne!(replicas.first(), replicas.get(1));
            }
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn a_slow_url_leaves_visitors_at_their_replica() -> Result {
    let name = "a_slow_url_leaves_visitors_at_their_replica";
    run(name, async |world| {
        let site = Replicas::start(world, 3, STICKY).await?;
        let (slow, other) = (site.visitor(world).await?, site.visitor(world).await?);
        for _ in 0..5 {
            let (status, replicas) = site.send(world, slow, "GET /slow").await?;
            assert_eq!((status, replicas[0]), (504, 0));
        }
        assert_eq!(site.send(world, other, "GET /").await?, (200, vec![0]));
        // A replica that responds meanwhile is not frozen.
        for text in ["GET /slow", "POST /slow"] {
            let meanwhile = async {
                sleep(SECOND).await;
                site.send(world, other, "GET /").await
            };
            let (late, _) = tokio::try_join!(site.send(world, slow, text), meanwhile)?;
            assert_eq!(late, (504, vec![0]));
            assert_eq!(site.send(world, slow, "GET /").await?, (200, vec![0]));
        }
        Ok(())
    })
}

#[test]
fn a_visitor_gets_past_two_frozen_replicas() -> Result {
    run("a_visitor_gets_past_two_frozen_replicas", async |world| {
        let site = Replicas::start(world, 3, STICKY).await?;
        let client = site.visitor(world).await?;
        site.freeze(&[0, 1, 2]);
        let (_, tried) = site.send(world, client, "GET /").await?;
        site.freeze(&tried);
        let third = 3 - tried[1];
        for replicas in [vec![0, third], vec![third]] {
            assert_eq!(site.send(world, client, "GET /").await?, (200, replicas));
        }
        Ok(())
    })
}

#[test]
fn sticky_visitors_leave_a_replica_that_closes_connections() -> Result {
    let name = "sticky_visitors_leave_a_replica_that_closes_connections";
    run(name, async |world| {
        let site = Replicas::start(world, 2, STICKY).await?;
        let reader = site.visitor(world).await?;
        let writer = site.visitor(world).await?;
        site.application.lock().closing = vec![0];
        // Idle connections expire.
        world.run_for(120 * SECOND).await;
        assert_eq!(site.send(world, reader, "GET /").await?, (200, vec![0, 1]));
        assert_eq!(site.send(world, reader, "POST / x").await?, (200, vec![1]));
        for text in ["POST / x", "DELETE /", "GET / x"] {
            assert_eq!(site.send(world, writer, text).await?, (502, vec![0]));
        }
        site.application.lock().closing.clear();
        for client in [writer, reader] {
            assert_eq!(site.send(world, client, "GET /").await?, (200, vec![0]));
        }
        Ok(())
    })
}

#[test]
fn a_request_that_all_replicas_drop_moves_no_visitor() -> Result {
    let name = "a_request_that_all_replicas_drop_moves_no_visitor";
    run(name, async |world| {
        let site = Replicas::start(world, 3, STICKY).await?;
        let client = site.visitor(world).await?;
        world.run_for(120 * SECOND).await;
        for _ in 0..5 {
            let (status, replicas) = site.send(world, client, "GET /drop").await?;
            assert_eq!((status, replicas[0], replicas.len()), (502, 0, 2));
        }
        assert_eq!(site.send(world, client, "GET /").await?, (200, vec![0]));
        Ok(())
    })
}

#[test]
fn a_request_that_all_replicas_drop_pauses_only_the_first() -> Result {
    let name = "a_request_that_all_replicas_drop_pauses_only_the_first";
    run(name, async |world| {
        let site = Replicas::start(world, 3, "").await?;
        let client = site.fleet.client;
        let (status, dropped) = site.send(world, client, "GET /drop").await?;
        assert_eq!((status, dropped.len()), (502, 2));
        let mut used = Vec::new();
        for _ in 0..15 {
            used.extend(site.send(world, client, "GET /").await?.1);
        }
        assert!(!used.contains(&dropped[0]), "{used:?}");
        assert!(used.contains(&dropped[1]), "{used:?}");
        Ok(())
    })
}

#[test]
fn replacing_a_pod_loses_no_request() -> Result {
    for (keys, text) in [
        ("", "POST / x"),
        (HTTP2, "POST / x"),
        ("", "POST /client/a-1/http/web.test:80/ x"),
        ("", "GET /"),
        (HTTP2, "GET /"),
    ] {
        run("replacing_a_pod_loses_no_request", async |world| {
            let mut site = Replicas::with_target(world, 1, keys, "web.test:80").await?;
            for pod in 0..4 {
                let (net, application) = (world.net(), site.application.clone());
                let host = net.add_host(&format!("pod-{pod}"));
                let listener = net.network(host).listen((net.ip(host), 80).into())?;
                let ending = std::mem::take(&mut site.servers);
                site.servers.spawn(serve(listener, pod, application));
                net.set_name("web.test", Answer::Addresses(vec![net.ip(host)]));
                // A `preStop` of 5 s, of which the update of the Service has taken one.
                site.servers.spawn(async move {
                    sleep(4 * SECOND).await;
                    drop(ending);
                });
                for _ in 0..13 {
                    let (status, _) = site.send(world, site.fleet.client, text).await?;
                    assert_eq!(status, 200, "{text} {keys}");
                }
            }
            Ok(())
        })?;
    }
    Ok(())
}
