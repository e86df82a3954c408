//! The redirects of a login: where they lead, and how a failed round ends.

use mesh_harness::Result;
use mesh_harness::sso::browser::{parameter, with_parameter};
use mesh_harness::sso::{CONTACT, Health};

use super::visitor::with_state;
use super::{Company, FOR_OPS, TICKET_COOKIE, host};

#[test]
fn a_login_ends_at_the_first_url_or_at_a_page() -> Result {
    let company = Company::start("", &[("wiki", FOR_OPS), ("docs", FOR_OPS)])?;
    company.run(&[
        one_round_returns_to_the_first_url,
        long_urls_survive,
        unfinished_logins_leave_no_pile_of_cookies,
        racing_tabs_all_arrive,
        a_logout_voids_the_tickets_of_all_tabs,
        posted_forms_add_no_cookies,
        responses_fit_into_the_buffer_of_nginx,
        a_lost_cookie_restarts_the_login,
        a_browser_without_cookies_ends_at_a_page,
        a_bookmark_of_the_providers_page_works,
        a_reloaded_callback_is_no_refusal,
        refusals_end_at_a_page,
        an_outage_of_the_provider_ends_at_a_page,
    ])
}

#[test]
fn a_login_leads_only_to_its_own_site_and_browser() -> Result {
    let sites = [
        ("wiki", FOR_OPS),
        ("docs", "auth = { sso = ['group:ops'], sso_port = 9443 }"),
        (
            "*.apps",
            "auth = { sso = ['group:ops'], sso_owns_wildcard = true }",
        ),
        ("public.apps", "open = true"),
        ("api", "auth.tokens_file = 'tokens'"),
        ("*", "open = true"),
    ];
    Company::start("", &sites)?.run(&[
        the_login_host_returns_only_to_sites_with_sso,
        the_return_uses_the_configured_port,
        a_site_returns_only_to_its_own_paths,
        a_code_counts_only_with_its_browser_and_state,
        a_link_with_a_ticket_logs_no_other_browser_in,
        malformed_steps_end_at_a_page,
        a_site_that_has_become_open_passes_no_ticket_on,
    ])
}

fn one_round_returns_to_the_first_url(company: &Company) -> Result {
    let (mut visitor, path) = (
        company.visitor(),
        "/a%20b/c%2Bd?q=1+2&next=%2Fx%3Fy&state=own",
    );
    assert_eq!(
        visitor.open(&company.url("wiki", path))?.echoed()["path"],
        path
    );
    let callback = company.url("login", "/.well-known/mesh/callback");
    let steps = visitor.history[1..]
        .iter()
        .filter_map(|it| it.split('?').next());
    assert_eq!(
        Vec::from_iter(steps),
        [
            &company.url("login", "/.well-known/mesh/login"),
            &format!("{}/authorize", company.provider.issuer()),
            &callback,
            &company.url("wiki", "/.well-known/mesh/ticket"),
            &company.url("wiki", "/a%20b/c%2Bd"),
        ]
    );

    let first = visitor.history[2].clone();
    let second = visitor.open_until(&company.url("docs", "/"), "/authorize")?;
    for url in [&first, &second] {
        assert_eq!(parameter(url, "client_id").unwrap(), "mesh-web");
        assert_eq!(parameter(url, "redirect_uri").unwrap(), callback);
        assert_eq!(parameter(url, "prompt"), None);
    }
    for name in ["nonce", "code_challenge"] {
        assert_ne!(parameter(&first, name), parameter(&second, name));
    }
    Ok(())
}

fn long_urls_survive(company: &Company) -> Result {
    for (bytes, keeps_query) in [(1000, true), (1100, true), (1990, true), (2000, false)] {
        let (mut visitor, path) = (
            company.visitor(),
            format!("/board?{}", "a=%22;b,c&".repeat(bytes / 10)),
        );
        let expected = if keeps_query { &path } else { "/board" };
        assert_eq!(
            visitor.open(&company.url("wiki", &path))?.echoed()["path"],
            expected
        );
        assert!(
            visitor.history[2].len() < 4096,
            "providers refuse such a URL"
        );
        assert!(!visitor.cookies("wiki").contains_key("__Host-mesh-return"));
    }
    // A long URL that waits does not replace that of another tab.
    let (mut visitor, long) = (company.visitor(), format!("/board?{}", "a".repeat(1900)));
    let waiting = visitor.open_until(&company.url("wiki", &long), "/authorize")?;
    assert_eq!(
        visitor.open(&company.url("wiki", "/short"))?.echoed()["path"],
        "/short"
    );
    assert_eq!(visitor.open(&waiting)?.echoed()["path"], long);
    Ok(())
}

fn unfinished_logins_leave_no_pile_of_cookies(company: &Company) -> Result {
    let (mut visitor, mut tabs) = (company.visitor(), Vec::new());
    for tab in 0..5 {
        let url = company.url("wiki", &format!("/{tab}"));
        tabs.push((visitor.open_until(&url, "/authorize")?, url));
    }
    assert_eq!(
        ["wiki", "login"].map(|it| visitor.cookies(it).len()),
        [1, 1]
    );
    let before = company.logins();
    for (at_provider, url) in tabs {
        assert_eq!(visitor.open(&at_provider)?.expect(200).url, url);
    }
    assert_eq!(company.logins(), before + 5, "no tab has to begin again");
    Ok(())
}

/// The tabs get different secrets at the sites, and also at the login host.
fn racing_tabs_all_arrive(company: &Company) -> Result {
    let urls = [
        ("wiki", "/1"),
        ("wiki", "/2"),
        ("docs", "/3"),
        ("docs", "/4"),
    ]
    .map(|(name, path)| company.url(name, path));
    for seed in 0..10 {
        let before = company.logins();
        for (tab, url) in company.visitor().open_tabs(&urls, seed)?.iter().zip(&urls) {
            assert_eq!((tab.status, &tab.url), (200, url), "seed {seed}");
        }
        assert_eq!(company.logins(), before + urls.len(), "seed {seed}");
    }
    Ok(())
}

fn a_logout_voids_the_tickets_of_all_tabs(company: &Company) -> Result {
    let (mut visitor, url) = (company.visitor(), company.url("wiki", "/"));
    visitor.open_tabs(&[url.clone(), url.clone(), url.clone()], 0)?;
    let mut links = visitor.history.clone();
    links.retain(|it| it.contains("ticket="));
    assert_eq!(links.len(), 3);
    visitor.open(&company.url("wiki", "/.well-known/mesh/logout"))?;
    for link in links {
        visitor.step(&link)?;
        visitor.fetch(&url)?.expect(401);
    }
    Ok(())
}

fn responses_fit_into_the_buffer_of_nginx(company: &Company) -> Result {
    let mut visitor = company.visitor();
    let cookies = (0..100).map(|it| (format!("__Host-mesh-login-{it:06}"), format!("{it:043}")));
    visitor.cookies("wiki").extend(cookies);
    let longest = company.url("wiki", &format!("/{}", "a".repeat(1999)));
    let ticket = visitor.open_until(&longest, "/ticket")?;
    for url in [
        longest,
        ticket,
        company.url("wiki", "/.well-known/mesh/logout"),
    ] {
        let reply = visitor.step(&url)?;
        let lines = reply
            .headers
            .iter()
            .map(|(name, value)| name.as_str().len() + value.len() + 4);
        let bytes: usize = lines.sum();
        assert!((2000..4050).contains(&bytes), "{bytes} bytes: {reply:?}");
    }
    Ok(())
}

fn posted_forms_add_no_cookies(company: &Company) -> Result {
    for step in ["/login", "/ticket"] {
        let url = company
            .visitor()
            .open_until(&company.url("wiki", "/"), step)?;
        let reply = company.visitor().send("POST", &url, &[])?;
        assert_eq!(reply.expect(302).header("set-cookie"), "");
    }
    Ok(())
}

fn a_lost_cookie_restarts_the_login(company: &Company) -> Result {
    for names in [&["login"][..], &["wiki"], &["login", "wiki"]] {
        let (mut visitor, before) = (company.visitor(), company.logins());
        let callback = visitor.open_until(&company.url("wiki", "/page"), "/callback")?;
        for name in names {
            visitor.cookies(name).clear();
        }
        assert_eq!(visitor.open(&callback)?.echoed()["path"], "/page");
        assert_eq!(company.logins(), before + 1 + names.len());
    }
    Ok(())
}

fn a_browser_without_cookies_ends_at_a_page(company: &Company) -> Result {
    for names in [&["wiki"][..], &["login"], &["wiki", "login"]] {
        let (mut visitor, before) = (company.visitor(), company.logins());
        visitor.blocked.extend(names.iter().map(|it| host(it)));
        let page = visitor.open(&company.url("wiki", "/"))?;
        page.expect_page(400, &["cookies"]);
        assert_eq!(
            ["code", "ticket"].map(|it| parameter(&page.url, it)),
            [None, None]
        );
        assert_eq!(company.logins(), before + 2, "{names:?}");
    }
    Ok(())
}

fn a_bookmark_of_the_providers_page_works(company: &Company) -> Result {
    let mut alice = company.logged_in("wiki")?;
    let bookmark = alice.history[2].clone();
    alice.open(&bookmark)?.echoed();
    company.visitor().open(&bookmark)?.echoed();
    Ok(())
}

/// People reload the page of an outage, whose code is then used or expired.
fn a_reloaded_callback_is_no_refusal(company: &Company) -> Result {
    let mut visitor = company.visitor();
    let callback = visitor.open_until(&company.url("wiki", "/page"), "/callback")?;
    visitor.step(&callback)?;
    let again = visitor.open(&callback)?.expect(400).link("Try again");
    assert_eq!(visitor.open(&again)?.echoed()["path"], "/page");
    Ok(())
}

fn refusals_end_at_a_page(company: &Company) -> Result {
    let (mut visitor, url) = (company.visitor(), company.url("wiki", "/page"));
    company.set_person("dave", &["guests"]);
    let without_group = visitor.open(&url)?;
    without_group.expect_page(403, &["dave@example.com", CONTACT]);

    company.provider.set(|it| it.refuses = true);
    let callback = visitor.open_until(&url, "/callback")?;
    visitor.open(&callback)?.expect_page(403, &[]);
    for name in ["error", "error_description"] {
        let page = visitor.open(&with_parameter(
            &callback,
            name,
            "<script>alert(1)</script>",
        )?)?;
        assert!(!page.expect(403).text.contains("<script>"), "{page:?}");
    }
    let names = Vec::from_iter(visitor.cookies("wiki").keys());
    assert!(
        matches!(names[..], [name] if name.starts_with("__Host-mesh-login-")),
        "{names:?}"
    );

    company.provider.reset();
    let switch = visitor.open_until(&without_group.link("Use another account"), "/authorize")?;
    assert_eq!(parameter(&switch, "prompt").unwrap(), "login");
    assert_eq!(visitor.open(&switch)?.expect(200).url, url);
    Ok(())
}

fn an_outage_of_the_provider_ends_at_a_page(company: &Company) -> Result {
    let (mut visitor, url) = (company.visitor(), company.url("wiki", "/"));
    let callback = visitor.open_until(&url, "/callback")?;
    company.provider.set(|it| it.health = Health::Down);
    visitor.open(&callback)?.expect_page(503, &[]);
    company.provider.reset();

    company.provider.set(|it| it.limits_requests = true);
    visitor.open(&url)?.expect_page(503, &[]);
    company.provider.reset();

    company.provider.set(|it| it.postponed_logins = 2);
    let page = visitor.open(&url)?;
    page.expect_page(503, &["The login is unavailable", "target=\"_top\""]);
    company.provider.set(|it| it.postponed_logins = 1);
    visitor.open(&url)?.echoed();
    Ok(())
}

fn the_login_host_returns_only_to_sites_with_sso(company: &Company) -> Result {
    let mut visitor = company.visitor();
    let login = visitor.open_until(&company.url("wiki", "/"), "/login")?;
    visitor
        .step(&with_state(&login, "host", &host("x.apps"))?)?
        .expect(302);
    let below = [
        "api",
        "login",
        "unknown",
        "apps",
        "public.apps",
        "other.test/.apps",
        "other.test#.apps",
        "other.test\\.apps",
        "a@x.apps",
        "*.apps",
    ];
    let others = [
        "",
        "*",
        "localhost",
        "wiki.example.test.other.test",
        "wiki.example.test:444",
        "wiki.example.test@other.test",
    ];
    for name in below.map(host).into_iter().chain(others.map(str::to_owned)) {
        let reply = visitor.step(&with_state(&login, "host", &name)?)?;
        assert_eq!(reply.status, 400, "{name}: {reply:?}");
    }
    Ok(())
}

fn the_return_uses_the_configured_port(company: &Company) -> Result {
    for (name, port) in [("wiki", super::PORT), ("docs", 9443)] {
        let url = company
            .visitor()
            .open_until(&format!("https://{}:444/", host(name)), "/ticket")?;
        assert!(
            url.starts_with(&format!("https://{}:{port}/", host(name))),
            "{url}"
        );
    }
    Ok(())
}

fn a_site_returns_only_to_its_own_paths(company: &Company) -> Result {
    let (root, start) = (
        company.url("wiki", "/"),
        company.url("wiki", "/.well-known/mesh/start"),
    );
    for path in [
        "//other.test/",
        "/\\other.test/",
        "/\t/other.test/",
        "https://other.test/",
        "@other.test",
        ".other.test",
        "/\r\nSet-Cookie: a=b",
        "",
    ] {
        let mut visitor = company.visitor();
        let by_link = visitor.open_until(&with_parameter(&start, "path", path)?, "/ticket")?;
        for url in [with_state(&by_link, "path", path)?, by_link] {
            let location = visitor.step(&url)?.location();
            assert!(location.starts_with(&root), "{path:?}: {location}");
        }
    }
    Ok(())
}

fn a_code_counts_only_with_its_browser_and_state(company: &Company) -> Result {
    let (mut owner, mut other, url) = (
        company.visitor(),
        company.visitor(),
        company.url("wiki", "/"),
    );
    let (callback, of_other) = (
        owner.open_until(&url, "/callback")?,
        other.open_until(&url, "/callback")?,
    );
    let redeemed = company.provider.requests("/token");
    for reply in [
        other.step(&callback)?,
        company.visitor().step(&callback)?,
        owner.step(&with_state(&callback, "host", &host("docs"))?)?,
    ] {
        assert!(!reply.location().contains("ticket="), "{reply:?}");
    }
    assert_eq!(company.provider.requests("/token"), redeemed);

    // The other browser's verifier does not fit the code.
    let swapped = with_parameter(&of_other, "code", &parameter(&callback, "code").unwrap())?;
    assert!(!other.step(&swapped)?.header("location").contains("ticket="));
    assert!(company.provider.requests("/token") > redeemed);
    assert!(other.step(&of_other)?.location().contains("ticket="));
    assert!(
        !other
            .step(&of_other)?
            .header("location")
            .contains("ticket="),
        "a code counts once"
    );
    Ok(())
}

fn a_link_with_a_ticket_logs_no_other_browser_in(company: &Company) -> Result {
    let (url, mut alice) = (company.url("wiki", "/"), company.logged_in("wiki")?);
    company.set_person("bob", &["platform-ops"]);
    let link = company.visitor().open_until(&url, "/ticket")?;
    alice.step(&link)?;
    assert_eq!(alice.fetch(&url)?.identity()[0], "sso-alice");

    let mut stranger = company.visitor();
    for _ in 0..2 {
        stranger.step(&link)?;
        assert!(!stranger.cookies("wiki").contains_key(TICKET_COOKIE));
    }
    Ok(())
}

fn a_site_that_has_become_open_passes_no_ticket_on(company: &Company) -> Result {
    let mut alice = company.logged_in("wiki")?;
    company.sites.edit_proxies(FOR_OPS, "open = true")?;
    let ticket = alice.cookies("wiki")[TICKET_COOKIE].clone();
    for url in [alice.history[4].clone(), company.url("wiki", "/")] {
        assert!(!alice.step(&url)?.text.contains(&ticket), "{url}");
    }
    Ok(())
}

fn malformed_steps_end_at_a_page(company: &Company) -> Result {
    for (name, step) in [
        ("login", "login"),
        ("login", "callback"),
        ("wiki", "ticket"),
    ] {
        for query in [
            "",
            "?state=",
            "?state=%ff.%00&code=x&ticket=x",
            "?state=aG9zdA.&code=x&ticket=x",
        ] {
            let url = company.url(name, &format!("/.well-known/mesh/{step}{query}"));
            company.visitor().open(&url)?.expect_page(400, &[]);
        }
    }
    Ok(())
}
