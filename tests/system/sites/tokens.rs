//! Tokens beside the credentials of an application, and programs that wait for a challenge.

use mesh_harness::programs::{command, run};
use mesh_harness::{Result, web};

use super::support::{TOKEN, TOKEN_AUTH, Websites, site};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skopeo_logs_in_with_a_token() -> Result {
    let web = web::start().await?;
    let mesh =
        Websites::serving(&[site("registry", web.addr, TOKEN_AUTH)
            .replace("registry.example.localhost", "localhost")])?;
    for password in [TOKEN, "wrong"] {
        let mut skopeo = command("skopeo")?;
        skopeo.args([
            "login",
            "--tls-verify=false",
            "--authfile=auth.json",
            "-uany",
            "-p",
            password,
        ]);
        let finished = run(skopeo
            .arg(format!("localhost:{}", mesh.secure.port()))
            .current_dir(mesh.dir()))?;
        assert_eq!(
            finished.status.success(),
            password == TOKEN,
            "{}",
            finished.stderr
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cookie_of_a_token_holds_only_for_the_pages_of_its_name() -> Result {
    let web = web::start().await?;
    let mesh = Websites::serving(&[
        site("app", web.addr, TOKEN_AUTH),
        site("app", web.addr, "path = '/public'\nopen = true"),
        site("other", web.addr, TOKEN_AUTH),
    ])?;
    let (app, password) = (mesh.https("app", "/"), format!("-uany:{TOKEN}"));
    assert_eq!(mesh.curl(&app, &[&password])?.header("set-cookie"), "");
    let reply = mesh.curl(&app, &[&password, "-HSec-Fetch-Dest: document"])?;
    let (cookie, _) = reply.header("set-cookie").split_once(';').unwrap();
    assert!(!cookie.contains(TOKEN));
    let (cookie, own) = (format!("-HCookie: {cookie}"), "-HAuthorization: Bearer own");
    for url in [&app, &mesh.https("app", "/public")] {
        let request = mesh.curl(url, &[&cookie, own])?.echoed();
        assert_eq!(request["headers"]["authorization"][0], "Bearer own");
        assert!(request["headers"]["cookie"].is_null(), "{request}");
    }
    mesh.curl(&app, &[own])?.expect(401);
    mesh.curl(&app, &[&cookie, own, "-HSec-Fetch-Site: same-site"])?
        .expect(403);
    mesh.curl(&mesh.https("other", "/"), &[&cookie, own])?
        .expect(401);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_preflight_reveals_no_content() -> Result {
    // This target ignores the method.
    let web = web::start().await?;
    let mesh = Websites::serving(&[
        site(
            "api",
            web.addr,
            &format!("{TOKEN_AUTH}\nopen_preflight = true"),
        ),
        site("api", web.addr, &format!("{TOKEN_AUTH}\npath = '/admin'")),
    ])?;
    let origin = format!("-HOrigin: {}", mesh.https("api", ""));
    let preflight = |path, more: &[&str]| {
        let request = ["-XOPTIONS", &origin, "-HAccess-Control-Request-Method: PUT"];
        mesh.curl(&mesh.https("api", path), &[&request, more].concat())
    };
    for version in ["--http1.1", "--http2"] {
        let reply = preflight("/source/9", &[version])?.expect(200);
        assert_eq!((&*reply.body, reply.header("content-type")), ("", ""));
    }
    // In HTTP/2, curl 7.88 may lose a response that arrives before its upload.
    preflight("/", &["-dbody", "--http1.1"])?.expect(401);
    preflight("/", &["-XGET"])?.expect(401);
    preflight("/admin", &[])?.expect(401);
    preflight("/%61dmin", &[])?.expect(400);
    Ok(())
}
