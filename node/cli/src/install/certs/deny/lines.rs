//! The entries that the operator has written, before the cluster is known.

use std::collections::BTreeSet;
use std::path::Path;

use mesh_config::DenyEntry;
use mesh_config::input::read_text_or_pipe;
use mesh_io::message::has_pem_key;
use mesh_proto::name::Cluster;

use crate::client::admin::{AdminClient, address_in};
use crate::terminal::error::{CliError, usage};
use crate::terminal::input::read_standard_input;

/// More than the output of `--list` for a full list.
const TEXT_BYTES_MAX: u64 = 128 << 20;

/// Stands for the cluster while only the syntax matters.
const ANY_CLUSTER: &str = "own.invalid";

/// Lines with a valid syntax, without their comments.
#[derive(Default)]
pub(in crate::install::certs) struct Lines(Vec<String>);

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
                Ok(Self(vec![line]))
            }
        }
    }

    /// Reads the deny file that `flag` names.
    pub(in crate::install::certs) fn of_file(flag: &str, file: &Path) -> Result<Self, CliError> {
        let place = format!("{flag} {}", file.display());
        let text = read_text_or_pipe(file, TEXT_BYTES_MAX).map_err(|error| {
            let remedy = error.remedy.unwrap_or("check the path and its permissions");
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
            let line = line.split('#').next().unwrap_or_default().trim();
            if !line.is_empty() {
                check(line).map_err(|why| {
                    usage(format!(
                        "{place}, line {number}: {why}; nothing was changed"
                    ))
                })?;
                lines.push(line.to_owned());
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
        lines.filter_map(move |line| DenyEntry::parse(line, cluster).ok())
    }

    /// Returns each entry once. The signer supplies the names for email addresses.
    pub(super) async fn entries(
        &self,
        client: &AdminClient,
        cluster: &Cluster,
    ) -> Result<Vec<DenyEntry>, CliError> {
        let mut entries = BTreeSet::new();
        for line in &self.0 {
            let line = client.resolve_address(line).await?;
            entries.insert(DenyEntry::parse(&line, cluster).map_err(usage)?);
        }
        Ok(entries.into_iter().collect())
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
