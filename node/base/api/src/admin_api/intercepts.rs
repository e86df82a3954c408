//! The intercepts of developer sessions at an agent.

use serde::{Deserialize, Serialize};

use super::fields::built_from;

built_from! {
    InterceptReportFields;
    /// An intercept, or an exposed port. It never contains the flag of the session.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
    #[non_exhaustive]
    pub struct InterceptReport {
        /// The id for `DELETE /api/v1/intercepts/{id}`.
        pub id: u64,
        /// The developer, such as `user:alice`.
        pub who: String,
        /// The intercepted service, or the name of the exposed one.
        pub service: String,
        /// The name of the header that requests must have. Its value may be a secret.
        pub header: Option<String>,
        /// The text with which paths must begin.
        pub path: Option<String>,
        /// Whether requests without the flag match too.
        pub all: bool,
        /// Whether the original answers, and the session gets copies.
        pub copy: bool,
        /// Whether this is an exposed port.
        pub expose: bool,
        /// The start, in Unix seconds.
        pub since: u64,
        /// Only in the agent's status.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        pub activity: Option<InterceptActivity>,
    }
}

built_from! {
    InterceptActivityFields;
    /// The state and the counters of an intercept.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
    #[non_exhaustive]
    pub struct InterceptActivity {
        /// `active`; `unresponsive` after a missed answer; `reserved` without a connection.
        pub state: String,
        /// The number of reverse connections.
        pub connections: u64,
        /// The number of requests that the session has accepted.
        pub developer: u64,
        /// The number of requests that the session did not answer.
        pub original: u64,
        /// The number of requests that the session has refused.
        pub refused: u64,
    }
}

impl InterceptReport {
    /// Describes the requests that the session gets.
    #[doc(hidden)]
    pub fn describe(&self) -> String {
        let requests = match (self.expose, self.all) {
            (true, _) => "exposed port",
            (false, true) => "all requests",
            (false, false) => "flagged requests",
        };
        let mut text = requests.to_owned();
        text.extend(self.header.iter().map(|name| format!(", header {name}")));
        text.extend(self.path.iter().map(|path| format!(", path {path}")));
        text.extend(self.copy.then_some(", as copies"));
        text
    }
}
