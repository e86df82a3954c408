//! `mesh debug bundle`: the content of the archive, which must not include secrets.

use std::process::Command;

use anyhow::ensure;
use http::Request;
use http_body_util::Full;
use mesh_harness::command_line::{agent_config, exits, mode, proxy_config};
use mesh_harness::http::Client;
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::{Result, web};

#[tokio::test]
async fn the_bundle_has_everything_but_secrets() -> Result {
    const TOKEN: &str = "a-token-that-nobody-may-read";
    const PASSWORD: &str = "of-the-http-proxy";
    const PASSED: &str = "of-the-query";
    let fleet = Fleet::new(1, 1)?;
    let web = web::start().await?;
    let admin = free_port()?;
    std::fs::write(fleet.dir().join("tokens"), format!("ci:{TOKEN}\n"))?;
    let more = format!(
        "auth = {{ tokens_file = \"tokens\" }}\n[admin]\nlisten = \"{admin}\"\n\
         [store]\nurl = \"redb:{}\"\n",
        fleet.dir().join("store.redb").display()
    );
    let quic = format!("[quic]\nhttp_proxy = 'http://me:{PASSWORD}@{}'", web.addr);
    let config = proxy_config(&fleet, "0s", "10s", &more).replace("[quic]", &quic);
    let mut proxy = fleet.spawn("proxy", &config)?;
    proxy.wait_for_log("proxy started")?;
    let _agent = fleet.spawn("agent", &agent_config(&fleet, ""))?;
    proxy.wait_for_log("agent connected")?;
    let path = format!("/client/a1/http/{}/page?secret={PASSED}", web.addr);
    let request = Request::get(path)
        .header("x-mesh-token", TOKEN)
        .body(Full::default())?;
    let answer = Client::connect(fleet.proxies[0].http)
        .await?
        .ask(request)
        .await?;
    ensure!(answer.status == 200, "{}", answer.text());

    let url = format!("http://{admin}");
    let bundle = ["debug", "bundle", "--admin", &url];
    let (printed, _) = exits(fleet.dir(), &bundle, 0)?;
    ensure!(
        printed.contains("wrote mesh-debug-proxy-1.tar.gz"),
        "{printed}"
    );
    let archive = fleet.dir().join("mesh-debug-proxy-1.tar.gz");
    ensure!(mode(&archive)? == 0o600);
    let (_, error) = exits(fleet.dir(), &bundle, 1)?;
    ensure!(error.contains("already exists"), "{error}");

    let unpacked = Command::new("tar")
        .arg("-xzf")
        .arg(&archive)
        .current_dir(fleet.dir())
        .status()?;
    ensure!(unpacked.success());
    let folder = fleet.dir().join("proxy-proxy-1");
    let read = |name: &str| std::fs::read_to_string(folder.join(name));
    for (name, has) in [
        ("status.json", "\"state\": \"serving\""),
        ("config.toml", "[[ingress]]"),
        ("config.toml", "http://me:***@"),
        ("metrics.txt", "mesh_build_info"),
        ("peers.json", "[]"),
        ("agents.json", "\"name\": \"a1\""),
        ("services.json", "services"),
        ("streams.json", "\"open\""),
        ("tunnels.json", "redb:"),
        ("log-level.json", "\"level\": \"info\""),
        ("log.txt", "agent connected"),
        ("access.txt", "principal=\"token:ci\""),
        ("host.txt", "Max open files"),
    ] {
        let text = read(name)?;
        ensure!(text.contains(has), "{name}: {text}");
    }

    let mut secrets = vec![TOKEN.to_owned(), PASSED.to_owned(), PASSWORD.to_owned()];
    for key in ["ca.key", "proxy-1.key", "a1.key"] {
        let pem = std::fs::read_to_string(fleet.dir().join(key))?;
        let lines = pem.lines().filter(|line| !line.starts_with('-'));
        secrets.extend(lines.map(str::to_owned));
    }
    for file in std::fs::read_dir(&folder)? {
        let path = file?.path();
        let text = std::fs::read_to_string(&path)?;
        for secret in &secrets {
            ensure!(
                !text.contains(secret),
                "`{secret}` is in {}",
                path.display()
            );
        }
    }
    Ok(())
}
