//! Only `mesh-os` knows the system. The exceptions are modules that are built only for Unix or Linux, as a whole.

use std::path::Path;

use super::{crates, sources};

/// The platform layer, and the crates that are built only for Linux or Unix.
const SYSTEM_CRATES: [&str; 3] = ["mesh-os", "mesh-session", "mesh-sftp"];

/// The modules whose declaration has a condition.
const SYSTEM_MODULES: [&str; 5] = [
    "node/sessions/develop/src/tap",
    "node/sessions/develop/src/workload",
    "node/cli/src/user/session",
    "node/cli/src/user/tap",
    "node/base/link/src/paths",
];

/// The starts of paths and texts that only some systems have.
const SYSTEM_WORDS: [&str; 16] = [
    "std::os",
    "os::unix",
    "os::fd",
    "nix::",
    "rustix::",
    "libc::",
    "procfs::",
    "inotify::",
    "sd_notify::",
    "tokio::signal",
    "io::unix",
    "net::Unix",
    "windows_service::",
    "winsafe::",
    "process_collector",
    "\"/proc/",
];

/// Returns the uses of the system in the code of the module at `path`.
fn system_uses(path: &Path, code: &str) -> Vec<String> {
    let is_exempt = |path: &Path| SYSTEM_MODULES.iter().any(|module| path.starts_with(module));
    if is_exempt(path) {
        return Vec::new();
    }
    let has_word = |word: &&str| {
        let mut before = code.match_indices(word).map(|(start, _)| &code[..start]);
        before.any(|text| !text.ends_with(|last: char| last.is_alphanumeric() || last == '_'))
    };
    let words = SYSTEM_WORDS.into_iter().filter(has_word);
    let mut uses: Vec<_> = words.map(str::to_owned).collect();
    let parent = if path.ends_with("lib") {
        path.parent().unwrap()
    } else {
        path
    };
    for (start, _) in code.match_indices("cfg") {
        let (condition, item) = code[start..]
            .split_once(']')
            .unwrap_or((&code[start..], ""));
        let mut names = condition.split(|c: char| !c.is_alphanumeric() && c != '_');
        let is_system = |name: &str| {
            matches!(
                name,
                "unix" | "windows" | "linux" | "target_os" | "target_family" | "target_vendor"
            )
        };
        let declared = item.split_once(';').and_then(|(item, _)| {
            let item = item.trim().trim_start_matches("pub ");
            let item = item.trim_start_matches("pub(crate) ");
            item.strip_prefix("mod ")
        });
        // A lint does not change the program.
        let is_allowed = condition.contains("allow(")
            || declared.is_some_and(|name| is_exempt(&parent.join(name)));
        if names.any(is_system) && !is_allowed {
            uses.extend(condition.lines().next().map(str::to_owned));
        }
    }
    uses
}

#[test]
fn only_the_platform_layer_knows_the_system() {
    let mut faults = Vec::new();
    let mut portable = crates::all();
    portable.retain(|row| !SYSTEM_CRATES.contains(&row.name));
    for row in portable {
        let root = format!("{}/src", row.directory);
        for source in sources(&root) {
            let path = Path::new(&root).join(source.path.with_extension(""));
            let uses = system_uses(&path, &source.code);
            faults.extend(
                uses.iter()
                    .map(|text| format!("{}: {text}", path.display())),
            );
        }
    }
    assert!(faults.is_empty(), "move these into mesh-os: {faults:#?}");
}

#[test]
fn uses_of_the_system_are_found() {
    for (path, code, count) in [
        ("node/base/io/src/net", "use std::os::fd::AsFd;", 2),
        ("node/base/io/src/net", "nix::unistd::getpid()", 1),
        ("node/base/io/src/net", "mesh_os::net::unix::connect()", 0),
        ("node/base/io/src/net", "if cfg!(windows) {}", 1),
        (
            "node/base/io/src/net",
            "#[cfg(not(target_os = \"linux\"))]\nfn a() {}",
            1,
        ),
        ("node/base/io/src/net", "#[cfg(test)]\nmod unix;", 0),
        ("node/base/io/src/lib", "#[cfg(unix)]\nmod tap;", 1),
        ("node/cli/src/user", "#[cfg(unix)]\npub(crate) mod tap;", 0),
        ("node/cli/src/user/tap/process", "use nix::unistd;", 0),
    ] {
        assert_eq!(system_uses(Path::new(path), code).len(), count, "{code}");
    }
}
