//! Reads YAML and JSON into the table that the TOML parser would return, so that all formats have the same checks.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;
use std::ops::RangeInclusive;

use mesh_proto::remedy::{Format, Remedy};
use serde_saphyr::granit_parser::{Event, Marker, Parser, ScalarStyle, StrInput, Tag};
use toml::Spanned;
use toml::de::{DeArray, DeTable, DeValue};

use super::errors::{ERRORS_MAX, Place, Report, quoted, truncated};
use super::key::full_key;
use super::sections::ROOT;

/// The deepest nesting, also after aliases are expanded. The deepest key needs five levels.
const LEVELS_MAX: usize = 32;

/// The limit for the memory of all copies that anchors and aliases cause, in the smallest and in the largest file.
const COPIED_BYTES: RangeInclusive<usize> = 64 << 20..=512 << 20;

/// The memory of a value besides its text. The load converts it several times, and records its key and its place.
const VALUE_BYTES: usize = 256;

/// The memory of a table besides its entries. A B-tree allocates room for eleven of them at once.
const TABLE_BYTES: usize = 1 << 10;

/// The key whose tables are merged into the table around it.
const MERGE_KEY: &str = "<<";

type Value<'t> = Spanned<DeValue<'t>>;

/// Returns the top level of a file, without the values whose errors it has reported.
pub(super) fn table<'t>(
    text: &'t str,
    format: Format,
    place_at: &dyn Fn(usize) -> Place,
    report: &mut Report,
) -> DeTable<'t> {
    let mut reader = YamlReader {
        text,
        format,
        parser: Parser::new_from_str(text),
        anchors: BTreeMap::new(),
        copied_bytes: 0,
        place_at,
        report,
    };
    reader.document().unwrap_or_else(|Unparsable| {
        reader.report.incomplete = true;
        DeTable::new()
    })
}

/// Returns whether `text` is a config in YAML or JSON: a table with a key that a config can have.
pub(super) fn is_config(text: &str) -> bool {
    let root = table(
        text,
        Format::Yaml,
        &|_| Place::Nowhere,
        &mut Report::default(),
    );
    ROOT.keys().iter().any(|key| root.contains_key(key.name))
}

/// An error was reported, and the rest of the file cannot be read.
struct Unparsable;

/// The next item of a document, a list or a table.
enum Item<'t> {
    Value(Value<'t>),
    /// A value whose error was reported.
    Invalid,
    End,
}

struct YamlReader<'t, 'r> {
    text: &'t str,
    format: Format,
    parser: Parser<'t, StrInput<'t>>,
    /// The values of anchors, by the parser's ids.
    anchors: BTreeMap<usize, Value<'t>>,
    copied_bytes: usize,
    place_at: &'r dyn Fn(usize) -> Place,
    report: &'r mut Report,
}

impl<'t> YamlReader<'t, '_> {
    fn document(&mut self) -> Result<DeTable<'t>, Unparsable> {
        let root = match self.item("", 0)? {
            Item::Value(root) => root,
            Item::Invalid => return Err(Unparsable),
            // A generator that has failed leaves such a file.
            Item::End if self.format == Format::Json && self.text.trim().is_empty() => {
                return self.abort(0, "is empty", "write {} for a file without keys");
            }
            Item::End => return Ok(DeTable::new()),
        };
        let offset = root.span().start;
        let DeValue::Table(table) = root.into_inner() else {
            let what = format!("is not a table of keys in {}", self.format.name());
            return self.abort(
                offset,
                &what,
                Remedy::from("write keys such as ").entry("role", "proxy"),
            );
        };
        // Templates often end with the separator of documents, after which there is an empty one.
        while let Some((event, span)) = self.event()? {
            if event.scalar().is_none_or(|(text, _)| !is_null(text)) {
                let remedy = "keep one, or put the others into files that `include` names";
                return self.abort(span.start, "has several documents", remedy);
            }
        }
        Ok(table)
    }

    /// Returns the next event that begins or ends a value.
    fn event(&mut self) -> Result<Option<(Event<'t>, Range<usize>)>, Unparsable> {
        let offset = |marker: &Marker| marker.byte_offset().unwrap_or_else(|| marker.index());
        while let Some(next) = self.parser.next() {
            let (event, span) = match next {
                Ok(next) => next,
                Err(error) => {
                    let why = truncated(&error.info());
                    let what = format!("not valid {} ({why})", self.format.name());
                    let remedy = match self.format {
                        Format::Json => "correct the line",
                        Format::Toml | Format::Yaml => {
                            "indent with spaces, and put a value in quotes if it begins with a symbol such as * or @"
                        }
                    };
                    return self.abort(offset(error.marker()), &what, remedy);
                }
            };
            if event.is_node()
                || matches!(event, Event::SequenceEnd { .. } | Event::MappingEnd { .. })
            {
                return Ok(Some((event, offset(&span.start)..offset(&span.end))));
            }
        }
        Ok(None)
    }

    /// Reads the value of `key`, which is inside `level` lists and tables.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the variants depend on the crate's features"
    )]
    fn item(&mut self, key: &str, level: usize) -> Result<Item<'t>, Unparsable> {
        let Some((event, span)) = self.event()? else {
            return Ok(Item::End);
        };
        self.check_level(level, span.start)?;
        let is_string = event.tag().and_then(Tag::core_suffix) == Some("str");
        if let Some(tag) = event.tag().filter(|_| !is_string) {
            let what = format!("has the tag {}", quoted(&tag.original()));
            return self.abort(span.start, &what, "write the value itself, without a tag");
        }
        let value = match &event {
            Event::Scalar { value, style, .. } => {
                let is_typed = matches!(style, ScalarStyle::Plain { .. }) && !is_string;
                // Taken as an absent key, an empty `agents` would grant every agent.
                if is_typed && is_null(value) {
                    let remedy = "write one, such as [] for an empty list, or remove the key";
                    self.error(span.start, key, "has no value", remedy);
                    return Ok(Item::Invalid);
                }
                let source = self.text.get(span.clone()).filter(|_| is_typed);
                let typed = source.and_then(|text| boolean_or_number(text, self.format));
                typed.unwrap_or_else(|| DeValue::String(value.clone()))
            }
            Event::SequenceStart { .. } => DeValue::Array(self.list(key, level + 1)?),
            Event::MappingStart { .. } => DeValue::Table(self.table(key, level + 1)?),
            Event::Alias { anchor_id, .. } => {
                let Some(anchored) = self.anchors.get(anchor_id).cloned() else {
                    let what = "is an alias of an invalid value, or of one that contains it";
                    self.error(span.start, key, what, "correct the value of its anchor");
                    return Ok(Item::Invalid);
                };
                self.count_copy(anchored.get_ref(), level, span.start)?;
                // The span of a string shows whether it was written in quotes.
                if anchored.get_ref().is_str() {
                    return Ok(Item::Value(anchored));
                }
                anchored.into_inner()
            }
            _ => return Ok(Item::End),
        };
        let value = Spanned::new(span.clone(), value);
        if let Some(anchor) = event.anchor_id() {
            self.count_copy(value.get_ref(), level, span.start)?;
            self.anchors.insert(anchor, value.clone());
        }
        Ok(Item::Value(value))
    }

    fn list(&mut self, key: &str, level: usize) -> Result<DeArray<'t>, Unparsable> {
        let mut list = DeArray::new();
        for index in 0_usize.. {
            match self.item(&format!("{key}[{index}]"), level)? {
                Item::Value(value) => list.push(value),
                Item::Invalid => {}
                Item::End => break,
            }
        }
        Ok(list)
    }

    fn table(&mut self, key: &str, level: usize) -> Result<DeTable<'t>, Unparsable> {
        let mut table = DeTable::new();
        while let Some(name) = self.name()? {
            let inner_key = truncated(&full_key(key, name.get_ref()));
            let Item::Value(value) = self.item(&inner_key, level)? else {
                continue;
            };
            if table.contains_key(name.get_ref().as_ref()) {
                let what = format!("the key {} is written twice", quoted(name.get_ref()));
                self.error(name.span().start, key, &what, "remove one of them");
            } else {
                table.insert(name, value);
            }
        }
        if let Some(merged) = table.remove(MERGE_KEY) {
            self.merge(&merged, key, &mut table);
        }
        Ok(table)
    }

    /// Returns the next key of a table; `None` at its end.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the variants depend on the crate's features"
    )]
    fn name(&mut self) -> Result<Option<Spanned<Cow<'t, str>>>, Unparsable> {
        let Some((event, span)) = self.event()? else {
            return Ok(None);
        };
        match event {
            Event::Scalar { value, .. } => Ok(Some(Spanned::new(span, value))),
            Event::MappingEnd { .. } => Ok(None),
            _ => {
                let remedy =
                    "write a name there; if the line has {{ … }}, render the template first";
                self.abort(span.start, "has a key that is not a name", remedy)
            }
        }
    }

    /// Adds the entries of a table, or of a list of tables. Keys that `table` already has keep their values.
    fn merge(&mut self, merged: &Value<'t>, key: &str, table: &mut DeTable<'t>) {
        let single = std::slice::from_ref(merged);
        let list = merged.get_ref().as_array();
        for source in list.map_or(single, |list| &list[..]) {
            let Some(entries) = source.get_ref().as_table() else {
                let remedy = "name the anchor of a table, as in <<: *defaults";
                return self.error(source.span().start, key, "merges no table", remedy);
            };
            for (name, value) in entries {
                table.entry(name.clone()).or_insert_with(|| value.clone());
            }
        }
    }

    /// Checks the limits for a copy of `value` at `level`.
    fn count_copy(
        &mut self,
        value: &DeValue<'_>,
        level: usize,
        offset: usize,
    ) -> Result<(), Unparsable> {
        self.check_level(level, offset)?;
        self.copied_bytes += VALUE_BYTES + value.as_str().map_or(0, str::len);
        if value.is_table() {
            self.copied_bytes += TABLE_BYTES;
        }
        // The limit grows with the file, because thousands of sites may share one long list.
        let limit =
            (self.text.len() * VALUE_BYTES).clamp(*COPIED_BYTES.start(), *COPIED_BYTES.end());
        if self.copied_bytes > limit {
            let what = format!("has aliases that expand to more than {} MiB", limit >> 20);
            return self.abort(offset, &what, "use fewer, and name long lists in [sets]");
        }
        for entry in value.as_array().into_iter().flatten() {
            self.count_copy(entry.get_ref(), level + 1, offset)?;
        }
        for (name, entry) in value.as_table().into_iter().flatten() {
            self.copied_bytes += name.get_ref().len();
            self.count_copy(entry.get_ref(), level + 1, offset)?;
        }
        Ok(())
    }

    fn check_level(&mut self, level: usize, offset: usize) -> Result<(), Unparsable> {
        if level > LEVELS_MAX {
            let what = format!("has more than {LEVELS_MAX} levels of nesting");
            return self.abort(offset, &what, "check its brackets and its indentation");
        }
        Ok(())
    }

    fn error(&mut self, offset: usize, key: &str, what: &str, remedy: &str) {
        if self.report.errors.len() > ERRORS_MAX {
            self.report.incomplete = true;
        } else {
            self.report
                .error((self.place_at)(offset), key, what, remedy);
        }
    }

    fn abort<T>(
        &mut self,
        offset: usize,
        what: &str,
        remedy: impl Into<Remedy>,
    ) -> Result<T, Unparsable> {
        self.report.error((self.place_at)(offset), "", what, remedy);
        Err(Unparsable)
    }
}

fn is_null(text: &str) -> bool {
    matches!(text, "" | "~" | "null" | "Null" | "NULL")
}

/// Reads an unquoted value. Only decimal numbers, `true` and `false` are not strings.
fn boolean_or_number(text: &str, format: Format) -> Option<DeValue<'_>> {
    let digits = if format == Format::Json {
        text.replacen(['e', 'E'], "", 1)
    } else {
        // PyYAML does not quote strings such as `1234e56` and `0o17`, so an exponent counts only with its sign.
        text.replacen("e+", "", 1).replacen("e-", "", 1)
    };
    let is_number = digits
        .chars()
        .all(|next| matches!(next, '0'..='9' | '.' | '-' | '+'));
    if !is_number && !matches!(text, "true" | "false") {
        return None;
    }
    let value = DeValue::parse(text).ok()?.into_inner();
    (value.is_bool() || value.is_integer() || value.is_float()).then_some(value)
}
