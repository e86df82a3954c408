//! The calls of the proxy, and the reports about certificates.

use std::sync::Arc;

use mesh_api::admin_api::{AcmeOrder, Problem, SiteTls, SiteTlsState};
use mesh_config::Site;
use mesh_io::changes::Watcher;
use mesh_io::net::BoxFuture;
use mesh_proto::grant::Policy;
use mesh_proto::name::NodeName;
use mesh_proto::wire::acme::{AcmeQuery, AcmeReport};
use mesh_proto::wire::members::CertificateWait;
use mesh_proxy::edge::{CertificateState, SiteCertificates, tls_with_expiry, tls_without_expiry};
use rustls::sign::CertifiedKey;

use super::{Acme, challenge};

impl SiteCertificates for Acme {
    fn certificate(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        self.certificates.now().get(name).cloned()
    }

    fn placeholder(&self) -> anyhow::Result<CertifiedKey> {
        challenge::placeholder()
    }

    fn answer_peer<'a>(
        &'a self,
        peer: &'a NodeName,
        query: &'a AcmeQuery,
        now: &'a (dyn Fn() -> i64 + Sync),
    ) -> BoxFuture<'a, Option<AcmeReport>> {
        Box::pin(self.report(peer, query, now))
    }

    fn share_wait(
        &self,
        name: &str,
        site: &Site,
        agent: &NodeName,
        policy: &Policy,
        now: i64,
    ) -> Option<CertificateWait> {
        self.wait_of_share(name, site, agent, policy, now)
    }

    fn changes(&self) -> Watcher {
        self.failed.changes()
    }

    fn problems(&self) -> Vec<Problem> {
        self.problems.now().to_vec()
    }

    fn state_of(&self, name: &str, now: i64) -> CertificateState {
        match self.failed.now().get(name) {
            _ if !self.orders(name) => CertificateState::Ok,
            Some((_, Some(not_after))) if now <= *not_after => CertificateState::NotRenewed,
            None if self.certificate(name).is_some() => CertificateState::Ok,
            Some(_) | None => CertificateState::Missing,
        }
    }

    fn describe(&self, name: &str, host: Option<&str>, now: i64) -> SiteTls {
        if name.starts_with('*') {
            self.describe_wildcard(name, host, now)
        } else {
            self.describe_name(name, now)
        }
    }

    fn retry(&self, sites: &[String], now: i64) -> Result<BoxFuture<'_, Vec<AcmeOrder>>, String> {
        let names = self.request_retry(sites, now)?;
        Ok(Box::pin(self.retry_results(names)))
    }
}

impl Acme {
    /// Describes `host`, or else all names of the wildcard. One that fails does not affect the others.
    fn describe_wildcard(&self, wildcard: &str, host: Option<&str>, now: i64) -> SiteTls {
        let missing = tls_without_expiry(SiteTlsState::Missing);
        if let Some(host) = host.filter(|host| *host != wildcard) {
            let is_known = self.orders(host)
                || self.certificate(host).is_some()
                || self.last_failure(host).is_some();
            return if is_known {
                self.describe_name(host, now)
            } else {
                missing
            };
        }
        let Some((count, failing)) = self.names_of(wildcard) else {
            return missing;
        };
        let mut tls = tls_without_expiry(SiteTlsState::Valid);
        tls.acme = true;
        tls.on_demand = Some(count);
        if let Some(name) = failing {
            let failed = self.describe_name(&name, now);
            tls.error = failed.error.map(|error| format!("{name}: {error}"));
            tls.next_order = failed.next_order;
        }
        tls
    }

    fn describe_name(&self, name: &str, now: i64) -> SiteTls {
        let mut tls = match self.not_after(name) {
            Some(not_after) => tls_with_expiry(not_after, now),
            None => tls_without_expiry(SiteTlsState::Pending),
        };
        tls.acme = true;
        if let Some((error, until)) = self.last_failure(name) {
            tls.error = Some(error);
            tls.next_order = until.map(certs::format_utc);
            if tls.state != SiteTlsState::Valid {
                tls.state = SiteTlsState::Failed;
            }
        }
        tls
    }
}
