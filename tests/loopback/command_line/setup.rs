//! `mesh setup` with `--dir`. The guides test it under systemd.

mod changes;
mod deny;
mod follow;
mod lifetimes;
mod removals;
mod rotation;
mod sites;
mod sso;

use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::binary::{self, Process};
use mesh_harness::command_line::{checked, exits, mode};
use mesh_harness::ports::free_port;

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Runs a command, checks its exit code and a part of its output, and returns the output.
fn expect(dir: &Path, line: &str, code: i32, part: &str) -> Result<String> {
    let (output, error) = exits(dir, &words(line), code)?;
    let text = output + &error;
    ensure!(text.contains(part), "{line}: no {part} in\n{text}");
    ensure!(!text.contains("BEGIN"), "{line} prints a key");
    Ok(text)
}

fn ports() -> Result<String> {
    let (admin, metrics) = (free_port()?.port(), free_port()?.port());
    Ok(format!("--admin-port {admin} --metrics-port {metrics}"))
}

fn cluster(port: u16) -> Result<String> {
    Ok(format!(
        "setup cluster 127.0.0.1:{port} --cluster example.com --dir first {}",
        ports()?
    ))
}

#[test]
fn runs_can_be_repeated_and_overwrite_nothing() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    let at = |name: &str| dir.join("first").join(name);
    let line = cluster(free_port()?.port())?;
    let busy = TcpListener::bind("127.0.0.1:0")?;
    expect(dir, &cluster(busy.local_addr()?.port())?, 1, "is in use")?;
    expect(dir, &format!("{line} --dry-run"), 0, "dial_needs_grant")?;
    expect(dir, &format!("{line} --email nobody"), 2, "contact")?;
    let ipv6 = format!("{line} --dry-run --ipv6");
    expect(dir, &ipv6, 0, "listen = \"[::]:")?;
    let scraped = format!("{line} --dry-run --metrics-address 127.0.0.2");
    expect(dir, &scraped, 0, "listen = \"127.0.0.2:")?;
    ensure!(!at("").exists());

    expect(dir, &line, 0, "The CA key is on this host")?;
    let key = fs::read(at("signer/ca.key"))?;
    for name in [
        "signer/signer.join",
        "state/proxy-1/proxy-1.join",
        "shared/access.toml",
        "proxy-1.toml",
    ] {
        fs::remove_file(at(name))?;
        let output = expect(dir, &line, 0, "next: ")?;
        assert_eq!(output.matches("wrote ").count(), 1, "{output}");
        assert_eq!(mode(at(name))?, 0o600);
    }
    ensure!(fs::read(at("signer/ca.key"))? == key);
    expect(
        dir,
        &format!("{line} --user bob"),
        1,
        "access.toml exists and differs",
    )?;
    let site = "setup site --dir first --agent a1 --target service:web";
    expect(dir, &format!("{site} app.example.com"), 2, "--email")?;
    expect(dir, &format!("{site} ../app"), 2, "not a DNS name")?;

    let access = at("shared/access.toml");
    let grant = "[[grant]]\nwho = ['user:carol']\nmay = ['dial']\n";
    // The file of version 0.3.0, with another grant.
    let released = "# Grants and sets. The proxy refuses every connection that no grant allows.\n\
                    [[grant]]\nwho = [\"user:admin\"]\nmay = [\"dial\", \"admin\"]\n";
    fs::write(&access, format!("{released}{grant}"))?;
    let denied = at("state/proxy-1/denied.txt");
    fs::write(&denied, "user:bob\n")?;
    fs::remove_dir_all(at("signer"))?;
    expect(dir, &line, 0, "The CA key is not on this host")?;
    ensure!(!at("signer").exists());
    assert_eq!(fs::read_to_string(&denied)?, "user:bob\n");
    for name in ["shared/access.toml", "proxy-1.toml"] {
        ensure!(!fs::read_to_string(at(name))?.contains("read_needs_grant"));
    }

    fs::remove_file(&denied)?;
    symlink(at("elsewhere"), &denied)?;
    expect(dir, &line, 1, "denied.txt exists and differs")?;
    ensure!(!at("elsewhere").exists());
    Ok(())
}

/// A proxy that has not been upgraded applies the grants at once, and keeps its IPv4 listeners until it restarts.
#[test]
fn adding_ipv6_keeps_the_grants_of_the_former_listeners() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    let line = cluster(free_port()?.port())?;
    let port = free_port()?.port();
    let publish = format!("setup port {port} --agent a1 --target service:db --dir first");
    expect(dir, &line, 0, "wrote")?;
    expect(dir, &publish, 0, "wrote")?;
    expect(dir, &format!("{line} --ipv6 --replace"), 0, "replaced")?;
    expect(dir, &format!("{publish} --replace"), 0, "replaced")?;
    let text = fs::read_to_string(dir.join(format!("first/shared/port-tcp-{port}.toml")))?;
    for host in ["[::]", "0.0.0.0"] {
        assert!(
            text.contains(&format!("\"ingress:{host}:{port}\"")),
            "{text}"
        );
    }
    Ok(())
}

#[test]
fn the_run_after_a_killed_one_completes_the_ca_and_leaves_no_key() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    let line = cluster(free_port()?.port())?;
    expect(dir, &line.replace("first", "other"), 0, "wrote")?;
    let key = fs::read(dir.join("other/signer/ca.key"))?;
    let left = [
        "first/.tmp.mesh-setup.a",
        "first/signer/.tmp.mesh-setup.b",
        "first/state/proxy-1/.tmp.mesh-setup.c",
    ];
    let kept = ["first/.tmp.mine"];
    for file in left.iter().chain(&kept).map(|name| dir.join(name)) {
        fs::create_dir_all(file.with_file_name(""))?;
        fs::write(file, &key)?;
    }
    fs::copy(
        dir.join("other/signer/ca.pem"),
        dir.join("first/signer/ca.pem"),
    )?;

    let mut command = binary::command(dir, &words(&line))?;
    // No key may pass through the directory for temporary files.
    checked(&command.env("TMPDIR", dir.join("absent")).output()?, 0)?;
    ensure!(fs::read(dir.join("first/signer/ca.key"))? == key);
    assert_eq!(left.map(|name| dir.join(name).exists()), [false; 3]);
    assert_eq!(kept.map(|name| dir.join(name).exists()), [true]);
    Ok(())
}

#[test]
fn the_first_host_replaces_only_revoked_keys() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    let line = cluster(free_port()?.port())? + " --replace";
    expect(dir, &line, 0, "wrote")?;
    for (entry, file) in [
        ("proxy:proxy-1", "proxy-1.join"),
        ("agent:signer", "signer.join"),
        ("user:admin", "admin.join"),
    ] {
        fs::write(dir.join("first/state/proxy-1/denied.txt"), entry)?;
        let output = expect(dir, &line, 0, "kept ")?;
        let replaced = Vec::from_iter(output.lines().filter(|it| it.starts_with("replaced ")));
        ensure!(
            matches!(replaced[..], [only] if only.contains(file)),
            "{output}"
        );
    }
    Ok(())
}

#[test]
fn the_first_host_replaces_a_key_that_the_cluster_denies() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    let line = cluster(free_port()?.port())? + " --replace";
    expect(dir, &line, 0, "wrote")?;
    let mut proxy = Process::start(dir, &["--config", "first/proxy-1.toml"])?;
    proxy.wait_for_log("proxy started")?;
    // The join file of the signer supplies the address.
    let deny = "certs deny user:admin --dir first/signer";
    expect(dir, deny, 0, "denied at proxy-1")?;
    drop(proxy);
    let output = expect(dir, &line, 0, "kept ")?;
    let is_replaced = |line: &str| line.starts_with("replaced ") && line.contains("admin.join");
    ensure!(output.lines().any(is_replaced), "{output}");
    Ok(())
}

#[test]
fn hosts_join_with_the_right_files() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    let address = free_port()?;
    let output = expect(dir, &cluster(address.port())?, 0, "start: ")?;
    let mut nodes = Vec::new();
    let starts = output.lines().filter_map(|it| it.strip_prefix("start: "));
    for (line, log) in starts.zip(["proxy started", "connected to a proxy"]) {
        let mut node = Process::start(dir, &words(line)[1..])?;
        node.wait_for_log(log)?;
        nodes.push(node);
    }
    assert_eq!(nodes.len(), 2);
    for role in ["agent", "proxy"] {
        let line = format!(
            "certs bundle {role} {role}-2 --dir first/signer --proxy {address} --output {role}.join"
        );
        expect(dir, &line, 0, "wrote")?;
    }

    let agent = format!("setup agent --dir agent {} --allow", ports()?);
    expect(
        dir,
        &format!("{agent} 127.0.0.1:22 proxy.join"),
        2,
        "role agent",
    )?;
    expect(
        dir,
        &format!("{agent} 127.0.0.1:x agent.join"),
        2,
        "agent.allow",
    )?;
    ensure!(!dir.join("agent").exists());
    let join = dir.join("agent.join");
    fs::write(&join, fs::read_to_string(&join)?.replace('\n', "\r\n"))?;
    let mut piped = binary::command(dir, &words(&format!("{agent} 127.0.0.1:22 -")))?;
    checked(&piped.stdin(File::open(&join)?).output()?, 0)?;
    let mut node = Process::start(dir, &["--config", "agent/agent-2.toml"])?;
    node.wait_for_log("connected to a proxy")?;

    let line = format!(
        "certs bundle agent agent-2 --dir first/signer --proxy {address} --output new.join"
    );
    expect(dir, &line, 0, "wrote")?;
    let again = format!("{agent} 127.0.0.1:22 new.join");
    let output = expect(dir, &again, 0, "keeps the certificate that it has")?;
    ensure!(!output.contains("already connected"), "{output}");
    let twin = format!(
        "setup agent new.join --dir twin {} --allow 127.0.0.1:1-2",
        ports()?
    );
    let output = expect(dir, &twin, 0, "warning  name ")?;
    ensure!(
        output.starts_with("warning: an agent named agent-2 is already connected"),
        "{output}"
    );
    // A renewal leaves a file without a checksum.
    let installed = dir.join("agent/state/agent-2/agent-2.join");
    fs::copy(&join, &installed)?;
    expect(dir, &format!("{again} --replace"), 0, "replaced ")?;
    ensure!(fs::read_to_string(&installed)?.ends_with(&fs::read_to_string(dir.join("new.join"))?));

    // A renewed agent moves here from another cluster.
    expect(dir, "certs init --cluster old.test --dir old", 0, "wrote")?;
    let line = format!("certs bundle agent agent-2 --dir old --proxy {address} --output old.join");
    expect(dir, &line, 0, "wrote")?;
    fs::copy(
        dir.join("old.join"),
        dir.join("twin/state/agent-2/agent-2.join"),
    )?;
    expect(dir, &twin, 1, "with --replace")?;
    expect(
        dir,
        &format!("{twin} --replace"),
        0,
        ".agent-2.join.replaced",
    )?;

    let proxy = format!(
        "setup proxy proxy.join --dir second --advertise {} {}",
        free_port()?,
        ports()?
    );
    let proxy = format!("{proxy} --shared");
    expect(dir, &format!("{proxy} first"), 2, "no access.toml")?;
    expect(
        dir,
        &format!("{proxy} first/shared"),
        0,
        "shared/access.toml",
    )?;
    ensure!(!fs::read_to_string(dir.join("second/proxy-2.toml"))?.contains("share_acme_keys"));
    for config in ["first/proxy-1.toml", "second/proxy-2.toml"] {
        let show = format!("config show --config {config}");
        expect(dir, &show, 0, "dial_needs_grant = true")?;
    }
    Ok(())
}
