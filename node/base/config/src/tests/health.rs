//! The host and the statuses of health checks.

use http::StatusCode;

use super::sites::Files;
use crate::{HealthCheck, Reloaded};

fn agent(keys: &str) -> String {
    format!(
        "agent.proxies = 'p1:7443'\n[[service]]\nname = 'web'\naddress = '127.0.0.1:80'\n{keys}"
    )
}

#[test]
fn statuses_replace_the_default_at_a_reload() {
    let files = Files::new();
    let load = |keys| {
        let text = agent(&format!("check = '/'\n{keys}"));
        files.load("agent", &text, &[]).unwrap().settings.0
    };
    for (keys, expected) in [
        ("check_host = 'shop.test'", &[200, 299][..]),
        ("check_status = '401'", &[401]),
        ("check_status = ['2xx', '301-302']", &[200, 299, 302]),
    ] {
        let (mut new, mut report) = (load(keys), Reloaded::default());
        load("").reload_other_keys(&mut new, &mut report);
        assert_eq!(report.changed, ["service"]);
        let HealthCheck::Http(http) = &new.checks["web"] else {
            panic!("{keys}")
        };
        let mut accepted = vec![200, 299, 300, 302, 401, 500];
        accepted.retain(|status| http.accepts(StatusCode::from_u16(*status).unwrap()));
        assert_eq!(accepted, expected, "{keys}");
    }
}

#[test]
fn invalid_hosts_and_statuses_are_rejected() {
    let files = Files::new();
    for (keys, expected) in [
        ("check_host = 'a.test'", "check_host: has no effect"),
        (
            "check = 'tcp'\ncheck_status = '200'",
            "check_status: has no effect",
        ),
        ("check = '/'\ncheck_status = []", "check_status: is empty"),
        (
            "check = '/'\ncheck_status = ['200', 'ok']",
            "check_status[1]: \"ok\" is not a status",
        ),
        (
            "check = '/'\ncheck_host = 'https://a.test'",
            "is not a host",
        ),
        ("check = '/'\ncheck_host = 'unix:/a'", "is not a host"),
        (
            "check = '/'\ncheck_host = \"a.test\\r\\nX: y\"",
            "is not a host",
        ),
    ] {
        let errors = files
            .load("agent", &agent(keys), &[])
            .unwrap_err()
            .to_string();
        assert!(errors.contains(expected), "{errors}");
    }
}
