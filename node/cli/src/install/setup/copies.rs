//! What the proxies that do not follow this one need after a change of the directory `shared`.

use std::path::Path;

use mesh_api::admin_api::DenyScope;
use mesh_config::RoleSpec;
use mesh_io::message::shell_word;
use mesh_proxy::ProxyHistory;

use super::host::Host;
use super::main_config::SharingRole;
use super::plan::Changes;
use super::stand_ins::load_valid_part;
use super::templates::host_of;
use super::verify::Running;
use crate::install::certs::deny::how_to_retire;
use crate::operate::checks::Finding;
use crate::process::runtime::block_on;
use crate::terminal::error::CliError;
use crate::terminal::program::PROGRAM;

#[derive(Default)]
pub(super) struct Copies {
    /// The commands that make the same changes there. tar keeps the files' owners.
    pub(super) commands: String,
    /// One for each proxy that keeps a file which this run has replaced or removed.
    pub(super) warnings: Vec<Finding>,
}

struct OtherProxy {
    name: String,
    addresses: Vec<String>,
    is_stopped: bool,
}

impl Copies {
    /// `node` is the proxy of `config`, if it runs.
    pub(super) fn of(
        changes: &Changes,
        host: &Host,
        config: &Path,
        node: Option<&Running>,
        followers: &[String],
    ) -> Result<Self, CliError> {
        let shared = &host.shared_dir();
        let names = |exists: bool| {
            let names = changes
                .planned(exists)
                .filter_map(|path| path.strip_prefix(shared).ok());
            Vec::from_iter(names.map(shell_word)).join(" ")
        };
        let (written, removed, dir) = (names(true), names(false), shell_word(shared));
        let mut copies = Self::default();
        if written.is_empty() && removed.is_empty() {
            return Ok(copies);
        }
        let reported = node
            .map(|node| block_on(async { Ok(reported_by(node).await) }))
            .transpose()?;
        let mut others = reported
            .flatten()
            .or_else(|| stored_by(config))
            .unwrap_or_default();
        others.retain(|it| !followers.contains(&it.name));
        let (mut local, mut remote) = (String::new(), format!("cd {dir}"));
        if !written.is_empty() {
            local = format!("tar -C {dir} -c {written} | ");
            remote += " && tar -x";
        }
        if !removed.is_empty() {
            remote += &format!(" && rm -f {removed}");
        }
        if !others.is_empty() {
            // A follower of a former source has no directory for the files.
            if SharingRole::of(config) == Some(SharingRole::Source) {
                copies.commands += &format!(
                    "If a proxy below still follows a former source, point it to this one with `{PROGRAM} setup follow` instead of copying.\n"
                );
            }
            copies.commands += "The other proxies need the same files:\n";
        }
        for other in others {
            let host = other.addresses.first().and_then(|address| host_of(address));
            let login = shell_word(format!("root@{}", host.as_ref().unwrap_or(&other.name)));
            copies.commands += &format!("copy: {local}ssh {login} {}\n", shell_word(&remote));
            if other.is_stopped || changes.is_correction() || !removed.is_empty() {
                copies.warnings.push(other.warning());
            }
        }
        Ok(copies)
    }
}

impl OtherProxy {
    fn warning(&self) -> Finding {
        let mut found = format!("this command has not changed the access at {}", self.name);
        let mut remedy = "run its line `copy:` below".to_owned();
        if self.is_stopped {
            found += ", which is stopped or cut off";
            remedy += &format!(" before it serves again; {}", how_to_retire(&self.name));
        }
        Finding::warning("peers", found, remedy)
    }
}

/// The stopped proxies come last, so that a script which ends at the first failed copy has reached the others.
async fn reported_by(node: &Running) -> Option<Vec<OtherProxy>> {
    let mut scope: DenyScope = node.client.get("/api/v1/deny").await.ok()?;
    for peer in node.peers().await {
        scope
            .proxies
            .entry(peer.name)
            .and_modify(|addresses| *addresses = peer.addresses);
    }
    let lists = [(scope.proxies, false), (scope.absent, true)].into_iter();
    let others = lists.flat_map(|(list, is_stopped)| {
        list.into_iter().map(move |(name, addresses)| OtherProxy {
            name,
            addresses,
            is_stopped,
        })
    });
    Some(others.collect())
}

fn stored_by(config: &Path) -> Option<Vec<OtherProxy>> {
    let loaded = load_valid_part(config)?;
    let RoleSpec::Proxy(spec) = loaded.settings.0.into_role() else {
        return None;
    };
    let history = spec
        .state_dir
        .as_ref()
        .and_then(|dir| ProxyHistory::read(dir).ok());
    let peers = history.unwrap_or_default().peers.into_iter();
    let mut peers = Vec::from_iter(peers.map(|peer| (peer.name.to_string(), peer.addresses)));
    if peers.is_empty() {
        let others = spec
            .peers
            .iter()
            .filter(|it| !spec.common.quic.advertise.contains(it));
        peers.extend(others.map(|address| (address.clone(), vec![address.clone()])));
    }
    let others = peers.into_iter().map(|(name, addresses)| OtherProxy {
        name,
        addresses,
        is_stopped: false,
    });
    Some(others.collect())
}
