//! `config check` with a file that is not installed yet.

use std::fs;
use std::os::unix::fs::symlink;

use anyhow::ensure;
use certs::Kind;
use mesh_harness::pki::Pki;
use mesh_harness::{Result, binary};
use serde_json::{Value, json};

const MAIN: &str = "role = \"agent\"\n[tls]\nca = \"ca.pem\"\ncert = \"a1.pem\"\nkey = \"a1.key\"\n\
                    [agent]\nproxies = [\"127.0.0.1:7443\"]\n";

const SERVICE: &str = "[[service]]\nname = \"web\"\naddress = \"127.0.0.1:80\"\n";

#[test]
fn a_staged_file_is_checked_at_its_final_place() -> Result {
    let dir = tempfile::tempdir()?;
    let at = |file: &str| dir.path().join(file);
    fs::create_dir(at("etc"))?;
    symlink("etc", at("link"))?;
    Pki::new("test.example.com")?.write(&at("etc"), Kind::Agent, "a1")?;
    let check = |text: &str, place: &[&str], code: i32, message: &str| -> Result {
        fs::write(at("source"), text)?;
        let args = [
            "config",
            "check",
            "--config",
            "etc/a1.toml",
            "--staged",
            "source",
        ];
        let output = binary::run(dir.path(), &[&args, place].concat())?;
        let errors = String::from_utf8(output.stderr)?;
        ensure!(
            output.status.code() == Some(code) && errors.contains(message),
            "{place:?}: {errors}"
        );
        Ok(())
    };
    check(MAIN, &[], 0, "")?;
    check(&format!("nmae = 1\n{MAIN}"), &[], 2, "etc/a1.toml:1: nmae")?;

    // Neither the file nor its directory exists.
    fs::write(at("etc/a1.toml"), format!("include = \"conf.d\"\n{MAIN}"))?;
    check(MAIN, &[], 0, "")?;
    let web = ["--as", "link/conf.d/web.toml"];
    check(SERVICE, &web, 0, "")?;
    check("nmae = 1", &web, 2, "etc/conf.d/web.toml:1: nmae")?;

    // It replaces the file at its place, and conflicts with others.
    fs::create_dir(at("etc/conf.d"))?;
    fs::write(at("etc/conf.d/web.toml"), SERVICE)?;
    check(SERVICE, &web, 0, "")?;
    check(SERVICE, &["--as", "etc/conf.d/www.toml"], 2, "www.toml:2: ")?;
    for place in ["etc/conf.d/web.conf", "etc/web.toml"] {
        check(SERVICE, &["--as", place], 2, "does not include this file")?;
    }

    fs::write(at("etc/a1.toml"), format!("include = \"new.conf\"\n{MAIN}"))?;
    check(SERVICE, &["--as", "etc/new.conf"], 0, "")
}

#[test]
fn a_staged_check_prints_a_plan() -> Result {
    let dir = tempfile::tempdir()?;
    let at = |file: &str| dir.path().join(file);
    Pki::new("test.example.com")?.write(dir.path(), Kind::Agent, "a1")?;
    let added = "allow = ['127.0.0.1:22']\n[log]\nformat = 'json'";
    fs::write(at("new"), format!("{MAIN}{added}"))?;
    let check = |installed: &str, plan: &Value| -> Result {
        let args = [
            "config",
            "check",
            "--config=a1.toml",
            "--staged=new",
            "--json",
        ];
        let output = binary::run(dir.path(), &args)?;
        ensure!(output.status.success(), "{output:?}");
        let result: Value = serde_json::from_slice(&output.stdout)?;
        assert_eq!(result["installed"], installed);
        assert_eq!(result["plan"], *plan);
        Ok(())
    };
    check("absent", &Value::Null)?;
    fs::write(at("a1.toml"), "nmae = 1")?;
    check("invalid", &Value::Null)?;
    fs::write(at("a1.toml"), MAIN)?;
    let plan = json!({
        "at_once": {
            "changes": [{ "action": "changed", "key": "agent.allow" }],
            "access": [{ "effect": "gains", "who": "authorized clients", "what": "dial 127.0.0.1:22 (agent.allow)" }],
        },
        "needs_restart": { "changes": [{ "action": "changed", "key": "log.format" }], "access": [] },
    });
    check("valid", &plan)
}
