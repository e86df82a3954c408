//! `mesh certs deny`: changes and prints the cluster's deny list at any one proxy, which spreads the changes.
//!
//! | file | contents |
//! |---|---|
//! | `lines.rs` | reads the entries |
//! | `contact.rs` | finds a proxy on which the command can rely |
//! | `delivery.rs` | sends a change, and waits for the other proxies |
//! | `matches.rs` | describes what an entry has matched |
//! | `listed.rs` | `--list` and `--remove` |

mod contact;
mod delivery;
pub(super) mod lines;
mod listed;
mod matches;

use std::collections::BTreeSet;
use std::path::PathBuf;

use certs::{Kind, format_utc};
use clap::Args;
use mesh_api::admin_api::DenyMatches;
use mesh_config::{DenyEntry, DenyList};
use mesh_io::clock::WallClock;
use mesh_proto::denials::SIGNED_MAX;
use mesh_proto::name::Cluster;
use mesh_quic::random::Random;

use self::contact::{Contact, with_contact};
use self::delivery::Change;
pub(crate) use self::delivery::{Delivery, how_to_retire};
use self::lines::Lines;
use super::authority_dir::{self, FoundAuthority};
use super::records::{self, SignedDenial};
use crate::client::admin::{self, AdminArgs, AdminClient};
use crate::client::identity::Logins;
use crate::terminal::error::{CliError, failed, usage};
use crate::terminal::print::remark;
use crate::terminal::program::PROGRAM;

/// The time to enter a suggested entry and to deliver it to all proxies.
const DELIVERY_MARGIN_SECS: i64 = 60;

#[derive(Debug, Args)]
pub(super) struct DenyArgs {
    /// `agent:a1`, `agent:a1 issued-before 2026-12-20T10:00:00Z`, or `serial NUMBER`; also with `user:` and `proxy:`.
    /// The email address of a person with single sign-on can replace `user:NAME`. With -, the lines of standard input.
    #[arg(required_unless_present = "list")]
    entry: Vec<String>,
    /// Print the cluster's denials with their origins, in the syntax of tls.deny.
    #[arg(long, conflicts_with_all = ["entry", "remove"])]
    list: bool,
    /// Lift the denials of the entry. This needs the key of the CA.
    #[arg(long)]
    remove: bool,
    /// The directory of ca.pem and ca.key, which denying a proxy and --remove need. The key replaces a user's rights. A
    /// serial number counts against a proxy only with this option. Without a CA in the default, that in
    /// /var/lib/mesh-signer is used. [default: certs]
    #[arg(long)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    admin: AdminArgs,
}

impl DenyArgs {
    fn is_signed(&self, entry: &DenyEntry, cluster: &Cluster) -> bool {
        entry.names_proxy_of(cluster) || (self.dir.is_some() && entry.may_cover_proxy_of(cluster))
    }

    fn load_key(&self) -> Result<FoundAuthority, CliError> {
        let key = authority_dir::load(self.dir.as_deref()).map_err(|error| {
            if self.dir.is_some() {
                error
            } else if self.remove {
                failed(format!(
                    "only the key of the CA can lift a denial, so nothing was changed: {error}"
                ))
            } else {
                failed(format!(
                    "only the key of the CA can deny a proxy, so nothing was changed: {error}\n\
                     to block that proxy meanwhile, add the entry to the file of tls.deny at each other proxy"
                ))
            }
        })?;
        let login = Logins::of_user().current().ok().flatten();
        let cluster = key.authority.cluster();
        let is_implied =
            self.dir.is_none() && !self.admin.names_node() && !self.admin.names_caller();
        match login {
            Some(login) if is_implied && login.cluster != *cluster => Err(usage(format!(
                "your login is for {}, but the CA in {} is that of {cluster}: choose the CA with --dir",
                login.cluster,
                key.dir.display()
            ))),
            Some(_) | None => Ok(key),
        }
    }
}

pub(super) fn run(args: &DenyArgs) -> Result<(), CliError> {
    let lines = Lines::of_arguments(&args.entry)?;
    if lines.is_empty() && !args.list {
        const EMPTY: &str = "standard input has no entry, so nothing was changed";
        if args.remove {
            return Err(failed(EMPTY));
        }
        // A rotation signs the lines of a filtered list, which can be empty.
        remark(&format!("warning: {EMPTY}\n"));
        return Ok(());
    }
    let needs_key = args.dir.is_some() || args.remove || lines.names_own_proxy();
    let key = needs_key.then(|| args.load_key()).transpose()?;
    let apply = |cluster: &Cluster, signed: Vec<SignedDenial>| {
        if args.remove {
            return lines.not_lifted(cluster, signed);
        }
        let new = lines.known_entries(cluster);
        let new = new.filter(|entry| args.is_signed(entry, cluster));
        let existing = signed.into_iter().map(|denial| denial.entry);
        existing.chain(new).collect()
    };
    with_contact(args, key.as_ref(), &apply, &async |contact, key| {
        if args.list {
            return listed::print_list(contact);
        }
        let entries = lines.entries(&contact.client, &contact.cluster).await?;
        match key {
            Some(key) if args.remove => listed::lift(contact, key, &entries).await,
            _ => {
                let entries: BTreeSet<_> = entries.into_iter().map(|line| line.entry).collect();
                let entries: Vec<_> = entries.into_iter().collect();
                deny(args, contact, key, &entries).await
            }
        }
    })
}

/// Denies a user or an agent at the node of `client`, and returns what the entry has matched.
pub(crate) async fn deny_at(
    client: &AdminClient,
    entry: &DenyEntry,
) -> Result<(Delivery, Option<DenyMatches>), CliError> {
    let change = Change {
        unsigned: vec![entry.to_string()],
        denied: std::slice::from_ref(entry),
        ..Change::default()
    };
    let found = delivery::matches(client, entry).await;
    let unsaved = change.send(client).await?;
    Ok((change.wait(client, unsaved).await?, found))
}

async fn deny(
    args: &DenyArgs,
    contact: &Contact,
    key: Option<&FoundAuthority>,
    entries: &[DenyEntry],
) -> Result<(), CliError> {
    let client = &contact.client;
    let cluster = &contact.cluster;
    reject_own_certificate(client, entries)?;
    reject_authority(client, key, entries)?;
    let (to_sign, unsigned): (Vec<_>, Vec<_>) = entries
        .iter()
        .partition(|entry| args.is_signed(entry, cluster));
    if to_sign.len() > SIGNED_MAX {
        return Err(usage(format!(
            "the deny list has room for only {SIGNED_MAX} signed entries: deny the serial numbers of users and agents without --dir"
        )));
    }
    // Only the cluster shows whether a whole identity is that of one of its proxies.
    let late_key = (key.is_none() && !to_sign.is_empty()).then(|| args.load_key());
    let late_key = late_key.transpose()?;
    let key = key.or(late_key.as_ref());
    let nonce = u64::from_be_bytes(Random::system().bytes()).max(1);
    let signed = key.map(|key| records::sign_denials(key, &to_sign, nonce));
    let change = Change {
        unsigned: unsigned.iter().map(ToString::to_string).collect(),
        signed: signed.transpose()?.unwrap_or_default(),
        denied: entries,
    };
    // The query comes first, because an entry closes the connections that it matches.
    let found = match (entries, &to_sign[..]) {
        ([entry], _) | (_, &[entry, ..]) => delivery::matches(client, entry).await,
        _ => None,
    };
    // Other proxies could name any proxy, and so hide that it lacks the entry.
    let own = match to_sign.first() {
        Some(entry) => delivery::query(client, entry, false).await,
        None => None,
    };
    let unsaved = change.send(client).await?;
    if let Some(key) = key {
        records::store(key, change.signed.clone());
    }
    let mut delivery = change.wait(client, unsaved).await?;
    let denied: Vec<&str> = own.iter().flat_map(matched_proxies).collect();
    delivery.leave_out(&denied);
    delivery.print()?;
    let mut errors = delivery.failures();
    if let [entry] = entries {
        for line in matches::describe(entry, found.as_ref(), delivery.has_signer()) {
            remark(&format!("{line}\n"));
        }
        if to_sign.is_empty() && matches!(entry, DenyEntry::Serial(_)) {
            errors.extend(check_unsigned_serial(found.as_ref()));
        }
        // The clock is read last, because a thief can renew until every proxy has the entry.
        let now = WallClock::system().unix_time();
        if let Some(note) = next_step(entry, delivery.has_signer(), now) {
            remark(&format!("note: {note}\n"));
        }
    } else {
        remark(&format!(
            "note: sent {} entries, without checking what they match\n",
            entries.len()
        ));
    }
    let older_agents = found.map_or(0, |found| found.older_agents);
    if older_agents > 0 && !to_sign.is_empty() {
        remark(&format!(
            "warning: connected agents of version 0.6.0 or earlier: {older_agents}; they still accept a denied proxy: upgrade \
             them, or add the entry to their tls.deny, as `{PROGRAM} setup deny` does\n"
        ));
    }
    admin::join_errors(&errors).map_err(CliError::Failed)
}

fn reject_own_certificate(client: &AdminClient, entries: &[DenyEntry]) -> Result<(), CliError> {
    let list = DenyList::from_entries(entries.iter().cloned().collect());
    let user = client.user_config();
    if user.is_some_and(|user| list.denies(&user.credentials)) {
        return Err(usage(
            "the entry denies the certificate of --identity, so no proxy could confirm it: use another certificate with the right `admin`, or the key of the CA with --dir",
        ));
    }
    Ok(())
}

/// `mesh certs show` prints the serial number of the CA too, and its entry would deny no one.
fn reject_authority(
    client: &AdminClient,
    key: Option<&FoundAuthority>,
    entries: &[DenyEntry],
) -> Result<(), CliError> {
    let list = DenyList::from_entries(entries.iter().cloned().collect());
    let pem = client
        .user_config()
        .map(|user| user.credentials.authorities_pem())
        .or_else(|| key.map(|key| key.authority.ca_pem().to_owned()));
    let authorities = pem.and_then(|pem| certs::inspect_pem(pem.as_bytes()).ok());
    match authorities
        .iter()
        .flatten()
        .find(|authority| list.covers(authority))
    {
        Some(authority) => Err(usage(format!(
            "{} is the serial number of the CA, which no entry can deny, so nothing was changed: use the number of \
             the holder's certificate, or rotate the CA",
            authority.serial
        ))),
        None => Ok(()),
    }
}

fn matched_proxies(found: &DenyMatches) -> impl Iterator<Item = &str> {
    let kind = Kind::Proxy.as_str();
    let connected = found.connected.iter();
    connected.filter_map(move |who| who.strip_prefix(kind)?.strip_prefix(':'))
}

/// Returns an error if the number is that of a proxy. Only a connection shows whose certificate has it.
fn check_unsigned_serial(found: Option<&DenyMatches>) -> Option<String> {
    const REMEDY: &str = "repeat the command on the host of ca.key, with --dir";
    if found.is_none_or(|found| found.connected.is_empty() && !found.is_enrolment_file) {
        remark(&format!(
            "note: if this is the certificate of a proxy, the entry has no effect: {REMEDY}\n"
        ));
    }
    let proxy = matched_proxies(found?).next()?;
    Some(format!(
        "the proxy {proxy} is not denied, because only the key of the CA can deny a proxy: {REMEDY}"
    ))
}

/// Returns advice if the entry misses a certificate that was just renewed, or covers a replacement that is issued now.
fn next_step(entry: &DenyEntry, may_renew: bool, now: i64) -> Option<String> {
    let (who, hint) = match entry {
        DenyEntry::Identity(_) | DenyEntry::EnrolledBy(_) => return None,
        DenyEntry::IssuedBefore(_, time) if *time > now => {
            return Some(format!(
                "issue the replacement after {}, because an earlier one is denied too",
                format_utc(*time)
            ));
        }
        DenyEntry::IssuedBefore(who, _) => (format!("{}:{}", who.kind, who.name), ""),
        DenyEntry::Serial(_) => (
            "KIND:NAME".into(),
            ", with the kind and name of the certificate",
        ),
    };
    let time = format_utc(now + DELIVERY_MARGIN_SECS);
    may_renew.then(|| {
        format!("with a signer, the thief may have a renewed certificate that this entry does not cover: \
            also deny \"{who} issued-before {time}\"{hint}")
    })
}
