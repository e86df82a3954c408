//! The sites with `auth.sso`, and the employees who visit them. Each has a valid ticket for each such site.

use std::ops::Range;

use certs::{Authority, Validity};

use super::site_name;
use super::steps::SITES;
use crate::Result;
use crate::sso::ticket;

/// Their numbers follow those of the other sites.
pub(super) const SSO_SITES: Range<usize> = SITES..SITES + 2;

/// The groups of each employee.
pub(super) const EMPLOYEES: [&[&str]; 3] = [&["ops"], &["dev"], &["dev", "ops"]];

/// A value of `auth.sso`, and the employees whom it admits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Audience(&'static str, &'static [usize]);

pub(super) const AUDIENCES: [Audience; 5] = [
    Audience("['group:ops']", &[0, 2]),
    Audience("['group:dev', 'group:sales']", &[1, 2]),
    Audience("['user:sso-e1', 'group:sales']", &[1]),
    Audience("['user:*']", &[0, 1, 2]),
    Audience("[]", &[]),
];

/// No signer runs, because proxies verify tickets without it.
pub const LOGIN_SITE: &str = "[[site]]\nname = 'login.localhost'\npath = '/.well-known/mesh'\n\
    login_url = 'https://login.localhost'\nagent = 'signer'\ntarget = 'service:sso'\nmonitor = false\n";

impl Audience {
    pub(super) fn admits(self, employee: usize) -> bool {
        self.1.contains(&employee)
    }

    pub(super) fn line(self) -> String {
        format!("auth.sso = {}\n", self.0)
    }
}

/// Returns the header line with an employee's ticket for a site.
pub fn cookie_field(authority: &Authority, site: usize, employee: usize) -> Result<String> {
    let content = ticket::content(
        &format!("sso-e{employee}"),
        EMPLOYEES[employee],
        &site_name(site),
    )?;
    ticket::cookie_field(&content.sign(authority, &Validity::days(7)?)?)
}
