//! The end of a login also ends its open requests. An outage of the signer ends nothing.

use std::io::{BufRead as _, ErrorKind, Read as _, Write as _};

use anyhow::ensure;
use certs::Kind;
use certs::ticket::Ticket;
use data_encoding::BASE64URL_NOPAD;
use mesh_harness::Result;
use mesh_harness::services::Service;
use mesh_harness::sso::{CONTACT, unix_seconds, wait, wait_for};
use node::clock::WallClock;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::visitor::{Connection, Visitor, WEBSOCKET};
use super::{Company, FRESH_COOKIE, TICKET_COOKIE, site};

/// Starts the site `live`. Its target echoes after an upgrade, and otherwise begins a response that stays idle.
fn start() -> Result<(Company, Service)> {
    let target = wait(Box::pin(Service::start(|mut stream, _| async move {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await?);
        }
        let response = match head.starts_with(b"GET /socket") {
            true => {
                "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n"
            }
            false => "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\n",
        };
        stream.write_all(response.as_bytes()).await?;
        let (mut reader, mut writer) = stream.split();
        tokio::io::copy(&mut reader, &mut writer).await.map(drop)
    })))?;
    let live = site(
        "live",
        target.addr,
        "auth.sso = ['group:ops', 'group:finance']",
    );
    Ok((Company::start(&live, &[])?, target))
}

/// A person with a WebSocket at one proxy, and an idle response at the other.
struct OpenPage {
    visitor: Visitor,
    socket: Connection,
    events: Connection,
}

impl OpenPage {
    fn of(company: &Company, name: &str, group: &str) -> Result<Self> {
        company.set_person(name, &[group]);
        let mut visitor = company.visitor();
        let url = visitor.open_until(&company.url("live", "/events"), "/events")?;
        let (first, events) = visitor.begin("GET", &url, &[])?;
        let (second, socket) = visitor.begin("GET", &company.url("live", "/socket"), &WEBSOCKET)?;
        ensure!(
            [first.status, second.status] == [200, 101],
            "{first:?} {second:?}"
        );
        let mut page = Self {
            visitor,
            socket,
            events,
        };
        page.echoes()?;
        Ok(page)
    }

    fn echoes(&mut self) -> Result {
        let mut line = String::new();
        self.socket.get_mut().write_all(b"ping\n")?;
        self.socket.read_line(&mut line)?;
        ensure!(line == "ping\n", "the WebSocket has ended");
        Ok(())
    }

    #[track_caller]
    fn wait_for_end(self) -> Visitor {
        for mut connection in [self.socket, self.events] {
            let mut rest = Vec::new();
            let end = connection.read_to_end(&mut rest).map_err(|it| it.kind());
            assert_ne!(end, Err(ErrorKind::WouldBlock), "the request is still open");
            assert!(!rest.ends_with(b"0\r\n\r\n"), "the response looks complete");
        }
        self.visitor
    }
}

#[test]
fn a_denial_ends_open_requests() -> Result {
    let (company, target) = start()?;
    let mut bystander = OpenPage::of(&company, "erin", "platform-ops")?;
    company.run(&[
        a_denial_ends_them,
        a_denial_of_old_logins_permits_a_new_one,
        the_signer_applies_its_own_deny_list,
        a_ticket_has_the_lifetime_of_the_signer,
    ])?;
    wait_for("the ends at the target", || {
        (target.open() == 2).then_some(())
    })?;
    bystander.echoes()
}

fn a_denial_ends_them(company: &Company) -> Result {
    let (page, url) = (
        OpenPage::of(company, "alice", "platform-ops")?,
        company.url("live", "/"),
    );
    company.sites.admin("certs deny user:sso-alice", 0)?;
    let mut alice = page.wait_for_end();
    for _proxy in 0..2 {
        alice.fetch(&url)?.expect(403);
    }
    alice.step(&url)?.expect_page(403, &[CONTACT]);
    alice.cookies("live").remove(FRESH_COOKIE);
    for mut visitor in [alice, company.visitor()] {
        visitor.open(&url)?.expect_page(403, &[CONTACT]);
    }
    Ok(())
}

/// This is the remedy for a stolen laptop.
fn a_denial_of_old_logins_permits_a_new_one(company: &Company) -> Result {
    let (page, url) = (
        OpenPage::of(company, "bob", "platform-ops")?,
        company.url("live", "/"),
    );
    let time = unix_seconds() + 1;
    wait_for("the next second", || (unix_seconds() > time).then_some(()))?;
    let time = certs::format_utc(time.cast_signed());
    company
        .sites
        .admin(&format!("certs deny user:sso-bob issued-before {time}"), 0)?;
    let mut bob = page.wait_for_end();
    bob.fetch(&url)?.expect(403);
    bob.cookies("live").remove(FRESH_COOKIE);
    bob.open(&url)?.expect(200);
    Ok(())
}

fn the_signer_applies_its_own_deny_list(company: &Company) -> Result {
    company.set_person("dave", &["platform-ops"]);
    company.sites.deny_at_signer("user:sso-dave\n")?;
    wait_for("a refusal without a ticket", || {
        let mut dave = company.visitor();
        let page = dave.open(&company.url("live", "/")).ok()?;
        (page.status == 403 && !dave.cookies("live").contains_key(TICKET_COOKIE)).then_some(())
    })
}

/// `tests/simulated/sites/expiry.rs` shows what happens at that time.
fn a_ticket_has_the_lifetime_of_the_signer(company: &Company) -> Result {
    company.sites.configure_signer("lifetime = '2h'")?;
    let before = unix_seconds();
    let mut carol = OpenPage::of(company, "carol", "finance")?.visitor;
    let ticket = BASE64URL_NOPAD.decode(carol.cookies("live")[TICKET_COOKIE].as_bytes())?;
    let verifier = company.sites.fleet.pki.issue(Kind::Proxy, "verifier")?;
    let verified = Ticket::verify(&ticket, &verifier, WallClock::system().tls_time())?;
    let issued = verified.not_after.cast_unsigned() - 7200;
    assert!((before..=unix_seconds()).contains(&issued), "{issued}");
    Ok(())
}

#[test]
fn a_removed_entry_ends_open_requests() -> Result {
    let (company, _target) = start()?;
    let (mut alice, mut carol) = (
        OpenPage::of(&company, "alice", "platform-ops")?,
        OpenPage::of(&company, "carol", "finance")?,
    );
    company.sites.edit_proxies(", 'group:finance'", "")?;
    for _proxy in 0..2 {
        carol.visitor.fetch(&company.url("live", "/"))?.expect(403);
    }
    carol.wait_for_end();
    alice.echoes()?;

    // Another entry admits her just as well.
    company
        .sites
        .edit_proxies("'group:ops'", "'user:sso-alice'")?;
    alice.visitor.fetch(&company.url("live", "/"))?.expect(200);
    alice.echoes()?;
    company.sites.edit_proxies(
        "auth.sso = ['user:sso-alice']",
        "auth.tokens_file = 'tokens'",
    )?;
    alice.wait_for_end();
    Ok(())
}

#[test]
fn only_new_logins_need_the_signer() -> Result {
    let mut company = Company::start("", &[("wiki", super::FOR_OPS)])?;
    let (mut early, mut late, url) = (
        company.visitor(),
        company.visitor(),
        company.url("wiki", "/"),
    );
    let (ticket, callback) = (
        early.open_until(&url, "/ticket")?,
        late.open_until(&url, "/callback")?,
    );
    company.sites.stop_signer()?;
    early.open(&ticket)?.echoed();
    early.fetch(&url)?.echoed();
    late.open(&callback)?.expect_page(503, &[]);
    late.open(&url)?.expect_page(503, &[]);

    // The signer keeps nothing between the steps of a login.
    company.sites.start_signer()?;
    late.open(&callback)?.echoed();
    Ok(())
}
