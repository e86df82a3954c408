//! The signer of this host, which has the CA key.

use mesh_config::ConfigFiles;
use mesh_proto::name::NodeName;

use super::host::Host;
use super::issuer::Issuer;
use super::main_config::SharingRole;
use super::node::{find_config, proxy_spec, public_addresses};
use super::plan::{parse_join, read};
use super::{load, sources};
use crate::terminal::error::{CliError, failed, usage};
use crate::terminal::print::print;

pub(super) struct Signer {
    pub(super) issuer: Issuer,
    /// Those of its join file, or the public ones of a follower on its host.
    pub(super) proxies: Vec<String>,
}

impl Signer {
    pub(super) fn find(host: &Host) -> Result<Option<Self>, CliError> {
        let Some(issuer) = Issuer::find(host)? else {
            return Ok(None);
        };
        let [join, _] = host.signer_files();
        Ok(Some(Self {
            issuer,
            proxies: parse_join(&join, &read(&join)?).map_err(failed)?.0.proxies,
        }))
    }

    /// Returns the signer if the proxy of this host is a follower. A command for both then does only the signer's part.
    pub(super) fn beside_follower(
        host: &Host,
        proxy: Option<&NodeName>,
    ) -> Result<Option<Self>, CliError> {
        if let Some(config) = find_config(host, proxy, "proxy")?
            && let Some(SharingRole::Follower(source)) = SharingRole::of(&config)
            && let Some(issuer) = Issuer::find(host)?
        {
            let spec = proxy_spec(load(&sources(&config), &ConfigFiles::Disk)?.settings)?;
            print(&format!(
                "note: this proxy follows {source}, so its grants and sites change only there\n"
            ))?;
            let proxies = public_addresses(&spec);
            return Ok(Some(Self { issuer, proxies }));
        }
        Ok(None)
    }

    /// The error of a command that needs a signer or a proxy.
    pub(super) fn none_and_no_proxy(host: &Host) -> CliError {
        usage(format!(
            "found no signer in {} and no proxy in {}: run this on their hosts, as root or with their --dir",
            host.signer_dir.display(),
            host.config_dir.display()
        ))
    }
}
