//! How the host name and the path of a request select a site.

use std::fs;

use anyhow::ensure;
use mesh_harness::{Result, binary, http, probe, web};

use super::support::{TLS, Websites, ingress, site};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_names_share_one_port() -> Result {
    let web = web::start().await?;
    let mut mesh = Websites::serving(&[
        site("shop", web.addr, "target_host = 'shop'"),
        site("shop", web.addr, "target_host = 'api'\npath = '/api'"),
        site("blog", web.addr, "target_host = 'blog'"),
        "[[site]]\nname = '*.example.localhost'\nagent = '{}'\ntarget = 'service:web'\ntarget_host = 'wildcard'\n".into(),
        format!("[[site]]\nname = '*'\nagent = 'a1'\ntarget = '{}'\ntarget_host = 'rest'\n", web.addr),
    ])?;
    mesh.start_agent(
        "a2",
        &format!("[[service]]\nname = 'web'\naddress = '{}'", web.addr),
    )?;
    for (name, path, target) in [
        ("shop", "/", "shop"),
        ("SHOP", "/apiary?a=%2F", "shop"),
        ("shop", "/api/cart", "api"),
        ("blog", "/api", "blog"),
        ("a2", "/", "wildcard"),
    ] {
        for (url, option, version) in [
            (mesh.http(name, path), "--http1.1", "1.1"),
            (mesh.http(name, path), "--http2-prior-knowledge", "2"),
            (mesh.https(name, path), "--http1.1", "1.1"),
            (mesh.https(name, path), "--http2", "2"),
        ] {
            let reply = mesh.curl(&url, &[option])?;
            assert_eq!(reply.transfer["http_version"], version, "{url}");
            let request = reply.echoed();
            assert_eq!(request["headers"]["host"][0], target, "{url}");
            assert_eq!(request["path"], path, "{url}");
        }
    }
    let url = format!("http://{}/", mesh.plain);
    assert_eq!(mesh.curl(&url, &[])?.echoed()["headers"]["host"][0], "rest");
    // A name that an attacker resolves to the loopback address.
    mesh.curl(&url, &["-H", "Host: rebound.test"])?.expect(403);

    let metrics = binary::metrics(mesh.metrics).await?;
    let requests =
        metrics.get(r#"mesh_site_requests_total{code="2xx",site="shop.example.localhost/api"}"#)?;
    ensure!((requests - 4.0).abs() < 0.5, "{requests} requests");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sites_change_without_a_restart() -> Result {
    let web = web::start().await?;
    let mesh = Websites::serving(&[site("first", web.addr, "")])?;
    let mut connection = http::Client::connect(mesh.plain).await?;
    let mut get = async |name: &str| {
        let request = ::http::Request::get("/").header("host", format!("{name}.example.localhost"));
        connection.ask(request.body("".into())?).await
    };
    let reload_until = async |status| {
        mesh.nodes[0].signal("HUP")?;
        probe::eventually("the sites have changed", || async {
            let reply = mesh.curl(&mesh.https("s999", "/"), &[])?;
            ensure!(reply.status == status, "{reply:?}");
            Ok(())
        })
        .await
    };
    assert_eq!(get("s0").await?.status, 404);

    let sites: String = (0..1000)
        .map(|n| site(&format!("s{n}"), web.addr, &format!("target_host = 't{n}'")))
        .collect();
    mesh.write("conf.d/sites.toml", &sites)?;
    reload_until(200).await?;
    for n in (0..1000).step_by(mesh_harness::depth(37, 1)) {
        let request = get(&format!("s{n}")).await?.text();
        ensure!(
            request.contains(&format!(r#""host":["t{n}"]"#)),
            "{request}"
        );
    }

    fs::remove_file(mesh.dir().join("conf.d/sites.toml"))?;
    reload_until(404).await?;
    assert_eq!(get("s0").await?.status, 404);
    assert_eq!(get("first").await?.status, 200);
    probe::eventually("the series of the removed sites are removed", || async {
        let metrics = http::get(mesh.metrics, "/metrics").await?.text();
        ensure!(metrics.contains("first.example") && !metrics.contains("s999.example"));
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_sites_are_served() -> Result {
    let (web, unpublished) = (web::start().await?, web::start().await?);
    let mesh = Websites::serving(&[
        site("shop", web.addr, ""),
        site("docs", web.addr, "path = '/manual'"),
    ])?;
    let path = format!("/client/a1/http/{}/", unpublished.addr);
    let shop = mesh.http("shop", &path);
    mesh.curl(&format!("http://{}{path}", mesh.plain), &[])?
        .expect(404);
    mesh.curl(&mesh.http("docs", "/manuals"), &[])?.expect(404);
    let reply = mesh.curl(&mesh.https("blog", "/"), &[])?.expect(404);
    assert_eq!(reply.body, "no site for blog.example.localhost\n");
    let address = unpublished.addr.to_string();
    for (args, status) in [
        (&["-H", "Host:"][..], 400),
        (&["-H", "Host:", "--http1.0"], 400),
        (&["-H", &format!("Host: {address}")], 404),
        (&["-H", "Origin: https://other.test"], 403),
        (&["-X", "CONNECT", "--request-target", &address], 405),
    ] {
        assert_eq!(mesh.curl(&shop, args)?.status, status, "{args:?}");
    }
    assert_eq!(web.accepted(), 0);
    assert_eq!(mesh.curl(&shop, &[])?.echoed()["path"], path);
    assert_eq!(unpublished.accepted(), 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_requests_are_redirected_to_https() -> Result {
    let web = web::start().await?;
    let mut mesh = Websites::new()?;
    mesh.start(&[
        ingress(mesh.plain, "redirect = true"),
        ingress(mesh.secure, TLS),
        site("shop", web.addr, ""),
    ])?;
    let url = mesh.http("shop", "/a%20b?c=d");
    let reply = mesh.curl(&url, &[])?.expect(308);
    assert_eq!(
        reply.header("location"),
        "https://shop.example.localhost/a%20b?c=d"
    );
    assert_eq!(web.accepted(), 0);

    let port_443 = format!(":443:{}", mesh.secure);
    let request = mesh
        .curl(&url, &["-L", "--connect-to", &port_443, "-d", "order"])?
        .echoed();
    assert_eq!(request["method"], "POST");
    assert_eq!(request["body_bytes"], 5);
    assert_eq!(request["headers"]["x-forwarded-proto"][0], "https");
    Ok(())
}
