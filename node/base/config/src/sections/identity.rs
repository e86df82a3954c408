//! Chooses the node's credentials: those of `join` or `[tls]`, or the ones that it has saved.

use std::path::Path;

use certs::{Kind, PEM_BYTES_MAX};
use mesh_os::fs::is_volatile;

use super::agent::AgentSection;
use super::kubernetes::KubernetesSection;
use super::proxy::ProxySection;
use super::renewal::{CredentialFiles, RenewalSettings};
use super::saved::{MountedSecret, SavePlace};
use super::tls::{self, LoadedCredentials, TlsSection};
use super::{RootSection, join, saved};
use crate::DefaultStateDir;
use crate::checker::Checker;
use crate::full_key::{FullKey, key};
use crate::last_read::access;
use crate::role::Role;

const SECRET_KEY: &FullKey = &key!(kubernetes.secret);

/// Loads the role and the credentials, and sets the files for their renewals in `renewal`.
pub(super) fn load(
    check: &mut Checker<'_>,
    renewal: &mut RenewalSettings,
) -> (Option<Role>, Option<LoadedCredentials>) {
    if check.is_set(saved::AGENT_KEY) {
        renewal.state_dir = AgentSection::state_dir()
            .read(check, &key!(agent))
            .flatten();
    }
    if let Some(content) = join::content(check) {
        let loaded = load_content(check, content, renewal);
        return (RootSection::role().read(check, &FullKey::ROOT), loaded);
    }
    let configured = RootSection::join().read(check, &FullKey::ROOT).flatten();
    let state_dir = renewal.state_dir.as_deref().filter(|_| match &configured {
        Some(path) => is_removed(check, path),
        None => !check.is_set(&key!(tls.cert)),
    });
    let enrolled = state_dir.and_then(|directory| saved::enrolled_file(check, directory));
    let is_saved = enrolled.is_some();
    if let Some(absent) = configured.as_ref().filter(|_| is_saved) {
        check.watch(absent);
    }
    // A join file sets the role.
    let joined = enrolled
        .or(configured)
        .map(|path| join::load(check, path, None, is_saved));
    let role = RootSection::role().read(check, &FullKey::ROOT);
    let loaded = joined.unwrap_or_else(|| tls::load(check));
    if is_saved {
        renewal.files = loaded.as_ref().map(|loaded| loaded.files.clone());
        return (role, loaded);
    }
    (
        role,
        loaded.and_then(|loaded| apply_state(check, loaded, renewal)),
    )
}

/// Whether a join file is absent or blank. Tools that cannot delete a file, such as a mounted one, empty it instead.
fn is_removed(check: &Checker<'_>, path: &Path) -> bool {
    if check.files.staged_text(path).is_none() && saved::is_absent(path) {
        return true;
    }
    let text = check.files.read_text(path, PEM_BYTES_MAX);
    text.is_ok_and(|text| text.trim().is_empty())
}

/// Without a file to replace, only a state directory can keep renewals.
fn load_content(
    check: &mut Checker<'_>,
    content: String,
    renewal: &mut RenewalSettings,
) -> Option<LoadedCredentials> {
    let loaded = join::load(check, join::CONTENT_NAME.into(), Some(content), false)?;
    if check.is_set(SECRET_KEY) {
        let remedy = "mount the Secret, and set join to the path of its file";
        return check.reject(SECRET_KEY, "is set, but join is not a path", remedy);
    }
    let loaded = apply_state(check, loaded, renewal)?;
    if matches!(renewal.files, Some(CredentialFiles::Join(_))) {
        renewal.files = renewal.fallback.take().map(CredentialFiles::State);
        if renewal.files.is_none()
            && TlsSection::renew()
                .read(check, &key!(tls))
                .flatten()
                .is_some()
        {
            let role = loaded.credentials.identity().kind;
            let warning = format!(
                "is not a path, and this node has no state directory, so a restart loses renewed certificates: set {role}.state_dir to a persistent directory"
            );
            check.warn(&key!(join), &warning);
        }
    }
    Some(loaded)
}

fn apply_state(
    check: &mut Checker<'_>,
    mut loaded: LoadedCredentials,
    renewal: &mut RenewalSettings,
) -> Option<LoadedCredentials> {
    let is_enrolment = loaded.credentials.enrolment().is_some();
    if is_enrolment && check.is_set(&key!(name)) {
        return check.reject(
            &key!(name),
            "is set, but the signer chooses the name of an agent that enrols",
            "remove the key",
        );
    }
    renewal.has_volatile_files = access(loaded.files.cert(), is_volatile).unwrap_or_default();
    let default = default_state(check, &loaded);
    let mut place = save_place(check, &loaded, renewal.state_dir.as_deref());
    if place.is_none() {
        place = default.as_ref().map(|default| SavePlace {
            key: loaded.cert_key,
            directory: default.path.clone(),
            secret: None,
            is_default: true,
        });
        renewal.default_state.clone_from(&default);
    }
    if let Some(place) = place {
        (loaded, renewal.fallback) = saved::prefer_saved(check, loaded, place, default.as_ref())?;
    }
    // An identity must never replace the enrolment file, which other machines may share.
    let is_writable = !is_enrolment || matches!(loaded.files, CredentialFiles::State(_));
    renewal.files = is_writable.then(|| loaded.files.clone());
    Some(loaded)
}

/// An agent that enrols has no name yet, and a pod keeps its renewals in its Secret.
fn default_state(check: &Checker<'_>, loaded: &LoadedCredentials) -> Option<DefaultStateDir> {
    let credentials = &loaded.credentials;
    if !check.has_default_state || credentials.enrolment().is_some() || check.is_set(SECRET_KEY) {
        return None;
    }
    let config = check.main_file.as_deref();
    DefaultStateDir::find(credentials, config, loaded.files.cert())
}

/// Returns the place that the config names.
fn save_place(
    check: &mut Checker<'_>,
    loaded: &LoadedCredentials,
    agent_state: Option<&Path>,
) -> Option<SavePlace> {
    const PROXY_KEY: &FullKey = &key!(proxy.state_dir);
    let (key, directory, secret) = if loaded.credentials.identity().kind == Kind::Proxy {
        let directory = check
            .is_set(PROXY_KEY)
            .then(|| ProxySection::state_dir().read(check, &key!(proxy)));
        (PROXY_KEY, directory.flatten().flatten()?, None)
    } else if check.is_set(SECRET_KEY) {
        let credentials = &loaded.credentials;
        if credentials.enrolment().is_some() || credentials.terms().enrolled_by.is_some() {
            let what =
                "is set, but all pods with this Secret would then share one enrolled identity";
            return check.reject(SECRET_KEY, what, "remove the key");
        }
        if agent_state.is_some() {
            let what = "is set together with agent.state_dir, but renewals have only one place";
            return check.reject(SECRET_KEY, what, "remove one of the keys");
        }
        let cert = loaded.files.cert();
        let secret = MountedSecret {
            name: KubernetesSection::secret()
                .read(check, &key!(kubernetes))
                .flatten()?,
            configured: cert.file_name()?.to_string_lossy().into_owned(),
        };
        (SECRET_KEY, cert.with_file_name(""), Some(secret))
    } else {
        (saved::AGENT_KEY, agent_state?.to_owned(), None)
    };
    Some(SavePlace {
        key,
        directory,
        secret,
        is_default: false,
    })
}
