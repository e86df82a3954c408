//! The program suggests commands with the name under which it was started.

use std::os::unix::fs::symlink;
use std::process::Command;

use anyhow::{Context as _, ensure};
use mesh_harness::command_line::{checked, mode};
use mesh_harness::{Result, binary};
use tempfile::TempDir;

/// Returns the first line in which a text calls the program `node`.
fn former(text: &str) -> Option<&str> {
    let marks = [
        "`node ",
        "`node`",
        "next: node ",
        "  node -",
        "  node f",
        "  node t",
        "# node",
        "_node",
        "Usage: node",
    ];
    text.lines()
        .find(|line| marks.iter().any(|mark| line.contains(mark)))
}

#[test]
fn every_text_has_the_name_of_the_link() -> Result {
    let dir = TempDir::new()?;
    let link = dir.path().join("mesh");
    symlink(binary::path()?, &link)?;
    let run = |args: &[&str], code: i32| -> Result<(String, String)> {
        let output = Command::new(&link)
            .args(args)
            .current_dir(dir.path())
            .env("XDG_CONFIG_HOME", binary::NO_CONFIG_HOME)
            .env_remove("RUST_LOG")
            .output()?;
        let (stdout, stderr) = checked(&output, code)?;
        for text in [&stdout, &stderr] {
            ensure!(former(text).is_none(), "mesh {args:?}: {:?}", former(text));
        }
        Ok((stdout, stderr))
    };
    let (version, _) = run(&["--version"], 0)?;
    ensure!(version.starts_with("mesh "), "{version}");
    let (help, _) = run(&["--help"], 0)?;
    ensure!(
        help.contains("Usage: mesh") && help.contains("`mesh certs bundle`"),
        "{help}"
    );
    for args in [
        &["forward", "--help"][..],
        &["tunnel", "upsert", "--help"],
        &["config", "schema"],
        &["config", "init", "agent"],
        &["config", "init", "proxy", "--output", "proxy.toml"],
        &["certs", "init", "--cluster", "example.com"],
        &["certs", "issue", "agent", "a1"],
        &[
            "certs", "bundle", "agent", "a2", "--proxy", "p1", "--output", "a2.join",
        ],
        &["certs", "bundle", "agent", "a3", "--proxy", "p1"],
        &["completions", "bash"],
        &["completions", "zsh"],
        &["completions", "fish"],
    ] {
        run(args, 0)?;
    }
    for args in [
        &["--role", "agent"][..],
        &["certs", "fly"],
        &["certs", "show", "nowhere.pem"],
        &["forward", "1:a1/h:1", "--proxy", "p1"],
    ] {
        let code = if args[1] == "show" { 1 } else { 2 };
        run(args, code)?;
    }
    for file in ["proxy.toml", "a2.join"] {
        let text = std::fs::read_to_string(dir.path().join(file))?;
        ensure!(former(&text).is_none(), "{file}: {:?}", former(&text));
        ensure!(text.contains("mesh "), "{text}");
    }

    run(&["manual", "man/man1"], 0)?;
    let pages = dir.path().join("man/man1");
    for (page, text) in [
        ("mesh.1", "certs bundle"),
        ("mesh-forward.1", "ProxyCommand"),
        ("mesh-forward.1", ".SH EXAMPLES\n.nf\n  mesh forward"),
        ("mesh-tunnel-upsert.1", "connections"),
    ] {
        let page = std::fs::read_to_string(pages.join(page))?;
        ensure!(page.contains(text) && former(&page).is_none(), "{page}");
    }
    Ok(())
}

#[test]
fn node_names_itself_in_commands_and_leaves_values_unchanged() -> Result {
    const NOTE: &str = "run `mesh status`";
    let dir = TempDir::new()?;
    let link = dir.path().join("node");
    symlink(binary::path()?, &link)?;
    let run = |line: &str, code: i32| -> Result<(String, String)> {
        let output = Command::new(&link)
            .args(line.split(' '))
            .current_dir(dir.path())
            .env("XDG_CONFIG_HOME", binary::NO_CONFIG_HOME)
            .output()?;
        checked(&output, code)
    };
    run("certs init --cluster example.com", 0)?;
    run("certs bundle proxy p1 --output p1.join", 0)?;
    let config = format!(
        "join = 'p1.join'\n[[site]]\nname = 'a.example.com'\nagent = 'a1'\ntarget = 'service:web'\n\
         response_headers = {{ x-note = '{NOTE}' }}\n"
    );
    std::fs::write(dir.path().join("p1.toml"), config)?;
    for line in [
        "config show --config p1.toml",
        "config show --json --config p1.toml",
    ] {
        let (shown, _) = run(line, 0)?;
        ensure!(shown.contains(NOTE), "{shown}");
    }

    let (_, error) = run("config check --role agent", 2)?;
    ensure!(error.contains("`node certs issue`"), "{error}");
    let (_, error) = run("forward 1:a1/h:1 --proxy p1", 2)?;
    ensure!(error.contains("`node login ADDRESS`"), "{error}");
    Ok(())
}

/// `deploy/install` installs manual pages and completions where `man` and the shells look for them.
#[test]
fn manual_and_completions_are_installed() -> Result {
    let dir = TempDir::new()?;
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/install");
    let output = Command::new(script)
        .arg(binary::path()?)
        .env("DESTDIR", dir.path())
        .output()?;
    checked(&output, 0)?;
    let share = dir.path().join("usr/share");
    let zsh = ["site-functions", "vendor-completions"].map(|folder| share.join("zsh").join(folder));
    let zsh = zsh.iter().find(|folder| folder.exists());
    for (file, text) in [
        (share.join("man/man1/mesh.1"), ".SH SYNOPSIS"),
        (share.join("man/man1/mesh-certs-bundle.1"), ".SH SYNOPSIS"),
        (share.join("bash-completion/completions/mesh"), "_mesh()"),
        (
            zsh.context("no folder of zsh")?.join("_mesh"),
            "#compdef mesh",
        ),
        (
            share.join("fish/vendor_completions.d/mesh.fish"),
            "complete -c mesh",
        ),
    ] {
        let content = std::fs::read_to_string(&file).with_context(|| file.display().to_string())?;
        ensure!(content.contains(text), "{}: {content}", file.display());
        ensure!(mode(&file)? == 0o644, "{}", file.display());
    }
    Ok(())
}
