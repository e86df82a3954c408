//! The ssh certificates of single sign-on, with real ssh and sshd. `ssh_certificates.sh` has the steps.

use mesh_harness::binary;
use mesh_harness::ports::free_port;
use mesh_harness::processes::CLUSTER;
use mesh_harness::sso::{Laptop, SsoFleet};
use mesh_harness::{Result, programs};
use serde_json::json;

/// Runs a function of the script, after `sso-alice` of `ops` has logged in. The job `other` is not in that group.
fn run(function: &str) -> Result {
    let (mut sso, laptop) = (SsoFleet::start("")?, Laptop::new()?);
    let authority = sso.fleet.dir().join("ssh-ca.key");
    let mut keygen = programs::command("ssh-keygen")?;
    programs::must_finish(
        keygen
            .args(["-t", "ed25519", "-N", "", "-f"])
            .arg(&authority),
    )?;
    sso.configure(&format!(
        "ssh_ca_file = 'ssh-ca.key'\n\
         [[sso.group]]\nname = 'unlimited'\nclaims = {{ groups = 'platform-ops' }}\n\
         [[sso.workload]]\nname = 'other'\nissuer = '{}'\ngroups = ['unlimited']\nclaims = {{ sub = 'job' }}",
        sso.provider.issuer()
    ))?;
    sso.login(&laptop)?.expect(0, "ssh certificate")?;
    laptop.write(
        "token",
        &sso.provider.token(&json!({"aud": CLUSTER, "sub": "job"}))?,
    )?;
    laptop.write("alice.join", &sso.join_file("alice")?)?;
    let mut script = programs::command("unshare")?;
    script
        .args(["--mount-proc", "--pid", "--kill-child", "bash"])
        .arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/login/ssh_certificates.sh"
        ))
        .arg(function)
        .current_dir(laptop.home())
        .env_clear()
        .env("PATH", std::env::var("PATH")?)
        .env("BINARY", binary::path()?)
        .env("AUTHORITY", authority)
        .env("SITE", sso.url())
        .env("PIN", sso.pin())
        .env("PORT", free_port()?.port().to_string());
    programs::run(&mut script)?.must().map(drop)
}

#[test]
fn sshd_admits_the_group_and_refuses_others() -> Result {
    run("admission")
}

#[test]
fn programs_get_the_certificate_and_keep_their_keys() -> Result {
    run("clients")
}

#[test]
fn ended_logins_leave_no_key_in_ssh_agent() -> Result {
    run("added_keys")
}

#[test]
fn setup_changes_one_line_with_the_rights_of_the_account() -> Result {
    run("files")
}

#[test]
fn setup_follows_the_settings_of_sshd() -> Result {
    run("settings")
}
