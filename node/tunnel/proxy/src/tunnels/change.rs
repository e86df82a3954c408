//! Creates, changes and deletes tunnel resources.
//!
//! Each change reads the current value first, and replaces it only if its revision is unchanged. Of
//! two concurrent changes of one tunnel, one therefore fails with [`ChangeError::Conflict`].

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_io::clock::whole_ms;
use mesh_proto::name::Cluster;
use mesh_proto::tunnel::{Draft, InvalidTunnel, Tunnel};
use mesh_store::{Entry, Revision, StoreError};

use super::Resources;
use crate::context::metrics::StoreOperation;

/// How often a renewal is attempted if other clients renew the same tunnel concurrently.
const RENEWAL_ATTEMPTS: usize = 16;

/// A requested tunnel, not validated yet.
#[derive(Debug, Clone, Default)]
pub struct TunnelSpec {
    /// The cluster at the other end.
    pub cluster: String,
    /// The addresses to dial.
    pub addresses: Vec<String>,
    /// The number of connections; 0 connects each proxy to every proxy of the other cluster.
    pub connections: u64,
    /// Free text by key.
    pub labels: BTreeMap<String, String>,
    /// The time to live; without it, the tunnel does not expire.
    pub ttl: Option<Duration>,
    /// The expected current revision; 0 if the tunnel must not exist. `None` accepts any revision.
    pub expected: Option<u64>,
}

/// The result of a change.
#[derive(Debug, Clone)]
pub struct Changed {
    /// The previous tunnel, if there was a valid one.
    pub before: Option<Tunnel>,
    /// The new tunnel.
    pub after: Option<Tunnel>,
}

/// Why a change failed. The tunnel is unchanged, unless the error states otherwise.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ChangeError {
    /// The requested tunnel is invalid.
    #[error("{0}")]
    Invalid(#[from] InvalidTunnel),
    /// The tunnel would lead to this cluster.
    #[error("cluster: {0} is this cluster itself, and a tunnel leads to another one")]
    Own(Cluster),
    /// The tunnel does not exist.
    #[error("there is no tunnel to {0}; `mesh tunnel ls` lists the tunnels")]
    Absent(String),
    /// Another client has changed the tunnel.
    #[error(
        "another client has just changed the tunnel to {cluster}: {now}; check it with `mesh tunnel ls`, and retry if you still want your change"
    )]
    Conflict {
        /// The name of the cluster.
        cluster: String,
        /// The current tunnel.
        now: String,
    },
    /// The store returned an error.
    #[error("{0}")]
    Store(StoreError),
}

impl Resources {
    /// Stores a tunnel, or renews the existing one.
    pub async fn upsert(&self, spec: &TunnelSpec, who: &str) -> Result<Changed, ChangeError> {
        let now_ms = self.clock.unix_millis();
        let requested = Draft {
            cluster: spec.cluster.clone(),
            addresses: spec.addresses.clone(),
            connections: spec.connections,
            labels: spec.labels.clone(),
            created_ms: now_ms,
            expires_ms: spec.ttl.map(|ttl| now_ms.saturating_add(whole_ms(ttl))),
        }
        .check()?;
        if *requested.cluster() == self.own {
            return Err(ChangeError::Own(self.own.clone()));
        }
        let key = Tunnel::key(requested.cluster());
        let mut stored = self.get(&key).await?;
        for _ in 0..RENEWAL_ATTEMPTS {
            let revision = stored
                .as_ref()
                .map_or(Revision::NONE, |entry| entry.modified);
            if spec.expected.is_some_and(|expected| expected != revision.0) {
                return Err(self.conflict(requested.cluster().as_str(), stored.as_ref()));
            }
            let before = stored.as_ref().and_then(|entry| self.tunnel(entry));
            let wanted = match &before {
                Some(before) => requested.clone().created_at(before.created_ms()),
                None => requested.clone(),
            };
            let value = wanted.encode().into();
            match self.store.put(&key, value, revision, spec.ttl).await {
                Ok(written) => {
                    let after = wanted.at_revision(written.0);
                    log(
                        who,
                        "upsert",
                        after.cluster().as_str(),
                        before.as_ref(),
                        Some(&after),
                    );
                    self.wait_until_seen(&key, Some(written), revision).await;
                    return Ok(Changed {
                        before,
                        after: Some(after),
                    });
                }
                Err(StoreError::Conflict { .. }) if spec.expected.is_none() => {
                    stored = self.get(&key).await?;
                    // Concurrent requests for the same tunnel do not conflict.
                    let same = stored.as_ref().and_then(|entry| self.tunnel(entry));
                    if !same.is_some_and(|same| same.has_same_spec(&requested)) {
                        break;
                    }
                }
                Err(StoreError::Conflict { .. }) => {
                    stored = self.get(&key).await?;
                    break;
                }
                Err(error) => return Err(self.store_failed(StoreOperation::Write, error)),
            }
        }
        Err(self.conflict(requested.cluster().as_str(), stored.as_ref()))
    }

    /// Removes a tunnel, or an invalid value under its key. `name` need not be a valid cluster name.
    pub async fn delete(
        &self,
        name: &str,
        expected: Option<u64>,
        who: &str,
    ) -> Result<Changed, ChangeError> {
        let key = format!("{}{name}", mesh_proto::tunnel::KEY_PREFIX);
        let Some(stored) = self.get(&key).await? else {
            return Err(ChangeError::Absent(name.to_owned()));
        };
        if expected.is_some_and(|expected| expected != stored.modified.0) {
            return Err(self.conflict(name, Some(&stored)));
        }
        match self.store.delete(&key, Some(stored.modified)).await {
            Ok(_) => {
                let before = self.tunnel(&stored);
                log(who, "delete", name, before.as_ref(), None);
                self.wait_until_seen(&key, None, stored.modified).await;
                Ok(Changed {
                    before,
                    after: None,
                })
            }
            Err(StoreError::Conflict { .. }) => {
                let now = self.get(&key).await?;
                Err(match now {
                    None => ChangeError::Absent(name.to_owned()),
                    Some(now) => self.conflict(name, Some(&now)),
                })
            }
            Err(error) => Err(self.store_failed(StoreOperation::Write, error)),
        }
    }

    async fn get(&self, key: &str) -> Result<Option<Entry>, ChangeError> {
        let got = self.store.get(key).await;
        got.map_err(|error| self.store_failed(StoreOperation::Read, error))
    }

    fn tunnel(&self, entry: &Entry) -> Option<Tunnel> {
        self.read(&entry.key, &entry.value, entry.modified).ok()
    }

    fn store_failed(&self, operation: StoreOperation, error: StoreError) -> ChangeError {
        self.failed(operation, &error);
        ChangeError::Store(error)
    }

    fn conflict(&self, cluster: &str, stored: Option<&Entry>) -> ChangeError {
        let now = match stored {
            None => "it was deleted".to_owned(),
            Some(entry) => match self.tunnel(entry) {
                Some(tunnel) => format!(
                    "it leads to {}, with the connection count {}, at revision {}",
                    address_list(&tunnel),
                    tunnel.connections(),
                    tunnel.revision()
                ),
                None => format!(
                    "it is no longer a valid tunnel, at revision {}",
                    entry.modified
                ),
            },
        };
        ChangeError::Conflict {
            cluster: cluster.to_owned(),
            now,
        }
    }

    /// Waits for a short time until this proxy has received the change from the store, so that its
    /// next report includes it. The change is made even if the wait times out.
    async fn wait_until_seen(&self, key: &str, put: Option<Revision>, before: Revision) {
        self.wait_for(|| self.has_seen(key, put, before)).await;
    }
}

fn address_list(tunnel: &Tunnel) -> String {
    let addresses: Vec<String> = tunnel.addresses().iter().map(ToString::to_string).collect();
    addresses.join(",")
}

/// Writes a change to the audit log, with the stored forms before and after on one line.
fn log(who: &str, action: &str, cluster: &str, before: Option<&Tunnel>, after: Option<&Tunnel>) {
    let form = |tunnel: Option<&Tunnel>| tunnel.map_or_else(|| "-".to_owned(), Tunnel::encode);
    tracing::info!(
        target: "audit",
        who,
        action,
        tunnel = cluster,
        before = form(before),
        after = form(after),
        "a tunnel was changed"
    );
}
