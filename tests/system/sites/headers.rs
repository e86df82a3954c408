//! Header fields that a site sets, removes or leaves out.

use mesh_harness::binary;
use mesh_harness::ports::free_port;
use mesh_harness::{Result, web};
use serde_json::json;

use super::support::{Websites, site};
use crate::streams::nginx::Nginx;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fields_are_set_and_removed() -> Result {
    let web = web::start().await?;
    let nginx = Nginx::start(
        "",
        "",
        "add_header X-Frame-Options ALLOW; add_header X-Frame-Options ANY; return 200;",
    )?;
    let request = "request_headers = { X-Env = 'prod {client}', X-Real-IP = '{client}', X-Debug = '', Forwarded = '' }";
    let response = "response_headers = { X-Frame-Options = 'DENY', Server = '', Cache-Control = 'max-age=60' }";
    let mesh = Websites::serving(&[
        site("shop", web.addr, request),
        site("blog", nginx.addr, response),
        site("down", free_port()?, response),
    ])?;
    let forged = [
        "-HX-Env: a",
        "-HX_Env: b",
        "-HX-Real-IP: 10.0.0.1",
        "-HX-Debug: 1",
        "-HConnection: X-Env",
    ];
    let received = mesh.curl(&mesh.http("shop", "/"), &forged)?.echoed();
    assert_eq!(received["headers"]["x-env"], json!(["prod {client}"]));
    assert_eq!(received["headers"]["x-real-ip"], json!(["127.0.0.1"]));
    for name in ["x_env", "x-debug", "forwarded"] {
        assert!(received["headers"][name].is_null(), "{received}");
    }
    let shown = binary::must(mesh.dir(), &["config", "show", "--config", "proxy-1.toml"])?;
    assert!(
        shown.contains("X-Env = \"***\"") && shown.contains("DENY") && !shown.contains("prod"),
        "{shown}"
    );
    let reply = mesh.curl(&mesh.https("blog", "/"), &[])?.expect(200);
    assert_eq!(
        (reply.header("x-frame-options"), reply.header("server")),
        ("DENY", "")
    );
    let reply = mesh.curl(&mesh.https("down", "/"), &[])?.expect(502);
    assert_eq!(reply.header("cache-control"), "no-store");

    let received = mesh
        .curl(&mesh.https("shop", "/"), &["--http2", "-XPOST"])?
        .echoed();
    assert_eq!(received["headers"]["content-length"], json!(["0"]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_django_gets_no_origin_and_the_scheme_stays_true() -> Result {
    let web = web::start().await?;
    let mesh = Websites::serving(&[site("shop", web.addr, "target_host = 'localhost'")])?;
    let origin = format!("-HOrigin: {}", mesh.https("shop", ""));
    for (cookie, expected) in [
        ("a=1", json!([["http://localhost"], null])),
        ("a=1; csrftoken=2", json!([null, ["https://localhost/"]])),
    ] {
        let fields = &mesh
            .curl(&mesh.https("shop", "/"), &["-dx", &origin, "-b", cookie])?
            .echoed()["headers"];
        assert_eq!(json!([fields["origin"], fields["referer"]]), expected);
        assert_eq!(fields["x-forwarded-proto"][0], "https");
    }
    Ok(())
}

#[test]
fn nginx_compresses_behind_a_site() -> Result {
    let nginx = Nginx::start("", "", "gzip on;")?;
    nginx.write("page.html", "<p>row</p>".repeat(1000).as_bytes())?;
    let mesh = Websites::serving(&[site("shop", nginx.addr, "")])?;
    let reply = mesh.curl(&mesh.https("shop", "/page.html"), &["--compressed"])?;
    assert_eq!(reply.expect(200).header("content-encoding"), "gzip");
    Ok(())
}
