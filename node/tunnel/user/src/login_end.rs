//! The end of a login by single sign-on. Only another login replaces its certificate, so a client waits for one, and
//! all messages name the same remedy.

use certs::{Credentials, format_utc};
use mesh_api::sso::JOB_PREFIX;

/// How long before the end commands warn, in seconds.
const WARNING_SECS: i64 = 15 * 60;

/// The end of one certificate.
#[derive(Debug, Clone, Copy)]
pub struct LoginEnd<'a>(&'a Credentials);

impl<'a> LoginEnd<'a> {
    /// Returns `None` unless the certificate is one of single sign-on.
    pub fn of(credentials: &'a Credentials) -> Option<Self> {
        credentials.terms().is_sso.then_some(Self(credentials))
    }

    pub fn is_of_job(self) -> bool {
        self.0.identity().name.as_str().starts_with(JOB_PREFIX)
    }

    /// Returns the last second before the warning, or else before the end; `None` after the end.
    pub fn unchanged_until(self, now: i64) -> Option<i64> {
        let end = self.0.not_after();
        [end - WARNING_SECS, end]
            .into_iter()
            .find(|last| now <= *last)
    }

    /// Returns one line if the login has ended.
    pub fn passed(self, now: i64) -> Option<String> {
        (now > self.0.not_after()).then(|| self.line("expired"))
    }

    /// Returns one line if the login ends soon, or has ended.
    pub fn warning(self, now: i64) -> Option<String> {
        let is_soon = now > self.0.not_after() - WARNING_SECS;
        self.passed(now)
            .or_else(|| is_soon.then(|| self.line("expires")))
    }

    pub fn remedy(self) -> &'static str {
        if self.is_of_job() {
            "log in again with the job's token (`mesh login ADDRESS --token-file FILE`)"
        } else {
            "run `mesh login`"
        }
    }

    fn line(self, verb: &str) -> String {
        format!(
            "the login to {} {verb} at {}: {}",
            self.0.identity().cluster,
            format_utc(self.0.not_after()),
            self.remedy()
        )
    }
}
