//! Builds the values of a YAML document by the rules of go-yaml 2, which kubectl uses.
//!
//! The deserializer of `serde_saphyr` differs in the precedence of `<<` and in the types of scalars, so a rewrite
//! would change what kubectl reads.

use std::collections::{BTreeMap, BTreeSet};

use data_encoding::BASE64;
use serde_json::{Map, Number, Value};
use serde_saphyr::granit_parser::{Event, Options, Parser, ScalarStyle, StrInput, Tag};

/// The limit of all copies that anchors and aliases cause.
const COPIED_BYTES_MAX: usize = 64 << 20;

/// The memory of a mapping besides its entries. A B-tree allocates room for eleven of them at once.
const MAPPING_BYTES: usize = 11 * size_of::<(String, Value)>();

const NESTING_LEVELS_MAX: usize = 100;

/// It quotes nothing, because the file has credentials.
#[derive(Debug, thiserror::Error)]
pub(super) enum YamlError {
    #[error("is not valid YAML at line {0}")]
    Syntax(usize),
    #[error("has more than {NESTING_LEVELS_MAX} levels of nesting")]
    TooDeep,
    #[error("has aliases that expand to more than {} MiB", COPIED_BYTES_MAX >> 20)]
    TooLarge,
}

/// Returns the first value in `text`, and whether it omits anything: the earlier value of a repeated key, or further text.
pub(super) fn load(text: &str) -> Result<(Value, bool), YamlError> {
    // These select the behaviour of libyaml, from which go-yaml derives.
    let mut options = Options::default();
    options.bom_inside_document_as_content = true;
    options.block_scalar_eof_without_line_feed = true;
    let mut loader = YamlLoader {
        parser: Parser::new_from_str_with_options(text, options),
        line: 1,
        anchors: BTreeMap::new(),
        copied_bytes: 0,
        omits_values: false,
    };
    let value = loader.value(0)?.unwrap_or_default();
    let has_more = loader
        .parser
        .any(|next| !next.is_ok_and(|(event, _)| !event.is_node()));
    Ok((value, loader.omits_values || has_more))
}

struct YamlLoader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    line: usize,
    anchors: BTreeMap<usize, Value>,
    copied_bytes: usize,
    omits_values: bool,
}

impl YamlLoader<'_> {
    /// Returns `None` at the end of a collection or of the text.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the variants depend on the crate's features"
    )]
    fn value(&mut self, level: usize) -> Result<Option<Value>, YamlError> {
        if level > NESTING_LEVELS_MAX {
            return Err(YamlError::TooDeep);
        }
        while let Some(next) = self.parser.next() {
            let (event, span) = next.map_err(|error| YamlError::Syntax(error.marker().line()))?;
            self.line = span.start.line();
            let invalid = YamlError::Syntax(self.line);
            let value = match &event {
                Event::Scalar {
                    value, style, tag, ..
                } => scalar(value, *style, tag.as_deref()).ok_or(invalid)?,
                Event::SequenceStart { .. } => {
                    std::iter::from_fn(|| self.value(level + 1).transpose())
                        .collect::<Result<_, _>>()?
                }
                Event::MappingStart { .. } => self.mapping(level + 1)?.into(),
                Event::Alias { anchor_id, .. } => {
                    let value = self.anchors.get(anchor_id).ok_or(invalid)?;
                    count_copy(value, level, &mut self.copied_bytes)?;
                    value.clone()
                }
                Event::SequenceEnd { .. } | Event::MappingEnd { .. } => break,
                _ => continue,
            };
            if let Some(anchor) = event.anchor_id() {
                count_copy(&value, level, &mut self.copied_bytes)?;
                self.anchors.insert(anchor, value.clone());
            }
            return Ok(Some(value));
        }
        Ok(None)
    }

    /// A later entry replaces an earlier one, even if it comes from `<<`.
    fn mapping(&mut self, level: usize) -> Result<Map<String, Value>, YamlError> {
        let mut entries = Map::new();
        let mut own_keys = BTreeSet::new();
        while let Some(key) = self.value(level)? {
            // go-yaml rejects such a key too. As text, its escapes would double with each level of nesting.
            if key.is_array() || key.is_object() {
                return Err(YamlError::Syntax(self.line));
            }
            let key = key.as_str().map_or_else(|| key.to_string(), str::to_owned);
            let value = self.value(level)?.unwrap_or_default();
            let is_merge = key == "<<";
            let added = if is_merge {
                merged_entries(value).ok_or(YamlError::Syntax(self.line))?
            } else {
                vec![(key, value)]
            };
            for (key, value) in added {
                self.omits_values |= own_keys.contains(&key) && entries.get(&key) != Some(&value);
                if !is_merge {
                    own_keys.insert(key.clone());
                }
                entries.insert(key, value);
            }
        }
        Ok(entries)
    }
}

/// Returns the entries that `<<: value` adds. Those of the first mapping in a list come last, so that they win.
fn merged_entries(value: Value) -> Option<Vec<(String, Value)>> {
    let sources = if let Value::Array(list) = value {
        list
    } else {
        vec![value]
    };
    let mut entries = Vec::new();
    for mut source in sources.into_iter().rev() {
        entries.extend(std::mem::take(source.as_object_mut()?));
    }
    Some(entries)
}

/// Adds the size of `value` to `bytes`, and checks the limits for a copy at `level`.
fn count_copy(value: &Value, level: usize, bytes: &mut usize) -> Result<(), YamlError> {
    *bytes += size_of::<Value>() + value.as_str().map_or(0, str::len);
    if value.is_object() {
        *bytes += MAPPING_BYTES;
    }
    if *bytes > COPIED_BYTES_MAX {
        return Err(YamlError::TooLarge);
    }
    if level > NESTING_LEVELS_MAX {
        return Err(YamlError::TooDeep);
    }
    for item in value.as_array().into_iter().flatten() {
        count_copy(item, level + 1, bytes)?;
    }
    for (key, item) in value.as_object().into_iter().flatten() {
        *bytes += size_of::<String>() + key.len();
        count_copy(item, level + 1, bytes)?;
    }
    Ok(())
}

fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Option<Value> {
    let name = tag.and_then(|tag| tag.suffix_in_namespace("tag:yaml.org,2002:"));
    Some(match name.as_deref() {
        Some("binary") => {
            let encoded: String = text.split_whitespace().collect();
            String::from_utf8_lossy(&BASE64.decode(encoded.as_bytes()).ok()?).into()
        }
        Some("null" | "bool" | "int" | "float") => infer_type(text),
        None if tag.is_none() && matches!(style, ScalarStyle::Plain { .. }) => infer_type(text),
        Some(_) | None => text.into(),
    })
}

fn infer_type(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" | "true" | "True" | "TRUE" => {
            true.into()
        }
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" | "false" | "False" | "FALSE" => {
            false.into()
        }
        _ => number(text).map_or_else(|| text.into(), Value::Number),
    }
}

fn number(text: &str) -> Option<Number> {
    if !text.starts_with(|first| matches!(first, '0'..='9' | '+' | '-' | '.'))
        || text.starts_with("._")
    {
        return None;
    }
    let text = text.replace('_', "").to_ascii_lowercase();
    let (sign, unsigned) = text.split_at(text.starts_with(['+', '-']).into());
    let (digits, radix) = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8)]
        .into_iter()
        .find_map(|(prefix, radix)| {
            Some((
                unsigned
                    .strip_prefix(prefix)
                    .filter(|rest| !rest.is_empty())?,
                radix,
            ))
        })
        .unwrap_or((unsigned, 10));
    if digits.starts_with(['+', '-']) {
        return None;
    }
    let integer = i128::from_str_radix(&format!("{sign}{digits}"), radix).ok();
    integer
        .and_then(Number::from_i128)
        .or_else(|| Number::from_f64(text.parse().ok()?))
}
