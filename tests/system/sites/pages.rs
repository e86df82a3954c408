//! The pages that browsers get for errors of the proxy.

use std::fs;

use mesh_harness::Result;
use mesh_harness::ports::free_port;
use serde_json::json;

use super::browsers::start_browser;
use super::ingress_reloads::reload;
use super::support::{TOKEN_AUTH, Websites, ingress, site};
use crate::streams::nginx::Nginx;

const HTML: &str = "-HAccept: text/html,*/*;q=0.8";
const REMOTE: &str = "-HX-Forwarded-For: 192.0.2.1";

#[test]
fn a_page_replaces_only_the_text_of_the_proxy() -> Result {
    let dead = free_port()?;
    let target = Nginx::start("", "", "location / { return 503 maintenance; }")?;
    let mut mesh = Websites::serving(&[
        site("down", dead, ""),
        site("staff", dead, TOKEN_AUTH),
        site("closed", dead, "allow_from = []"),
        site("shop", target.addr, ""),
    ])?;
    for (name, status) in [
        ("down", 502),
        ("staff", 401),
        ("closed", 403),
        ("typo", 404),
    ] {
        for url in [mesh.http(name, "/"), mesh.https(name, "/")] {
            let text = mesh.curl(&url, &[REMOTE])?.expect(status);
            assert_eq!(text.header("content-type"), "text/plain; charset=utf-8");
            let page = mesh.curl(&url, &[REMOTE, HTML])?.expect(status);
            assert_eq!(page.header("content-type"), "text/html; charset=utf-8");
            assert_eq!(page.header("content-length"), page.body.len().to_string());
            assert_eq!(page.header("vary"), "Accept");
            for field in ["www-authenticate", "x-mesh-error", "cache-control"] {
                assert_eq!(page.header(field), text.header(field), "{field}");
            }
            let (body, trace) = (&page.body, page.header("x-mesh-trace"));
            assert!(body.contains(&format!("<code>{trace}<")), "{body}");
            assert!(
                !body.contains(&dead.to_string()) && !body.contains("agent"),
                "{body}"
            );
            mesh.nodes[0].wait_for_log(trace)?;
            let head = mesh.curl(&url, &[HTML, "--head"])?.expect(status);
            assert_eq!(head.header("content-type"), page.header("content-type"));
            assert!(!head.body.contains("<html"), "{}", head.body);
        }
    }
    let local = mesh.curl(&mesh.http("down", "/"), &[HTML])?.body;
    assert!(local.contains(&format!("cannot reach {dead}")), "{local}");
    let own = mesh.curl(&mesh.http("shop", "/"), &[HTML])?;
    assert_eq!(own.expect(503).body, "maintenance");
    Ok(())
}

#[test]
fn the_operators_page_follows_its_file() -> Result {
    let mut mesh = Websites::new()?;
    let saved_by_notepad = "\u{feff}<p>Geöffnet\r\n{{ status }} {{host}} {{details}}";
    let utf16 = saved_by_notepad.encode_utf16().flat_map(u16::to_le_bytes);
    fs::write(mesh.dir().join("error.html"), Vec::from_iter(utf16))?;
    let sites = site("shop", free_port()?, "path = '/app'");
    mesh.start_proxy(&(ingress(mesh.plain, "error_page = 'error.html'") + &sites))?;
    let url = mesh.http("shop", "/<b>");
    let page = mesh.curl(&url, &[HTML])?.expect(404);
    assert_eq!(
        page.body,
        "<p>Geöffnet\n404 shop.example.localhost no site for shop.example.localhost/&lt;b&gt;"
    );
    let policy = page.header("content-security-policy");
    assert!(policy.contains("script-src 'none'"), "{policy}");
    reload(&mut mesh, "error.html", "<p>{{status}}")?;
    assert_eq!(mesh.curl(&url, &[HTML])?.body, "<p>404");

    mesh.write("typo.html", "<p>\n{{trace}}")?;
    mesh.write("large.html", &"x".repeat((256 << 10) + 1))?;
    for (file, expected) in [
        ("typo.html", "unknown placeholder \"trace\" in line 2"),
        ("large.html", "over the limit of 256KiB"),
        ("absent.html", "does not exist"),
    ] {
        let key = format!("error_page = '{file}'");
        let errors = mesh.config_errors(&ingress(mesh.secure, &key))?;
        assert!(
            errors.contains("ingress[1].error_page") && errors.contains(expected),
            "{errors}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn the_page_fits_a_phone_and_follows_its_colours() -> Result {
    let mesh = Websites::serving(&[site("shop", free_port()?, "")])?;
    let mut browser = start_browser(&mesh).await?;
    let phone = json!({"width": 390, "height": 800, "deviceScaleFactor": 1, "mobile": true});
    browser
        .call("Emulation.setDeviceMetricsOverride", phone)
        .await?;
    let name = vec!["w".repeat(63); 3].join(".");
    browser.visit(&mesh.http(&name, "/")).await?;
    assert_eq!(
        browser.text("h1").await?,
        "There is no site at this address"
    );
    assert!(browser.text(".host").await?.starts_with(&name));
    let width =
        "document.querySelector('details').open = true; document.documentElement.scrollWidth";
    assert_eq!(browser.value(width).await?, 390);
    let mut backgrounds = Vec::new();
    for scheme in ["light", "dark"] {
        let media = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        browser.call("Emulation.setEmulatedMedia", media).await?;
        let background = "getComputedStyle(document.body).backgroundColor";
        backgrounds.push(browser.value(background).await?);
    }
    assert_ne!(backgrounds[0], backgrounds[1]);
    Ok(())
}
