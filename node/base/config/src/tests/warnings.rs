//! Warnings about sites without a certificate, and about allow rules for the unspecified address.

use super::sites::{Files, ingress, site};

const WEB: &str = "tls = { cert = 'web.pem', key = 'web.key' }";
const OTHER: &str = "tls = { cert = 'other.pem', key = 'other.key' }";
const WITH_ACME: &str = "tls = [{ cert = 'web.pem', key = 'web.key' }, { acme = 'letsencrypt' }]";

fn files() -> Files {
    let files = Files::new();
    for (file, names) in [
        ("web", &["Shop.test", "*.apps.test"][..]),
        ("other", &["other.test"]),
    ] {
        let names: Vec<_> = names.iter().map(ToString::to_string).collect();
        let issued = rcgen::generate_simple_self_signed(names).unwrap();
        files.write(&format!("{file}.pem"), &issued.cert.pem());
        files.write(&format!("{file}.key"), &issued.signing_key.serialize_pem());
    }
    files
}

/// Returns the subjects of the warnings about certificates.
fn uncertified(files: &Files, ingresses: &[&str], sites: &str) -> Vec<String> {
    let mut text = "proxy.state_dir = 'state'\n".to_owned();
    for (port, keys) in (1..).zip(ingresses) {
        text += &ingress("sites", &format!("127.0.0.1:{port}"), keys);
    }
    let warnings = files.load("proxy", &(text + sites), &[]).unwrap().warnings;
    let subjects = warnings.iter().filter_map(|warning| {
        let text = warning.to_string();
        let (_, rest) = text.split_once("].name: no certificate covers ")?;
        Some(rest.split_once(',')?.0.to_owned())
    });
    subjects.collect()
}

#[test]
fn a_site_without_a_certificate_causes_a_warning() {
    let files = files();
    for (ingresses, name, keys, warns) in [
        (&[WEB][..], "shop.test", "", false),
        (&[WEB], "a.apps.test", "", false),
        (&[WEB], "*.apps.test", "", false),
        (&[WEB], "*", "", false),
        (&[WEB], "apps.test", "", true),
        (&[WEB], "a.b.apps.test", "", true),
        (&[WEB], "*.b.apps.test", "", true),
        (&[WEB], "*.test", "", true),
        (&[WEB], "other.test", "scheme = 'passthrough'", false),
        (&[""], "other.test", "", false),
        (&["", WEB], "other.test", "", true),
        (&[WEB, OTHER], "other.test", "", false),
        (&[WEB, OTHER], "third.test", "", true),
        (&[WITH_ACME], "other.test", "", false),
    ] {
        let found = uncertified(&files, ingresses, &site(name, keys));
        assert_eq!(
            found,
            Vec::from_iter(warns.then_some(name)),
            "{name} at {ingresses:?}"
        );
    }
}

#[test]
fn warnings_about_certificates_are_bounded() {
    let sites = (0..200).map(|n| site(&format!("s{}.test", n / 2), &format!("path = '/{n}'")));
    let found = uncertified(&files(), &[WEB], &sites.collect::<String>());
    assert_eq!(found.len(), 8, "{found:?}");
    assert_eq!([&found[1], &found[7]], ["s1.test", "s7.test and 92 more"]);
}

#[test]
fn a_rule_for_the_unspecified_address_causes_a_warning() {
    let files = Files::new();
    for (role, keys) in [("agent", "agent.proxies = 'p1:7443'\n"), ("proxy", "")] {
        for (rule, remedy) in [
            ("0.0.0.0:22", Some("127.0.0.1:22")),
            ("0.0.0.0/32:*", Some("127.0.0.1:*")),
            ("[0::0]:22-23", Some("[::1]:22-23")),
            ("0.0.0.0/0:22", None),
            ("10.0.0.0:22", None),
            ("[::1]:22", None),
        ] {
            let text = format!("{keys}{role}.allow = ['{rule}']");
            let warnings = files.load(role, &text, &[]).unwrap().warnings;
            let found = warnings.iter().find_map(|warning| {
                let text = warning.to_string();
                let (_, rest) = text.split_once("no other address: write \"")?;
                Some(rest.split_once('"')?.0.to_owned())
            });
            assert_eq!(found.as_deref(), remedy, "{rule}");
        }
    }
}
