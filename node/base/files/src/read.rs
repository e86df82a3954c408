//! Reads a whole file with a size limit, and without blocking on a pipe that has no writer.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::path::Path;
use std::time::Duration;

use mesh_os::fs::{has_writer, is_pipe, set_blocking};

/// How long a named pipe may lack a writer, which a script can start at the same time as this process.
const WRITER_WAIT: Duration = Duration::from_secs(3);

/// The kinds of files that a reader accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKinds {
    /// Only regular files, whose content can be read again.
    Regular,
    /// Also pipes and terminals. A writer may take any time, because it can prompt for a passphrase.
    Any,
}

/// A file was not read. `Display` continues a sentence that begins with the name of the file.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The operating system returned an error.
    #[error("cannot be read: {0}")]
    Io(#[from] io::Error),
    /// The file exceeds this limit, in bytes.
    #[error("is over the limit of {0} bytes")]
    TooLarge(u64),
    /// A regular file is required, and this is a directory, a device or a socket.
    #[error("is not a file")]
    NotRegular,
    /// A regular file is required, and this is a pipe.
    #[error("is a pipe, which can be read only once")]
    Pipe,
    /// No process has the pipe open for writing.
    #[error("is a pipe without a writer")]
    NoWriter,
}

impl ReadError {
    /// The remedy, unless the path or its permissions are the problem.
    #[must_use]
    pub fn remedy(&self) -> Option<&'static str> {
        match self {
            Self::Io(_) | Self::NotRegular => None,
            Self::TooLarge(_) => Some("check that it is the right file, or shorten it"),
            Self::Pipe => Some("save the content in a regular file, and name that"),
            Self::NoWriter => Some("start the program that writes it, or name a regular file"),
        }
    }
}

/// Errors of the system remain. A pipe without a writer has the kind [`ErrorKind::BrokenPipe`].
impl From<ReadError> for io::Error {
    fn from(error: ReadError) -> Self {
        let kind = match error {
            ReadError::Io(error) => return error,
            ReadError::NoWriter => ErrorKind::BrokenPipe,
            ReadError::TooLarge(_) | ReadError::NotRegular | ReadError::Pipe => {
                ErrorKind::InvalidData
            }
        };
        let message = match error.remedy() {
            Some(remedy) => format!("it {error}; {remedy}"),
            None => format!("it {error}"),
        };
        Self::new(kind, message)
    }
}

/// Reads a file of at most `bytes_max`.
///
/// # Errors
/// Returns a [`ReadError`].
pub fn read_file(path: &Path, bytes_max: u64, kinds: FileKinds) -> Result<Vec<u8>, ReadError> {
    // Checked before opening, which would release the waiting writer of a pipe.
    let kind = path.metadata()?.file_type();
    if kinds == FileKinds::Regular && is_pipe(kind) {
        return Err(ReadError::Pipe);
    }
    if kinds == FileKinds::Regular && !kind.is_file() {
        return Err(ReadError::NotRegular);
    }
    let file = open_without_waiting(path)?;
    // A pipe that has replaced the file meanwhile would look empty.
    if kind.is_file() && !file.metadata()?.is_file() {
        return Err(ReadError::NotRegular);
    }
    let mut content = Vec::new();
    if kinds == FileKinds::Any && !kind.is_file() {
        if is_pipe(kind) && !has_writer(&file, WRITER_WAIT, &mut content)? {
            return Err(ReadError::NoWriter);
        }
        set_blocking(&file)?;
    }
    read_rest(&file, content, bytes_max)
}

/// Like [`read_file`], for a regular file that is open.
///
/// # Errors
/// Returns a [`ReadError`].
pub fn read_open_file(file: &File, bytes_max: u64) -> Result<Vec<u8>, ReadError> {
    read_rest(file, Vec::new(), bytes_max)
}

/// Like [`File::open`], which blocks on a pipe until it has a writer.
///
/// # Errors
/// Returns the error of the system.
pub fn open_without_waiting(path: &Path) -> io::Result<File> {
    mesh_os::fs::open_without_waiting(path)
}

fn read_rest(file: &File, mut content: Vec<u8>, bytes_max: u64) -> Result<Vec<u8>, ReadError> {
    file.take(bytes_max.saturating_add(1))
        .read_to_end(&mut content)?;
    if content.len() as u64 > bytes_max {
        return Err(ReadError::TooLarge(bytes_max));
    }
    Ok(content)
}
