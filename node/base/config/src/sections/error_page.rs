//! `ingress.error_page`: an HTML file with placeholders.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use mesh_io::escape;

use crate::checker::Checker;
use crate::errors::quoted;
use crate::full_key::FullKey;
use crate::values::KIB;

/// The largest file, in bytes. It has room for an embedded logo.
const FILE_BYTES_MAX: u64 = 256 * KIB;

/// The most placeholders in a page. Each response has its own copy of their values.
const PLACEHOLDERS_MAX: usize = 32;

/// A page for errors. Its clones and its responses share the text.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ErrorPage(Arc<[Part]>);

#[derive(Debug, PartialEq, Eq)]
enum Part {
    Html(Bytes),
    Value(Placeholder),
}

/// A value that differs between responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placeholder {
    Status,
    Title,
    Message,
    Host,
    TraceId,
    Details,
}

const PLACEHOLDERS: [(&str, Placeholder); 6] = [
    ("status", Placeholder::Status),
    ("title", Placeholder::Title),
    ("message", Placeholder::Message),
    ("host", Placeholder::Host),
    ("trace_id", Placeholder::TraceId),
    ("details", Placeholder::Details),
];

/// Why a text cannot be an [`ErrorPage`].
#[derive(Debug, PartialEq, Eq)]
pub struct InvalidErrorPage {
    /// Continues a sentence that begins with the name of the file.
    what: String,
    remedy: String,
}

impl ErrorPage {
    /// A placeholder is a word between `{{` and `}}`. Other braces are text.
    ///
    /// # Errors
    /// If the text is empty, or has an unknown placeholder or too many.
    pub fn parse(text: &str) -> Result<Self, InvalidErrorPage> {
        let invalid = |what: String, remedy: &str| {
            let remedy = remedy.to_owned();
            Err(InvalidErrorPage { what, remedy })
        };
        if text.trim().is_empty() {
            let remedy = "write HTML into it, or remove the key to get the built-in page";
            return invalid("is empty".into(), remedy);
        }
        let html = |text: &str| Part::Html(Bytes::copy_from_slice(text.as_bytes()));
        let (mut parts, mut copied, mut count) = (Vec::new(), 0, 0);
        for (start, _) in text.match_indices('{') {
            let Some((name, rest)) = split_placeholder(&text[start..]) else {
                continue;
            };
            let Some((_, placeholder)) = PLACEHOLDERS.iter().find(|(known, _)| *known == name)
            else {
                let (name, line) = (quoted(name), text[..start].matches('\n').count() + 1);
                let known = PLACEHOLDERS.map(|(name, _)| format!("{{{{{name}}}}}"));
                return invalid(
                    format!("has the unknown placeholder {name} in line {line}"),
                    &format!("write one of {}", known.join(", ")),
                );
            };
            count += 1;
            if count > PLACEHOLDERS_MAX {
                let what = format!("has more than {PLACEHOLDERS_MAX} placeholders");
                return invalid(what, "remove those that are not needed");
            }
            parts.extend([html(&text[copied..start]), Part::Value(*placeholder)]);
            copied = text.len() - rest.len();
        }
        parts.push(html(&text[copied..]));
        Ok(Self(parts.into()))
    }

    /// Returns the page in pieces, none of which is empty. It escapes the texts that `value` returns.
    pub fn render(&self, value: impl Fn(Placeholder) -> String) -> Vec<Bytes> {
        let pieces = self.0.iter().map(|part| match part {
            Part::Html(html) => html.clone(),
            Part::Value(placeholder) => escape::html(&value(*placeholder)).into(),
        });
        pieces.filter(|piece| !piece.is_empty()).collect()
    }

    /// Returns the page in the file that `key` names.
    pub(super) fn load(check: &mut Checker<'_>, key: &FullKey, path: &Path) -> Option<Self> {
        let load = |check: &mut Checker<'_>| {
            let text = check.read_text(key, path, FILE_BYTES_MAX)?;
            let path = path.display();
            if text.to_ascii_lowercase().contains("<script") {
                let warning =
                    format!("{path} has a script, which browsers will not run: remove it");
                check.warn(key, &warning);
            }
            match Self::parse(&text) {
                Ok(page) => Some(page),
                Err(InvalidErrorPage { what, remedy }) => {
                    check.reject(key, format!("{path} {what}"), remedy)
                }
            }
        };
        check.load_once(|files| &mut files.error_pages, path.to_owned(), load)
    }
}

/// If `text` begins with a placeholder, returns its name and the text after it. Formatters put spaces and line breaks
/// around the name.
fn split_placeholder(text: &str) -> Option<(&str, &str)> {
    let text = text.strip_prefix("{{")?.trim_start();
    let end = text.find(|c: char| !c.is_alphanumeric() && !"_-.".contains(c))?;
    let (name, rest) = text.split_at(end);
    let rest = rest.trim_start().strip_prefix("}}")?;
    (!name.is_empty()).then_some((name, rest))
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    error_page,
    [
        "<h1>{{title}}</h1>{{ host }}",
        "{{{status}}}{{",
        "a{b{c:d}}{{other}}"
    ],
    |text: &str| {
        if let Ok(page) = ErrorPage::parse(text) {
            let html = page.render(|_| "<\"'>".to_owned()).concat();
            for markup in *b"<\"'>" {
                let count = |bytes: &[u8]| bytes.iter().filter(|byte| **byte == markup).count();
                assert_eq!(count(&html), count(text.as_bytes()));
            }
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    fn rendered(text: &str) -> String {
        let pieces = ErrorPage::parse(text).unwrap().render(|name| {
            if name == Placeholder::Host {
                "<a href='{{status}}'>&\"".to_owned()
            } else {
                format!("{name:?}")
            }
        });
        String::from_utf8(pieces.concat()).unwrap()
    }

    #[test]
    fn only_words_in_double_braces_are_placeholders() {
        for (text, expected) in [
            (
                "{{status}}{{ title }}ü{{\n trace_id\n}}",
                "StatusTitleüTraceId",
            ),
            ("{{{message}}}", "{Message}"),
            (
                "a{b{c:d}} {{}} {{a b}} {{host",
                "a{b{c:d}} {{}} {{a b}} {{host",
            ),
            ("{{host}}", "&lt;a href=&#39;{{status}}&#39;&gt;&amp;&quot;"),
        ] {
            assert_eq!(rendered(text), expected);
        }
    }

    #[test]
    fn mistakes_are_errors() {
        for (text, expected) in [
            (" \n", "is empty"),
            ("a\n{{trace-id}}", "placeholder \"trace-id\" in line 2"),
            ("{{ .Status }}", "placeholder \".Status\" in line 1"),
            ("{{host}}".repeat(33).as_str(), "more than 32"),
        ] {
            let error = ErrorPage::parse(text).unwrap_err();
            assert!(error.what.contains(expected), "{error:?}");
        }
    }
}
