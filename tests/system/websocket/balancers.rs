//! nginx and HAProxy as HTTP load balancers in front of three proxies.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use mesh_harness::binary::Process;
use mesh_harness::curl::curl;
use mesh_harness::netns::Namespace;
use mesh_harness::programs::{Daemon, Sha256, run, run_piped};
use mesh_harness::sshd::Sshd;
use mesh_harness::{Result, depth, probe, web};

use super::support::{
    Hosts, Ports, SshSession, WebCluster, connect, file_server, metric, metrics, reaches, start,
    wait_for_metric,
};
use crate::streams::nginx::Nginx;

const NGINX: &str = include_str!("../../../deploy/nginx-balancer/websocket.conf");

/// Without TLS towards agents, with TLS towards proxies, and the path keeps its prefix.
const HAPROXY: &str = "\
global
    maxconn 100
    nbthread 1
listen mesh
    mode http
    bind 10.0.0.10:80
    balance roundrobin
    timeout connect 10s
    timeout client 60s
    timeout server 60s
    default-server ssl verify none
    server proxy-1 10.0.0.11:7443
    server proxy-2 10.0.0.12:7443
    server proxy-3 10.0.0.13:7443
";

const ADMIN: &str = "[admin]\nlisten = \"127.0.0.1:7480\"\n";

fn nginx(host: &Namespace, dir: &Path) -> Result<Command> {
    let mut nginx = host.command("nginx")?;
    // The timeout makes a reload close the TCP connections.
    let globals =
        "daemon off; pid nginx.pid; error_log stderr notice; worker_shutdown_timeout 100ms;";
    nginx
        .arg("-p")
        .arg(dir)
        .args(["-c", "nginx.conf", "-e", "stderr", "-g", globals]);
    Ok(nginx)
}

fn haproxy(host: &Namespace, dir: &Path) -> Result<Process> {
    let mut haproxy = host.command("haproxy")?;
    haproxy.args(["-db", "-f", "haproxy.cfg"]).current_dir(dir);
    Process::spawn(haproxy)
}

/// Starts the proxies at the addresses of the balancers' configs. The first one has the ingresses.
fn proxies(host: &Namespace, cluster: &WebCluster, sshd: &Sshd) -> Result<Vec<Process>> {
    let mut proxies = Vec::new();
    for number in 1..=3 {
        let ip = format!("10.0.0.1{number}");
        host.ip(&["addr", "add", &ip, "dev", "lo"])?;
        let mut config =
            format!("[quic]\nlisten = \"{ip}:7443\"\n[proxy]\npeers = [\"10.0.0.11:7443\"]\n");
        if number == 1 {
            config += &format!(
                "[[ingress]]\nkind = \"http\"\nlisten = \"127.0.0.1:8123\"\n\
                 [[ingress]]\nkind = \"tcp\"\nlisten = \"127.0.0.1:2222\"\nagent = \"a1\"\ntarget = \"{}\"\n",
                sshd.addr()
            );
        }
        let proxy = cluster.proxy(&format!("proxy-{number}"), &config)?;
        proxies.push(start(host.moved(&proxy), "proxy started")?);
    }
    Ok(proxies)
}

/// Three proxies, and a private host whose only route leads to the balancer's address.
struct BalancedMesh {
    proxies: Vec<Process>,
    sshd: Sshd,
    _web: Daemon,
    cluster: WebCluster,
    hosts: Hosts,
}

impl BalancedMesh {
    fn start() -> Result<Self> {
        let (hosts, cluster) = (Hosts::new()?, WebCluster::new()?);
        hosts
            .public
            .ip(&["addr", "add", "10.0.0.10", "dev", "lo"])?;
        hosts
            .private
            .ip(&["route", "add", "10.0.0.10", "via", "203.0.113.10"])?;
        fs::write(cluster.dir().join("nginx.conf"), NGINX)?;
        fs::write(cluster.dir().join("haproxy.cfg"), HAPROXY)?;
        let sshd = Sshd::start_in(&hosts.private)?;
        Ok(Self {
            proxies: proxies(&hosts.public, &cluster, &sshd)?,
            _web: file_server(&hosts.private, cluster.dir())?,
            sshd,
            cluster,
            hosts,
        })
    }

    /// Calls `restart`, which closes the balancer's connections, during an ssh session and a download.
    async fn streams_survive(
        &self,
        url: &str,
        mut restart: impl FnMut() -> Result + Send,
    ) -> Result {
        let Hosts { public, private } = &self.hosts;
        // More than all buffers between the server and this test.
        let bytes = depth(48 << 20, 1 << 30);
        let mut file = File::create(self.cluster.dir().join("large"))?;
        web::pieces(bytes).try_for_each(|piece| file.write_all(&piece))?;

        // This request goes to the first proxy, and the agent to the second. After the restart, the balancer starts
        // again with the first one, which does not know the agent's token.
        probe::eventually("the balancer reaches a proxy", || async {
            let curl = curl(["--insecure", &format!("{url}/mesh-transport")])?;
            let body = run(&mut private.moved(&curl))?.must()?.text();
            ensure!(body.contains("mesh-transport.1"), "{body}");
            Ok(())
        })
        .await?;
        let agent = self
            .cluster
            .agent("a1", url, &format!("connection_count = 1\n{ADMIN}"))?;
        let agent = connect(private.moved(&agent), "websocket")?;
        reaches(public, "a1").await?;
        let session = SshSession::open(public, &self.sshd)?;

        let curl = curl([
            "--fail",
            "http://127.0.0.1:8123/client/a1/http/127.0.0.1:8000/large",
        ])?;
        let (mut restarted, mut sha256) = (None, Sha256::default());
        let receive = |piece: &[u8]| {
            restarted.get_or_insert_with(&mut restart);
            sha256.update(piece);
        };
        run_piped(&mut public.moved(&curl), |_| Ok(()), receive)?
            .must()
            .with_context(|| agent.log())?;
        restarted.context("nothing was downloaded")??;
        assert_eq!(sha256.finish(), web::digest(bytes));
        session.close()?;
        assert!(metric(private, "mesh_websocket_reconnects_total")? >= 1.0);
        kept_its_connection(private, &agent).with_context(|| agent.log())
    }
}

/// Checks that the agent has lost no connection. If the TCP connection was missing for a second, the agent has opened
/// a stand-in, and may have left one of the two.
fn kept_its_connection(host: &Namespace, agent: &Process) -> Result {
    let metrics = metrics(host)?;
    let left = metrics.get("mesh_agent_disconnects_total{reason=\"left\"}")?;
    let lost = metrics.sum("mesh_agent_disconnects_total") - left;
    ensure!(lost == 0.0, "{lost} connections were lost");
    let stand_ins = metrics.get("mesh_agent_connects_total{result=\"ok\"}")? - 1.0;
    let silences = agent.log().matches("the proxy does not answer").count();
    ensure!(
        stand_ins <= f64::from(u32::try_from(silences)?),
        "{stand_ins} more connections after {silences} silences"
    );
    Ok(())
}

#[tokio::test]
async fn agents_connect_through_nginx_and_haproxy() -> Result {
    through_nginx().await.context("nginx")?;
    through_haproxy().await.context("HAProxy")
}

async fn through_nginx() -> Result {
    let mesh = BalancedMesh::start()?;
    let command = || nginx(&mesh.hosts.public, mesh.cluster.dir());
    let mut nginx = Daemon::start_when(command()?, "start worker process")?;
    let reload = || {
        let workers = nginx.log().matches("start worker process ").count();
        run(command()?.args(["-s", "reload"]))?.must()?;
        nginx.wait_for_logs("exited with code 0", workers)
    };
    mesh.streams_survive("https://10.0.0.10/mesh", reload).await
}

async fn through_haproxy() -> Result {
    let mesh = BalancedMesh::start()?;
    let start = || haproxy(&mesh.hosts.public, mesh.cluster.dir());
    let mut haproxy = start()?;
    let restart = || {
        haproxy.signal("KILL")?;
        haproxy.wait()?;
        haproxy = start()?;
        Ok(())
    };
    mesh.streams_survive("http://10.0.0.10/a/b", restart).await
}

#[tokio::test]
async fn one_url_leads_to_all_proxies() -> Result {
    let mesh = BalancedMesh::start()?;
    let Hosts { public, private } = &mesh.hosts;
    let _nginx = Daemon::start_when(nginx(public, mesh.cluster.dir())?, "start worker process")?;
    let agent = mesh.cluster.agent("a1", "https://10.0.0.10/mesh", ADMIN)?;
    let agent = connect(private.moved(&agent), "websocket")?;
    wait_for_metric(private, "mesh_agent_connected_proxies", 3.0)
        .await
        .with_context(|| agent.log())?;
    for proxy in &mesh.proxies {
        let logged = || {
            proxy
                .log()
                .replace('"', "")
                .contains("claimed_remote=203.0.113.20")
        };
        probe::until("the proxy logs the agent's address", logged)
            .await
            .with_context(|| proxy.log())?;
    }
    // A URL is no evidence about UDP.
    ensure!(
        !agent.log().contains("no answer over UDP, connected"),
        "{}",
        agent.log()
    );
    Ok(())
}

#[test]
fn an_agent_names_the_mistake_of_its_load_balancer() -> Result {
    let (cluster, ports) = (WebCluster::new()?, Ports::new()?);
    let _proxy = start(
        cluster.proxy("proxy-1", &ports.config(""))?,
        "proxy started",
    )?;
    let locations = format!(
        "location /moved/ {{ return 301 https://$host$request_uri; }}\n\
         location /plain/ {{ proxy_pass http://{}; }}",
        ports.quic
    );
    let nginx = Nginx::start("", "", &locations)?;
    for (prefix, expected) in [
        (
            "moved",
            "follow no redirects: dial https://127.0.0.1/moved instead",
        ),
        ("plain", "arrived without its upgrade (426)"),
    ] {
        let url = format!("http://{}/{prefix}", nginx.addr);
        start(cluster.agent(prefix, &url, "")?, expected)?;
    }
    Ok(())
}
