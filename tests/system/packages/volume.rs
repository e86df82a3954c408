//! A writable volume of an agent under a real systemd, with the drop-in of docs/start/install.md.

use std::fs;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::machine::Machine;

use super::systemd::checkout;

const PROXY: &str = "join = 'p1.join'
[proxy]
drain_notice = '0s'
[[grant]]
who = ['user:alice']
may = ['dial']
";

const AGENT: &str = "join = 'a1.join'
[[workload]]
name = 'web'
who = ['user:alice']
volumes = [{ name = 'data', path = '/srv/web', mount = '/data', write = true }]
";

/// With a mounted hosts file, the session treats the machine as a container, and needs no network of its own.
const SET_UP: &str = "set -e; deploy/install
mkdir -p /run/mount; mknod -m 666 /dev/fuse c 10 229
cp /etc/hosts /run/hosts; mount --bind /run/hosts /etc/hosts
useradd --system --user-group web; install -d -m 2777 -o web -g web /srv/web
mesh certs init --cluster example.com --dir certs
mesh certs bundle proxy p1 --dir certs --output p1.join
mesh certs bundle agent a1 --dir certs --proxy 127.0.0.1:7443 --output a1.join
mesh certs issue user alice --dir certs
install -m 640 -g mesh p1.* a1.* /etc/mesh
systemctl start mesh@p1 mesh@a1";

const SESSION: &str =
    "mesh session exec a1/web --proxy 127.0.0.1:7443 --identity certs/alice.pem --write --";

#[test]
fn documented_drop_in_makes_a_volume_writable() -> Result {
    let manual = fs::read_to_string(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../docs/start/install.md"
    ))?;
    let (_, section) = manual.split_once("### Volumes").context("no section")?;
    let drop_in = section
        .split("```")
        .nth(1)
        .and_then(|block| block.strip_prefix("ini\n"))
        .context("no drop-in")?;
    let checkout = checkout()?;
    for (name, text) in [
        ("p1.toml", PROXY),
        ("a1.toml", AGENT),
        ("volume.conf", drop_in),
    ] {
        fs::write(checkout.path().join(name), text)?;
    }
    let machine = Machine::boot(checkout.path())?;
    machine.must(SET_UP)?;
    machine.until(&format!("{SESSION} ls /data"))?;
    let write = format!("{SESSION} sh -ec 'umask 022; cd /data; mkdir site; echo text >site/page'");
    let refused = machine.run(&write)?;
    ensure!(refused.stderr.contains("Permission denied"), "{refused:?}");

    machine.must(
        "install -D -m 644 volume.conf /etc/systemd/system/mesh@a1.service.d/volume.conf &&
        chmod 2770 /srv/web && systemctl daemon-reload && systemctl restart mesh@a1",
    )?;
    machine.until(&format!("{SESSION} ls /data"))?;
    machine.must(&write)?;
    assert_eq!(
        machine.must("cd /srv/web && stat -c '%U:%G %a' site site/page && cat site/page")?,
        "web:web 2755\nweb:web 644\ntext\n"
    );
    Ok(())
}
