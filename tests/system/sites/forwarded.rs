//! `Forwarded` and `X-Forwarded-*`, with and without a trusted proxy in front.

use mesh_harness::ports::free_port;
use mesh_harness::{Result, web};
use serde_json::json;

use super::support::{Websites, ingress, site};
use crate::streams::nginx::Nginx;

const TRUSTED: &str = "trusted_proxies = ['127.0.0.2/32']";

#[test]
fn https_survives_a_tls_proxy_in_front() -> Result {
    let target = Nginx::start(
        "",
        "",
        "if ($http_x_forwarded_proto != https) { return 301 https://$http_host$request_uri; }\n\
         return 200 $http_x_forwarded_for;",
    )?;
    let mut mesh = Websites::new()?;
    mesh.start(&[ingress(mesh.plain, TRUSTED), site("shop", target.addr, "")])?;
    let (dir, plain) = (mesh.dir().display(), mesh.plain);
    let front = Nginx::start(
        " ssl",
        "",
        &format!(
            "ssl_certificate {dir}/web.pem;\nssl_certificate_key {dir}/web.key;\n\
         proxy_set_header Host $http_host;\nproxy_set_header X-Forwarded-Proto $scheme;\n\
         proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;\n\
         location /trusted {{ proxy_bind 127.0.0.2; proxy_pass http://{plain}; }}\n\
         location /untrusted {{ proxy_pass http://{plain}; }}"
        ),
    )?;
    let url = |path| format!("https://shop.example.localhost:{}{path}", front.addr.port());

    let reply = mesh
        .curl(&url("/trusted"), &["-L", "--interface", "127.0.0.3"])?
        .expect(200);
    assert_eq!(reply.body, "127.0.0.3, 127.0.0.2");
    let endless = mesh.curl(&url("/untrusted"), &[])?.expect(301);
    assert_eq!(endless.header("location"), url("/untrusted"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn untrusted_peers_cannot_set_forwarded_fields() -> Result {
    let web = web::start().await?;
    let mut mesh = Websites::new()?;
    let (with_list, without_list) = (mesh.plain, mesh.secure);
    let by_path = free_port()?;
    mesh.start(&[
        ingress(with_list, TRUSTED),
        ingress(without_list, ""),
        format!(
            "[[ingress]]\nkind = 'http'\nlisten = '{by_path}'\nhosts = ['shop.example.localhost']\n"
        ),
        "[[grant]]\nwho = ['ingress:*']\nmay = ['dial']\n".to_owned(),
        site("shop", web.addr, "open = true"),
    ])?;
    mesh.write("fields",
        "Host: shop.example.localhost\nX-Forwarded-For: 192.0.2.1, 192.0.2.2\nX-Forwarded-Proto: https\n\
         X-Forwarded-Host: claimed\nX-Forwarded-Prefix: /claimed\nX-Forwarded-User: claimed\n\
         X_Forwarded_For: claimed\nForwarded: for=192.0.2.3\nX-Real-IP: claimed\nX_Real_IP: claimed\n\
         True-Client-IP: claimed\nCF-Connecting-IP: claimed\n")?;
    let path = format!("/client/a1/http/{}/", web.addr);
    let received = |ingress, peer, version| -> Result<_> {
        let reply = mesh.curl(
            &format!("http://{ingress}{path}"),
            &[version, "--interface", peer, "-H", "@fields"],
        )?;
        Ok(reply.echoed()["headers"].take())
    };
    for version in ["--http1.1", "--http2-prior-knowledge"] {
        for ingress in [with_list, without_list, by_path] {
            let fields = received(ingress, "127.0.0.3", version)?;
            assert_eq!(fields["x-forwarded-for"], json!(["127.0.0.3"]));
            assert_eq!(fields["x-forwarded-proto"], json!(["http"]));
            assert_eq!(
                fields["forwarded"],
                json!(["for=127.0.0.3;host=shop.example.localhost;proto=http"])
            );
            assert!(!fields.to_string().contains("claimed"), "{fields}");
        }
        let fields = received(with_list, "127.0.0.2", version)?;
        assert_eq!(
            fields["x-forwarded-for"],
            json!(["192.0.2.1, 192.0.2.2, 127.0.0.2"])
        );
        assert_eq!(
            fields["forwarded"],
            json!(["for=192.0.2.2;host=claimed;proto=https"])
        );
        assert!(fields["x-real-ip"].is_null(), "{fields}");
        assert!(fields["x_real_ip"].is_null(), "{fields}");
    }
    Ok(())
}
