//! Adds a context to a kubeconfig, with `kubectl config`.
//!
//! kubectl changes a copy, which then replaces the file. On the file itself, a failure would leave half a context, and
//! concurrent logins would lose each other's entries. kubectl would also shorten the path of a plugin beside the file
//! to its bare name, and later search for that in the `PATH`.

mod kubectl;

use std::fs::{self, File};
use std::io;
use std::path::{MAIN_SEPARATOR, Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use mesh_config::input::read_bounded;
use mesh_files::atomic::{self, Durability, FileAccess};
use serde_json::Value;
use tempfile::TempPath;

use self::kubectl::KubectlConfig;
use super::credential::{self, Plugin};
use crate::terminal::error::CliError;

const SELECTION: &str = "current-context";

/// The size limit of a kubeconfig, in bytes.
const FILE_BYTES_MAX: u64 = 16 << 20;

const LINKS_MAX: usize = 40;
const LOCK_ATTEMPTS_MAX: u32 = 300;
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
    pub(super) exec: Plugin,
}

/// How kubectl verifies the certificate of a proxy.
#[derive(Debug, Default)]
pub(super) struct ProxyTrust {
    /// In PEM.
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
    let mut is_selected = false;
    for file in files.iter().filter(|file| file.is_file()) {
        let config = kubectl::view(file).await;
        let config = config.map_err(|error| failed(file, error))?;
        context
            .check_name(&config)
            .map_err(|error| failed(file, error))?;
        if previous.is_none() && context.has_entry_in(&config) {
            previous = Some((file, config.clone()));
        }
        is_selected |= file == first && config[SELECTION] == context.name;
    }
    let (path, old) = previous.unwrap_or((first, Value::Null));

    let stored = update(path, async |copy| {
        // Another tool may have taken the name while this command waited for the lock.
        context.check_name(&kubectl::view(copy).await?)?;
        context.write(copy, &old).await?;
        if path == first {
            context.select(copy).await?;
        }
        Ok(())
    });
    stored.await.map_err(|error| failed(path, error))?;

    // A needless change would cost the first file its comments, and it may be read-only.
    if path != first && !is_selected {
        let selected = update(first, async |copy| context.select(copy).await);
        selected.await.map_err(|error| failed(first, error))?;
    }
    Ok(path)
}

impl Context {
    /// The name of its cluster and of its user.
    fn entry_name(&self) -> String {
        format!("mesh:{}", self.name)
    }

    fn has_entry_in(&self, config: &Value) -> bool {
        let name = self.entry_name();
        entry(config, "context", &self.name).is_some()
            || entry(config, "cluster", &name).is_some()
            || entry(config, "user", &name).is_some()
    }

    /// Rejects a context of the same name that no login has written.
    fn check_name(&self, config: &Value) -> anyhow::Result<()> {
        let context = entry(config, "context", &self.name);
        ensure!(
            context.is_none_or(|context| context["cluster"] == self.entry_name()),
            "the context {} exists, and belongs to another cluster: choose a name with --context",
            self.name
        );
        Ok(())
    }

    /// Writes the three entries, and keeps the settings that the user has added to them. `old` has the file's values.
    async fn write(&self, file: &Path, old: &Value) -> anyhow::Result<()> {
        let name = self.entry_name();
        self.write_cluster(file, old).await?;

        // On Windows, kubectl would make a path with backslashes relative to the directory of the copy.
        let command = self.exec.command.replace(MAIN_SEPARATOR, "/");
        KubectlConfig::new(file, "set-credentials")
            .flag("exec-api-version", credential::API_VERSION)
            .flag("exec-command", command)
            .list_flag("exec-arg", &self.exec.args)
            .flag("exec-interactive-mode", "Never")
            .run(&[&name])
            .await?;

        let mut set_context = KubectlConfig::new(file, "set-context")
            .flag("cluster", &name)
            .flag("user", &name);
        if let Some(namespace) = &self.namespace {
            set_context = set_context.flag("namespace", namespace);
        }
        set_context.run(&[&self.name]).await.map(drop)
    }

    async fn write_cluster(&self, file: &Path, old: &Value) -> anyhow::Result<()> {
        let name = self.entry_name();
        let had_trust = entry(old, "cluster", &name).is_some_and(|cluster| {
            cluster["tls-server-name"].is_string()
                && cluster["certificate-authority-data"].is_string()
        });
        // Empty values remove the trust of an earlier login. A CA that the user has added stays.
        let no_trust = ProxyTrust::default();
        let trust = self.trust.as_ref().or(had_trust.then_some(&no_trust));

        let mut set_cluster = KubectlConfig::new(file, "set-cluster").flag("server", &self.server);
        if let Some(trust) = trust {
            let authorities = file.with_file_name("ca.pem");
            fs::write(&authorities, &trust.authorities)
                .context("cannot write the CA for kubectl")?;
            set_cluster = set_cluster
                .flag("certificate-authority", &authorities)
                .flag("embed-certs", "true")
                .flag("tls-server-name", &trust.server_name);
        }
        set_cluster.run(&[&name]).await.map(drop)
    }

    /// `use-context` would refuse a context of another file.
    async fn select(&self, file: &Path) -> anyhow::Result<()> {
        let set = KubectlConfig::new(file, "set");
        set.run(&[SELECTION, &self.name]).await.map(drop)
    }
}

/// Returns the settings of the cluster, user or context `name`.
fn entry<'a>(config: &'a Value, kind: &str, name: &str) -> Option<&'a Value> {
    let entries = config[format!("{kind}s")].as_array()?;
    let entry = entries.iter().find(|entry| entry["name"] == name)?;
    Some(&entry[kind])
}

/// Replaces the file with a copy that `edit` has changed. The copy is alone in a temporary directory.
async fn update(
    path: &Path,
    edit: impl AsyncFnOnce(&Path) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    const UNWRITABLE: &str = "cannot write it; name another file with --kubeconfig";
    ensure!(
        !path.exists() || path.is_file(),
        "is not a regular file: name one with --kubeconfig"
    );
    let file = follow_links(path)?;
    let directory = file.parent().context("is not a file")?;
    mesh_os::fs::create_private_dir_all(directory).context("cannot create its directory")?;
    let _lock = lock(path).await?;

    // The copy has the user's credentials, so it stays beside the file.
    let temporary = tempfile::tempdir_in(directory).context(UNWRITABLE)?;
    let copy = temporary.path().join("config");
    atomic::write(
        &copy,
        &read(&file)?,
        FileAccess::Private,
        Durability::Unsynced,
    )
    .context(UNWRITABLE)?;
    edit(&copy).await?;

    // Under sudo, the file must keep its owner.
    let old = file.metadata();
    let access = old
        .as_ref()
        .map_or(FileAccess::Private, FileAccess::PrivateToOwnerOf);
    atomic::write(&file, &read(&copy)?, access, Durability::Content).context(UNWRITABLE)
}

/// A missing file is empty.
fn read(path: &Path) -> anyhow::Result<Vec<u8>> {
    if matches!(path.try_exists(), Ok(false)) {
        return Ok(Vec::new());
    }
    read_bounded(path, FILE_BYTES_MAX).map_err(|error| anyhow!(error.what))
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
