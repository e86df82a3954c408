//! `--days` and `--until`: how long a new certificate and its renewals are valid.

use std::path::Path;
use std::time::UNIX_EPOCH;

use certs::{Kind, Terms, Validity, format_utc};
use clap::Args;
use mesh_config::Lifetimes;

use super::{now_secs, usage, validity};
use crate::terminal::error::CliError;

#[derive(Debug, Args)]
pub(super) struct ValidityArgs {
    /// The validity of the certificate, in days; it never exceeds that of the authority. A lifetimes.toml
    /// beside the CA replaces the default for each kind. For a user, --days is also the hard expiry, unless --until
    /// is given. [default: 90]
    #[arg(long)]
    days: Option<u32>,
    /// A hard expiry: the certificate cannot be renewed beyond this date, and its open streams end then.
    /// In UTC: the end of a day, as in 2027-03-31, or a time, as in 2027-03-31T16:00:00Z.
    #[arg(long, value_name = "DATE", value_parser = parse_end)]
    until: Option<i64>,
}

impl ValidityArgs {
    /// Returns the validity of a certificate of this kind. For a user with `--days`, its end also becomes the hard expiry
    /// in `terms`, unless they have one: the signer would otherwise renew a guest for ever.
    pub(super) fn validity(
        &self,
        kind: Kind,
        authority_dir: &Path,
        terms: &mut Terms,
    ) -> Result<Validity, CliError> {
        let Some(days) = self.days else {
            let lifetimes = Lifetimes::read(authority_dir).map_err(usage)?;
            return validity(lifetimes.unwrap_or_default().days(kind));
        };
        let validity = validity(days)?;
        if kind == Kind::User {
            terms.until.get_or_insert(validity.not_after());
        }
        Ok(validity)
    }

    /// Checks both options. It reads no file.
    pub(super) fn terms(&self) -> Result<Terms, CliError> {
        self.days.map(validity).transpose()?;
        let now = now_secs()?;
        match self.until {
            Some(until) if until <= now => Err(usage(format!(
                "--until {}: this time has passed, and this host's clock shows {}",
                format_utc(until),
                format_utc(now)
            ))),
            Some(until) => Ok(Terms::default().with_until(until)),
            None => Ok(Terms::default()),
        }
    }
}

/// Returns Unix seconds.
fn parse_end(text: &str) -> Result<i64, &'static str> {
    let time = humantime::parse_rfc3339(text)
        .or_else(|_| humantime::parse_rfc3339(&format!("{text}T23:59:59Z")));
    time.ok()
        .and_then(|time| {
            time.duration_since(UNIX_EPOCH)
                .ok()?
                .as_secs()
                .try_into()
                .ok()
        })
        .ok_or("write a day, as in 2027-03-31, or a time in UTC, as in 2027-03-31T16:00:00Z")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_day_includes_its_last_second() {
        for (text, expected) in [
            ("2027-03-31", Some("2027-03-31T23:59:59Z")),
            ("2027-03-31T16:00:00Z", Some("2027-03-31T16:00:00Z")),
            ("2027-03-31T16:00:00+02:00", None),
            ("2027-02-30", None),
            ("31.03.2027", None),
            ("", None),
        ] {
            assert_eq!(
                parse_end(text).ok().map(format_utc).as_deref(),
                expected,
                "{text}"
            );
        }
    }
}
