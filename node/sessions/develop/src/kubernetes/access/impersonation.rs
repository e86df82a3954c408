//! Who a principal is in Kubernetes, and the header fields that state it.

use std::collections::BTreeSet;

use http::header::AUTHORIZATION;
use http::{HeaderValue, Method, Request, StatusCode, Uri, Version};
use http_body::Body;
use mesh_api::kube::NAME_PREFIX;
use mesh_config::AccessRule;
use mesh_io::http::hop_by_hop;
use mesh_proto::actor::Actor;
use mesh_proto::name::NodeName;
use mesh_proto::principal::Principal;

use crate::remedy::Remedy;

/// A user and its groups, without the prefix.
#[derive(Debug)]
pub(super) struct Impersonation {
    user: NodeName,
    groups: BTreeSet<String>,
}

/// The agent's own answer to a request.
#[derive(Debug)]
pub(super) struct Refusal {
    pub(super) status: StatusCode,
    pub(super) message: String,
}

impl Impersonation {
    /// A user of another cluster arrives as the principal of that cluster, and is therefore refused.
    pub(super) fn of(who: &Actor, rules: &[AccessRule], agent: &NodeName) -> Result<Self, Refusal> {
        let Principal::User(user) = &who.principal else {
            return Err(Refusal::forbidden(format!(
                "{who} is not a user of the cluster of the agent {agent}: run `mesh kube login` with the identity of one"
            )));
        };
        let matching: Vec<_> = rules.iter().filter(|rule| who.is_in(&rule.who)).collect();
        if matching.is_empty() {
            return Err(Refusal::forbidden(format!(
                "{} may not use Kubernetes through the agent {agent}: add the user to {}",
                who.describe(),
                Remedy::KubectlUsers.name()
            )));
        }
        let groups = matching.iter().flat_map(|rule| &rule.groups);
        Ok(Self {
            user: user.clone(),
            groups: groups.cloned().collect(),
        })
    }

    pub(super) fn has_groups_of(&self, other: &Self) -> bool {
        other.groups.is_subset(&self.groups)
    }

    /// Converts a client's request to one for the API server, which still lacks the agent's token.
    pub(super) fn apply<B: Body>(&self, request: Request<B>) -> Result<Request<B>, Refusal> {
        let (mut head, body) = request.into_parts();
        let headers = &mut head.headers;
        if let Some(name) = headers
            .keys()
            .find(|name| name.as_str().starts_with("impersonate-"))
        {
            return Err(Refusal::forbidden(format!(
                "the request has the field {name}, and the mesh sets the identity itself: remove --as and --as-group"
            )));
        }
        // A successful CONNECT would be followed by raw bytes.
        let path = head.uri.path_and_query();
        let path = path.filter(|_| head.method != Method::CONNECT);
        let path = path.ok_or_else(|| Refusal::bad_request("CONNECT is not supported"))?;
        if hop_by_hop::has_unknown_coding(headers) {
            return Err(Refusal::bad_request(
                "only the transfer coding `chunked` is supported",
            ));
        }
        let upgrade = hop_by_hop::wanted_upgrade(headers, head.version);
        hop_by_hop::remove_overridden_length(headers);
        hop_by_hop::to_target(headers, head.version, upgrade, !body.is_end_stream());
        headers.remove(AUTHORIZATION);
        // Only now, so that the client's `Connection` cannot remove these fields.
        headers.insert("impersonate-user", prefixed(self.user.as_str())?);
        for group in &self.groups {
            headers.append("impersonate-group", prefixed(group)?);
        }
        head.uri = Uri::from(path.clone());
        head.version = Version::HTTP_11;
        Ok(Request::from_parts(head, body))
    }
}

impl Refusal {
    pub(super) fn forbidden(message: String) -> Self {
        Self {
            status: StatusCode::FORBIDDEN,
            message,
        }
    }

    fn bad_request(message: &str) -> Self {
        Self {
            status: StatusCode::BAD_REQUEST,
            message: message.to_owned(),
        }
    }
}

fn prefixed(name: &str) -> Result<HeaderValue, Refusal> {
    HeaderValue::try_from(format!("{NAME_PREFIX}{name}"))
        .map_err(|_| Refusal::forbidden(format!("{name:?} cannot be sent to Kubernetes")))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn impersonation(who: &str) -> Result<Impersonation, Refusal> {
        let rule = |who: &str, group: &str| AccessRule {
            who: vec![who.parse().unwrap()],
            groups: vec![group.to_owned()],
        };
        let rules = [
            rule("user:a*", "devs"),
            rule("user:alice", "system:masters"),
            rule("user:bob", "ops"),
            rule("group:oncall", "viewers"),
            // The config rejects these.
            rule("agent:*", "devs"),
            rule("token:*", "devs"),
            rule("cluster:*", "devs"),
            rule("ingress:*", "devs"),
        ];
        Impersonation::of(
            &Actor::from_list(who).unwrap(),
            &rules,
            &"prod".parse().unwrap(),
        )
    }

    fn forwarded(method: &str, fields: &[(&str, &str)]) -> Result<Vec<String>, StatusCode> {
        let mut request = Request::builder().method(method).uri("/api");
        for (name, value) in fields {
            request = request.header(*name, *value);
        }
        let request = request.body(String::new()).unwrap();
        let request = impersonation("user:alice").unwrap().apply(request);
        let request = request.map_err(|refusal| refusal.status)?;
        let fields = request.headers().iter();
        let mut fields: Vec<_> = fields
            .map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()))
            .collect();
        fields.sort();
        Ok(fields)
    }

    #[test]
    fn only_users_with_a_rule_are_impersonated() {
        assert!(impersonation("user:anna").is_ok());
        for who in [
            "user:carol",
            "agent:alice",
            "token:alice",
            "cluster:b.example.com",
            "ingress:127.0.0.1:8443",
        ] {
            let refusal = impersonation(who).unwrap_err();
            assert_eq!(refusal.status, StatusCode::FORBIDDEN, "{who}");
        }
    }

    #[test]
    fn a_group_selects_rules_and_is_not_passed_on() {
        let groups = |who| Vec::from_iter(impersonation(who).unwrap().groups);
        assert_eq!(groups("user:carol,group:oncall"), ["viewers"]);
        assert_eq!(groups("user:bob,group:oncall,group:x"), ["ops", "viewers"]);
        let refusal = impersonation("user:oncall,group:ops").unwrap_err();
        assert!(refusal.message.contains("(in group:ops)"), "{refusal:?}");
    }

    #[test]
    fn clients_cannot_change_the_impersonation() {
        let expected = [
            "impersonate-group: mesh:devs",
            "impersonate-group: mesh:system:masters",
            "impersonate-user: mesh:alice",
        ];
        for fields in [
            &[][..],
            &[("Authorization", "Bearer own")],
            &[("Connection", "Impersonate-User, impersonate-group")],
            &[("Connection", "upgrade"), ("Upgrade", "h2c")],
        ] {
            assert_eq!(forwarded("GET", fields).unwrap(), expected, "{fields:?}");
        }
        for name in ["User", "Group", "Uid", "Extra-Scopes"] {
            let name = format!("Impersonate-{name}");
            let fields = [(name.as_str(), "admin"), ("Connection", name.as_str())];
            assert_eq!(forwarded("GET", &fields), Err(StatusCode::FORBIDDEN));
        }
        assert_eq!(forwarded("CONNECT", &[]), Err(StatusCode::BAD_REQUEST));
    }
}
