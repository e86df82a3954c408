//! For random configs, the reports about access agree with what real requests get, and no client gets more than with
//! version 0.6.0.

use certs::Kind;
use mesh_api::admin_api::{AccessLevel, AccessListQuery, SitesQuery};
use mesh_config::{Coverage, Credential, Entrance, ProxySpec, RoleSpec};
use mesh_harness::Result;
use mesh_harness::fleet::service;
use mesh_harness::sim::{Fleet, HostId, Service, World, run, settings};
use mesh_proto::actor::Actor;
use mesh_proto::principal::Principal;
use mesh_proxy::{Caller, Reader, View};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const CONFIGS: u64 = 16;
const PORTS: [u16; 3] = [81, 82, 83];
const TCP_PORT: u16 = 84;
const SITES: usize = 6;
const SERVICES: [&str; 3] = ["app-a", "app-b", "db"];
const TOKEN: &str = "0123456789abcdef";

/// Chooses the keys of a config.
struct Generator {
    random: SmallRng,
    /// `open = true`, and the key for tokens.
    auths: [String; 2],
    /// Lists of networks, of which each has at least one of the two clients.
    lists: [String; 3],
    /// The share of the ingresses that have a grant.
    granted_share: f64,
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

    fn service(&mut self) -> String {
        format!("service:{}", SERVICES.choose(&mut self.random).unwrap())
    }

    fn grant(&mut self, port: u16) -> String {
        let service = self.service();
        let narrow = self.sometimes(0.5, format!("targets = ['{service}']\n"));
        let grant =
            format!("[[grant]]\nwho = ['ingress:0.0.0.0:{port}']\nmay = ['dial']\n{narrow}");
        self.sometimes(self.granted_share, grant)
    }

    fn site(&mut self, number: usize) -> String {
        let (name, target) = if self.random.random_bool(0.4) {
            (format!("*.s{number}.test"), "service:app-{}".to_owned())
        } else {
            (format!("s{number}.test"), self.service())
        };
        let agent = *["a-1", "a-*"].choose(&mut self.random).unwrap();
        let port = *PORTS.choose(&mut self.random).unwrap();
        let auth = self.auth();
        let auth = self.sometimes(0.4, auth);
        let mut ingresses = self.sometimes(0.4, format!("ingresses = ['0.0.0.0:{port}']\n"));
        // The ingresses may differ in protection.
        if auth.is_empty() && ingresses.is_empty() {
            ingresses = format!(
                "ingresses = {:?}\n",
                PORTS.map(|port| format!("0.0.0.0:{port}"))
            );
        }
        format!("[[site]]\nname = '{name}'\nagent = '{agent}'\ntarget = '{target}'\n")
            + &auth
            + &ingresses
            + &self.networks()
    }

    fn config(&mut self) -> String {
        let mut text = "role = 'proxy'\n".to_owned();
        text += &self.sometimes(0.25, "proxy.dial_needs_grant = true\n".to_owned());
        for port in PORTS {
            let keys = self.auth() + &self.networks() + &self.grant(port);
            text += &format!("[[ingress]]\nkind = 'sites'\nlisten = '0.0.0.0:{port}'\n{keys}");
        }
        let mut keys = self.networks();
        // Without this key, the simulator's own config would replace the port.
        if !keys.contains("allow_from") {
            keys += "allow_from = ['0.0.0.0/0']\n";
        }
        keys += &format!(
            "open = true\nagent = 'a-1'\ntarget = '{}'\n",
            self.service()
        );
        keys += &self.grant(TCP_PORT);
        text += &format!("[[ingress]]\nkind = 'tcp'\nlisten = '0.0.0.0:{TCP_PORT}'\n{keys}");
        text += &self.sometimes(
            0.7,
            "[[grant]]\nwho = ['token:ci']\nmay = ['dial']\n".to_owned(),
        );
        text.extend((0..SITES).map(|number| self.site(number)));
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
    async fn is_served(self, world: &World, fleet: &Fleet) -> bool {
        let token = if self.has_token {
            format!("Authorization: Bearer {TOKEN}\r\n")
        } else {
            String::new()
        };
        let request = format!("GET / HTTP/1.1\r\nHost: {}\r\n{token}\r\n", self.host);
        let address = fleet.address(world, 0, self.port);
        let Ok(mut socket) = world.connect(self.client, address).await else {
            return false;
        };
        let mut start = [0; 12];
        // A port resets a client that it refuses.
        let has_response = socket.write_all(request.as_bytes()).await.is_ok()
            && socket.read_exact(&mut start).await.is_ok();
        has_response && start.ends_with(b"200")
    }

    /// Decides by the list of entrances. That knows only whether any address is admitted.
    fn expected(self, world: &World, spec: &ProxySpec) -> Result<Expected> {
        let host = spec.sites.lookup(self.host);
        let site = host.as_ref().and_then(|host| host.for_path("/"));
        let is_visited = |entrance: &Entrance<'_>| {
            entrance.ingress.listen.port() == self.port
                && entrance.site().map(|site| &site.label) == site.map(|site| &site.label)
        };
        let Some(entrance) = spec.entrances().find(is_visited) else {
            return Ok(Expected::default());
        };
        let principal: Principal = match entrance.credentials().as_deref() {
            Ok([Credential::None]) => format!("ingress:0.0.0.0:{}", self.port).parse()?,
            Ok([Credential::Token(_)]) if self.has_token => "token:ci".parse()?,
            _ => return Ok(Expected::default()),
        };
        let offers = entrance.via.offers(spec.clusters(), host.as_ref());
        let address = Some(world.net().ip(self.client));
        let is_admitted = entrance.ingress.check_client(address).is_ok()
            && site.is_none_or(|site| site.check_client(address).is_ok());
        let client = Actor::from(principal.clone()).choosing_target(entrance.lets_client_choose());

        // All grants of these configs give `dial`, and each names one principal.
        let kind = principal.kind();
        let is_kind_named = spec.grants.iter().any(|grant| grant.who[0].kind() == kind);
        let had_default = !spec.dial_needs_grant && !is_kind_named;
        let has_wildcard = site.is_some_and(|site| site.name.starts_with('*'));
        let has_default = had_default && kind == "ingress" && !has_wildcard;
        let has_grant = spec.grants.iter().any(|grant| {
            grant.who[0].matches(&principal) && offers[0].coverage(grant) != Coverage::Nothing
        });
        Ok(Expected {
            by_list: is_admitted && offers[0].is_granted(&spec.policy(), &client),
            by_manual: is_admitted && (has_default || has_grant),
            by_release_0_6: is_admitted && (had_default || has_grant),
        })
    }
}

/// Whether a visit is served, by three sources.
#[derive(Debug, Default)]
struct Expected {
    by_list: bool,
    by_manual: bool,
    by_release_0_6: bool,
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
        granted_share: if number.is_multiple_of(2) { 0.8 } else { 0.0 },
    };
    let text = generator.config();
    let config = settings(world, Kind::Proxy, &text)?;
    let RoleSpec::Proxy(spec) = config.clone().0.into_role() else {
        anyhow::bail!("not a proxy");
    };
    let fleet = Fleet::builder(1, 1)
        .proxy_settings(config)
        .each_proxy(&|plan| {
            plan.config.grants.clone_from(&spec.grants);
            Ok(())
        })
        .each_agent(&|plan| {
            for name in SERVICES {
                plan.config
                    .services
                    .push(service(name, "127.0.0.1:1".parse()?)?);
            }
            Ok(())
        })
        .allow("127.0.0.1:1")
        .connected(1)
        .start(world)
        .await?;
    let _target = world.serve_loopback(fleet.agents[0], 1, Service::HttpEcho)?;
    let reader = Reader {
        caller: &Caller::Operator("a test".to_owned()),
        view: &View::Everything,
    };
    let proxy = world.proxy(fleet.proxies[0])?.reporter();
    let list = proxy.site_list(&SitesQuery::default()).await;
    assert_eq!((list.sites.len(), list.ports.len()), (SITES, 1));
    for site in list.sites.iter().chain(&list.ports) {
        let ports = if site.path.is_some() {
            &PORTS[..]
        } else {
            &[TCP_PORT]
        };
        let hosts = ["a", "b"].map(|label| site.name.replace('*', label));
        let mut served = Vec::new();
        for client in clients {
            for (&port, host) in ports
                .iter()
                .flat_map(|port| hosts.iter().map(move |host| (port, host)))
            {
                for has_token in [false, true] {
                    let visit = Visit {
                        client,
                        port,
                        host,
                        has_token,
                    };
                    let is_served = visit.is_served(world, &fleet).await;
                    let expected = visit.expected(world, &spec)?;
                    assert!(
                        expected.by_list == is_served
                            && expected.by_manual == is_served
                            && (expected.by_release_0_6 || !is_served),
                        "served: {is_served}, {expected:?} for {visit:?} with\n{text}"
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
