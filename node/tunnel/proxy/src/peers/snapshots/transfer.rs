//! Transfers the shared config between two proxies.
//!
//! One proxy, the *source*, shares its config files with its *followers*. A *snapshot* is one version of them. The
//! source's current snapshot is its *offer*, and the files in force at a follower are its *copy*.
//! [`crate::peers::snapshots`] has the state.
//!
//! A snapshot can be far larger than a frame, so it is not sent on the control stream. It is the answer to a
//! [read](crate::peers::reads), a query on a stream of its own. Usually a follower fetches from its source
//! (`start/follow.rs`). For `mesh config recover`, a source that has lost changes fetches from a follower. Private keys
//! are included only if both proxies set `proxy.share_acme_keys`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mesh_config::snapshot::{SNAPSHOT_BYTES_MAX, SavedSnapshot};
use mesh_io::disk::write_in_time;
use mesh_link::quic::state_dir;
use mesh_proto::name::NodeName;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::acme::PeerOpening;
use mesh_proto::wire::read::PeerRead;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::{Snapshots, recency};
use crate::directory::peer_links::PeerLink;
use crate::peers::reads::{self, ReadError, ReadLimits};
use crate::router::InboundStream;

/// The queries for a snapshot, as JSON: without private keys at index 0, and with them at index 1.
const QUERIES: [&str; 2] = [r#""snapshot""#, r#""snapshot_with_keys""#];

/// The limit for a whole transfer. It is long, because all followers fetch at once, over the uplink of the source.
const DEADLINE: Duration = Duration::from_secs(300);

const LIMITS: ReadLimits = ReadLimits {
    silence_max: Duration::from_secs(10),
    bytes_max: SNAPSHOT_BYTES_MAX,
};

/// Recognizes a request for a snapshot, and returns whether it includes private keys. Returns `None` if `read` has
/// another query, or is made on behalf of a user, who must not receive a snapshot.
pub(in crate::peers) fn wants_keys(read: &PeerRead) -> Option<bool> {
    let index = QUERIES.iter().position(|query| *query == read.query)?;
    read.caller.is_empty().then_some(index == 1)
}

impl Snapshots {
    /// Answers a peer's request for the snapshot, or refuses it.
    pub(in crate::peers) async fn serve(
        &self,
        peer: &NodeName,
        inbound: InboundStream<'_>,
        wants_keys: bool,
    ) {
        match self.encoded(peer, wants_keys) {
            Some(json) => reads::send_answer(inbound, &json, DEADLINE).await,
            None => {
                inbound
                    .refuse(Reason::NotAllowed, "it offers no snapshot to this proxy")
                    .await;
            }
        }
    }

    /// Returns the snapshot as JSON, or `None` if `peer` may not have it.
    ///
    /// A follower answers only its source. A source answers every peer, but only while it admits clients.
    fn encoded(&self, peer: &NodeName, wants_keys: bool) -> Option<Bytes> {
        let config = self.settings.config();
        let state = &mut *self.state.lock();
        let has_keys = wants_keys && config.share_acme_keys;
        let encode = |mut snapshot: SavedSnapshot| {
            if !has_keys {
                snapshot.copy = Some(Arc::new(
                    Arc::unwrap_or_clone(snapshot.copy?).without_keys(),
                ));
            }
            serde_json::to_vec(&snapshot).ok().map(Bytes::from)
        };

        // This proxy is a follower, and its source is recovering.
        if config.follow.as_ref() == Some(peer) {
            return encode(state.saved.clone());
        }

        // Only a source has an offer. It caches the JSON there, because all followers request the same snapshot.
        let offer = state
            .offer
            .as_mut()
            .filter(|_| self.lifecycle.closure().is_none())?;
        // A source does not save its files, so they come from the offer.
        let snapshot = |deny| SavedSnapshot {
            version: env!("CARGO_PKG_VERSION").into(),
            deny,
            copy: Some(offer.files.clone()),
            followers: Vec::new(),
            ..state.saved.clone()
        };
        // A follower of version 0.6.0 replaces its denials with those of the snapshot.
        if self.links.best(peer)?.denials.takes_only_lines() {
            return encode(snapshot(config.deny.to_text_for_any_kind()));
        }
        let encoded = &mut offer.encoded[usize::from(has_keys)];
        if encoded.is_none() {
            *encoded = encode(snapshot(String::new()));
        }
        encoded.clone()
    }

    /// Returns the snapshot of a peer as JSON.
    pub(crate) async fn fetch(&self, link: &PeerLink) -> Result<Vec<u8>, ReadError> {
        let read = PeerRead {
            caller: String::new(),
            is_own_view: false,
            query: QUERIES[usize::from(self.settings.config().share_acme_keys)].into(),
            ext: Vec::new(),
        };
        let opening = self
            .env
            .hooks
            .encode(&PeerOpening::Read(read))
            .map_err(|_| ReadError::TooLarge)?;

        // The transfer has its own budget of bytes, because reports for users must not delay a snapshot that removes
        // access.
        let budget = Semaphore::new(LIMITS.bytes_max);
        let answer = timeout(
            DEADLINE,
            Box::pin(reads::read(link, &opening, &budget, LIMITS)),
        )
        .await;
        let (json, _permit) = answer.map_err(|_| ReadError::Silent)??;
        Ok(json)
    }

    /// Fetches the copy of the follower `peer`, and saves it in the state directory for `mesh config recover`.
    ///
    /// Fails if this proxy is not a source. Also fails if `peer` is the wrong follower to recover from: `ahead` lists
    /// the followers with changes that this source lacks, and none of them may have a newer copy than `peer`.
    pub(crate) async fn save_copy_of(&self, peer: &str) -> Result<(), String> {
        let config = self.settings.config();
        let state_dir = config
            .serve_config
            .as_ref()
            .and(config.state_dir.as_deref());
        let path = SavedSnapshot::fetched_path(state_dir.ok_or(super::source::NO_SOURCE)?);
        let link = peer.parse().ok().and_then(|name| self.links.best(&name));
        let link = link.ok_or_else(|| {
            format!("{peer:?} is not connected to this proxy: start it, or name another follower")
        })?;

        let reports = self.reports();
        let newest = super::newest_ahead(&self.state.lock().saved, &reports).cloned();
        if let Some(newest) = &newest
            && recency(&reports, newest) > recency(&reports, &link.name)
        {
            return Err(format!(
                "{newest} has a newer copy than {peer}: name that follower"
            ));
        }

        let json = self
            .fetch(&link)
            .await
            .map_err(|error| format!("cannot fetch the copy of {peer}: {error}"))?;
        let file = path.clone();
        let write = move || {
            // Parse only to validate, so that an invalid answer does not replace the file.
            SavedSnapshot::from_json(&json)?;
            state_dir::replace(&file, &json).map_err(io::Error::other)
        };
        write_in_time(&path, write)
            .await
            .map_err(|error| format!("cannot save the copy of {peer}: {error}"))
    }
}
