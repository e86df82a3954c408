//! squid with a password is the only way out of the agent's network.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::netns::Namespace;
use mesh_harness::programs::Daemon;
use tempfile::TempDir;

use super::support::{
    Hosts, WEBSOCKET_ONLY, WebCluster, connect, file_server, get, reaches, start,
};

const PASSWORD: &str = "s3cret@squid";
const SQUID: &str = "http://mesh:s3cret%40squid@203.0.113.10:3128";
const WRONG_PASSWORD: &str = "http://mesh:s3cret-typo@203.0.113.10:3128";
/// Only squid can resolve this name.
const PROXY: &str = "proxy.mesh.test:7443";

/// Starts a squid that allows CONNECT only to port 7443.
fn squid(host: &Namespace) -> Result<(Daemon, TempDir)> {
    let dir = tempfile::tempdir()?;
    let path = dir.path().display();
    let hash = host.must("openssl", &["passwd", "-apr1", PASSWORD])?;
    let config = format!(
        "http_port 203.0.113.10:3128\n\
         auth_param basic program /usr/lib/squid/basic_ncsa_auth {path}/passwords\n\
         acl users proxy_auth REQUIRED\nacl mesh port 7443\n\
         http_access deny !CONNECT\nhttp_access deny !mesh\nhttp_access allow users\nhttp_access deny all\n\
         hosts_file {path}/hosts\ndns_nameservers 127.0.0.1\nvisible_hostname squid.test\n\
         pid_filename none\naccess_log none\ncache_log /dev/null\nnetdb_filename none\n\
         pinger_enable off\nmax_filedescriptors 256\nshutdown_lifetime 0 seconds\n"
    );
    // squid reads its files as an unprivileged user.
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o755))?;
    for (name, text) in [
        ("passwords", format!("mesh:{hash}")),
        ("hosts", "203.0.113.10 proxy.mesh.test\n".to_owned()),
        ("squid.conf", config),
    ] {
        let file = dir.path().join(name);
        fs::write(&file, text)?;
        fs::set_permissions(file, fs::Permissions::from_mode(0o644))?;
    }
    let mut squid = host.command("squid")?;
    // The service name separates its shared memory from that of other instances.
    let service = format!("mesh{}", std::process::id());
    squid.args([
        "-N",
        "-d1",
        "-n",
        &service,
        "-f",
        &format!("{path}/squid.conf"),
    ]);
    Ok((
        Daemon::start_when(squid, "Accepting HTTP Socket connections")?,
        dir,
    ))
}

#[tokio::test]
async fn agents_connect_through_an_http_proxy() -> Result {
    let (hosts, cluster) = (Hosts::new()?, WebCluster::new()?);
    let Hosts { public, private } = &hosts;
    hosts.firewall("oifname lo accept\ntcp dport 3128 accept\ndrop")?;
    let _squid = squid(public)?;
    let _web = file_server(private, cluster.dir())?;
    let proxy = cluster.proxy(
        "proxy-1",
        "[[ingress]]\nkind = \"http\"\nlisten = \"127.0.0.1:8123\"",
    )?;
    let _proxy = start(public.moved(&proxy), "proxy started")?;
    let agent =
        |name: &str, proxy: &str, config: &str, variables: &[(&str, &str)]| -> Result<Command> {
            let config = format!("{config}\n[log]\nlevel = \"debug\"");
            let mut command = private.moved(&cluster.agent(name, proxy, &config)?);
            command.envs(variables.iter().copied());
            Ok(command)
        };

    let mut agents = Vec::new();
    fs::write(cluster.dir().join("password"), format!("{PASSWORD}\n"))?;
    let written = "[quic]\nhttp_proxy = \"http://mesh@203.0.113.10:3128?password_file=password\"";
    for (name, config, variables) in [
        (
            "a1",
            "",
            [("HTTPS_PROXY", SQUID), ("NO_PROXY", "other.test")],
        ),
        (
            "a2",
            "",
            [("all_proxy", SQUID), ("HTTP_PROXY", WRONG_PASSWORD)],
        ),
        (
            "a3",
            written,
            [("HTTPS_PROXY", WRONG_PASSWORD), ("NO_PROXY", "mesh.test")],
        ),
    ] {
        agents.push(connect(
            agent(name, PROXY, config, &variables)?,
            "websocket",
        )?);
        reaches(public, name).await?;
    }

    let mut forward = cluster.forward(PROXY, "8080:a1/127.0.0.1:8000")?;
    let _forward = start(private.moved(forward.env("HTTPS_PROXY", SQUID)), "ready: ")?;
    assert_eq!(get(private, "http://127.0.0.1:8080/")?, "hello");

    agents.push(start(
        agent("typo", PROXY, "", &[("HTTPS_PROXY", WRONG_PASSWORD)])?,
        "the HTTP proxy 203.0.113.10:3128 rejected the user or password (407): check HTTPS_PROXY",
    )?);
    agents.push(start(
        agent(
            "anonymous",
            PROXY,
            "",
            &[("HTTPS_PROXY", "http://203.0.113.10:3128")],
        )?,
        "requires a login (407): add a user and a password to HTTPS_PROXY",
    )?);
    agents.push(start(
        agent(
            "port",
            "proxy.mesh.test:7444",
            "",
            &[("HTTPS_PROXY", SQUID)],
        )?,
        "the HTTP proxy 203.0.113.10:3128 does not allow port 7444 (403): allow it there",
    )?);

    // squid would reject this agent.
    hosts.firewall("")?;
    let variables = [
        ("HTTPS_PROXY", WRONG_PASSWORD),
        ("NO_PROXY", "203.0.113.0/24"),
    ];
    let direct = agent("direct", "203.0.113.10:7443", WEBSOCKET_ONLY, &variables)?;
    agents.push(connect(direct, "websocket")?);
    reaches(public, "direct").await?;

    let encoded = data_encoding::BASE64.encode(b"mesh:s3cr");
    for agent in agents {
        let log = agent.log();
        ensure!(!log.contains("s3cret") && !log.contains(&encoded), "{log}");
    }
    Ok(())
}
