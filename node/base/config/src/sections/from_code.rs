//! Checks the settings that a program has built or changed.
//!
//! This file has no bounds and no rules of its own. Each config struct writes its fields into a [`Checker`], whose
//! parsers read them as those of a file (`check_keys`). The result is the section that a load would have read, and the
//! section's own rules then apply to it. A new key of such a struct therefore needs no code here.
//!
//! Values that only a load can create, such as sites and workloads, were checked by that load.

use std::borrow::Cow;

use certs::DAYS_MAX;
use mesh_proto::grant::Grant;
use serde_json::{Value, json};

use super::agent::{AgentConfig, AgentSection};
use super::auth::IngressAuth;
use super::common::CommonConfig;
use super::grant::GrantSection;
use super::ingress::{IngressConfig, IngressSection, ListenerSection};
use super::ingress_kind::KindSection;
use super::ingress_port::{UdpSpec, read_port_count, read_targets};
use super::ingress_spec::IngressProtocol;
use super::proxy::{ProxyConfig, ProxySection};
use super::renewal::RenewalSettings;
use super::tls::{TlsSection, check_kind};
use super::{NodeConfig, RootSection, admin, check_certified, check_listeners, ingress_listeners};
use crate::checker::Checker;
use crate::errors::{ConfigErrors, Place, Report};
use crate::full_key::{FullKey, key};
use crate::origins::Origins;
use crate::role::Role;
use crate::settings::Settings;
use crate::values::integer;

impl Settings {
    /// Checks these settings with the bounds and the rules of a config file. It accepts all settings that a load has
    /// returned, reads neither files nor the clock, and takes time in proportion to the size of the settings.
    ///
    /// # Errors
    /// Returns all invalid values, each with its key as a file has it.
    #[doc(hidden)]
    pub fn check(&self) -> Result<(), ConfigErrors> {
        let spec = &self.0;
        let origins = Origins::default();
        let mut report = Report::default();
        // Only the validity of certificates depends on the time, and the handshake checks that.
        let check = &mut Checker::new(json!({}), &origins, &mut report, 0);

        check_common(check, spec.common(), self.role());
        check_renewal(check, &spec.renewal);
        let websocket = match &spec.base {
            NodeConfig::Proxy(proxy) => {
                check_proxy(check, proxy);
                spec.transport.check_urls(check, &key!(proxy.peers));
                Some(&spec.transport)
            }
            NodeConfig::Agent(agent) => {
                let mut agent = Cow::Borrowed(&**agent);
                if !spec.sessions.kubernetes.namespaces.is_empty() {
                    // A load repeats these rules for the cluster's own domain, which can exceed the limit of the list.
                    let rules = &mut agent.to_mut().allow.0;
                    rules.retain(|rule| {
                        let text = rule.to_string();
                        text.starts_with("unix:") || !text.contains(".svc.")
                    });
                }
                check_agent(check, &agent);
                spec.transport.check_urls(check, &key!(agent.proxies));
                None
            }
        };
        let listeners = ingress_listeners(check);
        check_listeners(check, listeners, Some(self.quic().listen), websocket);

        for error in &mut report.errors {
            error.place = Place::Code;
        }
        ConfigErrors::new(report.errors).map_or(Ok(()), Err)
    }
}

fn check_common(check: &mut Checker<'_>, common: &CommonConfig, role: Role) {
    let identity = common.credentials.identity();
    check_kind(check, &key!(tls.cert), "this", &common.credentials, role);
    check_certified(
        check,
        &key!(name),
        Some(common.name.clone()),
        &identity.name,
    );
    check_certified(
        check,
        &key!(cluster),
        Some(common.cluster.clone()),
        &identity.cluster,
    );

    // The role would only select defaults and warnings.
    let quic = common.quic.check_keys(check, &key!(quic));
    quic.validate(check, None);
    common.log.check_keys(check, &key!(log));
    if let Some(metrics) = &common.metrics {
        metrics.check_keys(check, &key!(metrics));
    }
    if let Some(config) = &common.admin {
        let mut section = config.check_keys(check, &key!(admin));
        section.auth = Some(config.auth.clone());
        admin::validate(check, &key!(admin), section);
    }
}

fn check_renewal(check: &mut Checker<'_>, renewal: &RenewalSettings) {
    TlsSection::renew().check(check, &key!(tls), &renewal.signer);
    if let Some((_, days)) = &renewal.serves {
        // No file has this value, so the error names the method that sets it.
        integer::<u32>(1..=DAYS_MAX.into())
            .declared(
                "serve_renewals",
                "The days for which a renewed certificate is valid.",
            )
            .check(check, &FullKey::ROOT, days);
    }
}

fn check_proxy(check: &mut Checker<'_>, proxy: &ProxyConfig) {
    const TABLE: &FullKey = &key!(proxy);
    check.assumes_snapshot = proxy.follow.is_some();
    let mut section = proxy.check_keys(check, TABLE);
    section.drain_deadline =
        ProxySection::drain_deadline().check(check, TABLE, &proxy.common.drain_deadline);
    section.check_rules(check);

    RootSection::trust().check_len(check, &FullKey::ROOT, proxy.trust.len());
    RootSection::grant().check_len(check, &FullKey::ROOT, proxy.grants.len());
    for (table, grant) in add_tables(check, &key!(grant), &proxy.grants) {
        check_grant(check, &table, grant);
    }
    if !proxy.ingresses.is_empty() {
        RootSection::ingress().check_len(check, &FullKey::ROOT, proxy.ingresses.len());
    }
    for (table, ingress) in add_tables(check, &key!(ingress), &proxy.ingresses) {
        check_ingress(check, &table, ingress);
    }
}

fn check_agent(check: &mut Checker<'_>, agent: &AgentConfig) {
    const TABLE: &FullKey = &key!(agent);
    let section = agent.check_keys(check, TABLE);
    AgentSection::drain_deadline().check(check, TABLE, &agent.common.drain_deadline);
    // Only a load derives an absent list from the services. An empty one refuses them.
    check.set_if_absent(&key!(agent.allow), json!([]));

    if !agent.services.is_empty() {
        RootSection::service().check_len(check, &FullKey::ROOT, agent.services.len());
    }
    let services = add_tables(check, &key!(service), &agent.services)
        .into_iter()
        .map(|(table, service)| service.check_keys(check, &table))
        .collect();
    section.validate(check, None, services);
}

/// The patterns are not parsed again: their types admit only valid ones, and their texts can name sets.
fn check_grant(check: &mut Checker<'_>, table: &FullKey, grant: &Grant) {
    GrantSection::who().check_len(check, table, grant.who.len());
    if let Some(agents) = &grant.agents {
        GrantSection::agents().check_len(check, table, agents.len());
        check.replace(&key!(table as grant, agents), Value::Null);
    }
    if let Some(targets) = &grant.targets {
        GrantSection::targets().check_len(check, table, targets.len());
        check.replace(&key!(table as grant, targets), Value::Null);
    }
    let section = GrantSection {
        who: Some(grant.who.clone()),
        may: GrantSection::may().check(check, table, &grant.may),
        agents: Some(grant.agents.clone()),
        targets: Some(grant.targets.clone()),
    };
    section.validate(check, table);
}

/// The rules of single methods of `auth` do not apply: an ingress with a method that it cannot use accepts no client.
fn check_ingress(check: &mut Checker<'_>, table: &FullKey, ingress: &IngressConfig) -> Option<()> {
    let listener = ingress.check_keys(check, table);
    ingress.kind_keys.check_keys(check, table);

    // The rules between listeners read these keys, whose values are in several fields.
    let kind = match ingress.protocol {
        IngressProtocol::Http => "http",
        IngressProtocol::Sites { .. } => "sites",
        IngressProtocol::Socks5(_) => "socks5",
        IngressProtocol::Connect(_) => "connect",
        IngressProtocol::Tcp(_) => "tcp",
        IngressProtocol::Udp(_) => "udp",
    };
    let range = ingress.range();
    check.replace(&key!(table as ingress, kind), kind.into());
    check.replace(
        &key!(table as ingress, listen),
        range.without_protocol().into(),
    );
    if !ingress.can_accept_nodes() {
        check.replace(&key!(table as ingress, auth.client_ca), Value::Null);
    }

    ListenerSection::listen().read(check, table)?;
    let kind = KindSection::kind().read(check, table)?;
    read_port_count(check, table, kind)?;
    if ingress.auth == IngressAuth::Open {
        let kind = Some(kind);
        IngressSection { kind, listener }.permit_open(check, table);
    }
    if let IngressProtocol::Udp(udp) = &ingress.protocol {
        KindSection::idle_timeout().check(check, table, &udp.idle_timeout);
    }
    if let IngressProtocol::Tcp(ports) | IngressProtocol::Udp(UdpSpec { ports, .. }) =
        &ingress.protocol
    {
        check.replace(
            &key!(table as ingress, target),
            ports.targets.to_string().into(),
        );
        read_targets(check, table, range.protocol)?;
    }
    Some(())
}

/// Writes a list with an empty table for each entry, and returns the entries with the keys of their tables.
fn add_tables<'a, T>(
    check: &mut Checker<'_>,
    list: &FullKey,
    entries: &'a [T],
) -> Vec<(FullKey, &'a T)> {
    check.replace(list, vec![json!({}); entries.len()].into());
    let keys = (0..).map(|index| list.index(index));
    keys.zip(entries).collect()
}
