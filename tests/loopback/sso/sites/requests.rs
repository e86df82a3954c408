//! Which requests begin a login, and what the application and the logs receive.

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::sso::WEB_SECRET;
use serde_json::json;

use super::visitor::{NAVIGATION, WEBSOCKET};
use super::{Company, FOR_OPS, TOKEN};

const ALICE: [&str; 3] = ["sso-alice", "alice@example.com", "ops"];

/// Many applications take an underscore for a hyphen.
const FORGED: [&str; 5] = [
    "X-Forwarded-User: forged",
    "x-forwarded-user: forged",
    "X-Forwarded-Email: forged",
    "X-Forwarded-Groups: forged",
    "X_Forwarded_User: forged",
];

#[test]
fn the_application_learns_the_person_and_no_secret() -> Result {
    let sites = [
        ("wiki", FOR_OPS),
        ("wiki", "path = '/public'\nopen = true"),
        ("wiki", "path = '/hooks'\nauth.tokens_file = 'tokens'"),
        (
            "api",
            "auth = { sso = ['group:ops'], tokens_file = 'tokens' }\nopen_preflight = true",
        ),
        ("login", "open = true"),
    ];
    Company::start("[log]\nlevel = 'debug'", &sites)?.run(&[
        only_navigations_are_redirected,
        clients_cannot_forge_the_identity,
        targets_and_logs_see_no_cookie_of_the_login,
        shared_caches_may_store_only_open_paths,
        browsers_revalidate_protected_pages,
        programs_use_tokens,
        pages_of_other_origins_cannot_use_a_ticket,
        preflights_pass_only_where_they_are_open,
    ])
}

fn only_navigations_are_redirected(company: &Company) -> Result {
    let (html, dials) = (
        "Accept: text/html,*/*;q=0.8",
        company.application.accepted(),
    );
    for (method, fields, status) in [
        ("GET", &NAVIGATION[..], 302),
        ("GET", &[html], 302),
        ("GET", &["Accept: */*"], 401),
        ("GET", &["Accept: application/json"], 401),
        (
            "GET",
            &[html, "Sec-Fetch-Dest: iframe", "Sec-Fetch-Mode: navigate"],
            401,
        ),
        (
            "GET",
            &[html, "Sec-Fetch-Dest: empty", "Sec-Fetch-Mode: cors"],
            401,
        ),
        ("GET", &["Sec-Fetch-Dest: image"], 401),
        ("GET", &WEBSOCKET, 401),
        ("POST", &NAVIGATION, 401),
    ] {
        let reply = company
            .visitor()
            .send(method, &company.url("wiki", "/"), fields)?;
        assert_eq!(reply.status, status, "{method} {fields:?}");
        assert_eq!(reply.header("set-cookie").is_empty(), status == 401);
        assert!(
            !reply.header("www-authenticate").contains("Basic"),
            "a browser would ask for a password"
        );
    }
    assert_eq!(company.application.accepted(), dials);
    Ok(())
}

fn clients_cannot_forge_the_identity(company: &Company) -> Result {
    let (mut alice, mut stranger, url) = (
        company.logged_in("wiki")?,
        company.visitor(),
        company.url("wiki", "/"),
    );
    stranger.send("GET", &url, &FORGED)?.expect(401);
    for fields in [
        &FORGED[..],
        &["Connection: x-forwarded-user, x-forwarded-email, x-forwarded-groups"],
    ] {
        let reply = alice.send("GET", &url, fields)?;
        assert_eq!(reply.identity(), ALICE);
        assert!(!reply.text.contains("forged"), "{reply:?}");
    }
    let token = format!("X-Mesh-Token: {TOKEN}");
    for (name, path) in [("wiki", "/public"), ("wiki", "/hooks"), ("api", "/")] {
        let reply = stranger.send(
            "GET",
            &company.url(name, path),
            &[&FORGED[..], &[&token]].concat(),
        )?;
        assert_eq!(reply.identity(), [""; 3]);
        assert!(!reply.text.contains("forged"), "{reply:?}");
    }
    Ok(())
}

fn targets_and_logs_see_no_cookie_of_the_login(company: &Company) -> Result {
    let (mut alice, mut secrets) = (company.logged_in("wiki")?, vec![WEB_SECRET.to_owned()]);
    for (name, path) in [("login", "/"), ("wiki", "/public"), ("wiki", "/last-page")] {
        secrets.extend(
            alice
                .cookies(name)
                .values()
                .filter(|it| it.len() > 16)
                .cloned(),
        );
        let url = company.url(name, path);
        assert_eq!(alice.fetch(&url)?.echoed()["headers"].get("cookie"), None);
        let more = ["Cookie: a=1; __Host-mesh-return=x; __Host-own=2"];
        assert_eq!(
            alice.send("GET", &url, &more)?.echoed()["headers"]["cookie"],
            json!(["a=1; __Host-own=2"])
        );
    }
    let line = company.log_line("path=/last-page")?.replace('"', "");
    assert!(
        line.contains("principal=user:sso-alice") && line.contains("groups=ops"),
        "{line}"
    );

    // Repeated steps fail, and their errors are logged too.
    for step in &alice.history[3..5] {
        let reply = alice.clone().send("POST", step, &[])?;
        company.visitor().step(step)?;
        assert_ne!(reply.status, 200, "{reply:?}");
    }
    // Logs are written in the background. Each proxy's earlier lines are complete once this one has arrived.
    for proxy in 0..2 {
        let path = format!("/after-the-errors-{proxy}");
        alice.fetch(&company.url("wiki", &path))?.echoed();
        company.log_line(&format!("path={path}"))?;
    }
    ensure!(secrets.len() > 3, "the cookies are missing: {secrets:?}");
    for step in &alice.history[3..5] {
        let (_, query) = step.split_once('?').context("no query")?;
        let values = query.split('&').filter_map(|pair| pair.split_once('='));
        secrets.extend(
            values
                .filter(|(_, value)| value.len() > 32)
                .map(|(_, value)| value.to_owned()),
        );
    }
    company.logs_lack(&secrets)
}

fn shared_caches_may_store_only_open_paths(company: &Company) -> Result {
    let mut alice = company.logged_in("wiki")?;
    for (path, expected) in [("/", "private"), ("/public", "")] {
        assert_eq!(
            alice
                .fetch(&company.url("wiki", path))?
                .header("cache-control"),
            expected
        );
    }
    Ok(())
}

fn browsers_revalidate_protected_pages(company: &Company) -> Result {
    let mut alice = company.logged_in("wiki")?;
    for (path, expected) in [("/", "private, no-cache"), ("/public", "")] {
        let reply = alice.send("GET", &company.url("wiki", path), &NAVIGATION)?;
        assert_eq!(reply.expect(200).header("cache-control"), expected);
    }
    Ok(())
}

fn programs_use_tokens(company: &Company) -> Result {
    let (mut program, url) = (company.visitor(), company.url("api", "/by-token"));
    for name in ["X-Mesh-Token:", "Authorization: Bearer"] {
        let field = format!("{name} {TOKEN}");
        assert!(
            !program
                .send("POST", &url, &[&field])?
                .expect(200)
                .text
                .contains(TOKEN)
        );
        program
            .send("POST", &url, &[&format!("{field}0")])?
            .expect(401);
        program
            .send("POST", &company.url("wiki", "/"), &[&field])?
            .expect(401);
    }
    assert!(
        company
            .log_line("path=/by-token status=200")?
            .contains("token:ci")
    );

    let reply =
        company
            .logged_in("api")?
            .send("GET", &url, &["Authorization: Bearer of-the-page"])?;
    assert_eq!(reply.identity(), ALICE);
    assert_eq!(
        reply.echoed()["headers"]["authorization"][0],
        "Bearer of-the-page"
    );
    company
        .logged_in("wiki")?
        .fetch(&company.url("wiki", "/hooks"))?
        .expect(401);
    Ok(())
}

/// Browsers send the cookies of a site with the requests of its sibling's pages.
fn pages_of_other_origins_cannot_use_a_ticket(company: &Company) -> Result {
    let mut alice = company.logged_in("wiki")?;
    let [own, sibling] = ["wiki", "api"].map(|it| format!("Origin: {}", company.url(it, "")));
    let same_site = "Sec-Fetch-Site: same-site";
    for (method, path, fields, source, status) in [
        ("POST", "/", &[][..], &*own, 200),
        ("POST", "/", &[], &sibling, 403),
        ("GET", "/upgrade", &WEBSOCKET, &own, 101),
        ("GET", "/upgrade", &WEBSOCKET, &sibling, 403),
        ("GET", "/", &NAVIGATION, "Sec-Fetch-Site: cross-site", 200),
        ("POST", "/", &NAVIGATION, same_site, 403),
        ("GET", "/", &["Sec-Fetch-Dest: script"], same_site, 403),
    ] {
        let reply = alice.send(
            method,
            &company.url("wiki", path),
            &[fields, &[source]].concat(),
        )?;
        assert_eq!(reply.status, status, "{method} {fields:?} {source}");
    }

    // With the form of another domain, a browser sends no cookie.
    let url = company.url("wiki", "/");
    for (mut visitor, source, status) in [
        (alice, same_site, 403),
        (company.visitor(), "Sec-Fetch-Site: cross-site", 401),
    ] {
        visitor
            .send("POST", &url, &[&NAVIGATION[..], &[source]].concat())?
            .expect_page(status, &["This request came from another site"]);
    }
    Ok(())
}

fn preflights_pass_only_where_they_are_open(company: &Company) -> Result {
    let origin = format!("Origin: {}", company.url("login", ""));
    for (name, status) in [("api", 200), ("wiki", 401)] {
        let fields = [&origin, "Access-Control-Request-Method: PUT"];
        company
            .visitor()
            .send("OPTIONS", &company.url(name, "/"), &fields)?
            .expect(status);
    }
    Ok(())
}
