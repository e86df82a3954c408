//! Sends an entry of `tls.deny` to the signer and to every proxy.
//!
//! The command connects to each proxy itself. If proxies forwarded entries to each other, the key of one proxy
//! would suffice to lock the operators out of all of them.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::maybe_done;
use futures_util::{StreamExt as _, stream};
use http::Method;
use mesh_config::api::admin_api::{DenyMatches, DenyQuery, DenyRequest, DenyScope, SharedConfig};
use mesh_link::denied::AddEntryError;
use mesh_user::UserConfig;
use tokio::time::Instant;

use crate::client::admin::{self, AdminClient, ClientError, json};
use crate::terminal::error::CliError;
use crate::terminal::print::print;
use crate::terminal::program;

const PATH: &str = "/api/v1/deny";
const SHARED_CONFIG_PATH: &str = "/api/v1/shared-config";
const MATCHES_PATH: &str = "/api/v1/deny/matches";

/// The longest that the query for matches delays an entry. The entry is sent whatever its result.
const MATCHES_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest that the signer delays the proxies. It enforces an entry before it waits for its disk.
const SIGNER_LEAD: Duration = Duration::from_secs(2);

/// The time for followers to fetch an entry from their source, and the pause between two checks.
const FOLLOWERS_TIMEOUT: Duration = Duration::from_secs(10);
const FOLLOWERS_INTERVAL: Duration = Duration::from_millis(250);

/// The most proxies that are contacted at one time.
const CONCURRENT_PROXIES_MAX: usize = 32;

/// The connections through `--proxy` for each proxy of the cluster. A load balancer that chooses at random misses a
/// proxy in fewer than 1 of 2,900 runs.
const BALANCER_ATTEMPTS_PER_PROXY: usize = 8;

/// The result at one node.
enum Delivery {
    /// With what the entry has matched, if the node has reported it.
    Denied(Option<DenyMatches>),
    /// The entry is in force until the node restarts.
    Unsaved(String, Option<DenyMatches>),
    Refused(String),
    Unreachable(String),
}

impl Delivery {
    fn is_unreachable(&self) -> bool {
        matches!(self, Self::Unreachable(_))
    }

    fn failure(&self, node: &str) -> Option<String> {
        match self {
            Self::Denied(_) => None,
            Self::Unsaved(why, _) => Some(format!("not saved at {node}: {why}")),
            Self::Refused(why) | Self::Unreachable(why) => {
                Some(format!("not denied at {node}: {why}"))
            }
        }
    }
}

impl From<ClientError> for Delivery {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Refused {
                reason,
                status: AddEntryError::UNSAVED_STATUS,
                ..
            } => Self::Unsaved(reason, None),
            ClientError::Refused { reason, .. } => Self::Refused(reason),
            ClientError::Unreachable { .. }
            | ClientError::Identity(_)
            | ClientError::InvalidResponse { .. } => Self::Unreachable(error.to_string()),
        }
    }
}

/// The results of an entry at all nodes.
pub(crate) struct Denial {
    text: String,
    results: BTreeMap<String, Delivery>,
    /// The proxies that are stopped, and so were not contacted.
    absent: Vec<String>,
    /// Further ones, which will fetch the entry from their source.
    pub(super) absent_followers: Vec<String>,
    /// See [`DenyScope::signer`].
    pub(super) signer: Option<bool>,
    /// Why the connected signer has not stored the entry.
    pub(super) signer_error: Option<String>,
}

impl Denial {
    /// Sends an entry to the node of `client` and to the signer, and as `user` to the other proxies.
    pub(crate) async fn send(
        client: &AdminClient,
        user: Option<&UserConfig>,
        text: &str,
    ) -> Result<Self, CliError> {
        let scope: DenyScope = client.get(PATH).await?;
        // The signer comes first, so that the thief cannot renew through a proxy that lacks the entry.
        let at_signer = async {
            match scope.signer {
                Some(true) => Some(send(client, text, true).await),
                Some(false) | None => None,
            }
        };
        let mut at_signer = Box::pin(maybe_done(at_signer));
        let _ = tokio::time::timeout(SIGNER_LEAD, &mut at_signer).await;
        let others = stream::iter(scope.proxies)
            .map(|(name, addresses)| async move {
                let delivery = send_directly(user, &name, addresses, text).await;
                (name, delivery)
            })
            .buffer_unordered(CONCURRENT_PROXIES_MAX)
            .collect::<BTreeMap<String, Delivery>>();
        // A node whose disk hangs must not delay the others.
        let ((), first, mut results) =
            tokio::join!(biased; &mut at_signer, send_to(client, &scope.node, text), others);
        let signer_error = match at_signer.as_mut().take_output().flatten() {
            Some(Delivery::Denied(_)) => print("denied at the signer\n").map(|()| None)?,
            other => other.and_then(|it| it.failure("the signer")),
        };
        let is_incomplete =
            !scope.absent.is_empty() || results.values().any(Delivery::is_unreachable);
        let followers = if is_incomplete && matches!(first, Delivery::Denied(_)) {
            followers(client, &scope.node).await
        } else {
            Vec::new()
        };
        find_listed(client, text, &followers, &mut results).await;
        results.insert(scope.node, first);
        if let Some(user) = user {
            send_through_balancer(user, text, &mut results).await;
        }
        let denied = results
            .iter()
            .filter(|(_, it)| matches!(it, Delivery::Denied(_)));
        match &Vec::from_iter(denied.map(|(name, _)| name.as_str()))[..] {
            [] => {}
            [only] => print(&format!("denied at {only}\n"))?,
            [others @ .., last] => print(&format!("denied at {} and {last}\n", others.join(", ")))?,
        }
        // A stopped proxy does not need its own entry.
        let is_missed =
            |name: &String| !results.contains_key(name) && text != format!("proxy:{name}");
        let absent = scope.absent.into_keys().filter(is_missed);
        let (absent_followers, absent) = absent.partition(|it| followers.contains(it));
        Ok(Self {
            text: text.to_owned(),
            absent,
            absent_followers,
            results,
            signer: scope.signer,
            signer_error,
        })
    }

    /// The command that sends the same entry again.
    pub(crate) fn command(&self) -> String {
        format!("{} certs deny {}", program::name(), self.text)
    }

    /// Describes each running proxy that has not stored the entry.
    pub(crate) fn failures(&self) -> Vec<String> {
        self.results
            .iter()
            .filter_map(|(name, it)| it.failure(name))
            .collect()
    }

    /// Describes each stopped proxy that will not get the entry by itself.
    pub(crate) fn missed(&self) -> impl Iterator<Item = String> {
        self.absent.iter().map(|name| {
            format!(
                "not denied at {name}: it is stopped or cut off; when it is back, run `{}`; {}",
                self.command(),
                how_to_retire(name)
            )
        })
    }

    /// Why the signer has not stored the entry. That is no failure, because clients reach it through the proxies.
    pub(crate) fn signer_failure(&self) -> Option<&str> {
        let absent =
            (self.signer != Some(true)).then_some("not denied at the signer: it is not connected");
        self.signer_error.as_deref().or(absent)
    }

    /// Whether the entry has closed a connection.
    pub(crate) fn has_matched(&self) -> bool {
        self.reports().flatten().any(|it| !it.connected.is_empty())
    }

    pub(super) fn reports(&self) -> impl Iterator<Item = Option<&DenyMatches>> {
        self.results.values().filter_map(|delivery| match delivery {
            Delivery::Denied(matches) | Delivery::Unsaved(_, matches) => Some(matches.as_ref()),
            Delivery::Refused(_) | Delivery::Unreachable(_) => None,
        })
    }
}

/// Returns the remedy for a stopped proxy that will not return.
pub(crate) fn how_to_retire(proxy: &str) -> String {
    format!(
        "if it is gone for good, run `{} peers forget {proxy}`",
        program::name()
    )
}

/// Returns no names unless the node of `client` is a source.
async fn followers(client: &AdminClient, node: &str) -> Vec<String> {
    let state = client.get::<SharedConfig>(SHARED_CONFIG_PATH).await.ok();
    let state = state
        .filter(|it| it.source.as_deref() == Some(node))
        .unwrap_or_default();
    state.followers.into_iter().map(|it| it.name).collect()
}

/// Marks the unreachable proxies that have the entry all the same, and gives followers the time to fetch it.
async fn find_listed(
    client: &AdminClient,
    entry: &str,
    followers: &[String],
    results: &mut BTreeMap<String, Delivery>,
) {
    let until = Instant::now() + FOLLOWERS_TIMEOUT;
    while results.values().any(Delivery::is_unreachable) {
        for name in matches(client, entry, true)
            .await
            .unwrap_or_default()
            .listed_at
        {
            if let Some(result @ Delivery::Unreachable(_)) = results.get_mut(&name) {
                // A follower has closed its matching connections without a report.
                let report = DenyMatches {
                    is_listed: true,
                    ..DenyMatches::default()
                };
                *result = Delivery::Denied((!followers.contains(&name)).then_some(report));
            }
        }
        if Instant::now() >= until
            || !followers
                .iter()
                .filter_map(|it| results.get(it))
                .any(Delivery::is_unreachable)
        {
            return;
        }
        tokio::time::sleep(FOLLOWERS_INTERVAL).await;
    }
}

async fn send(client: &AdminClient, entry: &str, signer: bool) -> Delivery {
    let request = DenyRequest {
        entry: entry.to_owned(),
        signer,
    };
    match client.request(Method::POST, PATH, json(&request)).await {
        Ok(_) => Delivery::Denied(None),
        Err(error) => error.into(),
    }
}

async fn matches(client: &AdminClient, entry: &str, peers: bool) -> Option<DenyMatches> {
    let entry = entry.to_owned();
    let path = admin::with_query(MATCHES_PATH, &DenyQuery { entry, peers });
    tokio::time::timeout(MATCHES_TIMEOUT, client.get(&path))
        .await
        .ok()?
        .ok()
}

/// Sends the entry, and checks that the response is from the proxy `name`.
async fn send_to(client: &AdminClient, name: &str, entry: &str) -> Delivery {
    // The query comes first, because the entry closes the connections that it matches.
    let found = matches(client, entry, false).await;
    let mut delivery = send(client, entry, false).await;
    if let Delivery::Denied(matches) | Delivery::Unsaved(_, matches) = &mut delivery {
        *matches = found;
    }
    match client.last_proxy() {
        Some(other) if other.as_str() != name => Delivery::Unreachable(format!(
            "its address leads to {other}: run the command with its own address in --proxy"
        )),
        Some(_) | None => delivery,
    }
}

async fn send_directly(
    user: Option<&UserConfig>,
    name: &str,
    addresses: Vec<String>,
    entry: &str,
) -> Delivery {
    let Some(user) = user else {
        return Delivery::Unreachable(
            "an admin listener changes only its own node: run `mesh certs deny` on the host of each proxy, or with --proxy and --identity".into(),
        );
    };
    let Some(client) = AdminClient::of_peer(user, addresses) else {
        return Delivery::Unreachable(
            "it advertises no address: run the command with its address in --proxy".into(),
        );
    };
    let delivery = send_to(&client, name, entry).await;
    client.close().await;
    delivery
}

/// Connects to the addresses of `--proxy` repeatedly, because a load balancer may lead to the unreachable proxies.
async fn send_through_balancer(
    user: &UserConfig,
    entry: &str,
    results: &mut BTreeMap<String, Delivery>,
) {
    for address in &user.proxies {
        for _ in 0..BALANCER_ATTEMPTS_PER_PROXY * results.len() {
            if !results.values().any(Delivery::is_unreachable) {
                return;
            }
            let client = connect(user, vec![address.clone()]);
            let scope = client.get::<DenyScope>(PATH).await;
            if let Ok(scope) = &scope
                && results
                    .get(&scope.node)
                    .is_none_or(Delivery::is_unreachable)
            {
                results.insert(
                    scope.node.clone(),
                    send_to(&client, &scope.node, entry).await,
                );
            }
            client.close().await;
            if matches!(
                scope,
                Err(ClientError::Unreachable { .. } | ClientError::Identity(_))
            ) {
                break;
            }
        }
    }
}

fn connect(user: &UserConfig, addresses: Vec<String>) -> AdminClient {
    let mut config = user.clone();
    config.proxies = addresses;
    AdminClient::over_quic(config)
}
