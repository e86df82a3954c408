//! ssh does not outlast its grant, although its stream could resume.

use std::fs;
use std::io::Write as _;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::access::EVERYONE;
use mesh_harness::binary::{self, Process};
use mesh_harness::sshd::Sshd;

use super::fleet::Restartable;

#[test]
fn a_removed_grant_ends_only_the_shell_of_its_user() -> Result {
    let sshd = Sshd::start(None)?;
    let site = Restartable::start(None, 1, "")?;
    let login = |user| -> Result<_> {
        let args = site.forward_args(user, "--stdio a1/%h:%p").join(" ");
        let mut ssh = sshd.client("ssh", sshd.addr())?;
        ssh.env("XDG_CONFIG_HOME", binary::NO_CONFIG_HOME)
            .arg(format!(
                "-oProxyCommand={} {args}",
                binary::path()?.display()
            ))
            .arg(format!("{}@127.0.0.1", sshd.user()))
            .arg("echo logged in; cat");
        let (mut process, input) = Process::spawn_with_input(ssh)?;
        process.wait_for_log("logged in")?;
        Ok((process, input))
    };
    let ((mut alice, mut input), (mut bob, _input)) = (login("alice")?, login("bob")?);

    let file = site.dir().join("proxy-1.toml");
    let config = fs::read_to_string(&file)?;
    fs::write(
        file,
        config.replace(EVERYONE, "") + "\n[[grant]]\nwho = ['user:alice']\nmay = ['dial']\n",
    )?;
    ensure!(bob.wait()?.code() == Some(255), "{}", bob.log());
    bob.wait_for_log("user:bob may not dial")?;
    writeln!(input, "still here")?;
    alice.wait_for_log("still here")
}
