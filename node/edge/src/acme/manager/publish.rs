//! Copies the manager's state to the parts of the proxy that read it.

use std::collections::BTreeMap;

use certs::format_utc;
use mesh_api::admin_api::{Problem, ProblemKind};
use mesh_api::expiry::Lifetime;

use super::OrderManager;
use crate::acme::schedule::Demand;
use crate::acme::state::WaitFile;

/// The most failed names that are listed as problems, and the most limits.
const PROBLEMS_MAX: usize = 20;

impl OrderManager {
    /// Updates the certificates and challenges of the ingresses, the metrics and the problems.
    pub(super) fn publish(&self) {
        let (acme, metrics) = (&self.context.acme, &self.context.env.node_metrics);
        let mut certificates = BTreeMap::new();
        for (name, known) in &self.names {
            let Some(certificate) = &known.certificate else {
                continue;
            };
            certificates.insert(name.clone(), certificate.certified.clone());
            // Agents choose the other names, and must not create series.
            if known.demand == Demand::Configured {
                let lifetime = Lifetime {
                    not_before: Some(certificate.not_before),
                    not_after: certificate.not_after,
                };
                metrics.set_cert_lifetime(&label(name), lifetime);
            }
        }
        acme.challenges.edit(|challenges| {
            challenges.retain(|name, _| {
                let order = self.names.get(name).and_then(|known| known.order.as_ref());
                order.is_some_and(|order| order.key.is_none())
            });
        });
        let wanted = acme.wanted.now();
        let mut received = acme.received.lock();
        received.retain(|name, _| wanted.includes(name));
        for (name, (_, certificate)) in received.iter() {
            certificates.insert(name.clone(), certificate.certified.clone());
        }
        drop(received);
        acme.offers.replace(acme.offers.now().updated(&self.names));
        acme.certificates.replace(certificates);
        acme.problems.replace(self.problems());
        let needed = self.names.iter();
        let needed = needed.filter(|(_, known)| known.demand != Demand::Absent);
        let failed = needed.filter_map(|(name, known)| {
            let not_after = known.certificate.as_ref().map(|it| it.not_after);
            Some((name.clone(), (known.last_failure()?.clone(), not_after)))
        });
        // Last, because `Acme::changes` watches it.
        acme.failed.replace(failed.collect());
    }

    /// Configured names are first, so that the names of agents cannot hide them.
    fn problems(&self) -> Vec<Problem> {
        let needed = [Demand::Configured, Demand::Announced, Demand::New].into_iter();
        let needed = needed.flat_map(|demand| {
            let names = self.names.iter();
            names.filter(move |(_, known)| known.demand == demand)
        });
        let failed = needed.filter_map(|(name, known)| Some((name, known.last_failure()?)));
        let failed = failed.map(|(name, wait)| self.failed_order(name, wait));
        let mut problems = Vec::from_iter(failed.take(PROBLEMS_MAX));
        let wildcards = self.wanted.on_demand.sites().map(|site| site.name.as_str());
        let limits = self.context.acme.quotas.now().problems(wildcards);
        problems.extend(limits.into_iter().take(PROBLEMS_MAX));
        problems.extend(self.files.error.iter().map(|error| Problem::new(
            ProblemKind::StateDir,
            format!("the state of ACME cannot be stored: {error}"),
            "make the directory writable before the next restart; the proxy retries every minute",
        )));
        problems
    }

    fn failed_order(&self, name: &str, wait: &WaitFile) -> Problem {
        let check = if wait.transient_failures > 0 {
            "if this lasts, check the authority's status and rate limits, and that this host reaches it"
        } else if wait.is_failed_challenge && !self.context.cluster.peers().is_empty() {
            "check that port 443 of this name, or port 80 behind a CDN, leads to an ingress, and that all proxies set proxy.share_acme_keys"
        } else if wait.is_failed_challenge {
            "check that port 443 of this name, or port 80 behind a CDN, leads to an ingress"
        } else {
            "correct the cause that the error names, or check the authority's status"
        };
        Problem::new(
            ProblemKind::Certificates,
            format!("the ACME order for {name} failed: {}", wait.error),
            format!(
                "{check}; the next order is at {}, or when you run `mesh certs retry {name}`",
                format_utc(wait.until),
            ),
        )
    }
}

/// The name of a site's certificate in the metrics.
pub(super) fn label(name: &str) -> String {
    format!("acme:{name}")
}
