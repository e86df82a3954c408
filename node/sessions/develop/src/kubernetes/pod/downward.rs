//! The downward API: fields of a pod, and the resources of its containers.

use std::collections::BTreeMap;

use super::PodView;
use super::objects::{DownwardValue, ResourceSelector};
use crate::kubernetes::fields::Address;

/// Returns the value, or the reason why it is withheld.
pub(super) fn value(view: PodView<'_>, value: &DownwardValue) -> Result<String, String> {
    match (&value.field_ref, &value.resource_field_ref) {
        (Some(selector), _) => field(view, &selector.field_path),
        (None, Some(selector)) => resource(view, selector),
        (None, None) => Err("has a source that exists only in a pod".into()),
    }
}

fn field(view: PodView<'_>, path: &str) -> Result<String, String> {
    let (metadata, spec, status) = (&view.pod.metadata, &view.pod.spec, &view.pod.status);
    let is_pod = view.no_pod.is_none();
    let of_pod = |value: &str| (is_pod && !value.is_empty()).then(|| value.to_owned());
    let addresses = |all: &[Address]| {
        let all: Vec<_> = all.iter().map(|address| address.ip.as_str()).collect();
        of_pod(&all.join(","))
    };
    // A pod may have more entries than its template.
    let entry =
        |map: &BTreeMap<String, String>, key| map.get(key).cloned().or(is_pod.then(String::new));
    let subscript = path
        .strip_suffix("']")
        .and_then(|path| path.split_once("['"));
    let value = match subscript.unwrap_or((path, "")) {
        ("metadata.namespace", _) => Some(view.namespace.to_owned()),
        ("metadata.name", _) => of_pod(&metadata.name),
        ("metadata.uid", _) => of_pod(&metadata.uid),
        ("metadata.labels", "") => Some(lines(&metadata.labels)),
        ("metadata.labels", key) => entry(&metadata.labels, key),
        ("metadata.annotations", "") => Some(lines(&metadata.annotations)),
        ("metadata.annotations", key) => entry(&metadata.annotations, key),
        ("spec.serviceAccountName", _) => {
            let name = spec.service_account_name.as_deref();
            Some(name.unwrap_or("default").to_owned())
        }
        ("spec.nodeName", _) => of_pod(&spec.node_name),
        ("status.hostIP", _) => of_pod(&status.host_ip),
        ("status.hostIPs", _) => addresses(&status.host_ips),
        ("status.podIP", _) => (status.pod_ips.first()).and_then(|address| of_pod(&address.ip)),
        ("status.podIPs", _) => addresses(&status.pod_ips),
        _ => None,
    };
    value.ok_or_else(|| match view.no_pod {
        Some(why) => format!("exists only in a pod, and {why}"),
        None => format!("the pod has no {path}"),
    })
}

/// Formats labels or annotations as the kubelet does.
fn lines(map: &BTreeMap<String, String>) -> String {
    let lines: Vec<_> = map
        .iter()
        .map(|(key, value)| format!("{key}={}", serde_json::Value::from(value.as_str())))
        .collect();
    lines.join("\n")
}

fn resource(view: PodView<'_>, selector: &ResourceSelector) -> Result<String, String> {
    let (spec, path) = (&view.pod.spec, &selector.resource);
    let mut all = spec.containers.iter().chain(&spec.init_containers);
    let resources = match selector.container_name.as_str() {
        "" => &view.container.resources,
        name => {
            let container = all.find(|container| container.name == name);
            &container
                .ok_or_else(|| format!("the pod has no container {name}"))?
                .resources
        }
    };
    let amount = match path.split_once('.') {
        Some(("requests", name)) => {
            let amount = resources.requests.get(name).or(resources.limits.get(name));
            nano_units(amount.map_or("0", String::as_str))
        }
        Some(("limits", name)) => {
            let amount = resources.limits.get(name).ok_or_else(|| {
                format!("is the capacity of a node, because the container has no {path}")
            })?;
            nano_units(amount)
        }
        _ => None,
    };
    let divisor = match selector.divisor.as_str() {
        "" | "0" => "1",
        divisor => divisor,
    };
    amount
        .zip(nano_units(divisor).filter(|divisor| *divisor > 0))
        .map(|(amount, divisor)| amount.div_ceil(divisor).to_string())
        .ok_or_else(|| format!("{path} is not a quantity that the agent can read"))
}

/// Parses a quantity, such as `500m`, `1.5Gi` or `12e6`.
pub(in crate::kubernetes) fn nano_units(quantity: &str) -> Option<u128> {
    let end = quantity.find(|c: char| !c.is_ascii_digit() && c != '.');
    let (number, suffix) = quantity.split_at(end.unwrap_or(quantity.len()));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let position = |suffixes: &[&str]| suffixes.iter().position(|known| *known == suffix);
    let decimal = position(&["n", "u", "m", "", "k", "M", "G", "T", "P", "E"]);
    let factor = match (decimal, position(&["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"])) {
        (Some(index), _) => 1000_u128.pow(index.try_into().ok()?),
        (None, Some(index)) => 1_000_000_000 << (10 * (index + 1)),
        (None, None) => {
            let exponent: i32 = suffix.strip_prefix(['e', 'E'])?.parse().ok()?;
            10_u128.checked_pow(exponent.checked_add(9)?.try_into().ok()?)?
        }
    };
    let scale = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    Some(digits.checked_mul(factor)?.div_ceil(scale))
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(pod_quantity, ["250m", "1.5Gi", "12e-3"], |text: &str| {
    if let Some(amount) = nano_units(text) {
        assert_eq!(nano_units(&format!("{amount}n")), Some(amount));
    }
});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_parsed() {
        for (text, milli_units) in [
            ("2", Some(2000)),
            ("500m", Some(500)),
            ("0.25", Some(250)),
            ("1.5Ki", Some(1_536_000)),
            ("64Mi", Some(67_108_864_000)),
            ("1E", Some(10_u128.pow(21))),
            ("12e3", Some(12_000_000)),
            ("1e99", None),
            ("-1", None),
            ("1x", None),
            ("", None),
        ] {
            let expected = milli_units.map(|amount| amount * 1_000_000);
            assert_eq!(nano_units(text), expected, "{text}");
        }
    }
}
