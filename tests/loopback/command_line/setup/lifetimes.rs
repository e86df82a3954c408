//! The lifetimes of a cluster, and `mesh setup renew`.

use std::fs;
use std::path::Path;

use anyhow::ensure;
use certs::{Authority, BACKDATED_SECS, Kind, Request, Terms, Validity};
use mesh_harness::Result;
use mesh_harness::ports::free_port;
use node::config::join::JoinFile;

use super::{cluster, expect};

const PROXY: &str = "first/state/proxy-1/proxy-1.join";
const SIGNER: &str = "first/signer/signer.join";

fn days(dir: &Path, file: &str) -> Result<i64> {
    let leaf = &certs::inspect_file(&dir.join(file))?[0];
    Ok((leaf.not_after - leaf.not_before) / 86_400)
}

#[test]
fn only_a_new_cluster_gets_lifetimes_and_all_commands_use_them() -> Result {
    let temporary = tempfile::tempdir()?;
    let (dir, line) = (temporary.path(), cluster(free_port()?.port())?);
    let file = dir.join("first/signer/lifetimes.toml");
    let certs = |verb: &str, code, part| {
        expect(dir, &format!("certs {verb} --dir first/signer"), code, part)
    };
    expect(dir, &line, 0, "lifetimes.toml")?;
    assert_eq!(
        [
            days(dir, SIGNER)?,
            days(dir, PROXY)?,
            days(dir, "first/admin.join")?
        ],
        [400, 90, 90]
    );

    certs(
        "lifetimes --user-days 7",
        0,
        "400 days for agents, 7 for users and 90 for proxies",
    )?;
    certs("csr user bob --cluster example.com", 0, "wrote")?;
    for (verb, output, expected) in [
        ("bundle agent a1 --proxy p --output a1.join", "a1.join", 400),
        (
            "bundle enrol box --proxy p --output box.join",
            "box.join",
            400,
        ),
        ("issue agent a2 --days 2", "first/signer/a2.pem", 2),
        ("sign first/signer/bob.csr", "first/signer/bob.pem", 7),
    ] {
        certs(verb, 0, "wrote")?;
        assert_eq!(days(dir, output)?, expected, "{verb}");
    }
    fs::write(&file, "agent_days = 400\nuser_days = '7d'\n")?;
    certs("issue agent a3", 2, "lifetimes.toml: line 2")?;
    certs(
        &format!("serve --join {SIGNER}"),
        2,
        "lifetimes.toml: line 2",
    )?;

    fs::remove_file(&file)?;
    expect(dir, &line, 0, "kept")?;
    certs("lifetimes", 0, "issued for 90 days and renewed for 30")?;
    certs("issue agent a3", 0, "wrote")?;
    assert_eq!(days(dir, "first/signer/a3.pem")?, 90);
    ensure!(!file.exists());
    Ok(())
}

#[test]
fn renew_replaces_certificates_that_are_not_valid_yet() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    expect(dir, &cluster(free_port()?.port())?, 0, "wrote")?;
    let authority = Authority::load(&dir.join("first/signer"))?;
    let now = Validity::days(1)?.not_before() + BACKDATED_SECS;
    let future = Validity::between(now + 45 * 86_400, now + 135 * 86_400)?;
    for (file, kind, name) in [
        (PROXY, Kind::Proxy, "proxy-1"),
        (SIGNER, Kind::Agent, "signer"),
    ] {
        let issued = authority.issue(&Request::new(kind, name.parse()?, future))?;
        let mut join = JoinFile::read(&dir.join(file)).map_err(anyhow::Error::msg)?;
        join.cert = issued.cert_pem;
        join.key = issued.key_pem;
        fs::write(dir.join(file), join.to_text("")?)?;
    }
    let check = "config check --config first/proxy-1.toml";
    expect(dir, check, 2, "`mesh setup renew --dir /")?;
    expect(dir, "setup renew --dir first", 0, "is not valid before")?;
    expect(dir, check, 0, "proxy-1")?;
    expect(dir, &format!("config check --join {SIGNER}"), 0, "signer")?;
    assert_eq!([days(dir, SIGNER)?, days(dir, PROXY)?], [400, 90]);
    Ok(())
}

#[test]
fn renew_replaces_the_expired_certificates_of_this_host_and_no_others() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    expect(dir, &cluster(free_port()?.port())?, 0, "wrote")?;
    let authority = Authority::load(&dir.join("first/signer"))?;
    let end = Validity::days(1)?.not_before() + BACKDATED_SECS / 2;
    let expire = |authority: &Authority, file: &str, kind, name: &str, terms: &Terms| -> Result {
        let mut request = Request::new(kind, name.parse()?, Validity::between(0, end)?);
        request.dns.push("own.example.com".into());
        let issued = authority.issue_with(&request, terms)?;
        let join = JoinFile::new(
            vec!["127.0.0.1:1".into()],
            authority.ca_pem().into(),
            issued.cert_pem,
            issued.key_pem,
        );
        Ok(fs::write(dir.join(file), join.to_text("")?)?)
    };
    let (renew, check) = (
        "setup renew --dir first",
        "config check --config first/proxy-1.toml",
    );
    let (plain, hard) = (Terms::default(), Terms::default().with_until(end));
    let forged = Authority::create("example.com".parse()?, &Validity::days(1)?)?;
    expire(&authority, SIGNER, Kind::Agent, "signer", &plain)?;
    for (issuer, kind, name, terms, refusal) in [
        (&authority, Kind::User, "admin", &plain, "user/admin"),
        (&authority, Kind::Proxy, "proxy-1", &hard, "final end"),
        (&forged, Kind::Proxy, "proxy-1", &plain, "is not valid"),
    ] {
        expire(issuer, PROXY, kind, name, terms)?;
        expect(dir, renew, 1, refusal)?;
    }

    expire(&authority, PROXY, Kind::Proxy, "proxy-1", &plain)?;
    expect(dir, &format!("{renew} --dry-run"), 0, "would replace")?;
    expect(dir, check, 2, "`mesh setup renew --dir /")?;
    expect(
        dir,
        &format!("config check --join {SIGNER}"),
        2,
        "`mesh setup renew --dir /",
    )?;
    expect(dir, renew, 0, "replaced")?;
    expect(dir, check, 0, "proxy-1")?;
    assert_eq!([days(dir, SIGNER)?, days(dir, PROXY)?], [400, 90]);
    ensure!(
        certs::inspect_file(&dir.join(PROXY))?[0]
            .dns
            .contains(&"own.example.com".into())
    );
    ensure!(fs::read_to_string(dir.join(PROXY))?.contains("127.0.0.1:1"));
    ensure!(!expect(dir, renew, 0, "is still valid")?.contains("replaced"));

    // The proxy has missed the first round of a rotation.
    expire(&authority, PROXY, Kind::Proxy, "proxy-1", &plain)?;
    let both = format!("{}{}", authority.ca_pem(), forged.ca_pem());
    fs::write(dir.join("first/signer/ca.pem"), both)?;
    expect(dir, renew, 0, "reissue it before the next round")?;

    expire(&authority, PROXY, Kind::Proxy, "proxy-1", &plain)?;
    fs::remove_dir_all(dir.join("first/signer"))?;
    expect(
        dir,
        check,
        2,
        "`mesh certs bundle proxy proxy-1 --proxy 127.0.0.1:1` on the host with the CA key",
    )?;
    expect(dir, renew, 2, "found no CA key").map(drop)
}
