//! Reads the files that a configuration names, in the encodings that editors and shells write.

use std::fs::{File, Metadata};
use std::io;
use std::path::Path;

use mesh_files::read::{FileKinds, ReadError, read_file, read_open_file};
use mesh_files::text::{EncodingError, decode_lossy, decode_pem, decode_text};
use mesh_os::fs::OtherReaders;
use mesh_proto::remedy::Remedy;

use super::last_read::access;
use super::units::format_size;

/// The largest config file, in bytes: an ingress and a grant for each of 10,000 agents, with 800 bytes for both.
const CONFIG_BYTES_MAX: u64 = 8 << 20;

pub(super) const HUNG: &str = "does not respond";
pub(super) const HUNG_REMEDY: &str = "check its disk, or name a file on another one";

/// A file that could not be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unreadable {
    /// The problem; messages put it after the name of the file.
    pub what: String,
    /// The remedy, unless the path or its permissions are the problem.
    pub remedy: Option<Remedy>,
}

impl Unreadable {
    /// For a file that does not respond, and was not read before.
    pub(super) fn hung() -> Self {
        Self {
            what: HUNG.into(),
            remedy: Some(HUNG_REMEDY.into()),
        }
    }
}

impl From<ReadError> for Unreadable {
    fn from(error: ReadError) -> Self {
        let what = match &error {
            ReadError::Io(error) => describe(error),
            ReadError::TooLarge(bytes_max) => {
                format!(
                    "is over the limit of {} for such a file",
                    format_size(*bytes_max)
                )
            }
            ReadError::NotRegular | ReadError::Pipe | ReadError::NoWriter => error.to_string(),
        };
        Self {
            what,
            remedy: error.remedy().map(Remedy::from),
        }
    }
}

impl From<EncodingError> for Unreadable {
    fn from(error: EncodingError) -> Self {
        Self {
            what: error.to_string(),
            remedy: Some(error.remedy().into()),
        }
    }
}

/// Reads a text file of at most `bytes_max` and decodes it with [`decode_text`].
///
/// # Errors
/// [`Unreadable`].
pub fn read_text(path: &Path, bytes_max: u64) -> Result<String, Unreadable> {
    Ok(decode_text(&read_bounded(path, bytes_max)?)?)
}

/// As [`read_text`], for the file of `--config` and those that it includes.
///
/// # Errors
/// [`Unreadable`].
pub(super) fn read_config(path: &Path) -> Result<String, Unreadable> {
    let read = |path: &Path| match read_file(path, CONFIG_BYTES_MAX, FileKinds::Regular) {
        Err(error @ ReadError::TooLarge(_)) => Err(Unreadable {
            remedy: Some("move parts of it to further files, which `include` names".into()),
            ..error.into()
        }),
        read => Ok(decode_text(&read?)?),
    };
    access(path, read).ok_or_else(Unreadable::hung)?
}

/// Reads a PEM file of at most `bytes_max` and decodes it with [`decode_pem`].
///
/// # Errors
/// [`Unreadable`].
pub fn read_pem(path: &Path, bytes_max: u64) -> Result<Vec<u8>, Unreadable> {
    Ok(decode_pem(&read_bounded(path, bytes_max)?)?)
}

/// Reads a file of at most `bytes_max` and decodes it with [`decode_lossy`].
///
/// # Errors
/// [`Unreadable`], but never for the encoding.
pub fn read_lossy(path: &Path, bytes_max: u64) -> Result<String, Unreadable> {
    Ok(decode_lossy(&read_bounded(path, bytes_max)?))
}

/// As [`read_text`], but also accepts a pipe: shells pass the output of a command as one.
///
/// # Errors
/// [`Unreadable`].
pub fn read_text_or_pipe(path: &Path, bytes_max: u64) -> Result<String, Unreadable> {
    Ok(decode_text(&read_file(path, bytes_max, FileKinds::Any)?)?)
}

/// Returns the error of `decode` for a file that the node only reads later, so that `config check` finds it. That read
/// reports all other faults.
pub(super) fn encoding_error<T>(
    path: &Path,
    bytes_max: u64,
    decode: fn(&[u8]) -> Result<T, EncodingError>,
) -> Option<EncodingError> {
    decode(&read_bounded(path, bytes_max).ok()?).err()
}

/// Reads a regular file of at most `bytes_max`.
///
/// # Errors
/// [`Unreadable`].
pub fn read_bounded(path: &Path, bytes_max: u64) -> Result<Vec<u8>, Unreadable> {
    let read =
        move |path: &Path| read_file(path, bytes_max, FileKinds::Regular).map_err(Unreadable::from);
    access(path, read).ok_or_else(Unreadable::hung)?
}

/// As [`Path::metadata`]. An error is the problem.
pub(super) fn metadata(path: &Path) -> Result<Metadata, String> {
    let read = |path: &Path| path.metadata().map_err(|error| error.to_string());
    access(path, read).ok_or(HUNG)?
}

/// As [`mesh_os::fs::other_readers`]. Also returns `None` after an error, or if the file does not respond.
pub(super) fn other_readers(path: &Path) -> Option<OtherReaders> {
    access(path, |path| mesh_os::fs::other_readers(path).ok()?)?
}

/// Returns `None` if the directory may not be read, or does not respond.
pub(super) fn exists(path: &Path) -> Option<bool> {
    access(path, |path| path.try_exists().ok())?
}

/// The problem of a file that cannot be opened or read.
pub fn describe(error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::NotFound {
        "does not exist".to_owned()
    } else {
        format!("cannot be read: {error}")
    }
}

/// As [`read_bounded`], for a file that is open. An error is the problem.
pub fn read_open(file: &File, bytes_max: u64) -> Result<Vec<u8>, String> {
    read_open_file(file, bytes_max).map_err(|error| Unreadable::from(error).what)
}
