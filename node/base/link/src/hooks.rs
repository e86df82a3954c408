//! The hooks through which an embedding program decides for its node.
//!
//! | file | contents |
//! |---|---|
//! | `call.rs` | calls the program's code, which may hang, fail or panic |
//! | `authorizations.rs` | asks the authorizer about new dials, and again about open streams |
//! | `rounds.rs` | runs the rounds in which a node asks its hooks again |
//! | `tunnels.rs` | lets tests replace the tunnels to other clusters |

mod authorizations;
mod call;
mod rounds;
pub mod tunnels;

use std::fmt;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use certs::{BACKDATED_SECS, Inspection, Renewed};
use futures_util::FutureExt as _;
use mesh_io::net::BoxFuture;
use mesh_proto::name::{AgentRef, NodeName};
use mesh_proto::principal::Principal;
use mesh_proto::target::Target;
use mesh_proto::wire::{Frame, WireError};

pub use self::authorizations::{Authorizations, OpenDial};
pub use self::call::HookError;
use self::call::call;
pub use self::rounds::{DECISION_TIMEOUT, Rounds, count_undecided};
use self::tunnels::TunnelRunner;
use crate::log_target;
use crate::quic::{Connection, frames, identity};

/// How long the program may take to store a certificate.
const STORE_TIMEOUT: Duration = Duration::from_secs(30);

/// The program's code that a node calls; by default, none.
///
/// A hook runs on the node's runtime, so it must not block the thread. If it panics or takes too long, the result is
/// [`HookError::Unavailable`] for that one call. An async hook is cloned for each call, so let it capture an `Arc`.
#[derive(Clone, Default)]
pub struct Hooks {
    /// Decides about dials. [`Self::authorize`] sets it to an async function.
    pub authorizer: Option<Arc<dyn Authorizer>>,
    /// Called for each new connection between an agent and a proxy.
    pub on_connect: Option<OnConnect>,
    #[doc(hidden)]
    pub admission: Option<AsyncHook<AgentInfo>>,
    #[doc(hidden)]
    pub certificate_store: Option<AsyncHook<Renewed>>,
    /// Maintains connections to other clusters, instead of the proxy.
    #[doc(hidden)]
    pub tunnels: Option<Arc<dyn TunnelRunner>>,
    /// Applies to all streams except those that carry a dial.
    #[doc(hidden)]
    pub on_frame: Option<OnFrame>,
}

impl Hooks {
    /// Lets `admit` decide whether an agent of this cluster may connect to this proxy. The agent has a valid certificate
    /// that is not denied. `admit` is called for each connection, and has 5 s.
    ///
    /// A refused agent keeps trying, with backoff. To remove a connected one, call `Proxy::disconnect`.
    pub fn admit<F>(
        &mut self,
        admit: impl FnOnce(AgentInfo) -> F + Clone + Send + Sync + 'static,
    ) -> &mut Self
    where
        F: Future<Output = Result<(), HookError>> + Send + 'static,
    {
        self.admission = Some(async_hook(admit));
        self
    }

    /// Lets `authorize` decide about each dial that the config allows, within the dial's deadline. It is the node's
    /// [`Authorizer`].
    pub fn authorize<F>(
        &mut self,
        authorize: impl FnOnce(DialInfo) -> F + Clone + Send + Sync + 'static,
    ) -> &mut Self
    where
        F: Future<Output = Result<(), HookError>> + Send + 'static,
    {
        self.authorizer = Some(Arc::new(AsyncAuthorizer(async_hook(authorize))));
        self
    }

    /// Passes each new certificate of this node to `store`, with its key. Start the node with it next time, because the
    /// previous one will expire.
    ///
    /// The node already uses the certificate. If `store` fails or takes 30 s, it is called again every minute.
    pub fn on_renewed<F>(
        &mut self,
        store: impl FnOnce(Renewed) -> F + Clone + Send + Sync + 'static,
    ) -> &mut Self
    where
        F: Future<Output = Result<(), HookError>> + Send + 'static,
    {
        self.certificate_store = Some(async_hook(store));
        self
    }

    /// Calls the hook of [`Self::admit`], if there is one, for the connection of `agent`.
    #[doc(hidden)]
    pub async fn check_admission(
        &self,
        agent: &NodeName,
        connection: &Connection,
        timeout: Duration,
    ) -> Result<(), HookError> {
        let Some(admit) = &self.admission else {
            return Ok(());
        };
        let info = AgentInfo::of(agent, connection)
            .ok_or_else(|| HookError::denied("its certificate cannot be read"))?;
        call("admit", agent, timeout, || admit(info)).await
    }

    /// Calls the hook of [`Self::on_renewed`], if there is one.
    #[doc(hidden)]
    pub async fn store_certificate(&self, renewed: &Renewed) -> Result<(), HookError> {
        let Some(store) = &self.certificate_store else {
            return Ok(());
        };
        let name = &renewed.credentials.identity().name;
        call("on_renewed", name, STORE_TIMEOUT, || store(renewed.clone())).await
    }

    /// Encodes a frame and applies [`Hooks::on_frame`].
    #[doc(hidden)]
    pub fn encode<F: Frame>(&self, frame: &F) -> Result<Vec<u8>, WireError> {
        let bytes = frames::encode(frame)?;
        Ok(match &self.on_frame {
            Some(on_frame) => on_frame(bytes),
            None => bytes,
        })
    }

    /// Calls [`Hooks::on_connect`], if it is set.
    #[doc(hidden)]
    pub fn connected(&self, connected: &Connected) {
        if let Some(on_connect) = &self.on_connect
            && catch_unwind(AssertUnwindSafe(|| on_connect(connected))).is_err()
        {
            tracing::warn!(target: log_target::HOOKS, hook = "on_connect", subject = %connected.agent, why = "it panicked", "a hook of the program has failed");
        }
    }
}

impl fmt::Debug for Hooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hooks")
            .field("admit", &self.admission.is_some())
            .field("authorizer", &self.authorizer.is_some())
            .field("on_renewed", &self.certificate_store.is_some())
            .field("on_connect", &self.on_connect.is_some())
            .finish_non_exhaustive()
    }
}

/// An agent that wants to connect, or is connected.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct AgentInfo {
    /// The name in its certificate.
    pub name: NodeName,
    /// Its address.
    pub remote: SocketAddr,
    /// When its certificate was issued, in Unix seconds. If you reuse the name of a removed agent, refuse certificates
    /// from before the new registration.
    pub issued_at: i64,
}

impl AgentInfo {
    fn of(name: &NodeName, connection: &Connection) -> Option<Self> {
        let certificate = Inspection::from_der(&identity::certificate(connection)?).ok()?;
        Some(Self {
            name: name.clone(),
            remote: connection.remote_address(),
            issued_at: certificate.not_before.saturating_add(BACKDATED_SECS),
        })
    }
}

/// A requested dial.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct DialInfo {
    /// The agent that serves the target. An agent of this cluster has its short name, however the client has written it.
    pub agent: AgentRef,
    /// The target.
    pub target: Target,
    /// The client that requested the dial.
    pub principal: Principal,
}

/// Decides about dials, in addition to the rules of the config: both must allow a dial. An `http` ingress also calls it
/// before a request reuses a connection. A node with an authorizer refuses UDP flows, which [`DialInfo`] cannot express.
///
/// A plain function that returns `Result<(), String>` implements it, and denies with its error. For an async function,
/// use [`Hooks::authorize`].
pub trait Authorizer: Send + Sync + 'static {
    /// Returns an error to refuse the dial.
    fn authorize<'a>(&'a self, dial: &'a DialInfo) -> BoxFuture<'a, Result<(), HookError>>;
}

impl<F> Authorizer for F
where
    F: Fn(&DialInfo) -> Result<(), String> + Send + Sync + 'static,
{
    fn authorize<'a>(&'a self, dial: &'a DialInfo) -> BoxFuture<'a, Result<(), HookError>> {
        std::future::ready(self(dial).map_err(HookError::Denied)).boxed()
    }
}

struct AsyncAuthorizer(AsyncHook<DialInfo>);

impl Authorizer for AsyncAuthorizer {
    fn authorize<'a>(&'a self, dial: &'a DialInfo) -> BoxFuture<'a, Result<(), HookError>> {
        self.0(dial.clone())
    }
}

/// A new connection between an agent and a proxy.
#[derive(Debug, Clone)]
pub struct Connected {
    /// The agent's name.
    pub agent: NodeName,
    /// The proxy's name.
    pub proxy: NodeName,
    /// The address of the peer.
    pub remote: SocketAddr,
}

/// The type of [`Hooks::on_connect`].
pub type OnConnect = Arc<dyn Fn(&Connected) + Send + Sync>;

/// Replaces the bytes of a frame before it is sent. Tests use it to imitate nodes of later versions.
pub type OnFrame = Arc<dyn Fn(Vec<u8>) -> Vec<u8> + Send + Sync>;

pub type AsyncHook<T> = Arc<dyn Fn(T) -> BoxFuture<'static, Result<(), HookError>> + Send + Sync>;

/// Takes `FnOnce + Clone`, because an async closure that uses what it has captured does not implement `Fn`.
fn async_hook<T, F>(hook: impl FnOnce(T) -> F + Clone + Send + Sync + 'static) -> AsyncHook<T>
where
    F: Future<Output = Result<(), HookError>> + Send + 'static,
{
    Arc::new(move |argument| hook.clone()(argument).boxed())
}
