//! `mesh-session.toml`.

use mesh_harness::Result;

use super::host_names::with_sudo;
use super::support::{DEV, Host, Office};

const START: &str = "mesh session start";

fn write(laptop: &Host, text: &str) -> Result {
    laptop
        .sh(DEV, &format!("cat >mesh-session.toml <<'END'\n{text}\nEND"))
        .map(drop)
}

fn starts(laptop: &Host, command: &str, message: &str) -> Result {
    let _session = laptop.start(DEV, command, message)?;
    laptop.sh(DEV, "mesh session close").map(drop)
}

#[test]
fn sessions_use_the_login() -> Result {
    let office = Office::start()?;
    let script = "unset MESH_PROXY MESH_IDENTITY
        mesh login /shared/alice.pem --proxy 10.99.0.1:7441 >/dev/null
        mesh session exec a1/web -- sh -c 'echo in $MESH_WORKLOAD'";
    let output = office.laptop.sh(DEV, script)?;
    assert!(output.contains("web"), "{output}");
    Ok(())
}

#[test]
fn session_file_supplies_the_options_of_start() -> Result {
    let mut office = Office::start()?;
    office.reconfigure("secrets_for", "intercept = ['web']\nsecrets_for")?;
    office.reconfigure(":8001\"", ":8001\"\nprotocol = 'http'")?;
    let laptop = &office.laptop;
    write(
        laptop,
        "\u{feff}workload = 'a1/web'\r\nproxy = ['10.99.0.1:7441']\r\nintercept = 3_000\r\npath = '/api'\r\nreserve-port = [1, 2]\r\nall = false\r",
    )?;
    starts(
        laptop,
        &format!("env -u MESH_PROXY {START} --trust"),
        "begins with /api go to your port 3000",
    )?;
    starts(
        laptop,
        &format!("{START} --intercept 4000"),
        "` go to your port 4000",
    )?;
    laptop.sh(
        DEV,
        "iconv -f utf-8 -t utf-16le mesh-session.toml | head -c 9 >new; mv new mesh-session.toml",
    )?;
    laptop.exits(DEV, START, 2, "save it as UTF-8")?;
    // With a workload, the file is not read.
    starts(laptop, &format!("{START} a1/jobs"), "isolation: ")
}

#[test]
fn kube_api_needs_access_to_kubernetes() -> Result {
    let office = Office::start()?;
    let command = format!("{START} a1/web --kube-api");
    (office.laptop).exits(DEV, &command, 1, "cannot use --kube-api: ")?;
    Ok(())
}

#[test]
fn errors_of_a_session_file_name_the_line() -> Result {
    let shared = tempfile::tempdir()?;
    let laptop = Host::boot("laptop", shared.path())?;
    laptop.exits(DEV, START, 2, "no workload is named")?;
    for (text, message) in [
        ("", "workload is missing"),
        ("workload = a1/web", "string values must be quoted"),
        (
            "workload = '--trust'",
            "toml:1: workload: write AGENT/WORKLOAD",
        ),
        ("trust = true", "toml:1: trust: unknown key"),
        (
            "[session]",
            "toml:1: session: unknown key: write one of workload, ",
        ),
        (
            "all = 1\nnames = 'no'",
            "toml:2: names: expected true or false",
        ),
        (
            "\nintercept = [80, 0]",
            "toml:2: intercept: expected a port",
        ),
        ("expose = [1, 2]", "toml:1: expose: expected one"),
        ("proxy = 'a:b'", "toml:1: proxy: "),
        ("workload = 'a1/web'\ncopy = true", "need an intercept"),
    ] {
        write(&laptop, text)?;
        laptop.exits(DEV, START, 2, message)?;
    }
    Ok(())
}

#[test]
fn session_file_gains_no_rights_without_trust() -> Result {
    let office = with_sudo()?;
    let laptop = &office.laptop;
    for (key, value) in [
        ("write", "true"),
        ("kube_api", "true"),
        ("intercept", "9229"),
        ("all", "true\nintercept = 80"),
        ("expose", "22"),
        ("identity", "'~/keys/bob.pem'"),
    ] {
        write(laptop, &format!("workload = 'a1/web'\n{key} = {value}"))?;
        laptop.exits(
            DEV,
            &format!("env -u MESH_IDENTITY {START}"),
            2,
            &format!(" {key} ("),
        )?;
    }
    laptop.sh(
        DEV,
        "ln -s /shared keys; echo 'names = true' >>mesh-session.toml",
    )?;
    let sudo = format!("env -u MESH_IDENTITY sudo -E {START}");
    laptop.exits(DEV, &sudo, 2, "names (")?;
    laptop.exits(DEV, &format!("sudo -E {START} --names"), 2, "names (")?;
    for command in [&format!("{sudo} --trust"), &sudo] {
        starts(laptop, command, "isolation: host")?;
    }
    for change in [
        "mkdir copy; cp *.toml copy; cd copy",
        "sed -i s/web/jobs/ *.toml",
    ] {
        laptop.exits(DEV, &format!("{change}; {sudo}"), 2, "add --trust")?;
    }
    assert_eq!(laptop.sh(DEV, "find .local -user root")?, "");
    Ok(())
}
