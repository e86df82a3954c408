//! The file of `log.file`, whose size is bounded.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

/// The suffix of the older file. logrotate appends numbers or dates, so it neither creates nor removes this name, and
/// its usual pattern `*.log` does not match it.
const OLDER: &str = ".overflow";

/// Appends to a file. When that is full, it becomes `FILE.overflow`, and a new one begins.
///
/// Each write adds all its bytes or none, and the write after a failure tries everything again. Other programs may
/// move, delete or empty the file.
#[derive(Debug)]
pub struct LogFile {
    path: PathBuf,
    bytes_max: u64,
    /// The open file and its size.
    open: Option<(File, u64)>,
}

impl LogFile {
    /// The first write creates the file and its directory, for this account alone.
    #[must_use]
    pub fn new(path: PathBuf, bytes_max: u64) -> Self {
        Self {
            path,
            bytes_max,
            open: None,
        }
    }

    /// The path of the current file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    fn reopen(&self) -> io::Result<(File, u64)> {
        let file = open_or_create(&self.path, OpenOptions::new().append(true))?;
        let size = file.metadata()?.len();
        Ok((file, size))
    }

    /// On Windows, a file that is open for appending cannot be shortened.
    fn open_to_shorten(&self) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).open(&self.path)
    }

    /// Creates the file with the mode and the group of `older`, so that a log shipper can still read it. Returns
    /// whether it has them.
    fn create_like(&self, older: &Path) -> io::Result<bool> {
        let old = fs::metadata(older)?;
        let file = mesh_os::fs::create_private(&self.path)?;
        mesh_os::fs::copy_access(&file, older, &old)?;
        // The group has no rights if it is another one.
        Ok(file.metadata()?.permissions() == old.permissions())
    }

    fn rotate(&self) -> io::Result<()> {
        let mut older = self.path.clone();
        older.as_mut_os_string().push(OLDER);
        let older = older.as_path();
        if fs::rename(&self.path, older).is_ok() {
            // After an error, as on a full disk, a copy would fail too, and the older lines would be lost.
            let has_lost_group = matches!(self.create_like(older), Ok(false));
            if !has_lost_group || fs::rename(older, &self.path).is_err() {
                return Ok(());
            }
        }
        // The file must stay: this account may not give its group to a new one, or a viewer on Windows prevents the
        // rename.
        let mut current = self.open_to_shorten()?;
        // The newest lines matter most, so the file is emptied even without a copy.
        let _ = open_or_create(older, OpenOptions::new().write(true).truncate(true))
            .and_then(|mut older| io::copy(&mut current, &mut older));
        current.set_len(0)
    }
}

impl Write for LogFile {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        let added = lines.len() as u64;
        if added > self.bytes_max {
            return Err(ErrorKind::FileTooLarge.into());
        }
        let is_unchanged = |size| fs::metadata(&self.path).is_ok_and(|found| found.len() == size);
        let (mut file, mut size) = match self.open.take() {
            Some((file, size)) if is_unchanged(size) => (file, size),
            Some(_) | None => self.reopen()?,
        };
        if size + added > self.bytes_max {
            drop(file);
            self.rotate()?;
            (file, size) = self.reopen()?;
        }
        if let Err(error) = file.write_all(lines) {
            // A full disk may have taken a part of a line.
            let _ = self.open_to_shorten().and_then(|file| file.set_len(size));
            return Err(error);
        }
        self.open = Some((file, size + added));
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn open_or_create(path: &Path, options: &OpenOptions) -> io::Result<File> {
    match options.open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let is_missing = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.exists();
            if let Some(directory) = path.parent().filter(is_missing) {
                mesh_os::fs::create_private_dir_all(directory)?;
            }
            mesh_os::fs::create_private(path)?;
            options.open(path)
        }
        // Windows reports a lack of rights.
        Err(error) if error.kind() == ErrorKind::PermissionDenied && path.is_dir() => {
            Err(ErrorKind::IsADirectory.into())
        }
        opened => opened,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

    use super::*;

    fn write(log: &mut LogFile, lines: &[&str]) {
        for line in lines {
            log.write_all(line.as_bytes()).unwrap();
        }
    }

    fn read(path: impl AsRef<Path>) -> String {
        fs::read_to_string(path).unwrap()
    }

    #[test]
    fn one_older_file_is_kept_and_both_are_private() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log/mesh.log");
        write(&mut LogFile::new(path.clone(), 4), &["a\n", "b\n", "c\n"]);
        // The size of the file counts after a restart.
        write(&mut LogFile::new(path.clone(), 4), &["d\n", "e\n"]);
        let older = dir.path().join("log/mesh.log.overflow");
        assert_eq!([read(&older), read(&path)], ["c\nd\n", "e\n"]);
        assert_eq!(fs::read_dir(dir.path().join("log")).unwrap().count(), 2);
        for file in [path, older] {
            assert_eq!(file.metadata().unwrap().permissions().mode() & 0o077, 0);
        }
    }

    #[test]
    fn the_archives_of_another_program_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str| dir.path().join(name);
        // Nothing shows who has written this file before the start.
        fs::write(file("log.1"), "a\n").unwrap();
        let mut log = LogFile::new(file("log"), 4);
        write(&mut log, &["b\n", "c\n", "d\n", "e\n", "f\n"]);
        let contents = ["log.1", "log.overflow", "log"].map(|name| read(file(name)));
        assert_eq!(contents, ["a\n", "d\ne\n", "f\n"]);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);
    }

    #[test]
    fn a_rotation_keeps_the_mode_and_the_group() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = LogFile::new(dir.path().join("log"), 4);
        write(&mut log, &["a\n"]);
        fs::set_permissions(log.path(), fs::Permissions::from_mode(0o640)).unwrap();
        // Only root may choose any group. Other accounts test the mode alone.
        let _ = std::os::unix::fs::chown(log.path(), None, Some(4));
        let access = |log: &LogFile| {
            let metadata = log.path().metadata().unwrap();
            (metadata.mode(), metadata.gid())
        };
        let before = access(&log);
        write(&mut log, &["b\n", "c\n"]);
        assert_eq!(read(log.path()), "c\n");
        assert_eq!(access(&log), before);
    }

    #[test]
    fn the_file_stays_bounded_if_it_cannot_be_renamed() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("log.overflow")).unwrap();
        let mut log = LogFile::new(dir.path().join("log"), 4);
        write(&mut log, &["a\n", "b\n", "c\n"]);
        assert!(log.write_all(b"too long\n").is_err());
        assert_eq!(read(log.path()), "c\n");
    }

    #[test]
    fn writing_continues_after_a_failure_and_after_a_removal() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = LogFile::new(dir.path().join("log"), 100);
        fs::create_dir(log.path()).unwrap();
        assert!(log.write_all(b"a\n").is_err());
        fs::remove_dir(log.path()).unwrap();
        write(&mut log, &["b\n"]);
        fs::remove_file(log.path()).unwrap();
        write(&mut log, &["c\n"]);
        assert_eq!(read(log.path()), "c\n");
    }
}
