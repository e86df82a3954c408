//! Converts the failure of a request to a target into the response for the user.

use std::error::Error;

use mesh_io::http::error::HttpError;
use mesh_proto::name::AgentRef;
use mesh_proto::refusal::Reason;
use mesh_proto::target::Target;

use crate::http::body::UserBodyError;
use crate::http::respond::ErrorResponse;
use crate::http::upstream::SendError;

pub(super) enum ExchangeError {
    /// The target has not processed the request, so the user can repeat it.
    Unprocessed(ErrorResponse),
    Other(ErrorResponse),
}

impl From<ErrorResponse> for ExchangeError {
    fn from(response: ErrorResponse) -> Self {
        Self::Other(response)
    }
}

/// Converts an error to a response.
pub(super) fn failure(error: &SendError, target: &Target) -> ExchangeError {
    match error {
        SendError::Dial(error) => ErrorResponse::from(error).into(),
        SendError::Timeout(timeout) => {
            let why = format!(
                "{target} did not begin its response within {timeout:?}, and may still process the request; check whether it hangs, or raise the site's response_timeout"
            );
            ErrorResponse::new(Reason::Timeout, why).into()
        }
        SendError::Http(agent, error) if error.is_unprocessed() => {
            ExchangeError::Unprocessed(ErrorResponse::new(
                Reason::Overloaded,
                format!(
                    "{target} (through agent {agent}) refused the request without processing it: {}; repeat it",
                    chain(error)
                ),
            ))
        }
        SendError::Http(agent, error) => broken_exchange(error, agent, target).into(),
    }
}

fn broken_exchange(error: &HttpError, agent: &AgentRef, target: &Target) -> ErrorResponse {
    if causes(error).any(|cause| cause.is::<UserBodyError>()) {
        return ErrorResponse::bad_request("the request's body ended early");
    }
    if matches!(error, HttpError::Http1(error) if is_not_http(error)) {
        return ErrorResponse::new(
            Reason::Unsupported,
            format!(
                "the response of {target} (through agent {agent}) is not HTTP: {}; check that an HTTP server listens there, and use `https` if it requires TLS",
                chain(error)
            ),
        );
    }
    ErrorResponse::new(
        Reason::Lost,
        format!(
            "the connection to {target} through agent {agent} broke before an answer came: {}; \
             the target may have seen the request: check its log and that of the agent before you repeat it",
            chain(error)
        ),
    )
}

/// Whether the target sent data that is not HTTP, or sent it without a request. hyper has no method
/// for the latter, so all other errors are excluded.
fn is_not_http(error: &hyper::Error) -> bool {
    let broke = error.is_incomplete_message()
        || error.is_canceled()
        || error.is_closed()
        || error.is_body_write_aborted()
        || causes(error).any(|cause| cause.is::<std::io::Error>());
    error.is_parse() || !broke
}

/// Returns the error and its causes.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// Formats an error with its causes on one line.
fn chain(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    for cause in causes(error).skip(1).map(ToString::to_string) {
        if !text.contains(&cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
    }
    text
}
