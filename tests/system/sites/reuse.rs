//! Which sites share the idle connections to a target.

use anyhow::ensure;
use mesh_harness::ports::free_port;
use mesh_harness::{Result, probe};
use serde_json::Value;

use super::monitoring::verb;
use super::support::{TOKEN, TOKEN_AUTH, Websites, ingress, site};
use crate::streams::nginx::Nginx;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sites_share_a_connection_if_principal_and_settings_are_equal() -> Result {
    let (mut mesh, admin) = (Websites::new()?, free_port()?);
    let dir = mesh.dir().display();
    let server = format!(
        "ssl_certificate {dir}/web.pem; ssl_certificate_key {dir}/web.key; return 200 $connection;"
    );
    let nginx = Nginx::start(" ssl http2", "", &server)?;
    // No key has this pin. That site and the one without TLS thus get errors, unless they use another's connection.
    let pins = format!("target_pins = ['sha256//{}=']", "A".repeat(43));
    let https = |name, sni, more| {
        let keys = format!("scheme = 'https'\ntarget_tls_name = '{sni}.example.localhost'\n{more}");
        site(name, nginx.addr, &keys)
    };
    mesh.start(&[
        format!("[admin]\nlisten = '{admin}'\n"),
        ingress(mesh.plain, "upstream_ca = 'web.pem'"),
        https("first", "a", ""),
        https("equal", "a", ""),
        https("name", "b", ""),
        https("pins", "a", &pins),
        site("scheme", nginx.addr, ""),
        https("principal", "a", TOKEN_AUTH),
        https("agent", "a", "").replace("'a1'", "'a2'"),
        https("http2", "a", "target_http2 = true"),
        https("also-http2", "a", "target_http2 = true"),
    ])?;
    mesh.start_agent("a2", "")?;
    let token = format!("-HX-Mesh-Token: {TOKEN}");
    let connection_of = |name| {
        anyhow::Ok(
            mesh.curl(&mesh.http(name, "/"), &[&token])?
                .expect(200)
                .body,
        )
    };

    // A connection can expire between two requests.
    probe::eventually("a connection passes to another site", || async {
        ensure!(connection_of("first")? == connection_of("equal")?);
        let streams = verb(admin, &["streams", "--json"])?.1;
        ensure!(streams.contains("equal.example") && !streams.contains("first.example"));
        let table: Value =
            serde_json::from_str(&verb(admin, &["streams", "--by", "site", "--json"])?.1)?;
        for row in table["rows"].as_array().unwrap() {
            let is_user = row["name"] == "equal.example.localhost/";
            ensure!(row["open"] == u64::from(is_user), "{table}");
        }
        Ok(())
    })
    .await?;

    // The requests before and after each one show that the connection was available.
    for (own, other) in [
        ("first", "name"),
        ("first", "pins"),
        ("first", "scheme"),
        ("first", "principal"),
        ("first", "agent"),
        ("first", "http2"),
        ("http2", "also-http2"),
    ] {
        probe::eventually(other, || async {
            let before = connection_of(own)?;
            let between = mesh.curl(&mesh.http(other, "/"), &[&token])?.body;
            assert_ne!(before, between, "{other}");
            ensure!(connection_of(own)? == before);
            Ok(())
        })
        .await?;
    }
    Ok(())
}
