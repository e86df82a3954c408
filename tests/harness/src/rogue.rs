//! Simulated proxies that send any frames, with any identity.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use certs::{Credentials, Kind};
use futures_util::future::BoxFuture;
use mesh_proto::name::Generation;
use mesh_proto::wire::{
    ALPN_AGENT, AgentFrame, Answer, Frame, Member, MemberState, Members, Open, Opened, ProxyFrame,
    ProxyHello,
};
use quinn::{Connection, RecvStream, SendStream};
use tokio::sync::watch;

use crate::Result;
use crate::hostile::Server;
use crate::quic;
use crate::sim::{FIRST_EPOCH, HostId, World};

/// The interval at which a [`Friend`] repeats its view.
const REFRESH: Duration = Duration::from_secs(20);

/// The handler for each connection of a [`Rogue`] whose handshake has succeeded.
pub type Serve = Arc<dyn Fn(Connection) -> BoxFuture<'static, Result> + Send + Sync>;

/// Returns a closure as a [`Serve`].
pub fn serve<F, Fut>(each: F) -> Serve
where
    F: Fn(Connection) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result> + Send + 'static,
{
    Arc::new(move |connection| Box::pin(each(connection)))
}

/// A server that behaves as a test defines, in place of a proxy. It stops when this is dropped.
pub struct Rogue {
    /// The name in its certificate.
    pub name: String,
    /// The address at which it listens.
    pub address: SocketAddr,
    /// Its simulated host.
    pub host: HostId,
    server: Server,
}

impl Rogue {
    /// Starts a server on a new host, with a valid certificate.
    ///
    /// # Errors
    /// If the name is invalid.
    pub fn start(world: &World, name: &str, serve: &Serve) -> Result<Self> {
        let credentials = world.pki().issue(Kind::Proxy, name)?;
        Self::start_as(world, name, &credentials, serve)
    }

    /// Starts a server on a new host, with any identity.
    ///
    /// # Errors
    /// If the identity cannot be used for a server.
    pub fn start_as(
        world: &World,
        name: &str,
        credentials: &Credentials,
        serve: &Serve,
    ) -> Result<Self> {
        let tls = certs::proxy_server_config(credentials, &[ALPN_AGENT], certs::system_time())?;
        let host = world.net().add_host(name);
        let network = world.net().network(host);
        let listen = (Ipv4Addr::UNSPECIFIED, 7443).into();
        let serve = serve.clone();
        let server = Server::start_on(&*network, listen, tls, move |connection| serve(connection))?;
        Ok(Self {
            name: name.to_owned(),
            address: SocketAddr::new(world.net().ip(host), 7443),
            host,
            server,
        })
    }

    /// Returns the number of successful handshakes so far.
    #[must_use]
    pub fn accepted(&self) -> usize {
        self.server.accepted()
    }

    /// Returns the membership entry of this proxy, in the state `alive`.
    ///
    /// # Errors
    /// If its name is invalid.
    pub fn member(&self) -> Result<Member> {
        member(&self.name, &[&self.address.to_string()])
    }
}

/// Returns the membership entry of a proxy of the simulated fleet, in the state `alive`.
///
/// # Errors
/// If the name is invalid.
pub fn member(name: &str, addresses: &[&str]) -> Result<Member> {
    Ok(Member {
        name: name.parse()?,
        group: "sim".parse()?,
        generation: Generation(0),
        epoch: FIRST_EPOCH,
        addresses: addresses.iter().map(|address| (*address).into()).collect(),
        state: MemberState::Alive,
        ttl_ms: 180_000,
        ext: Vec::new(),
    })
}

/// Returns the frame that sends these members to an agent.
#[must_use]
pub fn view(members: Vec<Member>) -> ProxyFrame {
    ProxyFrame::Members(Members {
        members,
        agent_connection_count: None,
        reconnect_spread_ms: 0,
        ext: Vec::new(),
    })
}

/// Returns the bytes of a frame.
///
/// # Errors
/// If the frame exceeds its limit.
pub fn encoded(frame: &impl Frame) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    frame.encode(&mut bytes)?;
    Ok(bytes)
}

/// Returns the hello of a proxy of the simulated fleet.
///
/// # Errors
/// If the name is invalid.
pub fn hello(world_cluster: &str, name: &str) -> Result<ProxyFrame> {
    Ok(ProxyFrame::Hello(ProxyHello {
        name: name.parse()?,
        cluster: world_cluster.parse()?,
        epoch: FIRST_EPOCH,
        group: "sim".parse()?,
        generation: Generation(0),
        agent_connection_count: None,
        version: "test".into(),
        ext: Vec::new(),
    }))
}

/// Receives the hello of an agent, and does not respond.
///
/// # Errors
/// If the agent sends another frame.
pub async fn greeted(connection: &Connection) -> Result<(SendStream, RecvStream)> {
    let (send, mut recv) = connection.accept_bi().await?;
    let open: Open = quic::read(&mut recv).await?;
    ensure!(matches!(open, Open::Control(_)), "{open:?}");
    let hello: AgentFrame = quic::read(&mut recv).await?;
    ensure!(matches!(hello, AgentFrame::Hello(_)), "{hello:?}");
    Ok((send, recv))
}

/// Exchanges hellos with an agent, as the proxy `name` of `cluster`.
///
/// # Errors
/// If the agent sends another frame.
pub async fn welcome(
    connection: &Connection,
    cluster: &str,
    name: &str,
) -> Result<(SendStream, RecvStream)> {
    let (mut send, recv) = greeted(connection).await?;
    quic::write(&mut send, &Answer::Opened(Opened::default())).await?;
    quic::write(&mut send, &hello(cluster, name)?).await?;
    Ok((send, recv))
}

/// Exchanges hellos with an agent, sends these bytes, and keeps the connection until the agent closes it.
#[must_use]
pub fn sends(cluster: &str, name: &str, bytes: Vec<u8>) -> Serve {
    let (cluster, name) = (cluster.to_owned(), name.to_owned());
    let bytes = Arc::new(bytes);
    serve(move |connection| {
        let (cluster, name, bytes) = (cluster.clone(), name.clone(), bytes.clone());
        async move {
            let (mut send, _recv) = welcome(&connection, &cluster, &name).await?;
            send.write_all(&bytes).await?;
            connection.closed().await;
            Ok(())
        }
    })
}

/// A proxy that follows the protocol, and sends its agents the view that the test sets.
pub struct Friend {
    /// The server.
    pub rogue: Rogue,
    view: watch::Sender<Vec<Member>>,
}

impl Friend {
    /// Starts a proxy, with an empty view.
    ///
    /// # Errors
    /// If the name is invalid.
    pub fn start(world: &World, name: &str) -> Result<Self> {
        let view = watch::Sender::new(Vec::new());
        let sender = view.clone();
        let cluster = world.cluster().to_owned();
        let own_name = name.to_owned();
        let serve = serve(move |connection| {
            let (name, cluster) = (own_name.clone(), cluster.clone());
            let view = sender.subscribe();
            async move { serve_agent(&connection, &cluster, &name, view).await }
        });
        Ok(Self {
            rogue: Rogue::start(world, name, &serve)?,
            view,
        })
    }

    /// Sends this view to all current and future agents.
    pub fn announce(&self, view: Vec<Member>) {
        self.view.send_replace(view);
    }
}

async fn serve_agent(
    connection: &Connection,
    cluster: &str,
    name: &str,
    mut views: watch::Receiver<Vec<Member>>,
) -> Result {
    let (mut send, mut recv) = welcome(connection, cluster, name).await?;
    loop {
        let members = views.borrow_and_update().clone();
        quic::write(&mut send, &view(members)).await?;
        let refresh = tokio::time::sleep(REFRESH);
        tokio::pin!(refresh);
        loop {
            tokio::select! {
                changed = views.changed() => {
                    changed?;
                    break;
                }
                () = &mut refresh => break,
                frame = quic::read::<AgentFrame>(&mut recv) => match frame? {
                    AgentFrame::Leaving(_) => {
                        quic::write(&mut send, &ProxyFrame::Released(Default::default())).await?;
                        connection.closed().await;
                        return Ok(());
                    }
                    // The agent expects no response to this frame.
                    AgentFrame::Connections(_) => {}
                    other @ (AgentFrame::Hello(_) | AgentFrame::Services(_)) => bail!("{other:?}"),
                },
                error = connection.closed() => return Err(error.into()),
            }
        }
    }
}
