//! Converts files, variables and flags to values of the `config` crate.
//!
//! Unknown keys and values of the wrong type are reported and omitted. The origin of every other value
//! refers to its place in [`Origins`].

use std::path::Path;
use std::sync::Arc;

use ::config::{Map, Value, ValueKind};
use mesh_proto::remedy::{Format, Remedy};
use toml::Spanned;
use toml::de::{DeArray, DeTable, DeValue};

use super::errors::{ERRORS_MAX, Place, Report, nearest, quoted, truncated, without_password};
use super::key::{Key, Shape, full_key};
use super::origins::Origins;
use super::sections::ROOT;
use super::{syntax, yaml};

/// The ends of the names of lists whose entries can contain commas: paths, and the names of other systems.
const UNSPLIT_LISTS: [&str; 4] = ["files", "dirs", "groups", "scopes"];

/// A step from a table or list to one of its values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    Key(String),
    Index(usize),
}

/// Parses the text of a file.
pub(super) fn file(
    path: &Arc<Path>,
    text: &str,
    origins: &mut Origins,
    report: &mut Report,
) -> Map<String, Value> {
    let line_ends: Vec<usize> = text.match_indices('\n').map(|(at, _)| at).collect();
    let place_at = |offset: usize| Place::File {
        path: path.clone(),
        line: Some(1 + line_ends.partition_point(|end| *end < offset)),
    };
    let (root, syntax_errors) = match Format::of_name(path) {
        Format::Toml => {
            let (root, errors) = DeTable::parse_recoverable(text);
            if !errors.is_empty() && yaml::is_config(text) {
                let what = "is YAML or JSON, but a file with this name is read as TOML";
                let remedy =
                    "give it a name that ends in .yaml, .yml or .json, or write it in TOML";
                report_wrong_ending(path, what, remedy, report);
                return Map::new();
            }
            syntax::report_errors(root.get_ref(), &errors, &place_at, report);
            (root.into_inner(), errors)
        }
        format @ (Format::Yaml | Format::Json) => {
            if DeTable::parse(text).is_ok_and(|root| !root.get_ref().is_empty()) {
                let name = format.name();
                let what = format!("is TOML, but a file with this name is read as {name}");
                let remedy = format!("give it a name that ends in .toml, or write it in {name}");
                report_wrong_ending(path, &what, &remedy, report);
                return Map::new();
            }
            report.formats.insert(path.clone(), format);
            (yaml::table(text, format, &place_at, report), Vec::new())
        }
    };
    let mut converter = Converter {
        text,
        place_at: &place_at,
        syntax_errors: &syntax::error_offsets(&syntax_errors),
        origins,
        report,
    };
    converter.table(&root, ROOT.keys(), "")
}

/// Reports a file in another format than its name has, in place of an error for each line.
fn report_wrong_ending(path: &Arc<Path>, what: &str, remedy: &str, report: &mut Report) {
    let place = Place::File {
        path: path.clone(),
        line: None,
    };
    report.incomplete = true;
    report.error(place, "", what, remedy);
}

/// Parses a variable or flag that sets the key at `steps`; returns the full key and the value. The text
/// is read as TOML if that gives a value of the key's type, and otherwise as a string or a list with commas.
pub(super) fn assignment(
    steps: &[Step],
    text: &str,
    place: &Place,
    origins: &mut Origins,
    report: &mut Report,
) -> Option<(String, Value)> {
    let mut converter = Converter {
        text,
        place_at: &|_| place.clone(),
        syntax_errors: &[],
        origins,
        report,
    };
    let (key, shape) = converter.follow(steps)?;
    let is_strings = |value: &DeValue<'_>| match value.as_array() {
        Some(list) => shape.element().is_some() && list.iter().all(|it| it.get_ref().is_str()),
        None => value.is_str(),
    };
    // A name such as `1234` is a string that looks like a number.
    let value = DeValue::parse(text)
        .ok()
        .filter(|value| !accepts_string(shape) || is_strings(value.get_ref()))
        .unwrap_or_else(|| plain_value(text, shape, &key));
    let value = converter.value(&value, shape, &key)?;
    Some((key, value))
}

/// Splits a list at commas. The path of a Unix socket extends to the end of the text, because it can contain commas.
pub fn split_list(text: &str) -> Vec<&str> {
    let (mut entries, mut rest) = (Vec::new(), text);
    while let Some((entry, others)) = rest.split_once(',')
        && !entry.contains("unix:/")
    {
        entries.push(entry.trim());
        rest = others.trim_start();
    }
    entries.push(rest);
    entries
}

fn plain_value<'t>(text: &'t str, shape: &Shape, key: &str) -> Spanned<DeValue<'t>> {
    let is_split = shape.element().is_some_and(accepts_string)
        && text.contains(',')
        && !UNSPLIT_LISTS.iter().any(|end| key.ends_with(end));
    if !is_split {
        return Spanned::new(0..text.len(), DeValue::String(text.into()));
    }
    let mut list = DeArray::new();
    for entry in split_list(text) {
        list.push(Spanned::new(0..0, DeValue::String(entry.into())));
    }
    Spanned::new(0..0, DeValue::Array(list))
}

struct Converter<'a> {
    /// The file, or the value of a variable or flag.
    text: &'a str,
    /// Returns the place of an offset in the text.
    place_at: &'a dyn Fn(usize) -> Place,
    /// The offsets of syntax errors, in ascending order.
    syntax_errors: &'a [usize],
    origins: &'a mut Origins,
    report: &'a mut Report,
}

impl Converter<'_> {
    /// Returns the full key and the shape at the end of `steps`.
    fn follow(&mut self, steps: &[Step]) -> Option<(String, &'static Shape)> {
        let (mut key, mut shape) = (String::new(), &*ROOT);
        for step in steps {
            (key, shape) = match (step, shape) {
                (Step::Key(name), Shape::Table(_) | Shape::OneOrMore(_)) => (
                    full_key(&key, name),
                    self.find(shape.keys(), &key, name, 0)?,
                ),
                // The names in other maps are case-sensitive, which a variable cannot express.
                (Step::Key(name), Shape::Map(entry)) if entry.element().is_some() => {
                    (full_key(&key, name), &**entry)
                }
                (Step::Index(index), Shape::List(element) | Shape::OneOrMore(element)) => {
                    (format!("{key}[{index}]"), &**element)
                }
                (Step::Key(_), _) => {
                    return self.wrong_type(&DeValue::Table(DeTable::new()), shape, &key, 0);
                }
                (Step::Index(_), _) => {
                    return self.wrong_type(&DeValue::Array(DeArray::new()), shape, &key, 0);
                }
            };
        }
        Some((key, shape))
    }

    fn table(&mut self, table: &DeTable<'_>, keys: &[Key], key: &str) -> Map<String, Value> {
        let entries = table.iter().filter_map(|(name, value)| {
            if syntax::is_damaged(value, self.syntax_errors) {
                return None;
            }
            let shape = self.find(keys, key, name.get_ref(), name.span().start)?;
            let value = self.value(value, shape, &full_key(key, name.get_ref()))?;
            Some((name.get_ref().to_string(), value))
        });
        entries.collect()
    }

    fn value(&mut self, value: &Spanned<DeValue<'_>>, shape: &Shape, key: &str) -> Option<Value> {
        let offset = value.span().start;
        let kind = match (shape, value.get_ref()) {
            (_, DeValue::String(text)) if accepts_string(shape) => {
                ValueKind::String(text.to_string())
            }
            (Shape::Boolean, DeValue::Boolean(value)) => ValueKind::Boolean(*value),
            // Jinja prints booleans like this. Other keys take these words as strings, and the span includes any quotes.
            (Shape::Boolean, found @ DeValue::String(_)) => match self.text.get(value.span()) {
                Some("True") => ValueKind::Boolean(true),
                Some("False") => ValueKind::Boolean(false),
                _ => return self.wrong_type(found, shape, key, offset),
            },
            (Shape::Integer, found @ DeValue::Integer(integer)) => {
                match i64::from_str_radix(integer.as_str(), integer.radix()) {
                    Ok(integer) => ValueKind::I64(integer),
                    Err(_) => return self.wrong_type(found, shape, key, offset),
                }
            }
            (Shape::Integer, found @ DeValue::Float(float)) => match whole_number(float.as_str()) {
                Some(integer) => ValueKind::I64(integer),
                None => return self.wrong_type(found, shape, key, offset),
            },
            (Shape::Table(_) | Shape::OneOrMore(_), DeValue::Table(table)) => {
                ValueKind::Table(self.table(table, shape.keys(), key))
            }
            (Shape::Map(element), DeValue::Table(table)) => {
                let entries = table.iter().filter_map(|(name, entry)| {
                    let name = name.get_ref();
                    Some((
                        name.to_string(),
                        self.value(entry, element, &full_key(key, name))?,
                    ))
                });
                ValueKind::Table(entries.collect())
            }
            (Shape::List(element) | Shape::OneOrMore(element), DeValue::Array(list)) => {
                let entries = list.iter().enumerate().filter_map(|(index, entry)| {
                    self.value(entry, element, &format!("{key}[{index}]"))
                });
                ValueKind::Array(entries.collect())
            }
            (_, found) => return self.wrong_type(found, shape, key, offset),
        };
        Some(self.origins.track((self.place_at)(offset), key, kind))
    }

    /// Returns the shape of the key `name` of `table`, or reports that it is unknown.
    fn find<'k>(
        &mut self,
        keys: &'k [Key],
        table: &str,
        name: &str,
        offset: usize,
    ) -> Option<&'k Shape> {
        if let Some(key) = keys.iter().find(|key| key.name == name) {
            return Some(&key.shape);
        }
        // The search for a similar key is slow, and further errors are not listed.
        if self.report.errors.len() > ERRORS_MAX {
            self.report.incomplete = true;
            return None;
        }
        let known: Vec<&str> = keys.iter().map(|key| key.name).collect();
        // The quoted form of a name with unusual characters is far from all keys.
        let remedy = match nearest(&full_key("", name), known.iter().copied()) {
            Some(meant) => {
                self.report.invalid_keys.insert(full_key(table, meant));
                format!("did you mean {meant:?}?")
            }
            None => format!("the keys here are {}", known.join(", ")),
        };
        self.reject(&full_key(table, name), offset, "unknown key", &remedy)
    }

    fn wrong_type<T>(
        &mut self,
        found: &DeValue<'_>,
        shape: &Shape,
        key: &str,
        offset: usize,
    ) -> Option<T> {
        let write = Remedy::from("write ");
        let (expected, remedy): (&str, Remedy) = match shape {
            Shape::String if found.is_array() || found.is_table() => {
                ("a string", "write one value in quotes".into())
            }
            Shape::String => ("a string", "put it in quotes".into()),
            Shape::Duration => (
                "a duration",
                "write it in quotes with a unit, as in \"30s\"".into(),
            ),
            Shape::Size => (
                "a size",
                "write it in quotes with a unit, as in \"4MiB\"".into(),
            ),
            Shape::Integer if found.is_integer() => (
                "a 64-bit integer",
                "write a number of 1 to 18 digits".into(),
            ),
            Shape::Integer => ("an integer", "write a whole number without quotes".into()),
            Shape::Boolean => ("a boolean", "write true or false without quotes".into()),
            Shape::List(_) if shape.is_section() && key.contains('.') => (
                "a list of tables",
                write.then("[{ ").entry("key", "value").then(" }]"),
            ),
            Shape::List(_) if shape.is_section() => ("a list of tables", write.list_section(key)),
            Shape::List(_) => ("a list", "write it as in [\"a\", \"b\"]".into()),
            Shape::OneOrMore(table) => return self.wrong_type(found, table, key, offset),
            Shape::Map(entry) if entry.element().is_some() => (
                "a table of lists",
                write.then("{ ").entry("name", vec!["a", "b"]).then(" }"),
            ),
            Shape::Map(_) => (
                "a whole table",
                write.then("{ ").entry("NAME", "value").then(" }"),
            ),
            Shape::Table(_) if key.contains(['.', '[']) => {
                ("a table", write.then("{ ").entry("key", "value").then(" }"))
            }
            Shape::Table(_) => ("a table", write.section(key)),
        };
        let what = format!("expected {expected}, got {}", describe(found));
        self.reject(key, offset, &what, remedy)
    }

    fn reject<T>(
        &mut self,
        key: &str,
        offset: usize,
        what: &str,
        remedy: impl Into<Remedy>,
    ) -> Option<T> {
        if self.report.errors.len() > ERRORS_MAX {
            self.report.incomplete = true;
        } else {
            self.report
                .error((self.place_at)(offset), key, what, remedy);
        }
        None
    }
}

/// Returns the integer that a float stands for. Helm writes every number as a float, such as `2.0` or `1e+06`.
fn whole_number(float: &str) -> Option<i64> {
    /// From here on, a float may have lost the last digits of its integer.
    const EXACT_END: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;
    let number: f64 = float.parse().ok()?;
    (number.fract() == 0.0 && number.abs() < EXACT_END).then_some(number as i64)
}

fn accepts_string(shape: &Shape) -> bool {
    let single = shape.element().unwrap_or(shape);
    matches!(single, Shape::String | Shape::Duration | Shape::Size)
}

fn describe(value: &DeValue<'_>) -> String {
    match value {
        DeValue::String(text) => quoted(&without_password(text)),
        DeValue::Integer(number) => truncated(&number.to_string()),
        DeValue::Float(number) => truncated(number.as_str()),
        DeValue::Boolean(value) => value.to_string(),
        DeValue::Datetime(datetime) => datetime.to_string(),
        DeValue::Array(_) => "a list".to_owned(),
        DeValue::Table(_) => "a table".to_owned(),
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(comma_list, ["a:1, b:2,unix:/run/a,b"], |text: &str| {
    let entries = split_list(text);
    let compact = |text: &str| text.replace(char::is_whitespace, "");
    assert_eq!(compact(&entries.join(",")), compact(text));
    for entry in entries {
        assert!(!entry.contains(',') || entry.contains("unix:/"));
    }
});
