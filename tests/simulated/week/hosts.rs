//! Three simulated proxies with real files. This module replaces `mesh setup` and the watcher of the files.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Error, ensure};
use certs::{Credentials, Kind, format_utc};
use mesh_config::snapshot::SavedSnapshot;
use mesh_config::{AuthFiles, Sources, resolve};
use mesh_harness::Result;
use mesh_harness::sim::{HostId, Service, World};
use mesh_harness::week::files::{Files, Tree, read_tree, write, write_tree};
use mesh_harness::week::{Change, Driver, FIRST, INGRESS, PROXIES, Password, name, site_name};
use mesh_proxy::{Caller, ProxyReporter, Reader, View};
use node::app::{self, Bound, Parts};
use node::random::Random;
use node::user::{Request, UserClient, UserConfig, UserParts};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

/// The time after which a client counts as refused.
const PATIENCE: Duration = Duration::from_millis(300);

struct Host {
    id: HostId,
    node: Option<Bound>,
    is_full: bool,
    /// The files at the last reload.
    loaded: Tree,
}

pub(super) struct Hosts<'a> {
    world: &'a World,
    files: &'a Files,
    hosts: [Host; PROXIES],
    /// The address of the first proxy before it moves.
    first_address: SocketAddr,
    /// Has the clients and the targets.
    outside: HostId,
    targets: [String; 2],
    users: Vec<Arc<Credentials>>,
    /// A time after the issue of all certificates.
    removal_time: String,
}

impl<'a> Hosts<'a> {
    pub(super) async fn start_all(
        world: &'a mut World,
        files: &'a Files,
        follows: bool,
    ) -> Result<Self> {
        Self::start_first(world, files, follows, PROXIES).await
    }

    /// Writes the files of all proxies, and starts `count` of them.
    pub(super) async fn start_first(
        world: &'a mut World,
        files: &'a Files,
        follows: bool,
        count: usize,
    ) -> Result<Self> {
        let outside = world.net().add_host("outside");
        let mut serve = |port| {
            world
                .serve(outside, port, Service::HttpEcho)
                .map(|it| it.rule())
        };
        let targets = [serve(80)?, serve(81)?];
        let world = &*world;
        let host = |proxy| Host {
            id: world.net().add_host(&name(proxy)),
            node: None,
            is_full: false,
            loaded: Tree::new(),
        };
        let hosts: [Host; PROXIES] = std::array::from_fn(host);
        let mut hosts = Self {
            world,
            files,
            first_address: SocketAddr::new(world.net().ip(hosts[FIRST].id), 7443),
            hosts,
            outside,
            targets,
            users: Vec::new(),
            removal_time: format_utc(world.unix_time() + 3600),
        };
        for proxy in 0..PROXIES {
            hosts.install(proxy, follows)?;
            if proxy < count {
                hosts.start(proxy).await?;
            }
        }
        sleep(Duration::from_secs(3)).await;
        Ok(hosts)
    }

    fn install(&self, proxy: usize, follows: bool) -> Result {
        let (files, name, address) = (self.files, name(proxy), self.address(proxy));
        fs::create_dir_all(files.state(proxy))?;
        self.world
            .pki()
            .write(&files.host(proxy), Kind::Proxy, &name)?;
        let peers = Vec::from_iter((0..proxy).map(|it| self.address(it).to_string()));
        let mut config = format!(
            "role = 'proxy'\nquic = {{ listen = '0.0.0.0:7443', advertise = '{address}', mtu_max = 1472, streams_max = 64 }}\n\
             tls = {{ ca = 'ca.pem', cert = '{name}.pem', key = '{name}.key' }}\n\
             proxy.state_dir = 'state/{name}'\nproxy.peers = {peers:?}\nproxy.allow = {:?}\n",
            self.targets
        );
        if follows && proxy != FIRST {
            config += "proxy.follow = 'proxy-1'\n";
        } else {
            config += "include = 'shared'\nproxy.dial_needs_grant = true\n";
            write(&files.shared(proxy).join("ingress.toml"), INGRESS)?;
        }
        if follows && proxy == FIRST {
            config += "proxy.serve_config = 'shared'\n";
            write(
                &SavedSnapshot::path(&files.state(proxy)),
                SavedSnapshot::NEW_CLUSTER,
            )?;
        }
        write(&files.config(proxy), config)
    }

    pub(super) fn reporter(&self, proxy: usize) -> Result<ProxyReporter> {
        let running = self.hosts[proxy].node.as_ref().and_then(Bound::proxy);
        Ok(running.context("the proxy is not running")?.reporter())
    }

    fn sources(&self, proxy: usize) -> Sources {
        Sources {
            file: Some(self.files.config(proxy)),
            ..Sources::default()
        }
    }

    fn random(&self) -> Random {
        Random::seeded(self.world.seed() << 32 | self.world.elapsed().as_millis() as u64)
    }

    /// While a disk is full, a file takes the place of the state directory, except while the proxy reads its config.
    /// Permissions would not stop root, and a mount would need it.
    fn hide_full_state(&self, proxy: usize, is_hidden: bool) -> Result {
        let (state, aside) = (
            self.files.state(proxy),
            self.files.host(proxy).join(".state"),
        );
        if self.hosts[proxy].is_full && is_hidden {
            fs::rename(&state, aside)?;
            fs::write(state, "")?;
        } else if self.hosts[proxy].is_full {
            fs::remove_file(&state)?;
            fs::rename(aside, state)?;
        }
        Ok(())
    }

    fn watched_files(&self, proxy: usize) -> Result<Tree> {
        let shared = self.files.shared(proxy);
        let mut tree = if shared.exists() {
            read_tree(&shared)?
        } else {
            Tree::new()
        };
        let config = self.files.config(proxy);
        tree.insert(config.clone(), fs::read(config)?);
        Ok(tree)
    }

    fn reload_if_changed(&mut self, proxy: usize) -> Result {
        let Some(node) = self.hosts[proxy].node.as_ref().map(Bound::reload_handle) else {
            return Ok(());
        };
        self.hide_full_state(proxy, false)?;
        let watched = self.watched_files(proxy)?;
        if watched != self.hosts[proxy].loaded {
            self.hosts[proxy].loaded = watched;
            let loaded = resolve(&self.sources(proxy));
            let auth_files = AuthFiles::read(node.auth_files(), loaded.as_ref().err(), &[]);
            match loaded {
                Ok(loaded) => drop(node.apply(loaded.settings)?),
                Err(errors) => drop(node.reject(errors)),
            }
            node.limit_auth(&auth_files)?;
        }
        self.hide_full_state(proxy, true)
    }

    fn write_site(&self, site: usize, more: &str) -> Result {
        write(&self.files.site(site, "toml"), self.site(site) + more)
    }

    fn user_file(&self, user: usize) -> PathBuf {
        self.files.shared(FIRST).join(format!("user-u{user}.toml"))
    }
}

fn secret(person: usize) -> String {
    format!("the-password-of-person-{person}")
}

impl Driver for Hosts<'_> {
    fn address(&self, proxy: usize) -> SocketAddr {
        SocketAddr::new(self.world.net().ip(self.hosts[proxy].id), 7443)
    }

    fn grant(&self, who: &str, target: usize) -> String {
        let (agent, target) = (self.world.cluster(), &self.targets[target]);
        format!(
            "[[grant]]\nwho = ['{who}']\nmay = ['dial']\nagents = ['{agent}']\ntargets = ['{target}']\n"
        )
    }

    fn site(&self, site: usize) -> String {
        let (name, agent, target) = (site_name(site), self.world.cluster(), &self.targets[0]);
        format!("[[site]]\nname = '{name}'\nagent = '{agent}'\ntarget = '{target}'\n")
    }

    fn password(&self, person: usize) -> String {
        format!("Authorization: Bearer {}", secret(person))
    }

    async fn change(&mut self, change: Change) -> Result {
        match change {
            Change::AddSite(site) => self.write_site(site, ""),
            Change::RemoveSite(site) => {
                let files = ["toml", "tokens"].map(|it| self.files.site(site, it));
                Ok(files
                    .iter()
                    .filter(|it| it.exists())
                    .try_for_each(fs::remove_file)?)
            }
            Change::AddPassword(Password { site, person }) => {
                let file = self.files.site(site, "tokens");
                let others = fs::read_to_string(&file).unwrap_or_default();
                write(
                    &file,
                    format!("{others}s{site}-p{person}:{}\n", secret(person)),
                )?;
                let grant = self.grant(&format!("token:s{site}-*"), 0);
                self.write_site(
                    site,
                    &format!(
                        "auth.tokens_file = 'site-{}.tokens'\n{grant}",
                        site_name(site)
                    ),
                )
            }
            Change::RemovePassword(password) => self.files.remove_password(password),
            Change::AddUser(user) => {
                self.users
                    .push(self.world.pki().issue(Kind::User, &format!("u{user}"))?);
                write(
                    &self.user_file(user),
                    self.grant(&format!("user:u{user}"), 0),
                )
            }
            Change::RemoveUser(user) => {
                fs::remove_file(self.user_file(user))?;
                let entry = format!("user:u{user} issued-before {}", self.removal_time);
                self.deny(FIRST, &entry).await
            }
        }
    }

    async fn deny(&mut self, proxy: usize, entry: &str) -> Result {
        let reporter = self.reporter(proxy)?;
        let entries = [entry.to_owned()];
        let saved = reporter.deny(&entries, Vec::new(), "the operator").await;
        ensure!(saved.is_err() == self.hosts[proxy].is_full, "{saved:?}");
        Ok(())
    }

    async fn recover(&mut self, from: Option<usize>) -> Result {
        let source = self.reporter(FIRST)?;
        if let Some(follower) = from {
            source
                .fetch_shared_config(&name(follower))
                .await
                .map_err(Error::msg)?;
            let fetched =
                SavedSnapshot::read(&SavedSnapshot::fetched_path(&self.files.state(FIRST)))?;
            let copy = fetched.and_then(|it| it.copy).context("no copy")?;
            let tree = copy
                .texts
                .iter()
                .map(|(name, text)| (name.into(), text.clone().into_bytes()));
            write_tree(&self.files.shared(FIRST), &tree.collect())?;
            self.wait(PATIENCE).await?;
        }
        let digest = source.shared_config().digest;
        source
            .keep_shared_config(&digest, "the operator")
            .map_err(Error::msg)
    }

    async fn start(&mut self, proxy: usize) -> Result {
        // Each start gets other random numbers, and the tasks of a killed node release its state directory.
        sleep(Duration::from_millis(1)).await;
        let (net, id) = (self.world.net(), self.hosts[proxy].id);
        net.revive(id);
        let parts = Parts {
            network: net.network(id),
            random: self.random(),
            clock: self.world.wall_clock(),
            ..Parts::current()
        };
        self.hide_full_state(proxy, false)?;
        self.hosts[proxy].loaded = self.watched_files(proxy)?;
        let settings = resolve(&self.sources(proxy))?.settings;
        self.hosts[proxy].node = Some(Box::pin(app::start(settings, parts)).await?);
        self.hide_full_state(proxy, true)
    }

    async fn stop(&mut self, proxy: usize) -> Result {
        let node = self.hosts[proxy].node.take().context("not running")?;
        Box::pin(node.shutdown()).await;
        self.kill(proxy);
        Ok(())
    }

    fn kill(&mut self, proxy: usize) {
        self.world.net().kill(self.hosts[proxy].id);
        self.hosts[proxy].node = None;
    }

    fn move_source(&mut self) -> Result {
        self.hosts[FIRST].id = self.world.net().add_host("replacement");
        Ok(())
    }

    fn name_new_address(&self, proxy: usize) -> Result {
        let file = self.files.config(proxy);
        let old = self.first_address.to_string();
        let new = self.address(FIRST).to_string();
        write(&file, fs::read_to_string(&file)?.replace(&old, &new))
    }

    fn partition(&mut self, is_cut_off: [bool; PROXIES]) -> Result {
        self.world.net().heal_all();
        for (one, other) in [(0, 1), (0, 2), (1, 2)] {
            if is_cut_off[one] || is_cut_off[other] {
                self.world
                    .net()
                    .cut(self.hosts[one].id, self.hosts[other].id);
            }
        }
        Ok(())
    }

    fn set_full(&mut self, proxy: usize, is_full: bool) -> Result {
        self.hide_full_state(proxy, false)?;
        self.hosts[proxy].is_full = is_full;
        self.hide_full_state(proxy, true)
    }

    async fn wait(&mut self, time: Duration) -> Result {
        (0..PROXIES).try_for_each(|proxy| self.reload_if_changed(proxy))?;
        sleep(time).await;
        Ok(())
    }

    async fn visit(&self, proxy: usize, site: usize, field: Option<&str>) -> Result<bool> {
        let field = field.map(|it| format!("{it}\r\n"));
        let request = format!(
            "GET / HTTP/1.1\r\nHost: {}\r\n{}\r\n",
            site_name(site),
            field.unwrap_or_default()
        );
        let exchange = async {
            let ingress = SocketAddr::new(self.address(proxy).ip(), 8080);
            let (mut socket, mut start) =
                (self.world.connect(self.outside, ingress).await?, [0; 12]);
            socket.write_all(request.as_bytes()).await?;
            socket.read_exact(&mut start).await?;
            anyhow::Ok(start == *b"HTTP/1.1 200")
        };
        Ok(matches!(timeout(PATIENCE, exchange).await, Ok(Ok(true))))
    }

    async fn dial(&self, proxy: usize, user: usize) -> Result<[bool; 2]> {
        let mut config = UserConfig::new(
            self.users[user].clone(),
            vec![self.address(proxy).to_string()],
        );
        (config.quic.mtu_max, config.wait_max, config.takes_leaving) = (1472, PATIENCE, true);
        let parts = UserParts {
            network: self.world.net().network(self.outside),
            random: self.random(),
            clock: self.world.wall_clock(),
            on_event: Arc::new(|_| {}),
        };
        let (client, mut results) = (UserClient::start(config, parts)?, [false; 2]);
        for (target, result) in self.targets.iter().zip(&mut results) {
            let request = Request {
                agent: self.world.cluster().parse()?,
                target: target.parse()?,
            };
            *result = client.dialer().dial(&request, None).await.is_ok();
        }
        client.shutdown().await;
        Ok(results)
    }

    async fn status(&self, proxy: usize) -> Result<Value> {
        let (caller, view) = (&Caller::Operator(String::new()), &View::Everything);
        Ok(serde_json::to_value(
            self.reporter(proxy)?
                .mesh_status(Reader { caller, view })
                .await,
        )?)
    }
}
