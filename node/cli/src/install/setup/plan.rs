//! What a run does: the files that it needs, what it starts, and what it checks afterwards.

mod change;
mod ports;

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use certs::Credentials;
use mesh_config::join::JoinFile;
use mesh_config::{AdminListen, ConfigFiles, Resolved, Settings, Sources};
use mesh_files::read::FileKinds;
use mesh_io::clock::WallClock;
use mesh_io::message::shell_word;
use mesh_os::fs::Lock;

use self::change::Action;
pub(super) use self::change::Changes;
pub(super) use self::ports::PlannedPort;
use super::checksum;
use super::host::{Ownership, Unit};
use super::stand_ins::StandIns;
use super::verify::Check;
use crate::operate::checks::{Finding, Health};
use crate::terminal::error::{CliError, failed};

/// The size of the largest config file that a node accepts.
const FILE_BYTES_MAX: u64 = 8 << 20;

/// Determines whether a file may be printed, when an existing one can stay, and when it may be replaced. Unless a kind
/// has its own rule, that needs `--replace` and a checksum that fits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Content {
    /// Must be equal.
    Config,
    /// Must be equal, may contain a secret, and gets no checksum.
    Opaque,
    /// May have been renewed.
    Join,
    /// A node's join file that replaces a valid one.
    NewKey,
    /// Like `Join`, for a user. It leaves no copy, because the user's key must not stay on this host.
    Login,
    /// Like `Login`, but always with a new certificate, which replaces an unedited file.
    NewJoin,
    /// May have gained entries, such as grants.
    List,
    /// Like `List`, without a checksum, so that it is never replaced.
    DenyList,
    /// May have gained lines at its end.
    Beginning,
    /// The existing config with a change of single keys. It keeps a checksum that fits.
    Changed,
    /// Like `Changed`, with secrets and without a checksum.
    ChangedSecret,
    /// A file from a follower's copy, which replaces one that differs in any byte.
    Exact,
}

impl Content {
    fn is_secret(self) -> bool {
        matches!(
            self,
            Self::Opaque
                | Self::Join
                | Self::NewKey
                | Self::Login
                | Self::NewJoin
                | Self::ChangedSecret
                | Self::Exact
        )
    }
}

struct PlannedFile {
    path: PathBuf,
    /// `None` if the file must not exist.
    text: Option<String>,
    content: Content,
    owner: Ownership,
}

/// Whether a run ends with the checks of `mesh doctor`, whose errors make it fail.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Doctor {
    /// For a node that is set up. It must reach one of its proxies.
    #[default]
    OfNode,
    /// For a change of a proxy, which works without its peers.
    OfChange,
    Skipped,
}

/// What a run does.
#[derive(Default)]
pub(super) struct Plan {
    /// The main config file of the node. It is empty on a host that has only the signer.
    pub(super) config: PathBuf,
    pub(super) dirs: Vec<(PathBuf, Ownership)>,
    files: Vec<PlannedFile>,
    pub(super) ports: Vec<PlannedPort>,
    /// The admin listeners at which the node may already run, each with a TCP port that it then has. It is empty unless
    /// the plan writes a main config.
    pub(super) own_ports: Vec<(AdminListen, u16)>,
    /// The `HOST:PORT` of this host, which must resolve before its config is written.
    pub(super) own_address: Option<String>,
    pub(super) units: Vec<Unit>,
    /// Whether one of `units` is the node. Otherwise, the node reloads its files.
    pub(super) starts_node: bool,
    /// Whether the proxy becomes a source or a follower, which gives its peers nothing to copy.
    pub(super) changes_role: bool,
    /// Keeps other runs from changing the files that this one has read.
    pub(super) lock: Option<Lock>,
    /// The effects on a running node, as `mesh config check --staged` prints them.
    pub(super) effects: String,
    /// The resulting settings, for the checks that precede the files.
    pub(super) staged: Option<Settings>,
    /// For a removal, these replace the files with errors in each trial.
    pub(super) stand_ins: StandIns,
    /// What a removal reports if the config stays invalid. It is a warning if the node applies the removal anyway. Any
    /// other change needs a valid config.
    pub(super) while_invalid: Option<Finding>,
    pub(super) doctor: Doctor,
    pub(super) checks: Vec<Check>,
    /// Warnings that are printed before the files, which a running node applies at once.
    pub(super) notices: Vec<String>,
    /// What is already known to need attention.
    pub(super) warnings: Vec<Finding>,
    /// Ends the error for a file that differs.
    pub(super) keep_hint: Option<&'static str>,
    /// Follows the commands that copy the files to other proxies.
    pub(super) for_peers: &'static str,
    /// A new password. It is printed as soon as it is written, because no later run can show it.
    pub(super) secret: String,
    /// The end of the output.
    pub(super) next: String,
    /// Whether a dry run prints `next` too.
    pub(super) previews_next: bool,
}

impl Plan {
    pub(super) fn file(&mut self, path: PathBuf, text: &str, content: Content, owner: Ownership) {
        self.files.push(PlannedFile {
            path,
            text: Some(text.to_owned()),
            content,
            owner,
        });
    }

    /// Removes a file from the plan.
    pub(super) fn withdraw(&mut self, path: &Path) {
        self.files.retain(|file| file.path != path);
    }

    /// Plans that a file does not exist.
    pub(super) fn remove(&mut self, path: PathBuf, content: Content) {
        self.files.push(PlannedFile {
            path,
            text: None,
            content,
            owner: Ownership::PRIVATE,
        });
    }

    /// Marks the plan as a removal that a node applies only with a valid config. `subject` is what it removes.
    pub(super) fn mark_as_removal(&mut self, subject: &str) {
        self.while_invalid = Some(Finding::error(
            "config",
            format!("{subject} stays in force while the config is invalid"),
            "correct the errors above; the node then applies the removal",
        ));
    }

    /// Whether a node that rejects its config leaves the change undone.
    pub(super) fn needs_valid_config(&self) -> bool {
        let finding = self.while_invalid.as_ref();
        finding.is_none_or(|finding| finding.state == Health::Error)
    }

    /// Loads a config as the plan would leave it, and writes nothing. `further` is a file that is not in the plan yet.
    pub(super) fn trial(
        &self,
        sources: &Sources,
        further: Option<(&Path, &str)>,
    ) -> Result<Resolved, CliError> {
        let is_kept = |file: &PlannedFile| read(&file.path).is_ok_and(|old| file.is_met_by(&old));
        let changed = self.files.iter().filter(|file| !is_kept(file));
        let texts = changed.map(|file| (&*file.path, file.text.as_deref().unwrap_or_default()));
        let texts = self.stand_ins.texts().chain(texts).chain(further);
        super::load(sources, &ConfigFiles::of_texts(texts))
    }

    /// Compares the files with those that exist. The error names all that are in the way.
    pub(super) fn changes(&self, may_replace: bool) -> Result<Changes, CliError> {
        let mut changes = Changes::new(self.dirs.clone());
        let (mut replaceable, mut edited) = (Vec::new(), Vec::new());
        for file in &self.files {
            let old = match file.path.symlink_metadata() {
                Ok(found) if found.is_file() => read(&file.path)?,
                Ok(_) => {
                    edited.push(file);
                    continue;
                }
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    let action = file
                        .text
                        .as_ref()
                        .map_or(Action::Absent, |_| Action::Create);
                    changes.add(file, action, String::new());
                    continue;
                }
                Err(error) => {
                    return Err(failed(format!(
                        "cannot read {}: {error}",
                        file.path.display()
                    )));
                }
            };
            let keeps_edits = matches!(
                file.content,
                Content::Changed | Content::ChangedSecret | Content::Exact
            );
            if file.is_met_by(&old) {
                changes.add(file, Action::Keep, old);
            } else if !keeps_edits && !checksum::is_unedited(&old) && !file.is_renewal(&old) {
                edited.push(file);
            } else if file.text.is_none() {
                changes.add(file, Action::Remove, old);
            } else if may_replace || keeps_edits || file.content == Content::NewJoin {
                changes.add(file, Action::Replace, old);
            } else {
                replaceable.push(file);
            }
        }
        if replaceable.is_empty() && edited.is_empty() {
            return Ok(changes);
        }
        Err(failed(self.refusal(&replaceable, &edited)))
    }

    fn refusal(&self, replaceable: &[&PlannedFile], edited: &[&PlannedFile]) -> String {
        let mut lines = Vec::from_iter(replaceable.iter().chain(edited).map(|file| {
            let problem = match (&file.text, file.content) {
                (None, _) => "may contain more than this command has written",
                (_, Content::Join | Content::Login) => {
                    "has expired, or has another identity, CA or proxy"
                }
                (_, Content::Changed | Content::ChangedSecret | Content::Exact) => {
                    "is not a regular file"
                }
                _ => "exists and differs from the file that this command would create",
            };
            format!("{} {problem}", file.path.display())
        }));
        let mut remedy = "nothing was changed: ".to_owned();
        if !edited.is_empty() {
            let paths = Vec::from_iter(edited.iter().map(|file| shell_word(&file.path)));
            remedy += &format!(
                "setup never replaces or removes a file that is edited or has no checksum; make your change in {}, or \
                 move that away and ",
                paths.join(" ")
            );
        }
        remedy += "repeat this command";
        if !replaceable.is_empty() {
            remedy += " with --replace, which shows the changes and keeps a copy";
        }
        lines.push(remedy + self.keep_hint.unwrap_or_default());
        lines.join("\n")
    }
}

impl PlannedFile {
    fn is_met_by(&self, whole: &str) -> bool {
        let existing = checksum::strip(whole);
        let Some(text) = self.text.as_deref().map(checksum::strip) else {
            return false;
        };
        match self.content {
            Content::Config
            | Content::Opaque
            | Content::NewKey
            | Content::NewJoin
            | Content::Changed
            | Content::ChangedSecret => existing.lines().eq(text.lines()),
            Content::Exact => self.text.as_deref() == Some(whole),
            Content::Beginning => {
                let beginning = existing.lines().take(text.lines().count());
                beginning.eq(text.lines())
            }
            Content::List | Content::DenyList => {
                let entries: BTreeSet<&str> = existing.lines().collect();
                text.lines().all(|line| entries.contains(line))
            }
            Content::Join | Content::Login => is_same_identity(&self.path, existing, text),
        }
    }

    /// A node writes its renewed join file without a checksum, which is no edit. The node may be moving to another cluster.
    fn is_renewal(&self, existing: &str) -> bool {
        let node = |text: &str| {
            let identity = parse_join(&self.path, text).ok()?.1.identity().clone();
            Some((identity.kind, identity.name))
        };
        matches!(self.content, Content::Join | Content::NewKey)
            && checksum::strip(existing) == existing
            && node(existing).is_some_and(|old| self.text.as_deref().and_then(node) == Some(old))
    }

    /// Returns what the file will contain in place of `old`.
    fn written(&self, old: &str) -> String {
        let text = self.text.as_deref().unwrap_or_default();
        match self.content {
            Content::Opaque | Content::DenyList | Content::ChangedSecret | Content::Exact => {
                text.to_owned()
            }
            Content::Changed if !checksum::is_unedited(old) => checksum::strip(text).to_owned(),
            Content::Config
            | Content::Join
            | Content::NewKey
            | Content::Login
            | Content::NewJoin
            | Content::List
            | Content::Beginning
            | Content::Changed => checksum::add(checksum::strip(text)),
        }
    }
}

pub(super) fn read(path: &Path) -> Result<String, CliError> {
    let bytes =
        mesh_files::read::read_file(path, FILE_BYTES_MAX, FileKinds::Regular).map_err(|error| {
            let error = io::Error::from(error);
            failed(format!("cannot read {}: {error}", path.display()))
        })?;
    mesh_files::text::decode_text(&bytes)
        .map_err(|error| failed(format!("{} {error}: {}", path.display(), error.remedy())))
}

/// Like [`read`], for a file that need not exist.
pub(super) fn read_if_present(path: &Path) -> Result<Option<String>, CliError> {
    match path.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Ok(_) | Err(_) => read(path).map(Some),
    }
}

/// Whether the existing join file is as good as the new one. `path` is that of either.
pub(super) fn is_same_identity(path: &Path, existing: &str, new: &str) -> bool {
    let (Ok((old_file, old)), Ok((new_file, new))) =
        (parse_join(path, existing), parse_join(path, new))
    else {
        return false;
    };
    old.identity() == new.identity()
        && old.has_authorities_of(&new)
        && old.check_time(WallClock::system().tls_time()).is_ok()
        && old_file.proxies == new_file.proxies
}

/// Returns the credentials in a join file, unless it is missing or damaged.
pub(in crate::install) fn installed_credentials(path: &Path) -> Option<Credentials> {
    Some(parse_join(path, &read(path).ok()?).ok()?.1)
}

/// `path` only names the file in errors.
pub(super) fn parse_join(path: &Path, text: &str) -> Result<(JoinFile, Credentials), String> {
    let file = JoinFile::parse(text).map_err(|why| format!("{} {why}", path.display()))?;
    let [ca, cert, key] = [&file.ca, &file.cert, &file.key].map(String::as_bytes);
    let credentials =
        Credentials::from_join_file(path, ca, cert, key).map_err(|error| error.to_string())?;
    Ok((file, credentials))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn plan(dir: &Path, files: &[(&str, &str, Content)]) -> Plan {
        let mut plan = Plan::default();
        for (name, text, content) in files {
            plan.file(dir.join(name), text, *content, Ownership::PRIVATE);
        }
        plan
    }

    #[test]
    fn only_unedited_files_are_replaced_and_all_others_are_named() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, config) = (dir.path(), Content::Config);
        let files = |text| {
            [
                ("a", text, config),
                ("b", text, config),
                ("ca", text, Content::Opaque),
            ]
        };
        plan(dir, &files("old\n"))
            .changes(false)
            .unwrap()
            .write()
            .unwrap();
        fs::write(dir.join("b"), read(&dir.join("b")).unwrap() + "mine\n").unwrap();

        let refusal = |may_replace| {
            let error = plan(dir, &files("new\n"))
                .changes(may_replace)
                .err()
                .unwrap();
            error.to_string().matches("exists and differs").count()
        };
        assert_eq!([refusal(false), refusal(true)], [3, 2]);
        let changes = plan(dir, &files("new\n")[..1]).changes(true).unwrap();
        assert!(changes.report(false).ends_with("  - old\n  + new\n"));
        changes.write().unwrap();
        let texts = ["a", ".a.replaced"].map(|name| read(&dir.join(name)).unwrap());
        assert_eq!(texts, ["new\n", "old\n"].map(checksum::add));
    }

    #[test]
    fn a_change_of_keys_does_not_hide_an_edit() {
        let dir = tempfile::tempdir().unwrap();
        let (path, written) = (dir.path().join("a"), checksum::add("a\n"));
        for (old, is_unedited) in [(written.clone(), true), (written + "mine\n", false)] {
            fs::write(&path, &old).unwrap();
            let plan = plan(dir.path(), &[("a", &(old + "b\n"), Content::Changed)]);
            plan.changes(false).unwrap().write().unwrap();
            assert_eq!(checksum::is_unedited(&read(&path).unwrap()), is_unedited);
        }
    }

    #[test]
    fn failed_write_restores_the_files() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, old) = (dir.path(), checksum::add("old\n"));
        fs::write(dir.join("replaced"), &old).unwrap();
        let files = ["first", "replaced", "second"].map(|name| (name, "new", Content::Config));
        let changes = plan(dir, &files).changes(true).unwrap();
        fs::write(dir.join("second"), "other").unwrap();
        assert!(changes.write().is_err());
        assert_eq!(fs::read_dir(dir).unwrap().count(), 2);
        assert_eq!(read(&dir.join("replaced")).unwrap(), old);
        assert_eq!(read(&dir.join("second")).unwrap(), "other");
    }
}
