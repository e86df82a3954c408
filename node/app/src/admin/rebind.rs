//! Makes the admin and metrics listeners follow reloads.
//!
//! When its address changes, a listener closes at once, because the new config may exclude its clients. Its task then
//! binds the new address, and retries until that succeeds.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use mesh_config::{AdminConfig, AdminListen, CommonConfig, IngressAuth, MetricsConfig};
use mesh_io::live::Live;
use mesh_io::net::BoxFuture;
use tokio_util::sync::CancellationToken;

use super::AdminError;
use crate::log_target;

/// The interval of attempts to bind an address that is not available.
const BIND_INTERVAL: Duration = Duration::from_secs(1);

/// The settings that the listeners of a running node follow.
#[derive(Debug, Clone)]
pub(crate) struct ListenerControl {
    pub(super) admin: Arc<Rebinding<AdminSettings>>,
    /// Its settings are `admin.listen`.
    pub(super) default_socket: Arc<Rebinding<Option<AdminListen>>>,
    pub(super) metrics: Arc<Rebinding<Option<MetricsConfig>>>,
}

impl ListenerControl {
    pub(crate) fn new(config: &CommonConfig) -> Self {
        Self {
            admin: Rebinding::new(AdminSettings::of(config)),
            default_socket: Rebinding::new(admin_listen(config)),
            metrics: Rebinding::new(config.metrics.clone()),
        }
    }

    /// Applies a reloaded config. Calls must not overlap.
    pub(crate) fn apply(&self, config: &CommonConfig) {
        if *self.metrics.settings.now() != config.metrics {
            self.metrics.settings.replace(config.metrics.clone());
        }
        let running = self.admin.settings.now();
        match (&running.config, &config.admin) {
            (Some(old), Some(new)) if old.listen == new.listen => {
                running.auth.replace(new.auth.clone());
            }
            (None, None) => {}
            _ => {
                self.default_socket.settings.replace(admin_listen(config));
                self.admin.settings.replace(AdminSettings::of(config));
            }
        }
    }

    /// Returns the bound address of the admin listener, if that uses TCP.
    pub(crate) fn admin_addr(&self) -> Option<SocketAddr> {
        *self.admin.address.now()
    }

    pub(crate) fn metrics_addr(&self) -> Option<SocketAddr> {
        *self.metrics.address.now()
    }

    /// Whether there is a listener that serves metrics, as both do.
    pub(crate) fn has_any(&self) -> bool {
        self.metrics.settings.now().is_some() || self.admin.settings.now().config.is_some()
    }
}

fn admin_listen(config: &CommonConfig) -> Option<AdminListen> {
    config.admin.as_ref().map(|admin| admin.listen.clone())
}

/// The current authentication, which reloads replace.
pub(super) type AdminAuth = Arc<Live<IngressAuth>>;

/// The settings of the admin listener at one address.
#[derive(Debug)]
pub(super) struct AdminSettings {
    pub(super) config: Option<AdminConfig>,
    /// Each address has its own, so that a closing listener never gets the weaker `auth` of its successor.
    pub(super) auth: AdminAuth,
}

impl AdminSettings {
    fn of(config: &CommonConfig) -> Self {
        let admin = config.admin.as_ref();
        let auth = admin.map_or(IngressAuth::Open, |admin| admin.auth.clone());
        Self {
            config: admin.cloned(),
            auth: Arc::new(Live::new(auth)),
        }
    }
}

/// A bound listener, which does not serve yet.
pub(super) trait BoundListener: Send + 'static {
    /// `None` for a Unix socket.
    fn address(&self) -> Option<SocketAddr>;
}

/// A listener that is bound again whenever its settings are replaced.
#[derive(Debug)]
pub(super) struct Rebinding<S> {
    pub(super) settings: Live<S>,
    address: Live<Option<SocketAddr>>,
}

impl<S: Send + Sync + 'static> Rebinding<S> {
    fn new(settings: S) -> Arc<Self> {
        Arc::new(Self {
            settings: Live::new(settings),
            address: Live::new(None),
        })
    }

    /// Serves `listener` and its successors until `stop` is cancelled. `bind` returns `None` if the settings have no
    /// listener. `report` gets the error of each later attempt to bind, or `None` after a success.
    pub(super) fn run<L: BoundListener>(
        self: Arc<Self>,
        mut listener: Option<L>,
        bind: impl Fn(&S) -> Result<Option<L>, AdminError> + Send + 'static,
        serve: impl Fn(L, CancellationToken) -> BoxFuture<'static, ()> + Send + 'static,
        report: impl Fn(Option<&str>) + Send + 'static,
        stop: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        let mut changes = self.settings.changes();
        self.address.replace(listener.as_ref().and_then(L::address));
        Box::pin(async move {
            let mut has_failed = false;
            loop {
                let close = stop.child_token();
                let served = listener.take().map(|open| serve(open, close.clone()));
                let is_changed = async {
                    let is_changed = tokio::select! {
                        biased;
                        () = stop.cancelled() => false,
                        () = changes.changed() => true,
                        () = tokio::time::sleep(BIND_INTERVAL), if has_failed => false,
                    };
                    close.cancel();
                    is_changed
                };
                let (is_changed, _) = tokio::join!(biased; is_changed, OptionFuture::from(served));
                if stop.is_cancelled() {
                    return;
                }
                let is_retry = !is_changed;
                let bound = bind(&self.settings.now());
                has_failed = bound.is_err();
                report(bound.as_ref().err().map(ToString::to_string).as_deref());
                match bound {
                    Ok(bound) => listener = bound,
                    Err(_) if is_retry => {}
                    Err(error) => {
                        tracing::error!(target: log_target::ADMIN, %error, "closed the previous listener, and cannot open the new one, retrying; free the address or change the key");
                    }
                }
                self.address.replace(listener.as_ref().and_then(L::address));
            }
        })
    }
}
