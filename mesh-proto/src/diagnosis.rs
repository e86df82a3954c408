//! A failure as data: its cause, and its remedy.
//!
//! Code passes a [`Diagnosis`] on, and only the place that shows it chooses a form. `Display` writes one line, for
//! frames, header fields, logs and JSON. [`Diagnosis::to_lines`] is for terminals and the bodies of responses.
//! [`received`] reads the one-line form back, because a frame has no other.

pub mod received;

use std::fmt;

/// The words before a config section that a remedy suggests.
const BEFORE_SECTION: &str = "add to the config of every proxy:";

/// Separates the cause from the remedy in the one-line form.
const SEPARATOR: &str = "; ";

/// Why something failed, and what to do about it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diagnosis {
    /// What failed, where and why.
    pub cause: String,
    /// Boxed, because the futures of dials hold their errors.
    remedy: Option<Box<Remedy>>,
}

/// What to do about a failure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remedy {
    advice: String,
    /// They follow the advice.
    sections: Vec<Section>,
    is_allow_rule: bool,
}

/// An entry of a list of tables in the config, such as `[[grant]]`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Section {
    name: String,
    /// Each is `key = value` in TOML.
    assignments: Vec<String>,
    /// Prose after the section, with its leading separator.
    postscript: String,
}

impl Diagnosis {
    /// A failure with a remedy.
    #[must_use]
    pub fn new(cause: impl Into<String>, remedy: impl Into<Remedy>) -> Self {
        Self {
            cause: cause.into(),
            remedy: Some(Box::new(remedy.into())),
        }
    }

    /// The remedy, if one is known.
    #[must_use]
    pub fn remedy(&self) -> Option<&Remedy> {
        self.remedy.as_deref()
    }

    /// Sets whether the remedy is a rule in the agent's own config file, which `mesh setup allow` can add.
    #[doc(hidden)]
    #[must_use]
    pub fn needing_allow_rule(mut self, is_needed: bool) -> Self {
        if let Some(remedy) = &mut self.remedy {
            remedy.is_allow_rule = is_needed;
        }
        self
    }

    /// See [`Self::needing_allow_rule`].
    #[doc(hidden)]
    #[must_use]
    pub fn needs_allow_rule(&self) -> bool {
        self.remedy().is_some_and(|remedy| remedy.is_allow_rule)
    }

    /// Puts the operation that failed before the cause. If the operation names a target that imitates a remedy, all text
    /// becomes the cause.
    #[must_use]
    pub fn context(mut self, operation: &str) -> Self {
        if received::imitates_remedy(operation) {
            return format!("{operation}: {self}").into();
        }
        self.cause = format!("{operation}: {}", self.cause);
        self
    }

    /// Adds a clause to the end of the remedy.
    pub fn add_clause(&mut self, clause: &str) {
        let Some(remedy) = &mut self.remedy else {
            self.remedy = Some(Box::new(clause.into()));
            return;
        };
        let end = match remedy.sections.last_mut() {
            Some(section) => &mut section.postscript,
            None => &mut remedy.advice,
        };
        end.extend([SEPARATOR, clause]);
    }

    /// Like `Display`, but writes suggested sections as TOML that can be pasted, with one key per line.
    #[must_use]
    pub fn to_lines(&self) -> String {
        match &self.remedy {
            Some(remedy) => format!("{}{SEPARATOR}{}", self.cause, remedy.to_lines()),
            None => self.cause.clone(),
        }
    }
}

impl Remedy {
    /// Suggests a `[[grant]]` for each list of lines.
    pub(crate) fn grants(grants: impl Iterator<Item = Vec<String>>) -> Self {
        let sections = grants.map(|assignments| Section {
            name: "grant".to_owned(),
            assignments,
            postscript: String::new(),
        });
        Self {
            advice: format!("to allow it, {BEFORE_SECTION}"),
            sections: sections.collect(),
            is_allow_rule: false,
        }
    }

    /// Whether it suggests a section for the config.
    #[must_use]
    pub fn has_section(&self) -> bool {
        !self.sections.is_empty()
    }

    fn to_lines(&self) -> String {
        let mut text = self.advice.clone();
        for section in &self.sections {
            text.extend(["\n    [[", &section.name, "]]"]);
            for assignment in &section.assignments {
                text.extend(["\n    ", assignment]);
            }
            match section.postscript.trim_start() {
                "" => text += &section.postscript,
                postscript => text.extend(["\n", postscript]),
            }
        }
        text
    }
}

/// A failure without a known remedy.
impl From<String> for Diagnosis {
    fn from(cause: String) -> Self {
        Self {
            cause,
            remedy: None,
        }
    }
}

impl From<&str> for Diagnosis {
    fn from(cause: &str) -> Self {
        cause.to_owned().into()
    }
}

/// For released errors, which hold the one-line form.
impl From<Diagnosis> for String {
    fn from(diagnosis: Diagnosis) -> Self {
        diagnosis.to_string()
    }
}

impl From<String> for Remedy {
    fn from(advice: String) -> Self {
        Self {
            advice,
            sections: Vec::new(),
            is_allow_rule: false,
        }
    }
}

impl From<&str> for Remedy {
    fn from(advice: &str) -> Self {
        advice.to_owned().into()
    }
}

impl fmt::Display for Diagnosis {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.cause)?;
        match &self.remedy {
            Some(remedy) => write!(formatter, "{SEPARATOR}{remedy}"),
            None => Ok(()),
        }
    }
}

impl fmt::Display for Remedy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.advice)?;
        for section in &self.sections {
            let name = &section.name;
            let assignments = section.assignments.join(", ");
            write!(formatter, " [[{name}]] {assignments}{}", section.postscript)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
