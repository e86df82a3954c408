//! Health checks of the agent's services. The sessions report the results to their proxies.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use futures_util::future::join_all;
use http::{Request, header};
use http_body_util::Full;
use mesh_proto::target::Target;
use mesh_proto::wire::Protocol;
use rustls_pki_types::ServerName;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;

use super::AgentContext;
use crate::config::{HealthCheck, ServiceConfig};
use crate::http_client;
use crate::targets::Targets;

/// The interval between checks of a service.
const INTERVAL: Duration = Duration::from_secs(10);

/// The limit for one check.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The most bytes of a response body that are read.
const BODY_BYTES_MAX: usize = 64 << 10;

/// Checks the services at each interval and after each reload. Never completes.
pub(super) async fn run(context: Arc<AgentContext>) {
    let mut reloads = context.extensions.changes();
    loop {
        let next = Instant::now() + INTERVAL;
        check_all(&context).await;
        let has_checks = !context.extensions.now().checks.is_empty();
        tokio::select! {
            biased;
            () = reloads.changed() => {}
            () = tokio::time::sleep_until(next), if has_checks => {}
        }
    }
}

async fn check_all(context: &AgentContext) {
    let (config, extensions) = (context.config(), context.extensions.now());
    let mut checks = Vec::new();
    for service in &config.services {
        if let Some(kind) = extensions.checks.get(&service.name) {
            checks.push(async move { (&service.name, check(context, service, kind).await) });
        }
    }
    let before = context.failing.now();
    let mut failing = Vec::new();
    for (service, result) in join_all(checks).await {
        match (&result, before.contains(service)) {
            (Ok(()), true) => tracing::info!(%service, "a service passes its health check again"),
            (Err(error), false) => {
                tracing::warn!(%service, error = format!("{error:#}"), "a service fails its health check; proxies prefer other agents");
            }
            (Ok(()), false) | (Err(_), true) => {}
        }
        failing.extend(result.is_err().then(|| service.clone()));
    }
    if failing != *before {
        context.failing.replace(failing);
    }
}

async fn check(
    context: &AgentContext,
    service: &ServiceConfig,
    kind: &HealthCheck,
) -> anyhow::Result<()> {
    let until = Instant::now() + TIMEOUT;
    let late = || format!("{} did not answer within {TIMEOUT:?}", service.address);
    let config = context.config();
    let extensions = context.extensions.now();
    let targets = Targets {
        network: &*context.network,
        allow: &config.allow,
        services: &[],
        workloads: &extensions.sessions.workloads,
        node: "the agent",
        list: "agent.allow in its config",
        reveals_dns: true,
    };
    let socket = tokio::time::timeout_at(until, targets.connect(&service.address, until))
        .await
        .with_context(late)?
        .map_err(|refused| anyhow!(refused.message))?;
    let HealthCheck::Http(path) = kind else {
        return Ok(());
    };
    let (name, authority) = match &service.address {
        Target::Address(address) => (address.ip().to_string(), address.to_string()),
        Target::Host { host, port } => (host.to_string(), format!("{host}:{port}")),
        Target::Unix(_) | Target::Service(_) => ("localhost".into(), "localhost".into()),
    };
    let request = Request::get(path)
        .header(header::HOST, authority)
        .header(header::USER_AGENT, "mesh-health-check")
        .header(header::CONNECTION, "close")
        .body(Full::default())?;
    let exchange = async {
        if service.protocol != Protocol::Https {
            return anyhow::Ok(http_client::send(socket, request).await?);
        }
        // The check carries no data of clients, and only the ingress knows the authority of the service.
        let connector = TlsConnector::from(Arc::new(certs::unauthenticated_client_config()?));
        let tls = connector.connect(ServerName::try_from(name)?, socket);
        Ok(http_client::send(tls.await?, request).await?)
    };
    let (response, _connection) = tokio::time::timeout_at(until, exchange)
        .await
        .with_context(late)??;
    let status = response.status();
    // Unread data would reset the connection, which many servers log as an error.
    let _ = tokio::time::timeout_at(until, http_client::read_body(response, BODY_BYTES_MAX)).await;
    ensure!(status.is_success(), "{} answered {status}", service.address);
    Ok(())
}
