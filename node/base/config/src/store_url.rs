//! The URLs of stores: `redb:PATH`, or `etcd://[user[:password]@]host:port,…/prefix?…`.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use mesh_proto::diagnosis::Diagnosis;
use mesh_proto::text::truncated;
use mesh_proto::{HostName, Target};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

/// The default port of etcd.
const ETCD_PORT: u16 = 2379;

/// The maximum number of members in a URL.
const ENDPOINTS_MAX: usize = 16;

/// The maximum length of the prefix, in bytes.
const PREFIX_BYTES_MAX: usize = 256;

/// The default prefix of keys in etcd.
const PREFIX: &str = "/mesh/";

/// The maximum length of a URL, in bytes.
const URL_BYTES_MAX: usize = 4096;

const FORMS: &str =
    "write redb:PATH, or etcd://[user[:password]@]host:port,host:port/prefix?ca=FILE";

/// The location of a store.
///
/// `Display` and `Debug` mask the password.
#[derive(Clone, PartialEq, Eq)]
pub enum StoreUrl {
    /// A file, used by one process. The reader of the config has to resolve a relative path.
    Redb(PathBuf),
    /// An etcd cluster.
    Etcd(EtcdUrl),
}

/// How to reach an etcd cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EtcdUrl {
    /// The members, each as `host:port`; at least one.
    pub endpoints: Vec<String>,
    /// The user, if the cluster requires authentication.
    pub user: Option<String>,
    /// The user's password.
    pub password: Password,
    /// The prefix of all keys; it begins and ends with a slash.
    pub prefix: String,
    /// The TLS settings; `None` without TLS.
    pub tls: Option<TlsFiles>,
}

/// The source of a password. `Debug` masks it.
#[derive(Clone, Default, PartialEq, Eq)]
pub enum Password {
    /// No password.
    #[default]
    None,
    /// The password itself, from the URL.
    Text(String),
    /// A file with the password, without the line break at its end.
    File(PathBuf),
}

/// TLS settings for etcd. Without `ca`, the system's authorities are trusted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// PEM file of the trusted authorities.
    pub ca: Option<PathBuf>,
    /// PEM files of a client certificate and its key.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// The expected name in the server's certificate, if it differs from the dialled one.
    pub server_name: Option<String>,
}

/// The errors in an invalid store URL. They contain no part of a password.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", faults.join("; "))]
pub struct InvalidStoreUrl {
    faults: Vec<String>,
    /// The same errors as data.
    diagnoses: Vec<Diagnosis>,
}

impl InvalidStoreUrl {
    pub(crate) fn diagnoses(&self) -> &[Diagnosis] {
        &self.diagnoses
    }

    fn new(diagnoses: Vec<Diagnosis>) -> Self {
        Self {
            faults: diagnoses.iter().map(Diagnosis::to_string).collect(),
            diagnoses,
        }
    }

    fn one(fault: Diagnosis) -> Self {
        Self::new(vec![fault])
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("None"),
            Self::Text(_) => f.write_str("***"),
            Self::File(path) => f.debug_tuple("File").field(path).finish(),
        }
    }
}

impl fmt::Debug for StoreUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StoreUrl({self})")
    }
}

impl fmt::Display for StoreUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Redb(path) => write!(f, "redb:{}", path.display()),
            Self::Etcd(url) => url.fmt(f),
        }
    }
}

/// Characters that are percent-encoded in a URL.
const ESCAPED: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'%')
    .add(b'&')
    .add(b'#')
    .add(b'?')
    .add(b'@')
    .add(b':')
    .add(b'+');

fn escaped(text: &str) -> impl fmt::Display + '_ {
    utf8_percent_encode(text, ESCAPED)
}

impl fmt::Display for EtcdUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("etcd://")?;
        if let Some(user) = &self.user {
            // A slash would end the authority.
            write!(f, "{}", escaped(user).to_string().replace('/', "%2F"))?;
            if matches!(self.password, Password::Text(_)) {
                f.write_str(":***")?;
            }
            f.write_str("@")?;
        }
        write!(f, "{}{}", self.endpoints.join(","), escaped(&self.prefix))?;
        let file =
            |key: &str, path: &PathBuf| format!("{key}={}", escaped(&path.display().to_string()));
        let mut pairs = Vec::new();
        if let Some(tls) = &self.tls {
            pairs.extend(tls.ca.iter().map(|path| file("ca", path)));
            if let Some((cert, key)) = &tls.identity {
                pairs.extend([file("cert", cert), file("key", key)]);
            }
            pairs.extend(tls.server_name.iter().map(|n| format!("server_name={n}")));
            if pairs.is_empty() {
                pairs.push("tls=true".to_owned());
            }
        }
        if let Password::File(path) = &self.password {
            pairs.push(file("password_file", path));
        }
        if !pairs.is_empty() {
            write!(f, "?{}", pairs.join("&"))?;
        }
        Ok(())
    }
}

impl FromStr for StoreUrl {
    type Err = InvalidStoreUrl;

    fn from_str(text: &str) -> Result<Self, InvalidStoreUrl> {
        if text.len() > URL_BYTES_MAX {
            return Err(InvalidStoreUrl::one(
                format!(
                    "it has {} bytes, over the limit of {URL_BYTES_MAX}",
                    text.len()
                )
                .into(),
            ));
        }
        if text.chars().any(char::is_control) {
            return Err(InvalidStoreUrl::one(Diagnosis::new(
                "it has a control character",
                FORMS,
            )));
        }
        if let Some(path) = text.strip_prefix("redb:") {
            if path.is_empty() || path.ends_with('/') {
                return Err(InvalidStoreUrl::one(Diagnosis::new(
                    "the file is missing",
                    "write redb:PATH, as in redb:store.redb",
                )));
            }
            return Ok(Self::Redb(path.into()));
        }
        match text.strip_prefix("etcd://") {
            Some(rest) => parse_etcd(rest).map(Self::Etcd),
            None if text.starts_with("etcd:") => Err(InvalidStoreUrl::one(Diagnosis::new(
                "two slashes are missing",
                "write etcd://host:port/prefix",
            ))),
            // The text is not repeated, because it may contain a password.
            None => Err(InvalidStoreUrl::one(Diagnosis::new(
                "it begins with neither redb: nor etcd://",
                FORMS,
            ))),
        }
    }
}

fn parse_etcd(rest: &str) -> Result<EtcdUrl, InvalidStoreUrl> {
    let mut faults = Vec::new();
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    // If a password was cut in the middle, its rest must not be shown as a host.
    let cut = path.contains('@') || query.contains('@');
    if cut || rest.contains('#') {
        return Err(InvalidStoreUrl::one(Diagnosis::new(
            "there is a '#', or a '@' after the first '/' or '?'",
            "in a user's name and password write '/' as %2F, '?' as %3F, '#' as %23, '@' as %40, ':' as %3A and '%' as %25",
        )));
    }
    let ((user, mut password), hosts) = match authority.rsplit_once('@') {
        Some((user, hosts)) => (parse_user(user, &mut faults), hosts),
        None => ((None, Password::None), authority),
    };
    let endpoints = parse_endpoints(hosts, &mut faults);
    let prefix = parse_prefix(path, &mut faults);
    let query = parse_query(query, &mut faults);
    if let Some(path) = query.password_file {
        match (&user, &password) {
            (None, _) => {
                faults.push(Diagnosis::new(
                    "password_file requires a user",
                    "write etcd://user@…",
                ));
            }
            (Some(_), Password::None) => password = Password::File(path),
            (Some(_), _) => {
                faults.push(Diagnosis::new(
                    "there is a password and a password_file",
                    "leave one out",
                ));
            }
        }
    }
    if faults.is_empty() {
        Ok(EtcdUrl {
            endpoints,
            user,
            password,
            prefix,
            tls: query.tls,
        })
    } else {
        Err(InvalidStoreUrl::new(faults))
    }
}

fn parse_user(text: &str, faults: &mut Vec<Diagnosis>) -> (Option<String>, Password) {
    let (user, password) = match text.split_once(':') {
        Some((user, password)) => (user, Some(password)),
        None => (text, None),
    };
    let decode = |text: &str| {
        let stray = text.contains('@') || (password.is_some() && text.contains(':'));
        let decoded = percent_decode_str(text).decode_utf8().ok()?;
        let whole = has_valid_escapes(text) && !decoded.chars().any(char::is_control);
        (whole && !stray && !decoded.is_empty()).then(|| decoded.into_owned())
    };
    let name = decode(user);
    if name.is_none() {
        faults.push(Diagnosis::new(
            "the user before '@' is empty or malformed",
            "write user or user:password, with '@' as %40 and ':' as %3A",
        ));
    }
    let password = match password.map(decode) {
        None => Password::None,
        Some(Some(password)) => Password::Text(password),
        Some(None) => {
            faults.push(Diagnosis::new(
                "the password is empty or malformed",
                "write '/' as %2F, '?' as %3F, '#' as %23, '@' as %40, ':' as %3A and '%' as %25",
            ));
            Password::None
        }
    };
    (name, password)
}

/// Returns whether each '%' begins a valid escape.
fn has_valid_escapes(text: &str) -> bool {
    text.split('%')
        .skip(1)
        .all(|rest| rest.len() >= 2 && rest.bytes().take(2).all(|byte| byte.is_ascii_hexdigit()))
}

fn parse_endpoints(hosts: &str, faults: &mut Vec<Diagnosis>) -> Vec<String> {
    let texts: Vec<&str> = hosts.split(',').collect();
    if texts.len() > ENDPOINTS_MAX {
        faults.push(
            format!(
                "there are {} members, over the limit of {ENDPOINTS_MAX}",
                texts.len()
            )
            .into(),
        );
        return Vec::new();
    }
    let mut endpoints: Vec<String> = Vec::new();
    for text in texts {
        match Target::default_port(text, ETCD_PORT) {
            Ok(target @ (Target::Address(_) | Target::Host { .. })) => {
                let endpoint = target.to_string();
                if endpoints.contains(&endpoint) {
                    faults.push(format!("{endpoint} is named twice").into());
                }
                endpoints.push(endpoint);
            }
            Ok(Target::Unix(_) | Target::Service(_)) | Err(_) => faults.push(Diagnosis::new(
                format!("{} is not host:port", quoted(text)),
                "write host:port or [v6]:port, with commas between them",
            )),
        }
    }
    endpoints
}

fn parse_prefix(path: &str, faults: &mut Vec<Diagnosis>) -> String {
    let decoded = percent_decode_str(path).decode_utf8();
    let Ok(decoded) = decoded else {
        faults.push("the prefix is not UTF-8".into());
        return PREFIX.to_owned();
    };
    let inner = decoded.trim_matches('/');
    if inner.is_empty() {
        return PREFIX.to_owned();
    }
    let good = has_valid_escapes(path)
        && !inner.chars().any(char::is_control)
        && inner.split('/').all(|part| !part.is_empty());
    if !good || inner.len() > PREFIX_BYTES_MAX {
        faults.push(Diagnosis::new(
            format!("{} is not a valid prefix", quoted(path)),
            format!("write at most {PREFIX_BYTES_MAX} bytes, as in /mesh"),
        ));
    }
    format!("/{inner}/")
}

#[derive(Default)]
struct Query {
    tls: Option<TlsFiles>,
    password_file: Option<PathBuf>,
}

fn parse_query(text: &str, faults: &mut Vec<Diagnosis>) -> Query {
    const KEYS: &str = "tls, ca, cert, key, server_name, password_file";
    let mut query = Query::default();
    let mut tls = TlsFiles::default();
    let (mut off, mut on) = (false, false);
    let (mut cert, mut key) = (None, None);
    let mut seen: Vec<&str> = Vec::new();
    for pair in text.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let value = match percent_decode_str(value).decode_utf8() {
            Ok(decoded) if has_valid_escapes(value) => decoded,
            _ => {
                faults.push(format!("the value of {} is malformed", quoted(name)).into());
                continue;
            }
        };
        if seen.contains(&name) {
            faults.push(format!("{} is written twice", quoted(name)).into());
            continue;
        }
        seen.push(name);
        if value.is_empty() && name != "tls" {
            faults.push(Diagnosis::new(
                format!("{} has no value", quoted(name)),
                format!("the keys are {KEYS}"),
            ));
            continue;
        }
        match (name, value.as_ref()) {
            ("tls", "true" | "") => on = true,
            ("tls", "false") => off = true,
            ("tls", other) => {
                faults.push(format!("tls must be true or false, not {}", quoted(other)).into());
            }
            ("ca", path) => tls.ca = Some(path.into()),
            ("cert", path) => cert = Some(PathBuf::from(path)),
            ("key", path) => key = Some(PathBuf::from(path)),
            ("password_file", path) => query.password_file = Some(path.into()),
            ("server_name", name) if name.parse::<HostName>().is_ok() => {
                tls.server_name = Some(name.to_owned());
            }
            ("server_name", other) => {
                faults.push(format!("server_name {} is not a host name", quoted(other)).into());
            }
            // The value may be a secret under a misspelt name.
            (other, _) => {
                faults.push(Diagnosis::new(
                    format!("unknown key {}", quoted(other)),
                    format!("the keys are {KEYS}"),
                ));
            }
        }
    }
    tls.identity = match (cert, key) {
        (Some(cert), Some(key)) => Some((cert, key)),
        (None, None) => None,
        (Some(_), None) | (None, Some(_)) => {
            faults.push(Diagnosis::new(
                "cert and key must be set together",
                "one is missing",
            ));
            None
        }
    };
    let wanted = on || tls != TlsFiles::default();
    if off && wanted {
        faults.push(Diagnosis::new(
            "tls=false conflicts with the other TLS options",
            "leave one out",
        ));
    }
    query.tls = wanted.then_some(tls);
    query
}

fn quoted(text: &str) -> String {
    format!("{:?}", truncated(text, 80))
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    store_url,
    [
        "redb:store.redb",
        "etcd://a:b%40@c.test,[::1]:1/d?tls=true",
        "etcd://a@b.test/?ca=c&cert=d&key=e&server_name=f&password_file=g"
    ],
    |text: &str| {
        let normalize = |text: &str| text.parse::<StoreUrl>().map(|url| url.to_string());
        if let Ok(normal) = normalize(text)
            && normal.len() <= URL_BYTES_MAX
        {
            assert_eq!(normalize(&normal), Ok(normal));
        }
    }
);

#[cfg(test)]
mod tests;
