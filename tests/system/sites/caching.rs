//! What shared caches may store, with nginx as the application, the login service and the cache.

use certs::Kind;
use mesh_harness::Result;
use mesh_harness::ports::free_port;

use super::support::{TLS, TOKEN, TOKEN_AUTH, Websites, ingress, site};
use crate::streams::nginx::Nginx;

/// The `Cache-Control` of the application, and what it becomes for a client with a credential.
const SHARED: &str = "public, max-age=60, s-maxage=600";
const PRIVATE: &str = "max-age=60, private";

/// The other fields with which the application lets caches store its responses.
const OVERRIDING_FIELDS: [(&str, &str); 5] = [
    ("x-accel-expires", "600"),
    ("surrogate-control", "max-age=600"),
    ("edge-control", "max-age=600"),
    ("cdn-cache-control", "max-age=600"),
    ("cloudflare-cdn-cache-control", "max-age=600"),
];

/// `/login` is a login service that accepts the cookie `user=alice`.
fn application() -> Result<Nginx> {
    let mut server = format!("add_header Cache-Control '{SHARED}' always;\n");
    for (name, value) in OVERRIDING_FIELDS {
        server += &format!("add_header {name} '{value}' always;\n");
    }
    server += "location = /login { if ($cookie_user != alice) { return 403; } return 204; }
               location / { return 200 report; }";
    Nginx::start("", "", &server)
}

#[test]
fn responses_that_needed_a_credential_are_private() -> Result {
    let app = application()?;
    let mut mesh = Websites::new()?;
    mesh.fleet.issue(Kind::User, "alice")?;
    let by_path = free_port()?;
    let edited = |name, headers| {
        let lines = format!("{TOKEN_AUTH}\nresponse_headers = {{ {headers} }}");
        site(name, app.addr, &lines)
    };
    let login = format!("auth.forward_auth = 'http://{}/login'", app.addr);
    mesh.start(&[
        ingress(mesh.secure, TLS),
        format!("[[ingress]]\nkind = 'http'\nlisten = '{by_path}'\n{TOKEN_AUTH}\n"),
        site("public", app.addr, ""),
        site("tokens", app.addr, TOKEN_AUTH),
        site("login", app.addr, &login),
        site("staff", app.addr, "auth.client_ca = 'ca.pem'"),
        edited("assets", "Cache-Control = 'max-age=5'"),
        edited("strict", "Cache-Control = 'no-store'"),
        edited("removed", "Cache-Control = ''"),
        edited("targeted", "CDN-Cache-Control = 'max-age=5'"),
    ])?;
    let token = format!("-HX-Mesh-Token: {TOKEN}");
    let password = format!("-ualice:{TOKEN}");
    let certificate = ["--cert", "alice.pem", "--key", "alice.key"];
    let all = OVERRIDING_FIELDS.len();
    for (name, args, status, cache_control, overriding) in [
        ("public", &[][..], 200, SHARED, all),
        ("tokens", &[token.as_str()], 200, PRIVATE, 0),
        ("tokens", &[password.as_str()], 200, PRIVATE, 0),
        ("login", &["-buser=alice"], 200, PRIVATE, 0),
        ("login", &["-buser=bob"], 403, PRIVATE, 0),
        ("staff", &certificate, 200, PRIVATE, 0),
        ("assets", &[token.as_str()], 200, "max-age=5", all),
        ("strict", &[token.as_str()], 200, "no-store", 0),
        ("removed", &[token.as_str()], 200, "private", 0),
        ("targeted", &[token.as_str()], 200, PRIVATE, 1),
    ] {
        for version in ["--http1.1", "--http2"] {
            let args = [args, &[version]].concat();
            let reply = mesh.curl(&mesh.https(name, "/"), &args)?.expect(status);
            let kept = OVERRIDING_FIELDS
                .iter()
                .filter(|(field, _)| !reply.header(field).is_empty());
            assert_eq!(
                (reply.header("cache-control"), kept.count()),
                (cache_control, overriding),
                "{name} {args:?}"
            );
        }
    }
    let url = format!("http://{by_path}/client/a1/http/{}/", app.addr);
    let reply = mesh.curl(&url, &[&token])?.expect(200);
    assert_eq!(reply.header("cache-control"), PRIVATE);
    Ok(())
}

#[test]
fn responses_that_needed_an_address_are_private() -> Result {
    const FRONT: &str = "trusted_proxies = ['127.0.0.2', '127.0.0.3']";
    let app = application()?;
    let mut mesh = Websites::new()?;
    let open = mesh.plain;
    let office = mesh.secure;
    let by_path = free_port()?;
    let with = |name, keys: &str| site(name, app.addr, &format!("open = true\n{keys}"));
    mesh.start(&[
        ingress(open, FRONT),
        ingress(office, "allow_from = ['127.0.0.2']"),
        format!("[[ingress]]\nkind = 'http'\nlisten = '{by_path}'\nhosts = ['public.example.localhost']\nallow_from = ['127.0.0.2']\n"),
        "[[grant]]\nwho = ['ingress:*']\nmay = ['dial']\n".to_owned(),
        with("public", ""),
        with("office", "allow_from = ['192.0.2.0/24', '127.0.0.2']"),
        with("front", "allow_from = ['127.0.0.2/31']"),
        with("everyone", "allow_from = ['0.0.0.0/0']"),
        with("blocking", "deny_from = ['198.51.100.7']"),
        with(
            "assets",
            "allow_from = ['192.0.2.0/24']\nresponse_headers = { Cache-Control = 'max-age=5' }",
        ),
    ])?;
    for (listen, name, named_client, expected) in [
        (open, "public", "", SHARED),
        (office, "public", "", PRIVATE),
        (by_path, "public", "", PRIVATE),
        (open, "office", "192.0.2.1", PRIVATE),
        (open, "office", "", PRIVATE),
        (open, "front", "", SHARED),
        // The list would refuse the other clients that this front names.
        (open, "front", "127.0.0.3", PRIVATE),
        (open, "everyone", "192.0.2.1", SHARED),
        (open, "blocking", "192.0.2.1", SHARED),
        (open, "assets", "192.0.2.1", "max-age=5"),
    ] {
        let url = format!(
            "http://{name}.example.localhost:{}/client/a1/http/{}/",
            listen.port(),
            app.addr
        );
        // curl omits a field without a value.
        let forwarded = format!("-HX-Forwarded-For:{named_client}");
        let reply = mesh
            .curl(&url, &["--interface", "127.0.0.2", &forwarded])?
            .expect(200);
        assert_eq!(
            reply.header("cache-control"),
            expected,
            "{url} {named_client}"
        );
        assert_eq!(
            reply.header("x-accel-expires").is_empty(),
            expected == PRIVATE
        );
    }
    Ok(())
}

#[test]
fn a_cache_in_front_serves_only_public_pages_without_a_credential() -> Result {
    let app = application()?;
    let mesh = Websites::serving(&[
        site("public", app.addr, ""),
        site("tokens", app.addr, TOKEN_AUTH),
    ])?;
    let store = mesh.dir().join("cache");
    let cache = Nginx::start(
        "",
        &format!("proxy_cache_path {} keys_zone=pages:1m;", store.display()),
        &format!(
            "location / {{ proxy_pass http://{}; proxy_set_header Host $host; proxy_cache pages;
             proxy_cache_key $host$uri; add_header X-Cache $upstream_cache_status; }}",
            mesh.plain
        ),
    )?;
    let token = format!("-HAuthorization: Bearer {TOKEN}");
    for (name, status, from_cache) in [("public", 200, "HIT"), ("tokens", 401, "")] {
        let url = format!("http://{name}.example.localhost:{}/", cache.addr.port());
        mesh.curl(&url, &[&token])?.expect(200);
        let reply = mesh.curl(&url, &[])?.expect(status);
        assert_eq!(reply.header("x-cache"), from_cache);
    }
    Ok(())
}
