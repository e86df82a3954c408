//! For random configs, the reports about access agree with what real requests get.

use certs::Kind;
use mesh_core::api::admin_api::{AccessLevel, AccessListQuery, SitesQuery};
use mesh_core::config::{Credential, Entrance, ProxySpec, RoleSpec};
use mesh_harness::Result;
use mesh_harness::sim::{Fleet, HostId, Service, World, run, settings};
use mesh_proxy::{Caller, Reader, View};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, SeedableRng as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const CONFIGS: u64 = 12;
const PORTS: [u16; 3] = [81, 82, 83];
const SITES: usize = 6;
const TOKEN: &str = "0123456789abcdef";

/// Chooses the keys of a config.
struct Generator {
    random: SmallRng,
    /// `open = true`, and the key for tokens.
    auths: [String; 2],
    /// Lists of networks, of which each has at least one of the two clients.
    lists: [String; 3],
}

impl Generator {
    fn sometimes(&mut self, share: f64, text: String) -> String {
        if self.random.random_bool(share) {
            text
        } else {
            String::new()
        }
    }

    fn networks(&mut self) -> String {
        let allowed = self.lists.choose(&mut self.random).unwrap().clone();
        let denied = self.lists.choose(&mut self.random).unwrap().clone();
        let is_restricted = self.random.random_bool(0.4);
        let mut keys = String::new();
        if is_restricted {
            keys += &format!("allow_from = {allowed}\n");
        }
        // Without `allow_from`, a list of both clients would leave other addresses, which no request here has.
        let denied = if is_restricted || denied != self.lists[2] {
            denied
        } else {
            "['0.0.0.0/0']".to_owned()
        };
        keys + &self.sometimes(0.2, format!("deny_from = {denied}\n"))
    }

    fn auth(&mut self) -> String {
        self.auths.choose(&mut self.random).unwrap().clone()
    }

    fn config(&mut self) -> String {
        let mut text = "role = 'proxy'\nproxy.dial_needs_grant = true\n".to_owned();
        for port in PORTS {
            let keys = self.auth() + &self.networks();
            text += &format!("[[ingress]]\nkind = 'sites'\nlisten = '0.0.0.0:{port}'\n{keys}");
            let target = self.random.random_range(1..=2);
            let narrow = self.sometimes(0.4, format!("targets = ['127.0.0.1:{target}']\n"));
            let grant =
                format!("[[grant]]\nwho = ['ingress:0.0.0.0:{port}']\nmay = ['dial']\n{narrow}");
            text += &self.sometimes(0.8, grant);
        }
        text += "[[grant]]\nwho = ['token:ci']\nmay = ['dial']\n";
        for site in 0..SITES {
            let agent = *["a-1", "a-*"].choose(&mut self.random).unwrap();
            let target = self.random.random_range(1..=2);
            let port = *PORTS.choose(&mut self.random).unwrap();
            let auth = self.auth();
            text += &format!(
                "[[site]]\nname = 's{site}.test'\nagent = '{agent}'\ntarget = '127.0.0.1:{target}'\n"
            );
            text += &self.sometimes(0.4, auth);
            text += &self.sometimes(0.4, format!("ingresses = ['0.0.0.0:{port}']\n"));
            text += &self.networks();
        }
        text
    }
}

/// A request of one client.
#[derive(Debug, Clone, Copy)]
struct Visit<'a> {
    client: HostId,
    port: u16,
    host: &'a str,
    has_token: bool,
}

impl Visit<'_> {
    async fn is_served(self, world: &World, fleet: &Fleet) -> Result<bool> {
        let token = if self.has_token {
            format!("Authorization: Bearer {TOKEN}\r\n")
        } else {
            String::new()
        };
        let request = format!("GET / HTTP/1.1\r\nHost: {}\r\n{token}\r\n", self.host);
        let mut socket = world
            .connect(self.client, fleet.address(world, 0, self.port))
            .await?;
        socket.write_all(request.as_bytes()).await?;
        let mut start = [0; 12];
        Ok(socket.read_exact(&mut start).await.is_ok() && start.ends_with(b"200"))
    }

    /// Decides by the list of entrances alone.
    fn is_listed(self, world: &World, spec: &ProxySpec) -> Result<bool> {
        let is_visited = |entrance: &Entrance<'_>| {
            entrance.ingress.listen.port() == self.port
                && entrance.site().is_some_and(|site| site.name == self.host)
        };
        let Some(entrance) = spec.entrances().find(is_visited) else {
            return Ok(false);
        };
        let principal = match entrance.credentials().as_deref() {
            Ok([Credential::None]) => format!("ingress:0.0.0.0:{}", self.port).parse()?,
            Ok([Credential::Token(_)]) if self.has_token => "token:ci".parse()?,
            _ => return Ok(false),
        };
        let offers = entrance.via.offers(spec.clusters(), None);
        let address = Some(world.net().ip(self.client));
        Ok(entrance.admits(address) && offers[0].is_granted(&spec.policy(), &principal))
    }
}

async fn compare(world: &mut World, number: u64) -> Result {
    let dir = tempfile::tempdir()?;
    let tokens = dir.path().join("tokens.txt");
    std::fs::write(&tokens, format!("ci:{TOKEN}\n"))?;
    // The third client is in no list, except in that of all addresses.
    let clients = ["one", "two", "stranger"].map(|name| world.net().add_host(name));
    let [one, two, _] = clients.map(|client| world.net().ip(client));
    let mut generator = Generator {
        random: SmallRng::seed_from_u64(world.seed() * CONFIGS + number),
        auths: [
            "open = true\n".to_owned(),
            format!("auth = {{ tokens_file = '{}' }}\n", tokens.display()),
        ],
        lists: [
            format!("['{one}']"),
            format!("['{two}']"),
            format!("['{one}', '{two}']"),
        ],
    };
    let text = generator.config();
    let config = settings(world, Kind::Proxy, &text)?;
    let RoleSpec::Proxy(spec) = config.clone().0.into_role() else {
        anyhow::bail!("not a proxy");
    };
    let fleet = Fleet::builder(1, 1)
        .proxy_settings(config)
        .allow("127.0.0.1:1-2")
        .connected(1)
        .start(world)
        .await?;
    let _targets =
        [1, 2].map(|port| world.serve_loopback(fleet.agents[0], port, Service::HttpEcho));
    let reader = Reader {
        caller: &Caller::Operator("a test".to_owned()),
        view: &View::Everything,
    };
    let proxy = world.proxy(fleet.proxies[0])?.observer();
    for site in proxy.site_list(&SitesQuery::default()).await.sites {
        let mut served = Vec::new();
        for client in clients {
            for port in PORTS {
                for has_token in [false, true] {
                    let visit = Visit {
                        client,
                        port,
                        host: &site.name,
                        has_token,
                    };
                    let is_served = visit.is_served(world, &fleet).await?;
                    assert_eq!(
                        visit.is_listed(world, &spec)?,
                        is_served,
                        "{visit:?} with\n{text}"
                    );
                    served.extend(is_served.then_some(visit));
                }
            }
        }
        let is_stranger = |visit: &Visit<'_>| visit.client == clients[2] && !visit.has_token;
        let level = match &served[..] {
            [] => AccessLevel::Closed,
            visits if visits.iter().any(is_stranger) => AccessLevel::Public,
            _ => AccessLevel::Protected,
        };
        assert_eq!(site.access.level, level, "{} in\n{text}", site.name);

        let query = AccessListQuery {
            site: Some(site.name.clone()),
            ..AccessListQuery::default()
        };
        let list = proxy
            .mesh_access_list(reader, query)
            .await
            .map_err(anyhow::Error::msg)?;
        let has_anyone = list.rows.iter().any(|row| row.path.who == "anyone");
        assert_eq!(
            list.rows.is_empty(),
            served.is_empty(),
            "{} in\n{text}",
            site.name
        );
        assert_eq!(
            has_anyone,
            served.iter().any(|visit| !visit.has_token),
            "{} in\n{text}",
            site.name
        );
    }
    Ok(())
}

#[test]
fn the_list_of_entrances_agrees_with_real_requests() -> Result {
    for number in 0..CONFIGS {
        run(
            "the_list_of_entrances_agrees_with_real_requests",
            async |world| compare(world, number).await,
        )?;
    }
    Ok(())
}
