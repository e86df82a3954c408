//! The harness of the integration tests.
//!
//! | module | content |
//! |---|---|
//! | [`pki`] | a temporary certificate authority and its identities |
//! | [`access`] | the grant for tests that are not about access |
//! | [`fleet`] | proxies and agents in the test process, on free ports |
//! | [`binary`] | the `mesh` binary and its processes |
//! | [`ports`] | ports that belong to one test |
//! | [`processes`] | a fleet of processes of the binary |
//! | [`command_line`] | configs that tests edit as text, and checks of exit codes |
//! | [`clusters`] | trust and tunnels between two clusters |
//! | [`programs`] | runs installed programs |
//! | [`curl`] | curl |
//! | [`browser`] | Chromium |
//! | [`sshd`] | an sshd, and clients that trust it |
//! | [`sso`] | an OpenID provider, a fleet with single sign-on, and a laptop that logs in |
//! | [`services`] | TCP targets for agents: echo, source, sink |
//! | [`store`] | stores of tunnels: in memory, and with outages |
//! | [`web`] | an HTTP target that generates and checks bodies of any size |
//! | [`network`] | a network for nodes that counts bytes and breaks connections |
//! | [`http`] | an HTTP/1.1 client, and raw requests |
//! | [`quic`] | a QUIC client that sends any frames |
//! | [`flood`] | handshakes from addresses that never answer |
//! | [`hostile`] | QUIC clients and servers with any certificate, which verify nothing |
//! | [`rogue`] | simulated proxies that send any frames |
//! | [`machine`] | an isolated system with its own systemd |
//! | [`scripted`] | a network with the names and failures that a test defines |
//! | [`sim`] | a fleet in virtual time, on a simulated network |
//! | [`week`] | random changes and faults on three proxies, and a model of who should get in |
//! | [`probe`] | waits for conditions, and reads metrics |
//! | [`wall_clock`] | moves the time of day of real processes |
//! | [`logs`] | captures the log of nodes in the test process |
//! | [`netns`] | network namespaces |

pub mod access;
pub mod binary;
pub mod browser;
pub mod clusters;
pub mod command_line;
pub mod curl;
pub mod fleet;
pub mod flood;
pub mod hostile;
pub mod http;
pub mod logs;
pub mod machine;
pub mod netns;
pub mod network;
pub mod pki;
pub mod ports;
pub mod probe;
pub mod processes;
pub mod programs;
pub mod quic;
pub mod rogue;
pub mod scripted;
pub mod services;
pub mod sim;
pub mod sshd;
pub mod sso;
pub mod store;
pub mod wall_clock;
pub mod web;
pub mod week;

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// The number of seeds or rounds, or the size of a test: `few` by default, `full` with `MESH_TEST_DEPTH=full`.
pub fn depth<T>(few: T, full: T) -> T {
    match std::env::var("MESH_TEST_DEPTH").as_deref() {
        Ok("full") => full,
        _ => few,
    }
}

/// Raises the limit of open files as far as this account may. The usual 1,024 are too few for the tests of one process.
fn raise_file_limit() -> Result {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?)
}

/// Returns the name of this test executable, such as `loopback`.
fn suite() -> String {
    let path = std::env::current_exe().unwrap_or_default();
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.split('-').next().unwrap_or_default().to_owned()
}

/// The result of a test. An error fails the test, and is printed with its causes.
pub type Result<T = ()> = anyhow::Result<T>;
