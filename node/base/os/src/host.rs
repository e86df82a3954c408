//! Facts about this host and this process.

mod advice;
#[cfg(linux)]
mod linux;
#[cfg(not(linux))]
mod portable;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod web_verifier;
#[cfg(windows)]
mod windows;

/// The allocator of the program.
#[cfg(not(linux))]
pub use std::alloc::System as Allocator;
use std::ffi::OsString;
use std::io;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::{Arc, LazyLock};

/// The allocator of the program. glibc's uses 6 % more CPU for a connection, and musl's twice as much for bulk transfers.
#[cfg(all(linux, feature = "allocator"))]
pub use mimalloc::MiMalloc as Allocator;
use rustls::RootCertStore;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use socket2::{Domain, Socket, Type};

pub use self::advice::{ADVICE, Advice};
#[cfg(linux)]
use self::linux as kernel;
#[cfg(not(linux))]
use self::portable as kernel;
#[cfg(unix)]
use self::unix as system;
#[cfg(windows)]
use self::windows as system;

/// Gives the program the limits that it can expect on Linux. A process on macOS starts with only 256 open files.
pub fn prepare_process() {
    #[cfg(all(unix, not(linux)))]
    raise_file_limit(unix::FILES_PORTABLE_MAX);
}

/// What a socket on `[::]` accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ipv6Sockets {
    /// IPv6 and IPv4.
    DualStack,
    /// Only IPv6, because of `net.ipv6.bindv6only`.
    OnlyIpv6,
    /// The kernel has no IPv6.
    Unsupported,
}

/// Returns what a socket on `[::]` accepts. The answer stays the same for the life of the process.
#[must_use]
pub fn ipv6_sockets() -> Ipv6Sockets {
    static FOUND: LazyLock<Ipv6Sockets> = LazyLock::new(|| {
        match Socket::new(Domain::IPV6, Type::STREAM, None).and_then(|socket| socket.only_v6()) {
            // On Windows, `net::bind` turns the option off.
            Ok(true) if !cfg!(windows) => Ipv6Sockets::OnlyIpv6,
            Ok(_) => Ipv6Sockets::DualStack,
            Err(_) => Ipv6Sockets::Unsupported,
        }
    });
    *FOUND
}

/// Returns the name of this host.
#[must_use]
pub fn name() -> Option<OsString> {
    system::name()
}

/// The name under which [`variables`] has the user's proxy setting of Windows: `HOST:PORT`, or a list such as
/// `http=HOST:PORT;https=HOST:PORT`.
pub const PROXY_SETTING: &str = "the proxy settings of Windows";

/// Like [`PROXY_SETTING`], for its exceptions, such as `*.example.com;10.*;<local>`.
pub const PROXY_EXCEPTIONS: &str = "the proxy exceptions of Windows";

/// Returns the environment, and the settings of the system that have the same purpose. On Windows, which ignores the
/// case of the environment's names, they are in upper case.
pub fn variables() -> impl Iterator<Item = (OsString, OsString)> {
    let environment = std::env::vars_os().map(|(mut name, value)| {
        if cfg!(windows) {
            name.make_ascii_uppercase();
        }
        (name, value)
    });
    #[cfg(windows)]
    let environment = environment.chain(windows::proxy_settings().into_iter().flatten());
    environment
}

/// Returns a verifier for web servers on a system whose list of authorities is incomplete: Windows fetches most of them
/// at their first use. If `listed` lacks the issuer, the verifier blocks while the system decides. Returns `None` if the
/// list suffices, or comes from `SSL_CERT_FILE` or `SSL_CERT_DIR`.
#[must_use]
pub fn web_verifier(
    listed: &Arc<RootCertStore>,
    provider: &Arc<CryptoProvider>,
) -> Option<Arc<dyn ServerCertVerifier>> {
    #[cfg(windows)]
    return web_verifier::new(listed, provider);
    #[cfg(not(windows))]
    {
        let _ = (listed, provider);
        None
    }
}

/// The limits of open files of this process.
#[derive(Debug, Clone, Copy)]
pub struct FileLimits {
    /// The limit that applies.
    pub soft: u64,
    /// The highest value to which the process may raise it.
    pub hard: u64,
}

/// Returns the limits of open files, which include sockets.
///
/// # Errors
/// Fails on Windows, which has no such limit.
pub fn file_limits() -> io::Result<FileLimits> {
    system::file_limits()
}

/// Raises the limit of open files to `wanted`, as far as the system permits. Returns the limit that then applies.
pub fn raise_file_limit(wanted: u64) -> u64 {
    system::raise_file_limit(wanted)
}

/// Returns whether `error` means that this process has reached its limit of open files.
#[must_use]
pub fn is_out_of_files(error: &io::Error) -> bool {
    error.raw_os_error() == Some(system::OUT_OF_FILES)
}

/// Returns the ports from which outgoing connections get their own, or the system's default.
#[must_use]
pub fn ephemeral_ports() -> RangeInclusive<u16> {
    kernel::ephemeral_ports()
}

/// Returns the memory limit of this process's cgroup, in bytes.
#[must_use]
pub fn memory_limit_bytes() -> Option<u64> {
    kernel::memory_limit_bytes()
}

/// Returns the requested size of a socket's buffer that the system reports as `reported_bytes`. Linux doubles it.
#[must_use]
pub fn usable_buffer_bytes(reported_bytes: usize) -> usize {
    reported_bytes / if cfg!(linux) { 2 } else { 1 }
}

/// Returns the limit for the send buffers of sockets in bytes, if it is separate from that for receive buffers.
#[must_use]
pub fn send_buffer_bytes_max() -> Option<usize> {
    kernel::send_buffer_bytes_max()
}

/// Returns the names of the TCP congestion controllers that a process without privileges may select, separated by
/// spaces. Returns `None` if a process has no choice.
#[must_use]
pub fn congestion_controllers() -> Option<String> {
    kernel::congestion_controllers()
}

/// The scope in which a process id names one process.
#[derive(Debug)]
pub struct ProcessScope {
    /// Differs between hosts. If it differs between two processes of one host, the host has restarted.
    pub boot: Vec<u8>,
    /// Differs between containers.
    pub namespace: Vec<u8>,
}

/// Returns the scope of this process's id, or `None` if the system does not name it.
#[must_use]
pub fn process_scope() -> Option<ProcessScope> {
    kernel::process_scope()
}

/// Returns bytes that stay the same when this host restarts, and in which copies of its disk image differ.
#[must_use]
pub fn fingerprint() -> Option<Vec<u8>> {
    kernel::fingerprint()
}

/// Returns `false` only if it is certain that no process with this id runs in [`process_scope`].
#[must_use]
pub fn is_running(pid: u32) -> bool {
    system::is_running(pid)
}

/// Returns the collector of the metrics `process_*`. Only Linux reports memory and threads.
///
/// # Errors
/// Returns an error if a metric has an invalid name.
#[cfg(any(not(linux), feature = "process-metrics"))]
pub fn process_metrics() -> prometheus::Result<Box<dyn prometheus::core::Collector>> {
    kernel::process_metrics()
}

/// Returns the limits and the state of this process and of the host for a diagnosis, as titles and texts.
#[must_use]
pub fn report() -> Vec<(&'static str, String)> {
    kernel::report()
}

/// A socket that listens on this host.
#[derive(Debug)]
pub struct ListeningSocket {
    /// Whether it uses TCP, and not UDP.
    pub is_tcp: bool,
    /// Its address.
    pub address: SocketAddr,
    /// Its owner.
    pub user_id: u32,
    /// Process id and name. Only root can see the processes of other users.
    pub process: Option<(i32, String)>,
}

/// Returns the listening sockets of this host. Only Linux lists them.
#[must_use]
pub fn listening_sockets() -> Option<Vec<ListeningSocket>> {
    kernel::listening_sockets()
}
