//! The start of a connection between two proxies: a control stream, and a hello in each direction.
//!
//! After the QUIC handshake, the *initiator*, which has opened the connection, calls [`Peers::greet`] and the other
//! proxy calls [`Peers::answer`]:
//!
//! 1. The initiator opens the control stream, and sends `Open::Control` and its hello.
//! 2. The other proxy checks that hello against the certificate, and sends `Opened` and its own hello.
//! 3. The initiator makes the same checks. Both sides pass the [`PeerHandshake`] to [`Peers::serve_link`].
//!
//! A hello has the sender's [`Profile`], such as its name, its addresses and the epoch that identifies its start. It
//! also has digests of the sender's certificate and config, and announces the lists that will follow in pieces called
//! *parts* (see [`super::lists`]). Frames are encoded through `env.hooks`, so that tests can alter them.
//!
//! This file also defines [`PeerError`], which describes the end of a connection at any stage.

use std::time::Duration;

use mesh_config::secret::Digest;
use mesh_link::connect::{ConnectError, Fingerprint, FrameStream, HandshakeError};
use mesh_link::quic::frames::{FrameError, FrameReader};
use mesh_link::quic::{CloseReason, Connection, ConnectionError, WriteError, identity, transport};
use mesh_proto::close::CloseCode;
use mesh_proto::denials::Scope;
use mesh_proto::name::NodeName;
use mesh_proto::wire::denials::DenialStatus;
use mesh_proto::wire::{
    Answer, Open, OpenControl, Opened, PeerFrame, PeerHello, Profile, WireError,
};

use super::Peers;
use crate::clients::{check, trusted};
use crate::directory::peer_links::AnnouncedLists;

/// Why a connection to a peer failed or ended. In the messages, "it" is the peer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerError {
    #[error("`{0}` has no address")]
    NoAddress(String),
    #[error("it took longer than quic.handshake_timeout ({0:?})")]
    Timeout(Duration),
    #[error("its hello has the name {claimed}, but its certificate has {certified}")]
    NameMismatch {
        claimed: NodeName,
        certified: NodeName,
    },
    #[error("it runs a release before 0.6.0: upgrade it to 0.6.0 first, and then to this release")]
    TooOld,
    #[error("it is this proxy itself")]
    Itself,
    /// The other side only tests its certificate and the path, and sends no hello.
    #[error("it only checks whether it would be accepted")]
    CheckOnly,
    /// The other side sends no hello, because one of the two proxies may deny the other.
    #[error("it only exchanges signed denials")]
    DenialsOnly,
    /// This proxy has finished its drain, and ends.
    #[error("this proxy is leaving")]
    Left,
    #[error("another connection to it is already open")]
    Superfluous,
    #[error(
        "another proxy has this proxy's name, {0}: give each its own name, certificate and proxy.state_dir"
    )]
    SameName(NodeName),
    /// Another process uses this proxy's name, so this one takes no part in the mesh.
    #[error("peers know a later start of this proxy")]
    Superseded,
    /// This proxy has raised its epoch, and a connection belongs to one epoch.
    #[error("this proxy has a higher epoch now")]
    OldEpoch,
    /// The peer is an earlier start of its name than the one with `epoch`.
    #[error("a later start of {name} is known, with epoch {epoch}")]
    Older { name: NodeName, epoch: u64 },
    #[error("the mesh has reached its maximum number of proxies")]
    Full,
    #[error("its profile is invalid: {0}")]
    Profile(#[from] mesh_proto::wire::ProfileError),
    #[error("it violated the protocol: {0}")]
    Protocol(&'static str),
    #[error("it refused the connection: {0}")]
    Refused(String),
    #[error(
        "this proxy and the node at this address do not trust each other ({0}); \
         check both certificates with `mesh certs show`: the same cluster, the same authority, kind proxy, not expired"
    )]
    Untrusted(ConnectionError),
    /// This proxy's settings reject the peer's certificate, for example by the deny list.
    #[error("{0}")]
    Denied(String),
    #[error(transparent)]
    Identity(#[from] identity::IdentityError),
    #[error(transparent)]
    Connection(ConnectionError),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("cannot be dialled: {0}")]
    CannotConnect(String),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Encode(#[from] WireError),
}

impl PeerError {
    /// Returns the close reason of the connection instead of a stream error that it caused, because it is more
    /// precise.
    pub(super) fn or_close_reason(self, connection: &Connection) -> Self {
        match (&self, connection.close_reason()) {
            (
                Self::Frame(FrameError::Read(_) | FrameError::Ended | FrameError::Truncated)
                | Self::Write(_),
                Some(reason),
            ) => reason.into(),
            (_, _) => self,
        }
    }

    /// Whether this is the normal end of a connection, or of one that is not needed.
    pub(super) fn is_normal_close(&self) -> bool {
        matches!(
            self,
            Self::Itself
                | Self::Left
                | Self::Superfluous
                | Self::Superseded
                | Self::OldEpoch
                | Self::Older { .. }
        ) || matches!(
            self.close_reason(),
            Some(
                CloseReason::Local
                    | CloseReason::Peer(Some(
                        CloseCode::Superseded | CloseCode::Draining | CloseCode::Done
                    ))
            )
        )
    }

    /// Whether the other side closed the connection because it does not need it. This tests for
    /// [`CloseCode::Superseded`], and not for [`Self::Superseded`].
    pub(super) fn is_superseded(&self) -> bool {
        self.close_reason() == Some(CloseReason::Peer(Some(CloseCode::Superseded)))
    }

    /// Whether one of the two proxies denies the other.
    pub(super) fn is_denial(&self) -> bool {
        let closed = CloseReason::Peer(Some(CloseCode::Untrusted));
        matches!(self, Self::Denied(_))
            || matches!(self, Self::Connection(error) | Self::Untrusted(error) if CloseReason::of(error) == closed)
    }

    fn close_reason(&self) -> Option<CloseReason> {
        let Self::Connection(error) = self else {
            return None;
        };
        Some(CloseReason::of(error))
    }
}

impl From<ConnectionError> for PeerError {
    fn from(error: ConnectionError) -> Self {
        if CloseReason::of(&error).is_untrusted() {
            Self::Untrusted(error)
        } else {
            Self::Connection(error)
        }
    }
}

impl From<HandshakeError> for PeerError {
    fn from(error: HandshakeError) -> Self {
        match error {
            HandshakeError::Closed(error) => error.into(),
            HandshakeError::Connect(ConnectError::Timeout { timeout }) => Self::Timeout(timeout),
            HandshakeError::Connect(ConnectError::Protocol(why)) => Self::CannotConnect(why),
            HandshakeError::Connect(error) => error.into(),
            HandshakeError::WebSocket(error) => Self::CannotConnect(error.explain()),
        }
    }
}

/// A connection after both hellos.
pub(super) struct PeerHandshake {
    pub(super) connection: Connection,
    pub(super) control: FrameStream,
    pub(super) peer: Profile,
    /// The profile in the hello of this proxy.
    pub(super) sent_profile: Profile,
    /// The digests in the hello of this proxy.
    pub(super) sent_digests: OwnDigests,
    /// The digests in the hello of the peer.
    pub(super) reported: PeerDigests,
}

/// The digests that this proxy sends with its profile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct OwnDigests {
    pub(super) certificate: Fingerprint,
    pub(super) denials: DenialStatus,
    /// The digests of the grants (the rules that allow access) and of the sites (the published host names), in this
    /// order.
    pub(super) config: [Digest; 2],
    /// Whether this proxy is a source or a follower of [shared config](super::snapshots). A report about its snapshot
    /// then follows the hello.
    pub(super) shares_config: bool,
}

/// The digests and the announcements in the hello of a peer.
pub(super) struct PeerDigests {
    /// The peer's current certificate. If it differs from that of the handshake, the initiator replaces the connection.
    pub(super) certificate: Fingerprint,
    /// Which lists and reports will follow on the control stream.
    pub(super) lists: AnnouncedLists,
    /// The digests of the grants and of the sites, in this order.
    pub(super) config: [Digest; 2],
}

impl PeerDigests {
    /// Returns `None` if the hello lacks a tag that version 0.6.0 and all later ones send.
    ///
    /// The tags that are sent only for 0.6.0 are not required, so that the next version can omit them.
    fn of(hello: &PeerHello) -> Option<Self> {
        hello.access_part()?;
        let denial_status = hello.denial_status();
        let has_deny_lines = match denial_status {
            Some(_) => false,
            // The part in a hello has no lines. Its flag shows whether more parts follow.
            None => hello.deny_part()?.1,
        };
        Some(Self {
            certificate: hello.certificate()?,
            lists: AnnouncedLists {
                denial_status,
                has_deny_lines,
                shares_config: hello.snapshot_report().is_some(),
            },
            config: hello.config_digests()?,
        })
    }
}

impl Peers {
    /// Returns the current digests, for a hello or for a later update.
    pub(super) fn own_digests(&self) -> OwnDigests {
        OwnDigests {
            certificate: self.settings.fingerprint(),
            denials: self.settings.denials.status_for(Scope::All),
            config: self.settings.config_digests(),
            shares_config: self.snapshots.report.now().source.is_some(),
        }
    }

    /// Sends the first hello on a connection that this proxy has opened, and reads that of the peer. The caller must
    /// apply a timeout, and close the connection after an error.
    pub(super) async fn greet(&self, connection: &Connection) -> Result<PeerHandshake, PeerError> {
        let sent_profile = self.membership.own();
        let sent_digests = self.own_digests();
        let mut bytes = self
            .env
            .hooks
            .encode(&Open::Control(OpenControl::default()))?;
        bytes.extend(
            self.env
                .hooks
                .encode(&hello(sent_profile.clone(), sent_digests))?,
        );
        let (mut control, answer) = FrameStream::request(connection, &bytes).await?;
        if let Answer::Refused(refused) = answer {
            return Err(PeerError::Refused(refused.message));
        }

        let (peer, reported) = self.read_hello(connection, &mut control).await?;
        self.admit(connection);
        Ok(PeerHandshake {
            connection: connection.clone(),
            control,
            peer,
            sent_profile,
            sent_digests,
            reported,
        })
    }

    /// Answers the hello on a connection that a peer has opened. The caller has the same duties as for [`Self::greet`],
    /// except that it keeps the connection open after [`PeerError::CheckOnly`].
    pub(super) async fn answer(&self, connection: &Connection) -> Result<PeerHandshake, PeerError> {
        let (send, recv) = connection.accept_bi().await?;
        let reader = FrameReader::default();
        let mut control = FrameStream { send, recv, reader };
        let Open::Control(open) = control.next().await? else {
            return Err(PeerError::Protocol(
                "its first stream is not a control stream",
            ));
        };
        if open.is_for_denials() {
            let denials = &self.settings.denials;
            denials.serve(&mut control, Scope::Signed).await;
            return Err(PeerError::DenialsOnly);
        }
        // The initiator only tests whether it would be accepted. The answer has a count of the processes with the
        // initiator's name, which applies only to agents, so it is 0 here.
        if open.is_check_only() {
            control
                .send
                .write_all(&check::answer(&self.env, 0)?)
                .await?;
            return Err(PeerError::CheckOnly);
        }

        let (peer, reported) = self.read_hello(connection, &mut control).await?;
        let sent_profile = self.membership.own();
        let sent_digests = self.own_digests();
        let mut bytes = self.env.hooks.encode(&Answer::Opened(Opened::default()))?;
        bytes.extend(
            self.env
                .hooks
                .encode(&hello(sent_profile.clone(), sent_digests))?,
        );
        control.send.write_all(&bytes).await?;
        self.admit(connection);
        Ok(PeerHandshake {
            connection: connection.clone(),
            control,
            peer,
            sent_profile,
            sent_digests,
            reported,
        })
    }

    /// Raises the limits of the connection, now that the peer is known. The peer may open `quic.streams_max` streams,
    /// because all users of one proxy may request streams to the agents of the other.
    fn admit(&self, connection: &Connection) {
        let config = self.settings.config();
        let quic = &config.common.quic;
        transport::admit(connection, quic, quic.streams_max);
    }

    /// Reads the peer's hello. Fails if the peer is denied, if the name in the hello is not that of the certificate, if
    /// it is this proxy's own name, or if the peer is too old.
    async fn read_hello(
        &self,
        connection: &Connection,
        control: &mut FrameStream,
    ) -> Result<(Profile, PeerDigests), PeerError> {
        let PeerFrame::Hello(hello) = control.next().await? else {
            return Err(PeerError::Protocol("its first message is not a hello"));
        };
        let digests = PeerDigests::of(&hello);
        let profile = hello.profile;
        // After its hello, a newer peer may send any number of optional frames that this version does not know.
        control.reader.skip_without_limit();
        // The peer's process may have earlier connections with an older certificate. If its new certificate is denied,
        // those must end too. This call records the new certificate on them and ends them in that case, so it must
        // precede the check below, which returns early.
        trusted::record_peer_successor(&self.settings, &self.links, &profile, connection);
        self.settings
            .check_connection(connection)
            .map_err(PeerError::Denied)?;

        let certified = identity::identity(connection)?.name;
        if profile.name != certified {
            return Err(PeerError::NameMismatch {
                claimed: profile.name,
                certified,
            });
        }

        if profile.name == self.settings.name {
            return Err(if profile.epoch == self.membership.start().epoch {
                PeerError::Itself
            } else {
                // Two processes have one name. The later start continues, and the earlier one learns here that it is
                // superseded.
                self.membership.meet_namesake(profile.epoch);
                PeerError::SameName(profile.name)
            });
        }
        Ok((profile, digests.ok_or(PeerError::TooOld)?))
    }
}

/// Creates the hello of this proxy. The empty parts and the empty report announce what will follow on the control
/// stream.
fn hello(profile: Profile, digests: OwnDigests) -> PeerFrame {
    let hello = PeerHello {
        profile,
        ext: Vec::new(),
    };
    let hello = hello.with_certificate(digests.certificate);
    let hello = hello.with_denial_status(digests.denials);
    // The arguments of a part are its lines, and whether more parts follow. Only version 0.6.0 awaits denied lines.
    let hello = hello.with_deny_part("", true);
    let mut hello = hello.with_access_part("", true);
    if digests.shares_config {
        hello = hello.with_snapshot_report(&[]);
    }
    // Without the flag, version 0.6.0 reports this proxy as too old for single sign-on.
    PeerFrame::Hello(hello.with_config_digests(digests.config).accepting_sso())
}
