//! Sites with `redirect_to`, and the redirect to HTTPS behind a trusted proxy.

use std::fs;
use std::net::SocketAddr;

use mesh_harness::binary;
use mesh_harness::ports::free_port;
use mesh_harness::{Result, probe, web};
use serde_json::json;

use super::ingress_reloads::{self, INGRESS_FILE};
use super::support::{Reply, TLS, TOKEN, TOKEN_AUTH, Websites, ingress, site};
use crate::streams::nginx::Nginx;

const TRUSTED: &str = "trusted_proxies = ['127.0.0.2']";

/// Sends a request to the plain port, as a CDN at `peer` does for a visitor who has used HTTPS.
fn through_cdn(mesh: &Websites, peer: &str, name: &str, more: &[&str]) -> Result<Reply> {
    let args = ["--interface", peer, "-HX-Forwarded-Proto: https"];
    mesh.curl(&mesh.http(name, "/"), &[&args[..], more].concat())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_site_redirects_every_request_to_one_host() -> Result {
    let (web, mut mesh, admin) = (web::start().await?, Websites::new()?, free_port()?);
    let shop = mesh.https("shop", "");
    let redirect = |name: &str, more: &str| {
        format!("[[site]]\nname = '{name}.example.localhost'\nredirect_to = '{shop}'\n{more}\n")
    };
    let tables = [
        format!("[admin]\nlisten = '{admin}'\n"),
        ingress(mesh.secure, &format!("{TLS}\n{TOKEN_AUTH}")),
        site("shop", web.addr, "open = true"),
        redirect(
            "www",
            "response_headers = { X-Moved = 'yes', X-City = 'Köln', Cache-Control = 'max-age=60' }",
        ),
        redirect("office", "allow_from = ['192.0.2.0/24']"),
    ];
    mesh.start(&tables)?;
    let www = mesh.https("www", "/");
    for version in ["--http1.1", "--http2"] {
        let url = mesh.https("www", "/echo?a=%2F");
        let reply = mesh.curl(&url, &[version, "-L", "-dbody"])?;
        assert_eq!(
            reply.transfer["url_effective"],
            format!("{shop}/echo?a=%2F")
        );
        assert_eq!(reply.echoed()["body_bytes"], 4);
    }
    let absolute = "https://www.example.localhost";
    for (target, path) in [
        ("//other.test", "//other.test"),
        ("/\\other.test", "/\\other.test"),
        ("/@other.test", "/@other.test"),
        ("/ü?\"", "/%C3%BC?%22"),
        ("*", "/"),
        (absolute, "/"),
        (&format!("{absolute}?a"), "/?a"),
    ] {
        let args = ["--http1.1", "-XOPTIONS", "--request-target", target];
        let reply = mesh.curl(&www, &args)?.expect(308);
        assert_eq!(reply.header("location"), format!("{shop}{path}"));
        assert_eq!(reply.header("x-moved"), "yes");
        assert_eq!(reply.header("cache-control"), "max-age=60");
    }
    let connect = [
        "--http1.1",
        "-XCONNECT",
        "--request-target",
        "www.example.localhost:443",
    ];
    mesh.curl(&www, &connect)?.expect(405);
    let user = ["--http1.1", "-HHost: other.test@www.example.localhost"];
    mesh.curl(&www, &user)?.expect(400);
    let refused = mesh.curl(&mesh.https("office", "/"), &[])?.expect(403);
    assert_eq!(refused.header("location"), "");

    let explained = mesh.explain(admin, &[&mesh.https("www", "/a")], 0)?;
    assert!(
        explained.contains(&format!("redirects to {shop}/a")),
        "{explained}"
    );
    let principal = format!("as ingress:{}", mesh.secure);
    assert!(explained.contains(&principal), "{explained}");
    let run = |args: &[&str]| binary::must(mesh.dir(), args);
    let listed = run(&["sites", "--admin", &format!("http://{admin}"), &www])?;
    let is_listed = listed.contains(&format!("redirect to {shop}")) && listed.ends_with("local\n");
    assert!(is_listed, "{listed}");
    let shown = run(&["config", "show", "--config", "proxy-1.toml"])?;
    mesh.write("shown.toml", &shown)?;
    run(&["config", "check", "--config", "shown.toml"])?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn https_visitors_of_a_cdn_get_the_rules_of_the_https_ingress() -> Result {
    let (web, mut mesh) = (web::start().await?, Websites::new()?);
    let (dir, secure) = (mesh.dir().display().to_string(), mesh.secure);
    let tls = Nginx::start(
        " ssl",
        "",
        &format!("ssl_certificate {dir}/web.pem; ssl_certificate_key {dir}/web.key; return 200;"),
    )?;
    let login = Nginx::start("", "", "return 401;")?;
    let elsewhere: SocketAddr = format!("127.0.0.9:{}", secure.port()).parse()?;
    let rules = "allow_from = ['127.0.0.0/8', '192.0.2.0/24']\nupstream_ca = 'web.pem'";
    let https = "open = true\nscheme = 'https'\ntarget_tls_name = '{host}'";
    mesh.start(&[
        ingress(
            mesh.plain,
            "redirect = true\ntrusted_proxies = ['127.0.0.2', '127.0.0.3']",
        ),
        ingress(secure, &format!("{TLS}\n{TOKEN_AUTH}\n{TRUSTED}\n{rules}")),
        ingress(elsewhere, &format!("{TLS}\n{TRUSTED}")),
        format!("[[grant]]\nwho = ['ingress:{secure}', 'token:*']\nmay = ['dial']\n"),
        site("open", web.addr, "open = true"),
        site("inherits", web.addr, &format!("ingresses = ['{secure}']")),
        site("tls", tls.addr, https),
        site(
            "office",
            web.addr,
            "open = true\nallow_from = ['192.0.2.1']",
        ),
        site("private", web.addr, &format!("ingresses = ['{elsewhere}']")),
        site(
            "login",
            web.addr,
            &format!("auth.forward_auth = 'http://{}/'", login.addr),
        ),
        site("vault", web.addr, "open = true\nscheme = 'passthrough'"),
        site("partners", web.addr, "auth.client_ca = 'ca.pem'"),
        site("users", web.addr, "auth.users = true"),
    ])?;
    let token = format!("-HX-Mesh-Token: {TOKEN}");
    let cases: [(&str, &[&str], u64); 13] = [
        ("inherits", &[], 401),
        ("login", &[], 401),
        ("open", &["-HX-Forwarded-For: 198.51.100.1"], 403),
        ("office", &["-HX-Forwarded-For: 192.0.2.2"], 403),
        // Only the plain ingress trusts the last hop.
        ("office", &["-HX-Forwarded-For: 192.0.2.1, 127.0.0.3"], 403),
        ("private", &[], 404),
        ("vault", &[], 421),
        ("partners", &[], 421),
        ("users", &[], 421),
        ("open", &[], 200),
        ("tls", &[], 200),
        ("inherits", &[&token], 200),
        ("office", &["-HX-Forwarded-For: 192.0.2.1"], 200),
    ];
    for (name, more, status) in cases {
        through_cdn(&mesh, "127.0.0.2", name, more)?.expect(status);
        assert!(status == 200 || web.accepted() == 0, "{name}");
    }
    let request = through_cdn(&mesh, "127.0.0.2", "open", &[])?.echoed();
    assert_eq!(request["headers"]["x-forwarded-proto"], json!(["https"]));

    let plain = ["--interface", "127.0.0.2", "-HX-Forwarded-Proto: http"];
    mesh.curl(&mesh.http("open", "/"), &plain)?.expect(308);
    for peer in ["127.0.0.3", "127.0.0.4"] {
        through_cdn(&mesh, peer, "open", &[])?.expect(308);
    }
    mesh.nodes[0].wait_for_log("write the same list in both")?;
    mesh.nodes[0].wait_for_log("the visitor has already used https")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cdn_follows_reloads_of_the_https_ingress() -> Result {
    let (web, mut mesh) = (web::start().await?, Websites::new()?);
    mesh.start(&[
        ingress(mesh.plain, &format!("redirect = true\n{TRUSTED}")),
        site("shop", web.addr, ""),
    ])?;
    let file = mesh.dir().join(INGRESS_FILE);
    for (keys, status) in [
        (Some(TRUSTED.to_owned()), 200),
        (Some(format!("{TRUSTED}\n{TOKEN_AUTH}")), 401),
        (Some(String::new()), 308),
        (Some(TRUSTED.to_owned()), 200),
        (None, 308),
    ] {
        match keys {
            Some(keys) => fs::write(
                &file,
                ingress_reloads::ingress("sites", mesh.secure, &format!("{TLS}\n{keys}")),
            )?,
            None => fs::remove_file(&file)?,
        }
        mesh.nodes[0].signal("HUP")?;
        let has_status =
            || through_cdn(&mesh, "127.0.0.2", "shop", &[]).is_ok_and(|it| it.status == status);
        probe::until(&format!("the status {status}"), has_status).await?;
    }
    Ok(())
}
