//! Finds the agent and the target of a request.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use mesh_api::kube;
use mesh_config::AgentSelector;
use mesh_proto::name::{AgentRef, Cluster};
use mesh_proto::target::{HostName, InvalidTarget, Target};

use super::{Gateway, GatewayError};

/// Converts a requested host, which can be an IP address with or without brackets. It never yields `unix:` or `service:`.
pub(super) fn requested(host: &str, port: u16) -> Result<Target, GatewayError> {
    let bracketed = host.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
    let address = match bracketed {
        Some(address) => address.parse::<Ipv6Addr>().map(IpAddr::from),
        None => host.parse(),
    };
    let target = match address {
        Ok(address) => Target::address(SocketAddr::new(address, port)),
        Err(_) => host.parse().and_then(|host| Target::host(host, port)),
    };
    Ok(target?)
}

/// Returns the first of: the agents of the port; the agent in the user name; the agent in the requested host.
pub(super) fn select(
    gateway: &impl Gateway,
    user: &[u8],
    requested: Target,
) -> Result<(AgentSelector, Target), GatewayError> {
    if let Some(agents) = gateway.agents() {
        return Ok((agents, requested));
    }
    if let Some(agent) = in_user_name(user)? {
        return Ok((AgentSelector::One(agent), requested));
    }
    if let Target::Host { host, port } = &requested
        && let Some((agent, target)) = in_host(host, *port, |name| gateway.is_cluster(name))
    {
        if kube::is_target(&target) {
            return Err(GatewayError::NotAllowed(
                "service:kube has no host name here, because each page in a browser could use your rights in Kubernetes: use `mesh kube login`",
            ));
        }
        return Ok((AgentSelector::One(agent), target));
    }
    Err(GatewayError::AgentMissing(requested))
}

fn in_user_name(user: &[u8]) -> Result<Option<AgentRef>, GatewayError> {
    if matches!(user, b"" | b"-") {
        return Ok(None);
    }
    let name = String::from_utf8_lossy(user).to_ascii_lowercase();
    // The error does not quote the name, which could be a misplaced secret.
    let agent = name.strip_suffix('.').unwrap_or(&name).parse();
    agent.map(Some).map_err(|_| {
        GatewayError::BadTarget(
            "the user name for the proxy is not an agent: write one such as a1, or - for none"
                .into(),
        )
    })
}

/// Reads `AGENT.CLUSTER` or `SERVICE.AGENT.CLUSTER`. The longest name of a cluster decides.
fn in_host(
    host: &HostName,
    port: u16,
    is_cluster: impl Fn(&Cluster) -> bool,
) -> Option<(AgentRef, Target)> {
    let is_cluster = |name: &str| name.parse().is_ok_and(|name| is_cluster(&name));
    let host = host.as_str();
    let (first, rest) = host.split_once('.').filter(|_| !is_cluster(host))?;
    if is_cluster(rest) {
        let target = Target::Address((Ipv4Addr::LOCALHOST, port).into());
        return Some((host.parse().ok()?, target));
    }
    rest.split_once('.').filter(|(_, name)| is_cluster(name))?;
    Some((rest.parse().ok()?, Target::Service(first.parse().ok()?)))
}

impl From<InvalidTarget> for GatewayError {
    fn from(error: InvalidTarget) -> Self {
        Self::BadTarget(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn requested_hosts_become_targets() {
        for (host, port, expected) in [
            ("10.0.0.7", 80, Some("10.0.0.7:80")),
            ("::1", 80, Some("[::1]:80")),
            ("[2001:DB8::7]", 80, Some("[2001:db8::7]:80")),
            ("::ffff:10.0.0.7", 80, Some("10.0.0.7:80")),
            ("Git.Internal.", 443, Some("git.internal:443")),
            ("[10.0.0.7]", 80, None),
            ("fe80::1%eth0", 80, None),
            ("127.1", 80, None),
            ("db", 0, None),
            ("", 80, None),
            ("service", 80, None),
            ("service:web", 80, None),
            ("unix:/run/db.sock", 80, None),
            ("a\r\nb", 80, None),
        ] {
            let target = requested(host, port).ok().map(|it| it.to_string());
            assert_eq!(target.as_deref(), expected, "{host}");
        }
    }

    #[test]
    fn host_names_select_agents() {
        let clusters = ["example.com", "b.example.com", "other.org"];
        for (host, expected) in [
            ("a1.example.com", Some("a1.example.com/127.0.0.1:22")),
            ("A1.Example.COM.", Some("a1.example.com/127.0.0.1:22")),
            ("web.a1.example.com", Some("a1.example.com/service:web")),
            ("db.b.example.com", Some("db.b.example.com/127.0.0.1:22")),
            ("web.db.b.example.com", Some("db.b.example.com/service:web")),
            ("db.other.org", Some("db.other.org/127.0.0.1:22")),
            ("example.com", None),
            ("b.example.com", None),
            ("x.web.a1.example.com", None),
            ("a_1.example.com", None),
            ("a1.example.org", None),
            ("a1", None),
        ] {
            let found = in_host(&host.parse().unwrap(), 22, |name| {
                clusters.contains(&name.as_str())
            });
            let found = found.map(|(agent, target)| format!("{agent}/{target}"));
            assert_eq!(found.as_deref(), expected, "{host}");
        }
    }

    #[test]
    fn user_names_select_agents() {
        for (user, expected) in [
            ("", None),
            ("-", None),
            ("a1", Some("a1")),
            ("DB.b.example.com.", Some("db.b.example.com")),
        ] {
            let agent = in_user_name(user.as_bytes()).unwrap();
            assert_eq!(agent.as_ref().map(AgentRef::as_str), expected);
        }
        for user in ["web-*", "s3cret/+"] {
            let error = in_user_name(user.as_bytes()).unwrap_err().to_string();
            assert!(!error.contains(user), "{error}");
        }
    }
}
