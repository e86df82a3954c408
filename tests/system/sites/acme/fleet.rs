//! Several proxies behind HAProxy. Pebble validates a name with three connections, which reach different proxies.

use std::fs;
use std::net::SocketAddr;

use anyhow::ensure;
use certs::Kind;
use mesh_harness::binary::Process;
use mesh_harness::pki::Pki;
use mesh_harness::ports::free_port;
use mesh_harness::programs::{Daemon, command, run};
use mesh_harness::{Result, clusters, probe, quic};
use mesh_proto::refusal::Reason;
use mesh_proto::wire::acme::{AcmeQuery, AcmeSubject, PeerOpening};
use mesh_proto::wire::{ALPN_AGENT, ALPN_USER, AgentFrame, AgentHello, Answer, Open, OpenControl};
use serde_json::json;

use super::{
    FAILED, ISSUED, NINETY_DAYS, Pebble, Websites, ingress, read_json, retry, served_at, site,
};

const FETCHED: &str = "received an ACME certificate from a peer";

fn wait_file(index: usize) -> String {
    format!("p{index}/acme/sites/bad.example.localhost/wait.json")
}

/// Three proxies, which `mesh.nodes` has in the order of their indexes.
pub(super) struct BalancedProxies {
    pub(super) pebble: Pebble,
    _balancer: Daemon,
    pub(super) mesh: Websites,
    pub(super) quic: [SocketAddr; 3],
    pub(super) secure: [SocketAddr; 3],
    pub(super) admin: [SocketAddr; 3],
}

impl BalancedProxies {
    /// The first `sharing` proxies share their keys, and are behind the balancer. The others have no ingress.
    pub(super) fn start(life_secs: u32, sharing: usize) -> Result<Self> {
        let mesh = Websites::new()?;
        let quic = [free_port()?, free_port()?, free_port()?];
        let secure = [free_port()?, free_port()?, free_port()?];
        let mut config = format!(
            "global\n maxconn 64\nlisten front\n mode tcp\n bind {}\n balance roundrobin\n timeout connect 1s\n retries 5\n option redispatch 1\n",
            mesh.secure
        );
        for (index, address) in secure.iter().enumerate() {
            mesh.fleet.issue(Kind::Proxy, &format!("p{index}"))?;
            fs::create_dir(mesh.dir().join(format!("p{index}.d")))?;
            if index < sharing {
                config += &format!(" server p{index} {address}\n");
            }
        }
        mesh.write("haproxy.cfg", &config)?;
        let mut haproxy = command("haproxy")?;
        haproxy
            .args(["-db", "-f", "haproxy.cfg"])
            .current_dir(mesh.dir());
        let mut fleet = Self {
            pebble: Pebble::start(&mesh, free_port()?, life_secs)?,
            _balancer: Daemon::start(haproxy, mesh.secure)?,
            mesh,
            quic,
            secure,
            admin: [free_port()?, free_port()?, free_port()?],
        };
        for index in 0..3 {
            fleet.start_proxy(index, index < sharing)?;
        }
        for node in &mut fleet.mesh.nodes {
            node.wait_for_logs("connected to a peer", 2)?;
        }
        Ok(fleet)
    }

    pub(super) fn start_proxy(&mut self, index: usize, is_sharing: bool) -> Result {
        let keys = format!("state_dir = 'p{index}'\nshare_acme_keys = {is_sharing}");
        let mut proxy = self
            .mesh
            .fleet
            .node(Kind::Proxy, &format!("p{index}"))
            .root(&format!("include = 'p{index}.d'"))
            .listen("quic", self.quic[index])
            .addresses("proxy", "peers", &[self.quic[usize::from(index == 0)]])
            .table("proxy", &keys)
            .listen("admin", self.admin[index]);
        if is_sharing {
            let tls = format!("tls = {}", self.pebble.entry());
            proxy = proxy.text(&ingress(self.secure[index], &tls));
        }
        self.mesh.nodes.push(proxy.start()?);
        Ok(())
    }

    fn set_sites(&self, index: usize, names: &[&str]) -> Result {
        let more = served_at(&[self.secure[index]]);
        let sites: String = names
            .iter()
            .map(|name| site(name, self.mesh.plain, &more))
            .collect();
        self.mesh.write(&format!("p{index}.d/sites.toml"), &sites)?;
        self.mesh.nodes[index].signal("HUP")
    }

    /// Stores the failures of the site `bad`, for the next reload.
    fn store_wait(&self, index: usize, failures: u32, until: u32) -> Result {
        let wait = json!({
            "directory": format!("https://{}/dir", self.pebble.address), "failures": 0, "early_failures": failures,
            "is_failed_challenge": true, "failed_at": 100, "until": until, "error": "no DNS",
        });
        let file = wait_file(index);
        fs::create_dir_all(self.mesh.dir().join(&file).parent().unwrap())?;
        self.mesh.write(&file, &wait.to_string())
    }

    pub(super) fn count(&self, text: &str) -> usize {
        self.mesh
            .nodes
            .iter()
            .map(|node| node.log().matches(text).count())
            .sum()
    }

    /// Waits until these proxies store and serve one trusted certificate other than `old`, and returns it.
    pub(super) async fn agreed(&self, indexes: &[usize], name: &str, old: &str) -> Result<String> {
        let host = format!("{name}.example.localhost");
        probe::eventually("one certificate at all proxies", || async {
            let mut leaves = Vec::new();
            for &index in indexes {
                let file = read_json(
                    &self.mesh,
                    &format!("p{index}/acme/sites/{host}/certificate.json"),
                )?;
                let (leaf, _) = file["chain"]
                    .as_str()
                    .unwrap()
                    .split_once("-----END")
                    .unwrap();
                ensure!(leaf != old, "p{index} has the old certificate");
                let mut openssl = command("openssl")?;
                openssl
                    .args([
                        "s_client",
                        "-CAfile",
                        "root.pem",
                        "-servername",
                        &host,
                        "-connect",
                    ])
                    .arg(self.secure[index].to_string())
                    .current_dir(self.mesh.dir());
                let output = run(&mut openssl)?.text();
                ensure!(
                    output.contains(leaf) && output.contains("Verification: OK"),
                    "{output}"
                );
                leaves.push(leaf.to_owned());
            }
            leaves.dedup();
            ensure!(leaves.len() == 1, "{leaves:?}");
            Ok(leaves.remove(0))
        })
        .await
    }
}

#[tokio::test]
async fn three_proxies_share_one_certificate_and_renew_it_without_the_ordering_one() -> Result {
    let mut fleet = BalancedProxies::start(27, 3)?;
    let all = [0, 1, 2];
    for index in all {
        fleet.set_sites(index, &["blog", "shop"])?;
    }
    let blog = fleet.agreed(&all, "blog", "").await?;
    let shop = fleet.agreed(&all, "shop", "").await?;
    assert_eq!(fleet.pebble.requests()[1], 2);

    let dead = fleet
        .mesh
        .nodes
        .iter()
        .position(|node| node.log().contains(ISSUED))
        .unwrap();
    drop(fleet.mesh.nodes.remove(dead));
    let alive = [(dead + 1) % 3, (dead + 2) % 3];
    fleet.agreed(&alive, "blog", &blog).await?;
    fleet.agreed(&alive, "shop", &shop).await?;

    // A proxy without certificates orders none.
    fs::remove_dir_all(fleet.mesh.dir().join(format!("p{dead}/acme")))?;
    fleet.start_proxy(dead, true)?;
    fleet.mesh.nodes[2].wait_for_logs(FETCHED, 2)?;
    assert_eq!(fleet.pebble.requests()[1], 4);
    fleet.agreed(&all, "shop", &shop).await?;
    assert_eq!(
        [FAILED, "PRIVATE KEY"].map(|text| fleet.count(text)),
        [0, 0]
    );
    Ok(())
}

#[tokio::test]
async fn users_agents_and_other_clusters_cannot_request_keys() -> Result {
    let (mut mesh, other) = (Websites::new()?, Pki::new("other.example.org")?);
    mesh.write("other.pem", other.authority().ca_pem())?;
    mesh.start_proxy(
        "share_acme_keys = true\n[[trust]]\ncluster = 'other.example.org'\nca = 'other.pem'\n",
    )?;
    let user = quic::connect(
        mesh.quic,
        &*mesh.fleet.pki.issue(Kind::User, "alice")?,
        ALPN_USER,
    )
    .await?;
    let agent = quic::agent(mesh.quic, &*mesh.fleet.pki.issue(Kind::Agent, "a1")?).await?;
    let own = clusters::trust(&mesh.fleet.pki, &[])?;
    let foreign = other.issue(Kind::Proxy, "x1")?;
    let tls = certs::foreign_client_config(
        &foreign,
        &own.authority,
        ALPN_AGENT,
        None,
        certs::system_time(),
    )?;
    let tunnel = quic::connect_tls(mesh.quic, tls, &own.cluster.proxy_dns_name()).await?;
    let (mut send, mut recv) = tunnel.connection.open_bi().await?;
    let hello = AgentHello {
        instance: [1; 16],
        version: "test".into(),
        services: Vec::new(),
        ext: Vec::new(),
    };
    quic::write(&mut send, &Open::Control(OpenControl::default())).await?;
    quic::write(&mut send, &AgentFrame::Hello(hello)).await?;
    quic::read::<Answer>(&mut recv).await?;

    let query = PeerOpening::Acme(AcmeQuery {
        directory: "ca".into(),
        subject: AcmeSubject::Name("shop.example.localhost".into()),
        ext: Vec::new(),
    });
    for client in [&user, &agent.raw, &tunnel] {
        let (answer, _, _) = quic::ask(&client.connection, &query).await?;
        ensure!(
            matches!(&answer, Answer::Refused(it) if it.reason == Reason::Unsupported),
            "{answer:?}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn a_wrong_name_fails_once_and_uninvolved_peers_block_no_order() -> Result {
    let fleet = BalancedProxies::start(10, 2)?;
    fleet
        .pebble
        .change_dns(&fleet.mesh, "set-servfail", "bad")?;
    // The next wait is then longer than this test.
    for index in 0..2 {
        fleet.store_wait(index, 3, 100)?;
    }
    fleet.set_sites(0, &["bad"])?;
    fleet.set_sites(1, &["bad", "good"])?;
    let first = fleet.agreed(&[1], "good", "").await?;
    // Until the renewal, both proxies have had a turn for the other name.
    fleet.agreed(&[1], "good", &first).await?;
    let counts = [FAILED, FETCHED].map(|text| fleet.count(text));
    let logs: String = fleet.mesh.nodes.iter().map(Process::log).collect();
    assert_eq!(counts, [1, 0], "{logs}");
    Ok(())
}

#[tokio::test]
async fn proxies_keep_their_counts_and_any_of_them_retries_on_request() -> Result {
    let mut fleet = BalancedProxies::start(NINETY_DAYS, 2)?;
    fleet
        .pebble
        .change_dns(&fleet.mesh, "set-servfail", "bad")?;
    fleet.store_wait(0, 3, 100)?;
    fleet.set_sites(0, &["bad"])?;
    fleet.mesh.nodes[0].wait_for_log(FAILED)?;

    // The second proxy leaves the name to the first, and does not forget its own failures.
    fleet.store_wait(1, 1, 100)?;
    fleet.set_sites(1, &["bad"])?;
    probe::eventually("the earlier wait to be superseded", || async {
        let wait = read_json(&fleet.mesh, &wait_file(1))?;
        ensure!(
            wait["is_superseded"] == true && wait["early_failures"] == 1,
            "{wait}"
        );
        Ok(())
    })
    .await?;
    let status = format!("http://{}/api/v1/status", fleet.admin[1]);
    assert!(!fleet.mesh.curl(&status, &[])?.body.contains("ACME order"));
    assert_eq!(fleet.pebble.requests()[1], 1);

    // It continues the count of the first.
    retry(&fleet.mesh, fleet.admin[1], &[], 1)?;
    assert_eq!(read_json(&fleet.mesh, &wait_file(1))?["early_failures"], 3);
    fleet
        .pebble
        .change_dns(&fleet.mesh, "clear-servfail", "bad")?;
    retry(&fleet.mesh, fleet.admin[1], &[], 0)?;
    fleet.agreed(&[0, 1], "bad", "").await?;
    assert_eq!(fleet.pebble.requests()[1], 3);
    Ok(())
}

#[test]
fn a_peer_gets_no_certificate_for_a_passthrough_site() -> Result {
    let mut fleet = BalancedProxies::start(60, 2)?;
    let more = served_at(&[fleet.secure[0]]) + "scheme = 'passthrough'";
    fleet
        .mesh
        .write("p0.d/sites.toml", &site("bank", fleet.mesh.plain, &more))?;
    fleet.mesh.nodes[0].signal("HUP")?;
    fleet.mesh.nodes[0].wait_for_log("reloaded the config")?;
    fleet.set_sites(1, &["bank"])?;
    fleet.mesh.nodes[1].wait_for_log(FAILED)?;
    assert_eq!(fleet.count(ISSUED), 0);
    Ok(())
}
