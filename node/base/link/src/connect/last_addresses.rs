//! The last addresses of the names of proxies, for the time in which DNS is down. An outdated one does no harm, because
//! the handshake verifies the proxy.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;

/// The most names whose addresses are kept.
const NAMES_MAX: usize = 1024;

/// The wait for the resolver if a name has earlier addresses.
const PATIENCE: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct LastAddresses(Mutex<BTreeMap<String, Entry>>);

#[derive(Debug)]
struct Entry {
    addresses: Vec<SocketAddr>,
    /// The last lookup was cut short. The next one gets all its time, so that a slow resolver can replace the addresses.
    was_hurried: bool,
    /// The last lookup has failed.
    is_stale: bool,
}

impl LastAddresses {
    /// Records a new connection, so that the next lookups may be cut short again.
    pub(super) fn connected(&self) {
        for last in self.0.lock().values_mut() {
            last.was_hurried = false;
        }
    }

    pub(super) fn is_stale(&self, name: &str) -> bool {
        self.0.lock().get(name).is_some_and(|last| last.is_stale)
    }

    /// Returns the result of `lookup`, or the last addresses of `name` if it fails or takes long.
    pub(super) async fn resolve(
        &self,
        name: &str,
        timeout: Duration,
        lookup: impl Future<Output = io::Result<Vec<SocketAddr>>>,
    ) -> io::Result<Vec<SocketAddr>> {
        let is_hurried = self
            .0
            .lock()
            .get(name)
            .is_some_and(|last| !last.was_hurried);
        let timeout = if is_hurried {
            timeout.min(PATIENCE)
        } else {
            timeout
        };
        let resolved = tokio::time::timeout(timeout, lookup).await;
        let mut names = self.0.lock();
        match resolved.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(addresses) => {
                if names.len() >= NAMES_MAX {
                    names.pop_first();
                }
                let entry = Entry {
                    addresses: addresses.clone(),
                    was_hurried: false,
                    is_stale: false,
                };
                names.insert(name.to_owned(), entry);
                Ok(addresses)
            }
            Err(error) => {
                let last = names.get_mut(name).ok_or(error)?;
                (last.was_hurried, last.is_stale) = (is_hurried, true);
                Ok(last.addresses.clone())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_resolver_replaces_the_addresses_at_the_second_attempt() {
        let (last, mut ports) = (LastAddresses::default(), Vec::new());
        for (port, seconds) in [(1, 60), (1, 5), (2, 5), (2, 5), (3, 60), (3, 60)] {
            let lookup = async {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                Ok(vec![SocketAddr::from(([127, 0, 0, 1], port))])
            };
            let resolved = last.resolve("proxy", Duration::from_secs(10), lookup).await;
            ports.push(resolved.map_or(0, |addresses| addresses[0].port()));
        }
        assert_eq!(ports, [0, 1, 1, 2, 2, 2]);
    }
}
