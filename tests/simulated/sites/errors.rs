//! What the errors of a proxy tell anonymous clients of other hosts.

use std::net::SocketAddr;

use certs::Kind;
use mesh_harness::{Result, sim};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::hung::OPEN;

#[test]
fn errors_for_other_hosts_name_no_node() -> Result {
    for (keys, url) in [
        ("kind = 'sites'", "/"),
        ("kind = 'http'", "/client/hidden/http/web:80/"),
        ("kind = 'connect'\nagent = 'hidden'", "http://web/"),
    ] {
        sim::run("errors_for_other_hosts_name_no_node", async |world| {
            let config = format!(
                "role = 'proxy'\n[[ingress]]\n{keys}\nlisten = '0.0.0.0:80'\n{OPEN}\n\
                 [[site]]\nname = 'web'\nagent = 'hidden'\ntarget = 'hidden:80'"
            );
            let config = sim::settings(world, Kind::Proxy, &config)?;
            let proxy = world
                .start_proxies_with(1, &mut |_, plan| {
                    plan.load(&config);
                    Ok(())
                })
                .await?[0];
            let address = SocketAddr::new(world.net().ip(proxy), 80);
            let mut socket = world
                .connect(world.net().add_host("visitor"), address)
                .await?;
            let request = format!("GET {url} HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n");
            socket.write_all(request.as_bytes()).await?;
            let mut response = String::new();
            socket.read_to_string(&mut response).await?;
            assert!(
                response.contains("no_agent: ") && response.contains("trace id"),
                "{response}"
            );
            assert!(
                !response.contains("hidden") && !response.contains(world.name(proxy)),
                "{response}"
            );
            Ok(())
        })?;
    }
    Ok(())
}
