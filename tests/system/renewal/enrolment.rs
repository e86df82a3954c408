//! Real agents that enrol, and their state directories.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use certs::{KeyKind, Kind, Terms, Validity};
use mesh_harness::binary::{self, Process};
use mesh_harness::ports::free_port;
use mesh_harness::probe::{eventually, until};
use mesh_harness::{Result, depth, http, programs};
use node::config::join::JoinFile;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{DAY, Renewals, now};

const CONNECTED: &str = "connected to a proxy";

const AGENT: &str = "--join image.join --state-dir state";

fn start() -> Result<(Renewals, Process, Process)> {
    let cluster = Renewals::new()?;
    let (proxy, signer) = (cluster.proxy()?, cluster.signer()?);
    cluster.bundle_as("image.join", "enrol web --days 30")?;
    Ok((cluster, proxy, signer))
}

/// Starts a node whose clock is wrong by `offset`. The file of that name changes it.
fn start_at(cluster: &Renewals, offset: &str, line: &str) -> Result<Process> {
    fs::write(cluster.path("offset"), offset)?;
    let mut command = binary::command(cluster.fleet.dir(), &Vec::from_iter(line.split(' ')))?;
    command.envs([
        ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1"),
        ("FAKETIME_TIMESTAMP_FILE", "offset"),
        ("FAKETIME_NO_CACHE", "1"),
        ("DONT_FAKE_MONOTONIC", "1"),
    ]);
    Process::spawn(command)
}

fn connected(cluster: &Renewals) -> Result<BTreeSet<String>> {
    let list = cluster.report("agents --state connected")?;
    let names = list.lines().filter_map(|line| line.split(' ').next());
    Ok(names
        .filter(|name| name.starts_with("web-"))
        .map(str::to_owned)
        .collect())
}

#[tokio::test]
async fn machines_of_one_image_serve_a_site_restart_and_are_denied() -> Result {
    let count = depth(12, 200);
    let (cluster, ingress) = (Renewals::new()?, free_port()?);
    let web = mesh_harness::services::Service::start(|mut socket, _| async move {
        let _ = socket.read(&mut [0; 4096]).await?;
        socket
            .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
            .await
    })
    .await?;
    // Before the proxy, because an agent reloads a file that is as new as its start, and may then enrol twice.
    cluster.bundle_as("image.join", "enrol web")?;
    let _proxy = cluster.proxy_with(&format!(
        "proxy.state_dir = 'p1.state'\ningress = [{{ kind = 'sites', listen = '{ingress}' }}]\n\
         site = [{{ name = 'web.localhost', agent = 'web-*', target = '{}' }}]",
        web.rule()
    ))?;
    let image = fs::read(cluster.path("image.join"))?;
    let start_all = || -> Result<Vec<Process>> {
        let line = |number| {
            format!(
                "--join image.join --state-dir state/{number} --allow {}",
                web.rule()
            )
        };
        (0..count)
            .map(|number| cluster.start(&line(number), ""))
            .collect()
    };
    // They start before the signer.
    let mut agents = start_all()?;
    agents[0].wait_for_log("cannot enrol yet")?;
    let signer = cluster.signer()?;
    until("all agents", || {
        connected(&cluster).is_ok_and(|names| names.len() == count)
    })
    .await?;
    let names = connected(&cluster)?;
    assert_eq!(signer.log().matches("action=enrol").count(), count);
    assert!(cluster.report("agents")?.contains("HOST (UNVERIFIED)"));
    assert_eq!(fs::read(cluster.path("image.join"))?, image);
    assert_eq!(
        cluster
            .path("state/0/enrolled-web.join")
            .metadata()?
            .permissions()
            .mode()
            & 0o777,
        0o600
    );
    let request = b"GET / HTTP/1.1\r\nHost: web.localhost\r\nConnection: close\r\n\r\n";
    let served = || {
        let logs = agents.iter().map(Process::log);
        logs.filter(|log| log.contains("access: served")).count()
    };
    // Each request goes to a random agent, so many agents need many rounds.
    loop {
        let before = served();
        if before == count {
            break;
        }
        eventually("a request at another agent", || async {
            for _ in 0..count {
                let response = http::raw(ingress, request).await?;
                assert!(response.starts_with("HTTP/1.1 200"));
            }
            anyhow::ensure!(served() > before);
            Ok(())
        })
        .await?;
    }

    let serial = cluster.field("image.join", "serial")?;
    assert_eq!(
        cluster.field("state/0/enrolled-web.join", "enrolled_by")?,
        serial
    );
    drop((signer, agents));
    fs::write(cluster.path("image.join"), "\r\n")?;
    for agent in &mut start_all()? {
        agent.wait_for_log(CONNECTED)?;
    }
    fs::remove_file(cluster.path("image.join"))?;
    let mut agents = start_all()?;
    for agent in &mut agents {
        agent.wait_for_log(CONNECTED)?;
    }
    assert_eq!(connected(&cluster)?, names);

    let (entry, admin) = (
        format!("enrolled-by {serial}"),
        format!("http://{}", cluster.admin),
    );
    binary::must(
        cluster.fleet.dir(),
        &["certs", "deny", &entry, "--admin", &admin],
    )?;
    until("no agent", || {
        connected(&cluster).is_ok_and(|names| names.is_empty())
    })
    .await?;
    agents[0].wait_for_log("empty its state directory, and restart it")?;
    fs::write(cluster.path("image.join"), image)?;
    cluster.run(
        "--join image.join",
        1,
        "use a new file of `mesh certs bundle enrol`",
    )
}

#[test]
fn an_identity_survives_a_new_file_of_its_prefix_only() -> Result {
    let (cluster, _proxy, _signer) = start()?;
    let name = || cluster.field("state/enrolled-web.join", "name");
    let mut agent = cluster.start(AGENT, CONNECTED)?;
    let first = name()?;
    cluster.bundle_as("new.join", "enrol web")?;
    fs::rename(cluster.path("new.join"), cluster.path("image.join"))?;
    agent.signal("HUP")?;
    agent.wait_for_log("reloaded the config")?;
    cluster.start(AGENT, &format!("agent={first}"))?;
    cluster.start("--state-dir state", CONNECTED)?;

    cluster.bundle_as("image.join", "enrol db")?;
    agent.wait_for_log("the identity of a running node cannot change")?;
    cluster.start(AGENT, "agent=db-")?;
    assert_eq!(name()?, first);
    cluster.run("--state-dir state", 2, "name one with --join")
}

#[test]
fn a_machine_that_waits_to_enrol_follows_its_files() -> Result {
    let (cluster, _proxy, _signer) = start()?;
    let correct = fs::read_to_string(cluster.path("image.join"))?;
    let wrong = correct.replace(&cluster.quic.to_string(), &free_port()?.to_string());
    for trigger in ["change", "signal"] {
        fs::write(cluster.path("image.join"), &wrong)?;
        fs::write(cluster.path("agent.toml"), "log.level = 'info'")?;
        let line = format!("--join image.join --config agent.toml --set reload_on={trigger}");
        let mut agent = cluster.start(&line, "enrolling")?;
        fs::write(cluster.path("image.join"), "invalid")?;
        agent.signal("HUP")?;
        agent.wait_for_log("the config was not reloaded")?;
        fs::write(cluster.path("agent.toml"), "log.level = 'info,access=off'")?;
        fs::write(cluster.path("image.join"), &correct)?;
        if trigger == "signal" {
            agent.signal("HUP")?;
        }
        agent.wait_for_log(CONNECTED)?;
        agent.wait_for_log("changed: log.level")?;
    }
    Ok(())
}

#[tokio::test]
async fn agents_without_a_state_directory_leave_nothing_behind() -> Result {
    let (cluster, _proxy, _signer) = start()?;
    // The agents reach the signer through a peer, and both proxies could remember them.
    let (quic, admin) = (free_port()?, free_port()?);
    cluster.bundle_as("p2.join", "proxy p2")?;
    let _peer = cluster.start(
        &format!("--join p2.join --set quic.listen={quic} --set admin.listen={admin}"),
        "proxy started",
    )?;
    let lists = || {
        [
            cluster.report("agents"),
            cluster.must(&format!("agents --admin http://{admin}")),
        ]
        .map(Result::unwrap)
    };
    let line =
        format!("--join image.join --set agent.proxies={quic} --set agent.connection_count=1");
    let mut agent = cluster.start(&line, CONNECTED)?;
    until("the agent", || {
        lists().iter().all(|list| list.contains("web-tmp"))
    })
    .await?;
    agent.signal("HUP")?;
    agent.wait_for_log("reloaded the config")?;
    agent.signal("TERM")?;
    agent.wait()?;
    until("no trace", || !lists().concat().contains("web-")).await
}

#[test]
fn unusable_state_and_wrong_files_name_the_remedy() -> Result {
    let (cluster, _proxy, _signer) = start()?;
    cluster.run("doctor --join image.join", 0, "p1")?;
    cluster.run(
        "--join image.join --state-dir /proc/state",
        1,
        "name a --state-dir that this user may write",
    )?;
    cluster.run(
        "--join image.join --set name=web",
        2,
        "the signer chooses the name",
    )?;
    cluster.run("--join p1.join --state-dir state", 2, "proxy.state_dir")?;
    cluster.run(
        "share 80 --join image.join",
        2,
        "mesh certs bundle agent NAME",
    )?;
    cluster.run(
        &format!(
            "certs bundle enrol {} --proxy localhost --output x",
            "a".repeat(48)
        ),
        2,
        "at most 47",
    )?;

    cluster.start(AGENT, CONNECTED)?;
    let saved = cluster.path("state/enrolled-web.join");
    let cut = fs::read(&saved)?[..900].to_vec();
    fs::write(&saved, &cut)?;
    cluster.run(
        AGENT,
        2,
        "repair it, or remove it to enrol under a new name",
    )?;
    assert_eq!(fs::read(&saved)?, cut);
    fs::write(&saved, "")?;
    cluster.run(AGENT, 2, "(it is empty): repair it")?;
    cluster.run("--state-dir state", 2, "is empty: repair it")?;

    let mut expired = start_at(&cluster, "+31d", "--join image.join")?;
    expired.wait_for_log("the enrolment file of web expired on")?;
    expired.wait_for_log(&format!(
        "`mesh certs bundle enrol web --proxy {}`",
        cluster.quic
    ))?;

    let other = Renewals {
        quic: cluster.quic,
        ..Renewals::new()?
    };
    other.bundle_as("image.join", "enrol web")?;
    other.run("--join image.join", 1, "the same authority")
}

#[tokio::test]
async fn the_next_save_removes_the_file_of_a_crashed_one() -> Result {
    let (cluster, _proxy, _signer) = start()?;
    // The limit of 512 bytes for files kills the process in its write.
    let crash = |line: &str| -> Result {
        let script = format!("ulimit -c 0; ulimit -f 1; exec \"$0\" {line} 2>/dev/null");
        let mut shell = programs::command("sh")?;
        shell
            .args(["-c", &script])
            .arg(binary::path()?)
            .current_dir(cluster.fleet.dir());
        assert_eq!(programs::run(&mut shell)?.code(), None);
        Ok(())
    };
    let count = |directory: &str| fs::read_dir(cluster.path(directory)).map(Iterator::count);

    crash(AGENT)?;
    assert_eq!(count("state")?, 1);
    let _agent = cluster.start(AGENT, CONNECTED)?;
    assert!(cluster.path("state/enrolled-web.join").exists());
    until("the address is saved", || {
        cluster.path("state/proxies.json").exists()
    })
    .await?;
    assert_eq!(count("state")?, 2);

    fs::create_dir(cluster.path("user"))?;
    cluster.bundle_as("user/alice.join", "user alice")?;
    crash("certs renew user/alice.join")?;
    assert_eq!(count("user")?, 2);
    cluster.must("certs renew user/alice.join")?;
    assert_eq!(count("user")?, 1);
    Ok(())
}

#[test]
fn agents_wait_for_a_clock_in_the_past_and_keep_their_identity() -> Result {
    let (cluster, _proxy, _signer) = start()?;
    let validity = Validity::between(now() - 20 * DAY, now() + DAY)?;
    let old = cluster.fleet.pki.authority().issue_enrolment(
        &"web".parse()?,
        &validity,
        KeyKind::default(),
        &Terms::default(),
    )?;
    let file = JoinFile::new(
        vec![cluster.quic.to_string()],
        cluster.fleet.pki.authority().ca_pem().into(),
        old.cert_pem,
        old.key_pem,
    );
    fs::write(cluster.path("image.join"), file.to_text("")?)?;
    cluster.start(AGENT, CONNECTED)?;
    let mut early = start_at(&cluster, "-10d", AGENT)?;
    early.wait_for_log("check the clock")?;
    assert!(!early.log().contains("remove"), "{}", early.log());
    fs::write(cluster.path("offset"), "+0")?;
    early.wait_for_log(CONNECTED)?;
    assert_eq!(connected(&cluster)?.len(), 1);

    // These files are valid by the wrong clock, but the proxy's certificate is not.
    cluster.bundle(Kind::Agent, "a1", 70 * DAY)?;
    for line in ["--join image.join", "--join a1.join"] {
        let mut agent = start_at(&cluster, "-10d", line)?;
        agent.wait_for_log("this host's clock shows")?;
        fs::write(cluster.path("offset"), "+0")?;
        agent.wait_for_log(CONNECTED)?;
    }
    let mut waiting = start_at(&cluster, "-50y", "--join a1.join")?;
    waiting.wait_for_log("waiting until this host's clock is set")?;
    waiting.signal("TERM")?;
    assert_eq!(waiting.wait()?.code(), Some(0));
    Ok(())
}

#[test]
fn a_clock_that_was_ahead_does_not_replace_the_identity() -> Result {
    let (cluster, _proxy, _signer) = start()?;
    cluster.bundle_as("image.join", "enrol web --days 80")?;
    cluster.start(AGENT, CONNECTED)?;
    let saved = fs::read(cluster.path("state/enrolled-web.join"))?;
    let mut agent = start_at(&cluster, "+60d", AGENT)?;
    agent.wait_for_log("cannot enrol yet")?;
    fs::write(cluster.path("offset"), "+0")?;
    agent.wait_for_log("the clock was set back")?;
    assert_eq!(fs::read(cluster.path("state/enrolled-web.join"))?, saved);
    Ok(())
}

#[test]
fn an_agent_that_expires_while_it_runs_exits_to_enrol_again() -> Result {
    let (cluster, proxy, _signer) = start()?;
    cluster.bundle_as("image.join", "enrol web --days 80")?;
    let mut agent = start_at(&cluster, "+0", AGENT)?;
    agent.wait_for_log(CONNECTED)?;
    proxy.signal("TERM")?;
    fs::write(cluster.path("offset"), "+60d")?;
    agent.wait_for_log("start the agent again, and it enrols under a new name")?;
    assert_eq!(agent.wait()?.code(), Some(1));
    Ok(())
}

#[test]
fn a_denied_machine_does_not_enrol_again_after_its_expiry() -> Result {
    for (list, node, by_name) in [
        ("proxy-denied", "p1", true),
        ("proxy-denied", "p1", false),
        ("denied", "signer", true),
    ] {
        let (cluster, name) = (Renewals::new()?, "web-k7f2qa9x03mh");
        let saved = "state/enrolled-web.join";
        cluster.bundle_as("image.join", "enrol web")?;
        cluster.bundle(Kind::Agent, name, -DAY)?;
        fs::create_dir(cluster.path("state"))?;
        fs::rename(cluster.path(&format!("{name}.join")), cluster.path(saved))?;
        let serial = certs::inspect_file(&cluster.path(saved))?.remove(0).serial;
        let entry = if by_name {
            format!("agent:{name}")
        } else {
            format!("serial {serial}")
        };
        fs::write(cluster.path("proxy-denied"), "")?;
        fs::write(cluster.path(list), &entry)?;
        let _nodes = (
            cluster.proxy_with("tls.deny = 'proxy-denied'\nproxy.state_dir = 'p1.state'")?,
            cluster.signer()?,
        );

        let mut machine = cluster.start(AGENT, "the enrolment was refused")?;
        machine.wait_for_log(&format!("{name} is denied by {node}"))?;
        fs::write(cluster.path(list), "agent:another\n")?;
        // Only a proxy adds its lines to the cluster's list.
        if node == "p1" {
            let proxy = cluster.quic;
            cluster.must(&format!(
                "certs deny --remove {entry} --dir . --proxy {proxy}"
            ))?;
        }
        machine.wait_for_log(CONNECTED)?;
        assert_ne!(cluster.field(saved, "name")?, name);
    }
    Ok(())
}

#[test]
fn deny_reports_what_an_entry_matches() -> Result {
    let cluster = Renewals::new()?;
    cluster.bundle_as("image.join", "enrol web")?;
    cluster.bundle_as("alice.join", "user alice")?;
    fs::write(cluster.path("expected"), "db\n")?;
    let _proxy = cluster
        .proxy_with("proxy.state_dir = 'p1.state'\nproxy.expected_agents_file = 'expected'")?;
    let _nodes = (cluster.signer()?, cluster.start(AGENT, CONNECTED)?);
    let _user = cluster.start(
        "forward --identity alice.join 0:signer/service:renew",
        "ready:",
    )?;
    let name = cluster.field("state/enrolled-web.join", "name")?;
    let file = cluster.field("image.join", "serial")?.replace(':', "");
    let (nothing, returns) = (
        "warning: the entry matches nothing",
        "note: a holder of its enrolment file can return",
    );
    for (entry, expected) in [
        ("agent:web", nothing),
        ("agent:web", "in force already"),
        ("enrolled-by 4f", nothing),
        ("agent:db", "matches a known agent"),
        ("user:alice", "matches user:alice"),
        (
            &format!("serial {file}"),
            "an enrolment file, but not its agents",
        ),
        (
            &format!("agent:{name}"),
            &format!("matches agent:{name}\n{returns}"),
        ),
    ] {
        cluster.run(
            &format!("certs deny {entry} --admin http://{}", cluster.admin),
            0,
            expected,
        )?;
    }
    Ok(())
}
