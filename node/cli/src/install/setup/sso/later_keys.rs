//! Keys that a later run adds to a file, which the operator may have extended in the meantime.

use std::path::Path;

use serde_json::Value;
use toml_edit::{DocumentMut, Item};

use crate::install::setup::checksum;
use crate::install::setup::plan::{Content, read};

/// Keys of the first table of a file.
pub(super) struct LaterKeys<'a> {
    pub(super) table: &'a str,
    pub(super) keys: &'a [&'a str],
    /// Without it, keys are only added.
    pub(super) may_replace: bool,
}

impl LaterKeys<'_> {
    /// Returns what to plan for a file that should have `text`. If the existing one already has all other values of that
    /// text, only these keys change.
    pub(super) fn merged(&self, path: &Path, text: String, content: Content) -> (String, Content) {
        let merged = read(path).ok().and_then(|old| self.merge(&old, &text));
        merged.map_or((text, content), |merged| (merged, Content::Changed))
    }

    fn merge(&self, whole: &str, text: &str) -> Option<String> {
        let [old, new] = [checksum::strip(whole), text].map(str::parse::<DocumentMut>);
        let (mut old, mut new) = (old.ok()?, new.ok()?);
        let (table, wanted) = (self.table_in(&mut old)?, self.table_in(&mut new)?);
        let mut is_used = false;
        let mut turns_off = false;
        for key in self.keys {
            let [before, after] = [&*table, &*wanted].map(|it| it.get(key).and_then(Item::as_str));
            is_used |= before.or(after).is_some();
            if before == after {
                continue;
            }
            if before.is_some() && !self.may_replace {
                return None;
            }
            turns_off |= after.is_none();
            match wanted.get(key) {
                Some(value) => table.insert(key, value.clone()),
                None => table.remove(key),
            };
        }
        let merged = old.to_string();
        let [found, wanted] = [&*merged, text].map(toml::from_str::<Value>);
        let (found, wanted) = (found.ok()?, wanted.ok()?);
        // Further values may be from options that this run lacks, so they stay only in an edited file, and only if
        // --replace is absent or is needed to turn one of these keys off.
        let keeps_more = (!self.may_replace || turns_off) && !checksum::is_unedited(whole);
        (is_used && (found == wanted || keeps_more && includes(&found, &wanted))).then_some(merged)
    }

    fn table_in<'d>(&self, file: &'d mut DocumentMut) -> Option<&'d mut toml_edit::Table> {
        match file.get_mut(self.table)? {
            Item::Table(table) => Some(table),
            Item::ArrayOfTables(tables) => tables.get_mut(0),
            Item::None | Item::Value(_) => None,
        }
    }
}

/// Whether `found` is `wanted` with further keys and tables.
fn includes(found: &Value, wanted: &Value) -> bool {
    match (found, wanted) {
        (_, Value::Object(keys)) => keys.iter().all(|(key, it)| includes(&found[key], it)),
        (Value::Array(found), Value::Array(wanted)) => wanted
            .iter()
            .all(|it| found.iter().any(|own| includes(own, it))),
        _ => found == wanted,
    }
}
