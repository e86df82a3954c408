//! Keeps the addresses and keys of the configured issuers. They are fetched only when a login needs them.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::Shared;
use mesh_api::jws::Token;
use mesh_config::{Authorities, HttpProxy};
use mesh_io::disk;
use mesh_io::net::BoxFuture;
use mesh_link::web_client::{self, WebClient};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::LoginError;
use super::provider::Provider;
use crate::SignerContext;

/// How long fetched keys are used.
const AGE_MAX: Duration = Duration::from_secs(3600);

/// The shortest time between two fetches from one issuer.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// The logins that wait for a fetch drive it together, so it needs no task.
type Fetch = Shared<BoxFuture<'static, Result<Arc<Provider>, String>>>;

#[derive(Debug, Default)]
pub(super) struct ProviderCache(Mutex<HashMap<String, CachedProvider>>);

#[derive(Debug)]
struct CachedProvider {
    /// A reload that changes these discards the entry.
    route: (Option<Authorities>, Option<HttpProxy>),
    /// The last successful fetch, and its start.
    fetched: Option<(Instant, Arc<Provider>)>,
    latest: (Instant, Fetch),
}

impl ProviderCache {
    pub(super) async fn get(
        &self,
        agent: &SignerContext,
        issuer: &str,
    ) -> Result<Arc<Provider>, LoginError> {
        self.not_older_than(AGE_MAX, agent, issuer).await
    }

    /// Whether the issuer has signed the token. If its known keys have not, it may have a new one.
    pub(super) async fn verifies(
        &self,
        agent: &SignerContext,
        issuer: &str,
        token: &Token<'_>,
    ) -> Result<bool, LoginError> {
        for age_max in [AGE_MAX, Duration::ZERO] {
            let provider = self.not_older_than(age_max, agent, issuer).await?;
            if provider.keys.verifies(token) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn not_older_than(
        &self,
        age_max: Duration,
        agent: &SignerContext,
        issuer: &str,
    ) -> Result<Arc<Provider>, LoginError> {
        let (route, (began, latest)) = {
            let config = agent.config();
            let keys = &config.keys.sso;
            let route = (keys.ca.clone(), config.transport.http_proxy.clone());
            let start = || (Instant::now(), fetch(agent, issuer, route.clone()));
            let mut all = self.0.lock();
            if all.get(issuer).is_none_or(|cached| cached.route != route) {
                all.retain(|known, cached| cached.route == route && keys.has_issuer(known));
            }
            let cached = all
                .entry(issuer.to_owned())
                .or_insert_with(|| CachedProvider {
                    route: route.clone(),
                    fetched: None,
                    latest: start(),
                });
            if let Some((began, provider)) = &cached.fetched
                && began.elapsed() < age_max
            {
                return Ok(provider.clone());
            }
            if cached.latest.0.elapsed() >= FETCH_INTERVAL_MIN {
                cached.latest = start();
            }
            (route, cached.latest.clone())
        };
        let provider = latest.await.map_err(LoginError::Provider)?;
        if let Some(cached) = self.0.lock().get_mut(issuer)
            && cached.route == route
            && cached
                .fetched
                .as_ref()
                .is_none_or(|(other, _)| *other < began)
        {
            cached.fetched = Some((began, provider.clone()));
        }
        Ok(provider)
    }
}

pub(super) fn fetch(
    agent: &SignerContext,
    issuer: &str,
    (ca, http_proxy): (Option<Authorities>, Option<HttpProxy>),
) -> Fetch {
    let network = agent.pool.network.clone();
    let clock = agent.pool.clock.clone();
    let issuer = issuer.to_owned();
    let fetch = async move {
        let load = move || web_client::provider_tls_config(ca.as_ref(), &clock);
        let tls = disk::run_blocking(Path::new("the system's authorities"), load)
            .await
            .map_err(|error| format!("cannot read the system's authorities: {error}"))?
            .map_err(|error| format!("sso.ca cannot be used: {error}"))?;
        let client = WebClient {
            network,
            tls: Arc::new(tls),
            http_proxy,
        };
        Provider::discover(client, &issuer).await.map(Arc::new)
    };
    fetch.boxed().shared()
}
