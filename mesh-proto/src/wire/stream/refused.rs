//! The answer to an `Open` that has failed, and the tags that qualify it.

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::clean_message;
use crate::diagnosis::Diagnosis;
use crate::refusal::Reason;
use crate::wire::frame::Ext;
use crate::wire::limits::MESSAGE_BYTES_MAX;
use crate::wire::{ext, tags};

/// The stream was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refused {
    /// The reason. An unknown code is decoded as [`Reason::Internal`].
    pub reason: Reason,
    /// A message for users: what failed, where, and how to correct it. Encoding truncates it to
    /// [`MESSAGE_BYTES_MAX`] and replaces control characters with spaces.
    #[serde(
        serialize_with = "serialize_message",
        deserialize_with = "deserialize_message"
    )]
    pub message: String,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

impl Refused {
    /// Creates the refusal that carries a diagnosis to another node.
    #[doc(hidden)]
    #[must_use]
    pub fn of(reason: Reason, diagnosis: &Diagnosis) -> Self {
        let mut refused = Self::new(reason, &diagnosis.to_string());
        if diagnosis.needs_allow_rule() {
            ext::set(&mut refused.ext, tags::refused::NEEDS_ALLOW_RULE, &[]);
        }
        refused
    }

    /// Returns the message as a diagnosis. A frame has one text for cause and remedy, which stays one text.
    #[doc(hidden)]
    #[must_use]
    pub fn diagnosis(&self) -> Diagnosis {
        let is_marked = ext::get(&self.ext, tags::refused::NEEDS_ALLOW_RULE).is_some();
        Diagnosis::from(self.message.as_str()).needing_allow_rule(is_marked)
    }

    /// Marks that the sender knows the request, which is a flow or a request to resume. Without the mark, version 0.6.0
    /// takes [`Reason::Unsupported`] to mean that the sender is too old.
    #[must_use]
    pub fn understood(mut self) -> Self {
        ext::set(&mut self.ext, tags::refused::UNDERSTOOD, &[]);
        self
    }

    /// Creates a refusal. The message is cleaned as for the wire.
    #[must_use]
    pub fn new(reason: Reason, message: &str) -> Self {
        Self {
            reason,
            message: clean_message(message),
            ext: Ext::new(),
        }
    }
}

fn serialize_message<S: Serializer>(message: &str, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&clean_message(message))
}

fn deserialize_message<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let message = <&str>::deserialize(deserializer)?;
    if message.len() > MESSAGE_BYTES_MAX {
        let why = format!(
            "the message has {} bytes, and at most {MESSAGE_BYTES_MAX} are allowed",
            message.len()
        );
        return Err(de::Error::custom(why));
    }
    Ok(clean_message(message))
}
