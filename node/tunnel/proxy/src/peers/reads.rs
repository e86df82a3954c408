//! Reads reports from peers, and serves the reads of peers.
//!
//! Each proxy knows only its own agents and streams, but the admin API reports on the whole mesh. The queried proxy
//! therefore sends a *read* to its peers: a query on a new stream, which the peer answers with one JSON document. A
//! peer answers from its own state, and never passes a read on. A *round* sends one read to all peers, and its
//! [`Coverage`] lists which of them have answered and why the others have not.
//!
//! `report/whole_mesh.rs` starts rounds with [`PeerReader`], and [`super::streams`] passes incoming reads to
//! [`Peers::serve_read`]. The transfer of [config snapshots](super::snapshots) uses [`read`] and [`send_answer`] with
//! other limits.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mesh_api::admin_api::{Coverage, MissingProxy};
use mesh_io::net::BoxFuture;
use mesh_link::quic::frames::FrameReader;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::acme::PeerOpening;
use mesh_proto::wire::read::PeerRead;
use mesh_proto::wire::{Answer, MemberState, Profile};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout, timeout_at};

use super::Peers;
use super::history::History;
use crate::context::environment::Environment;
use crate::context::member_state::is_active;
use crate::context::settings::ProxySettings;
use crate::directory::members::SharedMembership;
use crate::directory::peer_links::{PeerLink, PeerLinks};
use crate::router::InboundStream;

/// The limits of one answer.
#[derive(Clone, Copy)]
pub(super) struct ReadLimits {
    /// A read fails with [`ReadError::Silent`] if the answer does not begin within this time, or pauses for as long.
    pub(super) silence_max: Duration,
    pub(super) bytes_max: usize,
}

const REPORT_LIMITS: ReadLimits = ReadLimits {
    silence_max: Duration::from_millis(1500),
    bytes_max: 16 << 20,
};

/// The limit for the whole transfer of an answer.
pub(crate) const TRANSFER_DEADLINE: Duration = Duration::from_secs(10);

/// The *budget*: the most bytes of all answers that are being read, without the first [`SMALL_ANSWER_BYTES_MAX`] of
/// each.
const BUDGET_BYTES: usize = 64 << 20;
/// An answer up to this size needs no budget, so that large reads cannot make small ones fail.
const SMALL_ANSWER_BYTES_MAX: usize = 64 << 10;

/// The most concurrent rounds. Users who query the admin API over QUIC can start only 32, so that the clients of the
/// admin listener have the rest.
const ROUNDS_MAX: usize = 48;

/// The most reads that a proxy serves at once.
const SERVED_MAX: usize = 32;
/// The most of those that are on behalf of users.
const SERVED_USERS_MAX: usize = 24;
/// The most of those that are for users without the right `read`. Such a user gets an *own view*, which has only their
/// own streams and agents.
const SERVED_OWN_VIEWS_MAX: usize = 12;

/// Creates the reports that peers read.
pub(crate) trait ReportSource: Debug + Send + Sync {
    /// Returns the report in JSON, or the reason and the message of a refusal.
    fn report<'a>(&'a self, read: &'a PeerRead)
    -> BoxFuture<'a, Result<Vec<u8>, (Reason, String)>>;
}

/// Serves the reads of peers.
#[derive(Debug)]
pub(crate) struct ReadServer {
    source: Box<dyn ReportSource>,
    limits: ServedLimits,
}

impl ReadServer {
    pub(crate) fn new(source: Box<dyn ReportSource>) -> Self {
        Self {
            source,
            limits: ServedLimits::new(),
        }
    }
}

/// The permits for served reads: for all reads, for those of users, and for those of users without the right `read`. A
/// read needs a permit of each class that it belongs to, so callers with fewer rights cannot use up all permits.
#[derive(Debug)]
struct ServedLimits([Semaphore; 3]);

impl ServedLimits {
    fn new() -> Self {
        Self([SERVED_MAX, SERVED_USERS_MAX, SERVED_OWN_VIEWS_MAX].map(Semaphore::new))
    }

    /// Counts one more read while the permits are held. Returns `None` if a limit is reached.
    fn begin(&self, read: &PeerRead) -> Option<Vec<SemaphorePermit<'_>>> {
        // One flag for each semaphore, in the same order. The caller is the user on whose behalf the peer reads, and is
        // empty for a client of the admin listener.
        let applies = [true, !read.caller.is_empty(), read.is_own_view];
        let limits = self.0.iter().zip(applies).filter(|(_, applies)| *applies);
        limits.map(|(limit, _)| limit.try_acquire().ok()).collect()
    }
}

impl Peers {
    /// Answers the read of a peer with this proxy's report, or refuses it.
    pub(super) async fn serve_read(&self, inbound: InboundStream<'_>, read: &PeerRead) {
        let Some(_permits) = self.reads.limits.begin(read) else {
            let what = "it answers too many reads of peers: try again";
            return inbound.refuse(Reason::Overloaded, what).await;
        };
        let report = match self.reads.source.report(read).await {
            Ok(report) => report,
            Err((reason, message)) => return inbound.refuse(reason, &message).await,
        };
        send_answer(inbound, &report, TRANSFER_DEADLINE).await;
    }
}

/// Accepts the stream, sends `json` and finishes the stream. Gives up after `deadline`.
pub(super) async fn send_answer(inbound: InboundStream<'_>, json: &[u8], deadline: Duration) {
    let send = async {
        if let Some((mut send, _recv)) = inbound.opened().await
            && send.write_all(json).await.is_ok()
        {
            let _ = send.finish();
        }
    };
    // Truncated JSON is invalid, so the reader detects it however the stream ends.
    let _ = timeout(deadline, send).await;
}

/// Why an answer lacks the data of a peer. In the messages, "it" is that peer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("it is down")]
    Down,
    #[error("it is not connected to the queried proxy")]
    NotConnected,
    #[error("it is in proxy.peers, and cannot be reached: start it, or remove it there")]
    Unreached,
    #[error(
        "it was a peer, and is not connected: start it, repair its connection, or retire it with `mesh peers forget`"
    )]
    Former,
    #[error("it did not answer in time")]
    Silent,
    #[error("its version is too old for this request: upgrade it, or query it directly")]
    TooOld,
    #[error("it refused: {0}")]
    Refused(String),
    #[error(
        "the queried proxy is reading too much from its peers: try again, or narrow the request"
    )]
    Busy,
    #[error("it has more data than an answer can hold: narrow the request, or query it directly")]
    TooLarge,
    #[error("its answer is incomplete or invalid: try again")]
    Invalid,
}

impl ReadError {
    /// Describes this error as the entry for `proxy` in a [`Coverage`].
    pub(crate) fn at(&self, proxy: &str) -> MissingProxy {
        let reason = match self {
            Self::Down => "down",
            Self::NotConnected | Self::Unreached | Self::Former => "not_connected",
            Self::Silent => "silent",
            Self::TooOld => "too_old",
            Self::Refused(_) => "refused",
            Self::Busy => "busy",
            Self::TooLarge => "too_large",
            Self::Invalid => "invalid",
        };
        MissingProxy {
            proxy: proxy.to_owned(),
            reason: reason.to_owned(),
            why: self.to_string(),
        }
    }
}

/// Adds one answer to the result of a round. Receives the name in the peer's certificate, and the answer. After an
/// error, that peer counts as missing.
type Merge<'a> = &'a mut (dyn FnMut(&str, &[u8]) -> Result<(), ReadError> + Send);

/// Reads the reports of peers.
///
/// All requests to the admin API share one instance, which limits them to [`ROUNDS_MAX`] rounds and [`BUDGET_BYTES`] of
/// answers. A read that would exceed a limit does not wait, but fails with [`ReadError::Busy`].
#[derive(Debug)]
pub(crate) struct PeerReader {
    env: Arc<Environment>,
    settings: Arc<ProxySettings>,
    membership: Arc<SharedMembership>,
    links: Arc<PeerLinks>,
    history: Arc<History>,
    rounds: Semaphore,
    budget: Semaphore,
}

impl PeerReader {
    pub(crate) fn new(
        env: Arc<Environment>,
        settings: Arc<ProxySettings>,
        membership: Arc<SharedMembership>,
        links: Arc<PeerLinks>,
        history: Arc<History>,
    ) -> Self {
        Self {
            env,
            settings,
            membership,
            links,
            history,
            rounds: Semaphore::new(ROUNDS_MAX),
            budget: Semaphore::new(BUDGET_BYTES),
        }
    }

    /// Sends `read` to all peers at once, and merges each answer as it arrives, so that few are in memory together.
    pub(crate) async fn round(
        &self,
        read: PeerRead,
        deadline: Duration,
        merge: Merge<'_>,
    ) -> Coverage {
        let links = self.links.all();
        let mut coverage = self.initial_coverage(&links);
        // Without a permit, or if the request does not fit into a frame, no read is sent and each peer is missing.
        let permit = self.rounds.try_acquire();
        let opening = self.env.hooks.encode(&PeerOpening::Read(read)).ok();
        let until = Instant::now() + deadline;

        let mut reads = FuturesUnordered::new();
        for link in &links {
            let error = match (&permit, &opening) {
                (Ok(_), Some(opening)) => {
                    reads.push(self.read_until(link, opening, until));
                    continue;
                }
                (Err(_), _) => ReadError::Busy,
                (Ok(_), None) => ReadError::TooLarge,
            };
            coverage.add_missing(error.at(link.name.as_str()));
        }

        while let Some((peer, answer)) = reads.next().await {
            match answer.and_then(|(body, _permit)| merge(peer, &body)) {
                Ok(()) => coverage.answered.push(peer.to_owned()),
                Err(error) => coverage.add_missing(error.at(peer)),
            }
        }
        coverage.answered.sort();
        coverage
    }

    /// Sends `read` to one peer, and returns its answer. This uses the budget, but does not count as a round.
    pub(crate) async fn read_one(
        &self,
        link: &PeerLink,
        read: PeerRead,
    ) -> Result<Vec<u8>, ReadError> {
        let opening = self.env.hooks.encode(&PeerOpening::Read(read));
        let opening = opening.map_err(|_| ReadError::TooLarge)?;
        let (_, answer) = self
            .read_until(link, &opening, Instant::now() + TRANSFER_DEADLINE)
            .await;
        answer.map(|(body, _permit)| body)
    }

    /// Returns the coverage before any peer has answered. Only this proxy counts as answered, and the proxies that have
    /// none of the `links` are missing. One that has left the mesh in an orderly way is not missing while gossip
    /// remembers that.
    pub(crate) fn initial_coverage(&self, links: &[Arc<PeerLink>]) -> Coverage {
        let mut coverage = Coverage {
            complete: true,
            answered: vec![self.settings.name.to_string()],
            missing: Vec::new(),
        };
        let members = self.membership.members();
        for known in &members {
            let name = &known.profile.name;
            if known.state != MemberState::Left && links.iter().all(|link| link.name != *name) {
                let error = match is_active(known.state) {
                    true => ReadError::NotConnected,
                    false => ReadError::Down,
                };
                coverage.add_missing(error.at(name.as_str()));
            }
        }

        // A proxy that was never reached, or has been down for long, is not a member. Its only trace is an address in
        // `proxy.peers` that fails. But a failing address may also be a second address of a known proxy. So it counts
        // as a missing proxy only if no member advertises it, and one of these is true:
        // - `proxy.peers` has more addresses of other proxies than there are members.
        // - A former member has advertised it.
        let config = self.settings.config();
        let advertises = |profile: &Profile, address: &String| {
            profile.addresses.contains(address) || profile.peer_addresses.contains(address)
        };
        // Skip this proxy's own address. Proxies often share one `proxy.peers`, and one behind a NAT may not reach
        // itself.
        let own = self.membership.own();
        let peer_addresses = config
            .peers
            .iter()
            .filter(|address| !advertises(&own, address));
        let lacks_members = members.len() < peer_addresses.clone().count();

        let mut former = self.history.peers();
        former.retain(|peer| {
            let is_member = members
                .iter()
                .any(|member| member.profile.name == peer.name);
            // A state directory that was copied from a peer has this proxy's own name.
            !is_member && peer.name != self.settings.name
        });

        // A proxy that only waits for others to connect has no failing address. If it is alone, only its history shows
        // that it may be cut off. Its peers do not list it as missing if they saw it stop.
        if links.is_empty() && peer_addresses.clone().next().is_none() {
            for peer in &former {
                coverage.add_missing(ReadError::Former.at(peer.name.as_str()));
            }
        }

        for address in peer_addresses.filter(|address| self.links.failure(address).is_some()) {
            let is_advertised = members
                .iter()
                .any(|member| advertises(&member.profile, address));
            if !is_advertised
                && (lacks_members || former.iter().any(|peer| peer.addresses.contains(address)))
            {
                coverage.add_missing(ReadError::Unreached.at(address));
            }
        }
        coverage
    }

    /// Reads from one peer by the deadline `until`. Returns the peer's name with the result.
    async fn read_until<'a>(
        &'a self,
        link: &'a PeerLink,
        opening: &'a [u8],
        until: Instant,
    ) -> (&'a str, Result<Body<'a>, ReadError>) {
        let answer = timeout_at(
            until,
            Box::pin(read(link, opening, &self.budget, REPORT_LIMITS)),
        )
        .await;
        (link.name.as_str(), answer.unwrap_or(Err(ReadError::Silent)))
    }
}

/// Sends the encoded request `opening` on a new stream, and returns the answer. `budget` has one permit for each byte.
pub(super) async fn read<'a>(
    link: &PeerLink,
    opening: &[u8],
    budget: &'a Semaphore,
    limits: ReadLimits,
) -> Result<Body<'a>, ReadError> {
    // Keeps a replaced connection open until the read ends.
    let _in_use = link.connection.streams.token();
    let open = async {
        let (mut send, mut recv) = link.connection.open_bi().await.ok()?;
        send.write_all(opening).await.ok()?;
        let _ = send.finish();
        let mut reader = FrameReader::default();
        let answer = reader.next::<Answer>(&mut recv).await.ok()?;
        Some((answer, recv))
    };

    let opened = timeout(limits.silence_max, open).await;
    let opened = opened.map_err(|_| ReadError::Silent)?;
    match opened.ok_or(ReadError::NotConnected)? {
        (Answer::Opened(_), mut recv) => read_body(&mut recv, budget, limits).await,
        // The peer's version does not know this request.
        (Answer::Refused(refused), _) if refused.reason == Reason::Unsupported => {
            Err(ReadError::TooOld)
        }
        (Answer::Refused(refused), _) => Err(ReadError::Refused(refused.message)),
    }
}

/// An answer, and its share of the budget if it is large.
type Body<'a> = (Vec<u8>, Option<SemaphorePermit<'a>>);

/// Reads to the end of the stream, and takes permits from `budget` as the answer grows.
async fn read_body<'a>(
    recv: &mut (dyn AsyncRead + Send + Unpin),
    budget: &'a Semaphore,
    limits: ReadLimits,
) -> Result<Body<'a>, ReadError> {
    let mut body = Vec::new();
    let mut permit: Option<SemaphorePermit<'a>> = None;
    loop {
        body.reserve(4096);
        match timeout(limits.silence_max, recv.read_buf(&mut body)).await {
            Ok(Ok(0)) => return Ok((body, permit)),
            Ok(Ok(_)) if body.len() > limits.bytes_max => return Err(ReadError::TooLarge),
            Ok(Ok(_)) => {}
            Ok(Err(_)) => return Err(ReadError::Invalid),
            Err(_) => return Err(ReadError::Silent),
        }

        // Take a permit for each byte that neither the free allowance nor the earlier permits cover.
        let covered = permit.as_ref().map_or(0, SemaphorePermit::num_permits);
        if let more @ 1.. = body.len().saturating_sub(SMALL_ANSWER_BYTES_MAX + covered) {
            let more = u32::try_from(more).map_err(|_| ReadError::TooLarge)?;
            let more = budget.try_acquire_many(more).map_err(|_| ReadError::Busy)?;
            match &mut permit {
                Some(permit) => permit.merge(more),
                None => permit = Some(more),
            }
        }
        debug_assert_eq!(
            permit.as_ref().map_or(0, SemaphorePermit::num_permits),
            body.len().saturating_sub(SMALL_ANSWER_BYTES_MAX)
        );
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_endless_answer_and_a_stalled_one_end() {
        let large = Semaphore::new(BUDGET_BYTES);
        let endless = read_body(&mut tokio::io::repeat(b' '), &large, REPORT_LIMITS).await;
        assert_eq!(endless.err(), Some(ReadError::TooLarge));
        let (mut peer, mut recv) = tokio::io::duplex(64);
        peer.write_all(b"{").await.unwrap();
        let stalled = read_body(&mut recv, &large, REPORT_LIMITS).await;
        assert_eq!(stalled.err(), Some(ReadError::Silent));
    }

    #[tokio::test]
    async fn only_large_answers_share_the_budget() {
        let bytes = vec![b' '; 4 * SMALL_ANSWER_BYTES_MAX];
        let budget = Semaphore::new(bytes.len());
        let first = read_body(&mut &bytes[..], &budget, REPORT_LIMITS)
            .await
            .unwrap();
        assert_eq!(first.0.len(), bytes.len());
        assert!(
            read_body(&mut &bytes[..100], &budget, REPORT_LIMITS)
                .await
                .is_ok()
        );
        let second = read_body(&mut &bytes[..], &budget, REPORT_LIMITS).await;
        assert_eq!(second.err(), Some(ReadError::Busy));
        drop(first);
        assert!(
            read_body(&mut &bytes[..], &budget, REPORT_LIMITS)
                .await
                .is_ok()
        );
    }

    #[test]
    fn users_leave_room_for_those_with_more_rights() {
        let limits = ServedLimits::new();
        let mut held = Vec::new();
        for (caller, is_own_view, total) in [
            ("user:a", true, SERVED_OWN_VIEWS_MAX),
            ("user:b", false, SERVED_USERS_MAX),
            ("", false, SERVED_MAX),
        ] {
            let read = PeerRead {
                caller: caller.into(),
                is_own_view,
                query: String::new(),
                ext: Vec::new(),
            };
            held.extend(std::iter::from_fn(|| limits.begin(&read)));
            assert_eq!(held.len(), total);
        }
    }
}
