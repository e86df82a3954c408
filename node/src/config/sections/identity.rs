//! Chooses the node's credentials: those of `join` or `[tls]`, or the ones that an agent has saved.

use certs::Kind;

use super::agent::AgentSection;
use super::renewal::{CredentialFiles, RenewalSettings};
use super::tls::{self, LoadedCredentials};
use super::{RootSection, agent_state, join};
use crate::config::checker::Checker;
use crate::config::role::Role;

/// Loads the role and the credentials, and sets the files for their renewals in `renewal`.
pub(super) fn load(
    check: &mut Checker<'_>,
    renewal: &mut RenewalSettings,
) -> (Option<Role>, Option<LoadedCredentials>) {
    if check.is_set(agent_state::KEY) {
        renewal.state_dir = AgentSection::state_dir().read(check, "agent").flatten();
    }
    let configured = RootSection::join().read(check, "").flatten();
    let has_file = configured.as_ref().map_or_else(
        || check.is_set("tls.cert"),
        |path| !agent_state::is_absent(path),
    );
    let state_dir = renewal.state_dir.as_deref().filter(|_| !has_file);
    let enrolled = state_dir.and_then(|directory| agent_state::enrolled_file(check, directory));
    let is_saved = enrolled.is_some();
    if let Some(absent) = configured.as_ref().filter(|_| is_saved) {
        check.watch(absent);
    }
    // A join file sets the role.
    let joined = enrolled.or(configured).map(|path| join::load(check, path));
    let role = RootSection::role().read(check, "");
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

fn apply_state(
    check: &mut Checker<'_>,
    mut loaded: LoadedCredentials,
    renewal: &mut RenewalSettings,
) -> Option<LoadedCredentials> {
    let state_dir = renewal.state_dir.as_deref();
    let is_enrolment = loaded.credentials.enrolment().is_some();
    if is_enrolment && check.is_set("name") {
        return check.reject(
            "name",
            "is set, but the signer chooses the name of an agent that enrols",
            "remove the key",
        );
    }
    if let Some(directory) = state_dir.filter(|_| loaded.credentials.identity().kind == Kind::Agent)
    {
        (loaded, renewal.fallback) = agent_state::prefer_saved(check, loaded, directory)?;
    }
    // An identity must never replace the enrolment file, which other machines may share.
    let is_writable = !is_enrolment || matches!(loaded.files, CredentialFiles::State(_));
    renewal.files = Some(loaded.files.clone()).filter(|_| is_writable);
    Some(loaded)
}
