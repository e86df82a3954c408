//! Resolves host names as the host's own programs do.
//!
//! A static binary knows only `/etc/hosts` and DNS, because it cannot load the modules of NSS. It also finds no
//! address if the DNS server has one for IPv4, but rejects the query for IPv6, as dnsmasq can. It therefore asks `getent`
//! for each name that it cannot resolve.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::process::Command;
use tokio::sync::{OnceCell, Semaphore};

const LACKS_NSS: bool = cfg!(target_env = "musl");

/// Multicast DNS answers within a second, or waits five for a name that does not exist.
const GETENT_TIMEOUT: Duration = Duration::from_secs(3);

const GETENT_PROCESSES_MAX: usize = 16;

/// Returns the addresses of `host`.
///
/// # Errors
/// Returns the error of the C library's resolver.
pub async fn lookup_host(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    // As in the usual nsswitch.conf, because some DNS servers answer these names late or wrongly.
    if LACKS_NSS
        && is_multicast_name(host)
        && let Some(addresses) = Box::pin(ask_host(host, port)).await
    {
        return Ok(addresses);
    }
    match tokio::net::lookup_host((host, port))
        .await
        .map(Vec::from_iter)
    {
        Err(error) if LACKS_NSS => Box::pin(ask_host(host, port)).await.ok_or(error),
        result => result,
    }
}

/// Longer names, such as those of Kubernetes below `cluster.local`, belong to DNS.
pub(crate) fn is_multicast_name(host: &str) -> bool {
    let labels = host.trim_end_matches('.').split_once('.');
    labels.is_some_and(|(_, rest)| rest.eq_ignore_ascii_case("local"))
}

/// Concurrent lookups of one name share a process, so that the dials to an absent host delay no others.
async fn ask_host(host: &str, port: u16) -> Option<Vec<SocketAddr>> {
    static PENDING: Mutex<BTreeMap<String, Weak<OnceCell<String>>>> = Mutex::new(BTreeMap::new());
    let output = {
        let mut pending = PENDING.lock();
        pending.retain(|_, output| output.strong_count() > 0);
        let output = pending.get(host).and_then(Weak::upgrade);
        let output = output.filter(|it| !it.initialized()).unwrap_or_default();
        pending.insert(host.to_owned(), Arc::downgrade(&output));
        output
    };
    let run = || async {
        let result = tokio::time::timeout(GETENT_TIMEOUT, getent(host)).await;
        result.ok().flatten().unwrap_or_default()
    };
    Some(addresses_in(output.get_or_init(run).await, port)).filter(|it| !it.is_empty())
}

async fn getent(host: &str) -> Option<String> {
    static PROCESSES: Semaphore = Semaphore::const_new(GETENT_PROCESSES_MAX);
    let permit = PROCESSES.acquire().await.ok()?;
    let mut command = Command::new("getent");
    command.args(["ahosts", "--", host]).kill_on_drop(true);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    #[expect(
        clippy::disallowed_methods,
        reason = "starting a program waits for the disk"
    )]
    let started = tokio::task::spawn_blocking(move || (command.spawn(), permit));
    let (child, _permit) = started.await.ok()?;
    String::from_utf8(child.ok()?.wait_with_output().await.ok()?.stdout).ok()
}

fn addresses_in(output: &str, port: u16) -> Vec<SocketAddr> {
    let parse = |line: &str| {
        let ip = line.split_whitespace().next()?;
        let ipv4 = format!("{ip}:{port}").parse();
        ipv4.or_else(|_| format!("[{ip}]:{port}").parse()).ok()
    };
    output.lines().filter_map(parse).collect()
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    getent_addresses,
    ["fe80::7%2 STREAM nas.local\n10.0.0.7 DGRAM\n"],
    |text: &str| {
        assert!(addresses_in(text, 22).iter().all(|it| it.port() == 22));
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_label_before_local_is_multicast() {
        let names = ["nas.local", "NAS.Local.", "db.svc.cluster.local", "local"];
        assert_eq!(names.map(is_multicast_name), [true, true, false, false]);
    }

    #[test]
    fn addresses_keep_their_order_and_scope() {
        let found = addresses_in("fe80::7%2  STREAM nas.local\n\n10.0.0.7 DGRAM\nusage:", 22);
        assert_eq!(format!("{found:?}"), "[[fe80::7%2]:22, 10.0.0.7:22]");
    }
}
