//! `[agent]` and `[[service]]`

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use certs::Credentials;
use mesh_proto::allow::{AllowList, AllowRule};
use mesh_proto::name::{NodeName, ServiceName};
use mesh_proto::resume::TIMEOUT_MAX;
use mesh_proto::target::{DialTarget, IpProtocol, Target};
use mesh_proto::wire::Protocol;

use super::common::{CommonConfig, drain_deadline};
use super::health::{HealthCheck, check_statuses, health_check};
use crate::WarningKind;
use crate::checker::Checker;
use crate::declare::settings;
use crate::errors::quoted;
use crate::full_key::{FullKey, key, name};
use crate::key::Effect;
use crate::reload::Reloaded;
use crate::role::Role;
use crate::setting::Setting;
use crate::spec::AgentSpec;
use crate::values::{
    allow_list, boolean, directory, duration, host_field, integer, listen_address, name, parsed_by,
    proxy_addresses, seconds, string, strings, why_unconnectable, word,
};

const NO_TARGETS_WARNING: &str = "nothing is allowed: this agent connects, and refuses every dial; \
    list its targets, as in --allow 127.0.0.1:22 or allow = [\"127.0.0.1:22\"]";

settings! {
    /// The configuration of an agent: `[agent]`, and its services.
    #[derive(Debug, Clone)]
    #[non_exhaustive]
    pub struct AgentConfig from AgentSection;

    required {
        /// A proxy or load balancer to dial first, or several; it announces the other proxies.
        ///
        /// A name is resolved at every attempt, and its addresses are tried in order.
        proxies: Vec<String> => proxy_addresses(64)
            .not_empty()
            .and_then(require_connectable)
            .shown(|proxies| strings(proxies))
            .example(r#"["lb.example.com:7443"]"#)
            .hint("a load balancer or the proxies themselves")
            .live(),
    }
    optional {
        /// The number of proxies to connect to; 0 is every proxy.
        connection_count: Option<u32> = None =>
            integer(0..=1024).optional().if_absent("as the proxies announce, else 0").live(),
        /// The only targets that this agent may dial.
        ///
        /// An empty list causes a warning when a config is loaded.
        allow: AllowList = AllowList::default() =>
            allow_list().if_absent("the addresses of the services").live(),
        /// Whether the open streams that this agent no longer allows end at once.
        ///
        /// Otherwise they [end after 60 s](security.md#revoking-access), in which you can repair a mistake over ssh.
        end_revoked: bool = false => boolean().live(),
        /// The longest time for which the agent keeps a stream that has lost its path; `"0s"` turns resuming off.
        ///
        /// The connection to the target stays open meanwhile, with its locks. A user's `--resume` can only shorten the time.
        resume_timeout: Duration = seconds(600) => duration(Duration::ZERO..=TIMEOUT_MAX).live(),
        /// Whether the agent moves connections, so that the proxies hold even shares.
        ///
        /// It matters only with fewer connections than proxies. With `false`, the agent keeps the proxy that it
        /// has reached, such as its nearest one, until that drains or is lost.
        rebalance: Option<bool> = None =>
            boolean().optional().if_absent("as the proxies announce, else `true`").example("true").live(),
    }
    other_keys {
        /// The time for which streams continue after a signal; they are then cut.
        drain_deadline: Duration => drain_deadline(),
        /// The state directory, in place of the default one. An agent that enrols needs it to keep its identity.
        ///
        /// The agent saves renewed certificates there if its files are read-only, and remembers where it last connected.
        /// It creates the directory. Give each agent its own, or use the
        /// [default](../operate/running.md#the-state-directory).
        state_dir: Option<PathBuf> => directory().optional().example(r#""state""#),
        /// A label that gives each service the longer names of Kubernetes in developer sessions.
        ///
        /// With "shop", the service `db` is also `db.shop`, `db.shop.svc` and `db.shop.svc.cluster.local`.
        namespace: Option<NodeName> => name("a namespace").optional().example(r#""shop""#).live(),
    }
    other_fields {
        /// The settings that both roles have.
        common: CommonConfig,
        /// The services that the agent announces.
        services: Vec<ServiceConfig>,
    }
}

settings! {
    /// A service that an agent announces by name.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct ServiceConfig from ServiceSection;

    required {
        /// The name in `service:NAME`, unique on this agent.
        name: ServiceName => name("a service name").example(r#""web""#).live(),
        /// The target that the agent dials: `host:port`, `[v6]:port` or `unix:/path`.
        ///
        /// If `agent.allow` is set, it must permit the target.
        address: Target => service_address().example(r#""127.0.0.1:8125""#).live(),
    }
    optional {
        /// The protocol of the target, which the agent announces to the proxies.
        ///
        /// A service with `udp` is dialled as `udp:service:NAME`.
        protocol: Protocol = Protocol::Tcp =>
            word([("tcp", Protocol::Tcp), ("http", Protocol::Http), ("https", Protocol::Https), ("udp", Protocol::UDP)]).live(),
    }
    other_keys {
        /// The port of the service in developer sessions.
        ///
        /// A service at a Unix socket needs it to appear there.
        port: Option<u16> => integer(1..=65535).optional().if_absent("the port of `address`").example("80").live(),
        /// Further host names of the service in developer sessions.
        ///
        /// A TCP and a UDP service may have the same one.
        aliases: Vec<String> =>
            host_name().list().at_most(32, "remove some").or(Vec::new()).example(r#"["www.internal"]"#).live(),
        /// The address at which the agent accepts clients of its own network, so that intercepts apply to them.
        ///
        /// Clients are not authenticated, and fail while the agent is down: use it for development and staging.
        listen: Option<SocketAddr> => listen_address().optional().example(r#""0.0.0.0:8080""#).live(),
        /// The health check: a path to request with GET, or `"tcp"` to connect only.
        ///
        /// Among the agents of a pattern, proxies skip one whose check fails while that of another passes.
        check: Option<HealthCheck> => health_check().optional().example(r#""/healthz""#).live(),
        /// The `Host` of the health check, and its TLS server name.
        check_host: Option<String> =>
            host_field("shop.example.com").optional().if_absent("`address`").example(r#""shop.example.com""#).live(),
        /// The statuses with which the health check passes.
        ///
        /// Examples: `"401"`, `"200-399"`, `"3xx"`. A redirect is not followed.
        check_status: Option<Vec<RangeInclusive<u16>>> =>
            check_statuses().optional().if_absent("2xx").example(r#"["2xx", "401"]"#).live(),
    }
}

impl AgentConfig {
    /// Configures an agent with the identity in `credentials` that dials `proxies`. It has no services
    /// and allows no target.
    #[must_use]
    pub fn new(credentials: Arc<Credentials>, proxies: Vec<String>) -> Self {
        let common = CommonConfig::new(credentials);
        Self::with_defaults(proxies, common, Vec::new())
    }
}

impl ServiceSection {
    /// Reports a `[[service]]` that the agent's own service `name`, which `section` enables, would hide.
    pub(super) fn reserve(check: &mut Checker<'_>, services: &[Self], name: &str, section: &str) {
        let has_name = |service: &Self| service.name.as_ref().is_some_and(|it| it.as_str() == name);
        if let Some(index) = services.iter().position(has_name) {
            check.error(
                &key!(service[index].name),
                format!("\"{name}\" is reserved for {section}"),
                "choose another name",
            );
        }
    }
}

impl AgentSpec {
    /// Returns these settings with the changes of `new` that a running agent can apply. `new` has the same
    /// identity.
    pub fn apply_reload(&self, mut new: Self) -> (Self, Reloaded) {
        let mut report = Reloaded::default();
        self.reload_common(&mut new.base.common, &new.deny, Role::Agent, &mut report);
        self.reload_keys(&mut new.base, "agent", &mut report);
        report.compare(
            "service".into(),
            Effect::AtOnce,
            &self.services,
            &mut new.base.services,
        );
        self.reload_other_keys(&mut new, &mut report);
        (new, report)
    }
}

impl AgentSection {
    pub(super) fn validate(
        mut self,
        check: &mut Checker<'_>,
        common: Option<CommonConfig>,
        services: Vec<ServiceSection>,
    ) -> Option<AgentConfig> {
        check_unique_names(
            check,
            &key!(service),
            services.iter().map(|service| &service.name),
        );
        let services: Vec<_> = services.into_iter().map(ServiceSection::build).collect();
        let allow = self.allow.as_mut()?;
        for (index, service) in services.iter().enumerate() {
            let Some(ServiceConfig {
                address, protocol, ..
            }) = service
            else {
                continue;
            };
            let address = &protocol.ip_protocol().to(address);
            if address.protocol == IpProtocol::Udp && matches!(address.target, Target::Unix(_)) {
                let what = "is a Unix socket, and the protocol is udp";
                check.error(
                    &key!(service[index].address),
                    what,
                    "write host:port, or another protocol",
                );
            } else if !check.is_set(&key!(agent.allow)) {
                // The text of a target is the rule that permits only that target.
                allow.0.extend(address.to_string().parse::<AllowRule>());
            } else if !may_permit(allow, address) {
                check.error(
                    &key!(service[index].address),
                    format!("\"{address}\" is not permitted by agent.allow"),
                    format!("add \"{address}\" to agent.allow"),
                );
            }
        }
        check.show(&key!(agent.allow), strings(&allow.0));
        if allow.0.is_empty() && !check.is_set(&key!(kubernetes.access)) {
            check.warn_of(
                WarningKind::NoTargets,
                &key!(agent.allow),
                NO_TARGETS_WARNING,
            );
        }
        let common = CommonConfig {
            drain_deadline: self.drain_deadline?,
            ..common?
        };
        self.build(common, services.into_iter().collect::<Option<_>>()?)
    }
}

pub(super) fn check_unique_names<'a, T: Ord + std::fmt::Display + 'a>(
    check: &mut Checker<'_>,
    list: &FullKey,
    names: impl Iterator<Item = &'a Option<T>>,
) {
    let mut indexes = BTreeMap::new();
    for (index, name) in names.enumerate() {
        if let Some(name) = name
            && let Some(first) = indexes.insert(name, index)
        {
            check.error(
                &list.index(index).entry(name!(service, name)),
                format!("\"{name}\" is the name of {list}[{first}] too"),
                format!("give every {list} a name of its own"),
            );
        }
    }
}

/// Host names are not checked, because they are resolved only when they are dialled.
fn may_permit(allow: &AllowList, DialTarget { protocol, target }: &DialTarget) -> bool {
    match target {
        Target::Address(_) | Target::Unix(_) => allow.permits(*protocol, target),
        Target::Host { .. } | Target::Service(_) => true,
    }
}

/// Rejects a list in which no address can be dialled.
fn require_connectable(
    check: &mut Checker<'_>,
    key: &FullKey,
    proxies: Vec<String>,
) -> Option<Vec<String>> {
    if proxies.iter().any(|text| why_unconnectable(text).is_none()) {
        return Some(proxies);
    }
    let first = proxies.first()?;
    let what = format!("{} cannot be dialled", quoted(first));
    check.reject(&key.index(0), what, why_unconnectable(first)?)
}

fn service_address() -> Setting<Target> {
    const FORMS: &str = "write host:port, [v6]:port or unix:/path";
    parsed_by("an address", |text| {
        Target::parse_with_diagnosis(text).map_err(|error| format!("{}; {FORMS}", error.cause))
    })
    .and_then(|check, key, target| match target {
        Target::Service(_) => check.reject(key, "is itself a service", FORMS),
        Target::Address(_) | Target::Host { .. } | Target::Unix(_) => Some(target),
    })
    .shown(Target::to_string)
}

fn host_name() -> Setting<String> {
    string("host name", |check, key, text| {
        if mesh_api::workload::is_host_name(text) {
            return Some(text.to_lowercase());
        }
        check.reject(
            key,
            format!("{} is not a host name", quoted(text)),
            "write it without a port or a star, as in \"www.internal\"",
        )
    })
}
