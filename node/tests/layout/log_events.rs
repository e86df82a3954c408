//! Operators filter the log by target, and the default target of an event changes when its code moves.
//! `log_events.txt` therefore lists each event and span: its target, a space, and its message or name.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use super::{Source, sources};

const LIST: &str = "tests/layout/log_events.txt";

/// The name of each crate that logs, and its directory in `node`.
const CRATES: &[(&str, &str)] = &[
    ("mesh_cli", "cli/src"),
    ("mesh_app", "app/src"),
    ("mesh_proxy", "proxy/src"),
    ("mesh_agent", "agent/src"),
    ("mesh_session", "session/src"),
    ("mesh_develop", "develop/src"),
    ("mesh_pool", "pool/src"),
    ("mesh_user", "user/src"),
    ("mesh_store", "store/src"),
    ("mesh_link", "link/src"),
    ("mesh_config", "config/src"),
    ("mesh_io", "io/src"),
    ("mesh_quic", "quic/src"),
    ("mesh_os", "os/src"),
];

#[test]
fn log_events_have_their_listed_targets() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(LIST);
    let text = fs::read_to_string(&path).unwrap();
    let mut listed: BTreeSet<String> = text.lines().map(str::to_owned).collect();
    let found = events();
    let lost: Vec<_> = listed.difference(&found).collect();
    assert!(
        lost.is_empty(),
        "the source no longer has these events of node/{LIST}: {lost:#?}\n\
         If an event has moved, give it its listed target with `target:`. \
         If you have reworded or removed it, edit or delete its line."
    );
    if std::env::var_os("BLESS").is_some() {
        listed.clone_from(&found);
        fs::write(path, Vec::from_iter(found.clone()).join("\n") + "\n").unwrap();
    }
    let new: Vec<_> = found.difference(&listed).collect();
    assert!(
        new.is_empty(),
        "node/{LIST} lacks these events: {new:#?}\nAdd them with `BLESS=1 cargo test log_events`."
    );
}

#[test]
fn the_filter_node_covers_the_events_of_all_crates() {
    let mut found = events();
    found.retain(|event| event.starts_with("mesh_"));
    assert!(
        found.is_empty(),
        "give these events the target `node::MODULE`: {found:#?}"
    );
}

/// Returns the code after the opening parenthesis of each event and span.
fn calls(code: &str) -> impl Iterator<Item = &str> {
    [
        "trace!(", "debug!(", "info!(", "warn!(", "error!(", "_span!(",
    ]
    .into_iter()
    .flat_map(|name| code.split(name).skip(1))
}

fn events() -> BTreeSet<String> {
    let mut modules = BTreeMap::new();
    for (name, directory) in CRATES {
        for Source { path, code, .. } in sources(directory) {
            let path = format!("{name}/{}", path.with_extension("").display());
            modules.insert(path.trim_end_matches("/lib").replace('/', "::"), code);
        }
    }
    let mut events = BTreeSet::new();
    for (module, code) in &modules {
        for arguments in calls(code).map(arguments) {
            let target = match arguments[0].strip_prefix("target: ") {
                Some(value) => literal(value).unwrap_or_else(|| constant(&modules, module, value)),
                None => module,
            };
            let message = arguments.iter().find_map(|argument| literal(argument));
            let message = message.unwrap_or_else(|| panic!("{module}: give each event a message"));
            let message: String = message.split("\\\n").map(str::trim_start).collect();
            events.insert(format!("{target} {message}"));
        }
    }
    events
}

/// Splits a call at the commas outside of strings and brackets, up to its closing parenthesis.
fn arguments(call: &str) -> Vec<&str> {
    let (mut arguments, mut start, mut depth, mut is_quoted) = (Vec::new(), 0, 0, false);
    let mut characters = call.char_indices();
    while let Some((index, character)) = characters.next() {
        match character {
            '\\' => _ = characters.next(),
            '"' => is_quoted = !is_quoted,
            _ if is_quoted => {}
            ',' | ')' if depth == 0 => {
                arguments.push(call[start..index].trim());
                start = index + 1;
                if character == ')' {
                    break;
                }
            }
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth -= 1,
            _ => {}
        }
    }
    arguments
}

fn literal(expression: &str) -> Option<&str> {
    expression.strip_prefix('"')?.strip_suffix('"')
}

/// Returns the value of a constant that `module` defines, or imports from its parent or a sibling.
fn constant<'a>(modules: &'a BTreeMap<String, String>, module: &str, name: &str) -> &'a str {
    let code = &modules[module];
    if let Some((_, rest)) = code.split_once(&format!("const {name}: &str = \"")) {
        return rest.split('"').next().unwrap();
    }
    let imports = code.split("use super").skip(1);
    let import = imports
        .filter_map(|rest| rest.split(';').next())
        .find(|import| import.contains(name))
        .unwrap_or_else(|| panic!("{module}: define {name} here, or import it with `use super::`"));
    let [parent, sibling] = [module, import].map(|path| path.rsplit_once("::").unwrap().0);
    constant(modules, &format!("{parent}{sibling}"), name)
}
