//! Finds the files and directories whose changes can make a path refer to other contents.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ffi::OsString;
use std::fs;
use std::path::{Component, Path, PathBuf};

use mesh_io::disk;

/// The most links that are followed from one path.
const LINKS_MAX: usize = 40;

/// The events of one file or directory that matter. Its own move or removal always does.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Interest {
    /// The entries of this directory that are watched files, links on the way to one, or missing.
    pub(super) names: BTreeSet<OsString>,
    /// Writes matter: to this file, or to the config files of this directory.
    pub(super) is_read: bool,
}

impl Interest {
    pub(super) fn merge(&mut self, other: Self) {
        self.names.extend(other.names);
        self.is_read |= other.is_read;
    }
}

/// Returns the interests for `files`, by paths without links, and whether a file did not respond. Examines each
/// directory and link once.
pub(super) fn interests(files: &BTreeSet<PathBuf>) -> (BTreeMap<PathBuf, Interest>, bool) {
    let mut resolver = Resolver::default();
    let found = disk::try_each(&Vec::from_iter(files.iter().cloned()), move |file| {
        resolver.add(file);
        std::mem::take(&mut resolver.interests)
    });
    let is_interrupted = found.contains(&None);
    let mut interests = BTreeMap::<PathBuf, Interest>::new();
    for (path, interest) in found.into_iter().flatten().flatten() {
        interests.entry(path).or_default().merge(interest);
    }
    (interests, is_interrupted)
}

#[derive(Clone)]
enum Entry {
    Link(PathBuf),
    Plain,
    Missing,
}

#[derive(Clone, Default)]
struct Resolver {
    entries: HashMap<PathBuf, Entry>,
    interests: BTreeMap<PathBuf, Interest>,
}

impl Resolver {
    fn add(&mut self, path: &Path) {
        // A relative path follows the working directory when that is moved.
        let Ok(path) = std::path::absolute(path) else {
            return;
        };
        let mut at = PathBuf::from("/");
        let mut ahead = steps(&path);
        let mut links = 0;
        while let Some(step) = ahead.pop_front() {
            if step == ".." {
                at.pop();
                continue;
            }
            let next = at.join(&step);
            match self.entry(&next) {
                Entry::Link(target) if links < LINKS_MAX => {
                    links += 1;
                    self.interest(&at).names.insert(step);
                    if target.is_absolute() {
                        at = PathBuf::from("/");
                    }
                    let mut expanded = steps(&target);
                    expanded.append(&mut ahead);
                    ahead = expanded;
                }
                Entry::Link(_) | Entry::Missing => {
                    self.interest(&at).names.insert(step);
                    return;
                }
                Entry::Plain => {
                    if ahead.is_empty() {
                        self.interest(&at).names.insert(step);
                    }
                    at = next;
                }
            }
        }
        self.interest(&at).is_read = true;
    }

    fn entry(&mut self, path: &Path) -> Entry {
        if let Some(known) = self.entries.get(path) {
            return known.clone();
        }
        let entry = match fs::read_link(path) {
            Ok(target) => Entry::Link(target),
            Err(_) if path.exists() => {
                // A directory reports its own move, so that a busy parent such as /tmp causes no events.
                self.interest(path);
                Entry::Plain
            }
            Err(_) => Entry::Missing,
        };
        self.entries.insert(path.to_owned(), entry.clone());
        entry
    }

    fn interest(&mut self, path: &Path) -> &mut Interest {
        self.interests.entry(path.to_owned()).or_default()
    }
}

fn steps(path: &Path) -> VecDeque<OsString> {
    path.components()
        .filter_map(|component| match component {
            Component::Normal(name) => Some(name.to_owned()),
            Component::ParentDir => Some("..".into()),
            Component::Prefix(_) | Component::RootDir | Component::CurDir => None,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// Describes the interests in and below `root`: a star marks those that are read.
    fn described(root: &Path, file: &str) -> Vec<String> {
        let describe = |(path, interest): (PathBuf, Interest)| {
            let path = path.strip_prefix(root).ok()?.display();
            let star = if interest.is_read { "*" } else { "" };
            let names = Vec::from_iter(interest.names).join(std::ffi::OsStr::new(" "));
            Some(format!("{path}{star}[{}]", names.display()))
        };
        let (all, _) = interests(&[root.join(file)].into());
        all.into_iter().filter_map(describe).collect()
    }

    /// Kubernetes mounts a secret in this way: `tls.crt` is a link through `..data`, which is replaced.
    #[test]
    fn links_and_missing_entries_are_watched_by_name() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        fs::create_dir_all(root.join("secret/..1")).unwrap();
        fs::write(root.join("secret/..1/tls.crt"), "").unwrap();
        symlink("..1", root.join("secret/..data")).unwrap();
        symlink("..data/tls.crt", root.join("secret/tls.crt")).unwrap();
        symlink(root.join("secret"), root.join("current")).unwrap();
        symlink("loop", root.join("loop")).unwrap();
        assert_eq!(
            described(&root, "current/tls.crt"),
            [
                "[current]",
                "secret[..data tls.crt]",
                "secret/..1[tls.crt]",
                "secret/..1/tls.crt*[]"
            ]
        );
        assert_eq!(described(&root, "secret/new/a"), ["[]", "secret[new]"]);
        assert_eq!(described(&root, "secret/../a"), ["[a]", "secret[]"]);
        assert_eq!(described(&root, "secret"), ["[secret]", "secret*[]"]);
        assert_eq!(described(&root, "loop"), ["[loop]"]);
    }
}
