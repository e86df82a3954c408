//! `mesh setup sso --ssh` and `mesh certs ssh-ca`.

use std::fs;

use mesh_harness::Result;
use mesh_harness::command_line::mode;
use mesh_harness::sso::Provider;

use super::{FirstHost, expect};

const WARNING: &str = "is on the host of a proxy";

#[test]
fn the_ssh_ca_is_optional_and_never_replaced() -> Result {
    let host = FirstHost::new(Provider::start()?)?;
    let (key, config) = (host.at("signer/ssh-ca.key"), host.at("signer/sso.toml"));
    let print = |code, part| {
        expect(
            host.dir.path(),
            "certs ssh-ca --dir first/signer",
            code,
            part,
        )
    };
    host.add_ingress("")?;
    assert!(!host.setup("", 0, "next: ")?.contains(WARNING));
    assert!(
        !host
            .setup("--ssh --dry-run", 0, WARNING)?
            .contains("PRIVATE")
    );
    print(1, "--ssh")?;

    host.setup("--ssh", 0, WARNING)?;
    assert_eq!(mode(&key)?, 0o600);
    let public = print(0, "ssh-ed25519 ")?;
    host.setup("--ssh", 0, WARNING)?;
    host.setup("--ssh --device --replace", 0, WARNING)?;
    host.setup("", 1, "--replace")?;
    host.setup("--no-ssh --replace", 0, "no ssh certificate")?;

    let rule = "[[sso.group]]\nname = 'dev'\nclaims = { groups = 'dev' }\n";
    fs::write(&config, fs::read_to_string(&config)? + rule)?;
    host.setup("--ssh", 0, "ssh_ca_file")?;
    assert!(fs::read_to_string(&config)?.ends_with(rule));
    assert_eq!(print(0, "")?, public);

    fs::write(&key, "damaged")?;
    host.setup("--ssh --replace", 2, "backup")?;
    assert_eq!(fs::read_to_string(&key)?, "damaged");
    fs::remove_file(&key)?;
    host.setup("--ssh", 0, "no machine trusts a new ssh CA")?;

    fs::remove_file(host.at("proxy-1.toml"))?;
    assert!(!host.setup("--ssh", 0, "setup ssh")?.contains(WARNING));
    Ok(())
}

#[test]
fn only_no_ssh_turns_ssh_certificates_off() -> Result {
    let host = FirstHost::new(Provider::start()?)?;
    let config = host.at("signer/sso.toml");
    let is_on = || fs::read_to_string(&config).is_ok_and(|text| text.contains("ssh_ca_file"));
    host.add_ingress("")?;
    host.setup("--ssh", 0, "wrote")?;
    for options in ["", "--trust-email --replace"] {
        host.setup(options, 0, "To turn them off, add --no-ssh --replace.")?;
        assert!(is_on());
    }
    host.setup("--trust-email --no-ssh", 2, "--replace")?;

    // An edit and a missing key do not prevent it.
    let rule = "[[sso.group]]\nname = 'dev'\nclaims = { groups = 'dev' }\n";
    fs::write(&config, fs::read_to_string(&config)? + rule)?;
    fs::remove_file(host.at("signer/ssh-ca.key"))?;
    host.setup("--trust-email", 2, "--no-ssh --replace")?;
    host.setup("--trust-email --no-ssh --replace", 0, "- ssh_ca_file")?;
    assert!(!is_on() && fs::read_to_string(&config)?.ends_with(rule));
    Ok(())
}
