#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use super::*;

const A: &str = "0123456789abcdef";
const B: &str = "fedcba9876543210";

#[test]
fn tokens_are_found_by_their_text() {
    let table = TokenTable::from_text(&format!("# who\n\nci:{A}\n  deploy : {B}:x \n")).unwrap();
    assert_eq!(table.len(), 2);
    assert_eq!(table.matches(A.as_bytes()).unwrap().as_str(), "ci");
    assert_eq!(
        table.matches(format!("{B}:x").as_bytes()).unwrap().as_str(),
        "deploy"
    );
    assert!(table.matches(b"").is_none());
    assert!(table.matches(b"0123456789abcdeF").is_none());
    assert!(table.matches(B.as_bytes()).is_none());
    assert!(table.matches(&vec![b'a'; 1 << 20]).is_none());
}

#[test]
fn errors_name_lines_but_no_tokens() {
    let text = format!(
        "ci:{A}\nBad!:{B}\nnothing-here-at-all\nx:\ny:short\n0f1e2d3c4b5a69788796a5b4c3d2e1f0:ci\nci:{B}\nz:{A}\nv:with space in the token\n"
    );
    let errors = TokenTable::from_text(&text).unwrap_err();
    let shown = errors.to_string();
    let lines: Vec<usize> = errors.faults().iter().map(|fault| fault.line).collect();
    assert_eq!(lines, [2, 3, 4, 5, 6, 7, 8, 9]);
    for secret in [A, B, "short\"", "0f1e2d", "nothing-here", "with space"] {
        assert!(!shown.contains(secret), "{secret} in {shown}");
    }
    assert!(
        shown.contains("line 5: the token has 5 characters, fewer than 16: generate"),
        "{shown}"
    );
    assert!(
        shown.contains("line 7: the name \"ci\" is already used on line 1"),
        "{shown}"
    );
    assert!(
        shown.contains("line 8: the token of \"z\" is already used on line 1"),
        "{shown}"
    );
}

#[test]
fn unexpected_characters_are_named() {
    for (line, what) in [
        (format!("\"ci:{A}\""), "the line begins with a quote"),
        (
            format!("ci:“{A}”"),
            "has a character that a header cannot carry",
        ),
        (
            format!("ci:{A}\u{a0}{B}"),
            "has a character that a header cannot carry",
        ),
        (
            format!("ci:{A}\u{200b}"),
            "has a character that a header cannot carry",
        ),
        (format!("ci:{A} # for builds"), "has a space"),
        (format!("ci:{A}é"), "has a character"),
    ] {
        let shown = TokenTable::from_text(&line).unwrap_err().to_string();
        assert!(shown.contains(what), "{line}: {shown}");
        assert!(!shown.contains(A), "{shown}");
    }
    // Outside of the token they are harmless.
    let table = TokenTable::from_text(&format!("\u{a0}ci:\u{a0}{A}\u{a0}\n")).unwrap();
    assert_eq!(table.matches(A.as_bytes()).unwrap().as_str(), "ci");
}

#[test]
fn quotes_belong_to_the_token_and_are_reported() {
    let text = format!("a:{A}\n\nb:\"{A}\"\nc:'{B}'\nd:\"{B}\n");
    let table = TokenTable::from_text(&text).unwrap();
    let quoted = format!("\"{A}\"");
    assert_eq!(table.matches(quoted.as_bytes()).unwrap().as_str(), "b");
    assert_eq!(table.matches(A.as_bytes()).unwrap().as_str(), "a");
    assert_eq!(quoted_lines(&text).collect::<Vec<_>>(), [3, 4]);
}

#[test]
fn clients_read_both_kinds_of_token_files() {
    let both = format!("ci:{A}");
    let quoted = format!("\"{A}\"");
    for (text, tokens) in [
        (A.to_owned(), vec![A]),
        (format!(" {A}\n\n"), vec![A]),
        (format!("{both}\n"), vec![A, &both]),
        (format!("# who\n\n{both}\ndeploy:{B}\n"), vec![A]),
        ("short".to_owned(), vec!["short"]),
        (quoted.clone(), vec![&quoted, A]),
        (format!("ci:{quoted}\ndeploy:{B}"), vec![&quoted, A]),
    ] {
        assert_eq!(presented(&text).unwrap(), tokens, "{text}");
    }
    for (text, expected) in [
        (String::new(), "there is no token"),
        ("# none yet\n".to_owned(), "there is no token"),
        (
            format!("{A}\u{a0}{B}"),
            "a character that a header cannot carry",
        ),
        (format!("{A}\n{B}\n"), "there is no `:`"),
    ] {
        let fault = presented(&text).unwrap_err();
        assert!(fault.what.contains(expected), "{text}: {fault:?}");
    }
}

#[test]
fn a_placeholder_is_no_token() {
    for line in [
        "ci:${TOKEN:-0123456789abcdef}",
        "ci: {{ token }}",
        "ci:$MESH_DEPLOY_TOKEN",
        "${MESH_DEPLOY_TOKENS}",
    ] {
        let text = format!("# ${{COMMENT}}\n{line}\r\nann:{B}\n");
        let shown = TokenTable::from_text(&text).unwrap_err().to_string();
        assert!(
            shown.starts_with("line 2: the line has a placeholder"),
            "{shown}"
        );
        assert!(!shown.contains(A) && !shown.contains('\n'), "{shown}");
        assert!(presented(line).unwrap_err().what.contains("placeholder"));
    }
}

#[test]
fn files_without_tokens_match_nothing() {
    for text in ["", "# none yet\n"] {
        let table = TokenTable::from_text(text).unwrap();
        assert!(table.is_empty() && table.matches(b"").is_none());
    }
}

#[test]
fn files_are_bounded() {
    let many: String = (0..=TOKENS_MAX)
        .map(|n| format!("t{n}:{n:032}\n"))
        .collect();
    let shown = TokenTable::from_text(&many).unwrap_err().to_string();
    assert_eq!(
        shown,
        "line 10001: there are more than 10000 tokens: remove unused tokens"
    );
    assert!(TokenTable::from_text(&" ".repeat(TOKENS_FILE_BYTES_MAX + 1)).is_err());
    let invalid = TokenTable::from_text(&"x\n".repeat(1000)).unwrap_err();
    assert_eq!(invalid.faults().len(), ERRORS_MAX + 1);
}

#[test]
fn tables_are_compared_by_one_digest_of_names_and_tokens() {
    let table = |text: String| TokenTable::from_text(&text).unwrap();
    let mut first = table(format!("a:{A}\nb:{B}"));
    for other in [
        format!("a:{B}\nb:{A}"),
        format!("a:{A}\nc:{B}"),
        format!("a:{A}"),
        String::new(),
    ] {
        assert_ne!(first, table(other));
    }
    assert_eq!(table("# none".into()), TokenTable::default());
    // The comparison does not visit the entries.
    first.by_digest.clear();
    assert_eq!(first, table(format!("# reordered\nb:{B}\na:{A}")));
}

#[test]
fn debug_shows_no_token() {
    let table = TokenTable::from_text(&format!("ci:{A}\n")).unwrap();
    assert_eq!(format!("{table:?}"), "TokenTable { tokens: 1, .. }");
}
