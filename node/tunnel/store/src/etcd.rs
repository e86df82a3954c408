//! The engine `etcd://`: an etcd cluster, shared by several proxies.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etcd_client::{
    Compare, CompareOp, DeleteOptions, GetOptions, KeyValue, LeaseTimeToLiveOptions, PutOptions,
    ResponseHeader, SortOrder, SortTarget, Txn, TxnOp, TxnOpResponse, TxnResponse,
};
use mesh_io::net::BoxFuture;

use super::{
    ENTRIES_MAX, Entry, EtcdUrl, Listing, Revision, Store, StoreError, Watch, check_key,
    check_limit, check_put, whole_seconds,
};

mod connection;
mod failure;
mod watch;

use connection::{Completed, EtcdConnection, REQUEST_TIMEOUT};
use watch::EtcdWatch;

/// The number of entries in a page. A page must not exceed gRPC's limit of 4 MiB.
const PAGE_ENTRIES: i64 = 48;

/// How often a list is attempted if etcd compacts its revision meanwhile.
const LIST_ATTEMPTS: usize = 4;

/// A store in etcd.
///
/// All requests go to one member, and after a failure to the next one. A write whose response was
/// lost is repeated, which is safe because it names the revision that it replaces. If no member
/// responds before the deadline, the result is [`StoreError::Unreachable`], which reports whether
/// the change may have been made.
#[derive(Debug)]
pub struct EtcdStore {
    connection: Arc<EtcdConnection>,
}

impl EtcdStore {
    /// Reads the files that the URL names. Connects with the first request.
    ///
    /// # Errors
    /// If a file cannot be read.
    pub async fn open(url: &EtcdUrl) -> Result<Self, StoreError> {
        Ok(Self {
            connection: Arc::new(EtcdConnection::new(url).await?),
        })
    }

    async fn txn(&self, txn: Txn) -> Result<Completed<TxnResponse>, StoreError> {
        let work = move |client: etcd_client::Client| {
            let txn = txn.clone();
            async move { client.kv_client().txn(txn).await }
        };
        self.connection.write(work).await
    }

    /// Creates a lease. Its time begins now, and the write that uses it may take up to
    /// `REQUEST_TIMEOUT`, which is therefore added, so that no value expires early.
    async fn grant(&self, ttl: Duration) -> Result<i64, StoreError> {
        let ttl = whole_seconds(ttl.saturating_add(REQUEST_TIMEOUT));
        let seconds = i64::try_from(ttl).unwrap_or(i64::MAX);
        let work = move |client: etcd_client::Client| async move {
            client.lease_client().grant(seconds, None).await
        };
        Ok(self.connection.read(work).await?.id())
    }

    /// Revokes a lease without keys, if `lease` is not 0. Otherwise it would stay in etcd's memory
    /// and on its disk until it expires. Manual writes may have attached other keys to it. Errors
    /// are ignored, because the lease expires anyway.
    async fn revoke_if_unused(&self, lease: i64) {
        if lease == 0 {
            return;
        }
        let work = move |client: etcd_client::Client| async move {
            let options = LeaseTimeToLiveOptions::new().with_keys();
            let mut leases = client.lease_client();
            if leases
                .time_to_live(lease, Some(options))
                .await?
                .keys()
                .is_empty()
            {
                leases.revoke(lease).await?;
            }
            Ok(())
        };
        self.connection.try_once(work).await;
    }

    async fn list_once(&self, prefix: &str) -> Result<Listing, StoreError> {
        let start = self.connection.full_key(prefix);
        let end = end_of_prefix(start.as_bytes());
        let mut from = start.into_bytes();
        let mut revision = 0;
        let mut entries = Vec::new();
        loop {
            let options = GetOptions::new()
                .with_range(end.clone())
                .with_limit(PAGE_ENTRIES)
                .with_sort(SortTarget::Key, SortOrder::Ascend)
                .with_revision(revision);
            let page = self.connection.get(&from, &options).await?;
            if revision == 0 {
                // All further pages are read at the revision of the first one.
                revision = page.header().map_or(0, ResponseHeader::revision);
            }
            entries.extend(page.kvs().iter().filter_map(|kv| self.connection.entry(kv)));
            check_limit("a list", "entries", entries.len(), ENTRIES_MAX)?;
            match page.kvs().last() {
                Some(last) if page.more() => {
                    from = last.key().to_vec();
                    from.push(0);
                }
                _ => break,
            }
        }
        Ok(Listing {
            entries,
            revision: to_revision(revision),
        })
    }
}

impl Store for EtcdStore {
    fn get<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Option<Entry>, StoreError>> {
        Box::pin(async move {
            check_key(key)?;
            let full_key = self.connection.full_key(key);
            let options = GetOptions::new();
            let response = self.connection.get(full_key.as_bytes(), &options).await?;
            let found = response.kvs().first();
            Ok(found.and_then(|kv| self.connection.entry(kv)))
        })
    }

    fn put<'a>(
        &'a self,
        key: &'a str,
        value: Bytes,
        expected: Revision,
        ttl: Option<Duration>,
    ) -> BoxFuture<'a, Result<Revision, StoreError>> {
        Box::pin(async move {
            check_put(key, &value, ttl)?;
            let key = self.connection.full_key(key);
            let lease = match ttl {
                Some(ttl) => self.grant(ttl).await?,
                None => 0,
            };
            let options = PutOptions::new().with_prev_key().with_lease(lease);
            let txn = Txn::new()
                .when([unchanged(&key, expected)])
                .and_then([TxnOp::put(key.clone(), value.to_vec(), Some(options))])
                .or_else([TxnOp::get(key, None)]);
            let done = self.txn(txn).await?;
            if done.response.succeeded() {
                self.revoke_if_unused(lease_before(&done.response)).await;
                return Ok(header_revision(done.response.header()));
            }
            let current = found(&done.response);
            // An earlier attempt, whose response was lost, has written the value.
            if let Some(kv) = &current
                && done.maybe_done_before
                && kv.value() == value.as_ref()
                && kv.lease() == lease
                && to_revision(kv.mod_revision()) > expected
            {
                return Ok(to_revision(kv.mod_revision()));
            }
            self.revoke_if_unused(lease).await;
            Err(conflict(current.as_ref()))
        })
    }

    fn delete<'a>(
        &'a self,
        key: &'a str,
        expected: Option<Revision>,
    ) -> BoxFuture<'a, Result<Option<Revision>, StoreError>> {
        Box::pin(async move {
            check_key(key)?;
            let key = self.connection.full_key(key);
            let compare = match expected {
                Some(expected) => unchanged(&key, expected),
                None => Compare::mod_revision(key.clone(), CompareOp::Greater, 0),
            };
            let options = DeleteOptions::new().with_prev_key();
            let txn = Txn::new()
                .when([compare])
                .and_then([TxnOp::delete(key.clone(), Some(options))])
                .or_else([TxnOp::get(key, None)]);
            let done = self.txn(txn).await?;
            let revision = header_revision(done.response.header());
            if done.response.succeeded() {
                self.revoke_if_unused(lease_before(&done.response)).await;
                // The key was expected not to exist, and it did not.
                return Ok((expected != Some(Revision::NONE)).then_some(revision));
            }
            let current = found(&done.response);
            match (expected, &current) {
                // An earlier attempt, whose response was lost, or another client has deleted it.
                (_, None) if done.maybe_done_before => Ok(Some(revision)),
                (None, None) => Ok(None),
                _ => Err(conflict(current.as_ref())),
            }
        })
    }

    fn list<'a>(&'a self, prefix: &'a str) -> BoxFuture<'a, Result<Listing, StoreError>> {
        Box::pin(async move {
            for _ in 1..LIST_ATTEMPTS {
                match self.list_once(prefix).await {
                    Err(StoreError::Compacted) => {}
                    other => return other,
                }
            }
            self.list_once(prefix).await
        })
    }

    fn watch<'a>(
        &'a self,
        prefix: &'a str,
        after: Revision,
    ) -> BoxFuture<'a, Result<Box<dyn Watch>, StoreError>> {
        Box::pin(async move {
            let watch = EtcdWatch::begin(self.connection.clone(), prefix, after).await?;
            let watch: Box<dyn Watch> = Box::new(watch);
            Ok(watch)
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.connection.close() })
    }
}

/// The condition that the key still has the expected revision.
fn unchanged(key: &str, expected: Revision) -> Compare {
    let expected = i64::try_from(expected.0).unwrap_or(i64::MAX);
    Compare::mod_revision(key, CompareOp::Equal, expected)
}

/// Returns the entry that a transaction read because its condition was false.
fn found(response: &TxnResponse) -> Option<KeyValue> {
    response
        .op_responses()
        .into_iter()
        .find_map(|response| match response {
            TxnOpResponse::Get(get) => get.kvs().first().cloned(),
            TxnOpResponse::Put(_) | TxnOpResponse::Delete(_) | TxnOpResponse::Txn(_) => None,
        })
}

/// Returns the lease of the replaced or deleted value; 0 if it had none.
fn lease_before(response: &TxnResponse) -> i64 {
    response
        .op_responses()
        .into_iter()
        .find_map(|response| match response {
            TxnOpResponse::Put(put) => put.prev_key().map(KeyValue::lease),
            TxnOpResponse::Delete(delete) => delete.prev_kvs().first().map(KeyValue::lease),
            TxnOpResponse::Get(_) | TxnOpResponse::Txn(_) => None,
        })
        .unwrap_or(0)
}

fn conflict(current: Option<&KeyValue>) -> StoreError {
    StoreError::Conflict {
        current: current.map_or(Revision::NONE, |kv| to_revision(kv.mod_revision())),
    }
}

fn header_revision(header: Option<&ResponseHeader>) -> Revision {
    to_revision(header.map_or(0, ResponseHeader::revision))
}

fn to_revision(revision: i64) -> Revision {
    Revision(u64::try_from(revision).unwrap_or(0))
}

/// Returns the first key after all keys with this prefix.
fn end_of_prefix(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return end;
        }
    }
    // etcd's notation for the end of all keys.
    vec![0]
}
