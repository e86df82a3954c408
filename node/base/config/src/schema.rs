//! The JSON Schema of a config file, for editors and pipelines.

use serde_json::{Map, Value, json};

use super::key::{Key, Shape};
use super::sections::ROOT;

/// Returns the schema of a whole file, for either role, in JSON Schema 2020-12. It does not cover the
/// contents of strings and the rules between keys: `mesh config check` checks these.
#[must_use]
pub fn schema() -> Value {
    let mut schema = schema_of(&ROOT, "A config file of a node.");
    schema["$schema"] = "https://json-schema.org/draft/2020-12/schema".into();
    schema["title"] = "Configuration of a mesh node".into();
    schema
}

fn schema_of(shape: &Shape, description: &str) -> Value {
    let mut schema = match shape {
        Shape::String | Shape::Duration | Shape::Size => json!({ "type": "string" }),
        Shape::Integer => json!({ "type": "integer" }),
        Shape::Map(entry) => {
            json!({ "type": "object", "additionalProperties": schema_of(entry, description) })
        }
        Shape::Boolean => json!({ "type": "boolean" }),
        Shape::List(element) if matches!(**element, Shape::String) => {
            json!({ "type": ["array", "string"], "items": { "type": "string" } })
        }
        Shape::List(element) => {
            json!({ "type": "array", "items": schema_of(element, description) })
        }
        Shape::OneOrMore(table) => {
            let mut schema = schema_of(table, description);
            schema["items"] = schema.clone();
            schema["type"] = json!(["object", "array"]);
            schema
        }
        Shape::Table(keys) => {
            let properties: Map<String, Value> = keys
                .iter()
                .map(|key| (key.name.to_owned(), schema_of(&key.shape, &describe(key))))
                .collect();
            json!({ "type": "object", "properties": properties, "additionalProperties": false })
        }
    };
    schema["description"] = description.into();
    schema
}

fn describe(key: &Key) -> String {
    if key.shape.is_section() {
        return key.meaning();
    }
    let no_effect = key.no_effect.map(|which| format!(" No effect {which}."));
    format!(
        "{}{} Value: {}. Default: {}. A change takes effect {}.",
        key.meaning(),
        no_effect.unwrap_or_default(),
        key.accepts,
        key.default.describe(),
        key.effect.describe()
    )
}
