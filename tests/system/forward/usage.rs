//! Usage errors, with exit code 2 and a remedy; and identities, proxies and ports that do not work.

use std::fs;
use std::process::Output;

use ::certs::{Kind, Request, Validity};
use anyhow::Context as _;
use mesh_harness::Result;
use mesh_harness::binary::{Process, run};
use mesh_harness::ports::free_port;

use super::support::{Forwarding, certificates, certs};

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn usage_errors_name_the_part_and_the_remedy() -> Result {
    let fleet = certificates(0)?;
    fs::write(fleet.dir().join("certs/empty.pem"), "")?;
    certs(fleet.dir(), &["issue", "user", "bob"])?;
    fs::remove_file(fleet.dir().join("certs/bob.key"))?;
    let good = ["--proxy", "127.0.0.1:7443", "--identity", "certs/alice.pem"];
    let with = |args: &[&'static str]| [&good[..], args].concat();
    for (args, words) in [
        (vec![], vec!["FORWARD"]),
        (
            with(&["5432:a1"]),
            vec!["`5432:a1`", "the target is missing"],
        ),
        (
            with(&["a1/web:80", "80:a1"]),
            vec!["`a1/web:80`", "`80:a1`"],
        ),
        (
            with(&["1:a1/x:1", "127.0.0.1:1:a1/y:1"]),
            vec!["used twice", "port 0"],
        ),
        (
            with(&["--udp", "53:a1/dns:53"]),
            vec!["remove --udp", "5353:a1/udp:"],
        ),
        (with(&["udp:53:a1/dns:53"]), vec!["5353:a1/udp:"]),
        (
            with(&["--stdio", "a1/udp:dns:53"]),
            vec!["--stdio", "cannot carry UDP"],
        ),
        (
            with(&["--udp-idle-timeout", "2h", "1:a1/udp:x:1"]),
            vec!["--udp-idle-timeout", "from 1s to 1h"],
        ),
        (
            with(&["--file", "missing"]),
            vec!["--file missing: does not exist"],
        ),
        (
            with(&["--connections-max", "0", "1:a1/x:1"]),
            vec!["--connections-max"],
        ),
        (
            vec!["--identity", "certs/alice.pem", "1:a1/x:1"],
            vec!["--proxy", "MESH_PROXY"],
        ),
        (
            vec!["--proxy", "x", "1:a1/x:1"],
            vec!["--identity", "MESH_IDENTITY"],
        ),
        (
            vec![
                "--proxy",
                "quic://x",
                "--identity",
                "certs/alice.pem",
                "1:a1/x:1",
            ],
            vec!["--proxy", "neither https nor http"],
        ),
        (
            vec!["--proxy", "x", "--identity", "certs/nobody.pem", "1:a1/x:1"],
            vec!["certs/nobody.pem"],
        ),
        (
            vec!["--proxy", "x", "--identity", "certs/alice.key", "1:a1/x:1"],
            vec!["name the certificate, certs/alice.pem"],
        ),
        (
            vec!["--proxy", "x", "--identity", "certs/bob.pem", "1:a1/x:1"],
            vec!["certs/bob.key"],
        ),
        (
            vec!["--proxy", "x", "--identity", "certs/empty.pem", "1:a1/x:1"],
            vec!["certs/empty."],
        ),
        (
            vec!["--proxy", "x", "--identity", "certs/a1.pem", "1:a1/x:1"],
            vec!["/agent/a1", "mesh certs issue user NAME"],
        ),
    ] {
        let args = [&["forward"], &args[..]].concat();
        let output = run(fleet.dir(), &args)?;
        let error = text(&output);
        assert_eq!(output.status.code(), Some(2), "{args:?}: {error}");
        for words in words {
            assert!(error.contains(words), "{args:?}: no `{words}` in: {error}");
        }
        assert!(output.stdout.is_empty(), "{args:?}");
    }
    Ok(())
}

#[test]
fn setup_errors_end_the_command() -> Result {
    let mesh = Forwarding::start(1, &[])?;
    let proxy = mesh.quic(0).to_string();
    // Another authority for a cluster with the same name.
    let other = certificates(0)?;
    let foreign = other.dir().join("certs/alice.pem").display().to_string();
    let output = run(
        mesh.dir(),
        &[
            "forward",
            "--proxy",
            &proxy,
            "--identity",
            &foreign,
            "0:a1/x:1",
        ],
    )?;
    let error = text(&output);
    assert_eq!(output.status.code(), Some(1), "{error}");
    assert!(error.contains("do not trust each other"), "{error}");
    assert!(
        error.contains(&proxy) && error.contains("/user/alice"),
        "{error}"
    );

    // A port that is in use.
    let taken = std::net::TcpListener::bind("127.0.0.1:0")?;
    let taken = taken.local_addr()?;
    let spec = format!("{}:a1/x:1", taken.port());
    let output = run(
        mesh.dir(),
        &[
            "forward",
            "--proxy",
            &proxy,
            "--identity",
            "certs/alice.pem",
            &spec,
        ],
    )?;
    let error = text(&output);
    assert_eq!(output.status.code(), Some(1), "{error}");
    assert!(
        error.contains(&format!("cannot listen on {taken}")),
        "{error}"
    );
    assert!(error.contains("choose another port"), "{error}");
    Ok(())
}

#[test]
fn another_program_at_localhost_is_an_error() -> Result {
    let fleet = certificates(0)?;
    let port = free_port()?.port();
    let _other = std::net::TcpListener::bind(("::1", port))?;
    let line = format!(
        "forward --proxy {} --identity certs/alice.pem {port}:a1/x:1",
        free_port()?
    );
    let mut forward = Process::start(fleet.dir(), &line.split(' ').collect::<Vec<_>>())?;
    assert_eq!(forward.wait()?.code(), Some(1), "{}", forward.log());
    let error = format!("cannot listen on [::1]:{port}: Address");
    assert!(forward.log().contains(&error), "{}", forward.log());
    Ok(())
}

#[test]
fn expired_identity_is_a_usage_error() -> Result {
    let fleet = certificates(0)?;
    let pki = mesh_harness::pki::Pki::new("test.example.com")?;
    let now = ::certs::system_time().current_time().context("no clock")?;
    let now = i64::try_from(now.as_secs())?;
    let validity = Validity::between(now - 3000, now - 600)?;
    let request = Request::new(Kind::User, "late".parse()?, validity);
    pki.authority()
        .issue(&request)?
        .save(&fleet.dir().join("certs"))?;
    fs::write(fleet.dir().join("certs/ca.pem"), pki.authority().ca_pem())?;
    let unused = free_port()?.to_string();
    let output = run(
        fleet.dir(),
        &[
            "forward",
            "--proxy",
            &unused,
            "--identity",
            "certs/late.pem",
            "0:a1/x:1",
        ],
    )?;
    let error = text(&output);
    assert_eq!(output.status.code(), Some(2), "{error}");
    assert!(
        error.contains("certs/late.pem") && error.contains("expired at"),
        "{error}"
    );
    Ok(())
}
