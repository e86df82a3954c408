//! Generates the tables of `docs/reference/config.md` and the keys of `deploy/examples` from the declarations.
//! With `BLESS=1` in the environment, the tests rewrite these files.

use std::fs;
use std::path::Path;

use crate::Role;
use crate::key::{Key, KeyDefault};
use crate::sections::ROOT;

const END_MARKER: &str = "<!-- end of generated text -->";

/// The details of a longer description follow the table, as a paragraph.
const CELL_WORDS_MAX: usize = 29;

const LINE_BYTES_MAX: usize = 120;

#[test]
fn reference_matches_the_declarations() {
    update("docs/reference/config.md", |lines| {
        for (header, keys) in sections(None) {
            let marker = format!(
                "<!-- generated: {} -->",
                header.as_deref().unwrap_or("top level")
            );
            // An empty line follows the marker.
            let start = 2 + lines
                .iter()
                .position(|line| *line == marker)
                .expect(&marker);
            let old = lines[start..]
                .iter()
                .take_while(|line| !line.starts_with("<!--"));
            let end = start + old.count();
            assert_eq!(lines[end], END_MARKER, "after {marker}");
            let mut table = vec![
                "| key | value | default | a change applies | meaning |".to_owned(),
                "|---|---|---|---|---|".to_owned(),
            ];
            let mut notes = Vec::new();
            for key in keys {
                add_rows(key, "", &mut table, &mut notes);
            }
            table.extend(notes);
            table.push(String::new());
            lines.splice(start..end, table);
        }
    });
}

/// The order of an example, its active values and its other comments are written by hand.
#[test]
fn examples_match_the_declarations() {
    for role in [Role::Proxy, Role::Agent] {
        update(&format!("deploy/examples/{role}.toml"), |lines| {
            for (header, keys) in sections(Some(role)) {
                for key in keys {
                    update_example(lines, header.as_deref(), key);
                }
            }
        });
    }
}

/// Checks that `generate` does not change a file, or rewrites it.
fn update(name: &str, generate: impl Fn(&mut Vec<String>)) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../..")
        .join(name);
    let old = fs::read_to_string(&path).unwrap();
    let mut lines = old.lines().map(str::to_owned).collect();
    generate(&mut lines);
    let new = lines.join("\n") + "\n";
    if new != old {
        let may_write = std::env::var_os("BLESS").is_some();
        assert!(
            may_write,
            "{name} is out of date: run `BLESS=1 cargo test -p mesh-config`"
        );
        fs::write(path, new).unwrap();
    }
}

/// The header and keys of each section of one role, or of both. The top level has no header.
fn sections(role: Option<Role>) -> Vec<(Option<String>, Vec<&'static Key>)> {
    let is_used = |key: &&Key| role.is_none() || key.role.is_none() || key.role == role;
    let (tables, top_level): (Vec<_>, Vec<_>) = ROOT
        .keys()
        .iter()
        .filter(is_used)
        .partition(|key| key.shape.is_section());
    let mut sections = vec![(None, top_level)];
    for table in tables {
        let keys = table.shape.keys().iter().filter(is_used);
        sections.push((Some(table.header()), keys.collect()));
    }
    sections
}

fn add_rows(key: &Key, prefix: &str, table: &mut Vec<String>, notes: &mut Vec<String>) {
    let name = format!("{prefix}{}", key.name);
    let is_required = matches!(key.default, KeyDefault::Required);
    assert!(
        !is_required || !key.example.is_empty(),
        "{name} needs an example"
    );
    let mut meaning = key.meaning();
    if meaning.split(' ').count() > CELL_WORDS_MAX
        && let Some((summary, details)) = key.doc.split_once("\n\n")
    {
        let words: Vec<_> = summary.split_whitespace().collect();
        meaning = format!("{} See below.", words.join(" "));
        add_note(&name, details, notes);
    }
    if let Some(which) = key.no_effect {
        meaning = format!("**No effect {which}.** {meaning}");
    }
    let only = key.role.map(|role| format!(" ({role} only)"));
    table.push(format!(
        "| `{name}`{} | {} | {} | {} | {meaning} |",
        only.unwrap_or_default(),
        key.accepts,
        key.default.describe(),
        key.effect.describe()
    ));
    for inner in key.shape.keys() {
        add_rows(inner, &format!("{name}."), table, notes);
    }
}

fn add_note(name: &str, details: &str, notes: &mut Vec<String>) {
    notes.push(String::new());
    let mut line = format!("**`{name}`:**");
    for word in details.split_whitespace() {
        if line.len() + 1 + word.len() > LINE_BYTES_MAX {
            notes.push(std::mem::take(&mut line));
        } else {
            line.push(' ');
        }
        line.push_str(word);
    }
    notes.push(line);
}

/// Updates the comment and the default in the first line of `key`, or adds a line to its section.
fn update_example(lines: &mut Vec<String>, header: Option<&str>, key: &Key) {
    if let Some(outer) = header.filter(|_| key.shape.is_section() && key.example.is_empty()) {
        let header = key.header().replace(
            key.name,
            &format!("{}.{}", outer.trim_matches(['[', ']']), key.name),
        );
        if lines.iter().any(|line| line.ends_with(&header)) {
            for inner in key.shape.keys() {
                update_example(lines, Some(&header), inner);
            }
            return;
        }
    }
    let assignment = format!("{} = ", key.name);
    let (mut current, mut last_of_section, mut found) = (None, None, None);
    for (index, line) in lines.iter().enumerate() {
        let bare = line.strip_prefix("# ").unwrap_or(line);
        if bare.starts_with('[') {
            current = bare.split(' ').next();
        }
        if current == header && (bare.starts_with('[') || bare.contains(" = ")) {
            last_of_section = Some(index);
            found = found.or(bare.starts_with(&assignment).then_some(index));
        }
    }
    let index = found.unwrap_or_else(|| {
        let index = 1 + last_of_section.unwrap_or_else(|| panic!("the example lacks {header:?}"));
        lines.insert(index, format!("# {assignment}{}", key.example));
        index
    });
    let line = &mut lines[index];
    let setting = if let (KeyDefault::Value(value), true) = (&key.default, line.starts_with('#')) {
        format!("# {assignment}{value}")
    } else {
        line.split("  # ").next().unwrap().trim_end().to_owned()
    };
    assert!(!setting.ends_with('='), "{} needs an example", key.name);
    let mut comment = key.summary().replace("`\"", "\"").replace("\"`", "\"");
    if key.accepts.starts_with('"') {
        comment += &format!(": {}", key.accepts);
    }
    *line = format!("{setting:30}  # {comment}");
}
