//! A session's block in a hosts file. All bytes outside the block stay as they are.
//!
//! Other programs sort and align the file, and remove its comment lines. Each line of a block therefore names its session.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use mesh_api::workload::{DNS_SETTINGS, HOST_ALIASES, Workload};

use super::isolation::Mode;

pub(super) const PATH: &str = "/etc/hosts";

/// The number of attempts to lock the file, and the pause between them.
const LOCK_ATTEMPTS: u32 = 500;
const LOCK_PAUSE: Duration = Duration::from_millis(20);

/// Follows the first marker if the file had no line end before the block.
const ADDED_LINE_END: &str = " (added a line end)";

/// Prepares a workload for a mode that applies its name settings. As in a pod, aliases precede the names of services.
pub(super) fn accept_pod_names(workload: &mut Workload, mode: Mode) {
    if mode != Mode::Namespace {
        return;
    }
    let aliases = &workload.host_aliases;
    workload.withheld.remove(DNS_SETTINGS);
    workload.withheld.remove(HOST_ALIASES);
    for service in workload
        .services
        .iter_mut()
        .chain(&mut workload.udp_services)
    {
        service.names.retain(|name| !aliases.contains_key(name));
    }
}

/// Returns the bytes to append to `file` for a block with `entries`.
pub(super) fn block(file: &[u8], id: &str, entries: &str) -> String {
    if entries.is_empty() {
        return String::new();
    }
    let (line_end, note) = match file.last() {
        None | Some(b'\n') => ("", ""),
        Some(_) => ("\n", ADDED_LINE_END),
    };
    let entries = tagged(id, entries);
    format!("{line_end}# BEGIN mesh session {id}{note}\n{entries}# END mesh session {id}\n")
}

/// Returns whether the block of a session in this machine's hosts file has `entries`, unchanged.
pub(super) fn has_entries(id: &str, entries: &str) -> bool {
    String::from_utf8_lossy(&fs::read(PATH).unwrap_or_default())
        .contains(&format!("\n{}", tagged(id, entries)))
}

fn tagged(id: &str, entries: &str) -> String {
    entries.replace('\n', &format!(" # mesh session {id}\n"))
}

/// The kinds of lines in a block.
#[derive(PartialEq)]
enum BlockLine {
    Begin { added_line_end: bool },
    Entry,
    End,
}

/// Returns the session that has written `line`, and the kind of the line.
fn parse_line(line: &[u8]) -> Option<(&str, BlockLine)> {
    let words: Vec<_> = str::from_utf8(line).ok()?.split_whitespace().collect();
    match words[..] {
        ["#", "BEGIN", "mesh", "session", id, ref note @ ..] => {
            let added_line_end = !note.is_empty();
            Some((id, BlockLine::Begin { added_line_end }))
        }
        ["#", "END", "mesh", "session", id] => Some((id, BlockLine::End)),
        [.., "#", "mesh", "session", id] => Some((id, BlockLine::Entry)),
        _ => None,
    }
}

/// Returns `file` without the block of a session. Lines that other programs have put into the block stay.
fn without_block(file: &[u8], id: &str) -> Vec<u8> {
    let (mut kept, mut is_inside, mut added_line_end_at) = (Vec::new(), false, None);
    for line in file.split_inclusive(|byte| *byte == b'\n') {
        match parse_line(line).map(|(session, kind)| (session == id, kind)) {
            Some((true, BlockLine::Begin { added_line_end })) => {
                is_inside = true;
                added_line_end_at = added_line_end.then_some(kept.len());
            }
            Some((true, kind)) => is_inside &= kind != BlockLine::End,
            // The next block takes over the added line end.
            Some((false, BlockLine::Begin { .. }))
                if !is_inside && added_line_end_at == Some(kept.len()) =>
            {
                kept.extend([line.trim_ascii_end(), ADDED_LINE_END.as_bytes(), b"\n"].concat());
            }
            // An entry that has lost its comment.
            None if is_inside && line.starts_with(b"127.1.") => {}
            other => {
                is_inside &= other.is_none();
                kept.extend_from_slice(line);
            }
        }
    }
    if added_line_end_at == Some(kept.len()) {
        kept.pop();
    }
    kept
}

/// Returns the id in the markers of a session in the mode "host".
pub(super) fn host_block(id: &str) -> String {
    format!("host-{id}")
}

pub(super) fn is_session_id(id: &str) -> bool {
    id.len() == 8 && id.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns the ids of the sessions in the mode "host" that have a block in `file`.
pub(super) fn host_sessions(file: &[u8]) -> BTreeSet<String> {
    file.split(|byte| *byte == b'\n')
        .filter_map(|line| parse_line(line)?.0.strip_prefix("host-"))
        .filter(|id| is_session_id(id))
        .map(str::to_owned)
        .collect()
}

/// Returns `file` for a network namespace, in which the host's redirects do not apply.
pub(super) fn without_host_blocks(file: Vec<u8>) -> Vec<u8> {
    host_sessions(&file)
        .iter()
        .fold(file, |file, id| without_block(&file, &host_block(id)))
}

/// Follows each entry of a session, and precedes the origin of its services.
pub(super) const ORIGIN_COMMENT: &str = " # mesh ";

/// The entries of this machine's hosts file outside the block of a session, in lower case.
#[derive(Default)]
pub(super) struct OtherEntries {
    /// The addresses and names that the session cannot use.
    pub(super) in_use: BTreeSet<String>,
    /// The names that lead into a session with another agent or identity.
    pub(super) of_other_origins: BTreeSet<String>,
}

impl OtherEntries {
    pub(super) fn read(id: &str, origin: &str, mode: Mode) -> Self {
        let file = fs::read(PATH).unwrap_or_default();
        let file = match mode {
            Mode::Namespace => without_host_blocks(file),
            Mode::Container => without_block(&file, id),
            Mode::Host => without_block(&file, &host_block(id)),
        };
        let mut entries = Self::default();
        for line in String::from_utf8_lossy(&file)
            .to_lowercase()
            .lines()
            .chain(["localhost"])
        {
            let mut words = line
                .split('#')
                .next()
                .unwrap_or_default()
                .split_whitespace()
                .map(str::to_owned);
            entries.in_use.extend(words.next());
            match line.split_once(ORIGIN_COMMENT) {
                None => entries.in_use.extend(words),
                // Both entries lead to the same service, and either session may end first.
                Some((_, other)) if other.split(" # ").next() == Some(origin) => {}
                Some(_) => entries.of_other_origins.extend(words),
            }
        }
        entries
    }
}

/// The hosts file, locked against other sessions. It is changed in place: in a container it is a mount point, and on a
/// host a rename would remove the mounts of other sessions over it, and lose its security label.
pub(super) struct HostsFile {
    _lock: File,
}

impl HostsFile {
    pub(super) async fn lock() -> io::Result<Self> {
        let file = File::options().write(true).open(PATH)?;
        for _ in 0..LOCK_ATTEMPTS {
            match file.try_lock() {
                Ok(()) => return Ok(Self { _lock: file }),
                Err(TryLockError::WouldBlock) => tokio::time::sleep(LOCK_PAUSE).await,
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
        // Every user can hold this lock, which must not prevent the removal of a block.
        Ok(Self { _lock: file })
    }

    /// Replaces the block of a session; without entries, removes it.
    pub(super) fn set_block(self, id: &str, entries: &str) -> io::Result<()> {
        let before = fs::read(PATH)?;
        let mut content = without_block(&before, id);
        let block = block(&content, id, entries);
        if content == before {
            // Appending cannot lose the edit of a program that does not lock the file.
            return File::options()
                .append(true)
                .open(PATH)?
                .write_all(block.as_bytes());
        }
        content.extend(block.bytes());
        // An editor may have replaced the locked file.
        let file = File::options().write(true).open(PATH)?;
        overwrite(&file, &content)?;
        file.sync_data()
    }
}

/// Replaces the content of a file, which is never empty meanwhile.
pub(super) fn overwrite(file: &File, content: &[u8]) -> io::Result<()> {
    // Until the file is cut, empty lines follow the content instead of fragments of old ones.
    let mut padded = content.to_vec();
    padded.resize(content.len().max(file.metadata()?.len() as usize), b'\n');
    file.write_all_at(&padded, 0)?;
    file.set_len(content.len() as u64)
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    hosts_file,
    [
        "127.0.0.1 localhost\n",
        "# BEGIN mesh session host-0123abcd\n127.1.0.1 a\n# END mesh session host-0123abcd\n"
    ],
    |data: &[u8]| {
        let file = without_host_blocks(data.to_vec());
        if !String::from_utf8_lossy(&file).contains("own") {
            let added = block(&file, "own", "127.1.0.2 db\n");
            let edited = [file.as_slice(), added.as_bytes()].concat();
            assert_eq!(without_block(&edited, "own"), file);
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    const ENTRY: &str = "127.1.31.1 db\n";

    #[test]
    fn removing_a_block_restores_every_byte() {
        for file in [
            &b""[..],
            b"\n",
            b"::1 a",
            b"::1 a\r\n",
            b"# \xff\n127.1.0.1 own\n\n",
        ] {
            let changed = [file, block(file, "s1", ENTRY).as_bytes()].concat();
            assert_eq!(without_block(&changed, "s1"), file);
            assert_eq!(without_block(&changed, "s2"), changed);
        }
    }

    #[test]
    fn edits_of_other_programs_stay() {
        let own = block(b"::1 a", "s1", ENTRY);
        let other = block(b"", "s2", ENTRY);
        for (edited, kept) in [
            (format!("{own}::2 b\n"), "::2 b\n"),
            (own.replace("# END", "::2 b\n# END"), "::2 b\n"),
            (
                own.replace("# END mesh session s1\n", &other),
                other.as_str(),
            ),
        ] {
            assert_eq!(
                without_block(format!("::1 a{edited}").as_bytes(), "s1"),
                format!("::1 a\n{kept}").as_bytes()
            );
        }
    }
}
