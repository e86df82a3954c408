//! Keeps private keys out of messages. People put the content of a file where its path belongs, and errors are logged.

const HIDDEN: &str = "[hidden, because it may be a key]";

/// Ends the first and the last line of a private key in PEM.
const PEM_LABEL: &str = "PRIVATE KEY-----";

/// A line of PEM has 64 characters, and a pin with its prefix has 52.
const ENCODED_CHARS_MIN: usize = 60;

/// How Ed25519 and P-256 keys begin in Base64. A message may have only the part of one before a slash.
const KEY_STARTS: [&str; 5] = ["MC4CAQAw", "MFECAQEw", "MFMCAQEw", "MIGHAgEA", "MHcCAQEE"];

/// Whether the text has a private key in PEM, also one whose line breaks were lost.
pub fn has_pem_key(text: &str) -> bool {
    text.contains(PEM_LABEL)
}

/// Replaces private keys in PEM, and other long Base64. Call it before a text is cut, because a part of a key may be
/// too short to recognize.
pub fn without_keys(text: &str) -> String {
    let (mut shown, mut rest) = (String::new(), text);
    while let Some(first) = rest.chars().next() {
        let word = leading(rest, is_base64);
        let hidden = if shown.ends_with(PEM_LABEL) && is_first_line(&shown) {
            // Quoting escapes the line breaks, and a mail puts a mark after them.
            leading(rest, |c| {
                is_base64(c) || c.is_whitespace() || matches!(c, '\\' | '>')
            })
        } else if is_encoded(word) || KEY_STARTS.iter().any(|start| word.contains(start)) {
            leading(rest, |c| is_base64(c) || matches!(c, '\\' | '\r' | '\n')).trim_end()
        } else {
            ""
        };
        let kept = &rest[..word.len().max(first.len_utf8())];
        let (read, written) = if hidden.is_empty() {
            (kept, kept)
        } else {
            (hidden, HIDDEN)
        };
        shown += written;
        rest = &rest[read.len()..];
    }
    shown
}

fn is_first_line(until_label: &str) -> bool {
    let label = until_label.rsplit("-----").nth(1);
    label.is_some_and(|label| !label.starts_with("END"))
}

fn leading(text: &str, is_part: fn(char) -> bool) -> &str {
    text.split(|c| !is_part(c)).next().unwrap_or_default()
}

fn is_base64(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '+' | '/' | '=')
}

/// Unlike a path or a digest in hex, Base64 has many letters of both cases.
fn is_encoded(word: &str) -> bool {
    let has_many =
        |is_of_case: fn(&u8) -> bool| word.bytes().filter(is_of_case).count() * 7 >= word.len();
    word.len() >= ENCODED_CHARS_MIN
        && has_many(u8::is_ascii_uppercase)
        && has_many(u8::is_ascii_lowercase)
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    message_keys,
    ["é -----BEGIN PRIVATE KEY-----\\nab"],
    |text: &str| {
        let shown = without_keys(text);
        assert!(shown == text || shown.contains(HIDDEN));
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_hidden_and_the_cause_stays() {
        let line = "Secret+K".repeat(8);
        let pem = format!("-----BEGIN EC {PEM_LABEL}\n{line}\nSecret==\n-----END EC {PEM_LABEL}");
        for value in [
            format!("{pem:?}"),
            format!("{:?}", &pem[..50]),
            pem.replace('\n', " "),
            format!("{line}\nSecret=="),
            "MC4CAQAwBQYDK2VwBCIEISecret/ca.pem".to_owned(),
            pem,
        ] {
            let shown = without_keys(&format!("{value} does not exist"));
            assert!(
                !shown.contains("Secret") && shown.ends_with(" does not exist"),
                "{shown}"
            );
        }
    }

    #[test]
    fn pins_digests_and_paths_stay() {
        for text in [
            "sha256//47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU=",
            "/Users/Alice/Library/Containers/Documents/Projects/mesh/certs/a1",
            &"0123456789abcdef".repeat(4),
        ] {
            assert_eq!(without_keys(text), text);
        }
    }
}
