//! Each way to take access away, against each way in, in each state of the node. A removal refuses new connections, and
//! ends the open ones.

mod still_allowed;
mod ways;

use std::fs;
use std::net::SocketAddr;

use anyhow::{Context as _, ensure};
use certs::Kind;
use futures_util::future::try_join_all;
use mesh_harness::binary::Process;
use mesh_harness::pki::Pki;
use mesh_harness::ports::free_port;
use mesh_harness::{Result, probe};
use tokio::sync::Mutex;

use self::ways::{Auth, Listener, TOKEN, Target, Way};
use super::support::{EchoConnection, Reloading, port};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Removal {
    Token,
    TokensFile,
    Authority,
    AuthorityFile,
    DenyAtProxy,
    DenyAtAgent,
    Grant,
    AddAuth,
    AllowFrom,
    IngressOrSite,
    AgentAllow,
}

/// The state of the node whose files change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Serving,
    /// The first part of a drain, in which the node still accepts clients.
    Notice,
    /// The rest of the drain of a proxy, in which only its admin listener does.
    Draining,
    BrokenConfig,
}

impl Removal {
    const ALL: [Self; 11] = [
        Self::Token,
        Self::TokensFile,
        Self::Authority,
        Self::AuthorityFile,
        Self::DenyAtProxy,
        Self::DenyAtAgent,
        Self::Grant,
        Self::AddAuth,
        Self::AllowFrom,
        Self::IngressOrSite,
        Self::AgentAllow,
    ];

    fn affects(self, way: Way) -> bool {
        use Listener::{Admin, Forward, Passthrough, Udp};
        let Way { listener, auth, .. } = way;
        match self {
            Self::Token | Self::TokensFile => auth == Auth::Token,
            Self::Authority | Self::AuthorityFile => auth == Auth::ClientCa,
            Self::DenyAtProxy | Self::DenyAtAgent => way.has_certificate(),
            Self::Grant | Self::AgentAllow => listener != Admin,
            Self::AddAuth => auth == Auth::Open && !matches!(listener, Udp | Passthrough),
            Self::AllowFrom | Self::IngressOrSite => !matches!(listener, Admin | Forward),
        }
    }

    /// Such a removal waits for a valid config.
    fn edits_config(self) -> bool {
        matches!(
            self,
            Self::Grant | Self::AddAuth | Self::AllowFrom | Self::IngressOrSite | Self::AgentAllow
        )
    }

    fn is_at_agent(self) -> bool {
        matches!(self, Self::DenyAtAgent | Self::AgentAllow)
    }
}

/// The inputs of the configs of a proxy and its agent.
struct Revocation {
    pki: Pki,
    target: Target,
    ways: Vec<Way>,
    quic: SocketAddr,
    /// A `tcp` ingress that never changes. Its connection keeps a drain from ending.
    bystander: SocketAddr,
    notice: &'static str,
}

impl Revocation {
    async fn new(admin: Auth, notice: &'static str) -> Result<Self> {
        Ok(Self {
            pki: Pki::new("test.example.com")?,
            target: Target::start().await?,
            ways: Way::all(admin)?,
            quic: free_port()?,
            bystander: free_port()?,
            notice,
        })
    }

    fn config(&self, kind: Kind, removal: Option<Removal>) -> String {
        let Self {
            quic,
            notice,
            target,
            bystander,
            ..
        } = self;
        if kind == Kind::Agent {
            let allow = match removal {
                Some(Removal::AgentAllow) => String::new(),
                _ => format!("'{}', 'udp:{}'", target.tcp.addr, target.udp),
            };
            // Tests in virtual time cover the wait of an agent. A denial needs no key.
            let end_revoked = removal == Some(Removal::AgentAllow);
            return format!(
                "deny = 'denied'\n[agent]\nproxies = ['{quic}']\nallow = [{allow}]\nend_revoked = {end_revoked}\ndrain_deadline = '2h'\n"
            );
        }
        let who = match removal {
            Some(Removal::Grant) => format!("'ingress:{bystander}'"),
            _ => "'user:bob', 'token:bob', 'ingress:*'".to_owned(),
        };
        let tables = self.ways.iter().map(|&way| {
            let with = |keys| way.tables(target, keys);
            match (removal.filter(|it| it.affects(way)), way.listener) {
                (Some(Removal::AddAuth), Listener::Tcp) => with("auth.users = true"),
                (Some(Removal::AddAuth), _) => with("auth.tokens_file = 'tokens'"),
                (Some(Removal::AllowFrom), _) => with("allow_from = []"),
                (Some(Removal::IngressOrSite), Listener::Site | Listener::Passthrough) => {
                    with("").split("[[site]]").take(1).collect()
                }
                (Some(Removal::IngressOrSite), _) => String::new(),
                _ => with(""),
            }
        });
        format!(
            "deny = 'denied'\n[quic]\nlisten = '{quic}'\nshards = 1\n\
             [proxy]\ndrain_notice = '{notice}'\ndrain_deadline = '2h'\ndial_needs_grant = true\n\
             [[grant]]\nwho = [{who}]\nmay = ['dial']\n{}{}",
            port(self.bystander, target.tcp.addr),
            tables.collect::<String>()
        )
    }

    async fn start(&self, kind: Kind, name: &str) -> Result<Reloading> {
        let tokens = format!("bob:{TOKEN}\n");
        let files = [
            ("denied", ""),
            ("tokens", &tokens),
            ("clients.pem", self.pki.authority().ca_pem()),
        ];
        let node = Reloading::start(&self.pki, kind, name, &self.config(kind, None), &files)?;
        logged(&node, &format!("{kind} started")).await?;
        Ok(node)
    }

    fn forward(&self, proxy: &Reloading) -> Result<Process> {
        let dir = proxy.path("user");
        fs::create_dir(&dir)?;
        self.pki.write(&dir, Kind::User, "bob")?;
        let way = self.ways.iter().find(|it| it.listener == Listener::Forward);
        let (port, target) = (way.context("no port")?.address.port(), self.target.tcp.addr);
        let words = format!(
            "forward --identity bob.pem --proxy {} {port}:a1/{target}",
            self.quic
        );
        Process::start(&dir, &Vec::from_iter(words.split(' ')))
    }
}

async fn logged(node: &Reloading, text: &str) -> Result {
    let found = probe::until(text, || node.process.log().contains(text));
    found.await.with_context(|| node.process.log())
}

async fn take_access_away(removal: Removal, state: State) -> Result {
    let is_closed = state == State::Draining;
    let admin = if removal == Removal::AddAuth {
        Auth::Open
    } else {
        Auth::Token
    };
    let fleet = Revocation::new(admin, if is_closed { "0s" } else { "1h" }).await?;
    let proxy = fleet.start(Kind::Proxy, "p1").await?;
    let agent = fleet.start(Kind::Agent, "a1").await?;
    let forward = fleet.forward(&proxy)?;
    let mut bystander = EchoConnection::connect(fleet.bystander).await?;
    let bob = fleet.pki.issue(Kind::User, "bob")?;
    let mut open = Vec::new();
    for &way in &fleet.ways {
        let entered =
            probe::eventually(&format!("{way:?}"), || way.enter(&fleet.target, &bob)).await;
        open.push((way, Mutex::new(entered?)));
    }

    let (node, kind) = if removal.is_at_agent() {
        (&agent, Kind::Agent)
    } else {
        (&proxy, Kind::Proxy)
    };
    match state {
        State::Serving => {}
        State::Notice | State::Draining => {
            node.process.signal("TERM")?;
            node.wait_for_metric("mesh_draining", 1.0).await?;
        }
        State::BrokenConfig => {
            node.configure(&(fleet.config(kind, None) + "[log]\nfirst_typo = 1"))?;
            logged(node, "first_typo").await?;
        }
    }
    let waits = state == State::BrokenConfig && removal.edits_config();
    match removal {
        Removal::Token => node.replace_file("tokens", "ann:the-token-of-ann-0123456789\n")?,
        Removal::TokensFile => fs::remove_file(node.path("tokens"))?,
        Removal::Authority => {
            node.replace_file("clients.pem", Pki::new("other.test")?.authority().ca_pem())?;
        }
        Removal::AuthorityFile => fs::remove_file(node.path("clients.pem"))?,
        Removal::DenyAtProxy if state == State::BrokenConfig => {
            node.replace_file("denied", "typo\nuser:bob\n")?;
        }
        Removal::DenyAtProxy | Removal::DenyAtAgent => node.replace_file("denied", "user:bob\n")?,
        Removal::Grant
        | Removal::AddAuth
        | Removal::AllowFrom
        | Removal::IngressOrSite
        | Removal::AgentAllow => {
            let typo = if waits { "[log]\nsecond_typo = 1" } else { "" };
            node.configure(&(fleet.config(kind, Some(removal)) + typo))?;
        }
    }
    let is_deleted = matches!(removal, Removal::TokensFile | Removal::AuthorityFile);
    let line = if waits {
        "second_typo"
    } else if is_deleted || state == State::BrokenConfig {
        ": applied "
    } else {
        ": changed: "
    };
    logged(node, line).await?;

    for (way, connection) in &open {
        let ends = !waits && removal.affects(*way);
        let check = || async {
            if !is_closed && (removal, way.listener) == (Removal::DenyAtProxy, Listener::Forward) {
                // A new connection would wait for another proxy until its deadline.
                let log = forward.log();
                let attempts = log.split_once("could not connect to any proxy");
                ensure!(
                    attempts.is_some_and(|(_, why)| why.contains("is denied")),
                    "{log}"
                );
            } else if !is_closed || way.listener == Listener::Admin {
                let entered = way.enter(&fleet.target, &bob).await.map(drop);
                ensure!(entered.is_err() == ends, "new: {entered:?}");
            }
            // The drain itself ends an idle flow.
            if !is_closed || way.listener != Listener::Udp {
                let checked = connection.lock().await.check().await;
                ensure!(checked.is_err() == ends, "open: {checked:?}");
            }
            Ok(())
        };
        probe::eventually(&format!("ends: {ends} at {way:?}"), check).await?;
    }
    if !waits && removal == Removal::AgentAllow {
        return bystander.expect_reset().await;
    }
    bystander.check().await
}

async fn check_all_removals(state: State) -> Result {
    let removals = Removal::ALL
        .into_iter()
        .filter(|it| state != State::Draining || !it.is_at_agent());
    let cases = removals.map(|removal| async move {
        let result = Box::pin(take_access_away(removal, state)).await;
        result.with_context(|| format!("{removal:?}"))
    });
    try_join_all(cases).await.map(drop)
}

#[tokio::test]
async fn access_is_taken_away_while_serving() -> Result {
    check_all_removals(State::Serving).await
}

#[tokio::test]
async fn access_is_taken_away_during_the_notice() -> Result {
    check_all_removals(State::Notice).await
}

#[tokio::test]
async fn access_is_taken_away_during_a_drain() -> Result {
    check_all_removals(State::Draining).await
}

#[tokio::test]
async fn access_is_taken_away_beside_a_broken_config() -> Result {
    check_all_removals(State::BrokenConfig).await
}

#[tokio::test]
async fn a_drain_keeps_the_tunnels_of_a_widened_ingress_and_ends_those_of_agents() -> Result {
    let mut fleet = Revocation::new(Auth::Open, "0s").await?;
    fleet.ways.retain(|way| {
        matches!(
            (way.listener, way.auth),
            (Listener::Connect, Auth::Token) | (Listener::Tcp, Auth::ClientCa)
        )
    });
    let proxy = fleet.start(Kind::Proxy, "p1").await?;
    let _agent = fleet.start(Kind::Agent, "a1").await?;
    let mut bystander = EchoConnection::connect(fleet.bystander).await?;
    let machine = fleet.pki.issue(Kind::Agent, "kiosk-1")?;
    let mut tunnel = fleet.ways[0].enter(&fleet.target, &machine).await?;
    let mut of_agent = fleet.ways[1].enter(&fleet.target, &machine).await?;
    proxy.process.signal("TERM")?;
    proxy.wait_for_metric("mesh_draining", 1.0).await?;

    fleet.ways[0].address.set_ip([0; 4].into());
    fleet.ways[1].auth = Auth::Users;
    let bind = || async { Ok(tokio::net::TcpListener::bind(fleet.ways[0].address).await?) };
    let _next_process = probe::eventually("the port is free", bind).await?;
    proxy.configure(&fleet.config(Kind::Proxy, None))?;
    logged(&proxy, "while leaving: changed").await?;
    ensure!(of_agent.check().await.is_err());
    tunnel.check().await?;
    proxy.replace_file("tokens", "typo")?;
    logged(&proxy, "no token of the current auth.tokens_file").await?;
    ensure!(tunnel.check().await.is_err());
    bystander.check().await
}

#[tokio::test]
async fn auth_users_admits_no_agent_at_any_ingress() -> Result {
    let fleet = Revocation::new(Auth::Open, "0s").await?;
    let _proxy = fleet.start(Kind::Proxy, "p1").await?;
    let _agent = fleet.start(Kind::Agent, "a1").await?;
    EchoConnection::connect(fleet.bystander).await?;
    let machine = fleet.pki.issue(Kind::Agent, "kiosk-1")?;
    let without_grant = fleet.pki.issue(Kind::User, "ann")?;
    let foreign = Pki::new("test.example.com")?.issue(Kind::User, "bob")?;
    for way in &fleet.ways {
        if way.has_certificate() && way.listener != Listener::Forward {
            let admits = async |client| way.enter(&fleet.target, client).await.is_ok();
            ensure!(
                admits(&machine).await == (way.auth == Auth::ClientCa),
                "{way:?}"
            );
            ensure!(
                !admits(&without_grant).await && !admits(&foreign).await,
                "{way:?}"
            );
        }
    }
    Ok(())
}
