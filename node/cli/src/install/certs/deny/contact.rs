//! Finds a proxy on which the command can rely: one that has the cluster's list, and that is not denied itself.
//!
//! A denied proxy may be in the hands of a thief, who would confirm a change and drop it, or invent a list. It only
//! serves as a source of further addresses, because each proxy has to show its certificate.

use std::collections::BTreeSet;

use certs::{Credentials, Kind, Request, Terms, Validity};
use data_encoding::HEXLOWER;
use futures_util::{StreamExt as _, stream};
use mesh_api::admin_api::{DenyListQuery, DenyScope, ListedDenials};
use mesh_config::join::JoinFile;
use mesh_config::{DenyEntry, DenyList};
use mesh_proto::name::Cluster;
use mesh_quic::random::Random;

use super::DenyArgs;
use super::delivery::{self, LIST_PATH, SCOPE_PATH, TOO_OLD};
use crate::client::admin::{self, AdminClient, ClientError};
use crate::install::certs::authority_dir::{self, FoundAuthority};
use crate::install::certs::authority_error;
use crate::install::certs::records::{self, SignedDenial};
use crate::process::runtime::block_on;
use crate::terminal::error::{CliError, failed, usage};
use crate::terminal::print::remark;

/// The validity of the certificate for one command. It allows for a clock that is behind those of the proxies.
const CERTIFICATE_SECS: i64 = 3600;

/// The connections to each address of the user, because a load balancer or a DNS name can lead to any proxy.
const ATTEMPTS_PER_ADDRESS: usize = 8;

/// The most addresses that are taken from a proxy.
const ADVERTISED_MAX: usize = 16;

/// The most proxies that are contacted at one time.
const CONCURRENT_MAX: usize = 32;

/// Takes the signed denials of a cluster, and returns its signed entries after the command. The proxies that they cover
/// are avoided.
type ApplyChange<'a> = &'a dyn Fn(&Cluster, Vec<SignedDenial>) -> BTreeSet<DenyEntry>;

/// The node of a command, and its list.
pub(super) struct Contact {
    pub(super) client: AdminClient,
    pub(super) cluster: Cluster,
    /// As the node reports it. No signature is checked.
    pub(super) listed: ListedDenials,
}

/// Runs `work` at a suitable node, with the rights of `key` if there is one.
///
/// If the user has named no identity and the default one fails, a key in its default place is tried too.
pub(super) fn with_contact(
    args: &DenyArgs,
    key: Option<&FoundAuthority>,
    apply: ApplyChange<'_>,
    work: &impl AsyncFn(&Contact, Option<&FoundAuthority>) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let attempt = |key: Option<&FoundAuthority>| {
        let client = match key {
            Some(key) => args.admin.client_as(mint_user(key)?, proxies_near(key))?,
            None => args.admin.cluster_client()?,
        };
        let search = Search {
            key,
            apply,
            needs_whole_list: args.list || args.remove,
            trusts_listener: args.list,
        };
        block_on(Box::pin(async {
            let contact = search.run(client).await?;
            let result = work(&contact, key).await;
            contact.client.close().await;
            Ok(result)
        }))
    };
    match attempt(key) {
        Err(error)
            if key.is_none() && !args.admin.names_caller() && authority_dir::has_default_key() =>
        {
            let Ok(key) = args.load_key() else {
                return Err(error);
            };
            let dir = key.dir.display();
            remark(&format!("note: trying the key of the CA in {dir}\n"));
            attempt(Some(&key)).map_err(|second| {
                failed(format!("{error}\nerror: with the key of the CA: {second}"))
            })?
        }
        result => result?,
    }
}

/// Issues a user's certificate that is never saved. Its name is random, so that no entry can name it beforehand.
fn mint_user(key: &FoundAuthority) -> Result<Credentials, CliError> {
    let name = format!("ca-key-{}", HEXLOWER.encode(&Random::system().bytes::<8>()));
    let start = Validity::days(1).map_err(failed)?.not_before();
    let end = start + certs::BACKDATED_SECS + CERTIFICATE_SECS;
    let validity = Validity::between(start, end).map_err(failed)?;
    let request = Request::new(Kind::User, name.parse().map_err(failed)?, validity);
    let mut terms = Terms::default();
    terms.has_authority_key = true;
    let issued = key.authority.issue_with(&request, &terms);
    let issued = issued.map_err(authority_error)?;
    let ca = key.authority.ca_pem().as_bytes();
    Credentials::from_pem(ca, issued.cert_pem.as_bytes(), issued.key_pem.as_bytes()).map_err(failed)
}

/// Returns the proxies of a signer that has its join file beside the CA.
fn proxies_near(key: &FoundAuthority) -> Vec<String> {
    let file = JoinFile::read(&key.dir.join("signer.join"));
    file.map(|file| file.proxies).unwrap_or_default()
}

struct Search<'a> {
    key: Option<&'a FoundAuthority>,
    apply: ApplyChange<'a>,
    /// A denial reads only the signed records, because a stolen proxy can make the others very many.
    needs_whole_list: bool,
    /// `--list` shows the list of the node whose listener the operator has chosen, also of a denied one.
    trusts_listener: bool,
}

/// Why the command cannot use a node.
enum Unsuitable {
    Failed(CliError),
    TooOld,
    Denied(String),
}

impl Search<'_> {
    async fn run(&self, first: AdminClient) -> Result<Contact, CliError> {
        let (client, mut reason) = match self.check(first).await {
            Ok(contact) => return Ok(contact),
            Err(rejected) => rejected,
        };
        let user = client.user_config().cloned();
        let mut addresses = Vec::new();
        let mut is_alone = false;
        let own = user.iter().flat_map(|user| user.proxies.clone());
        if !matches!(reason, Unsuitable::Failed(_)) {
            if let Ok(mut scope) = client.get::<DenyScope>(SCOPE_PATH).await {
                scope.proxies.remove(&scope.node);
                is_alone = scope.proxies.is_empty();
                let advertised = scope.proxies.into_values().flatten();
                // With a URL, a proxy could make this host send plain HTTP to another service.
                let advertised = advertised.filter(|address| !address.contains('/'));
                addresses.extend(advertised.take(ADVERTISED_MAX));
            }
            addresses.extend(std::iter::repeat_n(own, ATTEMPTS_PER_ADDRESS).flatten());
        } else if self.key.is_some() && own.clone().count() > 1 {
            // A proxy of version 0.6.0 refuses the certificate of `mint_user`.
            addresses.extend(own);
        }
        client.close().await;
        if let Some(user) = &user {
            let check = |address| {
                let mut config = user.clone();
                config.proxies = vec![address];
                self.check(AdminClient::over_quic(config))
            };
            let checks = stream::iter(addresses).map(check);
            let mut checks = checks.buffer_unordered(CONCURRENT_MAX);
            while let Some(checked) = checks.next().await {
                match checked {
                    Ok(contact) => return Ok(contact),
                    Err((_, Unsuitable::TooOld)) => reason = Unsuitable::TooOld,
                    Err(_) => {}
                }
            }
        }
        Err(match reason {
            Unsuitable::Failed(error) => error,
            Unsuitable::TooOld => failed(format!("{TOO_OLD}; nothing was changed")),
            Unsuitable::Denied(name) if self.needs_whole_list => failed(format!(
                "the command has reached only {name}, which is denied, so nothing was changed: name another running \
                 proxy with --proxy, or lift all entries that cover {name} at once, with `--remove -`"
            )),
            Unsuitable::Denied(name) if is_alone => failed(format!(
                "{name} is the last running proxy that the command has found, and it would be denied, so nothing was \
                 changed: start another proxy first, and name it with --proxy"
            )),
            Unsuitable::Denied(name) => failed(format!(
                "the command has reached only {name}, which is or would be denied, so nothing was changed: name another \
                 running proxy with --proxy"
            )),
        })
    }

    async fn check(&self, client: AdminClient) -> Result<Contact, (AdminClient, Unsuitable)> {
        match self.read_list(&client).await {
            Ok((cluster, listed)) => Ok(Contact {
                client,
                cluster,
                listed,
            }),
            Err(reason) => Err((client, reason)),
        }
    }

    async fn read_list(
        &self,
        client: &AdminClient,
    ) -> Result<(Cluster, ListedDenials), Unsuitable> {
        let query = DenyListQuery {
            signed: !self.needs_whole_list,
        };
        let path = admin::with_query(LIST_PATH, &query);
        let mut listed = client.get::<ListedDenials>(&path).await;
        // A refusal must name the right that a denial needs, and not `read`.
        if !self.needs_whole_list
            && matches!(listed, Err(ClientError::Refused { .. }))
            && let Err(error) = client.get::<DenyScope>(SCOPE_PATH).await
        {
            listed = Err(error);
        }
        let listed = listed.map_err(|error| self.explain(error))?;
        let cluster = match client.user_config() {
            Some(user) => user.credentials.identity().cluster.clone(),
            None => (listed.cluster.parse()).map_err(|error| Unsuitable::Failed(failed(error)))?,
        };
        if let Some(key) = self.key.filter(|key| *key.authority.cluster() != cluster) {
            return Err(Unsuitable::Failed(usage(format!(
                "the node belongs to {cluster}, but the CA in {} is that of {}: choose the CA with --dir",
                key.dir.display(),
                key.authority.cluster()
            ))));
        }
        let mut signed = records::signed_in(&listed.denials, &cluster);
        signed.extend(self.key.into_iter().flat_map(records::signed_denials));
        let avoided = (self.apply)(&cluster, signed);
        let denied = match client.last_proxy() {
            Some(name) => client
                .avoid(DenyList::from_entries(avoided))
                .then(|| name.to_string()),
            None if self.trusts_listener => None,
            None => denied_listener(client, &avoided).await?,
        };
        match denied {
            Some(name) => Err(Unsuitable::Denied(name)),
            None => Ok((cluster, listed)),
        }
    }

    fn explain(&self, error: ClientError) -> Unsuitable {
        if matches!(
            error,
            ClientError::Refused {
                is_unknown_route: true,
                ..
            }
        ) {
            return Unsuitable::TooOld;
        }
        Unsuitable::Failed(match self.key {
            Some(_) => failed(format!(
                "{error}\nthe key of the CA works only at a proxy that trusts this CA and is newer than 0.6.0: name one with --proxy"
            )),
            None => error.into(),
        })
    }
}

/// Returns the name of the listener's proxy if an entry covers it. A listener shows no certificate, so the node is asked.
async fn denied_listener(
    client: &AdminClient,
    entries: &BTreeSet<DenyEntry>,
) -> Result<Option<String>, Unsuitable> {
    if entries.is_empty() {
        return Ok(None);
    }
    let scope = client.get::<DenyScope>(SCOPE_PATH).await;
    let node = scope
        .map_err(|error| Unsuitable::Failed(error.into()))?
        .node;
    let may_cover = |entry: &&DenyEntry| match entry {
        DenyEntry::Identity(who) | DenyEntry::IssuedBefore(who, _) => who.name.as_str() == node,
        DenyEntry::Serial(_) | DenyEntry::EnrolledBy(_) => true,
    };
    for entry in entries.iter().filter(may_cover) {
        let found = delivery::query(client, entry, false).await;
        if found.is_some_and(|found| super::matched_proxies(&found).any(|name| name == node)) {
            return Ok(Some(node));
        }
    }
    Ok(None)
}
