//! `install.sh` with a server on loopback, on several kinds of hosts. The scripts in `installer/` have the steps.

use std::fs;

use mesh_harness::Result;
use mesh_harness::machine::Machine;
use mesh_harness::programs::{command, must_finish, run};

use crate::release::dist;

fn script(name: &str) -> Result<String> {
    let read = |name| {
        fs::read_to_string(format!(
            "{}/release/installer/{name}.sh",
            env!("CARGO_MANIFEST_DIR")
        ))
    };
    Ok(read("server")? + &read(name)?)
}

fn with_systemd(name: &str) -> Result {
    Machine::boot(&dist::dir()?)?.must(&script(name)?).map(drop)
}

#[cfg_attr(feature = "release", test)]
fn a_bad_download_changes_nothing() -> Result {
    with_systemd("downloads")
}

#[cfg_attr(feature = "release", test)]
fn each_machine_gets_its_file() -> Result {
    with_systemd("machines")
}

#[cfg_attr(feature = "release", test)]
fn apt_and_dnf_install_their_packages() -> Result {
    with_systemd("packages")
}

/// Each boot has new namespaces, and ends as with a loss of power.
#[cfg_attr(feature = "release", test)]
fn openrc_starts_an_agent_that_reaches_a_local_name() -> Result {
    const BOOT: &str = r#"mount -t proc proc "$0/proc" && mount -t tmpfs tmpfs "$0/run" && mount --bind "$1" "$0/mnt"
        exec env -i PATH=/usr/sbin:/usr/bin unshare --root "$0" --wd /mnt sh -c "$2" "$3""#;
    let dir = tempfile::Builder::new().prefix("mesh-openrc-").tempdir()?;
    let root = dir.path().join("root");
    let namespaces = ["--mount", "--pid", "--fork", "--kill-child", "--mount-proc"];
    let mut create = std::process::Command::new("unshare");
    create
        .args(namespaces)
        .args(["mmdebstrap", "--mode=root", "--variant=essential"]);
    create.args([
        "--include=openrc,busybox,iproute2,avahi-daemon,libnss-mdns,dnsmasq-base",
        "bookworm",
    ]);
    must_finish(create.arg(&root))?;
    for step in ["first", "second"] {
        let mut boot = command("unshare")?;
        boot.args(namespaces)
            .args(["--net", "--uts", "sh", "-ec", BOOT]);
        run(boot
            .arg(&root)
            .arg(dist::dir()?)
            .args([&script("openrc")?, step]))?
        .must()?;
    }
    Ok(())
}
