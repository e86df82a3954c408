//! Whom a site admits: groups, names, paths, wildcards and shares.

use mesh_harness::Result;
use mesh_harness::binary::{self, Process};
use mesh_harness::sso::browser::parameter;
use mesh_harness::sso::{CONTACT, Laptop};

use super::{Company, FOR_OPS, FRESH_COOKIE, TICKET_COOKIE, host};

#[test]
fn a_site_admits_only_its_people() -> Result {
    let shares = format!(
        "[[site]]\nname = '{}'\nagent = '{{}}'\ntarget = 'service:share'\n{FOR_OPS}",
        host("*.share")
    );
    let sites = [
        ("wiki", FOR_OPS),
        ("wiki", "path = '/budget'\nauth.sso = ['group:finance']"),
        ("tools", "path = '/admin'\nauth.sso = ['group:ops']"),
        ("blog", "open = true"),
        ("blog", "path = '/admin'\nauth.sso = ['group:ops']"),
        ("named", "auth.sso = ['user:sso-carol', 'user:sso-al']"),
        ("all", "auth.sso = ['user:*']"),
        ("closed", "auth.sso = []"),
        (
            "*.apps",
            "auth = { sso = ['group:ops'], sso_owns_wildcard = true }",
        ),
    ];
    Company::start(&shares, &sites)?.run(&[
        entries_decide_for_each_path,
        other_spellings_do_not_reach_a_protected_path,
        an_outsider_gets_a_page_and_can_switch,
        a_new_member_needs_no_logout,
        a_logout_concerns_one_host,
        a_ticket_opens_one_name_of_a_wildcard,
        only_a_running_share_gets_a_ticket,
        a_site_is_no_grant_of_dial,
    ])
}

fn entries_decide_for_each_path(company: &Company) -> Result {
    for (name, path, statuses) in [
        ("wiki", "/", [200, 403]),
        ("wiki", "/budget/2030", [403, 200]),
        ("tools", "/admin/", [200, 403]),
        ("blog", "/admin/", [200, 403]),
        ("named", "/", [403, 200]),
        ("all", "/", [200, 200]),
        ("closed", "/", [403, 403]),
    ] {
        for ((person, group), status) in [("alice", "platform-ops"), ("carol", "finance")]
            .into_iter()
            .zip(statuses)
        {
            company.set_person(person, &[group]);
            let (mut visitor, url) = (company.visitor(), company.url(name, path));
            visitor.fetch(&url)?.expect(401);
            visitor.open(&url)?.expect(status);
            visitor.fetch(&url)?.expect(status);
        }
    }
    // One login serves all paths of a host.
    company.set_person("erin", &["platform-ops", "finance"]);
    let reply = company
        .logged_in("wiki")?
        .fetch(&company.url("wiki", "/budget"))?;
    assert_eq!(reply.identity()[2], "finance,ops");
    Ok(())
}

fn other_spellings_do_not_reach_a_protected_path(company: &Company) -> Result {
    let mut alice = company.logged_in("wiki")?;
    for (name, paths) in [
        ("wiki", ["/budget", "/x/../budget", "//budget", "/%62udget"]),
        (
            "blog",
            [
                "/admin",
                "/.well-known/mesh/../../admin",
                "//admin",
                "/%61dmin",
            ],
        ),
    ] {
        for path in paths {
            let reply = alice.fetch(&company.url(name, path))?;
            assert!((400..500).contains(&reply.status), "{reply:?}");
        }
        let destination = format!("Destination: {}", company.url(name, paths[0]));
        for (method, path, field) in [
            ("MOVE", "/page", &*destination),
            ("PROPFIND", "/", "Depth: infinity"),
        ] {
            let reply = alice.send(method, &company.url(name, path), &[field])?;
            assert!((400..500).contains(&reply.status), "{reply:?}");
        }
    }
    Ok(())
}

fn an_outsider_gets_a_page_and_can_switch(company: &Company) -> Result {
    let (mut visitor, url, before) = (
        company.visitor(),
        company.url("wiki", "/plans?a=1&b=2"),
        company.logins(),
    );
    company.set_person("frank", &["finance"]);
    let page = visitor.open(&url)?;
    page.expect_page(
        403,
        &["You do not have access", "frank@example.com", CONTACT],
    );
    assert_eq!(company.logins(), before + 1);
    assert!(
        company
            .log_line("path=/plans status=403")?
            .contains("user:sso-frank")
    );
    let report = company.sites.admin(
        &format!("explain {url} --as user:sso-frank,group:finance,sso"),
        1,
    )?;
    assert!(report.contains("auth.sso"), "{report}");

    company.provider.reset();
    let switch = visitor.open_until(&page.link("Use another account"), "/authorize")?;
    assert_eq!(parameter(&switch, "prompt").unwrap(), "login");
    let reply = visitor.open(&switch)?;
    assert_eq!([&reply.identity()[0], &reply.url], ["sso-alice", &url]);
    Ok(())
}

fn a_new_member_needs_no_logout(company: &Company) -> Result {
    let (mut alice, url) = (company.logged_in("wiki")?, company.url("wiki", "/budget"));
    for (group, status) in [("platform-ops", 403), ("finance", 200)] {
        company.set_person("alice", &[group]);
        // A browser removes it after some seconds.
        alice.cookies("wiki").remove(FRESH_COOKIE).unwrap();
        let before = company.logins();
        alice.open(&url)?.expect(status);
        assert_eq!(company.logins(), before + 1);
    }
    Ok(())
}

fn a_logout_concerns_one_host(company: &Company) -> Result {
    let (mut alice, [wiki, other]) = (
        company.logged_in("wiki")?,
        ["wiki", "all"].map(|it| company.url(it, "/")),
    );
    alice.open(&other)?.echoed();
    alice
        .open(&company.url("wiki", "/.well-known/mesh/logout"))?
        .expect_page(200, &["You have logged out"]);
    alice.fetch(&wiki)?.expect(401);
    alice.fetch(&other)?.echoed();
    // The browser's history still has the ticket.
    alice.step(&alice.history[4].clone())?;
    alice.fetch(&wiki)?.expect(401);

    // Otherwise the provider's session would log the next person at this browser in.
    for prompt in [Some("login"), None] {
        alice.open_until(&wiki, "/authorize")?;
        let at_provider = alice.open_until(&wiki, "/authorize")?;
        assert_eq!(parameter(&at_provider, "prompt").as_deref(), prompt);
        alice.open(&at_provider)?.echoed();
        alice
            .cookies("wiki")
            .retain(|name, _| name != TICKET_COOKIE && name != FRESH_COOKIE);
    }
    Ok(())
}

fn a_ticket_opens_one_name_of_a_wildcard(company: &Company) -> Result {
    let mut alice = company.logged_in("one.apps")?;
    let cookies = alice.cookies("one.apps").clone();
    for (name, status) in [
        ("one.apps", 200),
        ("ONE.apps", 200),
        ("two.apps", 401),
        ("x.one.apps", 401),
        ("wiki", 401),
    ] {
        alice.cookies(name).clone_from(&cookies);
        for _proxy in 0..2 {
            alice.fetch(&company.url(name, "/"))?.expect(status);
        }
    }
    Ok(())
}

fn only_a_running_share_gets_a_ticket(company: &Company) -> Result {
    // The agent `a1` is connected, but shares nothing.
    for name in ["laptop.share", "a1.share"] {
        let page = company.visitor().open(&company.url(name, "/"))?;
        page.expect_page(503, &[]);
        assert!(page.url.contains("/callback?"), "{page:?}");
    }
    let fleet = &company.sites.fleet;
    let bundle = format!(
        "certs bundle agent laptop --dir . --proxy {} --output laptop.join",
        fleet.proxies[0].quic
    );
    binary::must(fleet.dir(), &Vec::from_iter(bundle.split(' ')))?;
    let mut share = Process::start(
        fleet.dir(),
        &[
            "share",
            "--join",
            "laptop.join",
            &company.application.addr.to_string(),
        ],
    )?;
    share.wait_for_log("until Ctrl-C")?;
    company.sites.wait_for_agent("laptop service:share")?;

    let mut alice = company.logged_in("laptop.share")?;
    assert_eq!(
        alice
            .fetch(&company.url("laptop.share", "/page"))?
            .identity()[0],
        "sso-alice"
    );
    share.wait_for_log("GET /page 200")?;
    assert!(!share.log().contains("/ticket"), "{}", share.log());
    *alice.cookies("a1.share") = alice.cookies("laptop.share").clone();
    alice.fetch(&company.url("a1.share", "/"))?.expect(401);
    Ok(())
}

fn a_site_is_no_grant_of_dial(company: &Company) -> Result {
    let (mut alice, fleet) = (company.logged_in("wiki")?, &company.sites.fleet);
    fleet
        .pki
        .write_user(fleet.dir(), "alice", "user:sso-alice,group:ops,sso")?;
    let forward = format!(
        "forward --stdio a1/{} --identity {}/alice.pem --proxy {}",
        company.application.addr,
        fleet.dir().display(),
        fleet.proxies[0].quic
    );
    Laptop::new()?.mesh(&forward, 1, "may not dial")?;

    // Nor does her own grant replace that of the ingress.
    company
        .sites
        .edit_proxies("'ingress:*'", "'ingress:127.0.0.1:1', 'group:ops'")?;
    alice.fetch(&company.url("wiki", "/"))?.expect(403);
    company.log_line("group:ops can bypass the login")?;
    Ok(())
}
