//! When a login has an ssh certificate. `tests/system/login/ssh_certificates.rs` presents it to sshd.

use std::fs;

use certs::ssh::SshKey;
use mesh_harness::Result;
use mesh_harness::command_line::mode;
use mesh_harness::processes::CLUSTER;
use mesh_harness::sso::{Laptop, SsoFleet};

use super::exchange;

#[test]
fn the_ssh_key_lasts_as_long_as_its_login() -> Result {
    let (mut sso, laptop) = (SsoFleet::start("")?, Laptop::new()?);
    let [key, certificate] = ["ssh", "ssh.pub"].map(|end| {
        laptop
            .home()
            .join(format!(".config/mesh/logins/{CLUSTER}.{end}"))
    });
    let exist = || [key.exists(), certificate.exists()];
    sso.fleet
        .write("ssh-ca.key", &SshKey::generate()?.to_text()?)?;
    sso.configure("ssh_ca_file = 'ssh-ca.key'\ndevice = true")?;
    // A request need not have a key.
    let answer = exchange::login(&sso)?;
    assert!(answer.user().is_ok() && answer.body.get("ssh_certificate").is_none());

    sso.login(&laptop)?.expect(0, "ssh certificate")?;
    sso.signer.wait_for_log("ssh_serial=")?;
    assert_eq!(mode(&key)?, 0o600);
    let first = fs::read(&key)?;
    let login = laptop.begin("login --device")?;
    sso.provider.confirm_device(true)?;
    login.finish()?.expect(0, "ssh certificate")?;
    assert_ne!(fs::read(&key)?, first);
    laptop.mesh("logout", 0, "logged out")?;
    assert_eq!(exist(), [false; 2]);

    sso.login(&laptop)?.expect(0, "ssh certificate")?;
    assert_eq!(exist(), [true; 2]);
    sso.configure("")?;
    sso.login(&laptop)?.expect(0, "sso-alice")?;
    assert_eq!(exist(), [false; 2]);
    assert!(
        !laptop
            .mesh("ssh-config", 0, "ProxyCommand")?
            .contains("CertificateFile")
    );
    Ok(())
}
