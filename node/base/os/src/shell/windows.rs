//! The rules of Windows for commands as text. They are compiled on every system.

/// PowerShell treats all of these as a single quote.
const SINGLE_QUOTES: [char; 5] = ['\'', '\u{2018}', '\u{2019}', '\u{201a}', '\u{201b}'];

/// Version 5.1 does not pass an empty argument or a double quote to a program unchanged. No path has either.
pub(super) fn word(text: &str) -> String {
    let is_plain = |character: char| character.is_alphanumeric() || r"_./\:-".contains(character);
    // PowerShell splits a word such as `-a.b`.
    if !text.is_empty() && !text.starts_with('-') && text.chars().all(is_plain) {
        return text.to_owned();
    }
    let mut word = String::from('\'');
    for character in text.chars() {
        word.push(character);
        if SINGLE_QUOTES.contains(&character) {
            word.push(character);
        }
    }
    // Version 5.1 puts such a directory in double quotes, and the backslash would escape the second one.
    if text.ends_with('\\') && text.contains(char::is_whitespace) {
        word.push('.');
    }
    word + "'"
}

pub(super) fn split(command: &str) -> Option<Vec<String>> {
    let mut is_quoted = false;
    let words = command.split(|character: char| {
        is_quoted ^= character == '"';
        !is_quoted && character.is_ascii_whitespace()
    });
    let words = words.filter(|word| !word.is_empty());
    let words = words.map(|word| word.replace('"', "")).collect();
    (!is_quoted).then_some(words)
}

/// Windows' own ssh passes the command to `CreateProcess`, and that of Git to sh. Only double quotes work in both, and
/// neither understands the escapes of the other.
pub(super) fn ssh_word(text: &str) -> Option<String> {
    let mut after_dollars = text.split('$').skip(1);
    let text = text.replace('\\', "/");
    let has_expansion = text.contains("$$")
        || after_dollars.any(|rest| !rest.is_empty() && !rest.starts_with(['/', '\\', '.', ' ']));
    (!has_expansion && !text.contains(['"', '`'])).then(|| format!("\"{text}\""))
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    windows_word,
    [r"C:\it's ‘a’ b\", r"\\host\c$\a"],
    |text: &str| {
        let quoted = word(text);
        // PowerShell ends the word at the first single quote that is not doubled.
        let mut characters = quoted.chars().skip(1);
        while let Some(character) = characters.next() {
            if SINGLE_QUOTES.contains(&character) {
                assert!(characters.next().is_none_or(|next| next == character));
            }
        }
        assert!(quoted == text || quoted.matches(SINGLE_QUOTES).count().is_multiple_of(2));
        if let Some(quoted) = ssh_word(text) {
            let plain = Some(vec![text.replace('\\', "/")]);
            assert_eq!(
                (split(&quoted), shlex::split(&quoted)),
                (plain.clone(), plain)
            );
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_quoted_for_powershell() {
        for plain in [r"C:\Users\José\a-1.join", "service:web", "127.0.0.1:22"] {
            assert_eq!(word(plain), plain);
        }
        for text in [
            "", "a b", "@a", "a,b", "$a", "{a}", "~", "-a.b", "a;b", "–a", "“a”",
        ] {
            assert_eq!(word(text), format!("'{text}'"));
        }
        assert_eq!(word("it's ‘a’"), "'it''s ‘‘a’’'");
        assert_eq!(word(r"C:\a b\"), r"'C:\a b\.'");
    }

    #[test]
    fn a_backslash_escapes_nothing() {
        assert_eq!(
            split(r#" "C:\Program Files\b.exe"  --dir="D:\a b\" it's "#).unwrap(),
            [r"C:\Program Files\b.exe", r"--dir=D:\a b\", "it's"]
        );
        assert_eq!(split(r#""C:\a b"#), None);
    }

    #[test]
    fn ssh_words_mean_the_same_with_and_without_sh() {
        assert_eq!(ssh_word(r"C:\O'Neil 5%\a").unwrap(), r#""C:/O'Neil 5%/a""#);
        assert_eq!(ssh_word(r"\\host\c$\a$").unwrap(), r#""//host/c$/a$""#);
        for text in [r"C:\$a", r"C:\$(a)", r"C:\$$", "a`b", "a\"b"] {
            assert_eq!(ssh_word(text), None, "{text}");
        }
    }
}
