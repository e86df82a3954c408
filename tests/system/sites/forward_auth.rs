//! `forward_auth`, with nginx as the login service.

use std::net::SocketAddr;

use mesh_harness::ports::free_port;
use mesh_harness::services::Service;
use mesh_harness::{Result, web};
use serde_json::json;

use super::support::{TLS, TOKEN, Websites, ingress, site};
use crate::streams::nginx::Nginx;

const ALICE: &str = "-ualice:secret";

/// `/basic` accepts [`ALICE`], and `/query` accepts every request and describes it in `Remote-User`.
fn login_service() -> Result<Nginx> {
    let nginx = Nginx::start("", "",
        "location = /basic { auth_basic staff; auth_basic_user_file files/users;
             add_header Remote-User $remote_user; add_header Unlisted yes; }
         location = /redirect { add_header Set-Cookie state=1; return 302 https://login.example.localhost/; }
         location = /renew { add_header Set-Cookie a=2; add_header Set-Cookie b=2; return 204; }
         location = /query { return 204; add_header Remote-Groups $connection; add_header Remote-User
             '$request|$content_length|$http_x_original_url|$http_cookie|$http_x_forwarded_for|$http_x_forwarded_method \
              $http_x_forwarded_proto://$http_x_forwarded_host$http_x_forwarded_uri'; }",
    )?;
    nginx.write("users", b"alice:{PLAIN}secret\n")?;
    nginx.write("basic", b"welcome")?;
    Ok(nginx)
}

fn auth(service: SocketAddr, path: &str) -> String {
    format!(
        "auth = {{ forward_auth = 'http://{service}{path}', copy_headers = ['Remote-User', 'Remote-Groups', 'Authorization'] }}"
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_passes_without_login() -> Result {
    let (web, nginx) = (web::start().await?, login_service()?);
    let (mut mesh, by_path, basic) = (Websites::new()?, free_port()?, auth(nginx.addr, "/basic"));
    mesh.start(&[
        ingress(mesh.secure, &format!("{TLS}\n{basic}")),
        ingress(mesh.plain, ""),
        format!("[[ingress]]\nkind = 'http'\nlisten = '{by_path}'\n{basic}\n"),
        site(
            "inherits",
            web.addr,
            &format!("ingresses = ['{}']", mesh.secure),
        ),
        site("own", web.addr, &basic),
        site("own", web.addr, "path = '/public'\nopen = true"),
        site(
            "own",
            web.addr,
            &format!("path = '/admin'\n{}", auth(nginx.addr, "/redirect")),
        ),
    ])?;
    let urls = [
        mesh.https("inherits", "/"),
        mesh.http("own", "/"),
        format!("http://{by_path}/client/a1/http/{}/", web.addr),
    ];
    for url in &urls {
        for args in [
            &["-ualice:wrong"][..],
            &["--head"],
            &["-XOPTIONS"],
            &["-dx"],
            &["-HRemote-User: alice"],
            &["--oauth2-bearer", TOKEN],
            &["--http1.1", "-HConnection: upgrade", "-HUpgrade: websocket"],
        ] {
            let reply = mesh.curl(url, args)?.expect(401);
            assert_eq!(reply.header("www-authenticate"), "Basic realm=\"staff\"");
        }
        mesh.curl(url, &[ALICE, "-HSec-Fetch-Site: cross-site"])?
            .expect(403);
        mesh.curl(&format!("{url}a/..%2fb"), &[ALICE])?.expect(400);
    }
    let reply = mesh
        .curl(&mesh.http("own", "/admin"), &[ALICE])?
        .expect(302);
    assert_eq!(reply.header("location"), "https://login.example.localhost/");
    assert_eq!(reply.header("set-cookie"), "state=1");
    assert!(reply.body.contains("302 Found"));
    for path in ["/%61dmin", "/public/..%2f"] {
        mesh.curl(&mesh.http("own", path), &[ALICE])?.expect(400);
    }
    assert_eq!(web.accepted(), 0);

    let forged = [
        ALICE,
        "--http1.1",
        "-dbody",
        "-HRemote-User: root",
        "-HRemote_User: root",
        "-HRemote-Groups: root",
        "-HConnection: Remote-User",
    ];
    for url in &urls {
        let request = mesh.curl(url, &forged)?.echoed();
        assert_eq!(request["body_bytes"], 4);
        assert_eq!(request["headers"]["remote-user"], json!(["alice"]));
        for name in ["remote_user", "remote-groups", "unlisted", "authorization"] {
            assert!(request["headers"][name].is_null(), "{request}");
        }
    }
    let request = mesh.curl(&mesh.http("own", "/public"), &forged)?.echoed();
    assert!(!request.to_string().contains("root"), "{request}");
    assert!(request["headers"]["authorization"].is_array());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_login_service_receives_the_routed_request() -> Result {
    let (web, nginx) = (web::start().await?, login_service()?);
    let mut mesh = Websites::new()?;
    mesh.start(&[
        ingress(mesh.secure, TLS),
        ingress(mesh.plain, "trusted_proxies = ['127.0.0.1']"),
        site("app", web.addr, &auth(nginx.addr, "/query?group=a")),
    ])?;
    let args = [
        "-dbody",
        "-HCookie: a=1",
        "-HCookie: b=2",
        "-HHost: APP.example.localhost.:8443",
        "-HX-Forwarded-For: 192.0.2.1, 192.0.2.2",
        "-HX-Forwarded-Host: other",
        "-HX-Forwarded-Method: GET",
        "-HX-Forwarded-Uri: /other",
        "-HX-Original-URL: /other",
    ];
    for (url, scheme, client) in [
        (mesh.https("app", "/a%20b?c"), "https", "127.0.0.1"),
        (mesh.http("app", "/a%20b?c"), "http", "192.0.2.2"),
    ] {
        let request = mesh.curl(&url, &args)?.echoed();
        assert_eq!(
            request["headers"]["remote-user"][0],
            format!(
                "GET /query?group=a HTTP/1.1|||a=1; b=2|{client}|POST {scheme}://app.example.localhost/a%20b?c"
            )
        );
        let next = mesh.curl(&url, &[])?.echoed();
        let query = next["headers"]["remote-user"][0].as_str().unwrap();
        assert!(query.ends_with(&url), "{query}");
        assert_eq!(
            next["headers"]["remote-groups"], request["headers"]["remote-groups"],
            "the connection is reused"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewed_cookies_reach_the_client() -> Result {
    let (web, nginx) = (web::start().await?, login_service()?);
    let renew = auth(nginx.addr, "/renew");
    let mesh = Websites::serving(&[
        site("up", web.addr, &renew),
        site("down", free_port()?, &renew),
    ])?;
    for (name, status) in [("up", 200), ("down", 502)] {
        let reply = mesh
            .curl(&mesh.https(name, "/"), &["--include"])?
            .expect(status);
        assert!(
            reply
                .body
                .contains("set-cookie: a=2\r\nset-cookie: b=2\r\n"),
            "{}",
            reply.body
        );
        assert!(reply.header("cache-control").ends_with("private"));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failing_login_service_grants_nothing() -> Result {
    let (web, large) = (web::start().await?, web::start().await?);
    let (silent, echo) = (Service::silent().await?, Service::echo().await?);
    let mut mesh = Websites::new()?;
    mesh.certificate("login", "localhost")?;
    let dir = mesh.dir().display().to_string();
    let nginx = Nginx::start(
        " ssl",
        "",
        &format!(
            "ssl_certificate {dir}/login.pem; ssl_certificate_key {dir}/login.key; return 204;"
        ),
    )?;
    let https = |host| {
        format!(
            "auth = {{ forward_auth = 'https://{host}:{}' }}",
            nginx.addr.port()
        )
    };
    mesh.start(&[
        ingress(mesh.plain, "upstream_ca = 'login.pem'"),
        site("stopped", web.addr, &auth(free_port()?, "/")),
        site("not-http", web.addr, &auth(echo.addr, "/")),
        site("endless", web.addr, &auth(large.addr, "/endless")),
        site("silent", web.addr, &auth(silent.addr, "/")),
        site("wrong-name", web.addr, &https("127.0.0.1")),
        site("verified", web.addr, &https("localhost")),
    ])?;
    for name in ["stopped", "not-http", "endless", "wrong-name"] {
        let reply = mesh.curl(&mesh.http(name, "/"), &[])?.expect(503);
        assert!(reply.body.starts_with("the login service failed"), "{name}");
    }
    let reply = mesh.curl(&mesh.http("silent", "/"), &[])?.expect(503);
    assert_eq!(reply.body, "the login service did not answer within 5s\n");
    mesh.nodes[0].wait_for_logs("the login service failed", 5)?;
    assert_eq!(web.accepted(), 0);
    mesh.curl(&mesh.http("verified", "/"), &[])?.expect(200);
    Ok(())
}
