//! `mesh kube login`: finds the ingress, checks the access, and writes a context.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use certs::Credentials;
use clap::Args;
use http::Uri;
use http::header::HOST;
use http_body_util::Full;
use mesh_api::admin_api::UserIngress;
use mesh_api::kube::{self, SERVICE};
use mesh_io::http::fetch;
use mesh_os::net::lookup_host;
use mesh_proto::name::NodeName;
use mesh_proto::refusal::Reason;
use mesh_proto::target::Target;
use mesh_user::{DialError, Request, UserClient};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::kubeconfig::{self, Context, ProxyTrust};
use super::{UserArgs, credential};
use crate::client::admin::{AdminClient, CONNECT_DEADLINE};
use crate::client::connection::ProxyOrder;
use crate::client::identity::{Logins, UserIdentity};
use crate::process::runtime::{Signals, block_on};
use crate::terminal::error::CliError;
use crate::terminal::print::{print, remark};
use crate::terminal::program::PROGRAM;

/// The time limit for the answer of the API server.
const API_TIMEOUT: Duration = Duration::from_secs(30);

/// The time limit for a lookup, and for the test of the ingress.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Arguments of `mesh kube login`.
#[derive(Debug, Args)]
pub(super) struct LoginArgs {
    /// The agent in the Kubernetes cluster.
    #[arg(value_name = "AGENT")]
    agent: NodeName,
    /// The proxies' ingress for users, as https://HOST[:PORT]; by default, the one that the proxy reports.
    #[arg(long, value_name = "URL", value_parser = parse_server)]
    server: Option<String>,
    /// The name of the context; by default, AGENT.CLUSTER.
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    context: Option<String>,
    /// The default namespace of the context.
    #[arg(long, short, value_name = "NS")]
    namespace: Option<NodeName>,
    /// The file to change; by default, the one of KUBECONFIG that has the context, the first existing one, or ~/.kube/config.
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    #[command(flatten)]
    user: UserArgs,
    #[arg(long, value_name = "ORDER", env = "MESH_PROXY_ORDER", help = ProxyOrder::HELP)]
    proxy_order: Option<ProxyOrder>,
}

pub(super) fn run(args: &LoginArgs) -> Result<(), CliError> {
    let logins = Logins::of_user();
    let identity = UserIdentity::select(args.user.identity.as_deref(), &logins, "kube login")?;
    let mut config = identity.config(&args.user.proxy, &logins)?;
    config.wait_max = CONNECT_DEADLINE;
    let files = kubeconfig::files(args.kubeconfig.as_deref())?;
    let exec = credential::exec_config(&identity, &args.user.proxy)?;
    let (agent, user) = (&args.agent, identity.credentials.identity());
    let login = async {
        let proxies = config.proxies.clone();
        let client = AdminClient::as_user(config, Some(identity.clone()));
        let mut found = Box::pin(find_server(&client, &proxies, args)).await;
        if found.is_ok()
            && let Some(nearer) = Box::pin(find_nearer_server(&client, &proxies, args)).await
        {
            found = Ok(nearer);
        }
        client.close().await;
        let (server, ingress) = found?;
        let default_name = || format!("{agent}.{}", user.cluster);
        let context = Context {
            name: args.context.clone().unwrap_or_else(default_name),
            server: format!("{server}/client/{agent}/http/service:{SERVICE}"),
            trust: ingress
                .has_proxy_certificate
                .then(|| proxy_trust(&identity.credentials)),
            namespace: args.namespace.as_ref().map(NodeName::to_string),
            exec,
        };
        let path = Box::pin(kubeconfig::store(&files, &context)).await?;
        let tested = timeout(PROBE_TIMEOUT, probe(&context, &identity.credentials)).await;
        if let Err(why) = tested.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            remark(&format!(
                "warning: cannot use {server}: {why:#}; if the ingress has another address, write --server URL, or set its public_url\n"
            ));
        }
        print(&format!(
            "selected the context {}, stored in {}: kubectl reaches {agent} as {}{}, through {server}\n",
            context.name,
            path.display(),
            kube::NAME_PREFIX,
            user.name,
        ))
    };
    block_on(async {
        // Dropping the login removes the lock of the kubeconfig, and its copy.
        let mut signals = Signals::new()?;
        tokio::select! {
            result = Box::pin(login) => result,
            name = signals.next() => Err(CliError::Failed(format!("interrupted by {name}"))),
        }
    })
}

/// Like [`find_server`], at a proxy that is clearly nearer than that of `client`.
async fn find_nearer_server(
    client: &AdminClient,
    proxies: &[String],
    args: &LoginArgs,
) -> Option<(String, UserIngress)> {
    if args.server.is_some() || !ProxyOrder::prefers_near(args.proxy_order) {
        return None;
    }
    let address = client.user_client()?.nearer_proxy().await?;
    let nearer = AdminClient::of_peer(client.user_config()?, vec![address.to_string()])?;
    let found = find_server(&nearer, proxies, args).await;
    nearer.close().await;
    found.ok()
}

/// Returns the URL of the ingress, after a request to the API has succeeded. `proxies` has the names of the hosts.
async fn find_server(
    client: &AdminClient,
    proxies: &[String],
    args: &LoginArgs,
) -> Result<(String, UserIngress), CliError> {
    let mut ingresses: Vec<UserIngress> = client.get("/api/v1/user-ingresses").await?;
    if let Some(server) = &args.server {
        ingresses.sort_by_key(|ingress| {
            ingress.public_url.as_ref() != Some(server)
                && !server.ends_with(&format!(":{}", ingress.port))
        });
    } else {
        ingresses.sort_by_key(|ingress| ingress.public_url.is_none());
    }
    let ingress = ingresses.into_iter().next().ok_or_else(|| {
        CliError::Failed(
            "the proxy has no ingress for kubectl: add to the config of every proxy:\n    \
             [[ingress]]\n    \
             kind = \"http\"\n    \
             listen = \"0.0.0.0:8443\"\n    \
             auth = { users = true }"
                .into(),
        )
    })?;
    let lost = || CliError::Failed("the connection to the proxy was lost: try again".into());
    let user = client.user_client().ok_or_else(lost)?;
    check_access(user, &args.agent)
        .await
        .map_err(CliError::Failed)?;
    let server = match args.server.as_ref().or(ingress.public_url.as_ref()) {
        Some(server) => parse_server(server)
            .map_err(|why| CliError::Failed(format!("the proxy's public_url is invalid: {why}")))?,
        None => {
            let (_, reached) = user.proxy().ok_or_else(lost)?;
            let host = host_of(proxies, reached).await;
            format!("https://{host}:{}", ingress.port)
        }
    };
    Ok((server, ingress))
}

/// Requests a path that Kubernetes permits to all users, so that only the mesh or the impersonation can fail.
pub(crate) async fn check_access(client: &UserClient, agent: &NodeName) -> Result<(), String> {
    let request = Request {
        agent: agent.clone().into(),
        target: Target::Service(SERVICE.parse().map_err(|error| format!("{error}"))?),
    };
    let stream = client.dialer().dial(&request, None).await.map_err(|error| {
        if matches!(error, DialError::Refused { reason: Reason::BadTarget, .. }) {
            format!("the agent {agent} does not offer service:{SERVICE}: use the Helm value agent.access.enabled or the option --access of `{PROGRAM} kube install`, or add [[kubernetes.access]] to its config")
        } else {
            error.to_string()
        }
    })?;
    let request = http::Request::get("/version").header(HOST, "localhost");
    let request = request.body(Full::new(Bytes::new()));
    let exchange = async { fetch::exchange(stream, request?).await };
    let (status, body) = timeout(API_TIMEOUT, exchange)
        .await
        .unwrap_or_else(|elapsed| Err(elapsed.into()))
        .map_err(|error| format!("no answer from the Kubernetes API of {agent}: {error:#}"))?;
    if status.is_success() {
        return Ok(());
    }
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    Err(match body["message"].as_str() {
        Some(message) if message.contains("cannot impersonate") => format!(
            "{message}: permit it in the ClusterRole of the agent {agent}, as `{PROGRAM} kube install --access` and the Helm value agent.access.enabled do"
        ),
        Some(message) => format!("{message} (status {})", status.as_u16()),
        None => format!("the Kubernetes API of {agent} answered {status}"),
    })
}

/// Returns the host of the entry in `proxies` that has led to `reached`, or else of the first one.
async fn host_of(proxies: &[String], reached: SocketAddr) -> String {
    let urls = proxies.iter().filter_map(|proxy| proxy.parse::<Uri>().ok());
    let hosts: Vec<String> = urls
        .filter_map(|url| Some(url.host()?.to_owned()))
        .collect();
    let reached: IpAddr = reached.ip().to_canonical();
    for host in &hosts {
        let found = timeout(PROBE_TIMEOUT, lookup_host(host.trim_matches(['[', ']']), 0)).await;
        if let Ok(Ok(addresses)) = found
            && addresses.iter().any(|address| address.ip() == reached)
        {
            return host.clone();
        }
    }
    let first = hosts.into_iter().next();
    first.unwrap_or_else(|| reached.to_string())
}

/// Makes a request as kubectl will. For an ingress with its own certificate it only connects, because the kubeconfig
/// may name its authority. A failure is only a warning, because kubectl may use an HTTP proxy.
async fn probe(context: &Context, credentials: &Credentials) -> anyhow::Result<()> {
    let url: Uri = format!("{}/version", context.server).parse()?;
    let host = url.host().unwrap_or_default();
    let address = format!("{host}:{}", url.port_u16().unwrap_or(443));
    let stream = TcpStream::connect(&address).await?;
    if context.trust.is_none() {
        return Ok(());
    }
    let tls = certs::client_config(credentials, b"http/1.1", None, certs::system_time())?;
    let name = certs::proxy_server_name(&credentials.identity().cluster);
    let stream = TlsConnector::from(Arc::new(tls))
        .connect(name, stream)
        .await?;
    let request = http::Request::get(url.path()).header(HOST, address);
    let (status, body) = fetch::exchange(stream, request.body(Full::new(Bytes::new()))?).await?;
    ensure!(
        status.is_success(),
        "{status}: {:.300}",
        String::from_utf8_lossy(&body)
            .trim()
            .escape_debug()
            .to_string()
    );
    Ok(())
}

fn proxy_trust(credentials: &Credentials) -> ProxyTrust {
    ProxyTrust {
        authorities: credentials.authorities_pem(),
        server_name: certs::proxy_dns_name(&credentials.identity().cluster),
    }
}

fn parse_server(text: &str) -> Result<String, &'static str> {
    kube::ingress_url(text).ok_or(kube::INGRESS_URL_FORM)
}
