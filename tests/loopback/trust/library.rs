//! The services of an agent that a program starts without `app::start`.

use std::fs;
use std::sync::Arc;

use anyhow::{bail, ensure};
use certs::{Authority, Kind, Validity};
use http::{Request, header};
use http_body_util::Full;
use mesh_api::workload::{self, WorkloadList};
use mesh_harness::fleet::{Node, proxy_config};
use mesh_harness::pki::Pki;
use mesh_harness::{Result, quic};
use mesh_io::http::fetch;
use mesh_link::renewal;
use mesh_proto::wire::{ALPN_USER, Answer};
use node::Agent;
use node::agent::AgentParts;
use node::clock::WallClock;
use node::config::{self, Sources};
use tokio_rustls::TlsConnector;

use crate::trust::support::{CLUSTER, dial_frame};

/// The agent's own crate knows neither service. The conversion of `AgentParts` adds them.
#[tokio::test]
async fn the_signer_and_the_workload_api_answer_after_from_settings() -> Result {
    let directory = tempfile::tempdir()?;
    let authority = Authority::create(CLUSTER.parse()?, &Validity::days(certs::AUTHORITY_DAYS)?)?;
    authority.save(directory.path())?;
    let request = certs::Request::new(Kind::Agent, "a1".parse()?, Validity::days(30)?);
    authority.issue(&request)?.save(directory.path())?;
    let pki = Pki::of(Authority::load(directory.path())?);
    let proxy = Node::proxy(proxy_config(&pki, "proxy-1")?).await?;

    let file = directory.path().join("agent.toml");
    let text = format!(
        "role = 'agent'\nagent.proxies = '{}'\n\
         tls = {{ ca = 'ca.pem', cert = 'a1.pem', key = 'a1.key' }}\n\
         [[workload]]\nname = 'web'\nwho = ['user:alice']\n",
        proxy.quic_addr()?
    );
    fs::write(&file, text)?;
    let sources = Sources {
        file: Some(file),
        ..Sources::default()
    };
    let mut settings = config::load(&sources)?.into_settings();
    settings.serve_renewals(Arc::new(authority), 30);
    let _agent = Agent::from_settings(settings, AgentParts::new())?;
    proxy.agent_connections(1).await?;

    let alice = pki.issue(Kind::User, "alice")?;
    let user = quic::connect(proxy.quic_addr()?, &alice, ALPN_USER).await?;
    let open = async |target| -> Result<_> {
        match quic::ask(&user.connection, &dial_frame(target, "a1")?).await? {
            (Answer::Opened(_), send, recv) => Ok(tokio::io::join(recv, send)),
            (Answer::Refused(refused), ..) => bail!("refused: {}", refused.message),
        }
    };

    // This also checks the new certificate.
    let stream = open(renewal::target()).await?;
    renewal::renew(stream, &alice, &WallClock::system()).await?;

    let stream = open(format!("service:{}", workload::SERVICE).parse()?).await?;
    let agent = "a1".parse()?;
    let tls = certs::user_to_agent_config(&alice, workload::ALPN, &agent, certs::system_time())?;
    let stream = TlsConnector::from(Arc::new(tls))
        .connect(workload::SERVICE.try_into()?, stream)
        .await?;
    let request = Request::get("/v1/workloads")
        .header(header::HOST, workload::SERVICE)
        .body(Full::default())?;
    let (response, _connection) = fetch::send(stream, request).await?;
    ensure!(response.status().is_success(), "{}", response.status());
    let list: WorkloadList = serde_json::from_slice(&fetch::read_body(response, 1024).await?)?;
    ensure!(list.workloads == ["web".parse()?], "{list:?}");
    Ok(())
}
