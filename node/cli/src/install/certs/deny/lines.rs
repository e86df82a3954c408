//! The entries that the operator has written, before the cluster is known.

use std::collections::BTreeSet;
use std::path::Path;

use mesh_config::DenyEntry;
use mesh_config::input::read_text_or_pipe;
use mesh_io::message::has_pem_key;
use mesh_proto::name::Cluster;

use crate::client::admin::{AdminClient, address_in};
use crate::install::certs::records::SignedDenial;
use crate::terminal::error::{CliError, usage};
use crate::terminal::input::read_standard_input;

/// More than the output of `--list` for a full list.
const TEXT_BYTES_MAX: u64 = 128 << 20;

/// Precedes the nonce at the end of a line of `--list`.
pub(super) const NONCE_PREFIX: &str = "# id ";

/// Begins the comment of a signed denial in a line of `--list`.
pub(super) const SIGNED: &str = "signed by";

/// Replaces the name of the cluster while only the syntax matters.
const ANY_CLUSTER: &str = "own.invalid";

/// Lines with a valid syntax, without their comments.
#[derive(Default)]
pub(in crate::install::certs) struct Lines(Vec<Line<String>>);

/// An entry, and the one denial of it that a line of `--list` names.
pub(super) struct Line<E = DenyEntry> {
    pub(super) entry: E,
    pub(super) nonce: Option<u64>,
    /// Whether it can name a signed denial: it has no nonce, or `--list` has marked it as signed.
    pub(super) names_signed: bool,
}

impl Lines {
    /// Takes the words of one entry, or `-` for standard input.
    pub(super) fn of_arguments(words: &[String]) -> Result<Self, CliError> {
        match words {
            [] => Ok(Self::default()),
            [dash] if dash == "-" => {
                let text = read_standard_input(TEXT_BYTES_MAX).map_err(|error| {
                    usage(format!(
                        "standard input {}: give one entry on each line",
                        error.what
                    ))
                })?;
                Self::parse("standard input", &text)
            }
            _ => {
                let line = words.join(" ");
                check(&line).map_err(usage)?;
                Ok(Self(vec![Line {
                    entry: line,
                    nonce: None,
                    names_signed: true,
                }]))
            }
        }
    }

    /// Reads the deny file that `flag` names.
    pub(in crate::install::certs) fn of_file(flag: &str, file: &Path) -> Result<Self, CliError> {
        let place = format!("{flag} {}", file.display());
        let text = read_text_or_pipe(file, TEXT_BYTES_MAX).map_err(|error| {
            let remedy = error
                .remedy
                .unwrap_or_else(|| "check the path and its permissions".into());
            usage(format!("{place} {}: {remedy}", error.what))
        })?;
        Self::parse(&place, &text)
    }

    fn parse(place: &str, text: &str) -> Result<Self, CliError> {
        // An error would quote a line of the key.
        if has_pem_key(text) {
            return Err(usage(format!(
                "{place} contains a private key: give one entry of tls.deny on each line"
            )));
        }
        let mut lines = Vec::new();
        for (number, line) in (1..).zip(text.lines()) {
            let nonce = line.rsplit_once(NONCE_PREFIX);
            let nonce = nonce.and_then(|(_, number)| number.trim().parse().ok());
            let (line, comment) = line.split_once('#').unwrap_or((line, ""));
            let line = line.trim();
            if !line.is_empty() {
                check(line).map_err(|why| {
                    usage(format!(
                        "{place}, line {number}: {why}; nothing was changed"
                    ))
                })?;
                lines.push(Line {
                    entry: line.to_owned(),
                    nonce,
                    names_signed: nonce.is_none() || comment.trim_start().starts_with(SIGNED),
                });
            }
        }
        Ok(Self(lines))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a line has the form `proxy:NAME`.
    pub(super) fn names_own_proxy(&self) -> bool {
        ANY_CLUSTER.parse().is_ok_and(|cluster| {
            let mut entries = self.known_entries(&cluster);
            entries.any(|entry| entry.names_proxy_of(&cluster))
        })
    }

    /// Returns the entries, except those with an email address.
    pub(in crate::install::certs) fn known_entries(
        &self,
        cluster: &Cluster,
    ) -> impl Iterator<Item = DenyEntry> {
        let lines = self.0.iter();
        lines.filter_map(move |line| DenyEntry::parse(&line.entry, cluster).ok())
    }

    /// Returns the entries of the denials in `signed` that remain when these lines are lifted.
    pub(super) fn not_lifted(
        &self,
        cluster: &Cluster,
        signed: Vec<SignedDenial>,
    ) -> BTreeSet<DenyEntry> {
        let lines = self.0.iter().filter(|line| line.names_signed);
        let named: BTreeSet<_> = lines
            .filter_map(|line| Some((DenyEntry::parse(&line.entry, cluster).ok()?, line.nonce)))
            .collect();
        let is_named = |entry: &DenyEntry, nonce| named.contains(&(entry.clone(), nonce));
        signed
            .into_iter()
            .filter(|denial| {
                !is_named(&denial.entry, None) && !is_named(&denial.entry, Some(denial.nonce))
            })
            .map(|denial| denial.entry)
            .collect()
    }

    /// Returns the entries. The signer supplies the names for email addresses.
    pub(super) async fn entries(
        &self,
        client: &AdminClient,
        cluster: &Cluster,
    ) -> Result<Vec<Line>, CliError> {
        let mut lines = Vec::new();
        for line in &self.0 {
            let text = client.resolve_address(&line.entry).await?;
            lines.push(Line {
                entry: DenyEntry::parse(&text, cluster).map_err(usage)?,
                nonce: line.nonce,
                names_signed: line.names_signed,
            });
        }
        Ok(lines)
    }
}

fn check(line: &str) -> Result<(), String> {
    let cluster = ANY_CLUSTER.parse::<Cluster>();
    let cluster = cluster.map_err(|error| error.to_string())?;
    let named = address_in(line).map(|(_, rest)| format!("user:name{rest}"));
    match DenyEntry::parse(named.as_deref().unwrap_or(line), &cluster) {
        Ok(_) => Ok(()),
        Err(remedy) => {
            let shown = mesh_config::truncated(line);
            Err(format!("{shown:?} is not an entry of tls.deny: {remedy}"))
        }
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    listed_denials,
    [
        "serial 4f\nproxy:p1  # signed by x # id 1",
        "user:alice issued-before 2026-12-20T10:00:00Z\nuser:bob@example.com"
    ],
    |text: &str| {
        use mesh_api::admin_api::ListedDenial;

        use crate::install::certs::deny::listed;

        let Ok(cluster) = "example.com".parse::<Cluster>() else {
            return;
        };
        if let Ok(lines) = Lines::parse("input", text) {
            assert!(lines.0.len() <= text.lines().count());
        }
        // Whatever texts a proxy sends, the line of `--list` names only that unsigned denial.
        let (entry, origin) = text.split_once('\n').unwrap_or((text, ""));
        let denial = ListedDenial {
            entry: entry.to_owned(),
            nonce: "7".to_owned(),
            origin: origin.to_owned(),
            is_signed: false,
        };
        if let Ok(lines) = Lines::parse("input", &listed::line(&denial, &cluster)) {
            for line in &lines.0 {
                assert_eq!(line.nonce, Some(7));
                assert!(!line.names_signed);
            }
            let expected = DenyEntry::parse(entry, &cluster).ok();
            assert!(lines.known_entries(&cluster).eq(expected));
        }
    }
);
