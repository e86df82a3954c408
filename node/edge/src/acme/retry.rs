//! The orders that an operator requests with `mesh certs retry`.

use std::collections::BTreeSet;
use std::time::Duration;

use certs::format_utc;
use mesh_api::admin_api::{AcmeOrder, AcmeOrderState};
use mesh_io::changes::Changes;
use mesh_proxy::edge::{CertificateState, SiteCertificates as _};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Acme;

/// How long a request waits for the results. The command line waits 30 s for a response.
const RESULT_TIMEOUT: Duration = Duration::from_secs(20);

/// The requested names whose attempt has not ended. The proxy orders all of them, which bounds their number.
#[derive(Default)]
pub(super) struct RetryRequests {
    names: Mutex<BTreeSet<String>>,
    pub(super) requested: Notify,
    ended: Changes,
}

impl RetryRequests {
    /// Ends the other requests. Their results must be published first.
    pub(super) fn retain(&self, mut is_open: impl FnMut(&str) -> bool) {
        self.names.lock().retain(|name| is_open(name));
        self.ended.notify();
    }
}

impl Acme {
    /// Requests an attempt for each of `sites` or, if there are none, for each name whose certificate is missing or
    /// was not renewed. Returns the requested names. `now` is in Unix seconds.
    ///
    /// # Errors
    /// Returns a site that gets no certificate through ACME, and then requests nothing.
    pub(super) fn request_retry(
        &self,
        sites: &[String],
        now: i64,
    ) -> Result<BTreeSet<String>, String> {
        let wanted = self.wanted.now();
        let mut names: BTreeSet<_> = sites.iter().map(|site| site.to_ascii_lowercase()).collect();
        if let Some(unknown) = names.iter().find(|name| !self.orders(name)) {
            return Err(unknown.clone());
        }
        if names.is_empty() {
            let quotas = self.quotas.now();
            names = wanted
                .names
                .iter()
                .chain(&quotas.admitted)
                .cloned()
                .collect();
            names.retain(|name| self.state_of(name, now) != CertificateState::Ok);
        }
        self.retries.names.lock().extend(names.iter().cloned());
        self.retries.requested.notify_one();
        Ok(names)
    }

    /// Waits for the requested attempts, for at most [`RESULT_TIMEOUT`].
    pub(super) async fn retry_results(&self, names: BTreeSet<String>) -> Vec<AcmeOrder> {
        let mut ended = self.retries.ended.watch();
        let is_finished = || self.retries.names.lock().is_disjoint(&names);
        let finished = async {
            while !is_finished() {
                ended.changed().await;
            }
        };
        let _ = tokio::time::timeout(RESULT_TIMEOUT, finished).await;
        let open = self.retries.names.lock().clone();
        let failed = self.failed.now();
        let result = |site: String| {
            let state = match failed.get(&site) {
                _ if open.contains(&site) => AcmeOrderState::Pending,
                Some((wait, _)) => AcmeOrderState::Failed {
                    error: wait.error.clone(),
                    next_order: format_utc(wait.until),
                },
                None if self.certificate(&site).is_some() => AcmeOrderState::Valid,
                // A reload has just added or removed the site.
                None => AcmeOrderState::Pending,
            };
            AcmeOrder { site, state }
        };
        names.into_iter().map(result).collect()
    }
}
