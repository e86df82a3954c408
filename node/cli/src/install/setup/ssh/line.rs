//! The marked line in `authorized_keys`, and the arguments that it contains. Other lines need not be UTF-8.

use std::net::IpAddr;
use std::str::FromStr;

use certs::ssh::SshPublicKey;
use mesh_api::sso::can_match_logins;
use mesh_proto::name::{NodeName, UserGroup};

/// The comment of the line. It does not depend on the CA, so that a new CA replaces a stolen one.
const MARK: &str = " mesh-setup-ssh";

/// Begins the base64 of every type of key.
const KEY_START: &str = "AAAA";

/// A value of `--account`.
#[derive(Debug, Clone)]
pub(super) struct AccountArg {
    pub(super) name: String,
    pub(super) principals: Vec<String>,
}

impl FromStr for AccountArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, principals) = match text.split_once('=') {
            Some((name, list)) => (name, list.split(',').map(principal).collect()),
            None => (text, Ok(Vec::new())),
        };
        if name.is_empty() || name.contains(|it: char| it.is_control() || ",:/".contains(it)) {
            return Err("write ACCOUNT=WHO, as in deploy=group:ops".into());
        }
        Ok(Self {
            name: name.to_owned(),
            principals: principals?,
        })
    }
}

fn principal(text: &str) -> Result<String, String> {
    let valid = match text.split_once(':') {
        Some(("group", name)) => UserGroup::from_str(name)
            .ok()
            .map(|it| format!("group:{it}")),
        Some(("user", name)) if can_match_logins(text) => {
            NodeName::from_str(name).ok().map(|it| format!("user:{it}"))
        }
        _ => None,
    };
    valid.ok_or_else(|| {
        "write group:NAME, user:sso-NAME or user:job-NAME after the account, without patterns"
            .into()
    })
}

/// Parses a value of `--from`. sshd ignores the whole line if a network has bits beyond its prefix.
pub(super) fn network(text: &str) -> Result<String, &'static str> {
    const REMEDY: &str = "write an IP address, or the first address of a network as in 10.0.0.0/24";
    let Some((address, bits)) = text.split_once('/') else {
        return Ok(IpAddr::from_str(text).map_err(|_| REMEDY)?.to_string());
    };
    let address = IpAddr::from_str(address).map_err(|_| REMEDY)?;
    let (bits_max, zeros) = match address {
        IpAddr::V4(address) => (32, address.to_bits().trailing_zeros()),
        IpAddr::V6(address) => (128, address.to_bits().trailing_zeros()),
    };
    match bits.parse::<u32>() {
        Ok(bits) if (bits_max - zeros..=bits_max).contains(&bits) => {
            Ok(format!("{address}/{bits}"))
        }
        Ok(_) | Err(_) => Err(REMEDY),
    }
}

pub(super) fn new(authority: &SshPublicKey, principals: &[String], from: &[String]) -> String {
    let (principals, from) = (principals.join(","), from.join(","));
    format!("cert-authority,principals=\"{principals}\",from=\"{from}\" {authority}{MARK}")
}

/// Whether the line has a principal that is not in `named`.
pub(super) fn admits_others(line: &str, named: &[String]) -> bool {
    let rest = line.split("principals=\"").nth(1).unwrap_or_default();
    let mut principals = rest.split('"').next().unwrap_or_default().split(',');
    principals.any(|principal| named.iter().all(|name| name != principal))
}

pub(super) fn marked(content: &[u8]) -> impl Iterator<Item = String> {
    lines(content).filter(|line| is_marked(line)).map(text)
}

/// Returns the lines that are neither marked nor comments.
pub(super) fn other_keys(content: &[u8]) -> Vec<String> {
    let others = lines(content).filter(|line| is_key(line) && !is_marked(line));
    others.map(text).collect()
}

/// Returns the content with `new` as its only marked line, in the place of the first one or at the end.
pub(super) fn set(content: &[u8], new: Option<&str>) -> Vec<u8> {
    let mut new = new.map(|new| format!("{new}\n").into_bytes());
    let mut result = Vec::new();
    for line in lines(content) {
        if is_marked(line) {
            result.extend(new.take().unwrap_or_default());
        } else {
            result.extend(line);
        }
    }
    if let Some(new) = new {
        if result.last().is_some_and(|last| *last != b'\n') {
            result.push(b'\n');
        }
        result.extend(new);
    }
    result
}

fn lines(content: &[u8]) -> impl Iterator<Item = &[u8]> {
    content.split_inclusive(|byte| *byte == b'\n')
}

fn text(line: &[u8]) -> String {
    String::from_utf8_lossy(line.trim_ascii()).into_owned()
}

fn is_key(line: &[u8]) -> bool {
    line.trim_ascii()
        .first()
        .is_some_and(|first| *first != b'#')
}

/// `>>` joins the line to a last key without a line end, as its comment. That key must stay.
fn is_marked(line: &[u8]) -> bool {
    let text = text(line);
    let keys = text
        .split_whitespace()
        .filter(|word| word.starts_with(KEY_START));
    is_key(line) && keys.count() <= 1 && text.ends_with(MARK)
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    authorized_keys,
    [&b"a \xff\r\n\nb mesh-setup-ssh\r\n# c mesh-setup-ssh\nd mesh-setup-ssh\ne"[..]],
    |data: &[u8]| {
        let line = format!("new{MARK}");
        for line in [Some(&*line), None] {
            let changed = set(data, line);
            assert!(marked(&changed).eq(line));
            assert_eq!(other_keys(&changed), other_keys(data));
            assert_eq!(set(&changed, line), changed);
        }
    }
);

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    ssh_setup_arguments,
    ["deploy=group:ops,user:sso-a\" b", "10.0.0.0/24", "fd00::/8"],
    |text: &str| {
        let principals = text.parse::<AccountArg>().map(|account| account.principals);
        for word in principals.into_iter().flatten().chain(network(text)) {
            assert!(
                word.bytes()
                    .all(|it| it.is_ascii_alphanumeric() || b":./-_".contains(&it))
            );
        }
    }
);

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    authorized_principals,
    ["cert-authority,principals=\"group:a,group:b\",from=\"::1\""],
    |text: &str| {
        let named = ["group:a".to_owned()];
        assert!(admits_others(text, &[]));
        assert!(admits_others(text, &named) || text.contains("principals=\"group:a"));
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_to_which_the_line_was_joined_stays() {
        let line = format!("cert-authority ssh-ed25519 AAAAb{MARK}\n");
        assert!(set(line.as_bytes(), None).is_empty());
        for key in ["ssh-rsa AAAAa me", "from=\"10.0.0.1\" ssh-rsa AAAAa me"] {
            let joined = format!("{key}{line}").into_bytes();
            assert_eq!(set(&joined, None), joined);
        }
    }
}
