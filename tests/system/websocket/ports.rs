//! `quic.websocket_listen`: its own port, a port shared with an ingress, and collisions with other listeners.

use std::fs;
use std::net::{SocketAddr, TcpListener, TcpStream};

use anyhow::ensure;
use mesh_harness::binary::{self, Process};
use mesh_harness::curl::{curl, curled};
use mesh_harness::ports::free_port;
use mesh_harness::programs::run;
use mesh_harness::{Result, probe, web};

use super::support::{
    OVER_WEBSOCKET, Ports, UPGRADE, WEBSOCKET_ONLY, WebCluster, connect, start, upgrade,
};

const TLS: &str = "tls = { cert = \"web.pem\", key = \"web.key\" }";
const NO_LISTENER: &str = "no WebSocket listener";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_and_agents_share_one_port() -> Result {
    const TOKEN: &str = "0123456789abcdef0123456789abcdef";
    let (cluster, ports, target) = (WebCluster::new()?, Ports::new()?, web::start().await?);
    let shared = ports.quic.to_string();
    fs::write(cluster.dir().join("tokens"), format!("alice:{TOKEN}\n"))?;
    let config = ports.config(&format!(
        "[[ingress]]\nkind = \"http\"\nlisten = \"{shared}\"\n{TLS}\nhosts = [\"mesh.test\"]\n\
         auth = {{ tokens_file = \"tokens\" }}\nconnections_max = 2"
    ));
    let proxy = start(cluster.proxy("proxy-1", &config)?, "proxy started")?;

    // Agents send neither the token nor the host name, and are more than `connections_max`.
    let mut agents = Vec::new();
    for name in ["a1", "a2", "a3"] {
        agents.push(connect(
            cluster.agent(name, &shared, WEBSOCKET_ONLY)?,
            "websocket",
        )?);
    }
    ports.wait_for_metric(OVER_WEBSOCKET, 3.0).await?;
    ports
        .wait_for_metric(
            &format!("mesh_ingress_connections{{listen=\"{shared}\"}}"),
            0.0,
        )
        .await?;
    let log = proxy.log();
    ensure!(
        !log.contains("/mesh-transport") && !log.contains(NO_LISTENER),
        "{log}"
    );

    // Returns the body, followed by the status.
    let request = |path: &str, headers: &[(&str, &str)]| -> Result<String> {
        let mut curl = curl(["--http1.1", "--cacert", "web.pem", "-w", "%{http_code}"])?;
        for (name, value) in [("host", "mesh.test")].iter().chain(headers) {
            curl.args(["-H", &format!("{name}: {value}")]);
        }
        curl.arg(format!("https://{shared}{path}"))
            .current_dir(cluster.dir());
        Ok(run(&mut curl)?.must()?.text())
    };
    let of_user = format!("/client/a1/http/{}/mesh-transport", target.addr);
    let with = |header| [&UPGRADE[..], &[header]].concat();
    for (path, headers, text, status) in [
        (
            &*of_user,
            vec![("x-mesh-token", TOKEN)],
            "\"/mesh-transport\"",
            "200",
        ),
        (
            &*of_user,
            with(("x-mesh-token", TOKEN)),
            "mesh-transport.1",
            "200",
        ),
        (&*of_user, UPGRADE.to_vec(), "", "401"),
        ("/prefix/mesh-transport", UPGRADE.to_vec(), "", "401"),
        ("/mesh-transport", vec![], "", "401"),
        (
            "/mesh-transport",
            with(("origin", "https://mesh.test")),
            "browsers cannot connect here",
            "403",
        ),
    ] {
        let response = request(path, &headers)?;
        ensure!(
            response.contains(text) && response.ends_with(status),
            "{path} {headers:?}: {response}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ingress_without_tls_accepts_nodes_over_plain_http() -> Result {
    let (cluster, ports, target) = (WebCluster::new()?, Ports::new()?, web::start().await?);
    let config = ports.config(&format!(
        "websocket_listen = \"{}\"\nshards = 2",
        ports.http
    ));
    let _proxy = start(cluster.proxy("proxy-1", &config)?, "proxy started")?;
    for name in ["a1", "a2"] {
        let _agent = connect(
            cluster.agent(name, &format!("http://{}", ports.http), "")?,
            "websocket",
        )?;
        ports.download(name, target.addr, 1 << 20)?;
    }
    Ok(())
}

#[tokio::test]
async fn only_the_configured_port_accepts_nodes() -> Result {
    let other = free_port()?;
    for value in ["off".to_owned(), other.to_string()] {
        let (cluster, ports) = (WebCluster::new()?, Ports::new()?);
        let config = ports.config(&format!("websocket_listen = \"{value}\""));
        let proxy = start(cluster.proxy("proxy-1", &config)?, "proxy started")?;
        ensure!(!proxy.log().contains(NO_LISTENER), "{}", proxy.log());
        assert!(TcpStream::connect(ports.quic).is_err());
        assert_eq!(
            upgrade(ports.http, "/mesh-transport", &[]).await?.status,
            404
        );
        connect(cluster.agent("a1", &ports.quic.to_string(), "")?, "udp")?;
        if value != "off" {
            connect(cluster.agent("a2", &value, WEBSOCKET_ONLY)?, "websocket")?;
        }
    }
    Ok(())
}

/// Starts a proxy whose default WebSocket address is in use. It must warn, and serve UDP.
fn starts_with_a_warning(
    cluster: &WebCluster,
    address: SocketAddr,
    sections: &str,
) -> Result<Process> {
    let config = format!("[quic]\nlisten = \"{address}\"\n{sections}");
    let mut proxy = start(cluster.proxy("default", &config)?, "proxy started")?;
    proxy.wait_for_log(NO_LISTENER)?;
    connect(cluster.agent("a1", &address.to_string(), "")?, "udp")?;
    Ok(proxy)
}

/// Returns the error of a proxy whose written WebSocket address is in use.
fn fails_to_start(cluster: &WebCluster, address: SocketAddr, sections: &str) -> Result<String> {
    let config =
        format!("[quic]\nlisten = \"{address}\"\nwebsocket_listen = \"{address}\"\n{sections}");
    let mut proxy = Process::spawn(cluster.proxy("written", &config)?)?;
    ensure!(!proxy.wait()?.success(), "{}", proxy.log());
    Ok(proxy.log())
}

#[test]
fn other_listeners_of_the_proxy_keep_their_port() -> Result {
    let client_ca =
        format!("[[ingress]]\nkind = \"http\"\n{TLS}\nauth = {{ client_ca = \"ca.pem\" }}");
    let tcp = "[[ingress]]\nkind = \"tcp\"\nagent = \"a1\"\ntarget = \"127.0.0.1:9\"";
    for (section, serves_health) in [
        (&*client_ca, false),
        (tcp, false),
        ("[metrics]", true),
        ("[admin]", true),
    ] {
        let (cluster, address) = (WebCluster::new()?, free_port()?);
        let section = format!("{section}\nlisten = \"{address}\"\n");
        let error = fails_to_start(&cluster, address, &section)?;
        ensure!(error.contains("quic.websocket_listen"), "{error}");
        let checked = binary::run(
            cluster.dir(),
            &["config", "check", "--config", "written.toml"],
        )?;
        ensure!(!checked.status.success(), "{section}");

        let _proxy = starts_with_a_warning(&cluster, address, &section)?;
        if serves_health {
            curled(&["--fail", &format!("http://{address}/healthz")])?;
        }
    }
    Ok(())
}

#[test]
fn another_program_has_the_port() -> Result {
    let (cluster, address) = (WebCluster::new()?, free_port()?);
    let _program = TcpListener::bind(address)?;
    let error = fails_to_start(&cluster, address, "")?;
    let expected =
        format!("cannot listen for WebSocket connections on tcp {address} (quic.websocket_listen)");
    ensure!(
        error.contains(&expected) && error.contains("in use"),
        "{error}"
    );
    starts_with_a_warning(&cluster, address, "")?.wait_for_log(&format!(
        "{NO_LISTENER}: tcp {address} is in use; set quic.websocket_listen to a free address or \"off\""
    ))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reload_gives_the_port_to_an_ingress_and_takes_it_back() -> Result {
    let (cluster, ports, target) = (WebCluster::new()?, Ports::new()?, web::start().await?);
    let mut proxy = start(
        cluster.proxy("proxy-1", &ports.config(""))?,
        "proxy started",
    )?;
    let (shared, file) = (ports.quic.to_string(), cluster.dir().join("proxy-1.toml"));
    let original = fs::read_to_string(&file)?;
    let reload = |proxy: &Process, sections: &str| -> Result {
        let new = file.with_extension("new");
        fs::write(&new, format!("{original}{sections}"))?;
        fs::rename(&new, &file)?;
        proxy.signal("HUP")
    };
    let agent = |name| connect(cluster.agent(name, &shared, WEBSOCKET_ONLY)?, "websocket");
    let serves_users = async |url: String| {
        probe::eventually(&url, || async { curled(&["--fail", "--insecure", &url]) }).await
    };
    let has_own_listener = async || {
        probe::eventually("the proxy's own listener", || async {
            ensure!(
                upgrade(ports.quic, "/prefix/mesh-transport", &[])
                    .await?
                    .status
                    == 101
            );
            Ok(())
        })
        .await
    };
    let first = agent("a1")?;

    let http = format!("[[ingress]]\nkind = \"http\"\nlisten = \"{shared}\"\n{TLS}\n");
    reload(&proxy, &http)?;
    serves_users(format!("https://{shared}/client/a1/http/{}/", target.addr)).await?;
    let second = agent("a2")?;
    reload(&proxy, "")?;
    has_own_listener().await?;
    ensure!(!proxy.log().contains(NO_LISTENER), "{}", proxy.log());

    let tcp = |listen: SocketAddr| {
        format!(
            "[[ingress]]\nkind = \"tcp\"\nlisten = \"{listen}\"\nagent = \"a2\"\ntarget = \"{}\"\n",
            target.addr
        )
    };
    reload(&proxy, &tcp(ports.quic))?;
    serves_users(format!("http://{shared}/")).await?;
    proxy.wait_for_log(NO_LISTENER)?;
    reload(&proxy, "")?;
    has_own_listener().await?;

    // This reload fails after its first ingress has bound the port.
    reload(&proxy, &(http + &tcp(target.addr)))?;
    proxy.wait_for_log(&format!("cannot listen for users on {}", target.addr))?;
    has_own_listener().await?;
    agent("a3")?;

    for (name, agent) in [("a1", first), ("a2", second)] {
        ports.download(name, target.addr, 1000)?;
        assert_eq!(agent.log().matches("connected to a proxy").count(), 1);
    }
    Ok(())
}
