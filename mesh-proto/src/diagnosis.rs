//! A failure as data: its cause, and its remedy.
//!
//! Code passes a [`Diagnosis`] on, and only the place that shows it chooses a form. `Display` writes one line, for
//! frames, header fields, logs and JSON. [`Diagnosis::to_lines`] is for the bodies of responses.

use std::fmt;

use crate::remedy::{Invocation, Remedy};

/// Separates the cause from the remedy.
const SEPARATOR: &str = "; ";

/// Why something failed, and what to do about it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diagnosis {
    /// What failed, where and why. The message of another node is all cause, even if it ends with a remedy.
    pub cause: String,
    /// Boxed, because the futures of dials hold their errors.
    advice: Option<Box<Advice>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Advice {
    remedy: Option<Remedy>,
    needs_allow_rule: bool,
}

impl Diagnosis {
    /// A failure with a remedy.
    #[must_use]
    pub fn new(cause: impl Into<String>, remedy: impl Into<Remedy>) -> Self {
        let mut diagnosis = Self::from(cause.into());
        diagnosis.add_clause(remedy);
        diagnosis
    }

    /// The remedy, if one is known.
    #[must_use]
    pub fn remedy(&self) -> Option<&Remedy> {
        self.advice.as_ref()?.remedy.as_ref()
    }

    /// Marks that a rule in the agent's own config file would help, which `mesh setup allow` can add.
    #[doc(hidden)]
    #[must_use]
    pub fn needing_allow_rule(mut self, is_needed: bool) -> Self {
        if is_needed {
            self.advice.get_or_insert_default().needs_allow_rule = true;
        }
        self
    }

    /// See [`Self::needing_allow_rule`].
    #[doc(hidden)]
    #[must_use]
    pub fn needs_allow_rule(&self) -> bool {
        self.advice
            .as_ref()
            .is_some_and(|advice| advice.needs_allow_rule)
    }

    /// Puts the operation that failed before the cause.
    #[must_use]
    pub fn context(mut self, operation: &str) -> Self {
        self.cause = format!("{operation}: {}", self.cause);
        self
    }

    /// Adds a clause to the end of the remedy.
    pub fn add_clause(&mut self, clause: impl Into<Remedy>) {
        let advice = self.advice.get_or_insert_default();
        advice.remedy = Some(match advice.remedy.take() {
            Some(remedy) => remedy.then(SEPARATOR).then(clause),
            None => clause.into(),
        });
    }

    /// Like `Display`, but writes suggested tables as TOML that can be pasted, with one key per line.
    #[must_use]
    pub fn to_lines(&self) -> String {
        match self.remedy() {
            Some(remedy) => {
                let remedy = remedy.to_lines(Invocation::DEFAULT);
                format!("{}{SEPARATOR}{remedy}", self.cause)
            }
            None => self.cause.clone(),
        }
    }
}

/// A failure without a known remedy.
impl From<String> for Diagnosis {
    fn from(cause: String) -> Self {
        Self {
            cause,
            advice: None,
        }
    }
}

impl From<&str> for Diagnosis {
    fn from(cause: &str) -> Self {
        cause.to_owned().into()
    }
}

/// For errors that hold the one-line form.
impl From<Diagnosis> for String {
    fn from(diagnosis: Diagnosis) -> Self {
        diagnosis.to_string()
    }
}

impl fmt::Display for Diagnosis {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.cause)?;
        match self.remedy() {
            Some(remedy) => write!(formatter, "{SEPARATOR}{remedy}"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clauses_follow_the_cause() {
        let mut diagnosis = Diagnosis::from("lost").context("cannot dial");
        diagnosis.add_clause("wait");
        diagnosis.add_clause("try again");
        assert_eq!(diagnosis.cause, "cannot dial: lost");
        assert_eq!(diagnosis.to_string(), "cannot dial: lost; wait; try again");
    }
}
