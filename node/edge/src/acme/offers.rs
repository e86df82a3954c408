//! The state that a proxy with `proxy.share_acme_keys` reports to its peers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_proto::name::NodeName;
use mesh_proto::wire::acme::{
    AcmeQuery, AcmeReport, AcmeSubject, CertificatePem, NameReport, REPORT_NAMES_MAX,
};
use tokio::time::Instant;

use super::Acme;
use super::schedule::NameState;
use super::state::{SiteCertificate, WaitFile};

/// Longer than any attempt to order, so that it ends only the claim of a proxy whose disk or order hangs.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(360);

/// The tag in an [`AcmeQuery`] whose sender retries the first failed validations early. Without it, version 0.6.0
/// omits those from its report.
pub(super) const RETRIES_EARLY: u16 = 1;

/// The tag in an [`AcmeQuery`] whose sender is about to order a new name on demand. One proxy at a time does that,
/// and they first fetch each other's certificates, so that they count the same names.
pub(super) const ORDERS_NEW_NAME: u16 = 2;

/// A copy of the manager's state, which can be read during an order.
#[derive(Default)]
pub(super) struct CertificateOffers {
    /// The highest sequence number so far.
    pub(super) sequence: u64,
    /// Each has its sequence number.
    pub(super) certificates: BTreeMap<String, (u64, Arc<SiteCertificate>)>,
    /// Other failures may be those of this host or its account, and must not delay peers. These delay only the peers
    /// that were linked at the time, because the missing link may have been the cause.
    failed_validations: BTreeMap<String, (WaitFile, Vec<NodeName>)>,
    failed_challenges: BTreeMap<String, u32>,
    /// The directory and the start of each order whose certificate the authority may still deliver.
    finalized_orders: BTreeMap<String, (String, i64)>,
}

impl CertificateOffers {
    pub(super) fn updated(&self, names: &BTreeMap<String, NameState>) -> Self {
        let mut new = Self {
            sequence: self.sequence,
            ..Self::default()
        };
        for (name, known) in names {
            if let Some(certificate) = &known.certificate {
                let offer = match self.certificates.get(name) {
                    Some(old) if Arc::ptr_eq(&old.1.certified, &certificate.certified) => {
                        old.clone()
                    }
                    Some(_) | None => {
                        new.sequence += 1;
                        (new.sequence, Arc::new(certificate.clone()))
                    }
                };
                new.certificates.insert(name.clone(), offer);
            }
            if let Some(wait) = known.last_failure().filter(|wait| wait.is_failed_challenge) {
                new.failed_validations
                    .insert(name.clone(), (wait.clone(), known.linked_peers.clone()));
            }
            if known.challenges.failed > 0 {
                new.failed_challenges
                    .insert(name.clone(), known.challenges.failed);
            }
            if let Some(order) = known.order.as_ref().filter(|order| order.key.is_some()) {
                new.finalized_orders
                    .insert(name.clone(), (order.directory.clone(), order.created_at));
            }
        }
        new
    }

    fn versions(&self, after: u64, directory: &str) -> Vec<NameReport> {
        let mut names: Vec<_> = self
            .certificates
            .iter()
            .filter(|(_, (sequence, it))| *sequence > after && it.file.directory == directory)
            .map(|(name, (sequence, certificate))| NameReport {
                name: name.clone(),
                sequence: *sequence,
                version: Some(certificate.version()),
                ..NameReport::default()
            })
            .collect();
        names.sort_by_key(|report| report.sequence);
        names
    }

    fn last_sequence(&self, directory: &str) -> u64 {
        let offers = self.certificates.values();
        let offers = offers.filter(|(_, it)| it.file.directory == directory);
        offers.map(|(sequence, _)| *sequence).max().unwrap_or(0)
    }

    fn name(&self, peer: &NodeName, name: &str, directory: &str, now: i64) -> NameReport {
        let certificate = self.certificates.get(name).map(|(_, it)| it);
        let certificate =
            certificate.filter(|it| it.file.directory == directory && now <= it.not_after);
        let wait = self.failed_validations.get(name);
        let wait = wait.and_then(|(wait, linked)| linked.contains(peer).then_some(wait));
        let wait = wait.filter(|wait| wait.directory == directory && wait.failed_at <= now);
        NameReport {
            name: name.to_owned(),
            is_claimed: self.finalized_orders.get(name).is_some_and(|(at, since)| {
                at == directory && since.abs_diff(now) < CLAIM_TIMEOUT.as_secs()
            }),
            failures: wait.map_or(0, |wait| wait.failures.saturating_add(wait.early_failures)),
            wait_secs: wait.map_or(0, |wait| wait.until.max(now).abs_diff(now)),
            pem: certificate.map(|it| CertificatePem {
                chain: it.file.chain.clone(),
                key: it.file.key.clone(),
            }),
            ..NameReport::default()
        }
    }
}

/// An order that this proxy has begun.
pub(super) struct Claim {
    since: Instant,
    /// See [`ORDERS_NEW_NAME`].
    is_new_name: bool,
}

/// Keeps peers from ordering a name until it is dropped.
pub(super) struct ClaimGuard {
    acme: Arc<Acme>,
    pub(super) name: String,
    pub(super) is_new_name: bool,
}

impl ClaimGuard {
    pub(super) fn new(acme: Arc<Acme>, name: &str, is_new_name: bool) -> Self {
        let (name, since) = (name.to_owned(), Instant::now());
        let claim = Claim { since, is_new_name };
        acme.claims.lock().insert(name.clone(), claim);
        Self {
            acme,
            name,
            is_new_name,
        }
    }
}

impl Drop for ClaimGuard {
    fn drop(&mut self) {
        self.acme.claims.lock().remove(&self.name);
    }
}

impl Acme {
    /// Answers a proxy of this cluster. Returns `None` without `proxy.share_acme_keys`. `now` is in Unix seconds.
    pub(super) async fn report(
        &self,
        peer: &NodeName,
        query: &AcmeQuery,
        now: impl Fn() -> i64,
    ) -> Option<AcmeReport> {
        self.loaded().await;
        let wanted = self.wanted.now();
        if !wanted.is_shared {
            return None;
        }
        let directory = query.directory.as_str();
        let has_tag = |wanted| query.ext.iter().any(|(tag, _)| *tag == wanted);
        let mut answer = AcmeReport::default();
        answer.names = match &query.subject {
            AcmeSubject::Challenges => return Some(self.open_challenges()),
            AcmeSubject::Versions(after) => self.offers.now().versions(*after, directory),
            AcmeSubject::Name(name) => {
                // Read first, because the result of an order is published before its claim ends.
                let is_busy = has_tag(ORDERS_NEW_NAME) && self.has_claimed_new_name();
                let is_claimed = (is_busy || self.has_claimed(name))
                    && wanted.shared_directory() == Some(directory);
                let offers = self.offers.now();
                let mut report = offers.name(peer, name, directory, now());
                if has_tag(ORDERS_NEW_NAME) {
                    report.sequence = offers.last_sequence(directory);
                }
                if let Some(count) = offers.failed_challenges.get(name) {
                    answer.set_failed_challenges(*count);
                }
                report.is_claimed |= is_claimed;
                vec![report]
            }
            AcmeSubject::Announcement => {
                self.sync_requested.notify_one();
                Vec::new()
            }
        };
        answer.names.truncate(REPORT_NAMES_MAX);
        Some(answer)
    }

    pub(super) fn has_claimed(&self, name: &str) -> bool {
        self.has_claim(&|claimed, _| claimed == name)
    }

    pub(super) fn has_claimed_new_name(&self) -> bool {
        self.has_claim(&|_, claim| claim.is_new_name)
    }

    fn has_claim(&self, matches: &dyn Fn(&str, &Claim) -> bool) -> bool {
        let claims = self.claims.lock();
        let mut claims = claims.iter();
        claims.any(|(name, claim)| matches(name, claim) && claim.since.elapsed() < CLAIM_TIMEOUT)
    }

    /// The challenges of running orders are first.
    fn open_challenges(&self) -> AcmeReport {
        let challenges = self.challenges.now();
        let mut names: Vec<_> = challenges
            .iter()
            .map(|(name, challenge)| NameReport {
                name: name.clone(),
                is_claimed: self.has_claimed(name),
                challenge: Some(challenge.digest),
                ..NameReport::default()
            })
            .collect();
        names.sort_by_key(|report| !report.is_claimed);
        names.truncate(REPORT_NAMES_MAX);
        let answers = names.iter().filter_map(|it| {
            let answer = challenges.get(&it.name)?.http_answer.as_deref()?;
            Some([it.name.as_str(), answer])
        });
        let mut report = AcmeReport::default();
        report.set_http_answers(&Vec::from_iter(answers));
        AcmeReport { names, ..report }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acme::WantedCertificates;
    use crate::acme::failure::AcmeFailure;
    use crate::acme::schedule::tests::certified;

    #[tokio::test]
    async fn keys_need_the_setting_and_the_same_directory() {
        let acme = Acme::new();
        acme.loaded.cancel();
        let names = BTreeMap::from([("a.test".to_owned(), certified())]);
        acme.offers
            .replace(CertificateOffers::default().updated(&names));
        for (is_shared, directory, name, expected) in [
            (false, "ca", "a.test", None),
            (true, "ca", "a.test", Some(true)),
            (true, "staging", "a.test", Some(false)),
            (true, "ca", "b.test", Some(false)),
        ] {
            acme.wanted.replace(WantedCertificates {
                is_shared,
                ..WantedCertificates::default()
            });
            let query = AcmeQuery {
                directory: directory.into(),
                subject: AcmeSubject::Name(name.into()),
                ext: Vec::new(),
            };
            let report = acme.report(&"p1".parse().unwrap(), &query, || 0).await;
            assert_eq!(
                report.map(|it| it.names[0].pem.is_some()),
                expected,
                "{query:?}"
            );
        }
    }

    #[tokio::test]
    async fn one_proxy_at_a_time_orders_new_names() {
        let (acme, peer) = (Arc::new(Acme::new()), "p1".parse::<NodeName>().unwrap());
        acme.loaded.cancel();
        acme.wanted.replace(WantedCertificates {
            settings: Some(mesh_config::AcmeSettings {
                directory: "ca".into(),
                contact: None,
                directory_ca: None,
                binding: None,
            }),
            is_shared: true,
            ..WantedCertificates::default()
        });
        for (is_new_here, is_new_there) in [(true, true), (true, false), (false, true)] {
            let _claim = ClaimGuard::new(acme.clone(), "a", is_new_here);
            let query = AcmeQuery {
                directory: "ca".into(),
                subject: AcmeSubject::Name("b".into()),
                ext: Vec::from_iter(is_new_there.then(|| (ORDERS_NEW_NAME, Vec::new()))),
            };
            let report = acme.report(&peer, &query, || 0).await.unwrap();
            assert_eq!(report.names[0].is_claimed, is_new_here && is_new_there);
        }
    }

    #[test]
    fn only_new_certificates_are_listed_again() {
        let mut names = BTreeMap::from(["a", "b"].map(|name| (name.to_owned(), certified())));
        let offers = CertificateOffers::default().updated(&names);
        names.insert("a".into(), certified());
        let offers = offers.updated(&names);
        for (after, directory, expected) in [
            (0, "ca", "ba"),
            (2, "ca", "a"),
            (3, "ca", ""),
            (0, "staging", ""),
        ] {
            let listed = offers.versions(after, directory).into_iter();
            assert_eq!(listed.map(|it| it.name).collect::<String>(), expected);
        }
    }

    #[test]
    fn a_slow_authority_issues_no_second_certificate() {
        for (key, now, expected) in [
            (Some("key"), 359, true),
            (Some("key"), 360, false),
            (None, 1, false),
        ] {
            let order =
                serde_json::json!({"directory": "ca", "url": "", "key": key, "refusals": 0});
            let known = NameState {
                order: serde_json::from_value(order).unwrap(),
                ..NameState::default()
            };
            let offers = CertificateOffers::default().updated(&[("a".to_owned(), known)].into());
            let report = offers.name(&"p1".parse().unwrap(), "a", "ca", now);
            assert_eq!(report.is_claimed, expected, "{now}");
        }
    }

    #[test]
    fn only_failed_validations_are_reported() {
        for (is_failed_challenge, peer, directory, expected) in [
            (true, "p1", "ca", (6, 14_400)),
            (true, "unlinked", "ca", (0, 0)),
            (true, "p1", "staging", (0, 0)),
            (false, "p1", "ca", (0, 0)),
        ] {
            let mut known = NameState {
                peer_failures: 5,
                linked_peers: vec!["p1".parse().unwrap()],
                ..NameState::default()
            };
            let mut failure = AcmeFailure::refusal("failed");
            failure.is_failed_challenge = is_failed_challenge;
            known.record_failure("ca", &failure, 0);
            let names = BTreeMap::from([("a".to_owned(), known)]);
            let report = CertificateOffers::default().updated(&names).name(
                &peer.parse().unwrap(),
                "a",
                directory,
                0,
            );
            assert_eq!((report.failures, report.wait_secs), expected);
        }
    }
}
