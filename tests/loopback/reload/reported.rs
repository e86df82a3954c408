//! What a running node reports about its files: in its status, its metrics and its log.

use std::fs;
use std::net::SocketAddr;

use anyhow::ensure;
use certs::Kind;
use mesh_harness::binary;
use mesh_harness::pki::Pki;
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::{Result, probe};
use node::admin_api::{Agents, ProblemKind, Status};

use crate::reload::support::{Reloading, agent, proxy};

/// The `[admin]` section.
fn admin(listen: SocketAddr) -> String {
    format!("[admin]\nlisten = \"{listen}\"\n")
}

/// Waits until the node with this admin listener reports exactly one problem, of this kind and with this text; or no
/// problem. Returns its status.
async fn wait_for_problem(
    admin: SocketAddr,
    expected: Option<(ProblemKind, &str)>,
) -> Result<Status> {
    let url = format!("http://{admin}");
    let args = ["status", "--check", "--json", "--admin", &url];
    probe::eventually(&format!("the problem {expected:?}"), || async {
        let output = binary::run(".".as_ref(), &args)?;
        let status: Status = serde_json::from_slice(&output.stdout)?;
        let is_expected = match (&status.problems[..], expected) {
            ([], None) => true,
            ([problem], Some((kind, part))) => problem.kind == kind && problem.what.contains(part),
            _ => false,
        };
        ensure!(is_expected, "{:?}", status.problems);
        ensure!(output.status.code() == Some(i32::from(expected.is_some())));
        Ok(status)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_starts_despite_a_file_that_checks_and_reloads_refuse() -> Result {
    const UNREAD: &str = "conf.d/more.yaml is not applied";
    let fleet = Fleet::new(1, 0)?;
    let listen = free_port()?;
    let _proxy = fleet.proxy(0).start()?;
    fs::create_dir(fleet.dir().join("conf.d"))?;
    fleet.write("conf.d/more.yaml", "log: {level: debug}")?;
    let mut agent = fleet
        .agent("a1", &fleet.addresses())
        .root("include = 'conf.d'")
        .listen("admin", listen)
        .connect()?;
    ensure!(agent.log().contains(UNREAD), "{}", agent.log());
    wait_for_problem(listen, Some((ProblemKind::Config, UNREAD))).await?;
    // `mesh-upgrade` runs the second command.
    for verb in ["check", "show"] {
        let (_, errors) = fleet.exits(&["config", verb, "--config", "a1.toml"], 2)?;
        ensure!(errors.contains(UNREAD), "{errors}");
    }

    // The agent notices both changes without a signal.
    fs::remove_file(fleet.dir().join("conf.d/more.yaml"))?;
    wait_for_problem(listen, None).await?;
    fleet.write("conf.d/more.json", "{}")?;
    agent.wait_for_log("the config was not reloaded")?;
    wait_for_problem(listen, Some((ProblemKind::Config, "more.json is not"))).await?;
    Ok(())
}

/// While the deny list cannot be read, the previous one stays in force.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreadable_deny_list_is_reported_and_the_previous_one_applies() -> Result {
    const REFUSED: &str = r#"mesh_proxy_handshakes_refused_total{reason="denied"}"#;
    let pki = Pki::new("test.example.com")?;
    let [quic, http, listen] = [free_port()?, free_port()?, free_port()?];
    let sections = proxy(quic, http) + &admin(listen);
    let sections = sections.replace("[proxy]", "[proxy]\nstate_dir = 'state'");
    let sections = format!("deny = \"denied.txt\"\n{sections}");
    let files = [("denied.txt", "agent:a1\n")];
    let mut p1 = Reloading::start(&pki, Kind::Proxy, "p1", &sections, &files)?;
    wait_for_problem(listen, None).await?;

    let list = p1.path("denied.txt");
    let rejected = |why| Some((ProblemKind::DenyList, why));
    fs::remove_file(&list)?;
    wait_for_problem(listen, rejected("denied.txt does not exist")).await?;
    p1.process
        .wait_for_log("ERROR node::cli::reload: tls.deny could not be read")?;
    p1.wait_for_metric(r#"mesh_problems{kind="deny_list"}"#, 1.0)
        .await?;
    let a1 = Reloading::start(&pki, Kind::Agent, "a1", &agent(&[quic], "127.0.0.1:*"), &[])?;
    probe::eventually("the agent is refused", || async {
        ensure!(p1.metric(REFUSED).await? >= 1.0);
        Ok(())
    })
    .await?;
    ensure!(p1.metric("mesh_proxy_agents").await? == 0.0);

    fs::create_dir(&list)?;
    wait_for_problem(listen, rejected("denied.txt is not a file")).await?;
    fs::remove_dir(&list)?;
    p1.replace_file("denied.txt", "a1\n")?;
    wait_for_problem(listen, rejected("denied.txt:1: ")).await?;

    p1.replace_file("denied.txt", "")?;
    wait_for_problem(listen, None).await?;
    a1.stop()?;
    p1.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_config_is_reported_until_it_is_corrected() -> Result {
    let pki = Pki::new("test.example.com")?;
    let listen = free_port()?;
    let sections = proxy(free_port()?, free_port()?) + &admin(listen);
    let p1 = Reloading::start(&pki, Kind::Proxy, "p1", &sections, &[])?;
    wait_for_problem(listen, None).await?;
    let rejected = |why| Some((ProblemKind::Config, why));
    p1.configure(&sections.replace("\"5s\"", "\"soon\""))?;
    let status = wait_for_problem(listen, rejected("\"soon\"")).await?;
    p1.wait_for_metric(r#"mesh_problems{kind="config"}"#, 1.0)
        .await?;
    // The problem keeps the time of the first failure.
    let since = status.problems[0].what.split(',').next();
    p1.configure(&sections.replace("\"5s\"", "\"later\""))?;
    let status = wait_for_problem(listen, rejected("\"later\"")).await?;
    ensure!(
        status.problems[0].what.split(',').next() == since,
        "{status:?}"
    );
    p1.configure(&sections)?;
    wait_for_problem(listen, None).await?;
    p1.wait_for_metric(r#"mesh_problems{kind="config"}"#, 0.0)
        .await?;
    p1.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ingress_certificate_of_one_day_is_no_problem() -> Result {
    let pki = Pki::new("test.example.com")?;
    let validity = certs::Validity::days(1)?;
    let request = certs::Request::new(Kind::Proxy, "web".parse()?, validity);
    let dir = tempfile::tempdir()?;
    pki.authority().issue(&request)?.save(dir.path())?;
    let (listen, listener) = (free_port()?, free_port()?);
    let sections = format!(
        "{}{}[[ingress]]\nkind = 'http'\nlisten = '{listen}'\ntls = {{ cert = '{dir}/web.pem', key = '{dir}/web.key' }}\n",
        proxy(free_port()?, free_port()?),
        admin(listener),
        dir = dir.path().display(),
    );
    let p1 = Reloading::start(&pki, Kind::Proxy, "p1", &sections, &[])?;
    let start =
        format!("mesh_cert_not_before_timestamp_seconds{{certificate=\"ingress:{listen}\"}}");
    p1.wait_for_metric(&start, validity.not_before() as f64)
        .await?;
    wait_for_problem(listener, None).await?;
    p1.stop()
}

/// A proxy knows when its agents' certificates expire, even if an agent replaces its certificate without reconnecting.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expiring_certificates_are_reported() -> Result {
    let pki = Pki::new("test.example.com")?;
    let [quic, p1_admin, a1_admin] = [free_port()?, free_port()?, free_port()?];
    let sections = proxy(quic, free_port()?) + &admin(p1_admin);
    let p1 = Reloading::start(&pki, Kind::Proxy, "p1", &sections, &[])?;
    let sections = agent(&[quic], "127.0.0.1:*") + &admin(a1_admin);
    let a1 = Reloading::start(&pki, Kind::Agent, "a1", &sections, &[])?;
    p1.wait_for_metric("mesh_proxy_agents", 1.0).await?;
    wait_for_problem(p1_admin, None).await?;
    wait_for_problem(a1_admin, None).await?;

    let replace = |[cert, key]: [String; 2]| -> Result {
        a1.replace_file("node.key", &key)?;
        a1.replace_file("node.pem", &cert)
    };
    let aged = mesh_harness::pki::issue_aged(pki.authority(), Kind::Agent, "a1", 5)?;
    replace([aged.cert_pem, aged.key_pem])?;
    let of_node = "the certificate of this node expires in ";
    let status = wait_for_problem(a1_admin, Some((ProblemKind::Certificates, of_node))).await?;
    let expires = &status.certificates["node"].expires;
    let at_proxy = Some((ProblemKind::AgentCertificates, expires.as_str()));
    wait_for_problem(p1_admin, at_proxy).await?;
    let series = r#"mesh_proxy_agent_cert_expiry_timestamp_seconds{agent="a1"}"#;
    p1.wait_for_metric(series, aged.validity.not_after() as f64)
        .await?;

    let url = format!("http://{p1_admin}");
    let agents = binary::must(".".as_ref(), &["agents", "--json", "--admin", &url])?;
    let agents: Agents = serde_json::from_str(&agents)?;
    let session = &agents.agents[0].holders[0].sessions[0];
    let certificate = session.certificate.as_ref();
    ensure!(certificate.is_some_and(|found| found.expires == *expires));
    let table = binary::must(".".as_ref(), &["agents", "--admin", &url])?;
    let rows: Vec<&str> = table.lines().collect();
    ensure!(rows[0].ends_with("  EXPIRES  TRANSPORT"), "{table}");
    // Exactly five days are left during the second in which the certificate was issued.
    let words: Vec<&str> = rows[1].split_whitespace().collect();
    ensure!(
        matches!(
            words[..],
            [.., "5d", "0h", "udp"] | [.., "4d", "23h", "udp"]
        ),
        "{table}"
    );

    // This one expires even sooner, but has all of its life left.
    replace(a1.renewed(&pki, 1)?)?;
    wait_for_problem(a1_admin, None).await?;
    wait_for_problem(p1_admin, None).await?;
    let connects = r#"mesh_agent_connects_total{result="ok"}"#;
    ensure!(a1.metric(connects).await? == 1.0);
    a1.stop()?;
    p1.stop()
}
