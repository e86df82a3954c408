//! Reads the files that a configuration names, in the encodings that editors and shells write.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use certs::{EncodingError, decode_pem, decode_text};

use super::units::format_size;

/// A file that could not be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Unreadable {
    /// The problem; messages put it after the name of the file.
    pub(crate) what: String,
    /// The remedy, unless the path or its permissions are the problem.
    pub(crate) remedy: Option<&'static str>,
}

impl From<String> for Unreadable {
    fn from(what: String) -> Self {
        Self { what, remedy: None }
    }
}

impl From<EncodingError> for Unreadable {
    fn from(error: EncodingError) -> Self {
        Self {
            what: error.to_string(),
            remedy: Some(error.remedy()),
        }
    }
}

/// Reads a text file of at most `bytes_max` and decodes it with [`decode_text`].
///
/// # Errors
/// [`Unreadable`].
pub(crate) fn read_text(path: &Path, bytes_max: u64) -> Result<String, Unreadable> {
    Ok(decode_text(&read_bounded(path, bytes_max)?)?)
}

/// Reads a PEM file of at most `bytes_max` and decodes it with [`decode_pem`].
///
/// # Errors
/// [`Unreadable`].
pub(crate) fn read_pem(path: &Path, bytes_max: u64) -> Result<Vec<u8>, Unreadable> {
    Ok(decode_pem(&read_bounded(path, bytes_max)?)?)
}

/// As [`read_text`], but also accepts a pipe: shells pass the output of a command as one.
///
/// # Errors
/// [`Unreadable`].
pub(crate) fn read_text_or_pipe(path: &Path, bytes_max: u64) -> Result<String, Unreadable> {
    Ok(decode_text(&read_any(path, bytes_max)?)?)
}

/// Reads a file, or returns the problem: "does not exist", "cannot be read: …", "is over the limit of
/// …".
pub(crate) fn read_bounded(path: &Path, bytes_max: u64) -> Result<Vec<u8>, String> {
    // Opening a pipe blocks until it has a writer, and a device may be endless.
    if !std::fs::metadata(path)
        .map_err(|error| describe(&error))?
        .is_file()
    {
        return Err("is not a file".to_owned());
    }
    read_any(path, bytes_max)
}

/// The problem of a file that cannot be opened or read.
pub(crate) fn describe(error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::NotFound {
        "does not exist".to_owned()
    } else {
        format!("cannot be read: {error}")
    }
}

fn read_any(path: &Path, bytes_max: u64) -> Result<Vec<u8>, String> {
    read_open(
        File::open(path).map_err(|error| describe(&error))?,
        bytes_max,
    )
}

/// As [`read_bounded`], for a file that is open.
pub(crate) fn read_open(file: File, bytes_max: u64) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    file.take(bytes_max + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| describe(&error))?;
    if u64::try_from(bytes.len()).unwrap_or(u64::MAX) > bytes_max {
        return Err(format!(
            "is over the limit of {} for such a file",
            format_size(bytes_max)
        ));
    }
    Ok(bytes)
}
