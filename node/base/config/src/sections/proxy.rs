//! `[proxy]`

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use certs::Credentials;
use mesh_proto::allow::AllowList;
use mesh_proto::grant::Grant;
use mesh_proto::name::{Generation, Group, NodeName};
use mesh_proto::remedy::Remedy;
use serde_json::json;

use super::common::{CommonConfig, DEFAULT_DRAIN_DEADLINE, drain_deadline};
use super::ingress::IngressConfig;
use super::quic::IDENTITY_LIMIT_KEY;
use super::trust::{self, TrustConfig};
use super::{ingress_spec, site_table};
use crate::checker::Checker;
use crate::declare::settings;
use crate::full_key::key;
use crate::key::Effect;
use crate::reload::{IngressChanges, Reloaded};
use crate::role::Role;
use crate::setting::Setting;
use crate::sharing::{FOLLOW_KEY, SERVE_KEY};
use crate::spec::ProxySpec;
use crate::store_url::StoreUrl;
use crate::units::format_duration;
use crate::values::{
    allow_list, boolean, directory, duration, integer, millis, name, path, proxy_addresses,
    seconds, word,
};

/// The default of `proxy.group` in files; a program must choose a group.
pub(super) const DEFAULT_GROUP: &str = "default";

settings! {
    /// The configuration of a proxy: `[proxy]`, and its other sections apart from sites.
    #[derive(Debug, Clone)]
    #[non_exhaustive]
    pub struct ProxyConfig from ProxySection;

    required {
        /// The deployment that this proxy belongs to; agents compare generations within it.
        group: Group => name("a group").if_absent(r#"`"default"`"#),
    }
    optional {
        /// The rollout number of the deployment; agents move to the highest one.
        ///
        /// An agent moves once it is connected to as many proxies of that generation as of older ones.
        generation: Generation = Generation(0) =>
            integer(0..=i64::MAX).map(Generation).shown(|generation| generation.0),
        /// Other proxies of the cluster; one is enough to discover the rest.
        ///
        /// A name may resolve to several proxies, and an address may be a load balancer. To find the proxies behind it,
        /// this proxy contacts it again after a second and then every 30 s, each time from another port. If your
        /// balancer hashes only the source address, list several peers.
        peers: Vec<String> = Vec::new() => proxy_addresses(256).live(),
        /// The longest time that `/readyz` waits for the agents and deny lists of all live peers.
        ///
        /// Agents and users wait for the deny lists too. It applies to a proxy that has or has had peers.
        join_deadline: Duration = seconds(10) => duration(Duration::ZERO..=seconds(600)),
        /// The time after a signal in which the proxy still serves while `/readyz` fails.
        ///
        /// A load balancer must notice within it. It must be under `drain_deadline`.
        drain_notice: Duration = seconds(5) => duration(Duration::ZERO..=seconds(3600)).live(),
        /// The time limit of a dial, from the user's request to the connected target.
        dial_deadline: Duration = seconds(10) => duration(millis(100)..=seconds(300)).live(),
        /// The highest rate at which agents that lost a proxy dial a remaining one.
        ///
        /// It also paces the agents of a draining proxy. Raise it if your proxies have CPU time to spare. The mean rate
        /// is lower than this peak: 131 per second with a setting of 200, and 16 with a setting of 40.
        reconnects_per_second: u32 = 200 => integer(1..=1_000_000).live(),
        /// The connection count of agents that do not set their own; 0 is every proxy.
        agent_connection_count: Option<u32> = None =>
            integer(0..=1024).optional().if_absent("not announced").live(),
        /// The policy for a second process that connects under an agent's name.
        ///
        /// With `newest`, both stay connected. Each proxy prefers the one that connected to it last, so both can get
        /// traffic. With `refuse`, the second is refused until the first has disconnected, which takes `idle_timeout`
        /// if it was killed. Duplicates that last longer than that appear in the log, the metrics and `mesh status`.
        duplicate_names: DuplicateNames = DuplicateNames::Newest =>
            word([("newest", DuplicateNames::Newest), ("refuse", DuplicateNames::Refuse)]).live(),
        /// The agents that should be connected, from a file with one name per line.
        ///
        /// `mesh status` lists the expected agents that are offline, and `mesh_proxy_agents_missing` counts them. The
        /// file can have up to 1 MiB. `#` starts a comment, and a line `@name` includes a set that has no patterns.
        expected_agents as expected_agents_file: BTreeSet<NodeName> = BTreeSet::new() =>
            agents_file().live(),
        /// The state directory, in place of the default one. ACME, a relative `redb:` path, `follow` and `serve_config` need it.
        ///
        /// Like the [default](../operate/running.md#the-state-directory), it keeps the epoch, the QUIC keys and the list of
        /// offline agents across restarts. With those keys, agents end their old connections within `keepalive` after a
        /// restart, and not only after `idle_timeout`. The proxy creates the directory with mode 0700 and locks it against
        /// a second process. You can remove, restore or add it while the proxy is stopped. If it is not writable, the proxy
        /// still runs and `mesh status` shows the reason.
        state_dir: Option<PathBuf> = None => directory().optional(),
        /// The targets that this proxy dials itself, without an agent.
        ///
        /// Clients of this cluster reach these targets by writing the cluster's name in place of an agent's, as in
        /// `/client/example.com/http/10.0.0.7:80/`. Agents need a grant to do so.
        allow: AllowList = AllowList::default() => allow_list().if_absent("none").live(),
        /// Whether agents that do not set `agent.rebalance` move connections for even shares.
        ///
        /// An agent stays if one of its proxies has `false`. Such a proxy does not report uneven shares.
        agent_rebalance: bool = true => boolean().live(),
        /// The longest `quic.idle_timeout` that an agent with slow timers gets.
        ///
        /// An agent has slow timers if its `quic.keepalive` is at least 15 s. With 0, all agents use the proxy's
        /// timers.
        agent_idle_timeout_max: Duration = seconds(600) =>
            duration(Duration::ZERO..=seconds(3600)).live_for_new_connections(),
        /// Whether the anonymous visitors of every site and port need a grant.
        ///
        /// Otherwise they reach the target that the config names, while no [grant](#grant) of `dial` names an ingress.
        /// All other clients always need a grant.
        dial_needs_grant: bool = false => boolean().live(),
        /// The included directory whose grants, sets, sites and ingresses other proxies may follow.
        ///
        /// Every proxy of the cluster can then [fetch](follow.md) these files, with their tokens. It needs `state_dir`.
        serve_config: Option<PathBuf> = None => directory().optional().example(r#""shared""#).live(),
        /// The proxy from which this one takes grants, sets, sites and ingresses.
        ///
        /// That proxy must have `serve_config`, and then [controls access](follow.md) here. It needs `state_dir`.
        follow: Option<NodeName> = None => name("a name").optional().example(r#""proxy-1""#).live(),
        /// A reload always ends the connections that this proxy would now refuse.
        end_revoked: bool = true => only_true("a proxy always ends the connections that it would now refuse".into()),
        /// Proxies always merge their deny lists.
        adopt_denials: bool = false => boolean().no_effect("with either value").live(),
        /// Users always need a grant of `read` or `admin` to see the activity of others.
        read_needs_grant: bool = false => only_true(
            Remedy::from("users always need a grant to see the activity of others, such as ").entry("who", json!(["user:*"])).then(" with ").entry("may", json!(["read"]))
        )
        .shown(|is_written| is_written.then_some(true))
        .if_absent("`true`"),
        /// Whether this proxy shares ACME certificates and their private keys with its peers.
        ///
        /// ACME with [several proxies](http.md#several-proxies) needs it on each of them. Every proxy of the cluster can
        /// then request the keys of this proxy's sites.
        share_acme_keys: bool = false => boolean().live(),
        /// The number of new names in a domain and a week at which orders on demand stop.
        ///
        /// Let's Encrypt allows 50. The rest is left for other sites and other ACME clients.
        acme_names_per_week: u32 = 40 => integer(1..=1_000_000).live(),
        /// Whether other grants, sites, tokens or client CAs at a proxy of the same group are a problem.
        ///
        /// With `false`, this proxy and its peers [compare](../operate/running.md#find-proxies-that-missed-a-change) none
        /// of them.
        compare_access: bool = true => boolean().live(),
    }
    other_keys {
        /// The time limit of a drain, including the notice; setting it stops its growth with the fleet.
        ///
        /// Streams are cut at the deadline. [The default](../operate/running.md#drain-a-large-fleet) grows to 10 min.
        drain_deadline: Duration => drain_deadline(),
    }
    other_fields {
        /// The settings that both roles have.
        common: CommonConfig,
    }
    default_fields {
        /// The listeners for users, in the order of the config.
        ingresses: Vec<IngressConfig> = Vec::new(),
        /// The [grants](mesh_proto::grant), which give clients their rights.
        grants: Vec<Grant> = Vec::new(),
        /// The store of tunnel resources; without it there are none.
        store: Option<StoreUrl> = None,
        /// Other clusters, whose proxies may connect here and may be dialled.
        trust: Vec<TrustConfig> = Vec::new(),
    }
}

/// A switch for what a proxy now always does. `true` stays valid, because a config needs it after a rollback.
///
/// A follower ignores `false` in a snapshot: an error would keep out all later changes of its source.
fn only_true(reason: Remedy) -> Setting<bool> {
    let checked = boolean().and_then(move |check, key, is_on| {
        if is_on || check.is_from_snapshot(key) {
            return Some(is_on);
        }
        let what = Remedy::from("cannot be false: ").then(&reason);
        check.reject(key, what, "remove the key")
    });
    checked
        .shown(|is_on| *is_on)
        .no_effect("with `true`, and `false` is an error")
        .live()
}

impl ProxyConfig {
    /// Configures a proxy with the identity in `credentials`, no ingress, and defaults for all other settings.
    #[must_use]
    pub fn new(credentials: Arc<Credentials>, group: Group) -> Self {
        Self::with_defaults(group, CommonConfig::new(credentials))
    }
}

impl ProxySpec {
    /// Returns these settings with the changes of `new` that a running proxy can apply. `new` has the same
    /// identity.
    pub fn apply_reload(&self, new: Self) -> (Self, Reloaded) {
        let (applied, report, _) = self.reload_in_detail(new);
        (applied, report)
    }

    /// Whether neither the config file nor a program has chosen the drain deadline, so that the proxy may extend it.
    pub fn has_default_drain_deadline(&self) -> bool {
        !self.sets_drain_deadline && self.common.drain_deadline == DEFAULT_DRAIN_DEADLINE
    }

    pub(crate) fn reload_in_detail(&self, mut new: Self) -> (Self, Reloaded, IngressChanges) {
        let mut report = Reloaded::default();
        self.reload_common(&mut new.base.common, &new.deny, Role::Proxy, &mut report);
        // Setting the key to its default value fixes the deadline.
        if self.common.drain_deadline == new.common.drain_deadline
            && self.has_default_drain_deadline() != new.has_default_drain_deadline()
        {
            report.changed.push("proxy.drain_deadline".into());
        }
        self.reload_keys(&mut new.base, "proxy", &mut report);
        let (key, is_default) = (
            IDENTITY_LIMIT_KEY.to_string(),
            self.has_default_identity_limit,
        );
        if std::mem::replace(&mut new.has_default_identity_limit, is_default) != is_default
            && !report.needs_restart.contains(&key)
        {
            report.needs_restart.push(key);
        }
        site_table::reload_keys(&self.sites, &mut new.sites, &mut report);
        let ingresses = ingress_spec::reload(&self.ingresses, &mut new.base.ingresses, &mut report);
        report.compare(
            "grant".into(),
            Effect::AtOnce,
            &self.grants,
            &mut new.base.grants,
        );
        report.compare(
            "store.url".into(),
            Effect::Restart,
            &self.store,
            &mut new.base.store,
        );
        trust::report_changes(&self.trust, &new.trust, &mut report);
        self.reload_other_keys(&mut new, &mut report);
        (new, report, ingresses)
    }
}

/// The policy for a second process that connects under an agent's name while the first one is
/// connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DuplicateNames {
    /// Both stay connected, and the newest connection is dialled.
    Newest,
    /// The second one is rejected until the first one has disconnected.
    Refuse,
}

impl ProxySection {
    pub(super) fn has_peers(&self) -> bool {
        self.peers.as_ref().is_some_and(|peers| !peers.is_empty())
    }

    /// Checks the rules between keys.
    pub(super) fn check_rules(&self, check: &mut Checker<'_>) {
        // Proxies that name each other by URL have no address to advertise, because a URL cannot be advertised.
        let mut peers = self.peers.iter().flatten();
        if peers.any(|peer| !crate::values::is_url(peer)) && !has_connectable_address(check) {
            check.warn(
                &key!(quic.advertise),
                "is not set, and quic.listen is not an address to dial: \
                 other proxies and agents discover this proxy, but cannot dial it; write advertise = [\"HOST:7443\"], \
                 or peer_advertise = \"HOST:7443\" if agents reach it only through a load balancer",
            );
        }
        if check.is_set(SERVE_KEY) && check.is_set(FOLLOW_KEY) {
            let remedy = "keep serve_config at the source, and follow at the other proxies";
            check.error(FOLLOW_KEY, "is set, but proxy.serve_config is too", remedy);
        }
        let key = check.first_set(SERVE_KEY, FOLLOW_KEY);
        if check.is_set(key) && !check.is_set(&key!(proxy.state_dir)) {
            let remedy = "set it to a directory that the proxy may write";
            check.error(key, "needs proxy.state_dir", remedy);
        }
        if let (Some(notice), Some(deadline)) = (self.drain_notice, self.drain_deadline)
            && notice >= deadline
        {
            let (notice, deadline) = (format_duration(notice), format_duration(deadline));
            check.error(
                check.first_set(&key!(proxy.drain_notice), &key!(proxy.drain_deadline)),
                format!("drain_notice ({notice}) is not under drain_deadline ({deadline}), which includes it"),
                "lower drain_notice or raise drain_deadline",
            );
        }
    }
}

/// Whether the proxy listens on a specific address, or advertises one.
fn has_connectable_address(check: &Checker<'_>) -> bool {
    let listen = check.written(&key!(quic.listen));
    let listen = listen.and_then(|listen| listen.as_str()?.parse::<SocketAddr>().ok());
    listen.is_some_and(|listen| !listen.ip().is_unspecified())
        || check.is_set(&key!(quic.advertise))
        || check.is_set(&key!(quic.peer_advertise))
}

/// A line of `proxy.expected_agents_file`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ExpectedLine {
    Agent(NodeName),
    Set(String),
}

fn agents_file() -> Setting<BTreeSet<NodeName>> {
    path().and_then(|check, key, path| {
        let sets = check.sets.clone();
        let parse = |line: &str| match line.strip_prefix('@') {
            Some(set) => sets
                .exact_agents(set)
                .map(|_| ExpectedLine::Set(set.to_owned())),
            None => line
                .parse::<NodeName>()
                .map(ExpectedLine::Agent)
                .map_err(|error| error.rule),
        };
        let mut names = BTreeSet::new();
        for line in check.read_lines(key, &path, "the name of an agent of this cluster", parse)? {
            match line {
                ExpectedLine::Agent(name) => names.extend([name]),
                ExpectedLine::Set(set) => names.extend(sets.exact_agents(&set).ok()?.to_vec()),
            }
        }
        if names.is_empty() {
            check.warn(key, "the file names no agent, so none is ever missing");
        }
        Some(names)
    })
}
