//! Makes variables such as `DB_SERVICE_HOST` work where a cluster address does not lead to the agent.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use mesh_api::workload::Workload;

/// Replaces the cluster address of each linked service by its name in all variables, unless the address `is_remote`.
pub(super) fn use_names(workload: &mut Workload, is_remote: impl Fn(IpAddr) -> bool) {
    let is_linked = |ip: &str| {
        let mut all = workload.variables.iter();
        all.any(|(name, value)| name.ends_with("_SERVICE_HOST") && value == ip)
    };
    let mut names = BTreeMap::new();
    for service in workload.all_services() {
        if let Some(Ok(address)) = service.address.as_deref().map(str::parse::<SocketAddr>)
            && let Some(name) = service.names.first()
            && !address.ip().is_loopback()
            // UDP is redirected only in IPv4.
            && (!is_remote(address.ip()) || (service.is_udp && address.is_ipv6()))
            && is_linked(&address.ip().to_string())
        {
            names
                .entry(address.ip().to_string())
                .or_insert_with(|| name.clone());
        }
    }
    for value in workload.variables.values_mut() {
        for (ip, name) in &names {
            if value.contains(ip) {
                *value = replace_word(&value.replace(&format!("[{ip}]"), name), ip, name);
            }
        }
    }
}

/// Replaces `ip` where it is not a part of a longer address or name.
fn replace_word(text: &str, ip: &str, name: &str) -> String {
    let continues = |c: char| c.is_ascii_alphanumeric() || c == '.';
    let (mut result, mut copied) = (String::new(), 0);
    for (start, _) in text.match_indices(ip) {
        let end = start + ip.len();
        if !text[..start].ends_with(continues) && !text[end..].starts_with(continues) {
            result.extend([&text[copied..start], name]);
            copied = end;
        }
    }
    result + &text[copied..]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn cluster_addresses_become_names() {
        let service = |name: &str, address: &str| json!({"name": name, "port": 80, "names": [name], "address": address});
        let cases = [
            ("DB_SERVICE_HOST", "10.0.0.1", "db"),
            ("V6_SERVICE_HOST", "fd00::1", "v6"),
            ("URL", "a://10.0.0.1:80,[fd00::1]:80", "a://db:80,v6:80"),
            ("LONGER", "10.0.0.12 110.0.0.1", "10.0.0.12 110.0.0.1"),
            ("ROUTED_SERVICE_HOST", "10.0.0.3", "10.0.0.3"),
            ("NOT_LINKED", "10.0.0.2", "10.0.0.2"),
        ];
        let mut workload: Workload = serde_json::from_value(json!({
            "services": [service("db", "10.0.0.1:80"), service("v6", "[fd00::1]:80"), service("routed", "10.0.0.3:80"), service("other", "10.0.0.2:80")],
            "variables": BTreeMap::from(cases.map(|(name, value, _)| (name, value))),
            "withheld": {}, "files": [],
        }))
        .unwrap();
        use_names(&mut workload, |ip| ip == IpAddr::from([10, 0, 0, 3]));
        for (name, _, expected) in cases {
            assert_eq!(workload.variables[name], expected);
        }
    }
}
