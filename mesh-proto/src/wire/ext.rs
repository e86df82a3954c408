//! Lookups in an [`Ext`], and its encoding for `#[serde(with = "ext")]`.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::frame::Ext;
use super::limits::EXT_ENTRIES_MAX;
use super::list;

/// The value of the first entry with this tag.
pub(super) fn get(ext: &Ext, tag: u16) -> Option<&[u8]> {
    let (_, value) = ext.iter().find(|entry| entry.0 == tag)?;
    Some(value)
}

/// Like [`get`], for a value that must have `N` bytes.
pub(super) fn get_array<const N: usize>(ext: &Ext, tag: u16) -> Option<[u8; N]> {
    get(ext, tag)?.try_into().ok()
}

/// The words of a value that is a text with spaces between them. A value that is not UTF-8 has none.
pub(super) fn get_words(ext: &Ext, tag: u16) -> impl Iterator<Item = &str> {
    let text = get(ext, tag).and_then(|value| std::str::from_utf8(value).ok());
    text.unwrap_or_default().split_terminator(' ')
}

/// Adds or replaces the entry with this tag.
pub(super) fn set(ext: &mut Ext, tag: u16, value: &[u8]) {
    set_owned(ext, tag, value.to_vec());
}

/// Like [`set`], without a copy.
pub(super) fn set_owned(ext: &mut Ext, tag: u16, value: Vec<u8>) {
    ext.retain(|entry| entry.0 != tag);
    ext.push((tag, value));
}

/// Replaces the entry with this tag by the words, with spaces between them. Without words, there is no entry.
pub(super) fn set_words<'a>(ext: &mut Ext, tag: u16, words: impl Iterator<Item = &'a str>) {
    ext.retain(|entry| entry.0 != tag);
    let text = words.collect::<Vec<_>>().join(" ");
    if !text.is_empty() {
        ext.push((tag, text.into_bytes()));
    }
}

pub(super) fn serialize<S: Serializer>(ext: &Ext, serializer: S) -> Result<S::Ok, S::Error> {
    let entries = ext.iter().map(|(tag, value)| ExtEntry(*tag, value));
    list::check_count::<ExtEntry<'_>>(ext.len()).map_err(serde::ser::Error::custom)?;
    serializer.collect_seq(entries)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Ext, D::Error> {
    let to_owned = |ExtEntry(tag, value)| (tag, value.to_vec());
    let entries = list::deserialize(deserializer)?;
    Ok(entries.into_iter().map(to_owned).collect())
}

/// Borrows its value, so that an announced length is checked before anything is allocated.
#[derive(Serialize, Deserialize)]
struct ExtEntry<'a>(u16, #[serde(serialize_with = "serialize_bytes")] &'a [u8]);

impl list::Entry for ExtEntry<'_> {
    const PLURAL: &'static str = "ext entries";
    const COUNT_MAX: usize = EXT_ENTRIES_MAX;
}

/// Serde's implementation for slices would write the bytes one by one.
fn serialize_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}
