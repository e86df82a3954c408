//! The client for websites is separate from that of `mesh login`, and only proxies use it. `web_client.rs` has the
//! cases that need no site.

use std::fs;

use mesh_api::sso::web::{CALLBACK_PATH, REDEEM_PATH, START_PATH};
use mesh_harness::Result;
use mesh_harness::sso::browser::with_parameter;
use mesh_harness::sso::{CLIENT_ID, Provider};
use serde_json::json;

use super::{Company, FOR_OPS, TICKET_COOKIE, host};

#[test]
fn tickets_go_only_through_proxies_to_their_sites() -> Result {
    let renewals = format!(
        "[[site]]\nname = '{}'\nagent = 'signer'\ntarget = 'service:renew'",
        host("renew")
    );
    Company::start(&renewals, &[("wiki", FOR_OPS)])?.run(&[
        visitors_cannot_use_the_routes,
        a_code_of_mesh_login_buys_no_ticket,
        configs_that_would_leak_tickets_are_invalid,
    ])
}

fn visitors_cannot_use_the_routes(company: &Company) -> Result {
    for path in [START_PATH, REDEEM_PATH] {
        let reply = company
            .visitor()
            .send("POST", &company.url("renew", path), &[])?;
        assert!(reply.expect(403).text.contains("only proxies"), "{reply:?}");
    }
    Ok(())
}

fn a_code_of_mesh_login_buys_no_ticket(company: &Company) -> Result {
    company
        .provider
        .register(&company.url("login", CALLBACK_PATH));
    company.provider.set(|it| it.shares_codes = true);
    let mut visitor = company.visitor();
    let url = visitor.open_until(&company.url("wiki", "/"), "/authorize")?;
    visitor
        .open(&with_parameter(&url, "client_id", CLIENT_ID)?)?
        .expect_page(403, &["(aud)"]);
    assert!(!visitor.cookies("wiki").contains_key(TICKET_COOKIE));
    Ok(())
}

fn configs_that_would_leak_tickets_are_invalid(company: &Company) -> Result {
    let (fleet, wiki) = (&company.sites.fleet, host("wiki"));
    for (old, new, code, texts) in [
        (&*wiki, "*", 2, ["auth.sso", "a host name"]),
        (&wiki, "*.apps.test", 2, ["auth.sso", "sso_owns_wildcard"]),
        ("login_url", "#", 2, ["auth.sso", "login_url"]),
        ("https://", "http://", 2, ["login_url", "https://"]),
        (&wiki, &host("login"), 0, ["login_url", "two host names"]),
    ] {
        fleet.write(
            "changed.toml",
            &fs::read_to_string(fleet.dir().join("proxy-1.toml"))?.replace(old, new),
        )?;
        let (output, errors) =
            fleet.exits(&["config", "check", "--config", "changed.toml"], code)?;
        let output = output + &errors;
        assert!(texts.iter().all(|it| output.contains(it)), "{output}");
    }
    Ok(())
}

#[test]
fn pairwise_subjects_give_no_names_at_sites() -> Result {
    let mut company = Company::start("", &[("wiki", FOR_OPS)])?;
    company
        .provider
        .set(|it| it.discovery = json!({"subject_types_supported": ["pairwise"]}));
    // The signer has cached the discovery document.
    company.sites.stop_signer()?;
    company.sites.start_signer()?;
    company.logged_in("wiki")?;
    company.sites.configure_signer("name_claim = 'sub'")?;
    company
        .visitor()
        .open(&company.url("wiki", "/"))?
        .expect_page(503, &["The login is unavailable"]);
    assert!(company.log_line("pairwise")?.contains("sso.name_claim"));
    Ok(())
}

#[test]
fn the_client_can_have_its_own_issuer_and_its_secret_can_expire() -> Result {
    let (company, second) = (
        Company::start("", &[("wiki", FOR_OPS)])?,
        Provider::start()?,
    );
    company
        .sites
        .configure_signer(&format!("web_issuer = '{}'", second.issuer()))?;
    company.logged_in("wiki")?;
    assert_eq!((company.logins(), second.requests("/authorize")), (0, 1));

    second.set(|it| it.web_secret = "next".into());
    company
        .visitor()
        .open(&company.url("wiki", "/"))?
        .expect_page(403, &["invalid_client"]);
    company
        .log_line("correct sso.web_client_secret_file")
        .map(drop)
}
