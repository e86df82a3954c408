//! The state directory of nodes whose configs name none. `tests/system/renewal/default_state.rs` has their renewals.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::binary::{self, Process};
use mesh_harness::command_line::{agent_config, checked, mode};
use mesh_harness::ports::free_port;
use mesh_harness::probe::until;
use mesh_harness::processes::Fleet;

const WITHOUT_STATE: &str = "running without the default state directory";

/// Gives a command this home, and no other place for its state.
fn at_home(mut command: Command, home: &Path) -> Command {
    command.env("HOME", home);
    command.env_remove("STATE_DIRECTORY");
    command.env_remove("XDG_STATE_HOME");
    command
}

fn start(command: Command, logged: &str) -> Result<Process> {
    let mut process = Process::spawn(command)?;
    process.wait_for_log(logged)?;
    Ok(process)
}

fn start_proxy(fleet: &Fleet, home: &Path) -> Result<Process> {
    let proxy = fleet.proxy(0).listen("admin", fleet.proxies[0].admin);
    start(at_home(proxy.command()?, home), "proxy started")
}

fn state_dir(home: &Path, node: &str) -> PathBuf {
    home.join(".local/state/mesh/nodes/test.example.com")
        .join(node)
}

fn agents(fleet: &Fleet) -> Result<String> {
    let admin = fleet.proxies[0].url();
    Ok(fleet.exits(&["agents", "--admin", &admin], 0)?.0)
}

#[tokio::test]
async fn a_proxy_keeps_its_records_but_not_those_of_an_earlier_cluster() -> Result {
    let home = tempfile::tempdir()?;
    let fleet = Fleet::new(1, 1)?;
    let proxy = start_proxy(&fleet, home.path())?;
    let agent = fleet.agent("a1", &fleet.addresses()).command()?;
    let agent = start(at_home(agent, home.path()), "connected to a proxy")?;
    let [of_proxy, of_agent] =
        ["proxy/proxy-1", "agent/a1"].map(|node| state_dir(home.path(), node));
    until("both nodes have written their records", || {
        of_proxy.join("agents.json").exists() && of_agent.join("proxies.json").exists()
    })
    .await?;
    assert_eq!((mode(&of_proxy)?, mode(&of_agent)?), (0o700, 0o700));
    let keys = fs::read(of_proxy.join("quic.key"))?;
    drop((proxy, agent));

    let proxy = start_proxy(&fleet, home.path())?;
    ensure!(agents(&fleet)?.contains("a1"));
    assert_eq!(fs::read(of_proxy.join("quic.key"))?, keys);
    drop(proxy);

    let same_names = Fleet::new(1, 0)?;
    let _proxy = start_proxy(&same_names, home.path())?;
    ensure!(!agents(&same_names)?.contains("a1"));
    Ok(())
}

#[tokio::test]
async fn a_deny_list_outlasts_a_rotation_but_reaches_no_cluster_of_the_same_name() -> Result {
    let home = tempfile::tempdir()?;
    let start_agent = |fleet: &Fleet, logged: &str| {
        let command = fleet.agent("a1", &fleet.addresses()).command()?;
        start(at_home(command, home.path()), logged)
    };
    let old = Fleet::new(1, 1)?;
    let rotated = Fleet::new(1, 1)?;
    let proxy = start_proxy(&old, home.path())?;
    let agent = start_agent(&old, "connected to a proxy")?;
    let admin = old.proxies[0].url();

    // Only a reload has both authorities.
    let mut authorities = fs::read_to_string(old.dir().join("ca.pem"))?;
    authorities.push_str(&fs::read_to_string(rotated.dir().join("ca.pem"))?);
    old.write("ca.pem", &authorities)?;
    until("both nodes have recorded the new authority", || {
        ["proxy/proxy-1", "agent/a1"].iter().all(|node| {
            let owner = fs::read_to_string(state_dir(home.path(), node).join("owner"));
            owner.is_ok_and(|text| text.lines().count() == 3)
        })
    })
    .await?;
    drop(agent);
    old.exits(&["certs", "deny", "agent:a1", "--admin", &admin], 0)?;
    drop(proxy);

    let same_names = Fleet::new(1, 1)?;
    let proxy = start_proxy(&same_names, home.path())?;
    let agent = start_agent(&same_names, "connected to a proxy")?;
    ensure!(agent.log().contains("a1@2"), "{}", agent.log());
    drop((proxy, agent));

    let _proxy = start_proxy(&rotated, home.path())?;
    start_agent(&rotated, "is denied by proxy-1")?;
    Ok(())
}

#[test]
fn a_second_process_of_a_node_starts() -> Result {
    let home = tempfile::tempdir()?;
    let fleet = Fleet::new(1, 1)?;
    let first = start_proxy(&fleet, home.path())?;
    let mut second = fleet.proxy(0).command()?;
    second.args(["--set", &format!("quic.listen={}", free_port()?)]);
    let second = start(at_home(second, home.path()), "proxy started")?;
    ensure!(!first.log().contains(WITHOUT_STATE), "{}", first.log());
    ensure!(second.log().contains(WITHOUT_STATE), "{}", second.log());

    let agent = || {
        let command = fleet.agent("a1", &fleet.addresses()).command()?;
        start(at_home(command, home.path()), "connected to a proxy")
    };
    let _both = (agent()?, agent()?);
    Ok(())
}

#[test]
fn a_proxy_without_its_directory_enforces_the_saved_deny_list() -> Result {
    let home = tempfile::tempdir()?;
    let fleet = Fleet::new(1, 1)?;
    let _first = start_proxy(&fleet, home.path())?;
    let admin = fleet.proxies[0].url();
    fleet.exits(&["certs", "deny", "agent:a1", "--admin", &admin], 0)?;

    let address = free_port()?;
    let mut second = fleet.proxy(0).command()?;
    second.args(["--set", &format!("quic.listen={address}")]);
    let second = start(at_home(second, home.path()), "proxy started")?;
    ensure!(second.log().contains(WITHOUT_STATE), "{}", second.log());
    let agent = fleet.agent("a1", &[address]).command()?;
    start(agent, "is denied by proxy-1")?;
    Ok(())
}

#[test]
fn the_unit_comes_before_the_home_and_the_config_before_both() -> Result {
    let home = tempfile::tempdir()?;
    let fleet = Fleet::new(1, 0)?;
    let [unit, xdg] = ["unit", "xdg"].map(|name| fleet.dir().join(name));
    let units = format!("{}:/var/lib/other", unit.display());
    let run = |has_unit: bool, args: &[&str]| {
        let mut command = at_home(fleet.proxy(0).command()?, home.path());
        command.env("XDG_STATE_HOME", &xdg).args(args);
        command.envs(has_unit.then_some(("STATE_DIRECTORY", &units)));
        start(command, "proxy started").map(drop)
    };

    run(true, &["--set", "proxy.state_dir=named"])?;
    ensure!(fleet.dir().join("named/epoch").exists() && !unit.exists());
    run(true, &[])?;
    ensure!(unit.join("epoch").exists() && !xdg.exists());
    run(false, &[])?;
    ensure!(
        xdg.join("mesh/nodes/test.example.com/proxy/proxy-1/epoch")
            .exists()
    );
    assert_eq!(fs::read_dir(home.path())?.count(), 0);
    Ok(())
}

#[test]
fn other_commands_create_nothing_and_a_store_needs_a_named_directory() -> Result {
    let home = tempfile::tempdir()?;
    let fleet = Fleet::new(1, 1)?;
    fleet.proxy(0).write()?;
    fleet.write("a1.toml", &agent_config(&fleet, ""))?;
    let run = |line: &str| {
        let command = binary::command(fleet.dir(), &Vec::from_iter(line.split(' ')))?;
        anyhow::Ok(at_home(command, home.path()).output()?)
    };
    for line in [
        "config check --config proxy-1.toml",
        "config check --config a1.toml",
        "config show --config a1.toml",
        "demo --check",
    ] {
        checked(&run(line)?, 0)?;
    }
    let store = run("config check --config proxy-1.toml --set store.url=redb:store.redb")?;
    ensure!(checked(&store, 2)?.1.contains("set proxy.state_dir"));
    assert_eq!(fs::read_dir(home.path())?.count(), 0);
    Ok(())
}

#[test]
fn the_library_gives_a_node_no_default_directory() -> Result {
    let fleet = Fleet::new(1, 0)?;
    let sources = node::config::Sources {
        file: Some(fleet.dir().join(fleet.proxy(0).write()?)),
        ..Default::default()
    };
    let settings = node::config::load(&sources)?.into_settings();
    assert_eq!(settings.renewal().default_state, None);
    Ok(())
}
