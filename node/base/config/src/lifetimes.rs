//! `lifetimes.toml` beside a CA: how long the certificates of each kind are valid.

use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use certs::{Applicant, BACKDATED_SECS, DAYS_MAX, Inspection, Kind, LEAF_DAYS};
use mesh_io::disk;
use mesh_io::throttle::Throttle;
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use serde::Deserialize;

use super::input::read_text;
use crate::log_target;

const FILE_BYTES_MAX: u64 = 64 << 10;

const DAY_SECS: i64 = 86_400;

/// How often the signer logs the same error of the file.
const WARNING_INTERVAL: Duration = Duration::from_secs(3600);

/// The lifetimes in days. The file needs all keys, so that one that was cut off is not taken for a whole one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Lifetimes {
    #[serde(rename = "agent_days")]
    pub agent: u32,
    #[serde(rename = "user_days")]
    pub user: u32,
    #[serde(rename = "proxy_days")]
    pub proxy: u32,
}

/// What commands issue for a CA without the file.
impl Default for Lifetimes {
    fn default() -> Self {
        Self {
            agent: LEAF_DAYS,
            user: LEAF_DAYS,
            proxy: LEAF_DAYS,
        }
    }
}

impl Lifetimes {
    /// An agent renews after 30 days, so it can always be away for a year.
    pub const OF_NEW_CLUSTER: Self = Self {
        agent: 400,
        user: LEAF_DAYS,
        proxy: LEAF_DAYS,
    };

    pub fn path(authority_dir: &Path) -> PathBuf {
        authority_dir.join("lifetimes.toml")
    }

    /// Returns `None` if the CA has no such file. Blocks.
    pub fn read(authority_dir: &Path) -> Result<Option<Self>, String> {
        let path = Self::path(authority_dir);
        if path
            .symlink_metadata()
            .is_err_and(|error| error.kind() == ErrorKind::NotFound)
        {
            return Ok(None);
        }
        let text = read_text(&path, FILE_BYTES_MAX).map_err(|error| {
            let remedy = error
                .remedy
                .unwrap_or_else(|| "check the file and its permissions".into());
            format!("{} {}: {remedy}", path.display(), error.what)
        })?;
        Self::parse(&text).map(Some).map_err(|why| {
            format!(
                "{}: {why}; set each of agent_days, user_days and proxy_days to a number from 1 to {DAYS_MAX}",
                path.display()
            )
        })
    }

    fn parse(text: &str) -> Result<Self, String> {
        let lifetimes: Self = toml::from_str(text).map_err(|error| {
            let start = error.span().map_or(0, |span| span.start);
            let line = text
                .bytes()
                .take(start)
                .filter(|byte| *byte == b'\n')
                .count()
                + 1;
            format!("line {line}: {}", error.message().trim_end())
        })?;
        for kind in [Kind::Agent, Kind::User, Kind::Proxy] {
            let days = lifetimes.days(kind);
            if !(1..=DAYS_MAX).contains(&days) {
                return Err(format!("{kind}_days is {days}"));
            }
        }
        Ok(lifetimes)
    }

    pub fn to_text(self) -> String {
        let Self { agent, user, proxy } = self;
        format!(
            "# How long the certificates of this CA are valid. Keep this file beside ca.key.\n\
             agent_days = {agent}  # also for the signer and for enrolment files\n\
             user_days = {user}\n\
             proxy_days = {proxy}\n"
        )
    }

    pub fn days(self, kind: Kind) -> u32 {
        match kind {
            Kind::Agent => self.agent,
            Kind::User => self.user,
            Kind::Proxy => self.proxy,
        }
    }

    /// A longer certificate keeps its length. That of an enrolment file only limits how long machines can enrol.
    pub fn renewal_days(self, applicant: &Applicant, current: &CertificateDer<'_>) -> u32 {
        let Applicant::Identity(identity) = applicant else {
            return self.agent;
        };
        let secs = Inspection::from_der(current).map_or(0, |it| it.not_after - it.not_before);
        // Rounded, because other tools do not backdate.
        let length = u32::try_from((secs - BACKDATED_SECS + DAY_SECS / 2) / DAY_SECS).unwrap_or(0);
        self.days(identity.kind).max(length).min(DAYS_MAX)
    }
}

impl fmt::Display for Lifetimes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { agent, user, proxy } = self;
        write!(
            f,
            "{agent} days for agents, {user} for users and {proxy} for proxies"
        )
    }
}

/// The file of a running signer. It is read for each request, so a change needs no restart.
#[derive(Debug)]
pub struct LifetimesFile {
    authority_dir: PathBuf,
    last: Mutex<Option<Lifetimes>>,
    warnings: Mutex<Throttle<String>>,
}

impl LifetimesFile {
    /// Blocks.
    pub(super) fn open(authority_dir: &Path) -> Result<Arc<Self>, String> {
        Ok(Arc::new(Self {
            authority_dir: authority_dir.to_owned(),
            last: Mutex::new(Lifetimes::read(authority_dir)?),
            warnings: Mutex::new(Throttle::every(WARNING_INTERVAL)),
        }))
    }

    /// While the file is damaged or does not respond, its last valid content applies.
    pub async fn current(&self) -> Option<Lifetimes> {
        let dir = self.authority_dir.clone();
        let read = move || disk::try_one(&Lifetimes::path(&dir), move |_| Lifetimes::read(&dir));
        #[expect(
            clippy::disallowed_methods,
            reason = "`try_one` limits the time and the threads"
        )]
        let read = mesh_io::tasks::spawn_blocking(read);
        match read.await.ok().flatten() {
            Some(Ok(lifetimes)) => *self.last.lock() = lifetimes,
            Some(Err(error)) if self.warnings.lock().should_report(error.clone()) => {
                tracing::warn!(target: log_target::SIGNER, %error, "the previous lifetimes stay in force, but the signer would not start again");
            }
            Some(Err(_)) | None => {}
        }
        *self.last.lock()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const VALID: &str = "agent_days = 400\nuser_days = 90\nproxy_days = 90\n";

    #[test]
    fn the_format_is_pinned_and_other_editors_can_save_it() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Lifetimes::read(dir.path()), Ok(None));
        let windows = format!("\u{feff}{}", VALID.replace('\n', "\r\n"));
        let utf16 = Vec::from_iter(windows.encode_utf16().flat_map(u16::to_le_bytes));
        let own = Lifetimes::OF_NEW_CLUSTER.to_text();
        for bytes in [VALID.as_bytes(), own.as_bytes(), windows.as_bytes(), &utf16] {
            fs::write(dir.path().join("lifetimes.toml"), bytes).unwrap();
            assert_eq!(
                Lifetimes::read(dir.path()),
                Ok(Some(Lifetimes::OF_NEW_CLUSTER))
            );
        }
    }

    #[test]
    fn errors_name_the_line_or_the_key() {
        for (from, to, expected) in [
            ("400", "0", "agent_days is 0"),
            ("400", "36501", "agent_days is 36501"),
            ("user_days = 90", "user_days = '90d'", "line 2: "),
            ("proxy_days", "proxies", "line 3: unknown field `proxies`"),
            ("proxy_days = 90\n", "", "missing field `proxy_days`"),
        ] {
            let error = Lifetimes::parse(&VALID.replace(from, to)).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
