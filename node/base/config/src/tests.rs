//! Property tests: no input makes the loading of a configuration panic, and every invalid one has an
//! error.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod access;
mod config_digest;
mod documents;
mod every_key;
mod formats;
mod from_code;
mod grants;
mod health;
mod ingresses;
mod kube_access;
mod plans;
mod ports;
mod redirects;
mod sets;
mod settings;
mod sharing;
mod site_auth;
mod sites;
mod unapplied;
mod warnings;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use proptest::prelude::*;

use super::errors::Report;
use super::load::{Sources, load_at};
use super::origins::Origins;
use super::sections::ROOT;
use super::show::InDeclaredOrder;
use super::{ConfigError, Place, parse};

/// Returns the errors of the shape of a file, before the sections check the values.
fn shape_errors(text: &str) -> Vec<String> {
    let path: Arc<Path> = Path::new("node.toml").into();
    let mut report = Report::default();
    parse::file(&path, text, &mut Origins::default(), &mut report);
    report.errors.iter().map(ConfigError::to_string).collect()
}

#[test]
fn all_shape_errors_are_reported() {
    assert_eq!(
        shape_errors(
            "[quic]\nlisten = 1\n\nlisten2 = 2\n[[ingress]]\nopen = \"yes\"\n[[ingress]]\nhosts = [1, \"a\", 2]\n"
        ),
        [
            "node.toml:6: ingress[0].open: expected a boolean, got \"yes\": write true or false without quotes",
            "node.toml:8: ingress[1].hosts[0]: expected a string, got 1: put it in quotes",
            "node.toml:8: ingress[1].hosts[2]: expected a string, got 2: put it in quotes",
            "node.toml:2: quic.listen: expected a string, got 1: put it in quotes",
            "node.toml:4: quic.listen2: unknown key: did you mean \"listen\"?",
        ]
    );
}

#[test]
fn windows_line_ends_and_byte_order_marks_are_accepted() {
    assert!(shape_errors("").is_empty());
    assert!(shape_errors("role = \"proxy\"\r\n\r\n[quic]\r\nlisten = \"a\"\r\n").is_empty());
    assert!(shape_errors("\u{feff}role = \"proxy\"\n").is_empty());
}

#[test]
fn the_number_of_errors_is_bounded() {
    let text: String = (0..10_000).map(|n| format!("key{n} = 1\n")).collect();
    assert!(shape_errors(&text).len() < 200);
}

#[test]
fn deep_nesting_is_refused_without_overflow() {
    let deep = format!("name = {}{}", "[".repeat(100_000), "]".repeat(100_000));
    assert!(!shape_errors(&deep).is_empty());
    let dotted = format!("{} = 1", vec!["a"; 50_000].join("."));
    assert!(!shape_errors(&dotted).is_empty());
    let set = vec![("name".to_owned(), "{a=".repeat(50_000))];
    assert!(
        load_at(
            &Sources {
                set,
                ..Sources::default()
            },
            0
        )
        .is_err()
    );
}

/// Generates text that resembles a config file, with random damage.
fn mangled() -> impl Strategy<Value = String> {
    let line = prop_oneof![
        prop::sample::select(vec![
            "role = \"proxy\"",
            "role = \"agent\"",
            "[tls]",
            "ca = \"ca.pem\"",
            "[quic]",
            "listen = \"127.0.0.1:7443\"",
            "keepalive = \"5s\"",
            "stream_window = \"1MiB\"",
            "streams_max = 5",
            "[proxy]",
            "peers = [\"a:1\", \"b:2\"]",
            "[[ingress]]",
            "kind = \"http\"",
            "tls = { cert = \"a\", key = \"b\" }",
            "auth = { tokens_file = \"t\" }",
            "open = true",
            "hosts = []",
            "[agent]",
            "proxies = [\"a:1\"]",
            "allow = [\"10.0.0.0/8:*\"]",
            "[[service]]",
            "name = \"web\"",
            "address = \"unix:/run/x\"",
            "[log]",
            "level = \"info\"",
            "[admin]",
            "[metrics]",
            "[store]",
            "proxy.allow = 1",
            "ingress = 5",
            "[ingress.tls]",
            "[[ingress.tls]]",
            "[[site]]",
            "[sets.user]",
            "[sets]",
            "agent = { a = [\"@a\"], \"b.c\" = [] }",
            "kind = \"sites\"",
            "agent = \"{}\"",
            "a.b.c = { d = [1, { e = 2 }] }",
            "x = 0x",
            "y = \"\"\"",
            "[",
            "]]",
            "= =",
            "\"\" = ''",
        ])
        .prop_map(str::to_owned),
        "[a-z_.]{1,12} ?= ?[-0-9a-z\"\\[\\]{}',. ]{0,12}",
        "\\PC{0,30}",
    ];
    prop::collection::vec(line, 0..30).prop_map(|lines| lines.join("\n"))
}

/// Checks that a file with this text gives well-formed errors.
fn check_errors(text: &str) -> Result<(), TestCaseError> {
    let dir = tempfile::tempdir().map_err(|error| TestCaseError::fail(error.to_string()))?;
    let file: PathBuf = dir.path().join("node.toml");
    std::fs::write(&file, text).map_err(|error| TestCaseError::fail(error.to_string()))?;
    match load_at(
        &Sources {
            file: Some(file),
            ..Sources::default()
        },
        0,
    ) {
        // No certificate exists, so the configuration is never valid.
        Ok(_) => prop_assert!(false, "accepted"),
        Err(errors) => {
            prop_assert!(errors.iter().count() > 0);
            for error in &errors {
                prop_assert!(
                    !error.what.is_empty() && !error.remedy.to_string().is_empty(),
                    "{error:?}"
                );
                prop_assert!(!matches!(error.place, Place::Flag(_)), "{error:?}");
                prop_assert!(!error.to_string().contains('\n'), "{error:?}");
            }
        }
    }
    Ok(())
}

proptest! {
    #[test]
    fn no_file_panics(text in mangled()) {
        check_errors(&text)?;
    }

    #[test]
    fn no_text_panics(text in "(\\PC|[\\n\\[\\]\"'=.#\\\\])*") {
        check_errors(&text)?;
    }

    #[test]
    fn no_variable_or_flag_panics(key in "[a-z0-9_.\\[\\]]{0,20}|\\PC*", value in "\\PC*|[0-9\\[\\]{}=,\"a]*") {
        let sources = Sources {
            env: vec![(format!("MESH__{key}"), value.clone())],
            set: vec![(key, value)],
            ..Sources::default()
        };
        prop_assert!(load_at(&sources, 0).is_err());
    }

    /// The writer preserves every value that fits the shape.
    #[test]
    fn shapes_round_trip(text in mangled()) {
        if shape_errors(&text).is_empty() {
            let values: serde_json::Value = toml::from_str(&text).unwrap();
            let written = toml::to_string(&InDeclaredOrder(&ROOT, &values)).unwrap();
            prop_assert_eq!(toml::from_str::<serde_json::Value>(&written).unwrap(), values, "{}", written);
        }
    }
}
