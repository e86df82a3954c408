//! What an intercept receives.

use mesh_proto::intercept::{HeaderMatch, PathPrefix};
use serde::{Deserialize, Serialize};

/// What an intercept receives. `Header` is the condition on a header, or only its name in reports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "KindFields<Header>", into = "KindFields<Header>")]
pub enum InterceptKind<Header: Clone = HeaderMatch> {
    /// Requests to a service of the agent.
    Requests(RequestSelection<Header>),
    /// All connections to a service that exists only in the session.
    Exposed,
}

/// The requests that an intercept receives. Every combination of the fields is valid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestSelection<Header = HeaderMatch> {
    pub header: Option<Header>,
    pub path: Option<PathPrefix>,
    /// Requests without the flag match too.
    pub all: bool,
    /// The original answers, and the session gets a copy.
    pub copy: bool,
}

impl InterceptKind {
    pub fn is_exposed(&self) -> bool {
        matches!(self, Self::Exposed)
    }

    /// Whether it receives requests without the flag.
    pub fn takes_all(&self) -> bool {
        matches!(self, Self::Requests(requests) if requests.all)
    }

    /// Whether both are exposed ports, or have the same conditions on header and path.
    pub(super) fn has_same_conditions(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Requests(one), Self::Requests(other)) => {
                (&one.header, &one.path) == (&other.header, &other.path)
            }
            (Self::Exposed, Self::Exposed) => true,
            (Self::Requests(_), Self::Exposed) | (Self::Exposed, Self::Requests(_)) => false,
        }
    }

    /// Whether it has all the properties that `wanted` sets.
    pub(super) fn has(&self, wanted: &Self) -> bool {
        match (self, wanted) {
            (Self::Requests(own), Self::Requests(wanted)) => {
                (wanted.header.is_none() || wanted.header == own.header)
                    && (wanted.path.is_none() || wanted.path == own.path)
                    && (!wanted.all || own.all)
                    && (!wanted.copy || own.copy)
            }
            (Self::Exposed, Self::Exposed) => true,
            (Self::Requests(_), Self::Exposed) | (Self::Exposed, Self::Requests(_)) => false,
        }
    }

    /// Omits the value of the header, which may be a secret.
    pub(super) fn redacted(&self) -> InterceptKind<String> {
        match self {
            Self::Requests(requests) => InterceptKind::Requests(RequestSelection {
                header: requests.header.as_ref().map(|it| it.name().to_owned()),
                path: requests.path.clone(),
                all: requests.all,
                copy: requests.copy,
            }),
            Self::Exposed => InterceptKind::Exposed,
        }
    }
}

impl Default for InterceptKind {
    /// The requests with the flag.
    fn default() -> Self {
        Self::Requests(RequestSelection {
            header: None,
            path: None,
            all: false,
            copy: false,
        })
    }
}

/// The form of an [`InterceptKind`] in messages and in `--json`, which other versions read and write too.
#[derive(Serialize, Deserialize)]
pub(super) struct KindFields<Header> {
    pub(super) header: Option<Header>,
    pub(super) path: Option<PathPrefix>,
    pub(super) all: bool,
    pub(super) copy: bool,
    pub(super) expose: bool,
}

impl<Header: Clone> From<InterceptKind<Header>> for KindFields<Header> {
    fn from(kind: InterceptKind<Header>) -> Self {
        match kind {
            InterceptKind::Requests(requests) => Self {
                header: requests.header,
                path: requests.path,
                all: requests.all,
                copy: requests.copy,
                expose: false,
            },
            InterceptKind::Exposed => Self {
                header: None,
                path: None,
                all: false,
                copy: false,
                expose: true,
            },
        }
    }
}

impl<Header: Clone> TryFrom<KindFields<Header>> for InterceptKind<Header> {
    type Error = &'static str;

    fn try_from(fields: KindFields<Header>) -> Result<Self, Self::Error> {
        let KindFields {
            header,
            path,
            all,
            copy,
            expose,
        } = fields;
        if !expose {
            return Ok(Self::Requests(RequestSelection {
                header,
                path,
                all,
                copy,
            }));
        }
        if header.is_some() || path.is_some() || all || copy {
            return Err("an exposed port gets all its connections: leave out the other options");
        }
        Ok(Self::Exposed)
    }
}
