//! The lines of refused logins at each kind of listener, and the manual's filter for fail2ban.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::Context as _;
use mesh_harness::Result;
use mesh_harness::binary::Process;
use mesh_harness::curl::curl;
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::programs::{command, run};

use super::support::{TOKEN, TOKEN_AUTH, exchange, fleet, proxy, socks_request};

const MANUAL: &str = include_str!("../../../docs/reference/logs.md");

const GUESS: &str = "a-guess-of-a-client-0123456789";

/// Starts a proxy with each kind of listener. Also returns the addresses of `socks5`, `connect`, `http`, `sites` and `admin`.
fn start(fleet: &Fleet, format: &str) -> Result<(Process, [SocketAddr; 5])> {
    let ports = [
        free_port()?,
        free_port()?,
        free_port()?,
        free_port()?,
        free_port()?,
    ];
    let [socks, connect, http, sites, admin] = ports;
    let backend = "agent = 'a1'\ntarget = '127.0.0.1:9'";
    // The admin listener serves as the login service, because it answers 401.
    let config = format!(
        "[log]\nformat = '{format}'\nlevel = 'debug'\n[admin]\nlisten = '{admin}'\n{TOKEN_AUTH}\n\
         [[ingress]]\nkind = 'socks5'\nlisten = '{socks}'\n{TOKEN_AUTH}\n\
         [[ingress]]\nkind = 'connect'\nlisten = '{connect}'\n{TOKEN_AUTH}\n\
         [[ingress]]\nkind = 'http'\nlisten = '{http}'\n{TOKEN_AUTH}\n\
         [[ingress]]\nkind = 'sites'\nlisten = '{sites}'\ntrusted_proxies = ['127.0.0.99/32']\n\
         [[site]]\nname = 'app.test'\n{backend}\n{TOKEN_AUTH}\n\
         [[site]]\nname = 'dav.test'\n{backend}\n\
         [[site]]\nname = 'dav.test'\npath = '/private'\n{backend}\n{TOKEN_AUTH}\n\
         [[site]]\nname = 'sso.test'\n{backend}\nauth = {{ forward_auth = 'http://{admin}/healthz' }}"
    );
    Ok((proxy(fleet, 0).text(&config).start()?, ports))
}

/// Returns how often the manual's filter finds each address in `log`.
fn found_by_fail2ban(dir: &Path, log: &str) -> Result<BTreeMap<String, usize>> {
    let mut blocks = MANUAL
        .split("```ini\n")
        .filter_map(|rest| rest.split("```").next());
    let filter = blocks.find(|block| block.starts_with("[Definition]"));
    let (filter_file, log_file) = (dir.join("mesh.conf"), dir.join("mesh.log"));
    fs::write(&filter_file, filter.context("the manual has no filter")?)?;
    // fail2ban ignores a last line without its end.
    fs::write(&log_file, format!("{}\n", log.trim_end()))?;
    let mut fail2ban = command("fail2ban-regex")?;
    fail2ban.args(["--out", "ip"]).args([log_file, filter_file]);
    let mut found = BTreeMap::new();
    for address in run(&mut fail2ban)?.must()?.text().lines() {
        *found.entry(address.to_owned()).or_default() += 1;
    }
    Ok(found)
}

/// Puts each line into the form in which fail2ban reads it from the journal. A line keeps its time if another program,
/// such as a container runtime, passes it on.
fn as_journal(log: &str, keeps_time: bool) -> String {
    let lines = log.lines().map(|line| match line.split_once(' ') {
        Some((_, rest)) if !keeps_time && !line.starts_with('{') => rest.trim_start(),
        Some(_) | None => line,
    });
    let prefix = "2026-12-30T04:00:00.000001+00:00 proxy-1 mesh[71]: ";
    lines.flat_map(|line| [prefix, line, "\n"]).collect()
}

#[test]
fn fail2ban_finds_each_wrong_secret_and_nothing_else() -> Result {
    for format in ["text", "json"] {
        let fleet = fleet()?;
        let (mut proxy, [socks, connect, http, sites, admin]) = start(&fleet, format)?;
        let (app, sso) = (
            format!("-H Host:app.test {sites}"),
            format!("-H Host:sso.test {sites}"),
        );
        let dav = format!("-X DELETE -H Host:dav.test {sites}");
        let cookie = format!("-H Authorization:x -b __Host-mesh-token={GUESS}");
        let web = "http://127.0.0.1:9/";
        let requests = [
            (
                Some("wrong"),
                format!("-x socks5h://a1:{GUESS}@{socks} {web}"),
            ),
            (Some("missing"), format!("-x socks5h://{socks} {web}")),
            (None, format!("-x socks5h://a1:{TOKEN}@{socks} {web}")),
            (
                Some("wrong"),
                format!("-p -x http://a1:{GUESS}@{connect} {web}"),
            ),
            (
                Some("wrong"),
                format!("-x http://a1:{GUESS}@{connect} {web}"),
            ),
            (Some("missing"), format!("-p -x http://{connect} {web}")),
            (Some("wrong"), format!("-H X-Mesh-Token:{GUESS} {http}")),
            (Some("missing"), http.to_string()),
            (Some("wrong"), format!("-u x:{GUESS} {app}")),
            (Some("wrong"), format!("{cookie} {app}")),
            (
                Some("wrong"),
                format!(
                    "--oauth2-bearer {GUESS} -b __Host-mesh-token=x -H Sec-Fetch-Site:cross-site {app}"
                ),
            ),
            // curl sends its password after the challenge.
            (Some("missing"), format!("--anyauth -u x:{TOKEN} {app}")),
            (
                Some("missing"),
                format!("-u x:{GUESS} -H Sec-Fetch-Site:cross-site {app}"),
            ),
            (
                Some("wrong"),
                format!("-u x:{GUESS} -H X-Forwarded-For:192.0.2.66 {app}"),
            ),
            (Some("wrong"), format!("-u x:{GUESS} {dav}")),
            (Some("wrong"), format!("-u x:{GUESS} {sso}")),
            (Some("missing"), sso),
            (
                Some("wrong"),
                format!("--oauth2-bearer {GUESS} {admin}/metrics"),
            ),
            (Some("wrong"), format!("-u x:{GUESS} {admin}/metrics")),
            (Some("missing"), format!("{admin}/metrics")),
            (None, format!("--oauth2-bearer {TOKEN} {admin}/metrics")),
        ];
        let send = |client: &str, words: &str| {
            let mut curl = curl(["--noproxy", "", "--proxy", "", "--interface", client])?;
            run(curl.args(words.split(' ')))
        };
        let client = |index: usize| format!("127.0.0.{}", 100 + index);
        // The admin listener logs the query of the login service.
        let mut expected = BTreeMap::from([("127.0.0.1".to_owned(), 1)]);
        for (index, (secret, words)) in requests.iter().enumerate() {
            send(&client(index), words)?;
            if *secret == Some("wrong") {
                expected.insert(client(index), 1);
            }
        }

        // Each text imitates a line about 192.0.2.66, in a place that the proxy logs.
        let time = "2026-12-30T04:00:00.000001Z";
        let text = r#"INFO access: login kind="login" secret="wrong" client=192.0.2.66 x"#;
        let json = format!(
            r#"{{"timestamp":"{time}","level":"INFO","fields":{{"message":"login","kind":"login","secret":"wrong","client":"192.0.2.66"}}}}"#
        );
        for forged in [
            format!("x mesh[1]: {text}"),
            format!("\n{time}  {text}\n"),
            format!("\r\n{json}\n"),
            json,
        ] {
            let encoded: String = forged.bytes().map(|byte| format!("%{byte:02X}")).collect();
            let path = format!("{http}/client/a1/http/unix:%2F{encoded}/{encoded}");
            send("127.0.0.2", &format!("-H X-Mesh-Token:{TOKEN} {path}"))?;
            send(
                "127.0.0.2",
                &format!("-x socks5h://{encoded}:{TOKEN}@{socks} {web}"),
            )?;
            let raw = forged.trim().replace(' ', "");
            exchange(
                sites,
                format!("GET /{raw} HTTP/1.1\r\nHost: app.test\r\nConnection: close\r\n\r\n")
                    .as_bytes(),
            )?;
            exchange(socks, &socks_request(TOKEN, 1, &forged, 80))?;
        }

        send(
            "127.0.0.99",
            &format!("-u x:{GUESS} -H X-Forwarded-For:2001:db8::7 {app}"),
        )?;
        expected.insert("2001:db8::7".to_owned(), 1);
        proxy.wait_for_log("2001:db8::7")?;
        let log = proxy.log();
        assert!(log.contains("192.0.2.66") && !log.contains(GUESS), "{log}");
        for form in [&log, &as_journal(&log, false), &as_journal(&log, true)] {
            assert_eq!(found_by_fail2ban(fleet.dir(), form)?, expected, "{form}");
        }
        let plain = log.replace('"', "").replace(':', "=").replace(',', " ");
        for (index, (secret, words)) in requests.iter().enumerate() {
            for kind in ["wrong", "missing"] {
                let lines = plain
                    .matches(&format!(
                        "kind=login secret={kind} client={} ",
                        client(index)
                    ))
                    .count();
                assert_eq!(
                    lines,
                    usize::from(*secret == Some(kind)),
                    "{words}: {kind}\n{log}"
                );
            }
        }
    }
    Ok(())
}
