//! The authentication of sites, and requests that try to avoid it.

use std::fs;

use certs::Kind;
use mesh_harness::{Result, web};

use super::support::{TLS, TOKEN, TOKEN_AUTH, Websites, ingress, site};
use crate::streams::nginx::Nginx;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_auth_of_a_site_replaces_that_of_the_ingress() -> Result {
    const BOB: &str = "the-token-of-bob-0123456789";
    let web = web::start().await?;
    let mut mesh = Websites::new()?;
    mesh.write("bob.txt", &format!("bob:{BOB}\n"))?;
    mesh.start(&[
        ingress(mesh.secure, &format!("{TLS}\n{TOKEN_AUTH}")),
        site("inherits", web.addr, ""),
        site("own", web.addr, "auth = { tokens_file = 'bob.txt' }"),
        site("open", web.addr, "open = true"),
    ])?;
    for (name, valid, invalid) in [("inherits", TOKEN, BOB), ("own", BOB, TOKEN)] {
        let url = mesh.https(name, "/");
        mesh.curl(&url, &[])?.expect(401);
        for (option, prefix) in [
            ("-H", "Authorization: Bearer "),
            ("-H", "X-Mesh-Token: "),
            ("-u", "any:"),
        ] {
            mesh.curl(&url, &[option, &format!("{prefix}{invalid}")])?
                .expect(401);
            let request = mesh
                .curl(&url, &[option, &format!("{prefix}{valid}")])?
                .echoed();
            for field in ["authorization", "x-mesh-token"] {
                assert!(request["headers"][field].is_null(), "{request}");
            }
        }
    }
    let request = mesh
        .curl(
            &mesh.https("open", "/"),
            &["--oauth2-bearer", "for-the-target"],
        )?
        .echoed();
    assert_eq!(
        request["headers"]["authorization"][0],
        "Bearer for-the-target"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_path_of_a_name_receives_its_tokens() -> Result {
    const BOB: &str = "the-token-of-bob-0123456789";
    let web = web::start().await?;
    let mut mesh = Websites::new()?;
    mesh.write("bob.txt", &format!("bob:{BOB}\n"))?;
    mesh.start(&[
        ingress(mesh.secure, &format!("{TLS}\n{TOKEN_AUTH}")),
        site("app", web.addr, "open = true"),
        site("app", web.addr, "path = '/alice'"),
        site(
            "app",
            web.addr,
            "path = '/bob'\nauth = { tokens_file = 'bob.txt' }",
        ),
    ])?;
    let own = format!("X-Mesh-Token: {TOKEN}");
    for path in ["/", "/alice"] {
        for (secret, is_forwarded) in [(TOKEN, false), (BOB, false), ("of-the-target", true)] {
            for (option, prefix) in [("-H", "Authorization: Bearer "), ("-u", "any:")] {
                let args = ["-H", &own, option, &format!("{prefix}{secret}")];
                let request = mesh.curl(&mesh.https("app", path), &args)?.echoed();
                let authorization = &request["headers"]["authorization"];
                assert_eq!(!authorization.is_null(), is_forwarded, "{request}");
            }
        }
    }
    Ok(())
}

#[test]
fn a_path_stays_one_value_in_the_log() -> Result {
    let mut mesh = Websites::serving(&[])?;
    let path = "/\"principal=user:alice\u{9b}2J\u{202e}";
    mesh.curl(&mesh.http("app", "/"), &["--request-target", path])?
        .expect(404);
    mesh.nodes[0].wait_for_log(r#" path="/\"principal=user:alice\u{9b}2J\u{202e}" status=404"#)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_on_the_wrong_tls_connection_get_421() -> Result {
    let (web, protected) = (web::start().await?, web::start().await?);
    let mesh = Websites::serving(&[
        site("shop", web.addr, ""),
        site("blog", web.addr, ""),
        site("staff", protected.addr, "auth = { client_ca = 'ca.pem' }"),
        site(
            "partners",
            protected.addr,
            "auth = { client_ca = 'web.pem' }",
        ),
        site("vault", protected.addr, "scheme = 'passthrough'"),
    ])?;
    mesh.fleet.issue(Kind::User, "alice")?;
    let request = |server_name, host, version| {
        let host = format!("Host: {host}.example.localhost");
        mesh.curl(
            &mesh.https(server_name, "/"),
            &[
                version,
                "-H",
                &host,
                "--cert",
                "alice.pem",
                "--key",
                "alice.key",
            ],
        )
    };
    for version in ["--http1.1", "--http2"] {
        request("shop", "blog", version)?.expect(200);
        for (server_name, host) in [
            ("shop", "staff"),
            ("shop", "vault"),
            ("staff", "partners"),
            ("staff", "shop"),
        ] {
            let reply = request(server_name, host, version)?.expect(421);
            assert_eq!(
                reply.body,
                format!("{host}.example.localhost needs a TLS connection of its own\n")
            );
        }
    }
    mesh.curl(&mesh.http("staff", "/"), &[])?.expect(421);
    assert!(mesh.curl(&mesh.https("staff", "/"), &[]).is_err());
    assert_eq!(protected.accepted(), 0);
    request("staff", "staff", "--http2")?.expect(200);
    Ok(())
}

#[test]
fn other_spellings_of_a_path_do_not_reach_protected_files() -> Result {
    let nginx = Nginx::start("", "", "location /public/ { return 200 $request_uri; }")?;
    fs::create_dir(nginx.write("index.html", b"")?.with_file_name("admin"))?;
    nginx.write("admin/key", b"secret")?;
    let mesh = Websites::serving(&[
        site("whole", nginx.addr, ""),
        site("mixed", nginx.addr, ""),
        site(
            "mixed",
            nginx.addr,
            &format!("path = '/admin'\n{TOKEN_AUTH}"),
        ),
        site("part", nginx.addr, "path = '/public'"),
        site("mapped", nginx.addr, "target_path = '/public'"),
    ])?;
    let get = |name, path: &str| mesh.curl(&mesh.https(name, path), &["--path-as-is"]);
    get("mixed", "/admin/key")?.expect(401);
    assert_eq!(
        mesh.curl(
            &mesh.https("mixed", "/admin/key"),
            &["--oauth2-bearer", TOKEN]
        )?
        .body,
        "secret"
    );

    // The site `whole` shows that nginx resolves each spelling to the file.
    for path in [
        "//admin/key",
        "/./admin/key",
        "/%2e/admin/key",
        "/%61dmin/key",
        "/admin%2fkey",
        "/%2Fadmin/key",
    ] {
        assert_eq!(get("whole", path)?.body, "secret", "{path}");
        get("mixed", path)?.expect(400);
    }
    for parent in [
        "/../",
        "/%2e%2E/",
        "/.%2e/",
        "/..%2f",
        "//../",
        "/a%2f..%2f..%2f",
        "/a;/../../",
    ] {
        let path = format!("/public{parent}admin/key");
        assert_eq!(get("whole", &path)?.body, "secret", "{path}");
        get("mixed", &path)?.expect(400);
        get("part", &path)?.expect(400);
        get("mapped", &format!("{parent}admin/key"))?.expect(400);
    }
    // Servlet containers and servers on Windows resolve these.
    for path in [
        "/admin;a/key",
        "/public/..;/admin/key",
        "/ADMIN/key",
        "/admin%5ckey",
    ] {
        get("mixed", path)?.expect(400);
    }
    for path in [
        "/public/group%2Fproject",
        "/public/a..b//c;d?next=/../admin",
    ] {
        assert_eq!(get("mixed", path)?.body, path);
    }
    Ok(())
}
