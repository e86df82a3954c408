//! A program admits agents, follows them, and takes rights away, at two replicas.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Result;
use axum::Router;
use axum::body::Body;
use certs::{Kind, Validity};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use mesh_tunnel::agent::ConnectionState;
use mesh_tunnel::config::Settings;
use mesh_tunnel::hooks::{HookError, Hooks};
use mesh_tunnel::proto::Reason;
use mesh_tunnel::proxy::{Event, Events};
use mesh_tunnel::user::{UserClient, UserConfig, UserParts};
use mesh_tunnel::{Connector, DialError};
use tokio::io::AsyncReadExt as _;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::support::{Cluster, DAY_SECS, PATIENCE, agent, dialer, echoes, proxy, start, until};

#[derive(Debug, Clone, Copy)]
enum Answer {
    Denies,
    Fails,
    Hangs,
    Panics,
}

/// The answers for agents and principals. All others are allowed.
#[derive(Clone, Default)]
struct Database(Arc<Mutex<BTreeMap<String, Answer>>>);

impl Database {
    fn set(&self, name: &str, answer: Answer) {
        self.0.lock().unwrap().insert(name.to_owned(), answer);
    }

    async fn check(&self, name: String) -> Result<(), HookError> {
        let answer = self.0.lock().unwrap().get(&name).copied();
        match answer {
            None => Ok(()),
            Some(Answer::Denies) => Err(HookError::denied(format!("{name} was removed"))),
            Some(Answer::Fails) => Err(std::io::Error::other("password=secret").into()),
            Some(Answer::Hangs) => std::future::pending().await,
            Some(Answer::Panics) => panic!("a defect of the program"),
        }
    }

    fn hooks(&self) -> Hooks {
        let mut hooks = Hooks::default();
        let database = self.clone();
        hooks.admit(async move |agent| database.check(agent.name.to_string()).await);
        let database = self.clone();
        hooks.authorize(async move |dial| database.check(dial.principal.to_string()).await);
        hooks
    }
}

async fn next(events: &mut Events) -> String {
    match timeout(PATIENCE, events.recv()).await.unwrap() {
        Some(Event::Connected { agent, .. }) => format!("{agent} connected"),
        Some(Event::Disconnected { agent, reason, .. }) => format!("{agent} {reason}"),
        other => format!("{other:?}"),
    }
}

#[tokio::test]
async fn a_faulty_admission_refuses_only_its_own_agent() -> Result<()> {
    let mut cluster = Cluster::new()?;
    let database = Database::default();
    let mut config = cluster.proxy_config("p1")?;
    config.common.quic.handshake_timeout = Duration::from_secs(4);
    let mut hooks = database.hooks();
    hooks.on_connect = Some(Arc::new(|_| panic!("a defect of the program")));
    let node = start(config, &hooks).await?;
    let mut refused = Vec::new();
    for answer in [Answer::Denies, Answer::Fails, Answer::Hangs, Answer::Panics] {
        let name = format!("{answer:?}").to_lowercase();
        database.set(&name, answer);
        refused.push(cluster.agent(&name, &node).await?);
    }
    let _good = cluster.agent("good", &node).await?;
    let mut stream = dialer(&node, "good", "alice")
        .await?
        .dial("service:echo")
        .await?;

    until(|| {
        refused
            .iter()
            .all(|node| agent(node).status() != ConnectionState::Connecting)
    })
    .await?;
    let states = Vec::from_iter(refused.iter().map(|node| agent(node).status()));
    assert!(
        matches!(&states[0], ConnectionState::Refused(why) if why.ends_with("refuses this node: denies was removed")),
        "{states:?}"
    );
    for state in &states[1..] {
        assert!(
            matches!(state, ConnectionState::Unreachable(why) if why.contains("cannot decide") && !why.contains("secret")),
            "{state:?}"
        );
    }
    assert_eq!(proxy(&node).agents(), ["good".parse()?]);
    assert!(echoes(&mut stream).await);

    database.0.lock().unwrap().clear();
    until(|| proxy(&node).agents().len() == 5).await
}

#[tokio::test]
async fn a_faulty_authorizer_ends_its_dial_in_time_and_is_no_denial() -> Result<()> {
    let mut cluster = Cluster::new()?;
    let database = Database::default();
    let node = start(cluster.proxy_config("p1")?, &database.hooks()).await?;
    let _agent = cluster.agent("a1", &node).await?;
    let dialer = dialer(&node, "a1", "alice").await?;
    assert!(format!("{dialer:?} {node:?} {:?}", proxy(&node)).len() < 400);
    let impatient = dialer.clone().deadline(Duration::from_millis(50));
    for (answer, status, kind) in [
        (Answer::Denies, 403, std::io::ErrorKind::PermissionDenied),
        (Answer::Fails, 503, std::io::ErrorKind::ResourceBusy),
        (Answer::Hangs, 503, std::io::ErrorKind::ResourceBusy),
        (Answer::Panics, 503, std::io::ErrorKind::ResourceBusy),
    ] {
        database.set("user:alice", answer);
        let error = timeout(PATIENCE, impatient.dial("service:echo"))
            .await?
            .unwrap_err();
        assert_eq!(error.reason.http_status(), status, "{answer:?}");
        assert!(!error.message.contains("secret"));
        assert_eq!(std::io::Error::from(error).kind(), kind);
    }
    Ok(())
}

#[tokio::test]
async fn an_authorizer_sees_one_name_of_an_agent() -> Result<()> {
    let mut cluster = Cluster::new()?;
    let mut hooks = Hooks::default();
    hooks.authorize(async |dial| Err(HookError::denied(dial.agent)));
    let node = start(cluster.proxy_config("p1")?, &hooks).await?;
    let _agent = cluster.agent("a1", &node).await?;
    let dialer = dialer(&node, "a1.example.com", "alice").await?;
    assert_eq!(dialer.dial("service:echo").await.unwrap_err().message, "a1");
    Ok(())
}

#[tokio::test]
async fn a_denied_replica_loses_the_agents_of_the_others() -> Result<()> {
    let mut cluster = Cluster::new()?;
    let [kept, excluded] = cluster.replicas(&Hooks::default()).await?;
    let _agent = cluster.agent("a1", &kept).await?;
    proxy(&excluded).wait_for("a1").await?;
    let dialer = dialer(&excluded, "a1", "alice").await?;
    let mut stream = dialer.dial("service:echo").await?;

    kept.update(|settings| Ok(settings.deny("proxy:p2").map(drop)?))?;
    timeout(PATIENCE, async { while echoes(&mut stream).await {} }).await?;
    assert!(dialer.dial("service:echo").await.is_err());
    assert_eq!(proxy(&kept).agents(), ["a1".parse()?]);
    Ok(())
}

#[tokio::test]
async fn each_replica_has_the_events_of_the_whole_mesh_and_disconnects_anywhere() -> Result<()> {
    let mut cluster = Cluster::new()?;
    let database = Database::default();
    let [near, far] = cluster.replicas(&database.hooks()).await?;
    let leaving = cluster.agent("a1", &near).await?;
    proxy(&far).wait_for("a1").await?;
    let mut streams = [proxy(&near).events(), proxy(&far).events()];
    let mut expect = async |expected: &str| {
        for events in &mut streams {
            assert_eq!(next(events).await, expected);
        }
    };
    expect("a1 connected").await;
    let removed = cluster.agent("a2", &near).await?;
    expect("a2 connected").await;
    assert_eq!(proxy(&far).agents(), ["a1".parse()?, "a2".parse()?]);
    leaving.shutdown().await;
    expect("a1 left").await;

    let mut stream = dialer(&far, "a2", "alice")
        .await?
        .dial("service:echo")
        .await?;
    database.set("a2", Answer::Denies);
    proxy(&far).disconnect("a2").await?;
    assert!(!echoes(&mut stream).await);
    expect("a2 kicked").await;
    until(|| matches!(agent(&removed).status(), ConnectionState::Refused(_))).await?;
    assert_eq!(proxy(&far).agents(), []);

    drop(near);
    assert_eq!(next(&mut streams[0]).await, "None");
    Ok(())
}

#[tokio::test]
async fn a_removal_during_the_admission_is_not_lost() -> Result<()> {
    let mut cluster = Cluster::new()?;
    let database = Database::default();
    let (has_read, mut reads) = mpsc::channel(16);
    let may_answer = Arc::new(Semaphore::new(0));
    let mut hooks = Hooks::default();
    let state = (database.clone(), may_answer.clone());
    hooks.admit(async move |agent| {
        let answer = state.0.check(agent.name.to_string()).await;
        let _ = has_read.try_send(());
        drop(state.1.acquire().await?);
        answer
    });
    let node = start(cluster.proxy_config("p1")?, &hooks).await?;
    let removed = cluster.agent("a1", &node).await?;
    timeout(PATIENCE, reads.recv()).await?;
    database.set("a1", Answer::Denies);
    proxy(&node).disconnect("a1").await?;
    may_answer.add_permits(1);
    until(|| matches!(agent(&removed).status(), ConnectionState::Refused(_))).await
}

#[tokio::test]
async fn reauthorize_ends_what_the_hooks_deny_at_all_replicas() -> Result<()> {
    let mut cluster = Cluster::new()?;
    let database = Database::default();
    let [near, far] = cluster.replicas(&database.hooks()).await?;
    let web = cluster.agent("a1", &near).await?;
    let _removed = cluster.agent("a2", &near).await?;
    let mut servers = JoinSet::new();
    let routes = Router::new().fallback("page");
    servers.spawn(axum::serve(agent(&web).listen("web")?, routes).into_future());
    let mut streams = Vec::new();
    for node in [&near, &far] {
        for (agent, user) in [
            ("a1", "alice"),
            ("a1", "bob"),
            ("a1", "carol"),
            ("a2", "bob"),
        ] {
            streams.push(
                dialer(node, agent, user)
                    .await?
                    .dial("service:echo")
                    .await?,
            );
        }
    }
    let connector = Connector::from(dialer(&near, "a1", "alice").await?);
    let client = Client::builder(TokioExecutor::new())
        .build::<_, Body>(connector.target("service:web".parse()?));
    let page = client.get("http://web/".parse()?).await?;
    axum::body::to_bytes(Body::new(page.into_body()), 100).await?;
    let proxies = vec![proxy(&near).quic_addr().to_string()];
    let config = UserConfig::new(cluster.identity(Kind::User, "alice")?, proxies);
    let user = UserClient::start(config, UserParts::default())?;
    let mut of_user = user.dialer().to("a1")?.dial("service:echo").await?;

    database.set("user:alice", Answer::Denies);
    database.set("user:carol", Answer::Fails);
    database.set("a2", Answer::Denies);
    let error = proxy(&far).reauthorize().await.unwrap_err().to_string();
    assert!(error.contains("p1: ") && error.contains("p2: "), "{error}");
    let mut are_open = Vec::new();
    for stream in &mut streams {
        are_open.push(echoes(stream).await);
    }
    assert_eq!(are_open, [false, true, true, false].repeat(2));
    assert!(timeout(PATIENCE, of_user.read_u8()).await?.is_err());
    // The client may pick its pooled connection before it notices the end.
    assert!(client.get("http://web/".parse()?).await.is_err());
    let error = client.get("http://web/".parse()?).await.unwrap_err();
    assert_eq!(
        DialError::find_in(&error).unwrap().reason,
        Reason::NotAllowed
    );

    // The proxies ask again by themselves.
    database.set("user:carol", Answer::Denies);
    for of_carol in [2, 6] {
        assert!(
            timeout(PATIENCE, streams[of_carol].read_u8())
                .await?
                .is_err()
        );
    }
    proxy(&far).reauthorize().await?;
    assert!(echoes(&mut streams[1]).await);
    Ok(())
}

#[tokio::test]
async fn an_agent_reauthorizes_its_streams() -> Result<()> {
    let mut cluster = Cluster::new()?;
    let database = Database::default();
    let node = start(cluster.proxy_config("p1")?, &Hooks::default()).await?;
    let config = cluster.agent_config("a1", &node)?;
    let deciding = cluster.agent_with(config, &database.hooks()).await?;
    let mut alice = dialer(&node, "a1", "alice")
        .await?
        .dial("service:echo")
        .await?;
    let mut bob = dialer(&node, "a1", "bob")
        .await?
        .dial("service:echo")
        .await?;
    database.set("user:alice", Answer::Denies);
    agent(&deciding).reauthorize().await?;
    assert!(!echoes(&mut alice).await && echoes(&mut bob).await);
    Ok(())
}

#[tokio::test]
async fn a_denial_or_a_removed_grant_ends_the_streams_of_the_program() -> Result<()> {
    let mut cluster = Cluster::new()?;
    let node = start(cluster.proxy_config("p1")?, &Hooks::default()).await?;
    let _agent = cluster.agent("a1", &node).await?;
    let mut alice = dialer(&node, "a1", "alice")
        .await?
        .dial("service:echo")
        .await?;
    let mut bob = dialer(&node, "a1", "bob")
        .await?
        .dial("service:echo")
        .await?;
    node.update(|settings| Ok(settings.deny("user:alice").map(drop)?))?;
    assert!(timeout(PATIENCE, alice.read_u8()).await?.is_err());
    assert!(echoes(&mut bob).await);

    let mut config = cluster.proxy_config("p1")?;
    config.grants.clear();
    node.apply(config.into())?;
    assert!(timeout(PATIENCE, bob.read_u8()).await?.is_err());
    Ok(())
}

/// The authorizer denies every dial, as one does that knows only the program's users.
#[tokio::test]
async fn the_program_renews_certificates_and_stores_them() -> Result<()> {
    let mut cluster = Cluster::new()?;
    let due = Validity::between(cluster.now - 29 * DAY_SECS, cluster.now + DAY_SECS)?;
    let (store, mut stored) = mpsc::channel(2);
    let mut hooks = Hooks::default();
    hooks.authorize(async |_| Err(HookError::denied("unknown user")));
    hooks.on_renewed(async move |renewed| Ok(store.send(renewed).await?));
    let mut config = cluster.proxy_config("p1")?;
    config.common.credentials = cluster.identity_within(Kind::Proxy, "p1", due)?;
    let mut settings = Settings::from(config.clone());
    settings.serve_renewals(cluster.authority.clone(), 7);
    let node = start(settings, &hooks).await?;
    let of_proxy = timeout(PATIENCE, stored.recv()).await?.unwrap();
    assert_eq!(of_proxy.credentials.chain(), node.credentials().chain());
    node.apply(config.into())?;

    let mut config = cluster.agent_config("a1", &node)?;
    config.common.credentials = cluster.identity_within(Kind::Agent, "a1", due)?;
    let first = cluster.agent_with(config.clone(), &hooks).await?;
    let renewed = timeout(PATIENCE, stored.recv()).await?.unwrap();
    assert_eq!(
        (renewed.credentials.not_after() - cluster.now) / DAY_SECS,
        7
    );
    first.shutdown().await;

    let pem = [
        cluster.authority.ca_pem(),
        &renewed.cert_pem,
        &renewed.key_pem,
    ]
    .map(str::as_bytes);
    config.common.credentials = Arc::new(certs::Credentials::from_pem(pem[0], pem[1], pem[2])?);
    let restarted = cluster.agent_with(config, &hooks).await?;
    until(|| restarted.is_ready()).await?;
    assert_eq!(proxy(&node).agents(), ["a1".parse()?]);
    Ok(())
}
