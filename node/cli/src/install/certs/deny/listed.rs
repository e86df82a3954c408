//! `mesh certs deny --list` and `--remove`.

use std::collections::BTreeSet;
use std::sync::Arc;

use certs::Credentials;
use data_encoding::BASE64;
use mesh_api::admin_api::{ListedDenial, ListedDenials};
use mesh_config::{DenyEntry, DenyList, LINES_FILE_BYTES_MAX};
use mesh_io::message::list_first;
use mesh_link::denied::{Authorities, DenialRole, Denials, id_of, signed_id_of};
use mesh_proto::denials::{Denial, LIFTED_MAX, RecordId, Scope, Statement};
use mesh_proto::name::Cluster;

use super::contact::Contact;
use super::delivery::Change;
use super::lines::{Line, NONCE_PREFIX, SIGNED};
use crate::client::admin;
use crate::install::certs::authority_dir::FoundAuthority;
use crate::install::certs::records;
use crate::terminal::error::{CliError, failed};
use crate::terminal::print::{print, remark};
use crate::terminal::program::PROGRAM;

/// The most entries that a message names.
const NAMED_MAX: usize = 5;

pub(super) fn print_list(contact: &Contact) -> Result<(), CliError> {
    let mut listed = contact.listed.clone();
    if let Some(user) = contact.client.user_config() {
        verify(&mut listed, &user.credentials);
    }
    let denials = listed.denials.iter();
    let text: String = denials
        .map(|denial| line(denial, &contact.cluster))
        .collect();
    print(&text)?;
    if text.len() as u64 > LINES_FILE_BYTES_MAX {
        remark(
            "note: this is more than a file of tls.deny may have: for such a file, remove the comments\n",
        );
    }
    Ok(())
}

/// Replaces the denials that a proxy calls signed with those whose signatures `credentials` trust, because operators
/// give such lines to the key of the CA. Leaves out an unsigned copy of a signed denial, which ends with that denial.
fn verify(listed: &mut ListedDenials, credentials: &Arc<Credentials>) {
    let records = listed.signed.iter();
    let local = DenyList {
        signed_records: records
            .flat_map(|text| BASE64.decode(text.as_bytes()))
            .collect(),
        ..DenyList::default()
    };
    let cluster = credentials.identity().cluster.clone();
    let authorities = Authorities::Own(credentials.clone());
    let trusted = Denials::new(DenialRole::Agent, cluster, authorities, Arc::new(local));
    let signed = trusted.listed(Scope::Signed).denials;

    let id = |denial: &ListedDenial| (denial.entry.clone(), denial.nonce.clone());
    let signed_ids: BTreeSet<_> = signed.iter().map(id).collect();
    listed
        .denials
        .retain(|denial| !signed_ids.contains(&id(denial)));
    let mut unknown = 0;
    for denial in &mut listed.denials {
        unknown += usize::from(std::mem::take(&mut denial.is_signed));
    }
    if unknown > 0 {
        remark(&format!(
            "warning: {unknown} denials have the signature of a CA that this command does not trust, and count as unsigned here: \
             during a rotation, use a certificate file with both CAs\n"
        ));
    }
    listed.denials.extend(signed);
    listed
        .denials
        .sort_by(|one, other| one.entry.cmp(&other.entry));
}

/// The texts come from a proxy. They must neither begin a line, nor make an entry look signed, because operators give
/// the lines with `# signed` to the key of the CA.
pub(super) fn line(denial: &ListedDenial, cluster: &Cluster) -> String {
    let plain = |text: &str| Denial::new(String::new(), 0, text).origin;
    let entry = DenyEntry::parse(&denial.entry, cluster);
    // A line without a nonce would lift every denial of its entry.
    let (Ok(entry), Ok(nonce)) = (entry, denial.nonce.parse::<u64>()) else {
        return format!("# unknown to this version: {}\n", plain(&denial.entry));
    };
    let kind = if denial.is_signed { SIGNED } else { "from" };
    let entry = entry.to_short(cluster);
    let origin = plain(&denial.origin);
    format!("{entry}  # {kind} {origin} {NONCE_PREFIX}{nonce}\n")
}

/// Lifts the denial that a line names. For a line without a nonce, lifts each known denial of its entry, and that which
/// a line of a file would make.
pub(super) async fn lift(
    contact: &Contact,
    key: &FoundAuthority,
    lines: &[Line],
) -> Result<(), CliError> {
    let cluster = &contact.cluster;
    let entries: BTreeSet<&DenyEntry> = lines.iter().map(|line| &line.entry).collect();
    let whole = lines.iter().filter(|line| line.nonce.is_none());
    let wanted: BTreeSet<&DenyEntry> = whole.map(|line| &line.entry).collect();
    // A signed denial counts as unsigned at a node that no longer trusts its CA.
    let ids_of = |entry: &DenyEntry, nonce, with_signed: bool| {
        let with_signed = with_signed && entry.may_cover_proxy_of(cluster);
        let signed = with_signed.then(|| signed_id_of(entry, nonce));
        signed.into_iter().chain([id_of(entry, nonce)])
    };
    let of_line = |line: &Line| ids_of(&line.entry, line.nonce.unwrap_or(0), line.names_signed);
    let mut ids: BTreeSet<RecordId> = lines.iter().flat_map(of_line).collect();
    let mut listed = BTreeSet::new();
    let mut remaining = BTreeSet::new();
    let mut has_line = false;
    let mut lifts_any = false;
    // Another copy of the key may have lifted a denial that would otherwise stay in new join files.
    let beside_key =
        records::read(key, Vec::new()).map(|denials| denials.listed(Scope::All).denials);
    let beside_key = beside_key.unwrap_or_default();
    for denial in contact.listed.denials.iter().chain(&beside_key) {
        let entry = DenyEntry::parse(&denial.entry, cluster);
        let (Ok(entry), Ok(nonce)) = (entry, denial.nonce.parse()) else {
            continue;
        };
        if wanted.contains(&entry) {
            ids.extend(ids_of(&entry, nonce, true));
        }
        if ids_of(&entry, nonce, denial.is_signed).all(|id| ids.contains(&id)) {
            lifts_any = true;
            has_line |= nonce == 0;
        } else {
            remaining.insert(entry.clone());
        }
        listed.insert(entry);
    }

    let unknown = entries
        .iter()
        .copied()
        .filter(|entry| !listed.contains(entry));
    let unknown = named(unknown, cluster).map(|unknown| {
        format!("the list had no denial of {unknown}: write each entry as `{PROGRAM} certs deny --list` prints it")
    });
    let identities: BTreeSet<_> = entries.iter().copied().filter_map(identity).collect();
    let is_related = |entry: &&DenyEntry| {
        entries.contains(entry) || identity(entry).is_some_and(|who| identities.contains(who))
    };
    let related = named(remaining.iter().filter(is_related), cluster);
    let related = related.map(|related| format!("the list still has {related}"));
    // A follower can apply the entry of a proxy from a snapshot of version 0.6.0, which no list shows.
    let may_be_unlisted =
        related.is_none() && wanted.iter().any(|entry| entry.names_proxy_of(cluster));
    let notes: Vec<String> = unknown.into_iter().chain(related).collect();
    if !lifts_any && !may_be_unlisted {
        return Err(failed(format!("nothing was lifted: {}", notes.join("; "))));
    }

    let ids: Vec<RecordId> = ids.into_iter().collect();
    let sign = |ids: &[RecordId]| records::sign(key, &Statement::Lift(ids.to_vec()));
    let change = Change {
        signed: ids.chunks(LIFTED_MAX).map(sign).collect::<Result<_, _>>()?,
        ..Change::default()
    };
    let unsaved = change.send(&contact.client).await?;
    records::store(key, change.signed.clone());
    let delivery = change.wait(&contact.client, unsaved).await?;

    for note in notes {
        remark(&format!("warning: {note}\n"));
    }
    delivery.print()?;
    if has_line {
        remark(&format!(
            "note: a line in a file of tls.deny still applies at its own node: delete it there too; `{PROGRAM} status` at each proxy names such lines\n"
        ));
    }
    admin::join_errors(&delivery.failures()).map_err(CliError::Failed)
}

fn identity(entry: &DenyEntry) -> Option<&certs::Identity> {
    match entry {
        DenyEntry::Identity(who) | DenyEntry::IssuedBefore(who, _) => Some(who),
        DenyEntry::Serial(_) | DenyEntry::EnrolledBy(_) => None,
    }
}

fn named<'a>(entries: impl Iterator<Item = &'a DenyEntry>, cluster: &Cluster) -> Option<String> {
    let lines: Vec<String> = entries.map(|entry| entry.to_short(cluster)).collect();
    (!lines.is_empty()).then(|| list_first(&lines, NAMED_MAX))
}

#[cfg(test)]
mod tests {
    use certs::{Authority, Validity};

    use super::*;
    use crate::install::certs::trust;

    #[test]
    fn the_texts_of_a_proxy_stay_comments_and_never_look_signed() {
        let print = |entry: &str, origin: &str, nonce: &str| {
            let denial = ListedDenial {
                entry: entry.to_owned(),
                nonce: nonce.to_owned(),
                origin: origin.to_owned(),
                is_signed: false,
            };
            line(&denial, &"example.com".parse().unwrap())
        };
        assert_eq!(
            print("serial 4f", "signed by x\nproxy:p1 # signed", "1"),
            "serial 4f  # from signed by x?proxy:p1 ? signed # id 1\n"
        );
        assert_eq!(
            print("user:a\nproxy:p1", "", "1"),
            "# unknown to this version: user:a?proxy:p1\n"
        );
        assert_eq!(
            print("proxy:p1", "", "x"),
            "# unknown to this version: proxy:p1\n"
        );
    }

    #[test]
    fn only_a_trusted_signature_makes_a_denial_signed() {
        let validity = Validity::days(1).unwrap();
        let create = || Authority::create("example.com".parse().unwrap(), &validity).unwrap();
        let own = create();
        let other = create();
        let record = |entry: &str, authority| {
            let statement = Statement::Deny(Denial::new(entry.to_owned(), 1, ""));
            BASE64.encode(&mesh_link::denied::sign(&statement, authority, &validity).unwrap())
        };
        let denial = |entry: &str, is_signed| ListedDenial {
            entry: entry.to_owned(),
            nonce: "1".to_owned(),
            origin: String::new(),
            is_signed,
        };
        let mut listed = ListedDenials {
            cluster: "example.com".to_owned(),
            denials: vec![
                denial("serial 01", false),
                denial("serial 02", true),
                denial("serial 03", true),
            ],
            signed: vec![record("serial 01", &own), record("serial 02", &other)],
        };
        verify(&mut listed, &Arc::new(trust::sample(&own).unwrap()));
        let verified: Vec<_> = (listed.denials.iter())
            .map(|denial| (&*denial.entry, denial.is_signed))
            .collect();
        assert_eq!(
            verified,
            [
                ("serial 01", true),
                ("serial 02", false),
                ("serial 03", false)
            ]
        );
    }
}
