//! Files that releases wrote, in `tests/fixtures`. If a test fails, change the program, not the sample.

use std::fs;
use std::path::Path;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::binary;
use mesh_harness::command_line::{checked, exits};

/// Copies a directory of samples. `to` replaces the `--dir` with which they were written.
fn restore(samples: &Path, to: &Path) -> Result {
    let from = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures");
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from.join(samples))? {
        let entry = entry?;
        let copy = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            restore(&samples.join(entry.file_name()), &copy)?;
        } else {
            let text = fs::read_to_string(entry.path())?;
            fs::write(copy, text.replace("/srv/mesh", &to.to_string_lossy()))?;
        }
    }
    Ok(())
}

#[test]
fn a_stored_flag_is_found() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    restore(Path::new("v0_3/flag"), dir)?;
    let mut command = binary::command(dir, &["session", "flag", "--identity", "alice.join"])?;
    command
        .env("XDG_STATE_HOME", dir)
        .env("XDG_RUNTIME_DIR", dir);
    // Under sudo, sessions ignore these directories.
    command.env_remove("SUDO_UID");
    assert_eq!(checked(&command.output()?, 0)?.0, "alice-nwfuc6fs\n");
    Ok(())
}

#[test]
fn a_login_by_single_sign_on_is_listed() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    restore(Path::new("v0_4/login"), dir)?;
    let mut command = binary::command(dir, &["login", "--list", "--json"])?;
    command.env("XDG_CONFIG_HOME", dir).env_remove("SUDO_UID");
    let list: serde_json::Value = serde_json::from_str(&checked(&command.output()?, 0)?.0)?;
    assert_eq!(list[0]["user"], "sso-bob");
    assert_eq!(list[0]["groups"][0], "ops");
    assert_eq!(list[0]["address"], "https://proxy.example.com");
    Ok(())
}

/// Runs a command, which must succeed and print all `parts`.
fn prints(dir: &Path, line: &str, parts: &[&str]) -> Result {
    let (output, _) = exits(dir, &Vec::from_iter(line.split(' ')), 0)?;
    ensure!(
        parts.iter().all(|part| output.contains(part)),
        "{line}: {output}"
    );
    Ok(())
}

/// Restores the configs of a proxy and an agent. Certificates expire, so they are not among the samples.
fn restore_setup(samples: &str) -> Result<tempfile::TempDir> {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    restore(Path::new(samples), dir)?;
    prints(dir, "certs init --cluster example.com", &[])?;
    for (role, name) in [("proxy", "proxy-1"), ("agent", "a1")] {
        fs::create_dir_all(dir.join("state").join(name))?;
        fs::write(dir.join(format!("state/{name}/denied.txt")), "")?;
        let bundle = format!(
            "certs bundle {role} {name} --proxy 127.0.0.1:7443 --output state/{name}/{name}.join"
        );
        prints(dir, &bundle, &[])?;
    }
    Ok(temporary)
}

#[test]
fn the_files_of_setup_are_loaded_and_extended() -> Result {
    let temporary = restore_setup("v0_3/setup")?;
    let dir = temporary.path();
    let parts = [
        "dial_needs_grant = true",
        "user:admin",
        "app.example.com",
        "ops@example.com",
    ];
    prints(dir, "config show --config proxy-1.toml", &parts)?;
    prints(dir, "config show --config a1.toml", &["127.0.0.1:22"])?;
    let add = "setup site www.example.com --agent a1 --target service:web --dir . --dry-run";
    prints(dir, add, &["shared/site-www.example.com.toml"])
}

#[test]
fn the_checksums_and_records_of_setup_are_understood() -> Result {
    let temporary = restore_setup("v0_4/setup")?;
    let dir = temporary.path();
    prints(
        dir,
        "config show --config proxy-1.toml",
        &["service:sso", "group:ops", "user:carol"],
    )?;
    // Setup removes only a file whose checksum matches.
    prints(
        dir,
        "setup site app.example.com --remove --dir . --dry-run",
        &["would remove"],
    )?;
    // Only the record shows that the rule for 127.0.0.1:5432 belongs to the service.
    prints(
        dir,
        "setup allow db --remove --dir . --dry-run",
        &[r#"+ allow = ["127.0.0.1:22", "10.0.0.7:22"]"#],
    )
}
