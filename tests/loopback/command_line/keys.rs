//! No message repeats a private key that was given in the wrong place.

use std::fs;

use anyhow::ensure;
use mesh_harness::processes::Fleet;
use mesh_harness::{Result, binary};

#[test]
fn a_misplaced_key_is_not_printed() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let key = fs::read_to_string(fleet.dir().join("a1.key"))?;
    let lines = Vec::from_iter(key.lines().filter(|line| !line.starts_with('-')));
    for value in [key.clone(), key.replace('\n', " "), lines.concat()] {
        for (variable, line) in [
            ("MESH__JOIN", "--role agent"),
            ("MESH__JOIN", "share --help"),
            ("MESH__TLS__KEY", "doctor --json"),
            ("MESH__NAME", "config check"),
            ("MESH_IDENTITY", "ssh-config a1"),
            ("UNUSED", "doctor --config=VALUE"),
            ("UNUSED", "--role VALUE"),
            ("UNUSED", "setup agent --dir a --allow a:1 -- VALUE"),
            ("UNUSED", "config check --role agent --set tls.deny=a1.key"),
        ] {
            let output = binary::command(fleet.dir(), &[])?
                .args(line.split(' ').map(|word| word.replace("VALUE", &value)))
                .env(variable, &value)
                .output()?;
            let text = String::from_utf8([output.stdout, output.stderr].concat())?;
            let is_printed = |line: &&str| text.contains(&line[..line.len().min(16)]);
            ensure!(
                !text.is_empty() && !lines.iter().any(is_printed),
                "{variable}, {line}: {text}"
            );
        }
    }
    Ok(())
}
