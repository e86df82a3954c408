//! A file with a key or a secret that the user names, or standard input in its place.

use std::io::{self, Read as _};
use std::path::Path;

use certs::PEM_BYTES_MAX;
use mesh_config::input::{Unreadable, read_text_or_pipe};

use super::error::CliError;

/// Returns the name of the file for messages, and its text.
pub(crate) fn read_input(path: &Path) -> Result<(&Path, String), CliError> {
    let (name, text) = if path == Path::new("-") {
        (
            Path::new("standard input"),
            read_standard_input(PEM_BYTES_MAX),
        )
    } else {
        (path, read_text_or_pipe(path, PEM_BYTES_MAX))
    };
    let text = text.map_err(|Unreadable { what, remedy }| {
        let remedy = remedy.unwrap_or_else(|| "check the path and its permissions".into());
        CliError::Usage(format!("{} {what}: {remedy}", name.display()))
    })?;
    Ok((name, text))
}

pub(crate) fn read_standard_input(bytes_max: u64) -> Result<String, Unreadable> {
    let mut bytes = Vec::new();
    let read = io::stdin().take(bytes_max + 1).read_to_end(&mut bytes);
    if read.map_err(mesh_files::read::ReadError::Io)? as u64 > bytes_max {
        return Err(mesh_files::read::ReadError::TooLarge(bytes_max).into());
    }
    Ok(mesh_files::text::decode_text(&bytes)?)
}
