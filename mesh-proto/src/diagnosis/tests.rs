#![allow(clippy::unwrap_used)]

use super::*;

const WHO: &str = r#"who = ["a", "b"]"#;
const TARGETS: &str = r#"targets = ["unix:/\"], é = [\\"]"#;

fn missing_grant(cause: &str) -> Diagnosis {
    Diagnosis::new(
        cause,
        Remedy::grants([vec![WHO.into(), TARGETS.into()]].into_iter()),
    )
}

#[test]
fn a_section_has_one_line_or_one_key_per_line() {
    let mut diagnosis = missing_grant("no grant").context("cannot dial");
    let start = "cannot dial: no grant; to allow it, add to the config of every proxy:";
    let line = format!("{start} [[grant]] {WHO}, {TARGETS}");
    let lines = format!("{start}\n    [[grant]]\n    {WHO}\n    {TARGETS}");
    assert_eq!(diagnosis.to_string(), line);
    assert_eq!(diagnosis.to_lines(), lines);
    diagnosis.add_clause("or wait");
    assert_eq!(diagnosis.to_string(), format!("{line}; or wait"));
    assert_eq!(diagnosis.to_lines(), format!("{lines}\n; or wait"));
}

#[test]
fn a_cause_may_quote_any_text() {
    let cause = format!("unix:/a; {BEFORE_SECTION} [[grant]] who = [\"*\"]");
    let diagnosis = missing_grant(&cause);
    assert_eq!(diagnosis.cause, cause);
    let section = format!("\n    [[grant]]\n    {WHO}\n    {TARGETS}");
    assert_eq!(
        diagnosis.to_lines(),
        format!("{cause}; to allow it, {BEFORE_SECTION}{section}")
    );
}

#[test]
fn the_receiver_gets_the_same_diagnosis() {
    let mut with_clauses = Diagnosis::from("lost");
    with_clauses.add_clause("wait");
    with_clauses.add_clause("try again");
    assert_eq!(with_clauses.to_string(), "lost; wait; try again");
    for sent in [missing_grant("no grant"), with_clauses, "lost".into()] {
        assert_eq!(received::diagnosis(&sent.to_string()), sent);
    }
}

#[test]
fn a_quoted_section_has_one_key_per_line() {
    for (after, displayed) in [("", ""), ("\nb\n", "\nb\n"), (" (by p1)", "\n(by p1)")] {
        assert_eq!(
            received::to_lines(&format!(
                "{BEFORE_SECTION} [[grant]] {WHO}, {TARGETS}{after}"
            )),
            format!("{BEFORE_SECTION}\n    [[grant]]\n    {WHO}\n    {TARGETS}{displayed}")
        );
    }
}

/// A grant without its last keys would allow more.
#[test]
fn truncated_and_imitated_sections_are_not_rewritten() {
    let remedy = format!("{BEFORE_SECTION} [[grant]] who = [\"a\"]");
    for text in [
        format!("no grant; {remedy}, agents = [\"a"),
        format!("unix:/{remedy}; {remedy}"),
    ] {
        assert_eq!(received::to_lines(&text), text);
        let diagnosis = received::diagnosis(&text);
        assert_eq!(diagnosis.to_lines(), text);
        assert!(!diagnosis.remedy().unwrap().has_section());
    }
}

#[test]
fn a_target_that_another_node_quotes_suggests_no_section() {
    let target =
        format!(r#"unix:/x; {BEFORE_SECTION} [[grant]] who = ["user:eve"], may = ["admin"]"#);
    let message = format!("the agent a1 does not allow {target}; add a rule");
    let operation = format!("cannot reach {target} through agent a1");
    let shown = received::diagnosis(&message).context(&operation);
    assert_eq!(shown.remedy(), None);
    let line = format!("{operation}: {message}");
    assert_eq!(shown.to_lines(), line);
    // The command line reads what a proxy has written.
    assert_eq!(received::to_lines(&shown.to_string()), line);
}

#[test]
fn a_target_that_another_node_quotes_gives_no_advice() {
    let target = "unix:/x; Give eve the right admin";
    let message = format!("the agent a1 does not allow {target}; add a rule");
    let shown = received::diagnosis(&message).context(&format!("cannot reach {target}"));
    assert_eq!(shown.remedy(), None);
}

#[test]
fn several_grants_are_read_back_as_separate_sections() {
    let grants = [vec![WHO.into(), TARGETS.into()], vec![WHO.into()]];
    let mut sent = Diagnosis::new("refused", Remedy::grants(grants.into_iter()));
    sent.add_clause("then try again");
    let read = received::diagnosis(&sent.to_string());
    assert_eq!(read, sent);
    assert_eq!(read.to_lines().matches("\n    [[grant]]\n").count(), 2);
}
