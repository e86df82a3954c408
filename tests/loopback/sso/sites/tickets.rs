//! What counts as a ticket, and what a ticket contains.

use std::fs;

use certs::Validity;
use mesh_harness::Result;
use mesh_harness::pki::Pki;
use mesh_harness::processes::CLUSTER;
use mesh_harness::sso::{ticket, unix_seconds};

use super::visitor::NAVIGATION;
use super::{BROWSER_COOKIE, Company, FOR_OPS, TICKET_COOKIE, host};

#[test]
fn only_a_valid_ticket_of_the_authority_counts() -> Result {
    let for_all_teams = format!("auth.sso = {:?}", teams().map(|it| format!("group:{it}")));
    let sites = [
        ("wiki", FOR_OPS),
        ("all", "auth.sso = ['user:*']"),
        (&long_name(), &for_all_teams),
    ];
    Company::start("", &sites)?.run(&[
        a_ticket_needs_the_cookie_of_its_browser,
        ordinary_certificates_are_no_tickets,
        a_ticket_counts_only_during_its_validity,
        a_rotation_of_the_authority_applies,
        the_texts_of_a_ticket_stay_text,
        many_groups_fit_into_cookies,
    ])
}

/// With `ops`, these are the most groups that a person can have. Their names are as long as possible.
fn teams() -> [String; 31] {
    std::array::from_fn(|number| format!("team-{number:058}"))
}

fn long_name() -> String {
    ["a", "b", "c"].map(|it| it.repeat(63)).join(".")
}

/// Returns the status for these certificates at the site `all`.
fn present(company: &Company, pem: &str) -> Result<u16> {
    let field = ticket::cookie_field(pem)?;
    Ok(company
        .visitor()
        .send("GET", &company.url("all", "/"), &[&field])?
        .status)
}

fn sign(pki: &Pki, validity: &Validity) -> Result<String> {
    Ok(ticket::content("sso-alice", &[], &host("all"))?.sign(pki.authority(), validity)?)
}

/// Both proxies have both tickets in their caches.
fn a_ticket_needs_the_cookie_of_its_browser(company: &Company) -> Result {
    let (mut alice, mut other) = (company.logged_in("wiki")?, company.logged_in("wiki")?);
    let (ticket, url) = (
        alice.cookies("wiki")[TICKET_COOKIE].clone(),
        company.url("wiki", "/"),
    );
    for (name, value) in [
        (BROWSER_COOKIE, None),
        (
            BROWSER_COOKIE,
            Some(other.cookies("wiki")[BROWSER_COOKIE].as_str()),
        ),
        (TICKET_COOKIE, None),
        (TICKET_COOKIE, Some("")),
        (TICKET_COOKIE, Some(&ticket[..ticket.len() - 4])),
        (TICKET_COOKIE, Some(&format!("{ticket}AAAA"))),
    ] {
        let mut changed = alice.clone();
        changed.cookies("wiki").remove(name);
        changed
            .cookies("wiki")
            .extend(value.map(|it| (name.to_owned(), it.to_owned())));
        assert_eq!(changed.fetch(&url)?.status, 401, "{name}={value:?}");
    }
    alice.fetch(&url)?.echoed();
    Ok(())
}

fn ordinary_certificates_are_no_tickets(company: &Company) -> Result {
    let fleet = &company.sites.fleet;
    fleet
        .pki
        .write_user(fleet.dir(), "login", "user:sso-alice,group:ops,sso")?;
    let valid = sign(&fleet.pki, &Validity::days(1)?)?;
    assert_eq!(present(company, &valid)?, 200);
    for name in ["login", "admin", "a1", "signer", "proxy-1", "ca"] {
        let pem = fs::read_to_string(fleet.dir().join(format!("{name}.pem")))?;
        assert_eq!(present(company, &pem)?, 401, "{name}");
        assert_eq!(present(company, &(pem + &valid))?, 401, "{name}");
    }
    Ok(())
}

fn a_ticket_counts_only_during_its_validity(company: &Company) -> Result {
    let now = unix_seconds().cast_signed();
    for (start, end, status) in [(-20, 3600, 200), (-20, -2, 401), (3600, 7200, 401)] {
        let pem = sign(
            &company.sites.fleet.pki,
            &Validity::between(now + start, now + end)?,
        )?;
        assert_eq!(present(company, &pem)?, status, "{start} to {end}");
    }
    Ok(())
}

fn a_rotation_of_the_authority_applies(company: &Company) -> Result {
    let (sites, second) = (&company.sites, Pki::new(CLUSTER)?);
    let pem = sign(&second, &Validity::days(1)?)?;
    assert_eq!(present(company, &pem)?, 401);
    sites.fleet.write(
        "both.pem",
        &[&sites.fleet.pki, &second]
            .map(|it| it.authority().ca_pem())
            .concat(),
    )?;
    sites.edit_proxies("ca.pem", "both.pem")?;
    assert_eq!(present(company, &pem)?, 200);
    sites.edit_proxies("both.pem", "ca.pem")?;
    assert_eq!(present(company, &pem)?, 401);
    Ok(())
}

fn the_texts_of_a_ticket_stay_text(company: &Company) -> Result {
    let mut content = ticket::content("sso-alice", &[], &host("wiki"))?;
    (content.address, content.contact) =
        ("<script>@example.com".into(), "<script>{{title}}".into());
    let field = ticket::cookie_field(
        &content.sign(company.sites.fleet.pki.authority(), &Validity::days(1)?)?,
    )?;
    let page = company.visitor().send(
        "POST",
        &company.url("wiki", "/"),
        &[&NAVIGATION[..], &[&field]].concat(),
    )?;
    page.expect_page(
        403,
        &["&lt;script&gt;@example.com", "&lt;script&gt;{{title}}"],
    );
    assert!(!page.text.contains("<script>"), "{page:?}");
    Ok(())
}

fn many_groups_fit_into_cookies(company: &Company) -> Result {
    let rules = teams()
        .map(|it| format!("[[sso.group]]\nname = '{it}'\nclaims = {{ groups = 'staff' }}\n"));
    company.sites.configure_signer(&rules.concat())?;
    let unused = Vec::from_iter((0..300).map(|it| format!("department-{it}")));
    let groups = unused
        .iter()
        .map(String::as_str)
        .chain(["staff", "platform-ops"]);
    company.set_person(&"a".repeat(50), &Vec::from_iter(groups));
    for (name, groups, cookies) in [
        ("all", "", 1),
        ("wiki", "ops", 1),
        (&long_name(), &teams().join(","), 2),
    ] {
        let mut visitor = company.visitor();
        let reply = visitor.open(&company.url(name, "/"))?;
        assert_eq!(reply.identity()[2], groups);
        assert_eq!(reply.echoed()["headers"].get("cookie"), None);
        let parts = visitor
            .cookies(name)
            .keys()
            .filter(|it| it.starts_with(TICKET_COOKIE));
        assert_eq!(parts.count(), cookies);
    }
    Ok(())
}
