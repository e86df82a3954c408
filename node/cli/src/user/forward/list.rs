//! The forwards of a command: its arguments, and the lines of its files.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use mesh_config::input::{Unreadable, read_text_or_pipe};
use mesh_proto::target::{IpProtocol, TOTAL_PORTS_MAX};
use mesh_user::spec::{ForwardSpec, Local};

use crate::terminal::error::CliError;

/// The largest file of forwards: 256 bytes for each port of a command.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The most errors that are shown. A wrong file has one in each line.
const ERRORS_MAX: usize = 20;

/// Returns the forwards of the arguments and then those of the files, or all errors.
pub(super) fn read(arguments: &[String], files: &[PathBuf]) -> Result<Vec<ForwardSpec>, CliError> {
    let mut list = ForwardList::default();
    for text in arguments {
        if let Err(error) = list.add(text) {
            list.errors.push(error);
        }
    }
    for path in files {
        list.add_file(path);
    }
    if let Some(path) = files.first()
        && list.forwards.is_empty()
        && list.errors.is_empty()
    {
        list.errors.push(format!(
            "--file {}: has no forward; write one per line, as 5432:a1/10.0.0.7:5432",
            path.display()
        ));
    }
    list.finish().map_err(CliError::Usage)
}

#[derive(Default)]
struct ForwardList {
    forwards: Vec<ForwardSpec>,
    ports: usize,
    locals: BTreeSet<(IpProtocol, Local)>,
    errors: Vec<String>,
}

impl ForwardList {
    fn add(&mut self, text: &str) -> Result<(), String> {
        let range = text
            .parse::<ForwardSpec>()
            .map_err(|error| error.to_string())?;
        self.ports += usize::from(range.ports);
        // `finish` reports this once, with the total.
        if self.ports > TOTAL_PORTS_MAX {
            return Ok(());
        }
        for (local, _) in range.each_port().filter(|_| !range.has_free_port()) {
            let local = local.address().map_or(local, Local::Tcp);
            if !self.locals.insert((range.protocol(), local.clone())) {
                return Err(format!(
                    "`{text}`: the local side {local} is used twice: give each forward its own, or port 0"
                ));
            }
        }
        self.forwards.push(range);
        Ok(())
    }

    fn add_file(&mut self, path: &Path) {
        let name = path.display();
        let text = match read_text_or_pipe(path, FILE_BYTES_MAX) {
            Ok(text) => text,
            Err(Unreadable { what, remedy }) => {
                let remedy = remedy.unwrap_or_else(|| "check the path and its permissions".into());
                self.errors.push(format!("--file {name}: {what}; {remedy}"));
                return;
            }
        };
        for (number, line) in (1_usize..).zip(text.lines()) {
            let forward = without_comment(line).trim();
            if !forward.is_empty()
                && let Err(mut error) = self.add(forward)
            {
                if forward.contains([' ', '\t', '"', '\'', ',', ';']) {
                    error += "; a line has one forward, without quotes, separators or options";
                }
                self.errors.push(format!("{name}:{number}: {error}"));
            }
        }
    }

    fn finish(mut self) -> Result<Vec<ForwardSpec>, String> {
        let count = self.errors.len();
        if count > ERRORS_MAX {
            self.errors.truncate(ERRORS_MAX);
            self.errors.push(format!("and {} more", count - ERRORS_MAX));
        }
        if self.ports > TOTAL_PORTS_MAX {
            self.errors.push(format!(
                "the forwards have {} ports, and one command has at most {TOTAL_PORTS_MAX}: start several",
                self.ports
            ));
        }
        if self.errors.is_empty() {
            Ok(self.forwards)
        } else {
            Err(self.errors.join("\nerror: "))
        }
    }
}

/// Removes the comment. After `unix:`, it needs a space before it, because a path may contain `#`.
fn without_comment(line: &str) -> &str {
    let mut starts = line.match_indices('#').map(|(at, _)| &line[..at]);
    starts
        .find(|start| !start.contains("unix:") || start.ends_with(char::is_whitespace))
        .unwrap_or(line)
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    forward_line,
    [
        "5432:a1/db.test:5432 # a",
        "[::1]:53-54:a1.test/udp:192.0.2.1:53-54",
        "unix:/a#b:a1/service:web"
    ],
    |text: &str| {
        if let Ok(range) = without_comment(text).trim().parse::<ForwardSpec>() {
            assert_eq!(range.to_string().parse().ok(), Some(range));
        }
    }
);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// Returns the forwards of the arguments and of a file `forwards` with these bytes.
    fn list(arguments: &[&str], file: &[u8]) -> Result<Vec<String>, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("forwards");
        std::fs::write(&path, file).unwrap();
        let arguments: Vec<String> = arguments.iter().map(ToString::to_string).collect();
        let forwards = read(&arguments, &[path]).map_err(|error| error.to_string())?;
        Ok(forwards.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn files_are_read_as_editors_save_them() {
        for file in [
            "1-2:a1/db:1-2\n1:a1/udp:dns:53\n",
            "1-2:a1/db:1-2\n1:a1/udp:dns:53",
            "\u{feff}1-2:a1/db:1-2\r\n1:a1/udp:dns:53\r\n",
            "1-2:a1/db:1-2\r1:a1/udp:dns:53\r",
            "\n \t1-2:a1/db:1-2\u{a0}\n \n\n1:a1/udp:dns:53  \n\n",
            "# Büro\n1-2:a1/db:1-2 # unix:/a #\n  #3:a1/db:3\n1:a1/udp:dns:53#dns\n",
        ] {
            assert_eq!(
                list(&[], file.as_bytes()).unwrap(),
                ["localhost:1-2:a1/db:1-2", "localhost:1:a1/udp:dns:53"],
                "{file:?}"
            );
        }
    }

    #[test]
    fn a_path_keeps_its_number_sign() {
        let forwards = list(&["0:a1/db:1", "0:a1/db:2"], b"unix:/a#1:a1/unix:/b#2 # db");
        assert_eq!(
            forwards.unwrap(),
            [
                "localhost:0:a1/db:1",
                "localhost:0:a1/db:2",
                "unix:/a#1:a1/unix:/b#2"
            ]
        );
    }

    #[test]
    fn errors_name_the_file_and_the_line() {
        let (large, wrong) = (vec![b'#'; (1 << 20) + 1], b"x\n".repeat(25));
        for (file, words) in [
            (
                &b"# a\r\n\r\n80:a1\r\n"[..],
                "forwards:3: `80:a1`: the target is missing",
            ),
            (
                b"1-5:a1/db:1\n5-6:a1/db:1",
                "forwards:2: `5-6:a1/db:1`: the local side 127.0.0.1:5 is used twice",
            ),
            (b"1:a1/udp:a:1\n1:a1/udp:b:1", "used twice"),
            (b"1:a1/db:1 2:a1/db:2", "a line has one forward"),
            (b"\"1:a1/db:1\"", "without quotes"),
            (b"--socks 1080", "or options"),
            (b"", "forwards: has no forward"),
            (b"# 1:a1/db:1\n", "forwards: has no forward"),
            (b"\xff\xfe1\0:", "save it as UTF-8"),
            (
                b"1:a1/db:1\n# B\xfcro",
                "line 2 has a character of another encoding",
            ),
            (&large[..], "forwards: is over the limit"),
            (&wrong[..], "\nerror: and 5 more"),
        ] {
            let error = list(&[], file).unwrap_err();
            assert!(error.contains(words), "no `{words}` in: {error}");
        }
    }

    #[test]
    fn a_long_line_has_a_short_error() {
        let error = list(&[], &b"x".repeat(1_000_000)).unwrap_err();
        assert!(error.len() < 1200, "{} bytes", error.len());
    }

    #[test]
    fn a_command_has_at_most_4096_ports() {
        let file = b"1-1024:a1/a:1\n1025-2048:a1/a:1\n1-1024:a1/udp:a:1\n1025-2048:a1/udp:a:1";
        assert_eq!(list(&[], file).unwrap().len(), 4);
        let error = list(&["0:a1/a:1"], file).unwrap_err();
        assert!(
            error.contains("have 4097 ports, and one command has at most 4096"),
            "{error}"
        );
    }
}
