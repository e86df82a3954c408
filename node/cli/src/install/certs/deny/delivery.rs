//! Sends a change of the deny list to one node, and waits until the running proxies have saved it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use data_encoding::BASE64;
use http::Method;
use mesh_api::admin_api::{DenyChanges, DenyDelivery, DenyMatches, DenyQuery, DenyScope};
use mesh_config::DenyEntry;
use mesh_link::denied::AddEntryError;
use tokio::time::Instant;

use crate::client::admin::{self, AdminClient, ClientError, json};
use crate::terminal::error::{CliError, failed};
use crate::terminal::print::{print, remark};
use crate::terminal::program::{self, PROGRAM};

pub(super) const SCOPE_PATH: &str = "/api/v1/deny";
pub(super) const LIST_PATH: &str = "/api/v1/deny/list";
const MATCHES_PATH: &str = "/api/v1/deny/matches";

pub(super) const TOO_OLD: &str = "the node runs version 0.6.0 or earlier, which has no deny list of the cluster: upgrade \
    and restart a proxy, and name it with --proxy; until then, use the program of that version, or edit the file of \
    tls.deny at each proxy";

/// The longest that the query for matches delays an entry. The entry is sent whatever its result.
const MATCHES_TIMEOUT: Duration = Duration::from_secs(5);

/// The time for the proxies to save a change, and the pause between two checks.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(20);
const DELIVERY_INTERVAL: Duration = Duration::from_millis(100);

/// The time for a proxy of version 0.6.0 to fetch an entry from its source.
const OLDER_TIMEOUT: Duration = Duration::from_secs(5);

/// The most entries that are checked at the proxies of version 0.6.0, with one query each.
const OLDER_ENTRIES_MAX: usize = 16;

/// Half of the largest body that the admin API accepts, which leaves room for the syntax of JSON.
const BATCH_BYTES_MAX: usize = 128 << 10;

/// New records of the list.
#[derive(Default)]
pub(super) struct Change<'a> {
    pub(super) unsigned: Vec<String>,
    pub(super) signed: Vec<Vec<u8>>,
    /// The entries of both. Empty for liftings.
    pub(super) denied: &'a [DenyEntry],
}

impl Change<'_> {
    /// Returns why the node has not saved the change, which is in force all the same.
    pub(super) async fn send(&self, client: &AdminClient) -> Result<Option<String>, CliError> {
        let signed = self.signed.iter().map(|record| BASE64.encode(record));
        let signed = batches(signed).into_iter().map(|signed| DenyChanges {
            signed,
            entries: Vec::new(),
        });
        let unsigned = batches(self.unsigned.iter().cloned()).into_iter();
        let unsigned = unsigned.map(|entries| DenyChanges {
            entries,
            signed: Vec::new(),
        });
        let mut unsaved = None;
        for (index, batch) in signed.chain(unsigned).enumerate() {
            let sent = client.request(Method::POST, LIST_PATH, json(&batch)).await;
            match sent.map_err(|error| error.if_too_old(TOO_OLD)) {
                Ok(_) => unsaved = None,
                Err(ClientError::Refused {
                    reason,
                    status: AddEntryError::UNSAVED_STATUS,
                    ..
                }) => unsaved = Some(reason),
                Err(error) if index == 0 => return Err(error.into()),
                Err(error) => {
                    return Err(failed(format!(
                        "{error}\nonly a part of the change is in force: correct the cause, and repeat the command"
                    )));
                }
            }
        }
        Ok(unsaved)
    }

    /// Waits for the other proxies. `unsaved` is the result of [`Self::send`].
    pub(super) async fn wait(
        &self,
        client: &AdminClient,
        unsaved: Option<String>,
    ) -> Result<Delivery, CliError> {
        let until = Instant::now() + DELIVERY_TIMEOUT;
        let mut scope = loop {
            let mut scope: DenyScope = client.get(SCOPE_PATH).await.map_err(|error| {
                failed(format!(
                    "one node has the change, but has not reported whether the others do: {error}"
                ))
            })?;
            scope.delivery.remove(&scope.node);
            if !scope.delivery.values().any(is_pending) || Instant::now() >= until {
                break scope;
            }
            tokio::time::sleep(DELIVERY_INTERVAL).await;
        };
        self.confirm_at_older(client, &mut scope.delivery).await;
        let own = match unsaved {
            Some(_) => DenyDelivery::Unsaved,
            None => DenyDelivery::Saved,
        };
        scope.delivery.insert(scope.node.clone(), own);
        for name in scope.absent.keys() {
            let state = scope.delivery.entry(name.clone());
            state.or_insert(DenyDelivery::Unreachable);
        }
        Ok(Delivery {
            scope,
            unsaved,
            is_lifting: self.denied.is_empty(),
        })
    }

    /// Marks the proxies of version 0.6.0 that have saved all entries.
    async fn confirm_at_older(
        &self,
        client: &AdminClient,
        states: &mut BTreeMap<String, DenyDelivery>,
    ) {
        if !(1..=OLDER_ENTRIES_MAX).contains(&self.denied.len()) {
            return;
        }
        let until = Instant::now() + OLDER_TIMEOUT;
        loop {
            let older = states.iter();
            let older = older.filter(|(_, state)| **state == DenyDelivery::Unsupported);
            let mut confirmed: BTreeSet<String> = older.map(|(name, _)| name.clone()).collect();
            if confirmed.is_empty() || Instant::now() >= until {
                return;
            }
            for entry in self.denied {
                let found = query(client, entry, true).await.unwrap_or_default();
                confirmed.retain(|name| found.listed_at.contains(name));
            }
            states.extend(
                confirmed
                    .into_iter()
                    .map(|name| (name, DenyDelivery::Saved)),
            );
            tokio::time::sleep(DELIVERY_INTERVAL).await;
        }
    }
}

fn is_pending(state: &DenyDelivery) -> bool {
    *state == DenyDelivery::Pending
}

fn batches(texts: impl Iterator<Item = String>) -> Vec<Vec<String>> {
    let mut batches: Vec<Vec<String>> = Vec::new();
    let mut bytes = 0;
    for text in texts {
        bytes += text.len();
        match batches.last_mut() {
            Some(batch) if bytes <= BATCH_BYTES_MAX => batch.push(text),
            Some(_) | None => {
                bytes = text.len();
                batches.push(vec![text]);
            }
        }
    }
    batches
}

/// Which proxies have a change.
pub(crate) struct Delivery {
    /// Its `delivery` also has the node that has received the change, and the absent proxies.
    scope: DenyScope,
    /// Why that node has not saved it.
    unsaved: Option<String>,
    is_lifting: bool,
}

impl Delivery {
    /// Leaves out the proxies that the change has denied.
    pub(super) fn leave_out(&mut self, denied: &[&str]) {
        let states = &mut self.scope.delivery;
        states.retain(|name, _| !denied.contains(&name.as_str()));
    }

    /// Whether the cluster renews certificates.
    pub(super) fn has_signer(&self) -> bool {
        self.scope.signer.is_some()
    }

    fn with_state(&self, wanted: DenyDelivery) -> impl Iterator<Item = &str> {
        let states = self.scope.delivery.iter();
        states.filter_map(move |(name, state)| (*state == wanted).then_some(name.as_str()))
    }

    fn verb(&self) -> &'static str {
        if self.is_lifting { "lifted" } else { "denied" }
    }

    /// Names the proxies that have saved the change, and those that will receive it later.
    pub(crate) fn print(&self) -> Result<(), CliError> {
        let verb = self.verb();
        let saved: Vec<&str> = self.with_state(DenyDelivery::Saved).collect();
        match &saved[..] {
            [] => {}
            [only] => print(&format!("{verb} at {only}\n"))?,
            [others @ .., last] => print(&format!("{verb} at {} and {last}\n", others.join(", ")))?,
        }
        for name in self.with_state(DenyDelivery::Unreachable) {
            remark(&format!(
                "note: {name} is stopped or cut off, and gets the change when it reaches another proxy; {}\n",
                how_to_retire(name)
            ));
        }
        if let [only] = saved[..]
            && self.scope.signer != Some(true)
        {
            remark(&format!(
                "note: only {only} has saved the change: keep its state directory until another proxy or a signer has connected\n"
            ));
        }
        Ok(())
    }

    /// Describes each running proxy that has not saved the change.
    pub(crate) fn failures(&self) -> Vec<String> {
        let verb = self.verb();
        let describe = |(name, state): (&String, &DenyDelivery)| match state {
            DenyDelivery::Saved | DenyDelivery::Unreachable => None,
            DenyDelivery::Unsaved => {
                let own = self.unsaved.as_deref().filter(|_| *name == self.scope.node);
                let in_memory = format!(
                    "the change is in force, but only in its memory: `{PROGRAM} status` there shows why"
                );
                let why = own.unwrap_or(&in_memory);
                Some(format!("not saved at {name}: {why}"))
            }
            DenyDelivery::Pending => Some(format!(
                "not confirmed at {name}: its list still differs after {DELIVERY_TIMEOUT:?}: `{PROGRAM} status` there shows why"
            )),
            DenyDelivery::Unsupported => Some(format!(
                "not {verb} at {name}: it runs version 0.6.0 or earlier, and has not saved the change: upgrade it, or make the change in its file of tls.deny"
            )),
        };
        self.scope.delivery.iter().filter_map(describe).collect()
    }
}

/// Returns the remedy for a stopped proxy that will not return.
pub(crate) fn how_to_retire(proxy: &str) -> String {
    format!(
        "if it is gone for good, run `{} peers forget {proxy}`",
        program::name()
    )
}

/// Returns what an entry matches in the cluster, or only at the node if its peers do not answer.
pub(super) async fn matches(client: &AdminClient, entry: &DenyEntry) -> Option<DenyMatches> {
    let (all, own) = tokio::join!(biased; query(client, entry, true), query(client, entry, false));
    all.or(own)
}

pub(super) async fn query(
    client: &AdminClient,
    entry: &DenyEntry,
    peers: bool,
) -> Option<DenyMatches> {
    let entry = entry.to_string();
    let path = admin::with_query(MATCHES_PATH, &DenyQuery { entry, peers });
    let answer = tokio::time::timeout(MATCHES_TIMEOUT, client.get(&path)).await;
    answer.ok()?.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_running_proxies_without_the_change_are_failures() {
        let scope = r#"{"node":"p1","proxies":{},"signer":null,"delivery":
            {"p1":"saved","p2":"unreachable","p3":"unsupported","p4":"unsaved","p5":"pending"}}"#;
        let delivery = Delivery {
            scope: serde_json::from_str(scope).unwrap(),
            unsaved: None,
            is_lifting: false,
        };
        let failures = delivery.failures();
        let subjects = failures.iter().filter_map(|line| line.split(':').next());
        assert!(subjects.eq(["not denied at p3", "not saved at p4", "not confirmed at p5"]));
    }
}
