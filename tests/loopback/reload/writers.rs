//! Files that a program is still writing, and reloads on SIGHUP only.

use std::fs::{self, File};
use std::io::Write as _;
use std::net::SocketAddr;

use anyhow::{Context as _, ensure};
use certs::Kind;
use mesh_harness::binary;
use mesh_harness::pki::Pki;
use mesh_harness::ports::free_port;
use mesh_harness::{Result, http, probe};
use serde_json::Value;

use crate::reload::support::{RELOADED, Reloading, agent, proxy};

const DELAYED: &str = r#"mesh_problems{kind="reload_delayed"}"#;

const WIDENED: &str = "now admits its visitors";

fn grant(agent: &str) -> String {
    format!("[[grant]]\nwho = [\"ingress:*\"]\nmay = [\"dial\"]\nagents = [\"{agent}\"]\n")
}

/// A proxy with a deny list, whose ingress may dial only the agent `public`, by `conf.d/grants.toml`.
struct Guarded {
    pki: Pki,
    node: Reloading,
    quic: SocketAddr,
    http: SocketAddr,
    admin: String,
}

impl Guarded {
    async fn start(top_level: &str) -> Result<Self> {
        let pki = Pki::new("test.example.com")?;
        let [quic, http, admin] = [free_port()?, free_port()?, free_port()?];
        let sections = format!(
            "deny = \"denied.txt\"\n{}[admin]\nlisten = \"{admin}\"\n",
            proxy(quic, http).replace("[proxy]", "[proxy]\ndial_needs_grant = false")
        );
        let files = [("denied.txt", "agent:old\n")];
        let mut node = Reloading::start(&pki, Kind::Proxy, "p1", &sections, &files)?;
        node.wait_for_metric(RELOADED, 1.0).await?;
        fs::create_dir(node.path("conf.d"))?;
        fs::write(node.path("conf.d/grants.toml"), grant("public"))?;
        let main = fs::read_to_string(node.path("node.toml"))?;
        node.replace_file(
            "node.toml",
            &format!("include = \"conf.d\"\n{top_level}\n{main}"),
        )?;
        node.process
            .wait_for_log("reloaded the config: changed: ")?;
        Ok(Self {
            pki,
            node,
            quic,
            http,
            admin: format!("http://{admin}"),
        })
    }

    async fn permits(&self, agent: &str) -> Result<bool> {
        let answer = http::get(self.http, &format!("/client/{agent}/http/127.0.0.1:1/")).await?;
        Ok(answer.status != 403)
    }

    async fn wait_until_permitted(&self, agent: &str) -> Result {
        probe::eventually(&format!("{agent} may be dialled"), || async {
            ensure!(self.permits(agent).await?);
            Ok(())
        })
        .await
    }

    async fn has_unread_changes(&self) -> Result<bool> {
        let admin = self.admin.replace("http://", "").parse()?;
        let answer = http::get(admin, "/api/v1/reload").await?;
        let state: Value = serde_json::from_slice(&answer.body)?;
        state["has_unread_changes"]
            .as_bool()
            .with_context(|| answer.text())
    }

    async fn wait_until_read(&self) -> Result {
        probe::eventually("the node has read its files", || async {
            ensure!(!self.has_unread_changes().await?);
            Ok(())
        })
        .await
    }

    fn stop_without_widening(self) -> Result {
        let log = self.node.process.log();
        ensure!(!log.contains(WIDENED), "{log}");
        self.node.stop()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_config_file_is_not_applied_and_blocks_no_certificate() -> Result {
    let mut p1 = Guarded::start("").await?;
    fs::write(p1.node.path("conf.d/other.toml"), "# other\n")?;
    let mut writer = File::create(p1.node.path("conf.d/grants.toml"))?;
    writer.write_all(b"# generated\n")?;
    let [cert, key] = p1.node.renewed(&p1.pki, 80)?;
    p1.node.replace_file("node.key", &key)?;
    p1.node.replace_file("node.pem", &cert)?;
    p1.node.process.signal("HUP")?;
    p1.node.process.wait_for_log("changed: tls.cert")?;
    p1.node.wait_for_metric(DELAYED, 1.0).await?;
    let status = binary::must(".".as_ref(), &["status", "--json", "--admin", &p1.admin])?;
    ensure!(
        status.contains("still being written: conf.d/grants.toml"),
        "{status}"
    );
    ensure!(!p1.permits("private").await?);
    ensure!(p1.has_unread_changes().await?);

    writer.write_all(grant("private").as_bytes())?;
    drop(writer);
    p1.wait_until_read().await?;
    ensure!(p1.permits("private").await?);
    p1.node.wait_for_metric(DELAYED, 0.0).await?;
    p1.stop_without_widening()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_is_removed_and_written_again_is_applied_whole() -> Result {
    let mut p1 = Guarded::start("").await?;
    fs::remove_file(p1.node.path("conf.d/grants.toml"))?;
    let mut writer = File::create(p1.node.path("conf.d/next.toml"))?;
    p1.node
        .process
        .wait_for_log("still being written: conf.d/next.toml")?;
    ensure!(!p1.permits("private").await?);
    writer.write_all(grant("private").as_bytes())?;
    drop(writer);
    p1.wait_until_permitted("private").await?;
    p1.stop_without_widening()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_deny_list_gains_entries_and_loses_none() -> Result {
    let mut p1 = Guarded::start("").await?;
    let sections = agent(&[p1.quic], "127.0.0.1:1");
    let a1 = Reloading::start(&p1.pki, Kind::Agent, "a1", &sections, &[])?;
    p1.node.wait_for_metric("mesh_proxy_agents", 1.0).await?;
    let mut writer = File::create(p1.node.path("denied.txt"))?;
    writer.write_all(b"agent:a1\n")?;
    p1.node.wait_for_metric("mesh_proxy_agents", 0.0).await?;
    p1.node.wait_for_metric(DELAYED, 1.0).await?;
    // Only the removal of agent:old is left for the reload.
    ensure!(!p1.node.process.log().contains("changed: tls.deny"));
    ensure!(p1.has_unread_changes().await?);
    drop(writer);
    p1.node.process.wait_for_log("changed: tls.deny")?;
    a1.stop()?;
    p1.node.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_counts_as_unread_until_its_reload() -> Result {
    let p1 = Guarded::start("reload_on = \"signal\"").await?;
    p1.wait_until_read().await?;
    p1.node.replace_file("conf.d/.hidden.toml", "")?;
    ensure!(!p1.has_unread_changes().await?);

    for (file, text) in [
        ("conf.d/more.toml", Some("# added")),
        ("conf.d/more.toml", Some("# other")),
        ("conf.d/more.toml", Some("invalid")),
        ("conf.d/more.toml", None),
        ("denied.txt", Some("agent:new\n")),
    ] {
        match text {
            Some(text) => p1.node.replace_file(file, text)?,
            None => fs::remove_file(p1.node.path(file))?,
        }
        ensure!(p1.has_unread_changes().await?, "{file}: {text:?}");
        p1.node.process.signal("HUP")?;
        p1.wait_until_read().await?;
    }
    p1.stop_without_widening()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_denials_apply_without_the_signal() -> Result {
    let mut p1 = Guarded::start("reload_on = \"signal\"").await?;
    p1.node
        .replace_file("conf.d/grants.toml", &grant("private"))?;
    p1.node
        .replace_file("denied.txt", "agent:old\nagent:a1\n")?;
    p1.node
        .process
        .wait_for_log("applied new entries of tls.deny")?;
    ensure!(!p1.permits("private").await?);

    p1.node.process.signal("HUP")?;
    p1.wait_until_permitted("private").await?;
    p1.node.process.wait_for_log("changed: grant")?;
    p1.stop_without_widening()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denials_apply_while_the_config_is_rejected() -> Result {
    for top_level in ["", "reload_on = \"signal\""] {
        let mut p1 = Guarded::start(top_level).await?;
        p1.node.replace_file("node.toml", "[tls\n")?;
        p1.node.process.signal("HUP")?;
        p1.node.wait_for_metric(RELOADED, 0.0).await?;
        // A line in another encoding makes the list invalid too.
        p1.node
            .replace_file("denied.txt", "agent:a1\n#\0\r\0\n\0")?;
        p1.node
            .process
            .wait_for_log("applied new entries of tls.deny")?;
        p1.node.stop()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_periodic_writer_does_not_block_reloads_after_a_removal() -> Result {
    let p1 = Guarded::start("").await?;
    fs::write(p1.node.path("conf.d/next.toml"), grant("private"))?;
    fs::remove_file(p1.node.path("conf.d/grants.toml"))?;
    for _ in 0..30 {
        fs::write(p1.node.path("conf.d/other.toml"), "# other\n")?;
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        if p1.permits("private").await? {
            return p1.stop_without_widening();
        }
    }
    anyhow::bail!("the new grant was not applied: {}", p1.node.process.log())
}
