//! TLS and HTTP/2 to the target of a site, with nginx.

use mesh_harness::{Result, web};

use super::support::{TLS, Websites, ingress, site};
use crate::streams::nginx::Nginx;

#[test]
fn a_target_may_have_a_certificate_for_another_name() -> Result {
    let mut mesh = Websites::new()?;
    mesh.certificate("address", "127.0.0.1")?;
    mesh.certificate("inner", "inner.test")?;
    let dir = mesh.dir().to_owned();
    let both =
        ["address.pem", "inner.pem"].map(|file| std::fs::read_to_string(dir.join(file)).unwrap());
    mesh.write("both.pem", &both.concat())?;
    // The certificates for a handshake without a name, and for one with a name.
    let start = |unnamed: &str, named: &str| {
        let dir = dir.display();
        Nginx::start(
            " ssl",
            &format!("map $ssl_server_name $file {{ '' {unnamed}; default {named}; }}"),
            &format!(
                "ssl_certificate {dir}/$file.pem; ssl_certificate_key {dir}/$file.key; keepalive_timeout 0; return 200 '$ssl_server_name $connection';"
            ),
        )
    };
    let (by_name, by_address, other) = (
        start("web", "inner")?,
        start("address", "web")?,
        start("inner", "inner")?,
    );
    let https =
        |name, nginx: &Nginx, more| site(name, nginx.addr, &format!("scheme = 'https'\n{more}"));
    mesh.start(&[
        ingress(mesh.plain, "upstream_ca = 'both.pem'"),
        https("host", &by_name, "target_host = 'inner.test:8443'"),
        https("key", &by_name, "target_tls_name = 'inner.test'"),
        https("address", &by_address, "target_host = 'inner.test'"),
        https("only", &by_address, "target_tls_name = 'inner.test'"),
        https("wrong", &other, "target_host = 'wrong.test'"),
    ])?;
    let get = |name| mesh.curl(&mesh.http(name, "/"), &[]);
    // Only the first dial tries the target's own name.
    for (name, expected) in [
        ("host", "inner.test 2"),
        ("host", "inner.test 3"),
        ("key", "inner.test 4"),
        ("address", " 1"),
    ] {
        assert_eq!(get(name)?.expect(200).body, expected);
    }
    get("only")?.expect(502);
    let error = get("wrong")?.expect(502).body;
    for part in ["127.0.0.1", "wrong.test", "inner.test", "target_tls_name"] {
        assert!(error.contains(part), "{error}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn target_http2_serves_clients_of_both_versions() -> Result {
    const HTTP2: &str = "target_http2 = true";
    let (web, mut mesh) = (web::start().await?, Websites::new()?);
    let dir = mesh.dir().display();
    let locations = format!(
        "keepalive_requests 3; client_max_body_size 0; proxy_http_version 1.1; location = /version {{ return 200 '$server_protocol $args'; }}
         location / {{ proxy_pass http://{}; proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection upgrade; }}",
        web.addr
    );
    let plain = Nginx::start(" http2", "", &locations)?;
    let secure = Nginx::start(
        " ssl http2",
        "",
        &format!("ssl_certificate {dir}/web.pem; ssl_certificate_key {dir}/web.key; {locations}"),
    )?;
    mesh.start(&[
        ingress(mesh.secure, &format!("{TLS}\nupstream_ca = 'web.pem'")),
        site("plain", plain.addr, HTTP2),
        site(
            "secure",
            secure.addr,
            &format!("{HTTP2}\nscheme = 'https'\ntarget_tls_name = 'a.example.localhost'"),
        ),
        site("old", web.addr, HTTP2),
    ])?;
    mesh.write("upload", &"x".repeat(300_000))?;
    for name in ["plain", "secure"] {
        for version in ["--http1.1", "--http2"] {
            let request = |path, more| mesh.curl(&mesh.https(name, path), &[version, more]);
            assert_eq!(request("/version", "-XGET")?.body, "HTTP/2.0 ");
            assert_eq!(
                request("/echo", "-Tupload")?.echoed()["body_bytes"],
                300_000
            );
            assert_eq!(
                request("/source/9", "--head")?
                    .expect(200)
                    .header("content-length"),
                "9"
            );
            assert_eq!(
                request("/chunked/500000", "-ofile")?.transfer["size_download"],
                500_000
            );
        }
    }
    let reply = mesh.curl(&mesh.https("plain", "/version?a=\"b\""), &["--http1.1"])?;
    assert_eq!(reply.body, "HTTP/2.0 a=%22b%22");
    let upgrade = ["--http1.1", "-HConnection: upgrade", "-HUpgrade: websocket"];
    assert_eq!(
        mesh.curl(&mesh.https("secure", "/version"), &upgrade)?.body,
        "HTTP/1.1 "
    );
    assert!(
        mesh.curl(&mesh.https("old", "/"), &[])?
            .expect(502)
            .body
            .contains("target_http2")
    );
    Ok(())
}

#[test]
fn a_wildcard_site_sends_the_requested_name() -> Result {
    let mut mesh = Websites::new()?;
    let dir = mesh.dir().display();
    let certificate = format!("ssl_certificate {dir}/web.pem; ssl_certificate_key {dir}/web.key;");
    let named = format!("{certificate} return 200 '$ssl_server_name $server_protocol';");
    let any_name = Nginx::start(" ssl http2", "", &named)?;
    let no_name = Nginx::start(" ssl", "", "ssl_reject_handshake on;")?;
    let keys = "scheme = 'https'\ntarget_tls_name = '{host}'";
    mesh.start(&[
        ingress(mesh.plain, "upstream_ca = 'web.pem'"),
        site("*", any_name.addr, keys),
        site(
            "*",
            any_name.addr,
            &format!("{keys}\npath = '/2'\ntarget_http2 = true"),
        ),
        site("rejected", no_name.addr, "scheme = 'https'"),
        site("unnamed", any_name.addr, "scheme = 'https'"),
    ])?;
    for path in ["/", "/2"] {
        for name in ["a", "B", "a", "b"] {
            let body = mesh.curl(&mesh.http(name, path), &[])?.expect(200).body;
            let expected = format!("{}.example.localhost ", name.to_lowercase());
            assert!(body.starts_with(&expected), "{path} {name}: {body}");
        }
    }
    // A name that the certificate lacks is the client's choice, and no fault of the site.
    let reply = mesh.curl(&mesh.http("a.b", "/"), &[])?.expect(502);
    assert_eq!(reply.header("x-mesh-error"), "unsupported");
    for name in ["rejected", "unnamed"] {
        let error = mesh.curl(&mesh.http(name, "/"), &[])?.expect(502).body;
        assert!(
            error.contains("target_tls_name") && error.contains("{host}"),
            "{error}"
        );
    }
    Ok(())
}
