//! The limits of the wire protocol, with their units.

/// ALPN of connections from agents, and from proxies of another cluster, to proxies (RFC 7301).
pub const ALPN_AGENT: &[u8] = b"mesh-agent/1";
/// ALPN of connections between proxies of one cluster.
pub const ALPN_PEER: &[u8] = b"mesh-peer/1";
/// ALPN of connections from users to proxies.
pub const ALPN_USER: &[u8] = b"mesh-user/1";

/// The header of a frame, in bytes: u32 length of the body, u16 optional bit and type.
pub const FRAME_HEADER_BYTES: usize = 6;

/// The maximum body of an `Open` or `Answer` frame, in bytes.
pub const OPEN_BYTES_MAX: usize = 64 * 1024;

/// The maximum body of a frame on a control stream, in bytes.
pub const CONTROL_BYTES_MAX: usize = 256 * 1024;

/// The maximum number of raw bytes after `Open` before the answer.
pub const EARLY_BYTES_MAX: usize = 16 * 1024;

/// The maximum length of the text of a refusal, in bytes. Encoding truncates a longer text at a character
/// boundary; decoding rejects it.
pub const MESSAGE_BYTES_MAX: usize = 1024;

/// The maximum length of the version in a hello, in bytes.
pub const VERSION_BYTES_MAX: usize = 64;

/// The maximum number of unknown optional frames to skip while waiting for a known frame. On a control
/// stream, the limit applies only until the hello; afterwards any number may arrive.
pub const SKIPPED_FRAMES_MAX: usize = 64;

/// The maximum number of entries in one `ext`.
pub const EXT_ENTRIES_MAX: usize = 64;

/// The maximum number of services per agent.
pub const SERVICES_MAX: usize = 1024;

/// The maximum number of proxies in one list of members.
pub const MEMBERS_MAX: usize = 1024;

/// The maximum number of URLs of a share in one list of members.
pub const SHARE_URLS_MAX: usize = 16;

/// The maximum length of such a URL, in bytes.
pub const SHARE_URL_BYTES_MAX: usize = 256;

/// The maximum number of rows in one list of a routes frame.
pub const ROUTES_ROWS_MAX: usize = 4096;

/// The maximum number of addresses that a proxy advertises.
pub const ADDRESSES_MAX: usize = 16;

/// The maximum length of an address in bytes: a DNS name, a colon and a port.
pub const ADDRESS_BYTES_MAX: usize = 259;

/// The maximum number of remaining hops between proxies in a dial.
pub const HOPS_LEFT_MAX: u8 = 1;

/// The maximum size of a gossip datagram in bytes, including the header. It fits into the first packets of a
/// QUIC connection, whose UDP datagrams may have 1,200 bytes with all headers (RFC 9000, section 14).
pub const GOSSIP_BYTES_MAX: usize = 1150;

/// The maximum number of updates in one gossip datagram, not counting the sender's profile.
pub const GOSSIP_UPDATES_MAX: usize = 128;

/// The maximum number of route heads in one gossip datagram, not counting the sender's.
pub const GOSSIP_HEADS_MAX: usize = 256;

/// The maximum total length of the addresses in one profile, in bytes.
pub const PROFILE_ADDRESSES_BYTES_MAX: usize = 200;

/// The maximum total length of the `ext` entries in one profile, in bytes: four per entry, plus its value.
pub const PROFILE_EXT_BYTES_MAX: usize = 48;
