//! Converts the proxy settings of Windows into the forms of `HTTPS_PROXY` and `NO_PROXY`.

/// The exception for all host names without a dot.
pub(super) const NAMES_WITHOUT_DOT: &str = "<local>";

/// Returns the proxy for HTTPS. A setting names one for all protocols, or one for each.
pub(super) fn address(setting: &str) -> Option<&str> {
    let for_https = entries(setting).find_map(|entry| entry.strip_prefix("https="));
    for_https.or_else(|| entries(setting).find(|entry| !entry.contains('=')))
}

/// Returns entries that each follow a comma. Windows never uses its proxy for loopback.
pub(super) fn exceptions(setting: &str) -> String {
    let converted = entries(setting).map(|entry| {
        let entry = entry.split_once("://").map_or(entry, |(_, host)| host);
        network(entry).unwrap_or_else(|| entry.to_owned())
    });
    converted.fold(",localhost,127.0.0.0/8,::1".into(), |list, entry| {
        list + "," + &entry
    })
}

fn entries(list: &str) -> impl Iterator<Item = &str> {
    list.split([';', ' ']).filter(|entry| !entry.is_empty())
}

/// Converts `10.1.*` or `10.1.*.*` to `10.1.0.0/16`.
fn network(entry: &str) -> Option<String> {
    let fixed = entry.strip_suffix(".*")?.trim_end_matches(".*").split('.');
    let fixed: Vec<u8> = fixed.map(|part| part.parse().ok()).collect::<Option<_>>()?;
    let mut bytes = [0; 4];
    bytes.get_mut(..fixed.len())?.copy_from_slice(&fixed);
    let address = std::net::Ipv4Addr::from(bytes);
    Some(format!("{address}/{}", 8 * fixed.len()))
}

#[cfg(test)]
mod tests {
    use mesh_os::host::{PROXY_EXCEPTIONS, PROXY_SETTING};

    use crate::HttpProxy;

    fn proxy(variables: &[(&str, &str)]) -> Option<HttpProxy> {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        HttpProxy::from_variables(&Vec::from_iter(variables.iter().map(owned))).unwrap()
    }

    #[test]
    fn the_proxy_for_https_is_selected() {
        for (setting, address) in [
            ("a:1", Some("a:1")),
            ("http://a:1", Some("a:1")),
            ("http=a:1;https=b:2;socks=c:3", Some("b:2")),
            ("socks=c:3", None),
            ("", None),
        ] {
            let found = proxy(&[(PROXY_SETTING, setting)]);
            assert_eq!(found.as_ref().map(HttpProxy::address), address, "{setting}");
        }
    }

    #[test]
    fn exceptions_apply_only_to_the_proxy_of_the_system() {
        let list = "*.corp.test; 10.*;192.168.*.*;https://intranet.test;<local>";
        let mut variables = vec![
            (PROXY_SETTING, "a:1"),
            (PROXY_EXCEPTIONS, list),
            ("NO_PROXY", "own.test"),
        ];
        let system = proxy(&variables).unwrap();
        for (host, applies) in [
            ("a.corp.test", false),
            ("10.9.8.7", false),
            ("192.168.1.1", false),
            ("intranet.test", false),
            ("printer", false),
            ("127.0.0.1", false),
            ("own.test", false),
            ("192.169.1.1", true),
            ("proxy.example.com", true),
            ("[2001:db8::1]", true),
        ] {
            assert_eq!(system.applies_to(&format!("{host}:443")), applies, "{host}");
        }
        variables.push(("HTTPS_PROXY", "b:2"));
        let named = proxy(&variables).unwrap();
        assert_eq!(named.address(), "b:2");
        assert!(named.applies_to("10.9.8.7:443"));
    }
}
