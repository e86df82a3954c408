//! Reloads, as the streams see them that enter at a follower, and reach their agent through the source.

use std::fs;
use std::sync::Arc;

use certs::Kind;
use mesh_harness::Result;
use mesh_harness::hostile::{self, careless_tls};
use mesh_harness::sim::run;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio_rustls::TlsConnector;

use super::hosts::{Hosts, tokens};
use crate::mesh::support::connected_agent_at;

const FILE: &str = "shared/port.toml";

async fn echo_byte(socket: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> Result {
    socket.write_u8(7).await?;
    socket.flush().await?;
    assert_eq!(socket.read_u8().await?, 7);
    Ok(())
}

fn grant(who: &str, target: &str) -> String {
    format!("[[grant]]\nwho = ['{who}']\nmay = ['dial']\ntargets = ['{target}']\n")
}

#[test]
fn the_stream_of_a_user_outlasts_a_moved_port() -> Result {
    run(
        "the_stream_of_a_user_outlasts_a_moved_port",
        async |world| {
            let hosts = Hosts::start(world, 2).await?;
            let (agent, echo) = connected_agent_at(hosts.world, hosts.proxies[0]).await?;
            let port = |target: &str, granted: &str| {
                format!(
                    "[[ingress]]\nkind = 'tcp'\nlisten = '0.0.0.0:81'\nauth.users = true\nagent = 'a-2'\ntarget = '{target}'\n{}",
                    grant("user:bob", granted)
                )
            };
            hosts
                .change(0, FILE, &port(&echo.rule(), &echo.rule()))
                .await?;
            let follower = hosts.world.net().ip(hosts.proxies[1]);
            let socket = hosts.world.connect(agent, (follower, 81).into()).await?;
            let bob = hosts.world.pki().issue(Kind::User, "bob")?;
            let (tls, _) = careless_tls(Some(hostile::identity(&bob)?), &[])?;
            let connector = TlsConnector::from(Arc::new(tls));
            let mut socket = connector.connect("localhost".try_into()?, socket).await?;
            echo_byte(&mut socket).await?;

            hosts.change(0, FILE, &port("db:1", "db:1")).await?;
            echo_byte(&mut socket).await?;
            hosts.change(0, FILE, &port("db:1", "db:2")).await?;
            assert_eq!(echo.stats.open(), 0);
            Ok(())
        },
    )
}

#[test]
fn an_anonymous_stream_outlasts_a_new_name_of_its_ingress() -> Result {
    run(
        "an_anonymous_stream_outlasts_a_new_name_of_its_ingress",
        async |world| {
            let hosts = Hosts::start(world, 2).await?;
            let (agent, echo) = connected_agent_at(hosts.world, hosts.proxies[0]).await?;
            let port = |listen: &str, target: &str| {
                format!(
                    "[[ingress]]\nkind = 'tcp'\nlisten = '{listen}'\nopen = true\nagent = 'a-2'\ntarget = '{target}'\n{}",
                    grant(&format!("ingress:{listen}"), target)
                )
            };
            hosts
                .change(0, FILE, &port("0.0.0.0:81", &echo.rule()))
                .await?;
            let follower = hosts.world.net().ip(hosts.proxies[1]);
            let mut socket = hosts.world.connect(agent, (follower, 81).into()).await?;
            echo_byte(&mut socket).await?;

            hosts
                .change(0, FILE, &port("0.0.0.0:81-82", "db:1-2"))
                .await?;
            echo_byte(&mut socket).await?;
            hosts.change(0, FILE, &port("0.0.0.0:82", "db:2")).await?;
            assert_eq!(echo.stats.open(), 0);
            Ok(())
        },
    )
}

#[test]
fn the_second_proxy_ends_the_stream_of_a_token_that_has_chosen_its_target() -> Result {
    run(
        "the_second_proxy_ends_the_stream_of_a_token_that_has_chosen_its_target",
        async |world| {
            let mut hosts = Hosts::start(world, 2).await?;
            let (agent, echo) = connected_agent_at(hosts.world, hosts.proxies[0]).await?;
            // The second proxy has a config of its own, so that only the source loses the grant.
            hosts.write(1, "tokens", &tokens(&["ann"]))?;
            let gateway = "[[ingress]]\nkind = 'connect'\nlisten = '0.0.0.0:81'\nagent = 'a-2'\nauth.tokens_file = 'tokens'\n";
            let granted = grant("token:ann", &echo.rule());
            hosts.reconfigure(1, &format!("{gateway}{granted}")).await?;
            fs::remove_file(hosts.path(0, "shared/web.toml"))?;
            hosts.change(0, FILE, &granted).await?;

            let entry = hosts.world.net().ip(hosts.proxies[1]);
            let mut socket = hosts.world.connect(agent, (entry, 81).into()).await?;
            let password = data_encoding::BASE64.encode(b"-:ann-0123456789abcdef");
            let target = echo.rule();
            let request = format!(
                "CONNECT {target} HTTP/1.1\r\nHost: {target}\r\nProxy-Authorization: Basic {password}\r\n\r\n"
            );
            socket.write_all(request.as_bytes()).await?;
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(socket.read_u8().await?);
            }
            echo_byte(&mut socket).await?;

            hosts.change(0, FILE, &grant("token:ann", "db:1")).await?;
            assert_eq!(echo.stats.open(), 0);
            Ok(())
        },
    )
}
