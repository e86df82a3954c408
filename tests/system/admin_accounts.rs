//! Only root and a node's own account manage it, and commands find the nodes of their account.

use std::fs;
use std::process::Command;

use anyhow::ensure;
use mesh_harness::binary::{self, Process};
use mesh_harness::command_line::checked;
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::{Result, programs};

const ROOT: u32 = 0;
const NODE: u32 = 61_001;
const STRANGER: u32 = 61_002;

/// Gives the fleet's files to the account of the nodes, with a copy of the program that every account can run.
fn hand_over(fleet: &Fleet) -> Result {
    fs::copy(binary::path()?, fleet.dir().join("mesh"))?;
    let script = format!("mkdir tmp && chown -R {NODE} . && chmod 755 . && chmod 1777 tmp");
    checked(&as_account(fleet, ROOT, "sh -c")?.arg(script).output()?, 0)?;
    Ok(())
}

fn as_account(fleet: &Fleet, uid: u32, line: &str) -> Result<Command> {
    let mut command = programs::command("setpriv")?;
    command
        .args([format!("--reuid={uid}"), format!("--regid={uid}")])
        .arg("--clear-groups")
        .args(line.split(' '))
        .current_dir(fleet.dir())
        .env("XDG_CONFIG_HOME", binary::NO_CONFIG_HOME)
        .env("TMPDIR", fleet.dir().join("tmp"))
        .env_remove("XDG_RUNTIME_DIR");
    Ok(command)
}

fn run(fleet: &Fleet, uid: u32, line: &str, code: i32) -> Result<String> {
    let (output, error) = checked(&as_account(fleet, uid, line)?.output()?, code)?;
    Ok(output + &error)
}

fn start(fleet: &Fleet, uid: u32, config: &str, logged: &str) -> Result<Process> {
    let line = format!("./mesh --config {config}");
    let mut process = Process::spawn(as_account(fleet, uid, &line)?)?;
    process.wait_for_log(logged)?;
    Ok(process)
}

#[test]
fn a_loopback_listener_serves_root_and_its_own_account() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let admin = fleet.proxies[0].admin;
    let port = free_port()?;
    let proxy = fleet
        .proxy(0)
        .listen("admin", admin)
        .ingress("tcp", port)
        .text(&format!("agent = 'a1'\ntarget = '{admin}'"))
        .write()?;
    let agent = fleet
        .agent("a1", &fleet.addresses())
        .table("agent", &format!("allow = ['{admin}']"))
        .write()?;
    hand_over(&fleet)?;
    let mut proxy = start(&fleet, NODE, &proxy, "proxy started")?;

    let curl = "curl --silent --noproxy * --fail-with-body";
    for uid in [ROOT, NODE] {
        run(
            &fleet,
            uid,
            &format!("./mesh log-level debug --admin {admin}"),
            0,
        )?;
        run(
            &fleet,
            uid,
            &format!("{curl} -X DELETE {admin}/api/v1/log-level"),
            0,
        )?;
    }
    for (line, code) in [
        (format!("./mesh status --admin {admin}"), 1),
        (format!("./mesh drain --admin {admin}"), 1),
        (format!("{curl} {admin}/"), 22),
    ] {
        let error = run(&fleet, STRANGER, &line, code)?;
        ensure!(
            error.contains("only root and the account of the node"),
            "{error}"
        );
    }
    for path in ["healthz", "metrics"] {
        run(&fleet, STRANGER, &format!("{curl} {admin}/{path}"), 0)?;
    }

    // The proxy cannot see the processes of root.
    let _agent = start(&fleet, ROOT, &agent, "connected to a proxy")?;
    proxy.wait_for_log("agent connected")?;
    let error = run(&fleet, STRANGER, &format!("./mesh drain --admin {port}"), 1)?;
    ensure!(error.contains("through a node of the mesh"), "{error}");
    Ok(())
}

#[test]
fn commands_find_the_default_sockets_of_their_account() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let proxy = fleet.proxy(0).write()?;
    let agent = fleet.agent("a1", &fleet.addresses()).write()?;
    hand_over(&fleet)?;

    // A directory that another account has prepared is not used, and the node runs without a socket.
    let planted = format!("tmp/mesh-admin-{NODE}");
    run(&fleet, STRANGER, &format!("mkdir --mode=777 {planted}"), 0)?;
    let without_socket = start(&fleet, NODE, &proxy, "proxy started")?;
    run(&fleet, STRANGER, &format!("rmdir {planted}"), 0)?;
    drop(without_socket);

    let proxy = start(&fleet, NODE, &proxy, "proxy started")?;
    let _agent = start(&fleet, NODE, &agent, "connected to a proxy")?;
    let status = run(&fleet, NODE, "./mesh status", 0)?;
    ensure!(status.contains("proxy proxy-1"), "{status}");
    let error = run(&fleet, NODE, "./mesh drain", 2)?;
    ensure!(error.contains("several nodes"), "{error}");
    let error = run(&fleet, STRANGER, "./mesh status", 1)?;
    ensure!(error.contains("no node answers"), "{error}");

    // A killed process leaves its socket behind.
    drop(proxy);
    let status = run(&fleet, NODE, "./mesh status", 0)?;
    ensure!(status.contains("agent a1"), "{status}");
    Ok(())
}

#[test]
fn the_default_port_of_another_account_gets_no_commands_for_a_socket() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let proxy = fleet.proxy(0).write()?;
    let agent = fleet
        .agent("a1", &fleet.addresses())
        .listen("admin", "127.0.0.1:7480".parse()?)
        .write()?;
    hand_over(&fleet)?;
    run(&fleet, ROOT, "chmod -R o+rX .", 0)?;
    let mesh_as = |uid| format!("setpriv --reuid={uid} --regid={uid} --clear-groups ./mesh");
    let mut isolated = as_account(&fleet, ROOT, "unshare --net sh -c")?;
    isolated.arg(format!(
        "ip link set lo up && exec {} --config {proxy}",
        mesh_as(NODE)
    ));
    let mut proxy = Process::spawn(isolated)?;
    proxy.wait_for_log("proxy started")?;
    let beside = |uid| format!("nsenter --net=/proc/{}/ns/net {}", proxy.id(), mesh_as(uid));

    for (uid, expected) in [(STRANGER, "proxy proxy-1"), (NODE, "agent a1")] {
        let line = format!("{} --config {agent}", beside(uid));
        let mut agent = Process::spawn(as_account(&fleet, ROOT, &line)?)?;
        agent.wait_for_log("connected to a proxy")?;
        let status = run(&fleet, ROOT, &format!("{} status", beside(NODE)), 0)?;
        ensure!(status.contains(expected), "{status}");
    }
    Ok(())
}
