//! The parsers of a site's name, paths and destination.

use mesh_proto::{HostName, Target};

use super::{PLACEHOLDER, Templated};
use crate::checker::Checker;
use crate::errors::quoted;
use crate::full_key::FullKey;
use crate::sections::backend::{AgentSelector, parse_agents};

/// The longest `path` and `target_path`.
const PATH_BYTES_MAX: usize = 1024;

/// The characters of these paths besides letters and digits. Servers disagree about the meaning of others.
const PATH_PUNCTUATION: &str = "/-._~@:+=,";

pub(super) fn parse_name(check: &mut Checker<'_>, key: &FullKey, text: &str) -> Option<String> {
    if text == "*" {
        return Some(text.to_owned());
    }
    let (star, host) = text
        .strip_prefix("*.")
        .map_or(("", text), |host| ("*.", host));
    if let Ok(host) = host.parse::<HostName>() {
        return Some(format!("{star}{host}"));
    }
    let remedy = if text.is_ascii() {
        "write a DNS name without scheme, port and path, as in \"shop.example.com\", \"*.example.com\" or \"*\""
    } else {
        "write an international name in its xn-- form"
    };
    check.reject(
        key,
        format!("{} is not the name of a site", quoted(text)),
        remedy,
    )
}

pub(super) fn parse_path(check: &mut Checker<'_>, key: &FullKey, text: &str) -> Option<String> {
    let remedy = if !text.starts_with('/') {
        "begin it with a slash, as in \"/app\"".to_owned()
    } else if text.len() > PATH_BYTES_MAX {
        format!("use at most {PATH_BYTES_MAX} bytes")
    } else if !text
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || PATH_PUNCTUATION.contains(c))
    {
        format!("use only a-z, A-Z, 0-9 and {PATH_PUNCTUATION:?}; it covers all paths below it")
    } else if text.contains("//") || text.split('/').any(|segment| matches!(segment, "." | "..")) {
        "remove the segments that are empty, \".\" or \"..\"".to_owned()
    } else {
        return Some(format!("/{}", text.trim_matches('/')));
    };
    check.reject(
        key,
        format!("{} is not a path prefix", quoted(text)),
        remedy,
    )
}

pub(super) fn parse_site_agents(
    check: &mut Checker<'_>,
    key: &FullKey,
    text: &str,
) -> Option<Templated<AgentSelector>> {
    if text == PLACEHOLDER {
        Some(Templated::Template(text.to_owned()))
    } else if text.contains(PLACEHOLDER) {
        check.reject(
            key,
            format!("{} is not an agent", quoted(text)),
            "write \"{}\" alone",
        )
    } else {
        parse_agents(check, key, text).map(Templated::Fixed)
    }
}

pub(super) fn parse_target(
    check: &mut Checker<'_>,
    key: &FullKey,
    text: &str,
) -> Option<Templated<Target>> {
    let is_template = text.contains(PLACEHOLDER);
    let remedy = match text.replace(PLACEHOLDER, "x").parse::<Target>() {
        _ if is_template && !text.starts_with("service:") => {
            "use {} only in the name of a service, as in \"service:{}\"".to_owned()
        }
        Ok(_) if is_template => return Some(Templated::Template(text.to_owned())),
        Ok(target) => return Some(Templated::Fixed(target)),
        Err(error) => error.rule,
    };
    check.reject(key, format!("{} is not a target", quoted(text)), remedy)
}
