//! The `auth` of a site, which adds single sign-on to the methods of an ingress.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;

use http::{HeaderName, Uri};
use mesh_api::sso::{PATH, PERSON_PREFIX, SERVICE};
use mesh_proto::actor::{Actor, GROUP_PREFIX};
use mesh_proto::name::{InvalidName, NodeName, UserGroup};
use mesh_proto::principal::Principal;
use mesh_proto::remedy::Remedy;
use mesh_proto::site::SiteTable;
use mesh_proto::target::{HostName, split_port};
use serde_json::json;

use super::auth::IngressAuth;
use super::auth::files::load_tokens;
use super::auth::table::{AuthMethod, IngressAuthSection};
use super::site::Site;
use crate::checker::Checker;
use crate::declare::section;
use crate::errors::WarningKind;
use crate::full_key::{FullKey, key};
use crate::secret::TokenTable;
use crate::values::{boolean, integer, parsed};

const HTTPS_PORT: u16 = 443;

/// Who may use a site with `auth.sso`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SsoAuth {
    /// Sorted and distinct.
    pub people: Vec<SsoEntry>,
    pub tokens: Option<Arc<TokenTable>>,
    pub owns_wildcard: bool,
    pub port: Option<u16>,
}

/// An entry of `auth.sso`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum SsoEntry {
    Everyone,
    User(NodeName),
    Group(UserGroup),
}

/// An HTTPS origin to which a login redirects browsers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoginUrl {
    pub host: String,
    pub port: u16,
}

section! {
    SiteAuthSection {
        /// The people who may use the site after single sign-on: `group:NAME`, `user:sso-NAME`, or `user:*` for all.
        sso: Option<Vec<SsoEntry>> => parsed::<SsoEntry>("a group or a person", |remedy| remedy)
            .list()
            .at_most(256, "put the people into a group")
            .shown_if_empty()
            .optional()
            .example(r#"["group:ops"]"#)
            .live(),
        /// States that all names of the wildcard lead to the proxies; a wildcard with `sso` needs this or `{}`.
        ///
        /// Another server with such a name could receive the login of a visitor.
        sso_owns_wildcard: Option<bool> => boolean().optional().if_absent("`false`").example("true").live(),
        /// The port at which visitors return to the site after a login.
        sso_port: Option<u16> => integer(1..=65_535).optional().if_absent("that of `login_url`").example("8443").live(),
        /// A file with lines `name:token`. Beside `sso`, it admits programs.
        tokens_file: Option<PathBuf> => IngressAuthSection::tokens_file(),
        /// The CAs of client certificates; the ingress needs `tls`.
        client_ca: Option<PathBuf> => IngressAuthSection::client_ca(),
        /// Admit only users of this cluster, by their certificates; the ingress needs `tls`.
        users: bool => IngressAuthSection::users(),
        /// The login service that decides about each request.
        forward_auth: Option<Uri> => IngressAuthSection::forward_auth(),
        /// The fields of the login service's answer that the target receives instead of the client's.
        copy_headers: Vec<HeaderName> => IngressAuthSection::copy_headers(),
    }
}

impl SiteAuthSection {
    pub(super) fn load(
        self,
        check: &mut Checker<'_>,
        table: &FullKey,
        is_open: bool,
    ) -> Option<IngressAuth> {
        let Some(people) = self.sso.clone()?.filter(|_| !is_open) else {
            return self.load_without_sso(check, table, is_open);
        };
        if self.users?
            || self.client_ca?.is_some()
            || self.forward_auth?.is_some()
            || !self.copy_headers?.is_empty()
        {
            let remedy = "keep only one; sso can be combined only with tokens_file";
            return check.reject(
                &key!(table as site, auth),
                "names both sso and another method",
                remedy,
            );
        }
        // An error would keep the last entry in force.
        if people.is_empty() {
            check.warn(
                &key!(table as site, auth.sso),
                "is empty, so every person is refused: add a group",
            );
        }
        let tokens = match self.tokens_file? {
            Some(path) => Some(load_tokens(
                check,
                &key!(table as site, auth.tokens_file),
                &path,
            )?),
            None => None,
        };
        Some(IngressAuth::Sso(Arc::new(SsoAuth {
            people: BTreeSet::from_iter(people).into_iter().collect(),
            tokens,
            owns_wildcard: self.sso_owns_wildcard?.unwrap_or(false),
            port: self.sso_port?,
        })))
    }

    fn load_without_sso(
        self,
        check: &mut Checker<'_>,
        table: &FullKey,
        is_open: bool,
    ) -> Option<IngressAuth> {
        for key in [
            key!(table as site, auth.sso_owns_wildcard),
            key!(table as site, auth.sso_port),
        ] {
            if !is_open && check.is_set(&key) {
                return check.reject(
                    &key,
                    "needs sso",
                    Remedy::from("add ")
                        .entry("sso", json!(["group:…"]))
                        .then(", or remove this key"),
                );
            }
        }
        let common = IngressAuthSection {
            tokens_file: self.tokens_file,
            client_ca: self.client_ca,
            users: self.users,
            forward_auth: self.forward_auth,
            copy_headers: self.copy_headers,
        };
        match common.into_method(check, table, is_open)? {
            AuthMethod::File(file) => file.load(check, table),
            AuthMethod::Login(login) => Some(IngressAuth::Login(login)),
            AuthMethod::Users => Some(IngressAuth::Users),
        }
    }
}

impl SsoAuth {
    /// Returns the entry that admits a person. Jobs, and users with a join file, cannot log in at a site.
    pub fn entry_for(&self, actor: &Actor) -> Option<&SsoEntry> {
        let Principal::User(name) = &actor.principal else {
            return None;
        };
        if !actor.attributes.is_sso() || !name.as_str().starts_with(PERSON_PREFIX) {
            return None;
        }
        self.people.iter().find(|entry| match entry {
            SsoEntry::Everyone => true,
            SsoEntry::User(user) => user == name,
            SsoEntry::Group(group) => actor.attributes.groups().contains(group),
        })
    }

    pub fn groups(&self) -> impl Iterator<Item = &UserGroup> {
        self.people.iter().filter_map(|entry| match entry {
            SsoEntry::Group(group) => Some(group),
            SsoEntry::Everyone | SsoEntry::User(_) => None,
        })
    }
}

impl Site {
    pub fn sso(&self) -> Option<&SsoAuth> {
        self.auth.as_ref()?.sso()
    }

    /// Checks that only the proxies can receive the tickets for this site.
    pub(super) fn check_sso_name(&self, check: &mut Checker<'_>, table: &FullKey, sso: &SsoAuth) {
        let remedy = if self.name == "*" {
            "give the site a host name".into()
        } else if self.name.starts_with('*') && !self.is_templated() && !sso.owns_wildcard {
            Remedy::from("write \"{}\" in agent or target, or add ")
                .entry("sso_owns_wildcard", true)
                .then(" to auth if all these names lead to the proxies")
        } else {
            return;
        };
        let what = format!(
            "would send logins to any server with a name that {} covers",
            self.name
        );
        check.error(&key!(table as site, auth.sso), what, remedy);
    }
}

/// Checks that the sites with `sso` have exactly one `login_url`. Returns its key and its value.
pub(super) fn find_login_url(
    check: &mut Checker<'_>,
    sites: &[(FullKey, Site)],
) -> Option<(FullKey, LoginUrl)> {
    let mut urls = sites.iter().filter_map(|(table, site)| {
        Some((key!(table as site, login_url), site.login_url.clone()?))
    });
    let Some(first) = urls.next() else {
        let (table, _) = sites.iter().find(|(_, site)| site.sso().is_some())?;
        let remedy = Remedy::from("repeat ").command("setup sso").then(format!(
            " with --web-client-id, or add login_url to the site with the path {PATH}"
        ));
        return check.reject(
            &key!(table as site, auth.sso),
            "needs a host at which browsers log in",
            remedy,
        );
    };
    if let Some((second, _)) = urls.next() {
        let what = format!("is already set at {}", check.origin(&first.0));
        return check.reject(&second, what, "keep one, which serves all sites");
    }
    Some(first)
}

/// Checks that `url` leads to the site that has it.
pub(super) fn check_login_url(
    check: &mut Checker<'_>,
    key: &FullKey,
    url: &LoginUrl,
    sites: &SiteTable<Site>,
) {
    let of_host = Vec::from_iter(
        sites
            .lookup(&url.host)
            .iter()
            .flat_map(|found| found.sites()),
    );
    let is_own =
        |site: &&Site| site.login_url.is_some() && site.is_for_logins() && site.sso().is_none();
    if !of_host.iter().any(is_own) {
        let remedy = format!(
            "set it in a site without sso that has the name {}, the path {PATH} and the target service:{SERVICE}",
            url.host
        );
        check.error(
            key,
            "does not lead to this site, or the site is not that of logins",
            remedy,
        );
    } else if let Some(other) = of_host
        .iter()
        .find(|it| !it.is_for_logins() && it.redirect().is_none())
    {
        let warning = format!(
            "shares an origin with the site {}, whose pages could take the logins for all other sites: use two host names",
            other.label
        );
        check.warn_of(WarningKind::SharedLoginHost, key, &warning);
    }
}

impl FromStr for SsoEntry {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let rule = |error: InvalidName| error.rule;
        match (text.strip_prefix(GROUP_PREFIX), text.strip_prefix("user:")) {
            (Some(group), _) => group.parse().map(Self::Group).map_err(rule),
            (_, Some("*")) => Ok(Self::Everyone),
            (_, Some(name)) if name.starts_with(PERSON_PREFIX) => name.parse().map(Self::User).map_err(rule),
            _ => Err("write a group as in group:ops, a person as in user:sso-alice, or user:* for all who can log in".into()),
        }
    }
}

impl fmt::Display for SsoEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Everyone => f.write_str("user:*"),
            Self::User(name) => write!(f, "user:{name}"),
            Self::Group(name) => write!(f, "{GROUP_PREFIX}{name}"),
        }
    }
}

impl FromStr for LoginUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let authority = text.strip_prefix("https://")?.trim_end_matches('/');
            let (host, port) = split_port(authority);
            let port = Some(port.unwrap_or(HTTPS_PORT)).filter(|port| *port > 0)?;
            let host = host.parse::<HostName>().ok()?.as_str().to_owned();
            Some(Self { host, port })
        };
        parse().ok_or_else(|| {
            "write https:// and a host name without a path, as in \"https://proxy.example.com\""
                .into()
        })
    }
}

/// Has no final slash.
impl fmt::Display for LoginUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            HTTPS_PORT => write!(f, "https://{}", self.host),
            port => write!(f, "https://{}:{port}", self.host),
        }
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    site_sso_keys,
    [
        "group:ops",
        "user:sso-bob",
        "user:*",
        "https://Proxy.example.com:8443/"
    ],
    |text: &str| {
        if let Ok(entry) = text.parse::<SsoEntry>() {
            assert_eq!(entry.to_string().parse(), Ok(entry));
        }
        if let Ok(url) = text.parse::<LoginUrl>() {
            assert!(!url.host.contains(['/', '\\', '@', '?', '#']));
            assert_eq!(url.to_string().parse(), Ok(url));
        }
    }
);
