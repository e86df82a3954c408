//! New connections to targets: the dial, and the TLS handshake.

use mesh_proto::refusal::Reason;
use mesh_proxy::edge::{DialRequest, FailedDial, Stream, shards};
use tokio::time::Instant;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use super::{Delivery, PoolKey, Transport, Upstream};
use crate::http::path::Scheme;
use crate::http::target_tls::{self, HandshakeFailure};

impl Upstream {
    pub(super) async fn dial(
        &self,
        delivery: &Delivery<'_>,
        protocols: &[&[u8]],
        until: Instant,
    ) -> Result<Transport, FailedDial> {
        let (key, request, timer) = (&delivery.key, delivery.dial, &delivery.access.timer);
        timer.lock().dialling();
        let began = Instant::now();
        let tunnel = self.open(request).await.inspect_err(|error| {
            if error.reason == Reason::Timeout {
                timer.lock().timed_out(began.elapsed(), request.deadline);
            }
        })?;
        timer.lock().dialled(&tunnel, began.elapsed());
        if key.scheme == Scheme::Http {
            return Ok(Either::Left(tunnel));
        }
        let rtt = self.dialer.route_of(request, &tunnel).rtt();
        let began = Instant::now();
        let stream = Box::pin(self.start_tls(tunnel, key, protocols, request, until)).await?;
        let is_tls12 =
            stream.get_ref().1.protocol_version() == Some(rustls::ProtocolVersion::TLSv1_2);
        let round_trips: u32 = if is_tls12 { 2 } else { 1 };
        timer.lock().add(began.elapsed(), rtt * round_trips);
        Ok(Either::Right(Box::new(stream)))
    }

    async fn open(&self, request: &DialRequest) -> Result<Stream, FailedDial> {
        let tunnel = self.dialer.dial(request).await?;
        shards::set_home(self.idle.shards.home_of(&tunnel));
        Ok(tunnel)
    }

    /// Each accepted name gets a handshake of its own, because a target selects its certificate by the name.
    async fn start_tls(
        &self,
        tunnel: Stream,
        key: &PoolKey,
        protocols: &[&[u8]],
        request: &DialRequest,
        until: Instant,
    ) -> Result<TlsStream<Stream>, FailedDial> {
        let mut names = target_tls::server_names(&request.target, &key.target_identity.name)
            .map_err(|why| request.error(Reason::BadTarget, why))?;
        let accepted = self.notes.accepted_name(key);
        names.sort_by_key(|name| Some(name) != accepted.as_ref());
        let pins = key.target_identity.pins.as_deref();
        let connector = target_tls::connector(&self.ingress)
            .map(|connector| target_tls::with_pins(connector, pins))
            .map_err(|error| request.error(Reason::Unsupported, error.to_string()))?;
        let handshakes = async {
            let (mut tunnel, mut errors) = (Some(tunnel), Vec::new());
            for name in names {
                let tunnel = match tunnel.take() {
                    Some(tunnel) => tunnel,
                    None => self.open(request).await?,
                };
                let protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
                match connector
                    .with_alpn(protocols)
                    .connect(name.clone(), tunnel)
                    .await
                {
                    Ok(stream) if errors.is_empty() => return Ok(stream),
                    Ok(stream) => {
                        self.notes.accept_name(key, name);
                        return Ok(stream);
                    }
                    Err(error) => errors.push((name, error)),
                }
            }
            let failure = HandshakeFailure::new(&errors, &key.target_identity.name, pins.is_some());
            Err(request.error(Reason::Unreachable, failure.diagnosis()))
        };
        tokio::time::timeout_at(until, handshakes)
            .await
            .unwrap_or_else(|_| Err(target_tls::timed_out(request)))
            .map_err(|mut error| {
                // A name that a client has chosen must neither pause the agent nor count as a failure of the site.
                if key.target_identity.name.is_requested() {
                    error.reason = Reason::Unsupported;
                }
                error
            })
    }
}
