//! Prepares messages for people: bounds their size, hides keys, and quotes the paths in suggested commands.

mod keys;

use std::fmt::Display;
use std::path::Path;

pub use self::keys::{has_pem_key, without_keys};

/// The longest line of an error. The problem and the remedy of a config error fit.
const LINE_BYTES_MAX: usize = 2400;

/// The most lines of an error. The errors of a config fit.
const LINES_MAX: usize = 120;

/// Bounds the number and the length of the lines of an error, which may quote any input, and hides its keys.
pub fn bounded(error: &str) -> String {
    let error = without_keys(error);
    let mut lines = error.split_inclusive('\n');
    let shown = lines.by_ref().take(LINES_MAX);
    let text: String = shown
        .map(|line| shortened(line.to_owned(), LINE_BYTES_MAX))
        .collect();
    match lines.count() {
        0 => text,
        omitted => format!("{text}and {omitted} more lines\n"),
    }
}

/// Omits the middle of a long message: the text that it quotes is there, and the cause at either end.
pub fn shortened(message: String, bytes_max: usize) -> String {
    if message.len() <= bytes_max {
        return message;
    }
    let start = message.floor_char_boundary(bytes_max / 2);
    let end = message.ceil_char_boundary(message.len() - bytes_max / 2);
    format!("{}…{}", &message[..start], &message[end..])
}

/// Lists the first `count` items, and the number of the others.
pub fn list_first(items: &[impl Display], count: usize) -> String {
    let first: Vec<String> = items.iter().take(count).map(ToString::to_string).collect();
    match items.len().saturating_sub(count) {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

/// Quotes a path for a suggested command, if the shell of this system requires it.
pub fn shell_word(path: impl AsRef<Path>) -> String {
    mesh_os::shell::word(&path.as_ref().to_string_lossy())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_bounded() {
        assert_eq!(bounded("a\n\nb\n"), "a\n\nb\n");
        let long = bounded(&format!("cause {} remedy\n", "é".repeat(1 << 20)));
        assert!(long.len() < 2500 && long.starts_with("cause") && long.ends_with("remedy\n"));
        assert!(bounded(&"a\n".repeat(1000)).ends_with("a\nand 880 more lines\n"));
    }
}
