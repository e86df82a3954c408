//! The units under a real systemd, on a machine that `deploy/install` has set up.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, ensure};
use mesh_harness::machine::Machine;
use mesh_harness::pki::overdue_join_file;
use mesh_harness::{Result, binary};
use tempfile::TempDir;

use super::manual;

/// A directory with the files that the installation needs: `deploy/` and the built binary.
pub(crate) fn checkout() -> Result<TempDir> {
    let dir = tempfile::Builder::new()
        .prefix("mesh-checkout-")
        .tempdir()?;
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    copy(&repository.join("deploy"), &dir.path().join("deploy"))?;
    let release = dir.path().join("target/release");
    fs::create_dir_all(&release)?;
    fs::copy(binary::path()?, release.join("mesh"))?;
    Ok(dir)
}

fn copy(from: &Path, to: &Path) -> Result {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let to = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy(&entry.path(), &to)?;
        } else {
            fs::copy(entry.path(), to)?;
        }
    }
    Ok(())
}

/// The exposure level of the unit in docs/start/install.md.
fn documented_exposure() -> Result<String> {
    let manual = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/start/install.md");
    let text = fs::read_to_string(manual)?;
    let (_, after) = text
        .split_once("`systemd-analyze security` rates the unit ")
        .context("docs/start/install.md has no exposure level")?;
    Ok(after.split(' ').next().unwrap_or_default().to_owned())
}

/// Follows the manual: the signer renews an agent's read-only join file into its state directory.
fn signer_renews_a_join_file(machine: &Machine, dir: &Path) -> Result {
    let authority = certs::Authority::load(&dir.join("certs"))?;
    let join = overdue_join_file(&authority, "a2", "127.0.0.1:7443")?;
    fs::write(dir.join("a2.join"), join)?;
    machine.must(&manual::signer_script()?)?;
    fs::write(dir.join("a2.toml"), "join = \"a2.join\"\n")?;
    machine.must("install -m 640 -g mesh a2.toml a2.join /etc/mesh && systemctl start mesh@a2")?;
    machine.until("ls /var/lib/mesh/a2/renewed-*.join")?;
    machine.must("mesh config check --config /etc/mesh/a2.toml")?;
    machine.must("systemctl stop mesh@a2 mesh-signer")?;
    machine.must("test $(systemctl show -P Result mesh-signer) = success")?;
    Ok(())
}

/// Nodes are installed, started, reloaded and stopped as units, and systemd restarts a killed one.
#[test]
fn nodes_run_as_systemd_units() -> Result {
    let checkout = checkout()?;
    let machine = Machine::boot(checkout.path())?;
    let installed = machine.must("deploy/install")?;
    ensure!(installed.starts_with("installed mesh "), "{installed}");
    // A second installation updates the first.
    machine.must("deploy/install")?;
    let refused = machine.run("echo exit 3 >broken && deploy/install broken")?;
    ensure!(!refused.status.success(), "{refused:?}");
    machine.must("mesh --version")?;

    let unit = "/usr/lib/systemd/system/mesh@.service";
    let verified = machine.run(&format!("systemd-analyze verify {unit}"))?;
    ensure!(
        verified.status.success() && verified.stderr.is_empty(),
        "{verified:?}"
    );
    let rated = machine.must(&format!(
        "systemd-analyze security --offline=yes --no-pager {unit}"
    ))?;
    let level = format!(
        "Overall exposure level for mesh@i.service: {} ",
        documented_exposure()?
    );
    ensure!(rated.contains(&level), "not {level}: {rated}");

    // Hints use the command's installed name.
    let output = machine.must("mesh certs init --cluster example.com --dir certs")?;
    ensure!(output.contains("next: mesh certs bundle proxy"), "{output}");
    machine.must("mesh certs issue proxy proxy-1 --dir certs")?;
    machine.must("mesh certs issue agent a1 --dir certs")?;
    machine.must("install -m 640 -g mesh certs/ca.pem certs/*-1.* certs/a1.* /etc/mesh")?;
    let config = |name: &str, role: &str, text: &str| {
        let config = format!(
            "role = \"{role}\"\n[tls]\nca = \"ca.pem\"\ncert = \"{name}.pem\"\nkey = \"{name}.key\"\n\
             [metrics]\nlisten = \"127.0.0.1:{}\"\n{text}",
            if role == "proxy" { 7481 } else { 7482 }
        );
        fs::write(checkout.path().join("node.toml"), config)?;
        machine.must(&format!(
            "install -m 640 -g mesh node.toml /etc/mesh/{name}.toml"
        ))
    };
    config(
        "proxy-1",
        "proxy",
        "[proxy]\nstate_dir = \"/var/lib/mesh/proxy-1\"\ndrain_notice = \"0s\"\n\
         [admin]\nlisten = \"unix:/run/mesh/proxy-1/admin.sock\"\n",
    )?;
    config("a1", "agent", "[agent]\nproxies = [\"127.0.0.1:7443\"]\n")?;

    machine.must("systemctl start mesh@proxy-1 mesh@a1")?;
    let status = "mesh status --admin unix:/run/mesh/proxy-1/admin.sock";
    machine.until(&format!("{status} | grep 'agents 1 '"))?;
    // The metrics of the process need access to /proc.
    let metrics = machine.must("curl -sSf http://127.0.0.1:7481/metrics")?;
    for name in [
        "process_resident_memory_bytes ",
        "process_open_fds ",
        "process_start_time_seconds ",
    ] {
        let value = metrics.lines().find_map(|line| line.strip_prefix(name));
        ensure!(value.is_some_and(|value| value != "0"), "{name}{value:?}");
    }
    machine.until("systemctl status mesh@a1 | grep 'Status: \"ready\"'")?;

    machine.must("systemctl reload mesh@proxy-1")?;
    machine.until("journalctl -u mesh@proxy-1 | grep -i reloaded")?;
    machine.must("systemctl is-active mesh@proxy-1")?;

    // With an invalid config, the reload fails. The node reports the error and continues.
    let save_config = "install -m 640 -g mesh /etc/mesh/proxy-1.toml good.toml";
    machine.must(&format!(
        "{save_config} && echo 'listen = 7443' >>/etc/mesh/proxy-1.toml"
    ))?;
    let refused = machine.run("systemctl reload mesh@proxy-1")?;
    ensure!(!refused.status.success(), "{refused:?}");
    machine.must("systemctl is-active mesh@proxy-1")?;
    machine.until(&format!(
        "{status} --check | grep 'the config was rejected at '"
    ))?;
    // Log lines have their priorities in the journal, and no timestamp of their own.
    let errors = "journalctl -u mesh@proxy-1 -p err -o cat";
    machine.until(&format!(
        "{errors} | grep '^ERROR node::cli::reload: the config was not reloaded'"
    ))?;
    machine.must(&format!(
        "{errors} | grep '^error: the configuration has 1 error'"
    ))?;
    let all_errors = machine.must(errors)?;
    ensure!(!all_errors.contains("INFO"), "{all_errors}");
    machine.must("cp good.toml /etc/mesh/proxy-1.toml && systemctl reload mesh@proxy-1")?;
    machine.until(&format!("{status} --check"))?;

    machine.must("systemctl kill --signal=KILL mesh@a1")?;
    machine.until("test $(systemctl show -P NRestarts mesh@a1) = 1")?;
    machine.until(&format!("{status} | grep 'agents 1 '"))?;

    signer_renews_a_join_file(&machine, checkout.path())?;

    machine.must("systemctl stop mesh@a1 mesh@proxy-1")?;
    for unit in ["mesh@a1", "mesh@proxy-1"] {
        let ended = machine.must(&format!("systemctl show -P Result {unit}"))?;
        let log = machine.must(&format!("journalctl --no-pager -u {unit}"))?;
        ensure!(ended == "success\n", "{ended}{log}");
        let is_rejection = |line: &&str| line.contains("the config was not reloaded");
        let errors = log.lines().filter(|line| line.contains("ERROR"));
        ensure!(
            errors.clone().count() == errors.filter(is_rejection).count(),
            "{log}"
        );
        ensure!(!log.contains("panicked"), "{log}");
    }
    Ok(())
}
