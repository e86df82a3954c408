//! Hooks of an application that embeds a node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use certs::Kind;
use mesh_harness::fleet::{
    Node, Pair, agent_config, http_ingress, proxy_config, service, tcp_ingress,
};
use mesh_harness::pki::Pki;
use mesh_harness::services::{Service, echoes};
use mesh_harness::{Result, http, probe, quic};
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::{ALPN_AGENT, ALPN_USER, Answer};
use node::Proxy;
use node::hooks::{Connected, DialInfo, Hooks};
use parking_lot::Mutex;

use crate::trust::support::{CLUSTER, dial, dial_frame, server_tls, start_untrusted_server};

type Seen<T> = Arc<Mutex<Vec<T>>>;

fn seen<T: Clone>(list: &Seen<T>) -> Vec<T> {
    list.lock().clone()
}

fn record<T>(list: &Seen<T>, entry: T) {
    list.lock().push(entry);
}

/// The authorizers of both roles receive each dial, and can refuse dials that the config allows.
#[tokio::test]
async fn authorizers_have_a_say() -> Result {
    let (echo, secret) = (Service::echo().await?, Service::echo().await?);
    let (at_proxy, at_agent): (Seen<DialInfo>, Seen<DialInfo>) = Default::default();
    let hooks = |list: &Seen<DialInfo>, refuse: fn(&DialInfo) -> Option<&'static str>| {
        let list = list.clone();
        let authorizer = move |info: &DialInfo| {
            record(&list, info.clone());
            refuse(info).map_or(Ok(()), |why| Err(why.to_owned()))
        };
        Hooks {
            authorizer: Some(Arc::new(authorizer)),
            ..Hooks::default()
        }
    };
    let on_proxy = hooks(&at_proxy, |info| {
        (info.principal.to_string() == "user:eve").then_some("eve is on holiday")
    });
    let on_agent = hooks(&at_agent, |info| {
        let is_user = matches!(info.principal, Principal::User(_));
        (!is_user && info.target.to_string().starts_with("service:"))
            .then_some("services are for users with a certificate")
    });
    let pki = Pki::new(CLUSTER)?;
    let mut config = proxy_config(&pki, "proxy-1")?;
    config.ingresses = vec![http_ingress(), tcp_ingress("a1", "service:echo")?];
    let proxy = Node::proxy_with(config, on_proxy).await?;
    let mut config = agent_config(&pki, "a1", &[proxy.quic_addr()?], &[echo.rule()])?;
    config.services = vec![service("echo", echo.addr)?];
    let agent = Node::agent_with(config, on_agent).await?;
    proxy.agent_connections(1).await?;

    let mut users = BTreeMap::new();
    for name in ["alice", "eve"] {
        let credentials = pki.issue(Kind::User, name)?;
        let raw = quic::connect(proxy.quic_addr()?, &credentials, ALPN_USER).await?;
        users.insert(name, raw);
    }
    let ask =
        async |user: &str, target: String| -> Result<std::result::Result<(), (Reason, String)>> {
            let frame = dial_frame(target.parse()?, "a1")?;
            Ok(match quic::ask(&users[user].connection, &frame).await?.0 {
                Answer::Opened(_) => Ok(()),
                Answer::Refused(refused) => Err((refused.reason, refused.message)),
            })
        };

    ensure!(ask("alice", echo.rule()).await? == Ok(()));
    ensure!(ask("alice", "service:echo".into()).await? == Ok(()));
    let principal: Principal = "user:alice".parse()?;
    for list in [&at_proxy, &at_agent] {
        let seen = seen(list);
        ensure!(seen.len() == 2, "{seen:?}");
        for info in seen {
            ensure!(
                info.principal == principal && info.agent.as_str() == "a1",
                "{info:?}"
            );
        }
    }
    let refused = ask("alice", secret.rule()).await?;
    ensure!(
        matches!(&refused, Err((Reason::NotAllowed, why)) if why.contains("agent.allow")),
        "{refused:?}"
    );

    // If the proxy refuses, the agent does not receive the dial.
    let before = seen(&at_agent).len();
    let refused = ask("eve", echo.rule()).await?;
    ensure!(
        refused == Err((Reason::NotAllowed, "eve is on holiday".into())),
        "{refused:?}"
    );
    ensure!(seen(&at_agent).len() == before);

    // If the agent refuses, the user receives the text.
    let why = "services are for users with a certificate";
    let accepted = echo.accepted();
    let answer = http::get(proxy.ingress(0)?, "/client/a1/http/service:echo/").await?;
    ensure!(
        (answer.status, answer.mesh_error()) == (403, "not_allowed") && answer.text().contains(why),
        "{} {}",
        answer.status,
        answer.text()
    );
    ensure!(echoes(proxy.ingress(1)?, b"me").await.is_err());
    let dialled = dial(&proxy, "a1", "service:echo").await?;
    ensure!(dialled == Err(Reason::NotAllowed), "{dialled:?}");
    ensure!(echo.accepted() == accepted && secret.accepted() == 0);
    let principals: Vec<String> = seen(&at_agent)
        .iter()
        .map(|info| info.principal.to_string())
        .collect();
    for listen in [proxy.ingress(0)?, proxy.ingress(1)?] {
        let principal = format!("ingress:{listen}");
        ensure!(
            principals.contains(&principal),
            "{principal} is not in {principals:?}"
        );
    }

    agent.stop().await;
    proxy.stop().await;
    Ok(())
}

/// `on_connect` runs once for each connection between an agent and a proxy, on both sides, after both hellos.
#[tokio::test]
async fn on_connect_runs_once_for_each_connection() -> Result {
    let pki = Pki::new(CLUSTER)?;
    let (at_proxy, at_agent): (Seen<Connected>, Seen<Connected>) = Default::default();
    let hooks = |list: &Seen<Connected>| {
        let list = list.clone();
        let on_connect = Arc::new(move |connected: &Connected| record(&list, connected.clone()));
        Hooks {
            on_connect: Some(on_connect),
            ..Hooks::default()
        }
    };
    let mut config = proxy_config(&pki, "proxy-1")?;
    config.common.quic.handshake_timeout = Duration::from_secs(1);
    let proxy = Node::proxy_with(config, hooks(&at_proxy)).await?;
    let stranger = Pki::new("other.example.com")?;
    let untrusted_server = start_untrusted_server(server_tls(&stranger, None)?)?;
    let config = agent_config(&pki, "a1", &[proxy.quic_addr()?], &[])?;
    let agent = Node::agent_with(config, hooks(&at_agent)).await?;
    let config = agent_config(&pki, "a3", &[untrusted_server.addr], &[])?;
    let other_agent = Node::agent_with(config, hooks(&at_agent)).await?;
    proxy.agent_connections(1).await?;
    probe::until("the agent's hook", || !seen(&at_agent).is_empty()).await?;

    // The hook does not run for a handshake without a hello, nor for a user.
    let silent = quic::connect(
        proxy.quic_addr()?,
        &*pki.issue(Kind::Agent, "a2")?,
        ALPN_AGENT,
    )
    .await?;
    silent.connection.closed().await;
    let alice = quic::connect(
        proxy.quic_addr()?,
        &*pki.issue(Kind::User, "alice")?,
        ALPN_USER,
    )
    .await?;
    let untrusted = "mesh_agent_connects_total{result=\"untrusted\"}";
    probe::until("the agent refuses the untrusted proxy", || {
        other_agent
            .metrics()
            .and_then(|metrics| metrics.get(untrusted))
            .is_ok_and(|tries| tries >= 1.0)
    })
    .await?;

    let session = proxy.as_proxy().map(Proxy::agent_connections)?;
    let [session] = &session[..] else {
        bail!("{} sessions", session.len())
    };
    for (list, remote) in [(&at_proxy, session.remote), (&at_agent, proxy.quic_addr()?)] {
        let seen = seen(list);
        let [connected] = &seen[..] else {
            bail!("unexpected connections: {seen:?}")
        };
        ensure!(
            (
                connected.agent.as_str(),
                connected.proxy.as_str(),
                connected.remote
            ) == ("a1", "proxy-1", remote),
            "{connected:?}"
        );
    }
    drop(alice);
    other_agent.stop().await;
    Pair {
        pki: Arc::new(pki),
        proxy,
        agent,
    }
    .stop()
    .await;
    Ok(())
}
