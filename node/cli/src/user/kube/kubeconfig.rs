//! Merges a context into a kubeconfig. Like `kubectl config`, it keeps all other values, but not comments.
//!
//! The file can be YAML or JSON, in UTF-8 or UTF-16. It is written in UTF-8 with the mode 0600, and with its aliases
//! expanded. As for kubectl, only the first YAML document and the last value of a repeated key count. Later documents
//! stay unchanged. If the rewrite would drop a value that kubectl ignores, as after `cat a b > config`, the old text is
//! first saved as `config.backup-1`, or under the next free number.

mod document;
mod yaml;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use certs::atomic::{self, Durability, FileAccess};
use mesh_config::input::read_bounded;
use serde_json::{Map, Value, json};
use tempfile::TempPath;

use self::document::KubeconfigDocument;
use crate::terminal::error::CliError;
use crate::terminal::print::remark;

const SELECTION: &str = "current-context";

/// The size limit of a kubeconfig, in bytes.
const FILE_BYTES_MAX: u64 = 16 << 20;

const BACKUPS_MAX: u32 = 100;
const LINKS_MAX: usize = 40;
const LOCK_ATTEMPTS_MAX: u32 = 30;
const LOCK_RETRY: Duration = Duration::from_millis(100);

/// A context, with its cluster and its user.
#[derive(Debug)]
pub(super) struct Context {
    pub(super) name: String,
    pub(super) server: String,
    /// `None` if the ingress has a certificate of another authority.
    pub(super) trust: Option<ProxyTrust>,
    /// `None` keeps that of an earlier login.
    pub(super) namespace: Option<String>,
    pub(super) exec: Value,
}

/// How kubectl verifies the certificate of a proxy.
#[derive(Debug)]
pub(super) struct ProxyTrust {
    /// PEM in Base64.
    pub(super) authorities: String,
    pub(super) server_name: String,
}

/// Returns the files that kubectl reads, in the order of their precedence. There is at least one.
pub(super) fn files(named: Option<&Path>) -> Result<Vec<PathBuf>, CliError> {
    if let Some(path) = named {
        return Ok(vec![path.to_owned()]);
    }
    let listed = std::env::var_os("KUBECONFIG").unwrap_or_default();
    let listed = std::env::split_paths(&listed).filter(|path| !path.as_os_str().is_empty());
    let mut files: Vec<_> = listed.collect();
    if files.is_empty() {
        let home = mesh_os::kubectl::home().ok_or_else(|| {
            CliError::Usage("no kubeconfig is named: write --kubeconfig FILE, or set HOME".into())
        })?;
        files.push(home.join(".kube").join("config"));
    }
    Ok(files)
}

/// Stores `context` in the first of `files` that has one of its entries, because a copy in an earlier file would hide
/// the user's settings. Returns that file. The first existing file gets a new context, and always the selection.
pub(super) async fn store<'a>(
    files: &'a [PathBuf],
    context: &Context,
) -> Result<&'a Path, CliError> {
    let failed = |path: &Path, error: anyhow::Error| {
        CliError::Failed(format!("{}: {error:#}", path.display()))
    };
    let existing = files.iter().find(|path| path.exists());
    let first = existing.or(files.first());
    let first = first.ok_or_else(|| CliError::Usage("no kubeconfig is named".into()))?;
    let mut previous = None;
    for file in files {
        if let Ok(config) = read(file).and_then(|text| parse(&text)) {
            context
                .check_name(&config)
                .map_err(|error| failed(file, error))?;
            if previous.is_none() && context.has_entry_in(&config) {
                previous = Some(file);
            }
        }
    }
    let path = previous.unwrap_or(first);
    let select = |config: &mut Map<String, Value>| {
        config.insert(SELECTION.into(), json!(context.name));
    };
    let stored = update(path, |config| {
        if path == first {
            select(config);
        }
        context.merge_into(config)
    });
    stored.await.map_err(|error| failed(path, error))?;
    // A rewrite would cost that file its comments, and it may be read-only.
    let is_selected = read(first)
        .and_then(|text| parse(&text))
        .is_ok_and(|config| config.get(SELECTION) == Some(&json!(context.name)));
    if !is_selected {
        let selected = update(first, |config| {
            select(config);
            Ok(())
        });
        selected.await.map_err(|error| failed(first, error))?;
    }
    Ok(path)
}

impl Context {
    /// The name of its cluster and of its user.
    fn entry_name(&self) -> String {
        format!("mesh:{}", self.name)
    }

    fn has_entry_in(&self, config: &Map<String, Value>) -> bool {
        let has = |list: &str, name: &str| {
            let entries = config.get(list).and_then(Value::as_array);
            entries.is_some_and(|entries| entries.iter().any(|entry| entry["name"] == name))
        };
        let name = self.entry_name();
        has("contexts", &self.name) || has("clusters", &name) || has("users", &name)
    }

    /// Rejects a context of the same name that no login has written.
    fn check_name(&self, config: &Map<String, Value>) -> anyhow::Result<()> {
        let contexts = config.get("contexts").and_then(Value::as_array);
        let is_foreign = |entry: &Value| {
            entry["name"] == self.name && entry["context"]["cluster"] != self.entry_name()
        };
        ensure!(
            !contexts.is_some_and(|contexts| contexts.iter().any(is_foreign)),
            "the context {} exists, and belongs to another cluster: choose a name with --context",
            self.name
        );
        Ok(())
    }

    fn merge_into(&self, config: &mut Map<String, Value>) -> anyhow::Result<()> {
        self.check_name(config)?;
        let name = self.entry_name();
        let cluster = entry(config, "cluster", &name)?;
        cluster.insert("server".into(), self.server.as_str().into());
        if let Some(trust) = &self.trust {
            // kubectl rejects both beside the data.
            cluster.remove("certificate-authority");
            cluster.remove("insecure-skip-tls-verify");
            cluster.insert(
                "certificate-authority-data".into(),
                json!(trust.authorities),
            );
            cluster.insert("tls-server-name".into(), json!(trust.server_name));
        } else if cluster.remove("tls-server-name").is_some() {
            cluster.remove("certificate-authority-data");
        }

        entry(config, "user", &name)?.insert("exec".into(), self.exec.clone());

        let context = entry(config, "context", &self.name)?;
        context.insert("cluster".into(), json!(name));
        context.insert("user".into(), json!(name));
        if let Some(namespace) = &self.namespace {
            context.insert("namespace".into(), json!(namespace));
        }
        Ok(())
    }
}

/// Returns the settings of the cluster, user or context `name`, which it adds if necessary.
fn entry<'a>(
    config: &'a mut Map<String, Value>,
    kind: &str,
    name: &str,
) -> anyhow::Result<&'a mut Map<String, Value>> {
    let invalid = || anyhow!("`{kind}s` is not a list of {kind}s: correct the file");
    let list = config.entry(format!("{kind}s")).or_insert(Value::Null);
    if list.is_null() {
        *list = json!([]);
    }
    let list = list.as_array_mut().ok_or_else(invalid)?;
    let index = list.iter().position(|entry| entry["name"] == name);
    let entry = match index {
        Some(index) => &mut list[index],
        None => list.push_mut(json!({ "name": name })),
    };
    let settings = &mut entry[kind];
    if settings.is_null() {
        *settings = json!({});
    }
    settings.as_object_mut().ok_or_else(invalid)
}

async fn update(
    path: &Path,
    edit: impl FnOnce(&mut Map<String, Value>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let file = follow_links(path)?;
    let directory = file.parent().context("is not a file")?;
    mesh_os::fs::create_private_dir_all(directory).context("cannot create its directory")?;
    let _lock = lock(path).await?;
    let old_text = read(&file)?;
    let mut document = KubeconfigDocument::parse(&old_text)?;
    edit(&mut document.config)?;
    let text = document.to_text()?;
    // Under sudo, the file must keep its owner.
    let old = file.metadata();
    let access = old
        .as_ref()
        .map_or(FileAccess::Private, FileAccess::PrivateToOwnerOf);
    if document.omits_values {
        let backup = back_up(&file, &old_text, access)?;
        remark(&format!(
            "note: {} has values that kubectl ignores, such as those of a repeated key: they remain only in {}\n",
            path.display(),
            backup.display()
        ));
    }
    atomic::write(&file, text.as_bytes(), access, Durability::Content)
        .context("cannot write it; name another file with --kubeconfig")
}

/// Writes `text` to a new file beside `file`, and returns its path.
fn back_up(file: &Path, text: &str, access: FileAccess<'_>) -> anyhow::Result<PathBuf> {
    let backup = (1..=BACKUPS_MAX)
        .map(|number| file.with_added_extension(format!("backup-{number}")))
        .find(|path| path.symlink_metadata().is_err())
        .context("has too many backups beside it: remove some")?;
    atomic::write(&backup, text.as_bytes(), access, Durability::Content)
        .context("cannot write its backup; name another file with --kubeconfig")?;
    Ok(backup)
}

fn parse(text: &str) -> anyhow::Result<Map<String, Value>> {
    Ok(KubeconfigDocument::parse(text)?.config)
}

/// A missing file is empty.
fn read(path: &Path) -> anyhow::Result<String> {
    if matches!(path.try_exists(), Ok(false)) {
        return Ok(String::new());
    }
    ensure!(
        path.is_file(),
        "is not a regular file: name one with --kubeconfig"
    );
    let bytes = read_bounded(path, FILE_BYTES_MAX).map_err(|error| anyhow!(error.what))?;
    document::decode(bytes)
}

/// Returns the absolute path of the file behind `path`, which need not exist.
fn follow_links(path: &Path) -> anyhow::Result<PathBuf> {
    let mut path = std::path::absolute(path)?;
    for _ in 0..LINKS_MAX {
        match fs::read_link(&path) {
            Ok(target) => path = path.with_file_name("").join(target),
            Err(_) => return Ok(path),
        }
    }
    bail!("has too many symbolic links")
}

/// Creates the lock file that kubectl uses. Dropping the result removes it.
async fn lock(path: &Path) -> anyhow::Result<TempPath> {
    let lock = std::path::absolute(path)?.with_added_extension("lock");
    for _ in 0..LOCK_ATTEMPTS_MAX {
        match File::create_new(&lock) {
            Ok(_) => return Ok(TempPath::try_from_path(lock)?),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                tokio::time::sleep(LOCK_RETRY).await;
            }
            Err(error) => bail!(
                "cannot create {}: {error}; name another file with --kubeconfig",
                lock.display()
            ),
        }
    }
    bail!(
        "another program has locked it: try again, or remove {} if none is running",
        lock.display()
    )
}

#[cfg(test)]
mod tests;
