//! Helpers for types with a text form: quoting rejected text in errors, and serde.

use std::fmt::{self, Display, Write as _};
use std::marker::PhantomData;
use std::str::FromStr;

use serde::de::{self, Deserializer, Visitor};
use serde::ser::{self, Serializer};

/// The maximum length of a rejected value in an error, in characters.
pub(crate) const QUOTED_CHARS_MAX: usize = 80;

/// Keeps the first `chars_max` characters of a text, and marks the cut.
#[must_use]
pub fn truncated(text: &str, chars_max: usize) -> String {
    match text.char_indices().nth(chars_max) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Quotes a value for an error. It is escaped, because control characters could break a log line or control
/// a terminal, and truncated to [`QUOTED_CHARS_MAX`].
pub(crate) fn quote(value: &str) -> String {
    let mut quoted = String::new();
    let mut room = QUOTED_CHARS_MAX;
    for character in value.chars() {
        let escaped = character.escape_debug();
        let width = escaped.len();
        if width > room {
            quoted.push('…');
            break;
        }
        room -= width;
        quoted.extend(escaped);
    }
    quoted
}

/// The initial capacity for a text, in bytes, sufficient for most.
const TEXT_BYTES: usize = 64;

/// Serializes a value using `Display`. This usually needs one allocation, while `Serializer::collect_str`
/// grows the text step by step.
pub(crate) fn serialize<S: Serializer>(
    value: &impl Display,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let mut text = String::with_capacity(TEXT_BYTES);
    write!(text, "{value}").map_err(ser::Error::custom)?;
    serializer.serialize_str(&text)
}

/// Deserializes a value using `FromStr`. A borrowed string is parsed in place, so that a long invalid one
/// causes no allocation.
pub(crate) fn deserialize<'de, D, T>(
    deserializer: D,
    expecting: &'static str,
) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: FromStr<Err: Display>,
{
    deserializer.deserialize_str(TextVisitor {
        expecting,
        parsed: PhantomData,
    })
}

/// Implements serde for a type as a string, using `Display` and `FromStr`.
macro_rules! serde_as_text {
    ($type:ty, $expecting:literal) => {
        impl serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                $crate::text::serialize(self, serializer)
            }
        }

        $crate::text::deserialize_as_text!($type, $expecting);
    };
}
pub(crate) use serde_as_text;

/// Implements only `Deserialize`, using `FromStr`.
macro_rules! deserialize_as_text {
    ($type:ty, $expecting:literal) => {
        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                $crate::text::deserialize(deserializer, $expecting)
            }
        }
    };
}
pub(crate) use deserialize_as_text;

/// Implements `as_str`, formatting and serde for a newtype of a string that `FromStr` validates.
macro_rules! string_newtype {
    ($type:ident, $expecting:literal) => {
        impl $type {
            /// The value as text.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl AsRef<str> for $type {
            fn as_ref(&self) -> &str {
                self.as_str()
            }
        }

        impl std::fmt::Display for $type {
            fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                formatter.pad(self.as_str())
            }
        }

        impl std::fmt::Debug for $type {
            fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                std::fmt::Debug::fmt(self.as_str(), formatter)
            }
        }

        impl serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }

        $crate::text::deserialize_as_text!($type, $expecting);
    };
}
pub(crate) use string_newtype;

struct TextVisitor<T> {
    expecting: &'static str,
    parsed: PhantomData<T>,
}

impl<T: FromStr<Err: Display>> Visitor<'_> for TextVisitor<T> {
    type Value = T;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.expecting)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
        text.parse().map_err(E::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_texts_are_truncated() {
        assert_eq!(truncated("äöü", 3), "äöü");
        assert_eq!(truncated("äöüß", 3), "äöü…");
    }

    #[test]
    fn quoting_escapes_and_cuts() {
        assert_eq!(quote("plain"), "plain");
        assert_eq!(quote("a\nb\u{1b}[31m"), "a\\nb\\u{1b}[31m");
        assert_eq!(quote(&"x".repeat(80)), "x".repeat(80));
        assert_eq!(quote(&"x".repeat(81)), format!("{}…", "x".repeat(80)));
        // Truncation never splits an escape sequence.
        assert_eq!(
            quote(&format!("{}\n", "x".repeat(79))),
            format!("{}…", "x".repeat(79))
        );
    }
}
