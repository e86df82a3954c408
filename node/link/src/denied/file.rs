//! Writes new entries to the file of `tls.deny`. It writes in place, which preserves owner, mode and links, and the
//! entries of concurrent writers.

use std::fs::OpenOptions;
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::path::Path;

use certs::{Identity, format_utc};
use mesh_config::input::read_text;
use mesh_config::{DenyEntry, DenyList, LINES_FILE_BYTES_MAX};
use mesh_proto::name::Cluster;

/// The size from which nothing is added, in bytes. A larger file than the config accepts would prevent the next
/// start; the margin is for concurrent writers.
const FULL_BYTES: u64 = LINES_FILE_BYTES_MAX - (128 << 10);

/// What `issued-before` does to a file that has another time for the same identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Repetition {
    /// The existing line gets the later of the two times.
    MovesTime,
    /// Proxies up to version 0.4.0 do this, and report a peer that has other lines.
    AddsLine,
}

#[derive(Debug, Clone)]
pub(super) struct NewLine {
    pub(super) entry: DenyEntry,
    /// The entry as the operator has written it.
    pub(super) text: String,
    pub(super) repetition: Repetition,
}

/// Writes the lines that the file lacks. Blocks.
pub(super) fn save(path: &Path, lines: &[NewLine], cluster: &Cluster) -> io::Result<()> {
    let mut listed = read(path, cluster)?;
    for NewLine {
        entry,
        text,
        repetition,
    } in lines
    {
        if let (DenyEntry::IssuedBefore(who, time), Repetition::MovesTime) = (entry, repetition) {
            let has_line = listed.includes(&DenyEntry::IssuedBefore(who.clone(), i64::MIN));
            if has_line && !listed.includes(entry) {
                move_time(path, who, *time, cluster)?;
                listed = read(path, cluster)?;
            }
            if listed.includes(entry) {
                continue;
            }
        }
        if listed.entries.insert(entry.clone()) {
            append(path, text)?;
        }
    }
    Ok(())
}

/// Returns the valid entries of the file. Blocks.
pub(super) fn read(path: &Path, cluster: &Cluster) -> io::Result<DenyList> {
    let text = read_text(path, LINES_FILE_BYTES_MAX)
        .map_err(|error| io::Error::other(format!("it {}", error.what)))?;
    let entries = text
        .lines()
        .filter_map(|line| parse(line, cluster))
        .collect();
    Ok(DenyList {
        file: None,
        entries,
    })
}

fn parse(line: &str, cluster: &Cluster) -> Option<DenyEntry> {
    DenyEntry::parse(line.split('#').next()?, cluster).ok()
}

fn append(path: &Path, line: &str) -> io::Result<()> {
    let mut file = OpenOptions::new().read(true).append(true).open(path)?;
    let length = file.metadata()?.len();
    if length >= FULL_BYTES {
        return Err(io::Error::other("it is close to its limit of 1 MiB"));
    }
    let existing = certs::read_open_file(&file, LINES_FILE_BYTES_MAX)?;
    let written = file.write_all(&certs::encode_appended_line(&existing, line));
    written.and_then(|()| file.sync_data()).inspect_err(|_| {
        // A part of the line would be invalid, or deny something else. The next attempt would take a whole one as saved.
        let _ = mesh_os::fs::truncate_appended(&file, path, length);
    })
}

/// Overwrites an earlier time of `who`. All times have the same length, so nothing else moves.
fn move_time(path: &Path, who: &Identity, time: i64, cluster: &Cluster) -> io::Result<()> {
    let mut file = OpenOptions::new().read(true).write(true).open(path)?;
    let mut bytes = certs::read_open_file(&file, LINES_FILE_BYTES_MAX)?;
    // This skips a byte order mark, and the zeros of UTF-16.
    let is_character = |byte: &u8| matches!(byte, 1..=0x7f);
    let mut offset = 0;
    for line in bytes.split_inclusive_mut(|byte| *byte == b'\n') {
        let text = String::from_iter(line.iter().copied().filter(is_character).map(char::from));
        if let Some(DenyEntry::IssuedBefore(other, old)) = parse(&text, cluster)
            && other == *who
            && old < time
            && let Some(start) = text.find(&format_utc(old))
        {
            let before = line.to_vec();
            let places = line
                .iter_mut()
                .filter(|byte| is_character(byte))
                .skip(start);
            for (place, new) in places.zip(format_utc(time).bytes()) {
                *place = new;
            }
            let mut write = |line: &[u8]| {
                file.seek(SeekFrom::Start(offset))?;
                file.write_all(line)?;
                file.sync_data()
            };
            return write(line).inspect_err(|_| drop(write(&before)));
        }
        offset += line.len() as u64;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const EARLY: &str = "user:al issued-before 2026-01-01T00:00:00Z";
    const LATE: &str = "user:al issued-before 2027-12-31T23:59:59Z";

    /// Returns whether `text` was saved in a file with `before`, and the file.
    fn saved(before: &[u8], text: &str, repetition: Repetition) -> (bool, String) {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, before).unwrap();
        let cluster = "example.com".parse().unwrap();
        let (entry, text) = (parse(text, &cluster).unwrap(), text.to_owned());
        let result = save(
            file.path(),
            &[NewLine {
                entry,
                text,
                repetition,
            }],
            &cluster,
        );
        (
            result.is_ok(),
            certs::decode_text(&fs::read(&file).unwrap()).unwrap(),
        )
    }

    #[test]
    fn an_entry_has_one_line_in_any_encoding() {
        let others = format!("# {EARLY}\n{}\n", EARLY.replace("al", "bo"));
        for (before, text, after) in [
            ("", "serial 4f", "serial 4f\n"),
            ("# comment", "serial 4f", "# comment\nserial 4f\n"),
            ("# serial 4f\n", "serial 4f", "# serial 4f\nserial 4f\n"),
            ("serial 4F # lost\n", "serial 4f", "serial 4F # lost\n"),
            (EARLY, LATE, LATE),
            (LATE, EARLY, LATE),
            (
                &format!("{others} {EARLY} # café\nuser:c\n"),
                LATE,
                &format!("{others} {LATE} # café\nuser:c\n"),
            ),
        ] {
            let marked = format!("\u{feff}{}", before.replace('\n', "\r\n"));
            let utf16 =
                |order: fn(u16) -> [u8; 2]| Vec::from_iter(marked.encode_utf16().flat_map(order));
            for bytes in [
                before.as_bytes(),
                marked.as_bytes(),
                &utf16(u16::to_le_bytes),
                &utf16(u16::to_be_bytes),
            ] {
                let (is_saved, file) = saved(bytes, text, Repetition::MovesTime);
                assert!(is_saved);
                assert_eq!(file.replace('\r', "").trim_start(), after, "{bytes:?}");
            }
        }
    }

    #[test]
    fn beside_earlier_versions_each_time_has_a_line() {
        let (_, file) = saved(EARLY.as_bytes(), LATE, Repetition::AddsLine);
        assert_eq!(file, format!("{EARLY}\n{LATE}\n"));
    }

    #[test]
    fn the_file_stays_within_its_limit() {
        let full = "#".repeat((1 << 20) - 4);
        assert!(saved(full.as_bytes(), "user:al", Repetition::MovesTime) == (false, full));
    }
}
