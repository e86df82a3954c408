//! Annotates each value of a TOML text with a comment that names its origin.

use std::fmt::Display;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::key::full_key;

/// The column at which comments start, unless the line is longer.
const COLUMN: usize = 40;

/// All values except tables of a text that this crate has written: the key of each, as in
/// `ingress[0].listen`, and the offset at which its text ends.
pub(super) fn values(text: &str) -> Vec<(String, usize)> {
    let mut values = Vec::new();
    if let Ok(root) = DeTable::parse(text) {
        table(root.get_ref(), "", &mut values);
    }
    values
}

/// Returns `text` with a comment after each value.
pub(super) fn annotated<T: Display>(text: &str, comment: impl Fn(&str) -> T) -> String {
    let mut values = values(text);
    values.sort_by_key(|(_, end)| *end);
    let mut annotated = String::with_capacity(2 * text.len());
    let mut done = 0;
    for (key, end) in values {
        // The serializer writes each value on a line of its own.
        annotated.push_str(text.get(done..end).unwrap_or_default());
        done = end;
        let start = annotated.rfind('\n').map_or(0, |at| at + 1);
        let width = annotated.get(start..).unwrap_or_default().chars().count();
        let gap = COLUMN.saturating_sub(width).max(2);
        annotated.push_str(&format!("{:gap$}# {}", "", comment(&key)));
    }
    annotated.push_str(text.get(done..).unwrap_or_default());
    annotated
}

fn table(table: &DeTable<'_>, key: &str, values: &mut Vec<(String, usize)>) {
    for (name, inner) in table.iter() {
        value(inner, &full_key(key, name.get_ref()), values);
    }
}

fn value(value: &Spanned<DeValue<'_>>, key: &str, values: &mut Vec<(String, usize)>) {
    if let Some(inner) = value.get_ref().as_table() {
        return table(inner, key, values);
    }
    match value.get_ref().as_array() {
        Some(list) if list.iter().any(|entry| entry.get_ref().is_table()) => {
            for (index, entry) in list.iter().enumerate() {
                self::value(entry, &format!("{key}[{index}]"), values);
            }
        }
        _ => values.push((key.to_owned(), value.span().end)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_value_gets_its_comment() {
        let text = "a = 1\nb = [1, 2]\n\n[c]\nd = \"# no\"\n\n[[e]]\nf = \"\"\"\nx\"\"\"\n\n[[e]]\n[e.g]\nh = true\n";
        let annotated = annotated(text, str::to_owned);
        let gap = |width: usize| " ".repeat(COLUMN - width);
        assert_eq!(
            annotated,
            format!(
                "a = 1{}# a\nb = [1, 2]{}# b\n\n[c]\nd = \"# no\"{}# c.d\n\n[[e]]\nf = \"\"\"\nx\"\"\"{}# e[0].f\n\n[[e]]\n[e.g]\nh = true{}# e[1].g.h\n",
                gap(5),
                gap(10),
                gap(10),
                gap(4),
                gap(8)
            )
        );
    }
}
