//! The tags of all frames: the entries that later versions have added to an [`Ext`](super::Ext).
//!
//! Each frame has one table, in which a number cannot occur twice. A released number never changes, and is never reused.
//!
//! | row | meaning |
//! |---|---|
//! | `NAME = 1 => set, get;` | A flag, whose value is empty. The frame gets both methods. |
//! | `NAME = 1 => set, get: u32;` | A value of a fixed size, big-endian. The frame gets both methods. |
//! | `NAME = 1;` | Any other tag. Its methods are beside the frame. |

use super::acme::AcmeReport;
use super::denials::DenialStatus;
use super::{
    AgentHello, Connections, Dial, Leaving, Members, OpenControl, OpenFind, Opened, PeerHello,
    Profile, Refused, Service, Services, TakenForDead,
};

/// A value of a tag that has a fixed size.
pub(super) trait FixedValue: Sized {
    fn to_bytes(self) -> Vec<u8>;
    /// Returns `None` if there are not exactly as many bytes.
    fn from_bytes(bytes: &[u8]) -> Option<Self>;
}

impl FixedValue for [u8; 32] {
    fn to_bytes(self) -> Vec<u8> {
        self.to_vec()
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok()
    }
}

impl FixedValue for bool {
    fn to_bytes(self) -> Vec<u8> {
        vec![self.into()]
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        match bytes {
            [0] => Some(false),
            [1] => Some(true),
            _ => None,
        }
    }
}

macro_rules! fixed_integers {
    ($($integer:ty),+) => {$(
        impl FixedValue for $integer {
            fn to_bytes(self) -> Vec<u8> {
                self.to_be_bytes().to_vec()
            }

            fn from_bytes(bytes: &[u8]) -> Option<Self> {
                bytes.try_into().ok().map(Self::from_be_bytes)
            }
        }
    )+};
}

fixed_integers!(u32, u64, i64);

/// Declares the table of one frame: a module with a constant for each row, and the methods of the regular rows.
macro_rules! tags {
    (
        mod $module:ident of $frame:ident;
        $($(#[$attribute:meta])* $name:ident = $number:literal $(=> $set:ident, $get:ident $(: $value:ty)?)?;)+
    ) => {
        pub(super) mod $module {
            $($(#[$attribute])* pub(in crate::wire) const $name: u16 = $number;)+

            /// Does not compile if two rows have the same number.
            #[allow(dead_code, non_camel_case_types, clippy::upper_case_acronyms)]
            enum Distinct { $($name = $number),+ }
        }

        impl $frame {
            $(methods! { $(#[$attribute])* $module::$name $(=> $set, $get $(: $value)?)? })+
        }
    };
}

/// Declares the methods of one row.
macro_rules! methods {
    ($(#[$attribute:meta])* $tag:path) => {};
    ($(#[$attribute:meta])* $tag:path => $set:ident, $get:ident) => {
        #[doc = concat!("Sets [`Self::", stringify!($get), "`].\n")]
        $(#[$attribute])*
        #[must_use]
        pub fn $set(mut self) -> Self {
            super::ext::set(&mut self.ext, $tag, &[]);
            self
        }

        $(#[$attribute])*
        #[must_use]
        pub fn $get(&self) -> bool {
            super::ext::get(&self.ext, $tag).is_some()
        }
    };
    ($(#[$attribute:meta])* $tag:path => $set:ident, $get:ident: $value:ty) => {
        #[doc = concat!("Sets [`Self::", stringify!($get), "`].\n")]
        $(#[$attribute])*
        #[must_use]
        pub fn $set(mut self, value: $value) -> Self {
            super::ext::set_owned(&mut self.ext, $tag, value.to_bytes());
            self
        }

        $(#[$attribute])*
        #[must_use]
        pub fn $get(&self) -> Option<$value> {
            super::ext::get(&self.ext, $tag).and_then(FixedValue::from_bytes)
        }
    };
}

tags! {
    mod open_control of OpenControl;

    /// A flag: no hello follows, because the agent only checks its path.
    CHECK_ONLY = 1;

    /// A flag: the check only measures the distance.
    PROBE = 2;

    /// A flag: an exchange of deny lists follows.
    DENIALS = 3;
}

tags! {
    mod dial of Dial;

    /// Whether the dial is a probe: only its answer matters, and nodes exclude it from the metrics of user dials.
    /// Ignore it unless a proxy of the same cluster sent the dial, because other senders could hide their dials. Its
    /// value names the requester, or is empty.
    PROBE = 1 => as_probe, is_probe;

    /// The IP address of the client of an ingress.
    CLIENT = 2;

    /// A `ResumeOffer`.
    OFFER = 3;

    /// The attempt that a proxy has refused, if this request to resume is only the notice of that. The request itself
    /// must have the attempt 0, so that agents that do not know the notice refuse it.
    REFUSED_ATTEMPT = 4 => with_refused_attempt, refused_attempt: u64;

    /// In a dial of the signer, the certificate that an enrolment replaces.
    PREVIOUS_CERTIFICATE = 5;

    /// A number for the site or target, so that the next proxy can distinguish the sites of one target. Ignore it
    /// unless a proxy sent the dial.
    APPLICATION = 6 => with_application, application: u64;

    /// The groups of the user, with spaces between them.
    GROUPS = 7;

    /// A flag: the certificate of the user is one of single sign-on.
    SSO = 8;

    /// A peer may close the stream if its client takes most streams of the backend with this number. Ignore it unless a
    /// peer sent the dial.
    #[doc(hidden)]
    BACKEND = 9 => with_backend, backend: u64;

    /// Whether the user has dialled before it knew whether the proxy is about to leave.
    #[doc(hidden)]
    HEAD_START = 10 => with_head_start, has_head_start;

    /// A flag: the target must not be the alias of a service.
    NO_ALIAS = 11;

    /// For the client of an ingress: whether a site or a port has chosen the target, and not the client. Ignore it
    /// unless a peer sent the dial.
    #[doc(hidden)]
    PUBLISHED = 12 => with_published_target, has_published_target: bool;

    /// Whether the sender only tests that the target accepts connections, and neither sends nor expects bytes.
    #[doc(hidden)]
    CONNECT_ONLY = 13 => as_connect_only, is_connect_only;

    /// The id of a `ResumeOffer`, if the origin has chosen one.
    STREAM_ID = 14;
}

tags! {
    mod open_find of OpenFind;

    /// Requests a check of the agent's path. It has the instance that must answer, or is empty.
    CHECK_PATH = 1;
}

tags! {
    mod opened of Opened;

    /// The time of the answering node in Unix milliseconds, as a big-endian u64.
    CLOCK = 1;

    /// Whether the answering proxy is isolated, until an `Isolation` follows.
    ISOLATED = 3 => by_isolated_proxy, is_by_isolated_proxy;

    /// The number of the flow, if its packets may travel in datagrams.
    FLOW = 4 => with_flow, flow: u32;

    /// A `ResumeTicket`.
    TICKET = 5;

    /// What the agent has received of a stream that resumes, as a big-endian u64.
    RECEIVED = 6;

    /// Whether the agent has answered the probe that an `OpenFind` has requested. Only version 0.6.0 reads it.
    CHECKED_PATH = 7 => with_checked_path, has_checked_path;

    /// The connect time of a `DialReport`, in microseconds.
    CONNECT_TIME = 8;

    /// The onward path of a `DialReport`.
    ONWARD_PATH = 9;

    /// The round trips between the answering proxy and its peers.
    ROUND_TRIPS = 10;

    /// In the answer to an agent's check, the number of its connected processes, as one byte.
    PROCESSES = 11;

    /// The proxy accepts the exchange of deny lists that the stream has requested.
    #[doc(hidden)]
    DENIALS = 12 => exchanging_denials, exchanges_denials;

    /// The prefix of ids in a `ResumeTicket`.
    ID_PREFIX = 13;
}

tags! {
    mod refused of Refused;

    /// Whether the proxy that sent the refusal is draining, so that the dialer should try another one. The reason
    /// `draining` alone can also refer to an agent, for which another proxy would not help.
    PROXY_LEAVES = 1 => by_leaving_proxy, is_by_leaving_proxy;

    /// Whether the destination cluster has sent the refusal. A connection to it then exists, whatever the reason.
    OTHER_CLUSTER = 2 => by_other_cluster, is_by_other_cluster;

    /// A flag: the sender knows the opening frame. Only version 0.6.0 reads it.
    UNDERSTOOD = 3;

    /// Whether the target is known to be forbidden for every principal.
    FOR_EVERYONE = 4 => for_everyone, is_for_everyone;

    /// A flag: the remedy is a rule in the agent's own config file.
    NEEDS_ALLOW_RULE = 5;

    /// For a request to resume: whether the target has received no byte of that stream, and never will.
    #[doc(hidden)]
    UNDELIVERED = 6 => undelivered, is_undelivered;
}

tags! {
    mod agent_hello of AgentHello;

    /// Whether the agent is a share. The proxy refuses a share if another process of its name is connected, and
    /// otherwise sends it its URLs.
    SHARE = 1 => for_share, is_share;

    /// The name of the agent's host.
    HOST = 2;

    /// The most streams that the agent accepts on this connection, if it reports them.
    STREAMS_MAX = 3 => with_streams_max, streams_max: u32;

    /// The names of the services that fail their health check.
    FAILING = 4;

    /// The agent takes the signed records of the cluster's deny list.
    #[doc(hidden)]
    DENIALS = 5 => keeping_denials, keeps_denials;
}

tags! {
    mod service of Service;

    /// The second name of the service.
    ALIAS = 1;
}

tags! {
    mod services of Services;

    /// When the agent's certificate ends, in Unix seconds, as a big-endian i64.
    CERTIFICATE_END = 1;

    /// The names of the services that fail their health check.
    FAILING = 2;

    /// When the validity of the agent's certificate starts, in Unix seconds.
    CERTIFICATE_START = 3 => with_certificate_start, certificate_start: i64;
}

tags! {
    mod leaving of Leaving;

    /// A flag: the agent still accepts dials.
    ACCEPTS_DIALS = 1;
}

tags! {
    mod connections of Connections;

    /// The `LinkQuality` from the agent to the proxy.
    QUALITY = 1;

    /// A flag: the agent has failed over to far proxies.
    FAILED_OVER = 2;

    /// The agent's problems, one bit each, as a big-endian u32.
    PROBLEMS = 3;

    /// The digest of the agent's effective config. Version 0.6.0 and embedded agents do not report it.
    #[doc(hidden)]
    CONFIG_DIGEST = 4 => with_config_digest, config_digest: u64;
}

tags! {
    mod members of Members;

    /// The URLs of the receiver's share.
    SHARE_URLS = 1;

    /// The SHA-256 hash of the sender's current certificate, which may be newer than that of the connection.
    CERTIFICATE = 2 => with_certificate, certificate: [u8; 32];

    /// A flag: agents must not rebalance.
    NO_REBALANCING = 3;

    /// Whether the agent must close the streams of its own services that are open now, as soon as they are idle.
    #[doc(hidden)]
    CLOSE_IDLE = 4 => closing_idle_streams, closes_idle_streams;

    /// Why a URL of the receiver's share is left out, as a `CertificateWait`.
    CERTIFICATE_WAIT = 5;

    /// For a cloned agent: the receiver's address, and those of the other processes.
    CLONES = 6;

    /// The round trips between the sender and its peers.
    ROUND_TRIPS = 7;

    /// The status of the proxy's deny list.
    #[doc(hidden)]
    DENIAL_STATUS = 8 => with_denial_status, denial_status: DenialStatus;
}

tags! {
    mod profile of Profile;

    /// A flag: the proxy has begun the notice of a drain.
    NOTICE = 1;
}

// These are the tags of a `PeerChanged`. A `PeerHello` has some of them, with the same numbers.
tags! {
    mod peer of PeerHello;

    /// The agents whose config has changed.
    RECONFIGURED = 1;

    /// The hash of the sender's current certificate. Also in a `PeerHello`.
    CERTIFICATE = 2;

    // 3 is reserved: version 0.6.0 sends the digest of its deny list in it.

    /// An agent's silence: a byte that is 1 at its start and 0 at its end, and the name.
    SILENCE = 4;

    /// An agent's name, followed by its services that fail their health checks.
    FAILING = 5;

    /// The digest of the sender's grants. Also in a `PeerHello`.
    GRANTS = 6;

    /// The digest of the sender's sites. Also in a `PeerHello`.
    SITES = 7;

    /// A part of the sender's deny list: a byte that is 1 if more parts follow and otherwise 0, and whole lines. Also
    /// in a `PeerHello`.
    DENY_PART = 8;

    /// Whether the sender of a `PeerHello` accepts the certificates of single sign-on. Only version 0.6.0 reads it.
    #[doc(hidden)]
    ACCEPTS_SSO = 9 => accepting_sso, accepts_sso;

    /// A byte that is 1 if the sender needs `ROUND_TRIPS`, and otherwise 0.
    WANTS_ROUND_TRIPS = 10;

    /// Words `agent=milliseconds`.
    ROUND_TRIPS = 11;

    /// A cloned agent's name, followed by words `instance=address`.
    CLONES = 12;

    /// A part of the summary of the sender's access rules, with a first byte as in `DENY_PART`. Also in a `PeerHello`.
    ACCESS_PART = 13;

    /// The sender's report about its snapshot, in JSON. In a `PeerHello` it is empty, and announces such a report.
    SNAPSHOT_REPORT = 14;

    /// A part of the deny entries that a source or a follower does not have from the receiver, and relays to it, in the
    /// form of `DENY_PART`.
    RELAYED_PART = 15;

    /// The status of the sender's deny list. A proxy whose hello lacks it exchanges only lines.
    #[doc(hidden)]
    DENIAL_STATUS = 16 => with_denial_status, denial_status: DenialStatus;
}

tags! {
    mod taken_for_dead of TakenForDead;

    /// The code of the state of that start, as a big-endian u16.
    STATE = 1;
}

tags! {
    mod acme_report of AcmeReport;

    /// The name and the key authorization of each open HTTP-01 challenge, as words.
    HTTP_ANSWERS = 1;

    /// How many challenges of the queried name have ever failed, as a big-endian u32.
    FAILED_CHALLENGES = 2;
}
