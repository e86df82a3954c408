//! docs/reference/library.md links every program in `library/examples/`, and shows only code of these programs.

mod programs;

use std::fs;
use std::path::Path;

#[test]
fn the_page_links_every_example_and_shows_only_their_code() {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let page = fs::read_to_string(package.join("../docs/reference/library.md")).unwrap();
    let mut programs = Vec::new();
    for entry in fs::read_dir(package.join("library/examples")).unwrap() {
        let entry = entry.unwrap();
        let link = format!(
            "](../../node/library/examples/{})",
            entry.file_name().display()
        );
        assert!(
            page.contains(&link),
            "docs/reference/library.md lacks {link}"
        );
        programs.push(fs::read_to_string(entry.path()).unwrap());
    }
    let blocks: Vec<_> = page.split("```rust\n").skip(1).collect();
    assert!(!blocks.is_empty());
    for block in blocks {
        let code = block.split("```").next().unwrap();
        assert!(
            programs.iter().any(|program| program.contains(code)),
            "no file in node/library/examples contains this code of docs/reference/library.md:\n{code}"
        );
    }
}

#[test]
fn the_server_and_the_client_have_at_most_50_lines() {
    for name in ["server", "client"] {
        let path = format!("{}/library/examples/{name}.rs", env!("CARGO_MANIFEST_DIR"));
        assert!(fs::read_to_string(path).unwrap().lines().count() <= 50);
    }
}
