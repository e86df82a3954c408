//! The failures of requests to an authority, and which of them are transient.

use std::fmt::Display;
use std::time::UNIX_EPOCH;

use http::StatusCode;
use instant_acme::{Challenge, Error, Problem};

/// The longest `Retry-After` that is followed.
pub(super) const RETRY_AFTER_SECS_MAX: u64 = 86_400;

/// Decides how long the next request waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AcmeFailureKind {
    /// The authority is unreachable or overloaded, probably for all names.
    Outage,
    /// The authority works, but this request must be repeated later.
    Delay,
    /// A rate limit without `Retry-After`. The order stays open, and the waits are those of a refusal.
    Limit,
    /// A repetition would fail too, and may count against the authority's limit of failed validations.
    Refusal,
}

/// How far a failed attempt to get a certificate came.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AttemptStage {
    /// It failed at the directory or the account, so no order is the cause.
    Account,
    /// It requested the order of an earlier attempt.
    StoredOrder,
    /// It requested a new order, which the authority may have created.
    NewOrder,
    /// It received a certificate.
    Issued,
}

#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct AcmeFailure {
    pub(super) kind: AcmeFailureKind,
    pub(super) stage: AttemptStage,
    pub(super) retry_after_secs: Option<u64>,
    /// The type of the error that the ACME client or a validation has returned, such as `dns`.
    pub(super) problem: Option<String>,
    /// The status was 404, which a replica of the authority also returns for an object that it has not received yet.
    pub(super) is_not_found: bool,
    /// The status was 409.
    pub(super) is_conflict: bool,
    /// The authority tried the challenge, and did not get its answer.
    pub(super) is_failed_challenge: bool,
    /// The authority did not validate the name, for that cause or another one, such as a CAA record.
    pub(super) is_failed_validation: bool,
    message: String,
}

impl AcmeFailure {
    pub(super) fn new(kind: AcmeFailureKind, message: impl Display) -> Self {
        Self {
            kind,
            stage: AttemptStage::Account,
            retry_after_secs: None,
            problem: None,
            is_not_found: false,
            is_conflict: false,
            is_failed_challenge: false,
            is_failed_validation: false,
            message: format!("{message:#}"),
        }
    }

    pub(super) fn refusal(message: impl Display) -> Self {
        Self::new(AcmeFailureKind::Refusal, message)
    }

    /// A failed validation counts against the authority's limit, whatever its cause.
    pub(super) fn validation(problem: Option<&Problem>) -> Self {
        let failure = problem.map_or_else(
            || Self::refusal("the authority could not validate the name"),
            Self::refusal,
        );
        Self {
            is_failed_challenge: !matches!(
                problem.and_then(problem_name),
                Some("caa" | "serverInternal")
            ),
            is_failed_validation: true,
            problem: problem.and_then(problem_name).map(str::to_owned),
            ..failure
        }
    }

    pub(super) fn at(self, stage: AttemptStage) -> Self {
        Self { stage, ..self }
    }

    /// Returns `None` for a success, and for the problems that are left to the ACME client, whose errors have neither
    /// the status nor `Retry-After`.
    pub(super) fn from_response(
        url: impl Display,
        status: StatusCode,
        retry_after_secs: Option<u64>,
        body: &[u8],
    ) -> Option<Self> {
        if status.is_success() {
            // A validation can fail before the response to its request. The client would return the challenge's error
            // as if the request had failed.
            let error = serde_json::from_slice::<Challenge>(body).ok()?.error?;
            return Some(Self::validation(Some(&error)));
        }
        let problem = serde_json::from_slice::<Problem>(body).ok();
        let problem = problem.filter(|problem| problem.r#type.is_some());
        let name = problem.as_ref().and_then(problem_name);
        let is_not_found = status == StatusCode::NOT_FOUND && name != Some("accountDoesNotExist");
        let is_conflict = status == StatusCode::CONFLICT;
        let kind = if status.is_server_error() || status == StatusCode::REQUEST_TIMEOUT {
            AcmeFailureKind::Outage
        } else if name == Some("rateLimited") {
            retry_after_secs.map_or(AcmeFailureKind::Limit, |_| AcmeFailureKind::Delay)
        } else if status == StatusCode::TOO_MANY_REQUESTS {
            AcmeFailureKind::Outage
        } else if problem.is_none() || is_not_found || is_conflict {
            AcmeFailureKind::Refusal
        } else {
            return None;
        };
        let detail = problem.map(|it| format!(": {it}")).unwrap_or_default();
        Some(Self {
            retry_after_secs,
            is_not_found,
            is_conflict,
            ..Self::new(kind, format!("{url}: {status}{detail}"))
        })
    }
}

impl From<Error> for AcmeFailure {
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the variants depend on the crate's features"
    )]
    fn from(error: Error) -> Self {
        match error {
            // The errors of `DirectoryClient` pass through the ACME client in this variant.
            Error::Other(error) => error.downcast().map_or_else(Self::refusal, |own| *own),
            Error::Api(problem) => {
                let name = problem_name(&problem);
                let kind = match name {
                    Some("badNonce" | "orderNotReady" | "serverInternal") => AcmeFailureKind::Delay,
                    Some(_) | None => AcmeFailureKind::Refusal,
                };
                // Some authorities report a failed validation as an error of the request for it.
                let is_failed_challenge = matches!(
                    name,
                    Some("connection" | "dns" | "tls" | "incorrectResponse")
                );
                Self {
                    problem: name.map(str::to_owned),
                    is_failed_challenge,
                    is_failed_validation: is_failed_challenge,
                    ..Self::new(kind, &problem)
                }
            }
            Error::Timeout(next_poll) => Self {
                retry_after_secs: next_poll.map(|next| {
                    let now = tokio::time::Instant::now().into_std();
                    next.saturating_duration_since(now).as_secs()
                }),
                ..Self::new(
                    AcmeFailureKind::Delay,
                    "the authority is still processing it",
                )
            },
            // For example, a maintenance page.
            Error::Json(error) => Self::new(
                AcmeFailureKind::Outage,
                format!("the response is not valid in ACME: {error}"),
            ),
            other => Self::refusal(other),
        }
    }
}

/// Returns the seconds from `now`, in Unix seconds, to the time in a `Retry-After` header.
pub(super) fn parse_retry_after(value: &str, now: u64) -> Option<u64> {
    let secs = if !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_digit()) {
        value.parse().unwrap_or(u64::MAX)
    } else {
        let date = httpdate::parse_http_date(value).ok()?;
        let date = date.duration_since(UNIX_EPOCH).ok()?;
        date.as_secs().saturating_sub(now)
    };
    Some(secs.min(RETRY_AFTER_SECS_MAX))
}

fn problem_name(problem: &Problem) -> Option<&str> {
    let name = problem.r#type.as_deref()?;
    name.strip_prefix("urn:ietf:params:acme:error:")
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    retry_after_field,
    ["120", "Sun, 06 Nov 1994 08:49:37 GMT"],
    |text: &str| {
        assert!(parse_retry_after(text, 1).is_none_or(|secs| secs <= RETRY_AFTER_SECS_MAX));
    }
);

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    acme_response,
    [
        r#"{"type":"urn:ietf:params:acme:error:rateLimited","detail":"a","status":429}"#,
        r#"{"type":"tls-alpn-01","url":"a","token":"b","status":"invalid","error":{"type":"c"}}"#
    ],
    |body: &[u8]| {
        let read = |status| AcmeFailure::from_response("url", status, None, body);
        assert!(read(StatusCode::OK).is_none_or(|it| it.is_failed_validation));
        assert!(read(StatusCode::NOT_FOUND).is_none_or(|it| !it.is_failed_validation));
        let outage = read(StatusCode::BAD_GATEWAY);
        assert_eq!(outage.map(|it| it.kind), Some(AcmeFailureKind::Outage));
    }
);

#[cfg(test)]
mod tests {
    use super::AcmeFailureKind::{Delay, Limit, Outage, Refusal};
    use super::*;

    fn problem(name: &str) -> String {
        format!(r#"{{"type": "urn:ietf:params:acme:error:{name}"}}"#)
    }

    #[test]
    fn responses_are_classified() {
        let (page, limited) = ("<html>".to_owned(), problem("rateLimited"));
        for (status, retry_after, body, expected) in [
            (200, Some(3), &page, None),
            (400, None, &problem("badNonce"), None),
            (
                409,
                None,
                &problem("alreadyReplaced"),
                Some((Refusal, None)),
            ),
            (404, None, &page, Some((Refusal, None))),
            (403, None, &"{}".to_owned(), Some((Refusal, None))),
            (408, None, &page, Some((Outage, None))),
            (429, Some(7), &page, Some((Outage, Some(7)))),
            (429, Some(7), &limited, Some((Delay, Some(7)))),
            (429, None, &limited, Some((Limit, None))),
            (500, None, &problem("serverInternal"), Some((Outage, None))),
            (502, None, &page, Some((Outage, None))),
            (503, Some(2), &limited, Some((Outage, Some(2)))),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let failure = AcmeFailure::from_response("url", status, retry_after, body.as_bytes());
            let failure = failure.map(|own| AcmeFailure::from(Error::Other(own.into())));
            let found = failure.map(|failure| (failure.kind, failure.retry_after_secs));
            assert_eq!(found, expected, "{status} {body}");
        }
    }

    #[test]
    fn a_challenge_that_has_already_failed_is_a_failed_validation() {
        let failure = |more: &str| {
            let body = format!(r#"{{"type":"tls-alpn-01","url":"u","token":"t",{more}}}"#);
            AcmeFailure::from_response("u", StatusCode::OK, None, body.as_bytes())
        };
        assert!(failure(r#""status":"processing""#).is_none());
        for name in ["malformed", "unauthorized", "dns"] {
            let failed = failure(&format!(r#""status":"invalid","error":{}"#, problem(name)));
            assert!(failed.is_some_and(|it| it.is_failed_challenge && it.is_failed_validation));
        }
    }

    #[test]
    fn errors_of_the_client_are_classified() {
        let api = |name| Error::Api(serde_json::from_str(&problem(name)).unwrap());
        let not_json = serde_json::from_str::<Problem>("<html>").unwrap_err();
        for (error, expected) in [
            (api("badNonce"), Delay),
            (api("orderNotReady"), Delay),
            (api("serverInternal"), Delay),
            (api("connection"), Refusal),
            (api("dns"), Refusal),
            (api("rejectedIdentifier"), Refusal),
            (Error::Timeout(None), Delay),
            (Error::Json(not_json), Outage),
            (Error::Other("another error".into()), Refusal),
        ] {
            let failure = AcmeFailure::from(error);
            assert_eq!(failure.kind, expected, "{failure}");
        }
    }

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        for (value, expected) in [
            ("0", Some(0)),
            ("120", Some(120)),
            ("604800", Some(86_400)),
            ("99999999999999999999999", Some(86_400)),
            ("Thu, 01 Jan 1970 00:05:00 GMT", Some(200)),
            ("Thu, 01 Jan 1970 00:01:00 GMT", Some(0)),
            ("Fri, 31 Dec 9999 23:59:59 GMT", Some(86_400)),
            ("", None),
            ("-1", None),
            ("soon", None),
        ] {
            assert_eq!(parse_retry_after(value, 100), expected, "{value}");
        }
    }
}
