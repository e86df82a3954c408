//! Follows the guides of the manual with `tests/guides/run`, and checks that it detects a wrong page.

use std::fs;
use std::path::Path;

use anyhow::ensure;
use mesh_harness::programs::{command, run};
use mesh_harness::{Result, binary};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// The pages in these directories continue from the fleet.
const GUIDE_DIRS: [&str; 2] = ["docs/guides", "docs/operate"];

const KUBERNETES: &str = "docs/guides/kubernetes.md";

macro_rules! pages {
    ($($name:ident: $page:literal,)*) => {
        const PAGES: &[&str] = &[$($page),*];
        $(
            #[test]
            fn $name() -> Result {
                follow($page)
            }
        )*
    };
}

pages! {
    first_use_and_200_days: "tests/guides/first-use.md",
    first_week: "tests/guides/first-week.md",
    undo: "tests/guides/undo.md",
    fleet: "docs/start/fleet.md",
    wizard: "docs/start/setup.md",
    access: "docs/guides/access.md",
    certificates: "docs/guides/certificates.md",
    clusters: "docs/guides/clusters.md",
    high_availability: "docs/guides/high-availability.md",
    intercepts: "docs/guides/intercepts.md",
    own_pki: "docs/guides/own-pki.md",
    sessions: "docs/guides/sessions.md",
    ssh_and_ports: "docs/guides/ssh-and-ports.md",
    sso: "docs/guides/sso.md",
    websites: "docs/guides/websites.md",
    workloads: "docs/guides/workloads.md",
    monitoring: "docs/operate/monitoring.md",
    running: "docs/operate/running.md",
    troubleshooting: "docs/operate/troubleshooting.md",
    upgrading: "docs/operate/upgrading.md",
}

#[test]
fn every_guide_has_a_test() -> Result {
    // These hosts have no PowerShell and no cluster. `tests/kubernetes` follows its page. No test follows the page for
    // Windows: `tests/windows` tests the same features with commands of its own.
    const EXEMPT: [&str; 2] = ["docs/guides/windows.md", KUBERNETES];
    for dir in GUIDE_DIRS {
        for entry in fs::read_dir(Path::new(ROOT).join(dir))? {
            let page = format!("{dir}/{}", entry?.file_name().to_string_lossy());
            let is_tested = PAGES.contains(&page.as_str()) || EXEMPT.contains(&page.as_str());
            ensure!(is_tested, "add {page} to `pages!`");
        }
    }
    // Each of its blocks must name the test that runs it.
    run(command("bash")?
        .current_dir(ROOT)
        .args(["tests/guides/run", "--check", KUBERNETES]))?
    .must()
    .map(drop)
}

#[test]
#[cfg_attr(not(feature = "full-depth"), ignore = "takes minutes")]
fn ansible() -> Result {
    follow("tests/guides/ansible.md")
}

#[test]
#[cfg_attr(not(feature = "full-depth"), ignore = "takes minutes")]
fn ansible_takes_over_a_fleet() -> Result {
    follow("tests/guides/ansible-takeover.md")
}

#[test]
fn first_use_needs_five_commands_and_three_more() -> Result {
    let page = fs::read_to_string(Path::new(ROOT).join("docs/start/setup.md"))?;
    let blocks = page.split("```sh\n# On laptop\n").skip(1);
    let counts: Vec<usize> = blocks
        .filter_map(|rest| rest.split_once("```"))
        .map(|(block, _)| {
            let commands = block.split(['\n', '|', ';', '&']);
            commands.filter(|it| !it.trim().is_empty()).count()
        })
        .collect();
    assert_eq!(counts[..2], [5, 3]);
    Ok(())
}

#[test]
fn wrong_pages_fail() -> Result {
    let page = tempfile::NamedTempFile::new()?;
    for (text, reason) in [
        ("```sh\ntrue\n```", "# On HOST"),
        ("```toml\n# On a1\n```", "# On HOST"),
        ("```sh\n# On a9\n```", "unknown host"),
        ("```sh\n# On a1\nfalse\ntrue\n```", "exit status 1"),
        ("```sh\n# On a1\necho ab\n```\n```text\na\n```", "no line"),
        (
            "<!-- test: skip: a reason -->\n```sh\ntrue\n```",
            "no command runs",
        ),
        (
            "<!-- test: retry -->\n```sh\n# On a1\ntrue\n```",
            "after a few seconds",
        ),
        // Only a second run would print the text.
        (
            "```sh\n# On a1\nls /run/seen || touch /run/seen\n```\n```text\n/run/seen\n```",
            "no line",
        ),
        (
            "```sh\n# On a1\nsystemd-run --unit mesh-dead --wait false || true\n```",
            "mesh-dead.service is failed",
        ),
    ] {
        fs::write(page.path(), text)?;
        let (has_passed, output) = run_page(page.path(), 2)?;
        ensure!(!has_passed, "{text}\n{output}");
        ensure!(output.contains(reason), "{text}\n{output}");
    }
    Ok(())
}

fn follow(page: &str) -> Result {
    let (has_passed, output) = run_page(Path::new(page), 60)?;
    ensure!(has_passed, "{output}");
    Ok(())
}

/// Returns whether the page has passed, and the output.
///
/// Each step has a time limit of its own, which may be longer than that of [`run`].
fn run_page(page: &Path, timeout_secs: u32) -> Result<(bool, String)> {
    let output = command("bash")?
        .current_dir(ROOT)
        .env("MESH_TEST_NODE", binary::path()?)
        .args(["tests/guides/run", "--timeout", &timeout_secs.to_string()])
        .arg(page)
        .output()?;
    let text = [output.stdout, output.stderr].concat();
    Ok((
        output.status.success(),
        String::from_utf8_lossy(&text).into_owned(),
    ))
}
