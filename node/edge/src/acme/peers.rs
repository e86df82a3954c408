//! Queries the peers, and fetches the certificates that they have obtained.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_proto::name::NodeName;
use mesh_proto::wire::acme::{
    AcmeQuery, AcmeReport, AcmeSubject, CertificatePem, CertificateVersion, NameReport,
    REPORT_NAMES_MAX,
};
use mesh_proxy::edge::PeerLink;

use super::offers::{ORDERS_NEW_NAME, RETRIES_EARLY};
use super::quota::ON_DEMAND_NAMES_MAX;
use super::{AcmeContext, WantedCertificates, turns};
use crate::log_target;

const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause after each comparison with the peers.
const SYNC_SPACING: Duration = Duration::from_millis(200);

/// The longest time between two comparisons, in case an announcement or a query has failed.
const SYNC_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the reports of all peers that answer.
pub(super) async fn query_all(
    context: &AcmeContext,
    directory: &str,
    subject: AcmeSubject,
) -> Vec<(NodeName, AcmeReport)> {
    let links = context.cluster.peers();
    let mut queries = Vec::new();
    for link in &links {
        queries.push(query(context, link, directory, subject.clone()));
    }
    let answers = join_all(queries).await;
    let answers = links.iter().zip(answers);
    answers
        .filter_map(|(link, report)| Some((link.name.clone(), report?)))
        .collect()
}

/// Returns each name of the reports with its peer.
pub(super) fn names(reports: Vec<(NodeName, AcmeReport)>) -> Vec<(NodeName, NameReport)> {
    let mut names = Vec::new();
    for (peer, report) in reports {
        names.extend(report.names.into_iter().map(|it| (peer.clone(), it)));
    }
    names
}

/// Announces this proxy's new certificates, and fetches those of its peers. Never returns.
pub(super) async fn sync(context: &AcmeContext) {
    let acme = &context.acme;
    acme.loaded().await;
    let mut reloads = acme.wanted.changes();
    let mut links = context.cluster.peer_changes();
    let mut offers = acme.offers.changes();
    loop {
        let wanted = acme.wanted.now();
        let Some(directory) = wanted.shared_directory() else {
            reloads.changed().await;
            continue;
        };
        let mut announced = 0;
        loop {
            let sequence = acme.offers.now().sequence;
            if announced != sequence {
                announced = sequence;
                query_all(context, directory, AcmeSubject::Announcement).await;
            }
            let mut cursors = BTreeMap::new();
            for link in context.cluster.peers() {
                let after = cursor(&wanted, &link);
                let last = fetch_page(context, &link, directory, after).await;
                cursors.insert((link.name.clone(), link.epoch), last);
            }
            *wanted.cursors.lock() = cursors;
            tokio::time::sleep(SYNC_SPACING).await;
            tokio::select! {
                biased;
                () = reloads.changed() => break,
                () = links.changed() => {}
                () = offers.changed() => {}
                () = acme.sync_requested.notified() => {}
                () = tokio::time::sleep(SYNC_INTERVAL) => {}
            }
        }
    }
}

fn cursor(wanted: &WantedCertificates, link: &PeerLink) -> u64 {
    let cursors = wanted.cursors.lock();
    let cursor = cursors.get(&(link.name.clone(), link.epoch));
    cursor.copied().unwrap_or(0)
}

/// Whether a peer has certificates that [`sync`] has not handled yet, by its report for [`ORDERS_NEW_NAME`].
pub(super) fn is_behind(context: &AcmeContext, reports: &[(NodeName, NameReport)]) -> bool {
    let wanted = context.acme.wanted.now();
    let links = context.cluster.peers();
    reports.iter().any(|(peer, report)| {
        let link = links.iter().find(|link| link.name == *peer);
        link.is_some_and(|link| cursor(&wanted, link) < report.sequence)
    })
}

/// Serves a peer's certificate if it is valid and newer. The manager stores it at its next step.
pub(super) fn receive(
    context: &AcmeContext,
    peer: &NodeName,
    name: &str,
    directory: &str,
    pem: CertificatePem,
) {
    let acme = &context.acme;
    match turns::verify(pem, name, directory, context.env.clock.unix_time()) {
        Ok(certificate) if is_needed(context, name, directory, &certificate.version()) => {
            acme.certificates.edit(|certificates| {
                certificates.insert(name.to_owned(), certificate.certified.clone());
            });
            acme.received
                .lock()
                .insert(name.to_owned(), (peer.clone(), certificate));
            acme.store_requested.notify_one();
        }
        Ok(_) => {}
        Err(error) => {
            tracing::warn!(target: log_target::ACME, site = %name, %peer, %error, "rejected the ACME certificate of a peer");
        }
    }
}

/// Returns the sequence number up to which the peer's certificates are handled.
async fn fetch_page(
    context: &AcmeContext,
    link: &PeerLink,
    directory: &str,
    mut after: u64,
) -> u64 {
    let page = query(context, link, directory, AcmeSubject::Versions(after))
        .await
        .unwrap_or_default()
        .names;
    let is_full = page.len() == REPORT_NAMES_MAX;
    for NameReport {
        name,
        sequence,
        version,
        ..
    } in page
    {
        if version.is_some_and(|version| is_needed(context, &name, directory, &version)) {
            let subject = AcmeSubject::Name(name.clone());
            let Some(mut report) = query(context, link, directory, subject).await else {
                return after;
            };
            if let Some(pem) = report.names.pop().and_then(|it| it.pem) {
                receive(context, &link.name, &name, directory, pem);
            }
        }
        after = sequence;
    }
    if is_full {
        context.acme.sync_requested.notify_one();
    }
    after
}

fn is_needed(
    context: &AcmeContext,
    name: &str,
    directory: &str,
    offered: &CertificateVersion,
) -> bool {
    let (acme, now) = (&context.acme, context.env.clock.unix_time());
    let (wanted, offers, received) = (acme.wanted.now(), acme.offers.now(), acme.received.lock());
    let stored = offers.certificates.get(name).map(|(_, it)| &**it);
    let pending = received.get(name).map(|(_, it)| it);
    let has_room = stored.is_some()
        || wanted.names.contains(name)
        || offers.certificates.len() + received.len() < wanted.names.len() + ON_DEMAND_NAMES_MAX;
    wanted.shared_directory() == Some(directory)
        && wanted.includes(name)
        && has_room
        && turns::supersedes(offered, stored, directory, now)
        && turns::supersedes(offered, pending, directory, now)
}

/// Returns `None` if the peer does not answer, or does not share its keys.
async fn query(
    context: &AcmeContext,
    link: &PeerLink,
    directory: &str,
    subject: AcmeSubject,
) -> Option<AcmeReport> {
    let mut ext = vec![(RETRIES_EARLY, Vec::new())];
    if context.acme.has_claimed_new_name() {
        ext.push((ORDERS_NEW_NAME, Vec::new()));
    }
    let query = AcmeQuery {
        directory: directory.to_owned(),
        subject,
        ext,
    };
    let exchange = context.cluster.query_peer(link, query);
    tokio::time::timeout(QUERY_TIMEOUT, Box::pin(exchange))
        .await
        .ok()?
}
