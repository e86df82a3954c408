//! Tokens files whose config is rejected.

use std::fs;
use std::net::SocketAddr;

use anyhow::ensure;
use certs::Kind;
use mesh_harness::pki::Pki;
use mesh_harness::ports::free_port;
use mesh_harness::{Result, http, probe};

use super::support::{Reloading, agent};

const AUTH: &str = "auth.tokens_file = 'tokens'\n";

/// An agent whose admin listener starts with the tokens of ann and bob.
struct AdminNode {
    node: Reloading,
    admin: SocketAddr,
    /// The config, which ends inside `[admin]`.
    text: String,
}

impl AdminNode {
    async fn start() -> Result<Self> {
        let (pki, admin) = (Pki::new("test.example.com")?, free_port()?);
        let sections = format!(
            "{}[admin]\nlisten = '{admin}'\n{AUTH}",
            agent(&[free_port()?], "127.0.0.1:1")
        );
        let node = Reloading::start(
            &pki,
            Kind::Agent,
            "a1",
            &sections,
            &[("tokens", &lines(&["ann", "bob"]))],
        )?;
        let text = fs::read_to_string(node.path("node.toml"))?.replace(AUTH, "");
        let this = Self { node, admin, text };
        this.accepts(&["ann", "bob"]).await?;
        Ok(this)
    }

    /// Reloads with text before and after the config, and waits for a line of the log.
    fn reload(&mut self, before: &str, after: &str, line: &str) -> Result {
        self.node
            .replace_file("node.toml", &[before, &self.text, after].join("\n"))?;
        self.node.process.signal("HUP")?;
        self.node.process.wait_for_log(line)
    }

    async fn accepts(&self, names: &[&str]) -> Result {
        probe::eventually(&format!("only {names:?} are accepted"), || async {
            for name in ["ann", "bob", "eve"] {
                let request = format!("GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nX-Mesh-Token: {}\r\n\r\n", name.repeat(6));
                let answer = http::raw(self.admin, request.as_bytes()).await?;
                ensure!(answer.contains("200 OK") == names.contains(&name), "{name}: {answer}");
            }
            Ok(())
        })
        .await
    }
}

fn lines(names: &[&str]) -> String {
    let lines = names
        .iter()
        .map(|name| [name, ":", &name.repeat(6), "\n"].concat());
    lines.collect()
}

#[tokio::test]
async fn removals_apply_beside_an_invalid_line_and_additions_wait() -> Result {
    let it = AdminNode::start().await?;
    it.node
        .replace_file("tokens", &(lines(&["ann", "eve"]) + "typo"))?;
    it.accepts(&["ann"]).await?;
    let latin1 = [lines(&["bob", "eve"]).as_bytes(), b"# M\xfcller"].concat();
    fs::write(it.node.path("tokens"), latin1)?;
    it.accepts(&["bob"]).await?;
    it.node.replace_file("tokens", &lines(&["bob", "eve"]))?;
    it.accepts(&["bob", "eve"]).await
}

#[tokio::test]
async fn a_deleted_file_accepts_no_one_unless_the_config_names_another() -> Result {
    let mut it = AdminNode::start().await?;
    fs::rename(it.node.path("tokens"), it.node.path("renamed"))?;
    for typo in ["first_typo", "second_typo"] {
        it.reload(
            "",
            &format!("auth.tokens_file = 'renamed'\n[log]\n{typo} = 1"),
            typo,
        )?;
    }
    it.accepts(&["ann", "bob"]).await?;
    it.reload("", "auth.tokens_fle = 'tokens'", "tokens_fle")?;
    it.accepts(&[]).await
}

#[tokio::test]
async fn removed_auth_applies_at_once() -> Result {
    let mut it = AdminNode::start().await?;
    it.reload("", "", "changed: admin.auth")?;
    it.accepts(&["ann", "bob", "eve"]).await
}

#[tokio::test]
async fn removals_wait_for_the_signal_if_reloads_do() -> Result {
    let mut it = AdminNode::start().await?;
    it.node.replace_file("denied", "")?;
    it.text = it.text.replace("[tls]", "[tls]\ndeny = 'denied'");
    it.reload("reload_on = 'signal'", AUTH, "reload_on")?;
    it.reload("reload_on = 'signal'\ntypo = 1", AUTH, "typo")?;
    it.node.replace_file("tokens", &lines(&["ann"]))?;
    // The denial shows that the node has seen the change before it.
    it.node.replace_file("denied", "user:eve\n")?;
    it.node.process.wait_for_log("applied new entries")?;
    it.accepts(&["ann", "bob"]).await?;
    it.node.process.signal("HUP")?;
    it.accepts(&["ann"]).await
}
