//! Tokens that users present, and the files that contain them.

mod proof;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};

use aws_lc_rs::digest;
use mesh_proto::name::TokenName;
use mesh_proto::remedy::Remedy;

use super::templates;

/// The most tokens that one file may hold.
pub const TOKENS_MAX: usize = 10_000;

/// The largest file of tokens, in bytes.
pub const TOKENS_FILE_BYTES_MAX: usize = 1 << 20;

/// The shortest token, in characters; a shorter one could be guessed.
pub const TOKEN_CHARS_MIN: usize = 16;

/// The longest token, in characters, because it is sent in a header.
pub const TOKEN_CHARS_MAX: usize = 1024;

/// The most errors of one file that are listed.
const ERRORS_MAX: usize = 50;

/// A SHA-256 digest.
pub type Digest = [u8; digest::SHA256_OUTPUT_LEN];

/// The tokens that an ingress or the admin listener accepts, by name.
///
/// Only digests are stored. Because a token is looked up by its SHA-256, the time of a comparison does
/// not reveal how much of a guess was right, and a memory dump contains no token.
#[derive(Clone, Default, Eq)]
pub struct TokenTable {
    by_digest: BTreeMap<Digest, TokenName>,
    /// The digest of all entries, which compares tables in constant time; `None` without entries.
    content: Option<Digest>,
    /// The file that the table was loaded from.
    pub(crate) file: Option<PathBuf>,
    /// The loaded tokens that the file no longer has. They are not accepted.
    withdrawn: BTreeMap<Digest, TokenName>,
}

impl PartialEq for TokenTable {
    fn eq(&self, other: &Self) -> bool {
        self.content == other.content
    }
}

impl TokenTable {
    /// Parses a tokens file: one `name:token` per line, `#` comments, blank lines. A file without tokens is valid,
    /// because an error would keep the last removed token in force.
    ///
    /// # Errors
    /// All invalid lines at once; the errors contain no token.
    pub fn from_text(text: &str) -> Result<Self, TokenTableErrors> {
        let mut faults: Vec<TokenFault> = placeholder_faults(text).collect();
        match Self::without_placeholders(text) {
            Ok(table) if faults.is_empty() => return Ok(table),
            Ok(_) => {}
            Err(errors) => faults.extend(errors.0),
        }
        faults.sort_by_key(|fault| fault.line);
        Err(TokenTableErrors(faults))
    }

    /// As [`Self::from_text`], but skips the lines of [`placeholder_faults`].
    pub(crate) fn without_placeholders(text: &str) -> Result<Self, TokenTableErrors> {
        let mut table = Self::default();
        let mut names = BTreeMap::new();
        let mut lines_by_digest = BTreeMap::new();
        let mut faults = Vec::new();
        if text.len() > TOKENS_FILE_BYTES_MAX {
            faults.push(TokenFault::at(
                1,
                format!("the file is over the limit of {TOKENS_FILE_BYTES_MAX} bytes"),
                "split it over several ingresses",
            ));
            return Err(TokenTableErrors(faults));
        }
        for (index, line) in text.lines().enumerate() {
            let line_number = index + 1;
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') || placeholder(line).is_some() {
                continue;
            }
            if faults.len() == ERRORS_MAX {
                faults.push(TokenFault::at(
                    line_number,
                    "further lines were not checked".into(),
                    "correct the lines above first",
                ));
                break;
            }
            let (name, token) = match entry(line) {
                Ok(entry) => entry,
                Err((what, remedy)) => {
                    faults.push(TokenFault::at(line_number, what, &remedy));
                    continue;
                }
            };
            if let Some(first) = names.insert(name.clone(), line_number) {
                faults.push(TokenFault::at(
                    line_number,
                    format!(
                        "the name {:?} is already used on line {first}",
                        name.as_str()
                    ),
                    "give every token a name of its own",
                ));
                continue;
            }
            let digest = digest_of(token.as_bytes());
            if let Some(first) = lines_by_digest.insert(digest, line_number) {
                faults.push(TokenFault::at(
                    line_number,
                    format!(
                        "the token of {:?} is already used on line {first}",
                        name.as_str()
                    ),
                    "give every name a token of its own",
                ));
                continue;
            }
            if table.by_digest.len() == TOKENS_MAX {
                faults.push(TokenFault::at(
                    line_number,
                    format!("there are more than {TOKENS_MAX} tokens"),
                    "remove unused tokens",
                ));
                break;
            }
            table.by_digest.insert(digest, name);
        }
        if !faults.is_empty() {
            return Err(TokenTableErrors(faults));
        }
        Ok(Self::of(table.by_digest))
    }

    fn of(by_digest: BTreeMap<Digest, TokenName>) -> Self {
        let entries = by_digest.iter();
        let parts =
            entries.flat_map(|(digest, name)| [digest.as_slice(), name.as_str().as_bytes()]);
        let content = (!by_digest.is_empty()).then(|| digest_of_parts(parts));
        Self {
            by_digest,
            content,
            ..Self::default()
        }
    }

    /// Returns a line for each token, from which the digest for peers is made. It has the name and only 16 bits of a
    /// hash, so that no number of such digests can confirm a guessed token.
    pub(crate) fn compared_lines(&self) -> impl Iterator<Item = String> {
        self.by_digest.iter().map(|(digest, name)| {
            let [first, second, ..] = digest_of(digest);
            format!("{name} {first:02x}{second:02x}")
        })
    }

    /// Returns a value that is equal for equal tables. It can confirm a guessed token, so it must not be shown.
    pub(crate) fn content(&self) -> Option<Digest> {
        self.content
    }

    /// Returns the tokens that both tables have under the same name.
    pub(crate) fn intersection(&self, other: &Self) -> Self {
        let mut by_digest = self.by_digest.clone();
        by_digest.retain(|digest, name| other.by_digest.get(digest) == Some(&*name));
        Self {
            file: other.file.clone(),
            ..Self::of(by_digest)
        }
    }

    /// Returns the names of the tokens that `other` lacks, or has with another secret.
    pub(crate) fn names_beyond<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a str> {
        self.by_digest
            .iter()
            .filter(move |(digest, name)| other.by_digest.get(*digest) != Some(*name))
            .map(|(_, name)| name.as_str())
    }

    /// Returns those of the loaded tokens that a valid line of `text` has under the same name.
    pub(crate) fn limited_to(&self, text: &str) -> Self {
        let entries = text.lines().filter_map(|line| entry(line.trim()).ok());
        let mut withdrawn = self.withdrawn.clone();
        withdrawn.extend(self.by_digest.clone());
        let mut kept = BTreeMap::new();
        for (name, token) in entries {
            let digest = digest_of(token.as_bytes());
            if withdrawn.get(&digest) == Some(&name) {
                kept.extend(withdrawn.remove_entry(&digest));
            }
        }
        Self {
            file: self.file.clone(),
            withdrawn,
            ..Self::of(kept)
        }
    }

    /// Returns the name of the presented token, or `None` if the table does not have it.
    #[must_use]
    pub fn matches(&self, presented: &[u8]) -> Option<&TokenName> {
        self.find(presented).map(|(_, name)| name)
    }

    /// Like [`Self::matches`]. Also returns the digest, by which a later table can be checked.
    #[doc(hidden)]
    pub fn find(&self, presented: &[u8]) -> Option<(Digest, &TokenName)> {
        let digest = (presented.len() <= TOKEN_CHARS_MAX).then(|| digest_of(presented))?;
        Some((digest, self.name_of(&digest)?))
    }

    /// Returns the name of the token with this digest.
    #[doc(hidden)]
    pub fn name_of(&self, digest: &Digest) -> Option<&TokenName> {
        self.by_digest.get(digest)
    }

    /// Whether one of `tables` has the presented token, which is hashed only once.
    #[doc(hidden)]
    pub fn any_matches(tables: &[&Self], presented: &[u8]) -> bool {
        let digest = (presented.len() <= TOKEN_CHARS_MAX).then(|| digest_of(presented));
        digest.is_some_and(|digest| {
            tables
                .iter()
                .any(|table| table.by_digest.contains_key(&digest))
        })
    }

    /// The file that the table was loaded from.
    #[doc(hidden)]
    #[must_use]
    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    /// The names of the accepted tokens.
    #[doc(hidden)]
    pub fn names(&self) -> impl Iterator<Item = &TokenName> {
        self.by_digest.values()
    }

    /// The number of tokens.
    #[must_use]
    pub fn len(&self) -> usize {
        self.by_digest.len()
    }

    /// Whether there are no tokens, so that no client is accepted.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_digest.is_empty()
    }
}

impl fmt::Debug for TokenTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenTable")
            .field("tokens", &self.len())
            .finish_non_exhaustive()
    }
}

/// All invalid lines of a tokens file; never empty. `Display` writes one error per line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenTableErrors(Vec<TokenFault>);

impl TokenTableErrors {
    /// The errors, sorted by line.
    #[must_use]
    pub fn faults(&self) -> &[TokenFault] {
        &self.0
    }
}

impl fmt::Display for TokenTableErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, fault) in self.0.iter().enumerate() {
            if index > 0 {
                writeln!(f)?;
            }
            write!(f, "line {}: {}: {}", fault.line, fault.what, fault.remedy)?;
        }
        Ok(())
    }
}

impl std::error::Error for TokenTableErrors {}

/// An invalid line of a tokens file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenFault {
    /// The line, from 1.
    pub line: usize,
    /// The problem; never contains the token.
    pub what: String,
    /// The remedy.
    pub remedy: Remedy,
}

impl TokenFault {
    fn at(line: usize, what: String, remedy: &str) -> Self {
        Self {
            line,
            what,
            remedy: remedy.into(),
        }
    }
}

/// Returns the tokens that a client may present from a file that has either only its token, or lines as
/// [`TokenTable::from_text`] parses them. Of several lines it returns the first token. A single line
/// can be read in both ways; then it returns both. A token in quotes is returned with and without them.
///
/// # Errors
/// If there is no token, or a line is invalid; the errors contain no token.
pub fn presented(text: &str) -> Result<Vec<&str>, TokenFault> {
    let mut lines = text
        .lines()
        .enumerate()
        .map(|(index, line)| (index + 1, line.trim()))
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    let Some((number, line)) = lines.next() else {
        return Err(TokenFault::at(
            1,
            "there is no token in the file".into(),
            "write the token, or a line `name:token` as in a tokens file",
        ));
    };
    if let Some(fault) = placeholder_fault(number, line) {
        return Err(fault);
    }
    let is_alone = lines.next().is_none();
    let is_named = line
        .split_once(':')
        .is_some_and(|(name, _)| name.trim_end().parse::<TokenName>().is_ok());
    let presented = if is_alone && !is_named {
        check_characters(line).map(|()| vec![line])
    } else {
        entry(line).map(|(_, token)| {
            if is_alone {
                vec![token, line]
            } else {
                vec![token]
            }
        })
    };
    let mut presented =
        presented.map_err(|(what, remedy)| TokenFault::at(number, what, &remedy))?;
    let unquoted: Vec<&str> = presented
        .iter()
        .filter_map(|it| without_quotes(it))
        .collect();
    presented.extend(unquoted);
    Ok(presented)
}

/// Returns the first lines of a tokens file that have a placeholder.
pub(super) fn placeholder_faults(text: &str) -> impl Iterator<Item = TokenFault> {
    let lines = (1..).zip(text.lines().map(str::trim));
    lines
        .filter(|(_, line)| !line.starts_with('#'))
        .filter_map(|(number, line)| placeholder_fault(number, line))
        .take(ERRORS_MAX)
}

fn placeholder_fault(number: usize, line: &str) -> Option<TokenFault> {
    let what = format!("the line has {}", placeholder(line)?);
    Some(TokenFault::at(number, what, templates::SECRET_REMEDY))
}

fn placeholder(line: &str) -> Option<templates::Form> {
    templates::in_secret(line).or_else(|| templates::in_secret(line.split_once(':')?.1))
}

/// Returns a valid tokens file without the entries that `current` lacks.
pub(super) fn remaining_tokens(loaded: &str, current: &str) -> String {
    let present = BTreeSet::from_iter(current.lines().filter_map(|line| entry(line.trim()).ok()));
    let is_kept = |line: &&str| {
        entry(line.trim())
            .ok()
            .is_none_or(|it| present.contains(&it))
    };
    loaded.split_inclusive('\n').filter(is_kept).collect()
}

/// Returns the token without the quotes around it, if there are any.
fn without_quotes(token: &str) -> Option<&str> {
    ['"', '\'']
        .iter()
        .find_map(|quote| token.strip_prefix(*quote)?.strip_suffix(*quote))
}

/// Returns the numbers of the lines of a tokens file whose token is in quotes. These belong to the token.
pub(super) fn quoted_lines(text: &str) -> impl Iterator<Item = usize> {
    text.lines().enumerate().filter_map(|(index, line)| {
        let (_, token) = entry(line.trim()).ok()?;
        without_quotes(token).map(|_| index + 1)
    })
}

/// Rejects characters that a header cannot carry.
fn check_characters(token: &str) -> Result<(), (String, String)> {
    if token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(());
    }
    let name = if token.contains([' ', '\t']) {
        "a space"
    } else {
        "a character"
    };
    Err((
        format!("the token has {name} that a header cannot carry"),
        with_generator("use printable ASCII without spaces, for example from"),
    ))
}

/// Splits a line into name and token; an error is the problem and its remedy. The error quotes no part
/// of the line: in `token:name` the token is in the place of the name.
fn entry(line: &str) -> Result<(TokenName, &str), (String, String)> {
    if line.starts_with(['"', '\'']) {
        return Err((
            "the line begins with a quote".to_owned(),
            "write `name:token` without quotes".to_owned(),
        ));
    }
    // A line without a colon may be a bare token, so the message does not quote it.
    let Some((name, token)) = line.split_once(':') else {
        return Err((
            "there is no `:` between a name and a token".into(),
            "write `name:token`".to_owned(),
        ));
    };
    let name = name.trim_end();
    let token = token.trim_start();
    let parsed: TokenName = name.parse().map_err(|_| {
        (
            "the text before the `:` is not a valid token name".to_owned(),
            "write `name:token`, the name of 1 to 63 characters a-z, 0-9 and `-`, neither first nor last a `-`".to_owned(),
        )
    })?;
    let chars = token.chars().count();
    if chars == 0 {
        return Err((
            "there is no token after the `:`".to_owned(),
            with_generator("generate one, for example with"),
        ));
    }
    check_characters(token)?;
    if chars < TOKEN_CHARS_MIN {
        return Err((
            format!("the token has {chars} characters, fewer than {TOKEN_CHARS_MIN}"),
            with_generator("generate a longer one, for example with"),
        ));
    }
    if chars > TOKEN_CHARS_MAX {
        return Err((
            format!("the token has {chars} characters, over the limit of {TOKEN_CHARS_MAX}"),
            with_generator("generate a shorter one, for example with"),
        ));
    }
    Ok((parsed, token))
}

/// Ends a remedy with the command that generates a token.
fn with_generator(remedy: &str) -> String {
    format!("{remedy} `{}`", mesh_os::host::ADVICE.token_command)
}

/// Returns a digest that differs for each sequence of parts.
pub(super) fn digest_of_parts<'a>(parts: impl Iterator<Item = &'a [u8]>) -> Digest {
    let mut context = digest::Context::new(&digest::SHA256);
    for part in parts {
        context.update(&part.len().to_be_bytes());
        context.update(part);
    }
    to_array(&context.finish())
}

pub fn digest_of(bytes: &[u8]) -> Digest {
    to_array(&digest::digest(&digest::SHA256, bytes))
}

fn to_array(digest: &digest::Digest) -> Digest {
    let mut out = Digest::default();
    // SHA-256 always has 32 bytes, so the zip fills the array.
    for (to, from) in out.iter_mut().zip(digest.as_ref()) {
        *to = *from;
    }
    out
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    tokens_file,
    [
        "# a\nb:0123456789abcdef\nc : '0123456789abcdef'\n",
        "0123456789abcdef"
    ],
    |text: &str| {
        let tokens = presented(text).unwrap_or_default();
        if let Ok(table) = TokenTable::from_text(text) {
            assert_eq!(table.limited_to(text), table);
            assert_eq!(remaining_tokens(text, text), text);
            assert!(table.limited_to(&remaining_tokens(text, "")).is_empty());
            let is_accepted = |token: &&str| table.matches(token.as_bytes()).is_some();
            assert!(table.is_empty() || tokens.iter().any(is_accepted));
        }
    }
);
