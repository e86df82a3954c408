//! The join file: an identity, its authority and the addresses of proxies in one file.
//!
//! `mesh certs bundle` writes it; `join` in a configuration (or `--join`) names it. It is TOML with the
//! PEM texts unchanged, so that tools that search a file for PEM find them.

use std::path::Path;

use certs::PEM_BYTES_MAX;
use data_encoding::BASE64;
use mesh_proto::remedy::Remedy;
use serde::Serialize;
use toml::{Table, Value};

use super::errors::quoted;
use super::input::{self, Unreadable};

/// The version of the format. Later versions are rejected, because their keys may have another meaning.
const VERSION: i64 = 1;

/// Begins a line with an entry of a deny list. It is a comment, because earlier releases reject unknown keys.
const DENIAL_PREFIX: &str = "# deny: ";

/// The same for a signed record of the cluster's deny list, in Base64.
const RECORD_PREFIX: &str = "# record: ";

/// The contents of a join file. It does not implement `Debug` or `Display`, because it contains a
/// private key.
#[derive(Serialize)]
pub struct JoinFile {
    version: i64,
    /// The proxies that an agent dials, or the peers of a proxy: `host:port` or a URL each.
    pub proxies: Vec<String>,
    /// The certificate of the node, PEM, followed by any intermediates.
    pub cert: String,
    /// The authority of the cluster, PEM.
    pub ca: String,
    /// The private key of the certificate, PEM.
    pub key: String,
    /// The deny entries that version 0.6.0 has written. A follower enforces them until it has a copy of its source's
    /// config.
    #[doc(hidden)]
    #[serde(skip)]
    pub denials: Vec<String>,
    /// The signed records of the cluster's deny list.
    #[doc(hidden)]
    #[serde(skip)]
    pub signed_records: Vec<Vec<u8>>,
}

/// An error in a join file. It quotes no part of the file except names of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct JoinFileError {
    /// The line, from 1, if it is known.
    pub(super) line: Option<usize>,
    /// The problem.
    pub(super) what: String,
    /// The remedy.
    pub(super) remedy: Remedy,
}

impl JoinFile {
    /// A join file of the current version.
    #[must_use]
    pub fn new(proxies: Vec<String>, ca: String, cert: String, key: String) -> Self {
        Self {
            version: VERSION,
            proxies,
            cert,
            ca,
            key,
            denials: Vec::new(),
            signed_records: Vec::new(),
        }
    }

    /// Serializes the file, with `comment` above it, each line of which gets a `#`.
    ///
    /// # Errors
    /// If TOML serialization fails, which no content causes.
    pub fn to_text(&self, comment: &str) -> Result<String, toml::ser::Error> {
        let mut text = String::new();
        for line in comment.lines() {
            text.push_str(format!("# {line}").trim_end());
            text.push('\n');
        }
        // They come first, so that a file that has lost them by being cut off is invalid.
        for entry in &self.denials {
            text.extend([DENIAL_PREFIX, entry, "\n"]);
        }
        for record in &self.signed_records {
            text.extend([RECORD_PREFIX, &BASE64.encode(record), "\n"]);
        }
        text.push_str(&toml::to_string_pretty(self)?);
        Ok(text)
    }

    /// Reads the file at `path`.
    ///
    /// # Errors
    /// If the file cannot be read or is not a join file; the text names the problem and the remedy.
    /// [`super::load()`] checks the certificate.
    pub fn read(path: &Path) -> Result<Self, String> {
        let text =
            input::read_text(path, PEM_BYTES_MAX).map_err(|Unreadable { what, remedy }| {
                match remedy {
                    Some(remedy) => format!("{what}: {remedy}"),
                    None => what,
                }
            })?;
        Self::parse(&text)
    }

    /// Like [`Self::read`], for the decoded text of a file.
    #[doc(hidden)]
    pub fn parse(text: &str) -> Result<Self, String> {
        Self::from_text(text).map_err(|error| format!("{}: {}", error.what, error.remedy))
    }

    /// Whether `text` has the first key of a join file, which may be damaged.
    #[doc(hidden)]
    #[must_use]
    pub fn is_resembled_by(text: &str) -> bool {
        let has_version = |line: &str| unindented(line).starts_with("version = ");
        text.lines().any(has_version) || is_one_line(text)
    }

    /// Parses the output of [`Self::to_text`], also if it was pasted with an indent or quoted in a mail.
    pub(super) fn from_text(text: &str) -> Result<Self, JoinFileError> {
        let recreate = || Remedy::from("make a new one with ").command("certs bundle");
        let error = |what: String, remedy| JoinFileError {
            line: None,
            what,
            remedy,
        };
        if text.trim().is_empty() {
            return Err(error(
                "is empty".into(),
                Remedy::from("the ")
                    .command("certs bundle")
                    .then(" that should have written it failed: run it again, and read its error"),
            ));
        }
        if is_one_line(text) {
            return Err(error(
                "has lost its line breaks".into(),
                "copy it again as a file, or put the shell variable with its text in double quotes"
                    .into(),
            ));
        }
        let plain = without_indents(text);
        let parsed = toml::from_str::<Table>(text).or_else(|_| toml::from_str(&plain));
        // A message of the parser may quote a line, which may be one of the private key.
        let mut table = parsed.map_err(|error| JoinFileError {
            line: error.span().map(|span| {
                let before = plain.get(..span.start).unwrap_or_default();
                before.matches('\n').count() + 1
            }),
            what: if is_cut(text) {
                "is cut off"
            } else {
                "is not a join file"
            }
            .into(),
            remedy: Remedy::from("copy it again, exactly as ")
                .command("certs bundle")
                .then(" wrote it"),
        })?;
        match table.remove("version") {
            Some(Value::Integer(VERSION)) => {}
            Some(Value::Integer(later)) if later > VERSION => {
                return Err(error(
                    format!("has version {later}, and this node supports {VERSION}"),
                    "update this node, or create the file with a `mesh` of its version".into(),
                ));
            }
            _ => return Err(error("has no valid version".into(), recreate())),
        }
        let mut pem = |name: &str| match table.remove(name) {
            Some(Value::String(text)) => Ok(without_indents(&text).trim_start().to_owned()),
            _ => Err(error(format!("has no string {name}"), recreate())),
        };
        let (cert, ca, key) = (pem("cert")?, pem("ca")?, pem("key")?);
        let proxies = match table.remove("proxies") {
            Some(Value::Array(list)) => list
                .into_iter()
                .map(|entry| entry.as_str().map(str::to_owned))
                .collect(),
            _ => None,
        };
        let proxies = proxies.ok_or_else(|| error("has no list of proxies".into(), recreate()))?;
        if let Some(name) = table.keys().next() {
            return Err(error(
                format!("has an unknown key, {}", quoted(name)),
                recreate(),
            ));
        }
        let comments = plain
            .lines()
            .take_while(|line| line.is_empty() || line.starts_with('#'));
        let records = comments
            .clone()
            .filter_map(|line| line.strip_prefix(RECORD_PREFIX));
        let records = records.filter_map(|text| BASE64.decode(text.as_bytes()).ok());
        let denials = comments.filter_map(|line| line.strip_prefix(DENIAL_PREFIX));
        Ok(Self {
            denials: denials.map(str::to_owned).collect(),
            signed_records: records.collect(),
            ..Self::new(proxies, ca, cert, key)
        })
    }
}

/// Whether the text begins like a join file, and ends within one of its PEM texts.
fn is_cut(text: &str) -> bool {
    JoinFile::is_resembled_by(text) && text.matches("\"\"\"").count() % 2 == 1
}

/// Whether the text is a join file whose lines were joined.
fn is_one_line(text: &str) -> bool {
    !text.trim().contains('\n') && text.contains("version = ") && text.contains("-----BEGIN ")
}

/// Keeps the number of each line.
fn without_indents(text: &str) -> String {
    Vec::from_iter(text.split('\n').map(unindented)).join("\n")
}

/// Removes the marks of a quotation, and the spaces at both ends. Those of a web page can be non-breaking.
fn unindented(line: &str) -> &str {
    line.trim_start_matches(|c: char| c.is_whitespace() || c == '>')
        .trim_end()
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    join_file,
    [
        "version = 1\nproxies = ['a:1']\ncert = \"\"\"\nb\n\"\"\"\nca = 'c'\nkey = 'd'\n",
        "> version = 1\n> proxies = []\n> cert = \"\"\"\n> b\n> \"\"\"\n> ca = ' c'\n> key = 'd'\n",
        "# deny: proxy:p9\n# record: MAA=\nversion = 1\nproxies = []\ncert = 'b'\nca = 'c'\nkey = 'd'\n",
        "version = 2"
    ],
    |text: &str| {
        if let Ok(file) = JoinFile::parse(text) {
            let fields = |file: JoinFile| {
                let comments = (file.denials, file.signed_records);
                (file.proxies, file.cert, file.ca, file.key, comments)
            };
            let written = file.to_text("").unwrap_or_default();
            assert_eq!(JoinFile::parse(&written).map(fields), Ok(fields(file)));
        }
    }
);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use proptest::prelude::*;

    use super::*;

    fn file() -> JoinFile {
        let pem = |what: &str| format!("-----BEGIN {what}-----\nSECRET\n-----END {what}-----\n");
        JoinFile::new(
            vec!["192.0.2.1:7443".into(), "lb.example.com:7443".into()],
            pem("CERTIFICATE"),
            pem("CERTIFICATE"),
            pem("PRIVATE KEY"),
        )
    }

    fn error(text: &str) -> String {
        let JoinFileError { line, what, remedy } = JoinFile::from_text(text).err().unwrap();
        format!("{line:?} {what}: {remedy}")
    }

    #[test]
    fn files_round_trip_with_plain_pem() {
        let text = file().to_text("For a1.\n\nSecret.").unwrap();
        assert!(
            text.starts_with("# For a1.\n#\n# Secret.\nversion = 1\n"),
            "{text}"
        );
        assert!(
            text.contains("\n-----BEGIN PRIVATE KEY-----\nSECRET\n-----END PRIVATE KEY-----\n"),
            "{text}"
        );
        let read = JoinFile::from_text(&text).ok().unwrap();
        assert_eq!(read.proxies, file().proxies);
        assert_eq!(
            (read.ca, read.cert, read.key),
            (file().ca, file().cert, file().key)
        );
    }

    #[test]
    fn a_pasted_file_is_read_like_the_original() {
        let denials = vec!["proxy:p9".into(), "serial 4f".into()];
        let text = JoinFile { denials, ..file() }.to_text("For a1.").unwrap();
        assert!(text.contains("# deny: proxy:p9\n# deny: serial 4f\nversion"));
        for (indent, end) in [
            ("    ", "\n"),
            ("\t", " \r\n"),
            ("\u{a0}\u{a0}", "\n"),
            ("> ", "\n"),
        ] {
            let pasted = String::from_iter(text.lines().flat_map(|line| [indent, line, end]));
            assert!(JoinFile::is_resembled_by(&pasted), "{indent:?}");
            let read = JoinFile::from_text(&pasted).ok().unwrap();
            assert_eq!(read.to_text("For a1.").unwrap(), text, "{indent:?}");
            let cut = pasted.split_once("SECRET").unwrap().0;
            assert!(error(cut).contains("is cut off"), "{indent:?}");
        }
    }

    #[test]
    fn errors_do_not_quote_the_file() {
        let text = file().to_text("").unwrap();
        for (invalid, expected) in [
            (String::new(), "None is empty: "),
            (
                text.replace("version = 1", "version = 2"),
                "None has version 2, and this node supports 1: update",
            ),
            (text.replace("version = 1", ""), "None has no valid version"),
            (
                text.replace("version = 1", "version = 1\ncolour = 'SECRET'"),
                "None has an unknown key, \"colour\"",
            ),
            (
                text.replace("proxies = [", "proxies = [1,"),
                "None has no list of proxies",
            ),
            (
                text.replace("cert = ", "cart = "),
                "None has no string cert",
            ),
            (text.replace("\"\"\"", ""), "Some("),
            (text.replace('\n', " "), "None has lost its line breaks"),
            (
                "-----BEGIN PRIVATE KEY-----\nSECRET\n".into(),
                "Some(1) is not a join file",
            ),
        ] {
            let shown = error(&invalid);
            assert!(shown.starts_with(expected), "{shown} is not {expected}");
            assert!(!shown.contains("SECRET"), "{shown}");
        }
    }

    proptest! {
        #[test]
        fn no_text_panics(text in "\\PC*|(version = 1\n)?((ca|cert|key|proxies) = [\"'\\[\\]a]{0,6}\n){0,5}") {
            let _ = JoinFile::from_text(&text);
        }
    }
}
