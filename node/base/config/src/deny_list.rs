//! The entries of `tls.deny`, and the certificates that they cover.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::UNIX_EPOCH;

use certs::{
    BACKDATED_SECS, Credentials, Enrolment, Identity, IdentityError, Inspection, Kind, Subject,
    Terms, format_utc,
};
use data_encoding::HEXLOWER_PERMISSIVE;
use mesh_proto::name::{Cluster, InvalidName, NodeName};
use rustls_pki_types::CertificateDer;

const IDENTITY_FORMS: &str = "write agent:NAME, user:NAME or proxy:NAME, or a whole identity as in \"spiffe://example.com/agent/a1\"";
const TIME_FORM: &str = "write an identity alone, or with a time in UTC as in \"agent:a1 issued-before 2026-12-20T10:00:00Z\"";
const SERIAL_FORM: &str =
    "write the number that `mesh certs show` prints, as in \"serial 4f:0a:9c\"";
const ENROLLED_FORM: &str = "write the serial number that `mesh certs show` prints for the enrolment file, as in \"enrolled-by 4f:0a:9c\"";

/// RFC 5280, section 4.1.2.2, permits 20 bytes; DER may add one for the sign.
const SERIAL_BYTES_MAX: usize = 21;

/// A text is not an entry of `tls.deny`. The message is the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
#[non_exhaustive]
pub struct InvalidDenyEntry(String);

/// One line of the file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum DenyEntry {
    /// Every certificate of an identity.
    Identity(Identity),
    /// The certificates of an identity that were issued before a time, in Unix seconds.
    IssuedBefore(Identity, i64),
    /// One certificate, by its serial number without leading zeros.
    Serial(Vec<u8>),
    /// An enrolment file, by the same kind of number, and every agent that came from it.
    EnrolledBy(Vec<u8>),
}

impl DenyEntry {
    /// Parses a line without its comment. Identities without a cluster belong to `own`.
    pub fn parse(line: &str, own: &Cluster) -> Result<Self, InvalidDenyEntry> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let entry = match words[..] {
            ["serial", number] => serial(number).map(Self::Serial).ok_or(SERIAL_FORM.into()),
            ["serial", ..] => Err(SERIAL_FORM.into()),
            ["enrolled-by", number] => serial(number)
                .map(Self::EnrolledBy)
                .ok_or(ENROLLED_FORM.into()),
            ["enrolled-by", ..] => Err(ENROLLED_FORM.into()),
            [who] => identity(who, own).map(Self::Identity),
            [who, "issued-before", time] => identity(who, own)
                .and_then(|who| Ok(Self::IssuedBefore(who, unix_time(time).ok_or(TIME_FORM)?))),
            _ => Err(TIME_FORM.into()),
        };
        entry.map_err(InvalidDenyEntry)
    }

    /// Returns the valid entries of a file that may have errors. Unless it `is_complete`, its last line may be cut off, and
    /// would then name another identity.
    pub fn all_in(text: &str, is_complete: bool, own: &Cluster) -> impl Iterator<Item = Self> {
        text.split_inclusive('\n')
            .filter(move |line| is_complete || line.ends_with('\n'))
            // A line from PowerShell's `>>` makes the file invalid, but its revocation cannot wait for the repair.
            .map(|line| line.replace('\0', ""))
            .filter_map(|line| Self::parse(line.split('#').next()?, own).ok())
    }

    /// Whether the entry has the name of a proxy of `cluster`.
    pub fn names_proxy_of(&self, cluster: &Cluster) -> bool {
        matches!(self, Self::Identity(who) | Self::IssuedBefore(who, _) if is_proxy_of(who, cluster))
    }

    /// Like [`Self::names_proxy_of`], but also for a serial number, which does not show the kind of its certificate.
    pub fn may_cover_proxy_of(&self, cluster: &Cluster) -> bool {
        self.names_proxy_of(cluster) || matches!(self, Self::Serial(_))
    }

    /// Returns the line as an operator of `own` writes it.
    pub fn to_short(&self, own: &Cluster) -> String {
        let line = self.to_string();
        match line.strip_prefix(&format!("spiffe://{own}/")) {
            Some(rest) => rest.replacen('/', ":", 1),
            None => line,
        }
    }
}

fn is_proxy_of(who: &Identity, cluster: &Cluster) -> bool {
    who.kind == Kind::Proxy && who.cluster == *cluster
}

/// Writes a line that [`DenyEntry::parse`] accepts in any cluster.
impl fmt::Display for DenyEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hex = |number: &[u8]| {
            HEXLOWER_PERMISSIVE.encode(if number.is_empty() { &[0] } else { number })
        };
        match self {
            Self::Identity(who) => write!(f, "{who}"),
            Self::IssuedBefore(who, time) => write!(f, "{who} issued-before {}", format_utc(*time)),
            Self::Serial(number) => write!(f, "serial {}", hex(number)),
            Self::EnrolledBy(number) => write!(f, "enrolled-by {}", hex(number)),
        }
    }
}

/// The identities and certificates that a node denies.
#[derive(Debug, Clone, Default)]
pub struct DenyList {
    /// The file of `tls.deny`.
    pub file: Option<PathBuf>,
    /// Its lines.
    pub entries: BTreeSet<DenyEntry>,
    /// Those of `entries` that an embedding program has added.
    pub by_program: BTreeSet<DenyEntry>,
    /// Orders the loads of a program: a later one has a higher number. It is 0 for settings from code.
    pub load_number: u64,
    /// The records of the cluster's list that the node's join file has.
    pub signed_records: Vec<Vec<u8>>,
    /// The entries of the cluster's list. Only a running node has them.
    pub shared: Option<Arc<SharedDenials>>,
    /// In the list of a tunnel, the list in force at its proxy. It applies too, and all tunnels share one copy.
    pub base: Option<Arc<Self>>,
}

/// The entries of the [cluster's list](mesh_proto::denials).
#[derive(Debug)]
pub struct SharedDenials {
    pub cluster: Cluster,
    pub signed: BTreeSet<DenyEntry>,
    /// They never cover a proxy of `cluster`, so that a stolen one cannot split the mesh.
    pub unsigned: BTreeSet<DenyEntry>,
}

impl DenyList {
    /// Returns a list with one entry.
    pub fn of(entry: DenyEntry) -> Self {
        Self::from_entries([entry].into())
    }

    pub fn from_entries(entries: BTreeSet<DenyEntry>) -> Self {
        Self {
            entries,
            ..Self::default()
        }
    }

    /// Returns a number for [`Self::load_number`] that is higher than all before it.
    pub fn next_load_number() -> u64 {
        static LOADS: AtomicU64 = AtomicU64::new(0);
        LOADS.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Adds the entries in force that new settings of a program must not lift. Only a later load lifts a line of the
    /// file, and nothing lifts an entry of the program.
    pub fn keep_entries_of(&mut self, running: &Self) {
        let kept = match self.load_number > running.load_number {
            true => &running.by_program,
            false => &running.entries,
        };
        self.entries.extend(kept.iter().cloned());
        self.by_program.extend(running.by_program.iter().cloned());
        self.load_number = self.load_number.max(running.load_number);
    }

    /// Returns the sets of entries, without those that do not count against `who`.
    fn sets_for(&self, who: Option<&Identity>) -> impl Iterator<Item = &BTreeSet<DenyEntry>> {
        std::iter::successors(Some(self), |list| list.base.as_deref())
            .flat_map(move |list| list.own_sets_for(who))
    }

    /// Like [`Self::sets_for`], without those of [`Self::base`].
    fn own_sets_for(&self, who: Option<&Identity>) -> impl Iterator<Item = &BTreeSet<DenyEntry>> {
        let shared = self.shared.as_deref();
        let unsigned =
            shared.filter(|list| !who.is_some_and(|who| is_proxy_of(who, &list.cluster)));
        [&self.entries]
            .into_iter()
            .chain(shared.map(|list| &list.signed))
            .chain(unsigned.map(|list| &list.unsigned))
    }

    pub fn is_empty(&self) -> bool {
        self.sets_for(None).all(BTreeSet::is_empty)
    }

    /// Returns the entries of the file and of the cluster's list.
    pub fn all(&self) -> BTreeSet<&DenyEntry> {
        self.sets_for(None).flatten().collect()
    }

    /// Returns a line for each entry.
    pub fn to_text(&self) -> String {
        self.all()
            .iter()
            .map(|entry| format!("{entry}\n"))
            .collect()
    }

    /// Like [`Self::to_text`], for a node that applies each line to proxies too.
    pub fn to_text_for_any_kind(&self) -> String {
        let trusted = self.shared.iter().flat_map(|shared| {
            let unsigned = shared.unsigned.iter();
            let harmless = unsigned.filter(|entry| !entry.may_cover_proxy_of(&shared.cluster));
            shared.signed.iter().chain(harmless)
        });
        Self::from_entries(self.entries.iter().chain(trusted).cloned().collect()).to_text()
    }

    /// Whether an identity is denied with all its certificates.
    pub fn has_identity(&self, who: &Identity) -> bool {
        let entry = DenyEntry::Identity(who.clone());
        self.sets_for(Some(who)).any(|set| set.contains(&entry))
    }

    /// Whether the list has the entry, or the same `issued-before` with a later time.
    pub fn includes(&self, entry: &DenyEntry) -> bool {
        let DenyEntry::IssuedBefore(who, _) = entry else {
            return self.sets_for(None).any(|set| set.contains(entry));
        };
        let last = DenyEntry::IssuedBefore(who.clone(), i64::MAX);
        self.sets_for(Some(who))
            .any(|set| set.range(entry..=&last).next().is_some())
    }

    /// Whether any entry covers these credentials.
    pub fn denies(&self, credentials: &Credentials) -> bool {
        credentials
            .chain()
            .first()
            .is_some_and(|leaf| self.denies_certificate(leaf))
    }

    /// Whether any entry covers this certificate.
    pub fn denies_certificate(&self, leaf: &CertificateDer<'_>) -> bool {
        self.covers_enrolment(leaf)
            || Inspection::from_der(leaf).is_ok_and(|leaf| {
                self.covers(&leaf)
                    || matches!(&leaf.subject, Subject::Identity(who) if self.has_identity(who))
            })
    }

    /// Whether an `enrolled-by` entry covers the certificate.
    pub fn covers_enrolment(&self, certificate: &CertificateDer<'_>) -> bool {
        let own = Enrolment::of(certificate).map(|enrolment| enrolment.serial);
        own.or_else(|| Terms::of(certificate).enrolled_by)
            .is_some_and(|serial| {
                self.includes(&DenyEntry::EnrolledBy(without_leading_zeros(serial)))
            })
    }

    /// Whether a `serial` or `issued-before` entry covers the certificate.
    pub fn covers(&self, certificate: &Inspection) -> bool {
        let who = if let Subject::Identity(who) = &certificate.subject {
            Some(who)
        } else {
            None
        };
        let by_serial = serial(&certificate.serial).map(DenyEntry::Serial);
        if by_serial.is_some_and(|entry| self.sets_for(who).any(|set| set.contains(&entry))) {
            return true;
        }
        // An entry covers the certificates from before its time.
        let later = certificate.not_before.saturating_add(BACKDATED_SECS + 1);
        who.is_some_and(|who| self.includes(&DenyEntry::IssuedBefore(who.clone(), later)))
    }
}

fn identity(text: &str, own: &Cluster) -> Result<Identity, String> {
    if text.starts_with("spiffe://") {
        return text.parse().map_err(|error| match error {
            IdentityError::NotAnIdentity { why, .. } => why,
            IdentityError::NotACertificate { .. }
            | IdentityError::NoUri
            | IdentityError::SeveralUris { .. } => error.to_string(),
        });
    }
    let (kind, name) = text.split_once(':').ok_or(IDENTITY_FORMS)?;
    let kind: Kind = kind.parse().map_err(|_| IDENTITY_FORMS)?;
    let name: NodeName = name.parse().map_err(|error: InvalidName| error.rule)?;
    Ok(Identity {
        cluster: own.clone(),
        kind,
        name,
    })
}

/// Also accepts the form of `openssl x509 -serial`, in upper case and without colons.
fn serial(text: &str) -> Option<Vec<u8>> {
    let bytes = HEXLOWER_PERMISSIVE
        .decode(text.replace(':', "").as_bytes())
        .ok()?;
    (1..=SERIAL_BYTES_MAX)
        .contains(&bytes.len())
        .then(|| without_leading_zeros(bytes))
}

fn without_leading_zeros(number: Vec<u8>) -> Vec<u8> {
    number.into_iter().skip_while(|byte| *byte == 0).collect()
}

/// Accepts only the form of [`format_utc`], because certificates have no fractions of a second.
fn unix_time(text: &str) -> Option<i64> {
    let time = humantime::parse_rfc3339(text).ok()?;
    let seconds = i64::try_from(time.duration_since(UNIX_EPOCH).ok()?.as_secs()).ok()?;
    (format_utc(seconds) == text).then_some(seconds)
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    deny_entry,
    [
        "agent:a1 issued-before 2026-12-20T10:00:00Z",
        "spiffe://example.com/user/u1",
        "serial 00:4f:0a",
        "serial 00",
        "enrolled-by 4F0A"
    ],
    |text: &str| {
        let parse =
            |line: &str| DenyEntry::parse(line, &"example.com".parse::<Cluster>().ok()?).ok();
        let Some(entry) = parse(text) else { return };
        if let DenyEntry::Serial(number) | DenyEntry::EnrolledBy(number) = &entry {
            assert!(number.len() <= SERIAL_BYTES_MAX && !number.starts_with(&[0]));
        }
        assert_eq!(parse(&entry.to_string()), Some(entry));
    }
);

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    deny_lines,
    ["agent:a1 # lost\nu\0ser:bob\0\n\nserial 4f0a\nproxy:p1 issued-before 2026-12-20T10:00:00Z"],
    |text: &str| {
        let Ok(own) = "example.com".parse::<Cluster>() else {
            return;
        };
        let all: Vec<_> = DenyEntry::all_in(text, true, &own).collect();
        let ended: Vec<_> = DenyEntry::all_in(text, false, &own).collect();
        assert!(all.starts_with(&ended) && all.len() <= ended.len() + 1);
        for entry in all {
            let line = entry.to_short(&own);
            assert_eq!(DenyEntry::parse(&line, &own).ok(), Some(entry));
        }
    }
);

#[cfg(test)]
mod tests {
    use certs::{Authority, Request, Validity};
    use rustls_pki_types::CertificateDer;
    use rustls_pki_types::pem::PemObject as _;

    use super::*;

    fn parse(line: &str) -> Result<DenyEntry, InvalidDenyEntry> {
        DenyEntry::parse(line, &"example.com".parse().unwrap())
    }

    #[test]
    fn both_forms_name_one_identity() {
        let whole = parse("spiffe://example.com/agent/a1").unwrap();
        assert_eq!(parse("agent:a1").unwrap(), whole);
        assert_ne!(parse("user:a1").unwrap(), whole);
        assert_ne!(parse("spiffe://b.example.com/agent/a1").unwrap(), whole);
    }

    #[test]
    fn invalid_entries_are_rejected() {
        for invalid in [
            "",
            "a1",
            "agent:",
            "agent:A1",
            "agent: a1",
            "token:ci",
            "agent:a1.example.com",
            "spiffe://example.com/a1",
            "spiffe://example.com/agent/A1",
            "agent:*",
            "agent:a1\nagent:a2",
            "agent:a1 issued-before",
            "agent:a1 issued-before 2026-12-20",
            "agent:a1 issued-before 2026-02-30T10:00:00Z",
            "agent:a1 issued-before 2026-12-20T10:00:00.5Z",
            "agent:a1 issued-before 2026-12-20T10:00:00+01:00",
            "agent:a1 issued-after 2026-12-20T10:00:00Z",
            "serial",
            "serial :",
            "enrolled-by",
            "enrolled-by staging-web",
            "serial 4f:0",
            "serial 4f:0a:…",
            "serial 4f 0a",
            &format!("serial {}", "4f".repeat(32)),
        ] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn entries_cover_only_their_certificates() {
        let validity = Validity::days(1).unwrap();
        let authority = Authority::create("example.com".parse().unwrap(), &validity).unwrap();
        let request = Request::new(Kind::Agent, "a1".parse().unwrap(), validity);
        let pem = authority.issue(&request).unwrap().cert_pem;
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let mut certificate = Inspection::from_der(&der).unwrap();
        certificate.not_before = unix_time("2026-12-20T09:00:00Z").unwrap();
        certificate.serial = "00:8f:0a".into();
        for (lines, is_covered) in [
            ("agent:a1 issued-before 2026-12-20T10:00:01Z", true),
            ("agent:a1 issued-before 2026-12-20T10:00:00Z", false),
            (
                "agent:a1 issued-before 2027-01-01T00:00:00Z\nagent:a1 issued-before 2020-01-01T00:00:00Z",
                true,
            ),
            ("agent:a2 issued-before 2027-01-01T00:00:00Z", false),
            ("user:a1 issued-before 2027-01-01T00:00:00Z", false),
            (
                "spiffe://b.example.com/agent/a1 issued-before 2027-01-01T00:00:00Z",
                false,
            ),
            ("serial 00:8f:0a", true),
            ("serial 8F0A", true),
            ("serial 8f", false),
        ] {
            let entries = lines.lines().map(|line| parse(line).unwrap()).collect();
            let list = DenyList::from_entries(entries);
            assert_eq!(list.covers(&certificate), is_covered, "{lines}");
        }
    }

    #[test]
    fn an_unsigned_serial_never_becomes_a_line_that_could_deny_a_proxy() {
        let entries = |lines: &[&str]| lines.iter().map(|line| parse(line).unwrap()).collect();
        let list = DenyList {
            shared: Some(Arc::new(SharedDenials {
                cluster: "example.com".parse().unwrap(),
                signed: entries(&["serial 02"]),
                unsigned: entries(&["serial 03", "user:bob"]),
            })),
            ..DenyList::from_entries(entries(&["serial 01"]))
        };
        assert_eq!(
            list.to_text_for_any_kind(),
            DenyList::from_entries(entries(&["serial 01", "serial 02", "user:bob"])).to_text()
        );
    }
}
