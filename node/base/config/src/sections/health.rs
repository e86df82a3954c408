//! `check`, `check_host` and `check_status` of a `[[service]]`.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use http::StatusCode;
use http::uri::PathAndQuery;
use mesh_proto::name::ServiceName;
use mesh_proto::remedy::Remedy;

use super::agent::ServiceSection;
use crate::checker::Checker;
use crate::errors::quoted;
use crate::full_key::key;
use crate::setting::Setting;
use crate::values::string;

/// The statuses of final responses.
const FINAL_STATUSES: RangeInclusive<u16> = 200..=599;

/// How an agent checks one of its services.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HealthCheck {
    /// The service must accept a connection.
    Tcp,
    /// The service must answer a GET.
    Http(HttpCheck),
}

/// The request of a health check, and the responses that pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpCheck {
    /// The path and the query.
    pub path: String,
    /// A host with an optional port; `None`: the address of the service.
    pub host: Option<String>,
    statuses: Vec<RangeInclusive<u16>>,
}

impl HttpCheck {
    pub fn accepts(&self, status: StatusCode) -> bool {
        self.statuses
            .iter()
            .any(|range| range.contains(&status.as_u16()))
    }
}

/// Returns the checks of all services. The result is valid only if no error was reported.
pub(super) fn validate(
    check: &mut Checker<'_>,
    services: &[ServiceSection],
) -> BTreeMap<ServiceName, HealthCheck> {
    let checks = services.iter().enumerate().filter_map(|(index, service)| {
        let mut kind = service.check.clone()?;
        if let Some(HealthCheck::Http(http)) = &mut kind {
            http.host = service.check_host.clone()?;
            if let Some(statuses) = service.check_status.clone()? {
                http.statuses = statuses;
            }
        } else {
            for key in [
                key!(service[index].check_host),
                key!(service[index].check_status),
            ] {
                if check.is_set(&key) {
                    let remedy = Remedy::from("write a path, as in ")
                        .entry("check", "/healthz")
                        .then(", or remove this key");
                    check.error(&key, "has no effect without a path in check", remedy);
                }
            }
        }
        service.name.clone().zip(kind)
    });
    checks.collect()
}

pub(super) fn health_check() -> Setting<HealthCheck> {
    string("URL path, or \"tcp\"", |check, key, text| {
        if text == "tcp" {
            Some(HealthCheck::Tcp)
        } else if text.starts_with('/')
            && text
                .parse::<PathAndQuery>()
                .is_ok_and(|path| path.as_str() == text)
        {
            Some(HealthCheck::Http(HttpCheck {
                path: text.to_owned(),
                host: None,
                statuses: std::iter::once(200..=299).collect(),
            }))
        } else {
            let what = format!("{} is not a health check", quoted(text));
            check.reject(key, what, "write a path, as in \"/healthz\", or \"tcp\"")
        }
    })
}

pub(super) fn check_statuses() -> Setting<Vec<RangeInclusive<u16>>> {
    let statuses = string("status, range or class", |check, key, text| {
        parse_statuses(text).or_else(|| {
            let remedy = "write statuses from 200 to 599, as in \"401\", \"200-399\" or \"3xx\"";
            check.reject(key, format!("{} is not a status", quoted(text)), remedy)
        })
    });
    statuses.list().at_most(32, "use ranges").not_empty()
}

fn parse_statuses(text: &str) -> Option<RangeInclusive<u16>> {
    let status = |text: &str| {
        let status = text.parse::<StatusCode>().ok()?.as_u16();
        FINAL_STATUSES.contains(&status).then_some(status)
    };
    if let Some(class) = text.to_ascii_lowercase().strip_suffix("xx") {
        return status(&format!("{class}00")).map(|first| first..=first + 99);
    }
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(status(first)?..=status(last)?).filter(|range| !range.is_empty())
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(health_statuses, ["2xx", "200-399"], |text: &str| {
    if let Some(range) = parse_statuses(text) {
        let written = format!("{}-{}", range.start(), range.end());
        assert_eq!(parse_statuses(&written), Some(range));
    }
});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statuses_are_codes_ranges_or_classes() {
        for (text, expected) in [
            ("401", 401..=401),
            ("200-399", 200..=399),
            ("3xx", 300..=399),
            ("5XX", 500..=599),
        ] {
            assert_eq!(parse_statuses(text), Some(expected));
        }
        for text in [
            "", "xx", "1xx", "6xx", "20x", "22xx", "101", "600", "+200", "0200", "399-200", "200-",
            "2xx-3xx", "200,401",
        ] {
            assert_eq!(parse_statuses(text), None, "{text}");
        }
    }
}
