//! Serializes the effective configuration.

use serde::{Serialize, Serializer};
use serde_json::Value;

use super::key::Shape;

/// Serializes a value with its keys in the order of their declaration, and without nulls.
pub(super) struct InDeclaredOrder<'a>(pub(super) &'a Shape, pub(super) &'a Value);

impl Serialize for InDeclaredOrder<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match (self.0, self.1) {
            (Shape::Table(keys), Value::Object(table)) => {
                serializer.collect_map(keys.iter().filter_map(|key| {
                    let value = table.get(key.name).filter(|value| !value.is_null())?;
                    Some((key.name, Self(&key.shape, value)))
                }))
            }
            (Shape::List(element) | Shape::OneOrMore(element), Value::Array(list)) => {
                serializer.collect_seq(list.iter().map(|value| Self(element, value)))
            }
            (Shape::OneOrMore(table), value) => Self(table, value).serialize(serializer),
            (_, value) => value.serialize(serializer),
        }
    }
}
