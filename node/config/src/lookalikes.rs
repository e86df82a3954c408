//! Characters that look like plain ones, or are invisible. Text that was copied from a page, a document
//! or a chat often contains them.

/// The name, with its article, of the first such character in `text`.
pub(crate) fn lookalike(text: &str) -> Option<&'static str> {
    text.chars().find_map(|character| match character {
        '\u{a0}' | '\u{2007}' | '\u{202f}' => Some("a no-break space"),
        '\u{2000}'..='\u{2006}' | '\u{2008}'..='\u{200a}' | '\u{3000}' => {
            Some("a space of another width")
        }
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}' | '\u{feff}' => {
            Some("an invisible character")
        }
        '\u{2018}'..='\u{201f}' | '\u{ab}' | '\u{bb}' | '\u{2039}' | '\u{203a}' => {
            Some("a typographic quote")
        }
        '\u{2010}'..='\u{2015}' | '\u{2212}' => Some("a typographic dash"),
        '\u{ff01}'..='\u{ff5e}' => Some("a full-width character"),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookalikes_are_named() {
        for (text, name) in [
            ("a1", None),
            ("Straße \"x\" 'y' -", None),
            ("a\u{a0}1", Some("a no-break space")),
            ("a\u{200b}1", Some("an invisible character")),
            ("“a1”", Some("a typographic quote")),
            ("web–1", Some("a typographic dash")),
            ("ａ１", Some("a full-width character")),
            ("a1\u{3000}", Some("a space of another width")),
        ] {
            assert_eq!(lookalike(text), name, "{text}");
        }
    }
}
