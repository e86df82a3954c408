//! The types of values that several sections use, each as a [`Setting`].

use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use ipnet::IpNet;
use mesh_proto::IpProtocol;
use mesh_proto::allow::{AllowList, AllowRule};
use mesh_proto::name::InvalidName;
use mesh_proto::target::Target;
use mesh_proto::tunnel::{ProxyAddress, mask_password};
use serde_json::Value;

use super::checker::Checker;
use super::declare::Section;
use super::errors::{WarningKind, nearest, quoted};
use super::key::Shape;
use super::setting::Setting;
use super::syntax::{BACKSLASH_REMEDY, escaped_separator, has_escaped_separator};
use super::units::{UnitError, format_duration, format_size, parse_duration, parse_size};
use crate::full_key::FullKey;

pub(super) const KIB: u64 = 1 << 10;
pub(super) const MIB: u64 = 1 << 20;
pub(super) const GIB: u64 = 1 << 30;

pub(super) const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

pub(super) const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// A table.
pub(super) fn table<S: Section>() -> Setting<S> {
    Setting::new(Shape::Table(S::keys()), "table", |check, key, _| {
        Some(S::read(check, key))
    })
}

/// A list of at most `max` tables.
pub(super) fn tables<S: Section>(max: usize, remedy: &'static str) -> Setting<Vec<S>> {
    table().list().at_most(max, remedy).shown_if_empty()
}

/// `true` or `false`.
pub(super) fn boolean() -> Setting<bool> {
    Setting::new(Shape::Boolean, "boolean", |check, key, _| {
        check.written(key)?.as_bool()
    })
    .shown(|value| *value)
}

/// A boolean that is `false` by default, and then omitted by `config show`.
pub(super) fn flag() -> Setting<bool> {
    boolean().or(false).shown(|value| value.then_some(true))
}

/// An integer within `bounds`, which must fit `T`.
pub(super) fn integer<T>(bounds: RangeInclusive<i64>) -> Setting<T>
where
    T: TryFrom<i64> + Into<Value> + Copy + 'static,
{
    let parse = |value: &Value| value.as_i64().map(Ok);
    bounded(Shape::Integer, "integer", bounds, parse, |value| {
        value.to_string()
    })
    .and_then(|_, _, value| T::try_from(value).ok())
    .shown(|value| *value)
}

/// A duration within `bounds`.
pub(super) fn duration(bounds: RangeInclusive<Duration>) -> Setting<Duration> {
    let parse = |value: &Value| value.as_str().map(parse_duration);
    bounded(Shape::Duration, "duration", bounds, parse, format_duration)
        .shown(|value| format_duration(*value))
}

/// A size in bytes within `bounds`, which must fit `T`.
pub(super) fn size<T>(bounds: RangeInclusive<u64>) -> Setting<T>
where
    T: TryFrom<u64> + Into<u64> + Copy + 'static,
{
    let parse = |value: &Value| value.as_str().map(parse_size);
    bounded(Shape::Size, "size", bounds, parse, format_size)
        .and_then(|_, _, bytes| T::try_from(bytes).ok())
        .shown(|bytes| format_size((*bytes).into()))
}

fn bounded<T: PartialOrd + Copy + 'static>(
    shape: Shape,
    noun: &str,
    bounds: RangeInclusive<T>,
    parse: fn(&Value) -> Option<Result<T, UnitError>>,
    format: fn(T) -> String,
) -> Setting<T> {
    let (min, max) = (format(*bounds.start()), format(*bounds.end()));
    let accepts = format!("{noun}, {min} to {max}");
    Setting::new(shape, accepts, move |check, key, declared| {
        let written = check.written(key)?;
        let text = written.as_str().map_or_else(|| written.to_string(), quoted);
        let what = match parse(written)? {
            Ok(value) if value < *bounds.start() => format!("{text} is under the minimum of {min}"),
            Ok(value) if value > *bounds.end() => format!("{text} is over the limit of {max}"),
            Ok(value) => return Some(value),
            Err(error) => return check.reject(key, error.to_string(), error.remedy()),
        };
        let remedy = format!("choose {min} to {max} for {}", declared.summary());
        check.reject(key, what, remedy)
    })
}

/// A string that `parse` converts; it gets the full key and the string.
pub(super) fn string<T: 'static>(
    accepts: &str,
    parse: impl Fn(&mut Checker<'_>, &FullKey, &str) -> Option<T> + 'static,
) -> Setting<T> {
    Setting::new(Shape::String, accepts, move |check, key, _| {
        let text = check.written(key)?.as_str()?.to_owned();
        parse(check, key, &text)
    })
}

/// A string that [`FromStr`] converts. `noun` starts with its article.
pub(super) fn parsed<T: FromStr + Display + 'static>(
    noun: &'static str,
    remedy: fn(T::Err) -> String,
) -> Setting<T> {
    parsed_by(noun, move |text| text.parse().map_err(remedy))
}

/// Like [`parsed`], with a parser whose error is the remedy.
pub(super) fn parsed_by<T: Display + 'static>(
    noun: &'static str,
    parse: impl Fn(&str) -> Result<T, String> + Send + Sync + 'static,
) -> Setting<T> {
    let accepts = noun.split_once(' ').map_or(noun, |(_, rest)| rest);
    string(accepts, move |check, key, text| match parse(text) {
        Ok(value) => Some(value),
        Err(_) if text.starts_with('@') => check.reject(
            key,
            format!("{} is not {noun}", quoted(text)),
            "this key accepts no set: write the value itself",
        ),
        Err(remedy) => check.reject(key, format!("{} is not {noun}", quoted(text)), remedy),
    })
    .shown(T::to_string)
}

/// A name of a node, cluster, group or service. `noun` starts with its article.
pub(super) fn name<T: FromStr<Err = InvalidName> + Display + 'static>(
    noun: &'static str,
) -> Setting<T> {
    parsed::<T>(noun, |error| error.rule)
}

/// A word of a closed set.
pub(super) fn word<T: Copy + PartialEq + 'static, const N: usize>(
    words: [(&'static str, T); N],
) -> Setting<T> {
    let known = words.map(|(word, _)| word);
    string(&alternatives(&known), move |check, key, text| {
        Some(words[find_word(check, key, text, &known)?].1)
    })
    .shown(move |value| {
        words
            .iter()
            .find(|(_, it)| it == value)
            .map(|(word, _)| *word)
    })
}

/// Returns the position of `text` in `known`, or reports the word that was probably meant.
pub(super) fn find_word(
    check: &mut Checker<'_>,
    key: &FullKey,
    text: &str,
    known: &[&str],
) -> Option<usize> {
    if let Some(position) = known.iter().position(|word| *word == text) {
        return Some(position);
    }
    let remedy = match nearest(text, known.iter().copied()) {
        Some(meant) if meant == text.to_ascii_lowercase() => {
            format!("write it in lower case, {meant:?}")
        }
        Some(meant) => format!("did you mean {meant:?}?"),
        None => format!("write {}", alternatives(known)),
    };
    check.reject(key, format!("{} is unknown", quoted(text)), remedy)
}

/// Joins words as in `"a", "b" or "c"`.
pub(super) fn alternatives(words: &[&str]) -> String {
    let words: Vec<String> = words.iter().map(|word| quoted(word)).collect();
    match words.as_slice() {
        [others @ .., last] if !others.is_empty() => format!("{} or {last}", others.join(", ")),
        _ => words.concat(),
    }
}

/// A path. It is shown as an absolute one, so that the output can be loaded from any directory.
pub(super) fn path() -> Setting<PathBuf> {
    string("path", |check, key, text| {
        if mesh_io::message::has_pem_key(text) {
            let remedy = "save it in a private file, and write the path of that file";
            return check.reject(key, "is a private key, not a path", remedy);
        }
        if has_escaped_separator(text) {
            return check.reject(key, escaped_separator(text), BACKSLASH_REMEDY);
        }
        check.confine(key, check.resolve(key, text))
    })
    .shown(|path| shown_path(path))
}

/// Returns a path as the effective config has it.
pub(super) fn shown_path(path: &Path) -> String {
    let absolute = std::path::absolute(path)
        .ok()
        .filter(|_| !path.starts_with(super::snapshot::COPY_DIR));
    absolute.as_deref().unwrap_or(path).display().to_string()
}

/// The path of a directory.
pub(super) fn directory() -> Setting<PathBuf> {
    path().and_then(|check, key, path| {
        if check.written(key)? == "" {
            return check.reject(
                key,
                "is empty",
                "write the path of a directory, or remove it",
            );
        }
        Some(path)
    })
}

/// An address to listen on.
pub(super) fn listen_address() -> Setting<SocketAddr> {
    string("listen address", parse_listen_address).shown(SocketAddr::to_string)
}

pub(super) fn parse_listen_address(
    check: &mut Checker<'_>,
    key: &FullKey,
    text: &str,
) -> Option<SocketAddr> {
    text.parse().ok().or_else(|| {
        check.reject(
            key,
            format!("{} is not an address to listen on", quoted(text)),
            "write IP:port, as in \"127.0.0.1:8123\", \"[::1]:8123\" or \"0.0.0.0:8123\" for all interfaces",
        )
    })
}

/// The value of a `Host` field. The remedy for an invalid one has `example`.
pub(super) fn host_field(example: &'static str) -> Setting<String> {
    string("host, optional port", move |check, key, text| {
        if Target::default_port(text, 80).is_ok_and(|target| target.port().is_some()) {
            return Some(text.to_owned());
        }
        let remedy = format!("write host, host:port or [v6]:port, as in {example:?}");
        check.reject(key, format!("{} is not a host", quoted(text)), remedy)
    })
}

/// Whether only this host can reach a listener at this address.
pub(super) fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

/// An address to dial: `host:port`, or a URL.
pub(super) fn proxy_address() -> Setting<String> {
    string("dial address", parse_proxy_address).shown(String::clone)
}

/// An address that gossip sends to other nodes, `host:port`.
pub(super) fn advertised_address() -> Setting<String> {
    string("host:port", |check, key, text| {
        if !text.contains("://") {
            return parse_proxy_address(check, key, text);
        }
        let what = format!("{} is a URL", quoted(&mask_password(text)));
        check.reject(key, what, "write host:port")
    })
    .shown(String::clone)
}

/// Whether the text is a valid URL of a proxy.
pub(super) fn is_url(text: &str) -> bool {
    text.parse::<ProxyAddress>()
        .is_ok_and(|address| address.url().is_some())
}

/// At most `max` addresses to dial.
pub(super) fn proxy_addresses(max: usize) -> Setting<Vec<String>> {
    address_list(proxy_address(), max)
}

/// At most `max` addresses of one kind.
pub(super) fn address_list(address: Setting<String>, max: usize) -> Setting<Vec<String>> {
    let remedy = "name a load balancer or a DNS name with several records instead";
    address.list().at_most(max, remedy)
}

/// An address that no client can dial is only a warning, because the node may have others.
pub(super) fn parse_proxy_address(
    check: &mut Checker<'_>,
    key: &FullKey,
    text: &str,
) -> Option<String> {
    if text.contains("://") {
        return match text.parse::<ProxyAddress>() {
            Ok(url) => Some(url.to_string()),
            Err(error) => {
                let what = format!("{} cannot be dialled", quoted(&mask_password(text)));
                check.reject(key, what, error.rule)
            }
        };
    }
    let why = match Target::parse_with_diagnosis(text) {
        Ok(Target::Address(_) | Target::Host { .. }) => {
            if let Some(why) = why_unconnectable(text) {
                check.warn(key, format!("{} cannot be dialled: {why}", quoted(text)));
            }
            return Some(text.to_owned());
        }
        Ok(Target::Unix(_) | Target::Service(_)) => String::new(),
        Err(error) => format!("{}; ", error.cause),
    };
    check.reject(
        key,
        format!("{} is not host:port", quoted(text)),
        format!("{why}write host:port or [v6]:port, as in \"lb.example.com:7443\""),
    )
}

/// Returns the reason why no client can dial an IP address, if there is one.
pub(super) fn why_unconnectable(text: &str) -> Option<String> {
    text.parse::<SocketAddr>().ok()?;
    text.parse::<ProxyAddress>().err().map(|error| error.rule)
}

/// The networks of peers that may report the address of a client.
pub(super) fn peer_networks() -> Setting<Vec<IpNet>> {
    let peer = network().and_then(|check, key, network| {
        if network.prefix_len() == 0 {
            check.warn(key, format!("\"{network}\" lets every client claim any address: name the network of the load balancer"));
        }
        Some(network)
    });
    peer.shown(IpNet::to_string)
        .list()
        .at_most(64, "use larger networks")
}

/// An IP network, or one address.
pub(super) fn network() -> Setting<IpNet> {
    string("network", parse_network).shown(IpNet::to_string)
}

fn parse_network(check: &mut Checker<'_>, key: &FullKey, text: &str) -> Option<IpNet> {
    let remedy = match text.parse::<IpAddr>().map(IpNet::from).or_else(|_| text.parse::<IpNet>()) {
        Err(_) => "write an IP address or a network without a port, as in \"10.0.0.0/24\" or \"fd00::/64\"".to_owned(),
        Ok(network) if network.addr() != network.addr().to_canonical() => "write it as IPv4".to_owned(),
        Ok(network) if network != network.trunc() => {
            format!("write \"{}\", or \"{}\" for one host", network.trunc(), network.addr())
        }
        Ok(network) => return Some(network),
    };
    check.reject(key, format!("{} is not a network", quoted(text)), remedy)
}

/// A list of allow rules.
pub(super) fn allow_list() -> Setting<AllowList> {
    parsed::<AllowRule>("an allow rule", |error| error.rule)
        .list()
        .at_most(1024, "use networks and port ranges")
        .and_then(|check, key, rules| {
            for (index, rule) in rules.iter().enumerate() {
                if let Some(warning) = allow_rule_warning(rule) {
                    check.warn_of(WarningKind::AllowRule, &key.index(index), &warning);
                }
            }
            Some(AllowList(rules))
        })
        .shown(|allow| strings(&allow.0))
}

/// Returns a warning, with its remedy, if a rule is very broad or looks like a mistake.
#[must_use]
pub fn allow_rule_warning(rule: &AllowRule) -> Option<String> {
    // The canonical text covers all spellings of a rule.
    let text = rule.to_string();
    let (protocol, bare) = IpProtocol::split(&text);
    let is_rule = |part: &str| part.trim().parse::<AllowRule>().is_ok();
    let warning = if protocol == IpProtocol::Tcp && text.starts_with(IpProtocol::Udp.prefix()) {
        "permits TCP to the host \"udp\": for UDP, write a host or network too, as in \"udp:10.0.0.0/8:53\""
    } else if text.starts_with("unix:") && text.split(',').skip(1).any(is_rule) {
        "is one path, because a path can contain commas: write each rule after a unix: rule separately"
    } else if bare.starts_with("0.0.0.0/0:") || bare.starts_with("[::]/0:") {
        "permits every address that this host can reach, its own included: name networks where you can"
    } else {
        let (host, ports) = bare.rsplit_once(':')?;
        let loopback = match host {
            "0.0.0.0" => "127.0.0.1",
            "[::]" => "[::1]",
            _ => return None,
        };
        &format!(
            "permits only the target {host} itself, and no other address: \
             write \"{}{loopback}:{ports}\" for this host, or name a network",
            protocol.prefix()
        )
    };
    Some(format!("{text:?} {warning}"))
}

/// Converts values to a list of strings.
pub(super) fn strings(values: impl IntoIterator<Item = impl Display>) -> Value {
    values.into_iter().map(|value| value.to_string()).collect()
}
