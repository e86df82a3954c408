//! A port that serves sites by host name. The TLS server name decides whether a connection is decrypted, and which
//! client certificates it needs. Requests are served by `http`.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use mesh_config::{Backend, IngressAuth, SiteScheme};
use mesh_io::net::Socket;
use mesh_io::net::rewound::Rewound;
use mesh_io::tasks::when_woken;
use mesh_proto::actor::Actor;
use mesh_proto::refusal::Reason;
use mesh_proto::target::split_port;
use mesh_proxy::edge::{
    AdmittedClient, ClientTls, ConnectionPermit, CurrentStream, Ingress, Place, ServeConnection,
    Usage, has_client_left, shards, tcp,
};
use tokio::io::AsyncWriteExt as _;

use crate::client_hello::{self, Opening};
use crate::log_target;
use crate::readmission::{SiteVisit, readmit_at_site};
use crate::{EdgeState, http};

/// The response to plain HTTP on a port with TLS. Clients would report a TLS alert as a malformed response.
const USE_HTTPS: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: 37\r\n\
    Connection: close\r\n\r\nthis port requires TLS: use https://\n";

/// Serves a `sites` ingress.
pub(super) struct Server {
    ingress: Arc<Ingress>,
    edge: Arc<EdgeState>,
    http: Arc<http::Server>,
}

enum SiteConnection {
    Http(Box<dyn Socket>, ClientTls),
    Passthrough(Box<dyn Socket>, PassthroughSite),
}

struct PassthroughSite {
    label: String,
    /// The server name of the client's handshake.
    host: String,
    backend: Backend,
    client: Actor,
}

impl Server {
    pub(super) fn new(ingress: Arc<Ingress>, edge: Arc<EdgeState>) -> Self {
        let http = Arc::new(http::Server::new(ingress.clone(), edge.clone()));
        Self {
            ingress,
            edge,
            http,
        }
    }

    async fn serve_at(&self, place: &Arc<Place>, socket: Box<dyn Socket>, local: SocketAddr) {
        if place.arrive().await.is_err() {
            return self.refuse_as_full(&*socket);
        }
        let peer = socket.peer_addr();
        let socket = match self.ingress.https_for(peer.map(|peer| peer.ip())) {
            Some((https, _)) => https.bandwidth.apply(socket),
            None => socket,
        };
        // Boxed, so that the task does not keep the handshake's memory.
        let accepted = Box::pin(self.accept(socket)).await;
        match accepted {
            Ok(Some(SiteConnection::Http(socket, client))) => {
                self.http
                    .clone()
                    .serve_accepted(socket, local, client, Some(place))
                    .await;
            }
            Ok(Some(SiteConnection::Passthrough(socket, site))) => {
                if place.enter(peer.map(|peer| peer.ip()), true).await.is_err() {
                    return self.refuse_as_full(&*socket);
                }
                let application = site
                    .backend
                    .application(Some(&site.label), &self.ingress.context.settings.cluster);
                place.set_usage(Usage::Passthrough(application.target));
                shards::pin_to_home();
                Box::pin(self.pass_through(socket, local, &site)).await;
            }
            Ok(None) => {}
            Err(error) if has_client_left(&error) => {}
            Err(error) => {
                tracing::info!(target: log_target::INGRESS, listen = %self.ingress.address, ?peer, %error, "TLS with a user failed");
            }
        }
    }

    fn refuse_as_full(&self, socket: &dyn Socket) {
        socket.set_reset_on_close(true);
        self.ingress.count("sites", None, Some(Reason::Overloaded));
    }

    /// Returns `None` if the client sent nothing, only validated a name or is not admitted, or if the ingress is leaving.
    async fn accept(&self, mut socket: Box<dyn Socket>) -> io::Result<Option<SiteConnection>> {
        let (opening, read) = tokio::select! {
            biased;
            read = client_hello::read(&mut socket) => read.inspect_err(|_| socket.set_reset_on_close(true))?,
            () = self.ingress.leaving() => return Ok(None),
        };
        let mut socket = Box::new(Rewound::new(read, socket));
        match opening {
            Opening::Silent => Ok(None),
            Opening::Plain if self.ingress.settings().tls.is_some() => {
                socket.set_reset_on_close(false);
                socket.write_all(USE_HTTPS).await?;
                Err(io::Error::other(
                    "the client did not begin with TLS: use https://, or set accept_proxy if a load balancer sends a PROXY header",
                ))
            }
            Opening::Plain => Ok(Some(SiteConnection::Http(socket, ClientTls::default()))),
            // Such a site orders its own certificate, and no peer may obtain one for it through this proxy.
            Opening::AcmeChallenge(name) if http::is_passthrough(&self.ingress, &name) => {
                self.accept_named(socket, Some(name)).await
            }
            Opening::AcmeChallenge(name) => match self.edge.acme.challenge(&name).await {
                Some(challenge) => challenge.answer(socket).await.map(|()| None),
                None => self.accept_named(socket, Some(name)).await,
            },
            Opening::Tls(name) => self.accept_named(socket, name).await,
        }
    }

    async fn pass_through(
        &self,
        socket: Box<dyn Socket>,
        local: SocketAddr,
        site: &PassthroughSite,
    ) {
        let (ingress, current) = (&self.ingress, CurrentStream::default());
        let client = AdmittedClient {
            address: socket.peer_addr().map(|peer| peer.ip()),
            ..AdmittedClient::default()
        };
        let check = || {
            let stream = current.get();
            let visit = SiteVisit {
                label: &site.label,
                is_http_target: false,
                host: &site.host,
                path: "/",
                destination: stream
                    .as_ref()
                    .map(|it| (&it.request.agent, &it.request.target)),
            };
            let admitted = ingress
                .current(local)
                .and_then(|ingress| readmit_at_site(&ingress, &client, &visit));
            current.check(&ingress.context, admitted)
        };
        socket.set_reset_on_close(true);
        tokio::select! {
            biased;
            _ = ingress.context.settings.access_changes.first_error(check) => {}
            () = tcp::forward_to(ingress, Some(&site.label), &site.backend, socket, &site.client, &current) => {}
        }
    }

    /// Returns whether nodes dial this port with this server name. They send none if they dial an IP address.
    fn may_be_node(&self, name: Option<&str>) -> bool {
        let config = self.ingress.context.settings.config();
        let quic = &config.common.quic;
        let mut advertised = quic
            .advertise
            .iter()
            .chain(&quic.peer_advertise)
            .map(|address| split_port(address));
        self.ingress.accepts_nodes()
            && name.is_none_or(|name| {
                advertised.any(|(host, _)| host.trim_end_matches('.').eq_ignore_ascii_case(name))
            })
    }

    async fn accept_named(
        &self,
        socket: Box<dyn Socket>,
        name: Option<String>,
    ) -> io::Result<Option<SiteConnection>> {
        let settings = self.ingress.settings();
        let may_be_node = self.may_be_node(name.as_deref());
        // An ingress that redirects needs neither `auth` nor `open`, so it must not forward TLS.
        let redirects = !settings.config.serves_sites();
        let name = name.unwrap_or_else(|| self.ingress.address.ip().to_string());
        let found = settings
            .sites
            .lookup(&name)
            .filter(|_| !redirects)
            // Nodes have priority over wildcards.
            .filter(|found| !may_be_node || found.sites().any(|site| site.name == name));
        // All sites of one name need the same handshake.
        let site = found
            .as_ref()
            .and_then(|found| found.sites().find(|site| settings.config.serves(site)));
        let auth = site
            .and_then(|site| site.auth.as_ref())
            .unwrap_or(&settings.config.auth);
        let why = if let Some(site) =
            site.filter(|site| matches!(site.scheme, SiteScheme::Passthrough))
        {
            match (auth, found.as_ref().and_then(|found| site.backend(found))) {
                (IngressAuth::Open, Some(backend)) => {
                    let is_admitted = tcp::admits(&self.ingress, "sites", Some(site), &*socket);
                    let (label, host) = (site.label.clone(), name.clone());
                    let site = PassthroughSite {
                        label,
                        host,
                        backend,
                        client: self
                            .ingress
                            .actor(None)
                            .choosing_target(site.lets_client_choose()),
                    };
                    return Ok(is_admitted.then(|| SiteConnection::Passthrough(socket, site)));
                }
                (_, None) => format!("no site for {name}"),
                (_, Some(_)) => {
                    format!("the ingress's auth cannot be checked for the passthrough site {name}")
                }
            }
        } else if let Some(tls) = &settings.tls {
            if settings.config.acme.is_some() {
                self.edge.acme.loaded().await;
            }
            let (socket, client) = tls.accept(socket, auth).await?;
            return Ok(Some(SiteConnection::Http(socket, client)));
        } else {
            format!("the ingress has no tls, and serves no passthrough site for {name}")
        };
        socket.set_reset_on_close(true);
        Err(io::Error::other(why))
    }
}

impl ServeConnection for Server {
    const ALPN: &[&[u8]] = http::Server::ALPN;

    async fn serve(self: Arc<Self>, socket: Box<dyn Socket>, permit: ConnectionPermit) {
        let local = permit.local();
        let place = Place::new(permit, socket.peer_addr().map(|peer| peer.ip()));
        tokio::select! {
            biased;
            () = when_woken(place.displaced()) => {}
            () = self.serve_at(&place, socket, local) => {}
        }
    }

    async fn background(self: Arc<Self>) {
        self.http.clone().background().await;
    }

    async fn finish(self: Arc<Self>) {
        self.http.clone().finish().await;
    }
}
