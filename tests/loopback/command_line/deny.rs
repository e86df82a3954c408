//! `mesh certs deny` in a cluster of two proxies. The CA is in the working directory, where only `--dir .` finds it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use certs::{Kind, Request, Terms, Validity};
use mesh_harness::access::EVERYONE;
use mesh_harness::binary::{self, Process};
use mesh_harness::command_line::checked;
use mesh_harness::pki::Pki;
use mesh_harness::processes::{CLUSTER, Fleet, SHORT_TIMERS};
use mesh_harness::{Result, http, probe, quic};
use mesh_proto::denials::{Scope, Summary};
use mesh_proto::wire::denials::DenialFrame;
use mesh_proto::wire::{ALPN_AGENT, Answer, Open, OpenControl};

const ADMIN: &str = "--identity admin.pem";
const KEY: &str = "--dir .";
const BOTH: &str = "denied at proxy-1 and proxy-2\n";

/// The file of `tls.deny` at the first proxy. The second one has none.
const FILE: &str = "denied.txt";

struct Cluster(Fleet);

impl Cluster {
    fn start() -> Result<Self> {
        let mut cluster = Self(Fleet::new(2, 0)?);
        for user in ["admin", "reader", "bob"] {
            cluster.0.issue(Kind::User, user)?;
        }
        cluster.0.write(FILE, "# by hand\n")?;
        for index in 0..2 {
            cluster.start_proxy(index)?;
        }
        for index in 0..2 {
            cluster.proxy(index)?.wait_for_log("connected to a peer")?;
        }
        Ok(cluster)
    }

    fn start_proxy(&mut self, index: usize) -> Result {
        let fleet = &mut self.0;
        let process = fleet
            .proxy(index)
            .tls(["deny = 'denied.txt'", ""][index])
            .table("quic", SHORT_TIMERS)
            .listen("admin", fleet.proxies[index].admin)
            .listen("metrics", fleet.proxies[index].metrics)
            .addresses("proxy", "peers", &fleet.addresses())
            .state_dir()
            .table("proxy", "drain_notice = '0s'\njoin_deadline = '1s'")
            .text("[[grant]]\nwho = ['user:admin']\nmay = ['admin']")
            .text("[[grant]]\nwho = ['user:reader', 'user:bob']\nmay = ['read']")
            .text(EVERYONE)
            .start()?;
        fleet.proxies[index].process = Some(process);
        Ok(())
    }

    fn proxy(&mut self, index: usize) -> Result<&mut Process> {
        self.0.proxies[index].running()
    }

    fn stop_proxy(&mut self, index: usize) -> Result {
        let proxy = self.proxy(index)?;
        proxy.signal("TERM")?;
        proxy.wait().map(drop)
    }

    fn saved_list(&self, index: usize) -> PathBuf {
        let name = &self.0.proxies[index].name;
        self.0.dir().join(format!("state-{name}/denials.json"))
    }

    /// Runs a command at a proxy with the file `input` as its standard input, and returns its output and its remarks.
    fn run(&self, index: usize, line: &str, code: i32) -> Result<(String, String)> {
        let line = format!("{line} --proxy {}", self.0.proxies[index].quic);
        let words: Vec<&str> = line.split_whitespace().collect();
        let mut command = binary::command(self.0.dir(), &words)?;
        if let Ok(input) = File::open(self.0.dir().join("input")) {
            command.stdin(input);
        }
        checked(&command.output()?, code).context(line)
    }

    fn deny(&self, index: usize, words: &str, code: i32, part: &str) -> Result<String> {
        let (output, remarks) = self.run(index, &format!("certs deny {words}"), code)?;
        let text = output + &remarks;
        ensure!(text.contains(part), "{words}: no {part} in\n{text}");
        Ok(text)
    }

    fn list(&self, index: usize) -> Result<String> {
        let line = "certs deny --list --identity reader.pem";
        Ok(self.run(index, line, 0)?.0)
    }

    fn admits(&self, index: usize, user: &str) -> Result {
        let line = format!("agents --identity {user}.pem");
        self.run(index, &line, 0).map(drop)
    }

    fn refuses(&self, index: usize, user: &str) -> Result {
        let (_, error) = self.run(index, &format!("agents --identity {user}.pem"), 1)?;
        ensure!(error.contains("is denied by"), "{error}");
        Ok(())
    }

    async fn is_ready(&self, index: usize) -> Result<bool> {
        let answer = http::get(self.0.proxies[index].metrics, "/readyz").await?;
        Ok(answer.status == 200)
    }
}

#[test]
fn a_denial_holds_at_a_proxy_that_was_stopped() -> Result {
    let mut cluster = Cluster::start()?;
    cluster.admits(1, "bob")?;
    cluster.stop_proxy(1)?;
    let output = cluster.deny(0, &format!("user:bob {ADMIN}"), 0, "denied at proxy-1\n")?;
    for part in ["proxy-2 is stopped", "only proxy-1 has", "matches nothing"] {
        ensure!(output.contains(part), "{output}");
    }
    cluster.start_proxy(1)?;
    cluster.refuses(1, "bob")?;

    // It outlives the proxy that has received it.
    for index in 0..2 {
        cluster.stop_proxy(index)?;
    }
    cluster.start_proxy(1)?;
    cluster.refuses(1, "bob")
}

#[test]
fn the_list_is_a_deny_file_with_origins() -> Result {
    let cluster = Cluster::start()?;
    assert_eq!(cluster.list(0)?, "");
    cluster.deny(0, &format!("user:bob {ADMIN}"), 0, BOTH)?;
    cluster.deny(0, &format!("proxy:old {KEY}"), 0, BOTH)?;
    let list = cluster.list(1)?;
    let lines: Vec<&str> = list.lines().collect();
    ensure!(
        matches!(lines[..], [proxy, user] if proxy.starts_with("proxy:old  # signed by ")
            && user.starts_with("user:bob  # from user:admin at proxy-1")),
        "{list}"
    );
    cluster.deny(0, &format!("--list {KEY}"), 0, &list)?;
    cluster.deny(0, "user:eve --identity reader.pem", 1, "right `admin`")?;
    cluster.deny(0, "--list user:bob", 2, "cannot be used with")?;

    cluster.0.write("listed.txt", &list)?;
    let check = "config check --config proxy-1.toml --set tls.deny=listed.txt";
    let words: Vec<&str> = check.split(' ').collect();
    cluster.0.exits(&words, 0).map(drop)
}

#[test]
fn only_the_key_lifts_even_when_all_administrators_are_denied() -> Result {
    let cluster = Cluster::start()?;
    for _ in 0..2 {
        cluster.deny(0, &format!("user:admin {KEY}"), 0, BOTH)?;
    }
    cluster.refuses(1, "admin")?;
    let lift = format!("--remove user:admin {ADMIN}");
    cluster.deny(1, &lift, 1, "only the key of the CA can lift")?;
    let misspelt = format!("--remove user:admn {KEY}");
    cluster.deny(1, &misspelt, 1, "had no denial of user:admn")?;
    cluster.refuses(1, "admin")?;
    let lifted = "lifted at proxy-1 and proxy-2\n";
    cluster.deny(1, &format!("{lift} {KEY}"), 0, lifted)?;
    cluster.admits(0, "admin")?;

    // A new denial wins over the lifting. Without an identity, the key in its default place is enough.
    let certs = cluster.0.dir().join("certs");
    cluster.0.pki.authority().save(&certs)?;
    cluster.deny(0, "user:admin", 0, BOTH)?;
    cluster.refuses(1, "admin")
}

/// A stolen proxy sees this certificate, and could deny it before the command has revoked that proxy.
#[test]
fn no_entry_covers_the_certificate_that_the_key_issues_for_a_command() -> Result {
    let cluster = Cluster::start()?;
    let request = Request::new(Kind::User, "key".parse()?, Validity::days(1)?);
    let mut terms = Terms::default();
    terms.has_authority_key = true;
    let issued = cluster.0.pki.authority().issue_with(&request, &terms)?;
    let [file, _] = issued.save(cluster.0.dir())?;
    let serial = certs::inspect_file(&file)?.remove(0).serial;
    cluster.deny(0, &format!("serial {serial} {ADMIN}"), 0, BOTH)?;
    cluster.deny(0, &format!("user:key {ADMIN}"), 0, BOTH)?;
    cluster.deny(1, "user:bob --identity key.pem", 0, BOTH)?;
    cluster.refuses(0, "bob")
}

#[test]
fn a_line_of_the_list_lifts_only_its_own_denial() -> Result {
    let cluster = Cluster::start()?;
    cluster.deny(0, &format!("user:bob {ADMIN}"), 0, BOTH)?;
    cluster.0.write("input", &cluster.list(0)?)?;
    cluster.deny(0, &format!("user:bob {ADMIN}"), 0, BOTH)?;
    let lift = format!("--remove - {KEY}");
    cluster.deny(0, &lift, 0, "the list still has user:bob")?;
    assert_eq!(cluster.list(1)?.lines().count(), 1);

    cluster.deny(0, &lift, 1, "nothing was lifted")?;
    let other_form = format!("--remove user:bob issued-before 2026-01-01T00:00:00Z {KEY}");
    cluster.deny(0, &other_form, 1, "nothing was lifted")?;
    cluster.refuses(1, "bob")
}

#[tokio::test]
async fn a_join_file_carries_no_lifted_line_of_a_stale_file() -> Result {
    let cluster = Cluster::start()?;
    cluster.0.write(FILE, "serial 4f\n")?;
    probe::eventually("the peer has the line", || async {
        let list = cluster.list(1)?;
        ensure!(list.starts_with("serial 4f"));
        cluster.0.write("input", &list)
    })
    .await?;
    cluster.deny(0, &format!("--remove - {KEY}"), 0, "lifted at")?;
    cluster.0.write("stale.txt", "serial 4f\nserial 5f\n")?;
    let bundle = format!("certs bundle agent new --deny stale.txt {KEY}");
    let (join, _) = cluster.run(0, &bundle, 0)?;
    // The lifting, and the denial of the second line.
    assert_eq!(join.matches("# record: ").count(), 2);
    Ok(())
}

#[test]
fn only_the_key_denies_a_proxy_and_never_the_last_one() -> Result {
    let mut cluster = Cluster::start()?;
    let fleet = &cluster.0;
    let mut agent = fleet.agent("a1", &fleet.addresses()).connect()?;
    agent.wait_for_logs("connected to a proxy", 2)?;
    let whole = format!("spiffe://{CLUSTER}/proxy/proxy-2");
    for entry in ["proxy:proxy-2", &whole] {
        let remedy = "tls.deny at each other proxy";
        cluster.deny(0, &format!("{entry} {ADMIN}"), 1, remedy)?;
    }
    let at_itself = format!(
        "certs deny proxy:proxy-2 {KEY} --admin {}",
        cluster.0.proxies[1].url()
    );
    let words: Vec<&str> = at_itself.split(' ').collect();
    let (_, error) = cluster.0.exits(&words, 1)?;
    ensure!(error.contains("has reached only proxy-2"), "{error}");
    assert_eq!(cluster.list(0)?, "");

    // The command leaves the proxy that it denies.
    cluster.deny(1, &format!("proxy:proxy-2 {KEY}"), 0, "denied at proxy-1\n")?;
    cluster.proxy(0)?.wait_for_log("disconnected from a peer")?;
    agent.wait_for_log("proxy/proxy-2 is denied by a1")?;
    cluster.deny(0, &format!("proxy:proxy-1 {KEY}"), 1, "last running proxy")?;
    cluster.deny(1, &format!("proxy:proxy-1 {KEY}"), 1, "nothing was changed")?;
    ensure!(!cluster.list(0)?.contains("proxy:proxy-1"));

    for (kind, records) in [("agent", 1), ("user", 0)] {
        let (join, _) = cluster.run(0, &format!("certs bundle {kind} new {KEY}"), 0)?;
        assert_eq!(join.matches("# record: ").count(), records);
    }
    let lift = format!("--remove proxy:proxy-2 {KEY}");
    cluster.deny(0, &lift, 0, "lifted at proxy-1")?;
    cluster.proxy(0)?.wait_for_logs("connected to a peer", 2)
}

#[test]
fn a_revoked_proxy_cannot_mislead_a_lifting() -> Result {
    let mut cluster = Cluster::start()?;
    cluster.deny(0, &format!("proxy:proxy-2 {KEY}"), 0, "denied at proxy-1\n")?;

    // It can make an unsigned copy of its revocation, with the same nonce.
    let copy = cluster.list(0)?.replace("# signed by", "# from");
    cluster.0.write("input", &copy)?;
    cluster.deny(0, &format!("--remove - {KEY}"), 1, "nothing was lifted")?;
    ensure!(cluster.list(0)?.starts_with("proxy:proxy-2  # signed by"));

    // It neither supplies the list nor confirms a lifting, also that of one of its two denials.
    cluster.0.write("input", &cluster.list(0)?)?;
    cluster.deny(0, &format!("proxy:proxy-2 {KEY}"), 0, "denied at proxy-1\n")?;
    cluster.stop_proxy(0)?;
    for words in ["--list", "--remove -"] {
        let error = cluster.deny(1, &format!("{words} {KEY}"), 1, "proxy-2")?;
        ensure!(error.contains("nothing was changed"), "{error}");
    }
    Ok(())
}

#[tokio::test]
async fn the_idle_connections_of_a_denied_node_keep_no_other_from_the_list() -> Result {
    let cluster = Cluster::start()?;
    cluster.0.write("input", "agent:thief\nagent:a1\n")?;
    cluster.deny(0, &format!("- {ADMIN}"), 0, BOTH)?;
    let address = cluster.0.proxies[0].quic;
    let thief = cluster.0.pki.issue(Kind::Agent, "thief")?;
    let mut idle = Vec::new();
    for _ in 0..32 {
        idle.push(quic::connect(address, &thief, ALPN_AGENT).await?);
    }
    let agent = cluster.0.pki.issue(Kind::Agent, "a1")?;
    let agent = quic::connect(address, &agent, ALPN_AGENT).await?;
    let open = Open::Control(OpenControl::for_denials());
    let (answer, ..) = quic::ask(&agent.connection, &open).await?;
    ensure!(matches!(answer, Answer::Opened(opened) if opened.exchanges_denials()));
    drop(idle);
    Ok(())
}

/// A denial would not close this connection, because it is not registered.
#[tokio::test]
async fn a_signer_without_a_hello_exchanges_only_signed_records() -> Result {
    let cluster = Cluster::start()?;
    let signer = cluster.0.pki.issue(Kind::Agent, "signer")?;
    let signer = quic::connect(cluster.0.proxies[0].quic, &signer, ALPN_AGENT).await?;
    let open = Open::Control(OpenControl::for_denials());
    let (_, mut send, mut recv) = quic::ask(&signer.connection, &open).await?;
    let empty = |scope| DenialFrame::Summary {
        summary: Summary {
            scope,
            buckets: BTreeMap::new(),
        },
        is_lost: false,
    };
    quic::write(&mut send, &empty(Scope::All)).await?;
    let answer: DenialFrame = quic::read(&mut recv).await?;
    assert_eq!(answer, empty(Scope::Signed));
    Ok(())
}

#[test]
fn the_serial_of_a_proxy_needs_the_key() -> Result {
    let mut cluster = Cluster::start()?;
    let authority = certs::inspect_file(&cluster.0.dir().join("ca.pem"))?.remove(0);
    let entry = format!("serial {} {KEY}", authority.serial);
    cluster.deny(0, &entry, 2, "the serial number of the CA")?;
    let at_listener = format!("certs deny {entry} --admin {}", cluster.0.proxies[0].admin);
    let words: Vec<&str> = at_listener.split(' ').collect();
    let (_, error) = cluster.0.exits(&words, 2)?;
    ensure!(error.contains("the serial number of the CA"), "{error}");

    let certificate = certs::inspect_file(&cluster.0.dir().join("proxy-2.pem"))?.remove(0);
    let entry = format!("serial {}", certificate.serial);
    cluster.deny(0, &format!("{entry} {ADMIN}"), 1, "proxy-2 is not denied")?;
    cluster.deny(0, &format!("user:bob {ADMIN}"), 0, BOTH)?;
    cluster.deny(1, &format!("{entry} {KEY}"), 0, "denied at proxy-1\n")?;
    cluster.proxy(0)?.wait_for_log("disconnected from a peer")
}

#[test]
fn thousands_of_entries_are_denied_and_lifted_from_standard_input() -> Result {
    // They need several requests and several liftings.
    const COUNT: usize = 7000;
    let cluster = Cluster::start()?;
    let line = |number| format!("user:u{number} issued-before 2026-01-01T00:00:00Z # lost\r\n");
    let lines: String = (0..COUNT).map(line).collect();
    cluster.0.write("input", &format!("# all\n{lines}bob\n"))?;
    let place = format!("standard input, line {}: \"bob\"", COUNT + 2);
    cluster.deny(0, &format!("- {ADMIN}"), 2, &place)?;
    assert_eq!(cluster.list(0)?, "");

    cluster.0.write("input", &format!("{lines}\nuser:bob"))?;
    cluster.deny(0, &format!("- {ADMIN}"), 0, BOTH)?;
    cluster.refuses(1, "bob")?;
    let list = cluster.list(1)?;
    assert_eq!(list.lines().count(), COUNT + 1);

    cluster.0.write("input", &list)?;
    let lift = format!("--remove - {KEY}");
    cluster.deny(1, &lift, 0, "lifted at proxy-1 and proxy-2")?;
    assert_eq!(cluster.list(0)?, "");
    cluster.0.write("input", "")?;
    cluster.deny(1, &format!("- {KEY}"), 0, "has no entry")?;
    cluster.deny(1, &lift, 1, "has no entry").map(drop)
}

#[tokio::test]
async fn deleting_a_line_lifts_nothing_and_no_node_writes_the_file() -> Result {
    let mut cluster = Cluster::start()?;
    cluster.0.write(FILE, "user:bob\n")?;
    probe::eventually("the peer has the line", || async {
        cluster.refuses(1, "bob")
    })
    .await?;
    cluster.deny(0, &format!("user:eve {ADMIN}"), 0, BOTH)?;
    let text = fs::read_to_string(cluster.0.dir().join(FILE))?;
    assert_eq!(text, "user:bob\n");

    cluster.0.write(FILE, "")?;
    cluster.proxy(0)?.wait_for_log("mesh certs deny --remove")?;
    cluster.refuses(0, "bob")?;
    cluster.deny(0, &format!("--remove user:bob {KEY}"), 0, "lifted at")?;
    cluster.admits(0, "bob")?;

    // A stale file applies only at its own proxy.
    cluster.0.write(FILE, "user:bob\n")?;
    probe::eventually("the line applies", || async { cluster.refuses(0, "bob") }).await?;
    cluster.deny(0, &format!("user:joe {ADMIN}"), 0, BOTH)?;
    cluster.admits(1, "bob")
}

#[tokio::test]
async fn a_proxy_with_an_unusable_list_waits_for_a_peer() -> Result {
    let mut cluster = Cluster::start()?;
    cluster.deny(0, &format!("user:bob {ADMIN}"), 0, BOTH)?;
    let path = cluster.saved_list(1);
    let saved = fs::read_to_string(&path)?;
    for (text, reason) in [
        (saved.replace("user/bob", "user/bib"), "it is damaged"),
        (saved.replace(CLUSTER, "b.test"), "the cluster b.test"),
    ] {
        for index in 0..2 {
            cluster.stop_proxy(index)?;
        }
        fs::write(&path, &text)?;
        cluster.start_proxy(1)?;
        cluster.proxy(1)?.wait_for_log(reason)?;
        // Longer than `join_deadline`.
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        ensure!(!cluster.is_ready(1).await?);

        cluster.start_proxy(0)?;
        probe::eventually("the list is restored", || async {
            ensure!(cluster.is_ready(1).await? && fs::read_to_string(&path)? == saved);
            Ok(())
        })
        .await?;
        cluster.refuses(1, "bob")?;
        assert_eq!(fs::read_to_string(path.with_extension("damaged"))?, text);
    }
    Ok(())
}

#[test]
fn a_record_of_another_ca_is_refused() -> Result {
    let cluster = Cluster::start()?;
    cluster.deny(0, &format!("user:bob {ADMIN}"), 0, BOTH)?;
    let before = cluster.list(0)?;
    let other = Pki::new(CLUSTER)?;
    other.authority().save(&cluster.0.dir().join("other"))?;
    let admin = cluster.0.proxies[0].admin;
    for change in ["--remove user:bob", "proxy:proxy-2"] {
        let line = format!("certs deny {change} --dir other --admin {admin}");
        let words: Vec<&str> = line.split(' ').collect();
        let (_, error) = cluster.0.exits(&words, 1)?;
        ensure!(error.contains("no CA in tls.ca has signed it"), "{error}");
    }
    ensure!(!cluster.0.dir().join("other/denials.json").exists());
    assert_eq!(cluster.list(0)?, before);
    Ok(())
}
