//! Generates the tables of problems and metrics in `docs/reference/metrics.md` from their declarations.
//! With `BLESS=1` in the environment, the test rewrites the page.

use std::fs;
use std::path::Path;

use mesh_api::admin_api::ProblemKind;
use mesh_metrics::{Label, Row, Table};

/// The most values of a label that its cell lists.
const VALUES_MAX: usize = 7;

fn tables() -> impl Iterator<Item = &'static Table> {
    let catalogs = [
        mesh_quic::meter::METRIC_TABLES,
        mesh_link::observe::metrics::METRIC_TABLES,
        mesh_proxy::METRIC_TABLES,
        mesh_pool::metrics::METRIC_TABLES,
    ];
    catalogs.into_iter().flatten()
}

fn label_text(label: &Label) -> String {
    let values = label.values.map(|list| list());
    let listed = values
        .filter(|values| values.len() <= VALUES_MAX)
        .map(|values| format!("`{}`", values.join("`, `")));
    match label.description.or(listed.as_deref()) {
        Some(text) => format!("`{}`: {text}", label.name),
        None => format!("`{}`", label.name),
    }
}

fn metric_row(table: &Table, row: &Row) -> String {
    let declaration = row.declaration;
    let labels: Vec<String> = declaration.labels.iter().map(label_text).collect();
    let meaning = match row.meaning.trim() {
        "" => declaration.help,
        meaning => meaning,
    };
    let role = declaration.role.unwrap_or(table.role);
    let name = declaration.name;
    format!(
        "| `{name}` | {} | {} | {role} | {meaning} |\n",
        row.kind,
        labels.join("; ")
    )
}

fn problem_row(kind: ProblemKind) -> String {
    let role = kind.reporter().as_str();
    format!(
        "| `{}` | {role} | {} |\n",
        kind.as_str(),
        kind.meaning().trim()
    )
}

/// Replaces the rows of the first table after `heading`.
fn replace_rows(page: &mut String, heading: &str, rows: &str) {
    let section = page.find(&format!("# {heading}\n")).expect(heading);
    let rule = "---|\n";
    let start = section + page[section..].find(rule).expect(heading) + rule.len();
    let old = page[start..].split_inclusive('\n');
    let old_bytes: usize = old
        .take_while(|line| line.starts_with('|'))
        .map(str::len)
        .sum();
    page.replace_range(start..start + old_bytes, rows);
}

#[test]
fn the_manual_has_the_declared_metrics_and_problems() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/metrics.md");
    let written = fs::read_to_string(&path).unwrap();
    let mut page = written.clone();
    let problems: String = ProblemKind::with_series().map(problem_row).collect();
    replace_rows(&mut page, "Problems", &problems);
    for heading in tables().map(|table| table.heading) {
        let rows: String = tables()
            .filter(|table| table.heading == heading)
            .flat_map(|table| table.rows.iter().map(move |row| metric_row(table, row)))
            .collect();
        replace_rows(&mut page, heading, &rows);
    }
    if std::env::var_os("BLESS").is_some() {
        return fs::write(path, page).unwrap();
    }
    assert!(
        page == written,
        "docs/reference/metrics.md is out of date: run `BLESS=1 cargo test metric_tables`"
    );
}
