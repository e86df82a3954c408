//! `request_headers` and `response_headers`: header fields that a site sets or removes.

use std::collections::BTreeMap;
use std::net::IpAddr;

use http::header::HOST;
use http::{HeaderMap, HeaderName, HeaderValue};

use mesh_proto::remedy::Remedy;

use super::login::parse_field_name;
use crate::checker::Checker;
use crate::full_key::FullKey;
use crate::key::Shape;
use crate::setting::Setting;

/// The most fields of one key.
const FIELDS_MAX: usize = 64;

/// The longest value, in bytes.
const VALUE_BYTES_MAX: usize = 16 << 10;

/// The value that the proxy replaces by the client's address.
const CLIENT: &str = "{client}";

/// Shown instead of a value that may be a secret.
const MASK: &str = "***";

/// The changes to the header fields of a message.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HeaderEdits(Vec<(HeaderName, HeaderEdit)>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum HeaderEdit {
    Remove,
    Set(HeaderValue),
    SetClient,
}

impl HeaderEdits {
    pub fn names(&self) -> impl Iterator<Item = &HeaderName> {
        self.0.iter().map(|(name, _)| name)
    }

    /// Replaces all values of the named fields. A field for an unknown `client` is removed.
    pub fn apply(&self, headers: &mut HeaderMap, client: Option<IpAddr>) {
        for (name, edit) in &self.0 {
            let value = match edit {
                HeaderEdit::Remove => None,
                HeaderEdit::Set(value) => Some(value.clone()),
                HeaderEdit::SetClient => {
                    client.and_then(|client| client.to_string().try_into().ok())
                }
            };
            match value {
                Some(value) => headers.insert(name, value),
                None => headers.remove(name),
            };
        }
    }
}

pub(super) fn header_edits() -> Setting<HeaderEdits> {
    let accepts = format!("table of strings, at most {FIELDS_MAX}");
    let edits = Setting::new(
        Shape::Map(Box::new(Shape::String)),
        accepts,
        |check, key, _| {
            let fields: BTreeMap<String, String> =
                serde_json::from_value(check.written(key)?.clone()).ok()?;
            if fields.len() > FIELDS_MAX {
                let what = format!(
                    "has {} entries, over the limit of {FIELDS_MAX}",
                    fields.len()
                );
                return check.reject(key, what, "set the others in the application");
            }
            let mut edits = Vec::new();
            for (name, value) in &fields {
                let key = key.entry(name);
                match parse_edit(check, &key, name, value) {
                    Some((name, _)) if edits.iter().any(|(other, _)| *other == name) => {
                        check.error(
                            &key,
                            "is also written in another case",
                            "remove one of the two",
                        );
                    }
                    edit => edits.extend(edit),
                }
            }
            Some(HeaderEdits(edits))
        },
    );
    edits.or(HeaderEdits::default())
}

/// Like [`header_edits`], but the values are not shown, because they often authenticate the proxy to its target.
pub(super) fn secret_header_edits() -> Setting<HeaderEdits> {
    let edits = header_edits().and_then(|check, key, edits| {
        let mut shown = check.written(key)?.as_object()?.clone();
        for (name, value) in &mut shown {
            if value == MASK {
                check.warn(
                    &key.entry(name),
                    Remedy::from("has the masked value of ")
                        .command("config show")
                        .then(": write the real one"),
                );
            } else if !matches!(value.as_str().map(str::trim_ascii), Some("" | CLIENT)) {
                *value = MASK.into();
            }
        }
        check.show(key, shown);
        Some(edits)
    });
    edits.or(HeaderEdits::default())
}

/// Errors do not quote the value, which may be a secret.
fn parse_edit(
    check: &mut Checker<'_>,
    key: &FullKey,
    name: &str,
    value: &str,
) -> Option<(HeaderName, HeaderEdit)> {
    if name.eq_ignore_ascii_case(HOST.as_str()) {
        return check.reject(key, "is set by the ingress itself", "use target_host");
    }
    let name = parse_field_name(check, key, name)?;
    let edit = match (
        value.trim_ascii(),
        HeaderValue::from_bytes(value.trim_ascii().as_bytes()),
    ) {
        ("", _) => HeaderEdit::Remove,
        (CLIENT, _) => HeaderEdit::SetClient,
        (_, Ok(mut value)) if value.len() <= VALUE_BYTES_MAX => {
            value.set_sensitive(true);
            HeaderEdit::Set(value)
        }
        _ => {
            let what = format!("has a control character, or more than {VALUE_BYTES_MAX} bytes");
            return check.reject(
                key,
                what,
                "write the value on one line; in TOML, a \\ at the end of a line continues it",
            );
        }
    };
    Some((name, edit))
}
