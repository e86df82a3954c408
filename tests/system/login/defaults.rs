//! What commands find on their host without a flag: the CA of the signer, and the node for `agents forget`.

#![expect(clippy::disallowed_methods, reason = "real programs run in real time")]

use std::fs;

use anyhow::ensure;
use mesh_harness::processes::Fleet;
use mesh_harness::programs::{self, run};
use mesh_harness::{Result, binary};

use super::support::{Account, bundle, cluster};

/// Runs a script with `$mesh` in an empty network and with its own mounts. Returns its output and its errors.
fn isolated(account: &Account, script: &str) -> Result<String> {
    let mut shell = programs::command("unshare")?;
    shell
        .args(["--map-root-user", "--net", "--mount", "sh", "-c"])
        .arg(format!("exec 2>&1; {script}"))
        .env_clear()
        .env("PATH", "/usr/bin:/usr/sbin:/bin:/sbin")
        .env("HOME", account.home())
        .env("mesh", binary::path()?)
        .current_dir(account.home());
    Ok(run(&mut shell)?.text())
}

#[test]
fn certs_commands_find_the_ca_of_the_signer() -> Result {
    let script = r#"
        mount -t tmpfs tmpfs /var/lib || exit
        bundle="certs bundle user bob --proxy p1"
        "$mesh" $bundle --output none.join
        "$mesh" certs init --cluster signer.test --dir /var/lib/mesh-signer
        "$mesh" $bundle --output first.join
        "$mesh" certs issue agent a1
        "$mesh" certs csr agent a2 --cluster signer.test --dir .
        "$mesh" certs sign a2.csr
        echo files: $(ls /var/lib/mesh-signer) end
        chmod 0 /var/lib/mesh-signer
        setpriv --bounding-set=-all --inh-caps=-all "$mesh" $bundle --output none.join
        "$mesh" certs init --cluster other.test
        "$mesh" $bundle --output second.join"#;
    let account = Account::new()?;
    let output = isolated(&account, script)?;
    let mut rest = output.as_str();
    for expected in [
        "this host has no signer",
        "note: using the CA of signer.test in /var/lib/mesh-signer\n",
        "spiffe://signer.test/user/bob",
        "wrote ./a1.key",
        "wrote ./a2.pem",
        "files: ca.key ca.pem lifetimes.toml end",
        "may not read the CA of this host's signer in /var/lib/mesh-signer",
        "warning: this host already has a CA",
        "note: using the CA of other.test in certs; for that of this host's signer, add --dir",
    ] {
        let found = rest.split_once(expected);
        ensure!(found.is_some(), "`{expected}` is missing in\n{output}");
        rest = found.unwrap_or_default().1;
    }
    ensure!(!account.home().join("none.join").exists());
    Ok(())
}

#[test]
fn forget_uses_the_login_only_without_a_local_listener() -> Result {
    let (fleet, account) = (cluster("")?, Account::new()?);
    account.login(&bundle(&fleet, "user", "alice")?)?;
    // The error shows whether the login was read.
    fs::write(account.stored("test.example.com.join"), "")?;
    let output = isolated(&account, r#""$mesh" agents forget a1; "$mesh" drain"#)?;
    ensure!(
        output.contains("is damaged") && output.contains("does not use your login"),
        "{output}"
    );
    let with_listener = r#"ip link set lo up; python3 -c '
import http.server, os, subprocess, threading
server = http.server.HTTPServer(("127.0.0.1", 7480), http.server.BaseHTTPRequestHandler)
threading.Thread(target=server.serve_forever, daemon=True).start()
subprocess.run([os.environ["mesh"], "agents", "forget", "a1"])'"#;
    let output = isolated(&account, with_listener)?;
    ensure!(output.contains("DELETE /api/v1/agents/a1"), "{output}");
    Ok(())
}

#[test]
fn forget_reaches_every_proxy_of_an_identity() -> Result {
    let (mut fleet, account) = (Fleet::new(2, 2)?, Account::new()?);
    for index in 0..2 {
        fleet.start_proxy(index, 1, "[[grant]]\nwho = ['user:alice']\nmay = ['admin']")?;
    }
    fleet.start_agent(1, &[0, 1], 0)?;
    fleet.start_agent(2, &[0, 1], 0)?;
    let until_all_list = |fleet: &Fleet, text: &str| -> Result {
        for proxy in &fleet.proxies {
            // An address without a scheme.
            until_prints(&account, &format!("agents --admin {}", proxy.admin), text)?;
        }
        Ok(())
    };
    until_all_list(&fleet, "2 connected")?;
    fleet.until_ok(0)?;
    fleet.agents.clear();
    until_all_list(&fleet, "2 gone")?;

    // The file was pasted with an indent.
    let file = bundle(&fleet, "user", "alice")?.replace('\n', "\n    ");
    account.write("pasted", file)?;
    let forget = "agents forget a1,a2 --identity pasted";
    let output = account.mesh(forget, 0, "forgot a1\nforgot a2\n")?;
    ensure!(!output.contains("warning"), "{output}");
    until_all_list(&fleet, "no matching agent")?;
    account.mesh(forget, 1, "has no agent a1")?;
    Ok(())
}

#[test]
fn forget_fails_if_another_proxy_keeps_the_agent() -> Result {
    let (mut fleet, account) = (Fleet::new(2, 1)?, Account::new()?);
    fleet.start_proxy(0, 1, "[[grant]]\nwho = ['user:alice']\nmay = ['admin']")?;
    fleet.start_proxy(1, 1, "")?;
    fleet.start_agent(1, &[0, 1], 0)?;
    let [agents, peers] =
        ["agents", "peers"].map(|verb| format!("{verb} --admin {}", fleet.proxies[0].admin));
    until_prints(&account, &peers, &fleet.proxies[1].name)?;
    until_prints(&account, &agents, "1 connected")?;
    fleet.agents.clear();
    until_prints(&account, &agents, "1 gone")?;

    account.write("alice.join", bundle(&fleet, "user", "alice")?)?;
    let forget = "agents forget a1 --identity alice.join";
    let output = account.mesh(forget, 1, "may still list them")?;
    ensure!(output.contains("forgot a1"), "{output}");
    Ok(())
}

fn until_prints(account: &Account, line: &str, text: &str) -> Result {
    let started = std::time::Instant::now();
    while account.mesh(line, 0, text).is_err() {
        ensure!(
            started.elapsed() < mesh_harness::probe::PATIENCE,
            "`{line}` lacks `{text}`"
        );
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
    Ok(())
}
