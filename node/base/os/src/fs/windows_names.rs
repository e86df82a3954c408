//! The rules of Windows for the names of files.

/// Returns whether a name refers to a device. Before Windows 11, it does so with any extension.
pub(super) fn is_device(name: &str) -> bool {
    let stem = name.split('.').next().unwrap_or_default();
    let stem = stem.trim_end_matches(' ').to_ascii_lowercase();
    match stem.strip_prefix("com").or(stem.strip_prefix("lpt")) {
        Some(number) => {
            matches!(number.as_bytes(), [b'0'..=b'9']) || ["¹", "²", "³"].contains(&number)
        }
        None => ["con", "prn", "aux", "nul", "conin$", "conout$"].contains(&stem.as_str()),
    }
}

/// Returns why a file cannot have this name.
pub(super) fn fault(name: &str) -> Option<&'static str> {
    if is_device(name) {
        Some("Windows reserves this name for a device")
    } else if name.contains(|character| character < ' ' || "<>:\"|?*".contains(character)) {
        Some("on Windows, a name cannot contain < > : \" | ? * or a control character")
    } else if name.ends_with(['.', ' ']) {
        Some("on Windows, a name cannot end with a dot or a space")
    } else {
        None
    }
}

/// Returns the usual form of a path that begins with `\\?\`, unless that would refer to another file. The standard
/// library adds the prefix again where a long path needs it.
pub(super) fn without_prefix(path: &str) -> Option<String> {
    let rest = path.strip_prefix(r"\\?\")?;
    let (plain, names) = match rest.strip_prefix(r"UNC\") {
        Some(share) => (format!(r"\\{share}"), share),
        None => (rest.to_owned(), rest.get(1..)?.strip_prefix(r":\")?),
    };
    let is_usual = names.split('\\').all(|name| fault(name).is_none());
    is_usual.then_some(plain)
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    windows_path,
    [r"\\?\C:\a\nul.txt", r"\\?\UNC\host\share\é."],
    |text: &str| {
        if let Some(plain) = without_prefix(text) {
            assert!(text.ends_with(plain.trim_start_matches('\\')));
            let mut names = plain.split('\\').skip(1);
            assert!(names.all(|name| !is_device(name) && !name.ends_with(['.', ' '])));
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_streams_and_trimmed_names_are_rejected() {
        for name in [
            "con",
            "NUL.key",
            "aux.example.com.join",
            "com1.pem",
            "lpt² .x",
        ] {
            assert!(is_device(name) && fault(name).is_some(), "{name}");
        }
        for name in ["user:alice.join", "a\tb", "a.", "a "] {
            assert!(!is_device(name) && fault(name).is_some(), "{name}");
        }
        for name in [
            "console.key",
            "com.example",
            "com10",
            "_con.join",
            ".tmp.con.x",
            "ü b",
        ] {
            assert_eq!(fault(name), None, "{name}");
        }
    }

    #[test]
    fn the_prefix_is_removed_if_the_path_keeps_its_meaning() {
        for (path, plain) in [
            (r"\\?\C:\", Some(r"C:\")),
            (r"\\?\C:\Program Files\ü", Some(r"C:\Program Files\ü")),
            (r"\\?\UNC\wsl$\Debian\a", Some(r"\\wsl$\Debian\a")),
            (r"\\?\C:\a.\b", None),
            (r"\\?\C:\a\nul.txt", None),
            (r"\\?\Volume{1}\a", None),
            (r"C:\a", None),
        ] {
            assert_eq!(without_prefix(path).as_deref(), plain, "{path}");
        }
    }
}
