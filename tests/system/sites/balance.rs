//! Several agents behind one name, with the real binary and curl.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use mesh_harness::binary;
use mesh_harness::curl::curled;
use mesh_harness::ports::free_port;
use mesh_harness::services::Service;
use mesh_harness::{Result, probe};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

use super::support::{TLS, Websites, ingress};

const NAMES: [&str; 3] = ["shop-1", "shop-2", "shop-3"];

/// A site of the agents `shop-*`.
struct Shop {
    mesh: Websites,
    admin: SocketAddr,
    services: Vec<Service>,
}

impl Shop {
    /// Starts the proxy with further tables, and agents whose services answer with the agent's name.
    async fn start(agents: &[&'static str], tables: &str) -> Result<Self> {
        let (mut mesh, admin) = (Websites::new()?, free_port()?);
        mesh.start_proxy(&format!(
            "{}{}[admin]\nlisten = '{admin}'\n\
             [[site]]\nname = 'shop.example.localhost'\nagent = 'shop-*'\ntarget = 'service:web'\n{tables}",
            ingress(mesh.secure, TLS),
            ingress(mesh.plain, ""),
        ))?;
        let mut services = Vec::new();
        for name in agents {
            let service = named_service(name).await?;
            mesh.start_agent(name, &service_table(service.addr, ""))?;
            services.push(service);
        }
        Ok(Self {
            mesh,
            admin,
            services,
        })
    }

    /// Sends requests over one connection, and counts the responses of each agent. All must succeed.
    fn served(&self, requests: usize) -> Result<BTreeMap<String, usize>> {
        let url = self.mesh.http("shop", &format!("/[1-{requests}]"));
        let mut counts = BTreeMap::new();
        for name in curled(&["--ipv4", "--fail", "--fail-early", &url])?.lines() {
            *counts.entry(name.to_owned()).or_default() += 1;
        }
        assert_eq!(counts.values().sum::<usize>(), requests);
        Ok(counts)
    }

    fn serving(&self) -> Result<Vec<String>> {
        Ok(self.served(100)?.into_keys().collect())
    }

    /// Repeats the requests, because an agent that stalls on a busy host is paused. All must still succeed.
    async fn wait_until_serving(&self, agents: &[&str]) -> Result {
        probe::until("the expected agents serve", || {
            self.serving().unwrap() == agents
        })
        .await
    }

    /// Returns all output of `mesh explain`, which must exit with `code`.
    fn explain(&self, args: &[&str], code: i32) -> Result<String> {
        self.mesh.explain(self.admin, args, code)
    }

    async fn failovers(&self) -> Result<f64> {
        Ok(binary::metrics(self.mesh.metrics)
            .await?
            .sum("mesh_ingress_failovers_total"))
    }
}

fn service_table(address: SocketAddr, more: &str) -> String {
    format!("[[service]]\nname = 'web'\naddress = '{address}'\n{more}\n")
}

/// Answers each request with `name`, and those for `/sick` with the status 503.
async fn named_service(name: &'static str) -> Result<Service> {
    Service::start(move |mut socket, _| async move {
        let (reader, mut writer) = socket.split();
        let mut lines = BufReader::new(reader).lines();
        while let Some(request) = lines.next_line().await? {
            while lines
                .next_line()
                .await?
                .is_some_and(|line| !line.is_empty())
            {}
            let status = if request.contains("/sick") { 503 } else { 200 };
            let length = name.len() + 1;
            let response =
                format!("HTTP/1.1 {status} \r\ncontent-length: {length}\r\n\r\n{name}\n");
            writer.write_all(response.as_bytes()).await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn only_agents_that_match_the_pattern_serve() -> Result {
    let shop = Shop::start(&["shop-1", "shopping"], "").await?;
    assert_eq!(shop.serving()?, ["shop-1"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_do_not_notice_a_failed_agent() -> Result {
    let mut shop = Shop::start(&NAMES, "").await?;
    shop.wait_until_serving(&NAMES).await?;
    let killed = shop.services.remove(0).addr;
    probe::until("the service has stopped", || {
        std::net::TcpStream::connect(killed).is_err()
    })
    .await?;
    shop.wait_until_serving(&NAMES[1..]).await?;
    shop.mesh.nodes[2].signal("KILL")?;
    shop.mesh.nodes[2].wait()?;
    assert_eq!(shop.serving()?, ["shop-3"]);

    let spare = named_service("shop-4").await?;
    shop.mesh
        .start_agent("shop-4", &service_table(spare.addr, ""))?;
    shop.wait_until_serving(&["shop-3", "shop-4"]).await?;
    shop.mesh.nodes[3].signal("STOP")?;
    assert!(shop.served(100)?["shop-4"] >= 90);
    assert!(shop.failovers().await? >= 3.0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_protocol_pauses_no_agent() -> Result {
    let shop = Shop::start(&NAMES[..2], "").await?;
    let url = shop.mesh.https("shop", "/");
    let grpc = ["--http2", "--header", "content-type: application/grpc"];
    assert_eq!(shop.mesh.curl(&url, &grpc)?.header("grpc-status"), "14");
    assert!(!shop.explain(&[&url], 0)?.contains("paused"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn agents_without_a_grant_get_no_traffic() -> Result {
    let grant = "[[grant]]\nwho = ['ingress:*']\nmay = ['dial']\nagents = ['shop-3']\n";
    let mut shop = Shop::start(&NAMES[..2], grant).await?;
    let url = shop.mesh.http("shop", "/");
    let refused = shop.mesh.curl(&url, &[])?.expect(403);
    assert!(refused.body.contains("[[grant]]"), "{refused:?}");
    assert!(shop.explain(&[&url], 1)?.contains("blocked at `grant`"));

    let allowed = named_service("shop-3").await?;
    shop.mesh
        .start_agent("shop-3", &service_table(allowed.addr, ""))?;
    assert_eq!(shop.serving()?, ["shop-3"]);
    assert!(shop.services.iter().all(|service| service.accepted() == 0));
    assert_eq!(shop.failovers().await?, 0.0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_service_is_skipped_only_while_another_passes() -> Result {
    let mut shop = Shop::start(&[], "").await?;
    let (sick, well) = (
        named_service("shop-1").await?,
        named_service("shop-2").await?,
    );
    shop.mesh
        .start_agent("shop-1", &service_table(sick.addr, "check = '/sick'"))?;
    probe::until("the proxy knows the result", || {
        let text = shop.explain(&["shop-*", "service:web"], 0).unwrap();
        text.contains("failing the health check: shop-1")
    })
    .await?;
    assert_eq!(shop.serving()?, ["shop-1"]);
    shop.mesh
        .start_agent("shop-2", &service_table(well.addr, "check = '/healthz'"))?;
    shop.wait_until_serving(&["shop-2"]).await?;

    // The ingress serves as an HTTPS service that has no such path.
    let https = service_table(shop.mesh.secure, "protocol = 'https'\ncheck = '/healthz'");
    shop.mesh.start_agent("secure", &https)?;
    shop.mesh.nodes[3].wait_for_log("answered 404")
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_follows_urls_and_patterns() -> Result {
    let closed = free_port()?.to_string();
    let shop = Shop::start(&NAMES[..2], "").await?;
    let (http, https) = (
        "http://SHOP.example.localhost./cart?a",
        "https://shop.example.localhost",
    );
    for (args, code, expected) in [
        (
            &[http][..],
            0,
            "shop.example.localhost/ leads to service:web of shop-*",
        ),
        (&[http], 0, &format!("as ingress:{}", shop.mesh.plain)),
        (&[https], 0, &format!("as ingress:{}", shop.mesh.secure)),
        (
            &["shop-*", "service:web"],
            0,
            "chosen from shop-1 and shop-2",
        ),
        (&["*-2"], 0, "shop-2, chosen from shop-2\n"),
        (&["shop-*", &closed], 1, "is tried next"),
        (
            &["shop-*", "service:db"],
            1,
            "without this service: shop-1 and shop-2",
        ),
        (&["db-*"], 1, "no agent that matches `db-*`"),
        (
            &["http://me:secret@blog.localhost/a?secret"],
            1,
            "no site for blog.localhost/a\n",
        ),
        (
            &["ftp://shop.example.localhost"],
            1,
            "write http://HOST/PATH",
        ),
        (&[http, "service:web"], 1, "determines the target"),
    ] {
        let text = shop.explain(args, code)?;
        assert!(
            text.contains(expected) && !text.contains("secret"),
            "{args:?}: {text}"
        );
    }
    assert!(!shop.explain(&["shop-*", &closed], 1)?.contains("paused"));
    assert!(
        !shop
            .explain(&["shop-*", "service:db"], 1)?
            .contains("tried next")
    );
    assert_eq!(shop.failovers().await?, 0.0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_proxy_without_agents_avoids_a_failing_check() -> Result {
    let mut shop = Shop::start(&["shop-1"], "").await?;
    let (mesh, sick) = (&mut shop.mesh, named_service("shop-2").await?);
    mesh.start_agent("shop-2", &service_table(sick.addr, "check = '/sick'"))?;
    mesh.nodes[2].wait_for_log("fails its health check")?;

    mesh.plain = free_port()?;
    // Agents get an address at which nothing listens.
    let (quic, closed) = (free_port()?, free_port()?);
    let front = mesh
        .fleet
        .node(certs::Kind::Proxy, "front")
        .listen("quic", quic)
        .table(
            "quic",
            &format!("peer_advertise = '{quic}'\nadvertise = '{closed}'"),
        )
        .state_dir()
        .table("proxy", "group = 'test'")
        .addresses("proxy", "peers", &[mesh.quic])
        .text(&ingress(mesh.plain, ""))
        .text("[[site]]\nname = 'shop.example.localhost'\nagent = 'shop-*'\ntarget = 'service:web'")
        .start()?;
    mesh.nodes.push(front);
    probe::until("the site answers", || shop.serving().is_ok()).await?;
    shop.wait_until_serving(&["shop-1"]).await?;

    let written = std::fs::read_to_string(shop.mesh.dir().join("shop-2.toml"))?;
    shop.mesh
        .write("shop-2.toml", &written.replace("/sick", "/"))?;
    shop.wait_until_serving(&["shop-1", "shop-2"]).await?;
    assert!(!shop.mesh.nodes[3].log().contains("agent connected"));
    Ok(())
}
