//! Finds the places at which the content of a directory is mounted again, as by `subPath` in Kubernetes.

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

/// The mounts of this process, in the order in which they cover each other. procfs would neither decode their paths,
/// nor accept one that is not UTF-8.
pub(super) struct MountTable(Vec<Mount>);

struct Mount {
    device: Vec<u8>,
    /// The mounted directory, as a path in its file system.
    source: PathBuf,
    place: PathBuf,
}

impl MountTable {
    /// The table is empty on a system without `/proc`.
    pub(super) fn read() -> io::Result<Self> {
        match std::fs::read("/proc/self/mountinfo") {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self(Vec::new())),
            text => Ok(Self::parse(&text?)),
        }
    }

    fn parse(text: &[u8]) -> Self {
        let mounts = text.split(|byte| *byte == b'\n').filter_map(|line| {
            let mut fields = line.split(|byte| *byte == b' ').skip(2);
            Some(Mount {
                device: fields.next()?.to_vec(),
                source: decode(fields.next()?),
                place: decode(fields.next()?),
            })
        });
        Self(mounts.collect())
    }

    /// Returns the paths outside `directory` that show a part of it, or of a mount below it. It must contain no link.
    pub(super) fn other_places(&self, directory: &Path) -> Vec<PathBuf> {
        let own = self
            .0
            .iter()
            .filter_map(|mount| Some((mount, directory.strip_prefix(&mount.place).ok()?)))
            .max_by_key(|(mount, _)| mount.place.as_os_str().len())
            .map(|(mount, rest)| (&mount.device, mount.source.join(rest)));
        let below = self
            .0
            .iter()
            .filter(|mount| mount.place.starts_with(directory))
            .map(|mount| (&mount.device, mount.source.clone()));
        let mut places = Vec::new();
        for (device, source) in own.into_iter().chain(below) {
            for mount in self.0.iter().filter(|mount| mount.device == *device) {
                if mount.source.starts_with(&source) {
                    places.push(mount.place.clone());
                } else if let Ok(rest) = source.strip_prefix(&mount.source) {
                    places.push(mount.place.join(rest));
                }
            }
        }
        places.retain(|place| !place.starts_with(directory));
        places
    }
}

/// The kernel writes white space and backslashes as `\` and three octal digits.
fn decode(mut field: &[u8]) -> PathBuf {
    let mut bytes = Vec::new();
    while let Some((first, rest)) = field.split_first() {
        let escaped = rest
            .get(..3)
            .filter(|_| *first == b'\\')
            .and_then(|digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok());
        bytes.push(escaped.unwrap_or(*first));
        field = if escaped.is_some() { &rest[3..] } else { rest };
    }
    OsString::from_vec(bytes).into()
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    mount_table,
    [
        "1 0 8:1 / / rw\n2 1 8:1 /data/a /mnt/a\\040b rw\n",
        "1 0 0:1 \\777 /data\\"
    ],
    |data: &[u8]| {
        let places = MountTable::parse(data).other_places(Path::new("/data"));
        assert!(places.iter().all(|place| !place.starts_with("/data")));
        let escaped = data
            .iter()
            .flat_map(|byte| format!("\\{byte:03o}").into_bytes());
        assert_eq!(
            decode(&Vec::from_iter(escaped)).into_os_string().into_vec(),
            data
        );
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_mounts_of_a_directory_are_found() {
        let table = MountTable::parse(
            br"1 0 0:1 / / rw - overlay a rw
2 1 8:1 /pods/data /my\040data rw - ext4 a rw
3 1 8:1 /pods/data/conf /etc/web rw - ext4 a rw
4 1 8:1 /pods/database /db rw - ext4 a rw
5 1 8:1 / /host rw - ext4 a rw
6 2 0:9 / /my\040data/cache rw - tmpfs a rw
7 1 0:9 /a /cache rw - tmpfs a rw
",
        );
        let mut places = table.other_places(Path::new("/my data"));
        places.sort();
        places.dedup();
        assert_eq!(
            places,
            ["/cache", "/etc/web", "/host/pods/data"].map(PathBuf::from)
        );
    }
}
