#![allow(clippy::unwrap_used)]

use serde_json::json;

use super::*;

#[test]
fn entries_have_the_syntax_of_their_file() {
    let remedy = Remedy::from("add ")
        .entry("auth", json!({ "tokens_file": "a = \"b" }))
        .then(", ")
        .entry("proxy.open", true)
        .then(", ")
        .section("tls")
        .then(" or ")
        .list_section("sso.group")
        .then(" to x = [tls]");
    for (format, expected) in [
        (
            Format::Toml,
            r#"add auth = { tokens_file = "a = \"b" }, proxy.open = true, [tls] or [[sso.group]] to x = [tls]"#,
        ),
        (
            Format::Yaml,
            r#"add auth: { tokens_file: "a = \"b" }, proxy: { open: true }, tls: { … } or sso: { group: [{ … }] } to x = [tls]"#,
        ),
        (
            Format::Json,
            r#"add "auth": { "tokens_file": "a = \"b" }, "proxy": { "open": true }, "tls": { … } or "sso": { "group": [{ … }] } to x = [tls]"#,
        ),
    ] {
        assert_eq!(remedy.clone().in_format(format).to_string(), expected);
    }
}

#[test]
fn tables_have_one_line_or_lines_that_can_be_pasted() {
    let first = vec![("who", json!(["a", "b"])), ("may", json!(["dial"]))];
    let second = vec![("who", json!(["c"]))];
    let remedy = Remedy::from("add:")
        .tables("grant", [first, second])
        .then(" and wait");
    assert_eq!(
        remedy.to_string(),
        r#"add: [[grant]] who = ["a", "b"], may = ["dial"] [[grant]] who = ["c"] and wait"#
    );
    assert_eq!(
        remedy.to_lines(Invocation::DEFAULT),
        "add:\n    [[grant]]\n    who = [\"a\", \"b\"]\n    may = [\"dial\"]\n    [[grant]]\n    who = [\"c\"]\nand wait"
    );
    assert_eq!(
        remedy.in_format(Format::Yaml).to_lines(Invocation::DEFAULT),
        "add:\n    grant: [{ who: [\"a\", \"b\"], may: [\"dial\"] }, { who: [\"c\"] }]\nand wait"
    );
}

#[test]
fn only_commands_have_the_name_of_the_program() {
    let remedy = Remedy::from("\"`mesh x`\": run ").command_with("explain", &[&"web-*", &"db:1"]);
    assert_eq!(
        remedy.to_string(),
        "\"`mesh x`\": run `mesh explain 'web-*' db:1`"
    );
    let node = Invocation {
        program: "node",
        ..Invocation::DEFAULT
    };
    assert_eq!(
        remedy.to_lines(node),
        "\"`mesh x`\": run `node explain 'web-*' db:1`"
    );
}

#[test]
fn json_has_a_string_that_stays_text() {
    let sent = Remedy::default()
        .command("status")
        .tables("grant", [vec![("who", json!(["a"]))]]);
    let text = "`mesh status`\n    [[grant]]\n    who = [\"a\"]";
    let json = serde_json::to_value(&sent).unwrap();
    assert_eq!(json, text);
    let received: Remedy = serde_json::from_value(json).unwrap();
    assert_eq!(received, Remedy::from(text));
}
