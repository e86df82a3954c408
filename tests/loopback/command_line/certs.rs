//! `mesh certs`.

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::command_line::{exits, mode};
use mesh_harness::processes::CLUSTER;
use serde_json::Value;

/// The commands create all certificates of a cluster, with keys that only the owner can read.
#[test]
fn certificates_are_created_signed_and_shown() -> Result {
    let dir = tempfile::tempdir()?;
    let at = |name: &str| dir.path().join(name);
    let (printed, _) = exits(
        dir.path(),
        &["certs", "init", "--cluster", CLUSTER, "--dir", "pki"],
        0,
    )?;
    ensure!(
        printed.contains("pki/ca.pem") && printed.contains("next: mesh certs bundle"),
        "{printed}"
    );
    for kind in ["proxy", "agent", "user"] {
        let name = format!("{kind}-1");
        let args = ["certs", "issue", kind, &name, "--dir", "pki", "--days", "3"];
        let (printed, _) = exits(dir.path(), &args, 0)?;
        ensure!(
            printed.contains(&format!("spiffe://{CLUSTER}/{kind}/{name}")),
            "{printed}"
        );
        let (shown, _) = exits(
            dir.path(),
            &["certs", "show", &format!("pki/{name}.pem")],
            0,
        )?;
        for part in [&*name, kind, CLUSTER, "days left"] {
            ensure!(shown.contains(part), "{shown}");
        }
        let args = ["certs", "show", "--json", &format!("pki/{name}.pem")];
        let (json, _) = exits(dir.path(), &args, 0)?;
        let shown: Value = serde_json::from_str(&json)?;
        ensure!(
            shown[0]["kind"] == kind
                && shown[0]["name"] == *name
                && shown[0]["cluster"] == CLUSTER
                && shown[0]["valid_now"] == true
                && shown[0]["problem"].is_null(),
            "{json}"
        );
        ensure!(mode(at("pki").join(format!("{name}.key")))? == 0o600);
    }
    ensure!(mode(at("pki/ca.key"))? == 0o600);
    let (shown, _) = exits(dir.path(), &["certs", "show", "pki/ca.pem"], 0)?;
    ensure!(
        shown.contains("authority") && shown.contains(CLUSTER),
        "{shown}"
    );

    // The private key stays on its host.
    let args = [
        "certs",
        "csr",
        "agent",
        "far",
        "--cluster",
        CLUSTER,
        "--dir",
        "far",
        "--dns",
        "far.example.com",
    ];
    exits(dir.path(), &args, 0)?;
    ensure!(mode(at("far/far.key"))? == 0o600 && !at("far/far.pem").exists());
    let (printed, _) = exits(
        dir.path(),
        &["certs", "sign", "far/far.csr", "--dir", "pki"],
        0,
    )?;
    ensure!(printed.contains("also far.example.com"), "{printed}");
    ensure!(at("pki/far.pem").exists() && !at("pki/far.key").exists());
    let (json, _) = exits(dir.path(), &["certs", "show", "--json", "pki/far.pem"], 0)?;
    let shown: Value = serde_json::from_str(&json)?;
    ensure!(
        shown[0]["name"] == "far" && shown[0]["dns"][0] == "far.example.com",
        "{json}"
    );
    Ok(())
}

#[test]
fn the_days_of_a_user_are_also_the_hard_expiry() -> Result {
    let dir = tempfile::tempdir()?;
    let certs = |line: &str| {
        let args = Vec::from_iter(["certs"].into_iter().chain(line.split(' ')));
        anyhow::Ok(exits(dir.path(), &args, 0)?.0)
    };
    let shown = |file: &str| {
        let list: Value = serde_json::from_str(&certs(&format!("show --json {file}"))?)?;
        anyhow::Ok(list[0].clone())
    };
    certs("init --cluster example.com")?;
    certs("csr user signed --cluster example.com --dir .")?;
    for (line, file) in [
        ("issue user issued", "certs/issued.pem"),
        ("sign signed.csr", "certs/signed.pem"),
        (
            "bundle user guest --proxy p --output guest.join",
            "guest.join",
        ),
    ] {
        certs(&format!("{line} --days 2"))?;
        let leaf = shown(file)?;
        assert_eq!(leaf["final_end"], leaf["not_after"], "{line}");
    }
    for (line, file, hard_expiry) in [
        (
            "issue user longer --days 2 --until 2999-01-01",
            "certs/longer.pem",
            Some("2999-01-01T23:59:59Z"),
        ),
        ("issue user staff", "certs/staff.pem", None),
        ("issue agent a1 --days 2", "certs/a1.pem", None),
        ("issue proxy p1 --days 2", "certs/p1.pem", None),
        (
            "bundle enrol web --days 2 --proxy p --output web.join",
            "web.join",
            None,
        ),
    ] {
        certs(line)?;
        assert_eq!(shown(file)?["final_end"].as_str(), hard_expiry, "{line}");
    }
    Ok(())
}

#[test]
fn init_writes_the_lifetimes_of_a_new_cluster_unless_there_are_some() -> Result {
    let dir = tempfile::tempdir()?;
    let own = dir.path().join("own");
    std::fs::create_dir(&own)?;
    std::fs::write(
        own.join("lifetimes.toml"),
        "agent_days = 7\nuser_days = 8\nproxy_days = 9\n",
    )?;
    for (ca, expected) in [
        (
            "new",
            "400 days for agents, 90 for users and 90 for proxies",
        ),
        ("own", "7 days for agents, 8 for users and 9 for proxies"),
    ] {
        exits(
            dir.path(),
            &["certs", "init", "--cluster", CLUSTER, "--dir", ca],
            0,
        )?;
        let (shown, _) = exits(dir.path(), &["certs", "lifetimes", "--dir", ca], 0)?;
        ensure!(shown.contains(expected), "{shown}");
    }
    Ok(())
}

/// No command overwrites an existing file.
#[test]
fn nothing_is_overwritten() -> Result {
    let dir = tempfile::tempdir()?;
    let init = ["certs", "init", "--cluster", CLUSTER, "--dir", "."];
    let issue = ["certs", "issue", "agent", "a1", "--dir", "."];
    let csr = [
        "certs",
        "csr",
        "agent",
        "far",
        "--cluster",
        CLUSTER,
        "--dir",
        ".",
    ];
    let sign = ["certs", "sign", "far.csr", "--dir", "."];
    for args in [&init[..], &issue, &csr, &sign] {
        exits(dir.path(), args, 0)?;
    }
    let read = || -> Result<Vec<_>> {
        let names = [
            "ca.pem", "ca.key", "a1.pem", "a1.key", "far.key", "far.csr", "far.pem",
        ];
        names
            .iter()
            .map(|name| Ok(std::fs::read(dir.path().join(name))?))
            .collect()
    };
    let before = read()?;
    let other_kind = ["certs", "issue", "proxy", "a1", "--dir", "."];
    for args in [&init[..], &issue, &other_kind, &csr, &sign] {
        let (_, error) = exits(dir.path(), args, 1)?;
        ensure!(
            error.contains("already exists") && error.contains("never overwritten"),
            "{error}"
        );
    }
    ensure!(read()? == before);
    // One existing file of a pair is enough for an error, and the other one is not written.
    std::fs::remove_file(dir.path().join("a1.pem"))?;
    exits(dir.path(), &issue, 1)?;
    ensure!(!dir.path().join("a1.pem").exists());
    Ok(())
}

/// The exit code is 2 for invalid usage and 1 for a failed operation. Neither writes a file.
#[test]
fn errors_have_exit_codes() -> Result {
    let dir = tempfile::tempdir()?;
    exits(
        dir.path(),
        &["certs", "init", "--cluster", CLUSTER, "--dir", "."],
        0,
    )?;
    exits(
        dir.path(),
        &[
            "certs",
            "init",
            "--cluster",
            "other.example.com",
            "--dir",
            "other",
        ],
        0,
    )?;
    let csr = [
        "certs",
        "csr",
        "agent",
        "far",
        "--cluster",
        CLUSTER,
        "--dir",
        ".",
    ];
    exits(dir.path(), &csr, 0)?;
    std::fs::write(
        dir.path().join("noise.pem"),
        "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
    )?;
    let files = || -> Result<usize> { Ok(std::fs::read_dir(dir.path())?.count()) };
    let before = files()?;
    for (args, code, why) in [
        (
            &["certs", "init", "--cluster", "nodot", "--dir", "new"][..],
            2,
            "dot",
        ),
        (
            &[
                "certs",
                "init",
                "--cluster",
                "UPPER.example.com",
                "--dir",
                "new",
            ],
            2,
            "upper case",
        ),
        (
            &[
                "certs",
                "init",
                "--cluster",
                "x.example.com",
                "--dir",
                "new",
                "--days",
                "0",
            ],
            2,
            "--days",
        ),
        (
            &["certs", "issue", "agent", "ca", "--dir", "."],
            2,
            "the authority's",
        ),
        (&["certs", "issue", "king", "a1", "--dir", "."], 2, "king"),
        (&["certs", "issue", "agent", "a1"], 1, "certs/ca.pem"),
        (
            &[
                "certs",
                "issue",
                "agent",
                "a1",
                "--dir",
                ".",
                "--dns",
                "*.example.com",
            ],
            2,
            "not a valid DNS name",
        ),
        (
            &[
                "certs",
                "issue",
                "agent",
                "a1",
                "--dir",
                ".",
                "--dns",
                "proxy.test.example.com",
            ],
            2,
            "is reserved for this cluster's proxies",
        ),
        (
            &[
                "certs", "issue", "agent", "a1", "--dir", ".", "--days", "99999",
            ],
            2,
            "--days",
        ),
        (
            &["certs", "issue", "agent", "a1", "--dir", "nowhere"],
            1,
            "nowhere/ca.pem",
        ),
        (&["certs", "show", "missing.pem"], 1, "missing.pem"),
        (&["certs", "show", "noise.pem"], 1, "noise.pem"),
        (
            &["certs", "sign", "far.csr", "--dir", "other"],
            1,
            "other.example.com",
        ),
        (&["certs", "sign", "ca.pem", "--dir", "."], 1, "ca.pem"),
        (&["certs"], 2, "Usage"),
        (&["certs", "forge"], 2, "forge"),
    ] {
        let (_, error) = exits(dir.path(), args, code)?;
        ensure!(error.contains(why), "{args:?}: {error}");
        ensure!(files()? == before, "{args:?} wrote a file");
    }
    Ok(())
}
