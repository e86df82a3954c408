//! A key with its Rust type: how its value is parsed, shown and reloaded.

use std::collections::BTreeMap;
use std::rc::Rc;

use mesh_proto::remedy::Remedy;
use serde_json::Value;

use super::checker::Checker;
use super::key::{Effect, Key, KeyDefault, Shape};
use super::reload::Reloaded;
use super::role::Role;
use crate::full_key::{FullKey, name};

/// Parses the value at a full key. Returns `None` after it has reported an error.
type Parse<T> = Box<dyn Fn(&mut Checker<'_>, &FullKey, &Key) -> Option<T>>;

/// Converts a value for `config show`. `None` leaves it as it was written, and null omits it.
type Show<T> = Rc<dyn Fn(&T) -> Option<Value>>;

/// A key whose value is a `T`. The functions of [`super::values`] create settings. Unless a method
/// changes it, the key is required and a change needs a restart.
pub(super) struct Setting<T> {
    pub(super) key: Key,
    default: Option<T>,
    parse: Parse<T>,
    show: Show<T>,
    /// Converts a value back to what `parse` reads, for [`Self::check`]. Unlike `show`, it survives [`Self::optional`].
    write: Show<T>,
}

impl<T: 'static> Setting<T> {
    pub(super) fn new(
        shape: Shape,
        accepts: impl Into<String>,
        parse: impl Fn(&mut Checker<'_>, &FullKey, &Key) -> Option<T> + 'static,
    ) -> Self {
        let key = Key {
            shape,
            accepts: accepts.into(),
            ..Key::default()
        };
        Self::with_parser(key, parse)
    }

    fn with_parser(
        key: Key,
        parse: impl Fn(&mut Checker<'_>, &FullKey, &Key) -> Option<T> + 'static,
    ) -> Self {
        Self {
            key,
            default: None,
            parse: Box::new(parse),
            show: Rc::new(|_| None),
            write: Rc::new(|_| None),
        }
    }

    /// Reads this key of `table`, and records its effective value. Returns `None` after an error.
    pub(super) fn read(self, check: &mut Checker<'_>, table: &FullKey) -> Option<T> {
        let key = table.declared(&self.key);
        let is_set = check.is_set(&key);
        let value = match self.default {
            Some(default) if !is_set => default,
            // An absent section is read like an empty one.
            None if !is_set && !self.key.shape.is_section() => {
                return check.missing(&key, self.key.remedy());
            }
            Some(_) | None => (self.parse)(check, &key, &self.key)?,
        };
        if let Some(shown) = (self.show)(&value) {
            check.show(&key, shown);
        }
        Some(value)
    }

    /// Like [`Self::read`], but returns the default if `table` is an ingress whose kind lacks this key.
    pub(super) fn read_if_used(self, check: &mut Checker<'_>, table: &FullKey) -> Option<T> {
        if self
            .key
            .is_for_kind(check.written(&table.entry(name!(ingress, kind))))
        {
            self.read(check, table)
        } else {
            self.default
        }
    }

    /// Checks a value that a program has set: writes it to this key of `table`, and parses it as that of a file. Returns
    /// `None` after an error.
    ///
    /// A value has a written form only if [`Self::shown`] follows the last conversion of its setting. Any other value,
    /// such as the content of a file, is accepted, and the rules between keys see only that its key is set.
    pub(super) fn check(&self, check: &mut Checker<'_>, table: &FullKey, value: &T) -> Option<T>
    where
        T: Clone + PartialEq,
    {
        let key = table.declared(&self.key);
        let written = (self.write)(value).unwrap_or_default();
        check.replace(&key, written.clone());
        if written.is_null() {
            return Some(value.clone());
        }
        let earlier_errors = check.report.errors.len();
        match (self.parse)(check, &key, &self.key) {
            Some(parsed) if matches!(self.key.shape, Shape::Duration) && parsed != *value => check
                .reject(
                    &key,
                    "has a fraction of a millisecond",
                    "round it to whole milliseconds",
                ),
            Some(_) => Some(value.clone()),
            // The parser expects that the syntax of the file has excluded such a value, as an integer of 64 bits.
            None if check.report.errors.len() == earlier_errors => check.reject(
                &key,
                format!("{written} is out of range"),
                format!("choose a valid value ({})", self.key.accepts),
            ),
            None => None,
        }
    }

    /// Checks only the length of a list that a program has set, against the limit of [`Self::at_most`].
    pub(super) fn check_len(&self, check: &mut Checker<'_>, table: &FullKey, count: usize) {
        if let Some((max, remedy)) = self.key.entries_max {
            limit_entries(check, &table.declared(&self.key), count, max, remedy);
        }
    }

    /// Returns the name of the key, and `value` as `config show` writes it. The text of a value that was loaded from a
    /// file is `null`.
    pub(super) fn text(&self, value: &T) -> (&'static str, String) {
        let shown = (self.show)(value).unwrap_or_default();
        (self.key.name, shown.to_string())
    }

    /// Reports this key of `table` if `new` differs, and reverts the change if it needs a restart.
    pub(super) fn reload<V: PartialEq + Clone>(
        &self,
        running: &V,
        new: &mut V,
        table: &str,
        report: &mut Reloaded,
    ) {
        if running != new && !report.record(table, &self.key) {
            new.clone_from(running);
        }
    }

    /// Sets the name of the key and its doc comment.
    pub(super) fn declared(mut self, name: &'static str, doc: &'static str) -> Self {
        self.key.name = name;
        self.key.doc = doc;
        self
    }

    /// A reload applies a change at once.
    pub(super) fn live(mut self) -> Self {
        self.key.effect = Effect::AtOnce;
        self
    }

    /// A reload applies a change to new connections.
    pub(super) fn live_for_new_connections(mut self) -> Self {
        self.key.effect = Effect::NewConnections;
        self
    }

    /// Only this role uses the key.
    pub(super) fn only(mut self, role: Role) -> Self {
        self.key.role = Some(role);
        self
    }

    /// Only ingresses of these kinds have the key.
    pub(super) fn kinds(mut self, kinds: &'static [&'static str]) -> Self {
        self.key.kinds = kinds;
        self
    }

    /// Marks a key, or some of its values, as without effect. `which` completes "No effect …".
    pub(super) fn no_effect(mut self, which: &'static str) -> Self {
        self.key.no_effect = Some(which);
        self
    }

    /// Sets an example in TOML, which a key without a default value needs.
    pub(super) fn example(mut self, example: &'static str) -> Self {
        self.key.example = example;
        self
    }

    /// Sets the text after the example in the remedy for a missing value.
    pub(super) fn hint(mut self, hint: impl Into<Remedy>) -> Self {
        self.key.hint = Some(hint.into());
        self
    }

    /// Describes a default that cannot be written as a value.
    pub(super) fn if_absent(mut self, description: &'static str) -> Self {
        self.key.default = KeyDefault::Described(description);
        self
    }

    /// Sets the default.
    pub(super) fn or(mut self, default: T) -> Self {
        if matches!(self.key.default, KeyDefault::Required) {
            let shown = (self.show)(&default).filter(|shown| !shown.is_null());
            self.key.default = shown.map_or(KeyDefault::Described("none"), KeyDefault::Value);
        }
        self.default = Some(default);
        self
    }

    /// Sets how `config show` writes the value.
    pub(super) fn shown<V: Into<Value>>(mut self, show: impl Fn(&T) -> V + 'static) -> Self {
        self.show = Rc::new(move |value| Some(show(value).into()));
        self.write = self.show.clone();
        self
    }

    /// Converts the value; `convert` gets the full key, for its errors.
    pub(super) fn and_then<U: 'static>(
        self,
        convert: impl Fn(&mut Checker<'_>, &FullKey, T) -> Option<U> + 'static,
    ) -> Setting<U> {
        Setting::with_parser(self.key, move |check, key, declared| {
            let value = (self.parse)(check, key, declared)?;
            if let Some(shown) = (self.show)(&value) {
                check.show(key, shown);
            }
            convert(check, key, value)
        })
    }

    /// Converts the value.
    pub(super) fn map<U: 'static>(self, convert: impl Fn(T) -> U + 'static) -> Setting<U> {
        self.and_then(move |_, _, value| Some(convert(value)))
    }

    /// The value is `None` if the key is absent.
    pub(super) fn optional(self) -> Setting<Option<T>> {
        let write = self.write.clone();
        let mut optional = self.map(Some).or(None);
        optional.write = Rc::new(move |value| write(value.as_ref()?));
        optional
    }

    /// One such table, or a list of 1 to `max`.
    pub(super) fn one_or_more(self, max: usize, remedy: &'static str) -> Setting<Vec<T>> {
        let shape = Shape::OneOrMore(Box::new(self.key.shape));
        let accepts = format!("{}, or a list of 1 to {max}", self.key.accepts);
        Setting::new(shape, accepts, move |check, key, declared| {
            let keys = match check.written(key)?.as_array().map(Vec::len) {
                None => vec![key.to_owned()],
                Some(0) => return check.reject(key, "is empty", "add an entry, or remove the key"),
                Some(count) if count > max => {
                    return check.reject(
                        key,
                        format!("has {count} entries, over the limit of {max}"),
                        remedy,
                    );
                }
                Some(count) => (0..count).map(|index| key.index(index)).collect(),
            };
            let entries: Vec<Option<T>> = keys
                .iter()
                .map(|key| (self.parse)(check, key, declared))
                .collect();
            entries.into_iter().collect()
        })
    }

    /// A table of at most `max` such values, under names that the user chooses. An entry is `None` after an error.
    pub(super) fn by_name(self, max: usize) -> Setting<BTreeMap<String, Option<T>>> {
        let shape = Shape::Map(Box::new(self.key.shape));
        let accepts = format!("table of at most {max} names, each a {}", self.key.accepts);
        Setting::new(shape, accepts, move |check, key, declared| {
            let names: Vec<String> = check.written(key)?.as_object()?.keys().cloned().collect();
            if names.len() > max {
                let what = format!("has {} entries, over the limit of {max}", names.len());
                return check.reject(key, what, "remove those that are not needed");
            }
            let entries = names.into_iter().map(|name| {
                let key = key.entry(&name);
                let value = if is_entry_name(&name) {
                    (self.parse)(check, &key, declared)
                } else {
                    let remedy = "use at most 63 lower-case letters, digits, hyphens and underscores, and a letter first";
                    check.reject(&key, "is not a valid name", remedy)
                };
                (name, value)
            });
            Some(entries.collect())
        })
    }

    /// A list of such values. `config show` omits an empty one.
    pub(super) fn list(self) -> Setting<Vec<T>> {
        let shape = Shape::List(Box::new(self.key.shape));
        let accepts = format!("list ({})", self.key.accepts);
        let mut list = Setting::new(shape, accepts, move |check, key, declared| {
            // Parse all entries before the first error ends the collection.
            let entries: Vec<Option<T>> = (0..check.list_len(key))
                .map(|index| (self.parse)(check, &key.index(index), declared))
                .collect();
            entries.into_iter().collect::<Option<Vec<T>>>()
        });
        list.show = Rc::new(move |entries| match entries.as_slice() {
            [] => Some(Value::Null),
            entries => entries.iter().map(&*self.show).collect(),
        });
        list.write = Rc::new(move |entries| entries.iter().map(&*self.write).collect());
        list
    }
}

impl<T: 'static> Setting<Vec<T>> {
    /// Rejects a list with more than `max` entries, before it parses them.
    pub(super) fn at_most(mut self, max: usize, remedy: &'static str) -> Self {
        self.key.accepts += &format!(", at most {max}");
        let parse = self.parse;
        self.key.entries_max = Some((max, remedy));
        self.parse = Box::new(move |check, key, declared| {
            let count = check.list_len(key);
            limit_entries(check, key, count, max, remedy)?;
            parse(check, key, declared)
        });
        self
    }

    /// Rejects an empty list.
    pub(super) fn not_empty(mut self) -> Self {
        self.key.accepts += ", not empty";
        let parse = self.parse;
        self.parse = Box::new(move |check, key, declared| match check.list_len(key) {
            0 if check.has_invalid_entry(key) => None,
            0 => check.reject(key, "is empty", declared.remedy()),
            _ => parse(check, key, declared),
        });
        self
    }

    /// `config show` writes an empty list as `[]`.
    pub(super) fn shown_if_empty(mut self) -> Self {
        let show = self.show;
        self.show = Rc::new(move |entries| match entries.as_slice() {
            [] => Some(Value::Array(Vec::new())),
            _ => show(entries),
        });
        self
    }
}

fn limit_entries(
    check: &mut Checker<'_>,
    key: &FullKey,
    count: usize,
    max: usize,
    remedy: &'static str,
) -> Option<()> {
    if count > max {
        let what = format!("has {count} entries, over the limit of {max}");
        return check.reject(key, what, remedy);
    }
    Some(())
}

fn is_entry_name(name: &str) -> bool {
    let is_valid = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-' || c == '_';
    name.starts_with(|c: char| c.is_ascii_lowercase())
        && name.len() <= 63
        && name.chars().all(is_valid)
}
