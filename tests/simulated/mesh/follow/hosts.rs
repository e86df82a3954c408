//! Proxies with config files, of which the first is the source.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use certs::Kind;
use mesh_api::admin_api::SharedConfig;
use mesh_config::{AuthFiles, resolve};
use mesh_harness::Result;
use mesh_harness::sim::{HostId, NodeId, Service, World};
use node::config::{NodeConfig, Sources};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::mesh::support::SECOND;
use crate::users::{User, addresses};

pub(super) const SOURCE: &str = "serve_config = 'shared'\ndial_needs_grant = true";
pub(super) const FOLLOWER: &str = "follow = 'proxy-1'";

pub(super) const WEB: &str = "[[ingress]]\nkind = 'sites'\nlisten = '0.0.0.0:80'\nopen = true
    [[site]]\nname = 'web.test'\nagent = 'a-1'\ntarget = '127.0.0.1:80'\nauth.tokens_file = 'web.tokens'
    [[grant]]\nwho = ['token:*']\nmay = ['dial']\n";

pub(super) fn tokens(names: &[&str]) -> String {
    String::from_iter(
        names
            .iter()
            .map(|name| format!("{name}:{name}-0123456789abcdef\n")),
    )
}

pub(super) struct Hosts<'w> {
    pub(super) world: &'w mut World,
    pub(super) proxies: Vec<NodeId>,
    dir: TempDir,
    client: HostId,
}

impl<'w> Hosts<'w> {
    /// The tokens `ann` and `bob` open the site, and the user alice may dial.
    pub(super) async fn start(world: &'w mut World, count: usize) -> Result<Self> {
        let proxies = world.start_proxies(count).await?;
        let agent = world
            .start_agents_with(1, &mut |_, plan| plan.allow(&["127.0.0.1:*".into()]))
            .await?[0];
        world.serve_loopback(agent, 80, Service::HttpEcho)?;
        world.serve_loopback(agent, 7, Service::Echo)?;
        let (dir, client) = (tempfile::tempdir()?, world.net().add_host("client"));
        let mut hosts = Self {
            world,
            proxies,
            dir,
            client,
        };
        hosts.write(0, "shared/web.toml", WEB)?;
        hosts.write(0, "shared/web.tokens", &tokens(&["ann", "bob"]))?;
        hosts.write(
            0,
            "shared/alice.toml",
            "[[grant]]\nwho = ['user:alice']\nmay = ['dial']",
        )?;
        for index in 0..count {
            hosts.write(index, "denied", "")?;
            hosts.world.pki().write(
                &hosts.path(index, ""),
                Kind::Proxy,
                &format!("proxy-{}", index + 1),
            )?;
            hosts.configure(index, if index == 0 { SOURCE } else { FOLLOWER })?;
            hosts.reload(index)?;
        }
        hosts.world.run_for(10 * SECOND).await;
        Ok(hosts)
    }

    pub(super) fn path(&self, index: usize, name: &str) -> PathBuf {
        self.dir.path().join(index.to_string()).join(name)
    }

    pub(super) fn write(&self, index: usize, name: &str, text: &str) -> Result {
        let path = self.path(index, name);
        fs::create_dir_all(path.parent().context("no parent")?)?;
        Ok(fs::write(path, text)?)
    }

    pub(super) fn state_dir(&mut self, index: usize) -> Result<PathBuf> {
        match self.world.config(self.proxies[index]) {
            NodeConfig::Proxy(proxy) => proxy.state_dir.clone(),
            NodeConfig::Agent(_) => None,
        }
        .context("no state directory")
    }

    pub(super) fn saved(&mut self, index: usize) -> Result<PathBuf> {
        Ok(self.state_dir(index)?.join("snapshot.json"))
    }

    /// Writes the main config, which ends with `keys` in `[proxy]`.
    pub(super) fn configure(&mut self, index: usize, keys: &str) -> Result {
        let include = if keys.contains("serve_config") {
            "include = 'shared'"
        } else {
            ""
        };
        let (number, state) = (index + 1, self.state_dir(index)?);
        let (own, peers) = (
            self.world.quic_addr(self.proxies[index]),
            addresses(self.world, &self.proxies[..index]),
        );
        let text = format!(
            "role = 'proxy'\n{include}
            tls = {{ ca = 'ca.pem', cert = 'proxy-{number}.pem', key = 'proxy-{number}.key', deny = 'denied' }}
            quic = {{ listen = '0.0.0.0:7443', advertise = '{own}', mtu_max = 1472, connections_per_identity = 256 }}
            [proxy]\ngroup = 'sim'\nstate_dir = {state:?}\npeers = {peers:?}\n{keys}\n"
        );
        self.write(index, "node.toml", &text)
    }

    pub(super) fn sources(&self, index: usize) -> Sources {
        Sources {
            file: Some(self.path(index, "node.toml")),
            ..Sources::default()
        }
    }

    /// Does what the binary does after a change of the files, also of invalid ones.
    pub(super) fn reload(&self, index: usize) -> Result {
        let node = self.world.bound(self.proxies[index])?.reload_handle();
        let loaded = resolve(&self.sources(index));
        let files = AuthFiles::read(node.auth_files(), loaded.as_ref().err(), &[]);
        let applied = loaded
            .map_err(|errors| node.reject(errors))
            .and_then(|it| node.apply(it.settings));
        node.limit_auth(&files)?;
        Ok(applied.map(drop)?)
    }

    /// Writes a file, reloads its proxy, and waits for as long as a change may take.
    pub(super) async fn change(&self, index: usize, name: &str, text: &str) -> Result {
        self.write(index, name, text)?;
        let reloaded = self.reload(index);
        self.world.run_for(2 * SECOND).await;
        reloaded
    }

    pub(super) async fn reconfigure(&mut self, index: usize, keys: &str) -> Result {
        self.configure(index, keys)?;
        self.reload(index)?;
        self.world.run_for(2 * SECOND).await;
        Ok(())
    }

    pub(super) async fn stop(&mut self, index: usize) -> Result {
        self.world.stop(self.proxies[index]).await?;
        self.world.run_for(2 * SECOND).await;
        Ok(())
    }

    pub(super) async fn restart(&mut self, index: usize) -> Result {
        let node = self.proxies[index];
        let settings = resolve(&self.sources(index))?.settings;
        *self.world.settings(node) = settings;
        self.world.restart(node).await
    }

    /// Returns the status of a request for `web.test` with a token.
    pub(super) async fn status(&self, index: usize, port: u16, token: &str) -> Result<u16> {
        let address = SocketAddr::new(self.world.net().ip(self.proxies[index]), port);
        self.status_at(address, token).await
    }

    /// Like [`Self::status`], at any address.
    pub(super) async fn status_at(&self, address: SocketAddr, token: &str) -> Result<u16> {
        let mut socket = self.world.connect(self.client, address).await?;
        let request = format!(
            "GET / HTTP/1.1\r\nHost: web.test\r\nAuthorization: Bearer {token}-0123456789abcdef\r\n\r\n"
        );
        socket.write_all(request.as_bytes()).await?;
        let mut head = [0; 12];
        socket.read_exact(&mut head).await?;
        Ok(std::str::from_utf8(&head[9..])?.parse()?)
    }

    /// Returns those of `ann`, `bob`, `cat` and `alice` that get in.
    pub(super) async fn admitted(&self, index: usize) -> Result<String> {
        let mut names = Vec::new();
        for token in ["ann", "bob", "cat"] {
            names.extend(matches!(self.status(index, 80, token).await, Ok(200)).then_some(token));
        }
        let proxy = addresses(self.world, &[self.proxies[index]]);
        let user = User::start(self.world, self.client, proxy, "0:a-1/127.0.0.1:7")?;
        names.extend(user.echoes(b"hello").await.is_ok().then_some("alice"));
        user.stop().await;
        Ok(names.join(" "))
    }

    pub(super) fn shared(&self, index: usize) -> Result<SharedConfig> {
        Ok(self
            .world
            .proxy(self.proxies[index])?
            .reporter()
            .shared_config())
    }

    pub(super) fn is_ready(&self, index: usize) -> Result<bool> {
        Ok(self
            .world
            .bound(self.proxies[index])?
            .readiness()
            .check()
            .is_ok())
    }

    pub(super) fn keep(&self, index: usize, digest: &str) -> Result {
        let proxy = self.world.proxy(self.proxies[index])?.reporter();
        proxy
            .keep_shared_config(digest, "test")
            .map_err(anyhow::Error::msg)
    }

    /// Fails unless a problem of the shared config has all these texts.
    pub(super) fn reports(&self, index: usize, texts: &[&str]) -> Result {
        let problems = self
            .world
            .proxy(self.proxies[index])?
            .reports()
            .status()
            .problems;
        let mut found = problems
            .iter()
            .filter(|it| it.kind_name() == "shared_config");
        let is_found = found.any(|it| {
            texts
                .iter()
                .all(|text| it.what.contains(text) || it.remedy.to_string().contains(text))
        });
        ensure!(is_found, "no {texts:?} in {problems:#?}");
        Ok(())
    }

    /// Fails unless each proxy admits just these clients, and has no problem even after the tolerance of comparisons.
    pub(super) async fn all_admit(&self, expected: &str) -> Result {
        self.world.run_for(65 * SECOND).await;
        for (index, proxy) in self.proxies.iter().enumerate() {
            let problems = self.world.proxy(*proxy)?.reports().status().problems;
            ensure!(
                problems.is_empty() && self.is_ready(index)?,
                "{index}: {problems:#?}"
            );
            assert_eq!(self.admitted(index).await?, expected, "{index}");
        }
        Ok(())
    }
}

/// Makes each write of a file fail, until the directory in its place is removed.
pub(super) fn obstruct(file: &Path) -> Result {
    fs::remove_file(file)?;
    Ok(fs::create_dir(file)?)
}
