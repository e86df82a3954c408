//! Merges the [deny list](mesh_link::denied) with those of the peers, and reports how far it has spread.
//!
//! A peer of version 0.6.0 has no such list. It exchanges lines instead: see [`super::lists`].

use std::sync::Arc;

use mesh_api::admin_api::{DenyDelivery, Problem, ProblemKind};
use mesh_link::observe::problems::listed;
use mesh_proto::wire::denials::DenialStorage;
use tokio::time::Instant;

use super::Peers;
use super::comparison::TOLERANCE;
use crate::context::settings::ProxySettings;
use crate::directory::peer_links::{PeerLink, PeerLinks};

impl Peers {
    /// Merges the lists whenever they differ. Ends with the connection.
    pub(super) async fn merge_denials(self: Arc<Self>, link: Arc<PeerLink>) {
        let merged = || self.links.set_denials_merged(&link);
        let denials = &self.settings.denials;
        tokio::select! {
            biased;
            _ = link.connection.closed() => {}
            () = denials.follow(&link.connection, &link.denials.status, merged) => {}
            () = time_differences(&self.settings, &link) => {}
        }
    }
}

/// Never completes.
async fn time_differences(settings: &ProxySettings, link: &PeerLink) {
    let mut own = settings.denials.status.changes();
    let mut config = settings.changes();
    let mut theirs = link.denials.status.changes();
    let mut lines = link.denials.lines.changes();
    loop {
        let differs = !has_own_list(settings, link);
        {
            let mut since = link.denials.differs_since.lock();
            *since = differs.then(|| since.unwrap_or_else(Instant::now));
        }
        tokio::select! {
            biased;
            () = own.changed() => {}
            () = config.changed() => {}
            () = theirs.changed() => {}
            () = lines.changed() => {}
        }
    }
}

/// Whether the peer reports the list of this proxy.
fn has_own_list(settings: &ProxySettings, link: &PeerLink) -> bool {
    if let Some(theirs) = *link.denials.status.now() {
        return theirs
            .digests
            .matches(settings.denials.status.now().digests);
    }
    let lines = link.denials.lines.now();
    let config = settings.config();
    let entries = config.deny.all();
    entries.into_iter().all(|entry| lines.includes(entry))
        && lines
            .entries
            .iter()
            .all(|entry| config.deny.includes(entry))
}

/// Returns whether the peer of `link` has this proxy's list.
pub(crate) fn delivery(settings: &ProxySettings, link: &PeerLink) -> DenyDelivery {
    match *link.denials.status.now() {
        None => DenyDelivery::Unsupported,
        Some(theirs) if has_own_list(settings, link) => delivery_of(theirs.storage),
        Some(_) => DenyDelivery::Pending,
    }
}

/// Returns the delivery at a proxy that enforces the list.
pub(crate) fn delivery_of(storage: DenialStorage) -> DenyDelivery {
    match storage {
        DenialStorage::Saved => DenyDelivery::Saved,
        DenialStorage::Saving => DenyDelivery::Pending,
        DenialStorage::Unsaved | DenialStorage::Lost => DenyDelivery::Unsaved,
    }
}

/// Returns a problem if the list of a peer has differed for [`TOLERANCE`].
pub(crate) fn problem(links: &PeerLinks) -> Option<Problem> {
    let mut links = links.all();
    links.retain(|link| {
        let since = *link.denials.differs_since.lock();
        since.is_some_and(|since| since.elapsed() >= TOLERANCE)
    });
    let names: Vec<_> = links.iter().map(|link| &link.name).collect();
    let peers = listed(&names)?;
    let remedy = if links.iter().any(|link| link.denials.takes_only_lines()) {
        "upgrade the proxies of version 0.6.0; until then, add the output of `mesh certs deny --list` to their tls.deny, and sign their lines about proxies with `mesh certs deny`"
    } else {
        "give all proxies the same CAs in tls.ca; `mesh status` at each proxy shows whether its list is full"
    };
    Some(Problem::new(
        ProblemKind::DenyListsDiffer,
        format!("the deny list of this proxy has differed for over a minute from that of {peers}"),
        remedy,
    ))
}
