//! The reverse HTTP of HAProxy 3: the process near the target connects to the front with HTTP/2 over TLS, and receives
//! requests on those connections. `--peer haproxy=PATH` has the path of its binary.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use super::fronts::site_name;
use super::{Place, Tunnel};
use crate::process::Process;

/// The name of the subject.
pub(crate) const HAPROXY: &str = "HAProxy, reverse HTTP";

/// The connections between both processes. Each carries up to 100 requests at a time.
const CONNECTIONS: usize = 16;

/// Starts both processes. `dir` has the certificate of the sites.
pub(super) fn start(
    binary: &Path,
    place: &Place,
    threads: usize,
    dir: &Path,
) -> anyhow::Result<Tunnel> {
    fs::copy(dir.join("web.key"), dir.join("web.pem.key"))?;
    let entry = SocketAddr::new(place.entry, place.port()?);
    let middle = SocketAddr::new(place.near, place.port()?);
    let target = place.target;
    let name = site_name(0);
    let front = format!(
        "frontend sites
            bind {entry} ssl crt web.pem alpn h2,http/1.1
            log stdout format raw daemon
            option httplog
            option forwardfor
            default_backend agents
        backend agents
            server a1 rhttp@
        frontend tunnels
            bind {middle} ssl crt web.pem alpn h2
            tcp-request session attach-srv agents/a1"
    );
    let back = format!(
        "frontend tunnels
            bind rhttp@front/p1 nbconn {CONNECTIONS}
            default_backend target
        backend front
            server p1 {middle} ssl ca-file web.pem verifyhost {name} alpn h2 proto h2
        backend target
            server web {target}"
    );
    let start = |mut command: Command, name: &str, threads: usize, sections: &str| {
        let file = format!("{name}.cfg");
        let config = format!(
            "global
                expose-experimental-directives
                nbthread {threads}
                maxconn 8000
                ssl-default-server-ciphersuites TLS_AES_128_GCM_SHA256
                ssl-default-bind-ciphersuites TLS_AES_128_GCM_SHA256
            defaults
                mode http
                http-reuse always
                timeout connect 5s
                timeout client 1h
                timeout server 1h
            {sections}\n"
        );
        fs::write(dir.join(&file), config)?;
        command.args(["-db", "-f", &file]);
        Process::start(command, dir, name)
    };
    Ok(Tunnel {
        entry,
        processes: [
            start(place.near_command(binary), "front", threads, &front)?,
            start(place.far_command(binary), "back", 1, &back)?,
        ],
        _link: None,
    })
}
