//! Single sign-on: an OpenID provider, a fleet that uses it, and a laptop that logs in.
//!
//! All functions block. The servers have threads of their own, so a test needs no runtime.
//!
//! ```no_run
//! use mesh_harness::sso::{Laptop, SsoFleet};
//!
//! let (sso, laptop) = (SsoFleet::start("")?, Laptop::new()?);
//! sso.login(&laptop)?.expect(0, "sso-alice")?;
//! laptop.forward(&sso.granted())?.echoes()?;
//! # anyhow::Ok(())
//! ```
//!
//! | file | content |
//! |---|---|
//! | `provider.rs` | the provider, and the behaviour that a test chooses |
//! | `endpoints.rs` | its answers to requests |
//! | `keys.rs` | its keys and signatures |
//! | `certificate.rs` | certificates for HTTPS |
//! | `http_proxy.rs` | an HTTP proxy for loopback |
//! | `fleet.rs` | a proxy, a signer and an agent |
//! | `websites.rs` | two proxies whose sites need a login |
//! | `ticket.rs` | tickets that a test signs itself |
//! | `laptop.rs` | a person's home directory and commands |
//! | `browser.rs` | a client that follows redirects |

pub mod browser;
mod certificate;
mod endpoints;
mod fleet;
mod http_proxy;
mod keys;
mod laptop;
mod provider;
pub mod ticket;
mod websites;

use std::sync::{LazyLock, mpsc};

use anyhow::anyhow;
use futures_util::future::BoxFuture;
use tokio::runtime::{Builder, Runtime};

pub use self::certificate::WebCertificate;
pub use self::fleet::{CONTACT, SsoFleet};
pub use self::http_proxy::HttpProxy;
pub use self::keys::{Key, Signature};
pub use self::laptop::{Forward, Laptop, Login, Outcome};
pub use self::provider::{
    Behaviour, CLIENT_ID, Health, Provider, WEB_CLIENT_ID, WEB_SECRET, unix_seconds,
};
pub use self::websites::{SsoWebsites, WEB_DOMAIN};
use crate::Result;
use crate::probe::PATIENCE;

/// A cluster whose name is also a host of [`WebCertificate`] and [`HttpProxy`]. A first login without a pin needs that.
pub const LOCAL_CLUSTER: &str = "mesh.localhost";

/// Runs a future on the threads of this module, and waits for it. The tasks that it starts continue there.
pub fn wait<T: Send + 'static>(future: BoxFuture<'static, Result<T>>) -> Result<T> {
    static RUNTIME: LazyLock<std::io::Result<Runtime>> = LazyLock::new(|| {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(2).enable_all().build()
    });
    let runtime = RUNTIME.as_ref().map_err(|error| anyhow!("{error}"))?;
    // `block_on` would panic in an asynchronous test.
    let (sender, receiver) = mpsc::sync_channel(1);
    runtime.spawn(async move { drop(sender.send(future.await)) });
    receiver.recv_timeout(2 * PATIENCE)?
}

/// Blocks until `check` returns a value, for at most [`PATIENCE`].
#[expect(clippy::disallowed_methods, reason = "real programs run in real time")]
pub fn wait_for<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> Result<T> {
    let started = std::time::Instant::now();
    loop {
        let checked = std::time::Instant::now();
        if let Some(value) = check() {
            return Ok(value);
        }
        anyhow::ensure!(started.elapsed() < PATIENCE, "waited in vain for: {what}");
        std::thread::sleep(crate::probe::pause_after(checked.elapsed()));
    }
}
