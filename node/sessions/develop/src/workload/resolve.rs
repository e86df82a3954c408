//! Answers the DNS queries of sessions, for the names that the agent may dial.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use axum::extract::{Path, Query, State};
use http::StatusCode;
use mesh_api::workload::names::{NameQuery, RecordKind, covers, is_localhost};
use mesh_api::workload::{DNS_SETTINGS, HOST_ALIASES, Workload};
use mesh_config::{AgentConfig, SessionsConfig};
use mesh_io::dns::{self, Transport};
use mesh_io::net::Network;
use mesh_proto::name::NodeName;
use mesh_proto::target::{HostName, Target};
use mesh_quic::random::Random;
use rand::RngExt as _;
use simple_dns::rdata::RData;
use simple_dns::{
    CLASS, Name, Packet, PacketFlag, Question, RCODE, ResourceRecord, TYPE, header_buffer,
};

use super::{Developer, RequestError};
use crate::kubernetes::PodContents;
use crate::remedy::Remedy;

/// The longest wait for the resolver of this host.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The most addresses in an answer.
const ADDRESSES_MAX: usize = 1024;

/// Returns the names that the agent resolves.
pub(super) fn patterns(agent: &AgentConfig) -> impl Iterator<Item = String> {
    let of_services = agent
        .services
        .iter()
        .filter_map(|service| match &service.address {
            Target::Host { host, .. } => Some(host.to_string()),
            Target::Address(_) | Target::Unix(_) | Target::Service(_) => None,
        });
    agent
        .allow
        .name_patterns()
        .chain(of_services)
        .filter(|pattern| !is_localhost(pattern))
}

/// Adds the settings by which a workload in `namespace` resolves names. Call it after `resolves` is set. It blocks.
pub(super) fn add_settings(
    document: &mut Workload,
    agent: &AgentConfig,
    sessions: &SessionsConfig,
    namespace: Option<&NodeName>,
    pod: &PodContents,
) {
    let config = std::fs::read(dns::CONFIG_PATH).unwrap_or_default();
    let config = String::from_utf8_lossy(&config);
    let of_host = in_namespace(&dns::search_domains(&config), namespace);
    let inherited = of_host.iter().filter(|_| !pod.has_own_dns);
    let mut uncovered = Vec::new();
    for domain in inherited.chain(&pod.search_domains) {
        match search_domain(&document.resolves, domain) {
            Some(domain) if document.search_domains.contains(&domain) => {}
            Some(domain) => document.search_domains.push(domain),
            None if pod.search_domains.contains(domain) => {
                uncovered.push(format!("the search domain {domain}"));
            }
            None => {}
        }
    }
    // Other pods query these servers only while that of the cluster fails.
    for server in pod.name_servers.iter().filter(|_| pod.has_own_dns) {
        let address = SocketAddr::new(*server, dns::PORT);
        if agent.allow.permits_address(address) {
            document.name_servers.push(*server);
        } else {
            uncovered.push(format!("the name server {address}"));
        }
    }
    if !uncovered.is_empty() {
        let why = format!(
            "{} does not cover {}",
            Remedy::Allow.name(),
            uncovered.join(" or ")
        );
        document.withheld.insert("dnsConfig".into(), why);
    }
    if pod.has_own_dns || !pod.search_domains.is_empty() {
        let why = "the pod's dnsConfig needs a session of version 0.3.0 or later with a network namespace";
        document.withheld.insert(DNS_SETTINGS.into(), why.into());
    }
    document.host_aliases.clone_from(&pod.host_aliases);
    // The config overrides the pod.
    for name in agent
        .services
        .iter()
        .flat_map(|service| sessions.host_names(&service.name))
    {
        document.host_aliases.remove(&name);
    }
    if !document.host_aliases.is_empty() {
        let names = Vec::from_iter(document.host_aliases.keys().map(String::as_str)).join(", ");
        let why = format!(
            "need a session of version 0.3.0 or later with a network namespace; otherwise {names} must be in service.aliases or your /etc/hosts"
        );
        document.withheld.insert(HOST_ALIASES.into(), why);
    }
}

/// Returns `domain` in its normal form, if it contains names of `patterns`.
fn search_domain(patterns: &[String], domain: &str) -> Option<String> {
    let domain = domain.parse::<HostName>().ok()?;
    let below = format!(".{domain}");
    patterns
        .iter()
        .any(|pattern| pattern.ends_with(&below) || covers(pattern, &below))
        .then(|| domain.to_string())
}

/// Replaces the namespace of the agent's pod, whose domain precedes `svc.CLUSTER`.
fn in_namespace(domains: &[&str], namespace: Option<&NodeName>) -> Vec<String> {
    let replace = |domain: &&str| match (domain.split_once('.'), namespace) {
        (Some((_, parent)), Some(namespace))
            if parent.starts_with("svc.") && domains.contains(&parent) =>
        {
            format!("{namespace}.{parent}")
        }
        _ => (*domain).to_owned(),
    };
    domains.iter().map(replace).collect()
}

/// Returns a DNS message that has only a response code and answers.
pub(super) async fn answer(
    State(developer): State<Developer>,
    Path(workload): Path<String>,
    Query(query): Query<NameQuery>,
) -> Result<Vec<u8>, RequestError> {
    developer.workload(&workload)?;
    let agent = &developer.agent;
    let is_covered =
        |name: &HostName| patterns(&agent.config()).any(|pattern| covers(&pattern, name.as_str()));
    let Some(name) = query.name.parse().ok().filter(is_covered) else {
        let message = format!(
            "{} does not resolve this name: add a rule for it to {}",
            agent.name,
            Remedy::Allow.name()
        );
        return Err(RequestError(StatusCode::FORBIDDEN, message));
    };
    let answering = async {
        match query.kind {
            RecordKind::Address => addresses(&*agent.network, &name).await,
            RecordKind::Srv => records(&name, TYPE::SRV).await,
            RecordKind::Txt => records(&name, TYPE::TXT).await,
        }
    };
    let answered = tokio::time::timeout(RESOLVE_TIMEOUT, answering).await;
    answered
        .unwrap_or_else(|elapsed| Err(elapsed.into()))
        .map_err(|error| {
            let message = format!("the name servers of {} have failed: {error}", agent.name);
            RequestError(StatusCode::BAD_GATEWAY, message)
        })
}

/// Uses the same resolver as a dial, with its hosts file and search domains.
async fn addresses(network: &dyn Network, name: &HostName) -> io::Result<Vec<u8>> {
    let mut reply = Packet::new_reply(0);
    let addresses = network.resolve(name.as_str(), 0).await.unwrap_or_default();
    if addresses.is_empty() {
        // The system's errors have no kind that distinguishes an unknown name from a failed server.
        let answer = records(name, TYPE::A).await?;
        let code = header_buffer::rcode(&answer).map_err(io::Error::other)?;
        *reply.rcode_mut() = if code == RCODE::NoError {
            RCODE::NameError
        } else {
            code
        };
    }
    for address in addresses.iter().take(ADDRESSES_MAX) {
        let data = match address.ip() {
            IpAddr::V4(ip) => RData::A(ip.into()),
            IpAddr::V6(ip) => RData::AAAA(ip.into()),
        };
        reply.answers.push(ResourceRecord::new(
            Name::new_unchecked(name.as_str()),
            CLASS::IN,
            0,
            data,
        ));
    }
    reply.build_bytes_vec_compressed().map_err(io::Error::other)
}

async fn records(name: &HostName, kind: TYPE) -> io::Result<Vec<u8>> {
    let mut query = Packet::new_query(Random::system().generator().random());
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions.push(Question::new(
        Name::new_unchecked(name.as_str()),
        kind.into(),
        CLASS::IN.into(),
        false,
    ));
    let query = query.build_bytes_vec().map_err(io::Error::other)?;
    let mut response = dns::exchange(&query, Transport::Udp).await?;
    if header_buffer::has_flags(&response, PacketFlag::TRUNCATION).map_err(io::Error::other)? {
        response = dns::exchange(&query, Transport::Tcp).await?;
    }
    let response = Packet::parse(&response).map_err(io::Error::other)?;
    let mut reply = Packet::new_reply(0);
    *reply.rcode_mut() = response.rcode();
    // Other records and sections may describe names that the agent does not resolve.
    reply.answers.extend(
        response
            .answers
            .into_iter()
            .filter(|record| record.rdata.type_code() == kind),
    );
    for record in &mut reply.answers {
        record.name = Name::new_unchecked(name.as_str());
    }
    reply.build_bytes_vec_compressed().map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_namespace_of_the_workload_replaces_that_of_the_agent() {
        for (domains, namespace, expected) in [
            (
                "mesh.svc.k8s svc.k8s k8s corp.test",
                Some("shop"),
                "shop.svc.k8s svc.k8s k8s corp.test",
            ),
            ("mesh.svc.k8s svc.k8s", None, "mesh.svc.k8s svc.k8s"),
            (
                "eu.svc.corp.test corp.test",
                Some("shop"),
                "eu.svc.corp.test corp.test",
            ),
        ] {
            let domains: Vec<_> = domains.split(' ').collect();
            let namespace: Option<NodeName> = namespace.map(|name| name.parse().unwrap());
            assert_eq!(
                in_namespace(&domains, namespace.as_ref()).join(" "),
                expected
            );
        }
    }
}
