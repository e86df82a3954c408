//! The last entry of a list that gives access is removed.

use std::fs;
use std::net::SocketAddr;

use anyhow::ensure;
use bytes::Bytes;
use certs::Kind;
use http::Request;
use http_body_util::Full;
use mesh_harness::binary;
use mesh_harness::http::Client;
use mesh_harness::pki::Pki;
use mesh_harness::ports::free_port;
use mesh_harness::{Result, probe};

use super::support::{RELOADED, Reloading, proxy};

const TOKEN: &str = "a-token-of-sufficient-length";

async fn until_status(listener: SocketAddr, path: &str, wanted: u16) -> Result {
    probe::eventually(&format!("{path} answers {wanted}"), || async {
        let host = if path == "/" {
            "web.localhost"
        } else {
            "localhost"
        };
        let request = Request::get(path)
            .header("host", host)
            .header("x-mesh-token", TOKEN);
        let mut client = Client::connect(listener).await?;
        let answer = client.ask(request.body(Full::<Bytes>::default())?).await?;
        ensure!(answer.status == wanted, "it is {}", answer.status);
        Ok(())
    })
    .await
}

#[tokio::test]
async fn the_last_token_stops_working_everywhere() -> Result {
    let pki = Pki::new("test.example.com")?;
    let (http, sites, admin) = (free_port()?, free_port()?, free_port()?);
    let auth = "auth = { tokens_file = \"tokens\" }";
    let sections = format!(
        "{}{auth}\n[[ingress]]\nkind = \"sites\"\nlisten = \"{sites}\"\n\
         [[site]]\nname = \"web.localhost\"\nagent = \"a1\"\ntarget = \"127.0.0.1:80\"\n{auth}\n\
         [admin]\nlisten = \"{admin}\"\n{auth}\n",
        proxy(free_port()?, http)
    );
    let line = format!("ci:{TOKEN}\n");
    let node = Reloading::start(&pki, Kind::Proxy, "p1", &sections, &[("tokens", "")])?;
    for tokens in [&line, "# none\n", &line, ""] {
        node.replace_file("tokens", tokens)?;
        // No agent is connected.
        for (listener, path, accepted) in [
            (http, "/client/a1/http/127.0.0.1:80/", 502),
            (sites, "/", 502),
            (admin, "/healthz", 200),
        ] {
            until_status(listener, path, if tokens == line { accepted } else { 401 }).await?;
        }
        node.wait_for_metric(RELOADED, 1.0).await?;
    }
    node.stop()
}

#[tokio::test]
async fn a_grant_without_agents_or_targets_permits_nothing() -> Result {
    let pki = Pki::new("test.example.com")?;
    let (quic, http) = (free_port()?, free_port()?);
    let sections = |restriction: &str| {
        format!(
            "{}[[grant]]\nwho = [\"ingress:*\"]\nmay = [\"dial\"]\n{restriction}\n\
             [[grant]]\nwho = []\nmay = [\"admin\"]\n",
            proxy(quic, http)
        )
    };
    let path = "/client/a1/http/127.0.0.1:80/";
    let node = Reloading::start(&pki, Kind::Proxy, "p1", &sections(""), &[])?;
    for restriction in ["agents = []", "targets = []"] {
        node.configure(&sections(""))?;
        until_status(http, path, 502).await?;
        node.configure(&sections(restriction))?;
        until_status(http, path, 403).await?;
        // Without the key, the printed config would permit everything.
        let shown = binary::must(&node.path(""), &["config", "show", "--config", "node.toml"])?;
        ensure!(shown.contains(restriction), "{shown}");
    }
    node.stop()
}

#[tokio::test]
async fn a_return_to_the_default_is_reported_unless_dials_need_grants() -> Result {
    let pki = Pki::new("test.example.com")?;
    let (quic, http, admin) = (free_port()?, free_port()?, free_port()?);
    let sites = free_port()?;
    let plain = format!(
        "{}[admin]\nlisten = '{admin}'\n[[ingress]]\nkind = 'sites'\nlisten = '{sites}'\n\
         [[site]]\nname = 'web.localhost'\nagent = 'a1'\ntarget = '127.0.0.1:80'\n",
        proxy(quic, http).replace("[proxy]", "[proxy]\ndial_needs_grant = false")
    );
    let strict = plain.replace("needs_grant = false", "needs_grant = true");
    let granted = format!("{plain}[[grant]]\nwho = ['ingress:*']\nmay = ['dial']\nagents = []\n");
    let mut node = Reloading::start(&pki, Kind::Proxy, "p1", &granted, &[])?;
    for (sections, status, problems) in [
        (&granted, 403, 0),
        (&plain, 502, 1),
        (&strict, 403, 0),
        (&plain, 502, 1),
        (&granted, 403, 0),
    ] {
        node.configure(sections)?;
        until_status(sites, "/", status).await?;
        until_status(http, "/client/a1/http/127.0.0.1:80/", 403).await?;
        probe::eventually("the problems", || async {
            let text = mesh_harness::http::get(admin, "/api/v1/status")
                .await?
                .text();
            ensure!(text.matches("default_access").count() == problems, "{text}");
            Ok(())
        })
        .await?;
    }
    node.process.wait_for_logs("audit: the last grant", 2)?;
    node.stop()
}

#[test]
fn empty_authorities_and_workload_users_cause_only_a_warning() -> Result {
    let (pki, dir) = (Pki::new("test.example.com")?, tempfile::tempdir()?);
    fs::write(dir.path().join("clients.pem"), "# none\n")?;
    for (kind, sections, warning) in [
        (
            Kind::Proxy,
            "[[ingress]]\nkind = \"http\"\nlisten = \"127.0.0.1:8123\"\n\
             tls = { cert = \"proxy.pem\", key = \"proxy.key\" }\nauth = { client_ca = \"clients.pem\" }",
            "has no authority",
        ),
        (
            Kind::Agent,
            "[agent]\nproxies = [\"127.0.0.1:7443\"]\n[[workload]]\nname = \"web\"\nwho = []",
            "workload[0].who: is empty",
        ),
    ] {
        pki.write(dir.path(), kind, kind.as_str())?;
        let file = dir.path().join("node.toml");
        let tls = format!("[tls]\nca = \"ca.pem\"\ncert = \"{kind}.pem\"\nkey = \"{kind}.key\"");
        fs::write(&file, format!("role = \"{kind}\"\n{tls}\n{sections}\n"))?;
        let loaded = node::config::load(&node::config::Sources {
            file: Some(file),
            ..Default::default()
        })?;
        let warnings = loaded.warnings.join("\n");
        ensure!(warnings.contains(warning), "{warnings}");
    }
    Ok(())
}
