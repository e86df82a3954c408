//! nginx, as the target of HTTPS requests and as a reverse proxy.
//!
//! Each worker is a process of its own without a master, so that none outlives its [`Process`].

use std::fmt::Write as _;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::fronts::site_name;
use crate::process::{Process, find};

const PATIENCE: Duration = Duration::from_secs(20);

/// Connections stay open for the whole comparison.
const KEEPALIVE: &str = "keepalive_requests 1000000000; keepalive_timeout 1h;";

/// The certificate, and the protocol and cipher that the other subjects use.
const TLS: &str = "ssl_certificate web.pem; ssl_certificate_key web.key; ssl_protocols TLSv1.3;";
const UPSTREAM_TLS: &str =
    "proxy_ssl_protocols TLSv1.3; proxy_ssl_conf_command Ciphersuites TLS_AES_128_GCM_SHA256;
    proxy_ssl_verify on; proxy_ssl_trusted_certificate web.pem;";

/// Large bodies pass in large pieces, and never through files.
const PROXY: &str =
    "proxy_http_version 1.1; proxy_set_header Connection ''; proxy_set_header Host $host;
    proxy_buffer_size 16k; proxy_buffers 8 64k; proxy_max_temp_file_size 0;";

pub(crate) fn binary() -> anyhow::Result<PathBuf> {
    find("nginx", "nginx-light")
}

/// The config of a target, which serves the files in `www`.
pub(super) fn target(listen: SocketAddr) -> String {
    format!(
        "access_log off; sendfile on; tcp_nopush on; open_file_cache max=16;
        server {{ listen {listen} backlog=4096; root www; }}"
    )
}

/// The config of the proxy near the target, which accepts TLS from the front.
pub(super) fn back(listen: SocketAddr, target: SocketAddr) -> String {
    format!(
        "access_log off; {}
        server {{ listen {listen} ssl backlog=4096; {TLS} location / {{ proxy_pass http://next; }} }}",
        upstream(target)
    )
}

/// The config of a worker of the front, with a `server` for each site.
pub(super) fn front(listen: SocketAddr, sites: usize, next: SocketAddr, has_tls: bool) -> String {
    let (scheme, tls) = if has_tls {
        ("https", UPSTREAM_TLS)
    } else {
        ("http", "")
    };
    let mut config = format!(
        "access_log access.log combined buffer=64k flush=1s; server_names_hash_max_size 8192;
        {} {tls} proxy_ssl_name {};
        proxy_set_header X-Forwarded-For $remote_addr; proxy_set_header X-Forwarded-Proto https;
        server {{ listen {listen} ssl http2 reuseport backlog=4096 default_server; {TLS} return 404; }}\n",
        upstream(next),
        site_name(0),
    );
    for name in (0..sites).map(site_name) {
        let _ = writeln!(
            config,
            "server {{ listen {listen}; server_name {name}; location / {{ proxy_pass {scheme}://next; }} }}"
        );
    }
    config
}

fn upstream(next: SocketAddr) -> String {
    format!("{PROXY} upstream next {{ server {next} max_fails=0; keepalive 8192; {KEEPALIVE} }}")
}

/// Starts one worker by `command`, with this content of the section `http`, and waits until it listens.
pub(super) async fn start(
    mut command: Command,
    dir: &Path,
    name: &str,
    http: &str,
) -> anyhow::Result<Process> {
    let temp = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path temp;"))
        .concat();
    let file = dir.join(format!("{name}.conf"));
    fs::write(
        &file,
        format!(
            "daemon off; master_process off; pid {name}.pid; error_log stderr notice;
            events {{ worker_connections 16384; }}
            http {{ {temp} {KEEPALIVE}\n{http}\n}}\n"
        ),
    )?;
    command
        .args(["-e", "stderr", "-p"])
        .arg(dir)
        .arg("-c")
        .arg(file);
    let mut process = Process::start(command, dir, name)?;
    process.logged("event method", PATIENCE).await?;
    Ok(process)
}
