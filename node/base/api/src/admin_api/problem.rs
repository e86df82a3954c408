//! Problems of a node or its mesh, with their remedies.

use mesh_proto::remedy::Remedy;
use serde::{Deserialize, Serialize};

use super::ProblemKind;

/// A problem that an operator should know about.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(from = "ProblemJson", into = "ProblemJson")]
#[non_exhaustive]
pub struct Problem {
    /// The kind of the problem, which is also the label of `mesh_problems`. Later versions add kinds.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub kind: ProblemKind,
    /// The description of the problem.
    pub what: String,
    /// What to do.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub remedy: Remedy,
    /// The name of a kind that a later version has added.
    #[serde(skip)]
    other_kind: Option<String>,
}

impl Problem {
    #[doc(hidden)]
    pub fn new(kind: ProblemKind, what: String, remedy: impl Into<Remedy>) -> Self {
        Self {
            kind,
            what,
            remedy: remedy.into(),
            other_kind: None,
        }
    }

    /// Creates a problem whose kind may be one of a later version.
    fn named(name: &str, what: String, remedy: Remedy) -> Self {
        let kind = ProblemKind::ALL.iter().find(|kind| kind.as_str() == name);
        Self {
            kind: kind.copied().unwrap_or(ProblemKind::Other),
            what,
            remedy,
            other_kind: kind.is_none().then(|| name.to_owned()),
        }
    }

    #[doc(hidden)]
    #[must_use]
    pub fn is(&self, kind: ProblemKind) -> bool {
        self.kind == kind
    }

    /// Returns the kind as JSON and metrics name it, also for one of a later version, whose `kind` is `Other`.
    #[must_use]
    pub fn kind_name(&self) -> &str {
        self.other_kind.as_deref().unwrap_or(self.kind.as_str())
    }
}

#[derive(Serialize, Deserialize)]
struct ProblemJson {
    kind: Option<String>,
    what: String,
    remedy: Remedy,
}

impl From<ProblemJson> for Problem {
    fn from(json: ProblemJson) -> Self {
        match json.kind {
            Some(name) => Self::named(&name, json.what, json.remedy),
            None => Self::new(ProblemKind::Other, json.what, json.remedy),
        }
    }
}

impl From<Problem> for ProblemJson {
    fn from(problem: Problem) -> Self {
        Self {
            kind: Some(problem.kind_name().to_owned()),
            what: problem.what,
            remedy: problem.remedy,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn names_are_the_same_in_json_and_metrics() {
        for kind in ProblemKind::ALL {
            assert_eq!(serde_json::to_value(kind).unwrap(), kind.as_str());
        }
    }

    #[test]
    fn kinds_of_later_versions_keep_their_name() {
        let json = r#"{"kind":"later","what":"a","remedy":"b"}"#;
        let problem: Problem = serde_json::from_str(json).unwrap();
        assert_eq!(
            (problem.kind, problem.kind_name()),
            (ProblemKind::Other, "later")
        );
        assert_eq!(serde_json::to_string(&problem).unwrap(), json);
    }

    /// `mesh status` may have another version than the node.
    #[test]
    fn problems_of_other_versions_can_be_parsed() {
        for (kind, json) in [
            (ProblemKind::Other, r#"{"what":"a","remedy":"b"}"#),
            (
                ProblemKind::Other,
                r#"{"kind":"later","what":"a","remedy":"b"}"#,
            ),
            (
                ProblemKind::SlowReaders,
                r#"{"kind":"slow_readers","what":"a","remedy":"b"}"#,
            ),
        ] {
            assert_eq!(serde_json::from_str::<Problem>(json).unwrap().kind, kind);
        }
    }
}
