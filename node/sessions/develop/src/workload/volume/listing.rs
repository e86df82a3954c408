//! Lists a directory in parts.

use std::io::ErrorKind;
use std::path::Path;

use cap_std::fs::{Dir, Metadata};
use mesh_sftp::{SftpError, exact_text};
use russh_sftp::protocol::{File as Entry, FileAttributes};

use super::attributes::describe;

/// The size at which a part ends, in bytes. sshfs accepts packets of 128 KiB.
const PART_BYTES: usize = 64 << 10;

/// The encoded size of an entry without its name, in bytes.
const ENTRY_BYTES: usize = 40;

pub(super) struct Listing(Box<dyn Iterator<Item = Result<Entry, SftpError>> + Send>);

impl Listing {
    pub(super) fn open(root: &Dir, path: &Path) -> Result<Self, SftpError> {
        let own = root.metadata(path)?;
        let dots = [".", ".."].map(|name| Ok(entry(name, Some(&own))));
        let entries = root.read_dir(path)?.filter_map(|found| {
            let (name, file) = match found {
                Ok(found) => (found.file_name(), found.metadata()),
                Err(error) => return Some(Err(error.into())),
            };
            match file {
                // The entry was removed meanwhile.
                Err(error) if error.kind() == ErrorKind::NotFound => None,
                _ => Some(Ok(entry(
                    exact_text(Path::new(&name)).ok()?,
                    file.as_ref().ok(),
                ))),
            }
        });
        Ok(Self(Box::new(dots.into_iter().chain(entries.fuse()))))
    }

    /// Fails with [`SftpError::EOF`] after the last part.
    pub(super) fn next_part(&mut self) -> Result<Vec<Entry>, SftpError> {
        let (mut part, mut bytes) = (Vec::new(), 0);
        while bytes < PART_BYTES
            && let Some(entry) = self.0.next().transpose()?
        {
            bytes += ENTRY_BYTES + entry.filename.len() + entry.longname.len();
            part.push(entry);
        }
        if part.is_empty() {
            return Err(SftpError::EOF);
        }
        Ok(part)
    }
}

/// `file` is `None` if it cannot be examined, like a mount whose server has failed. The entry then has no type, so the
/// session does not cache its attributes.
fn entry(name: &str, file: Option<&Metadata>) -> Entry {
    let unknown = FileAttributes {
        permissions: Some(0),
        ..FileAttributes::default()
    };
    Entry {
        attrs: file.map_or(unknown, |file| describe(file, None)),
        ..Entry::dummy(name)
    }
}
