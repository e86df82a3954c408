//! The socket between a flow and its target.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use mesh_io::net::FlowSocket;

use super::{FlowAddresses, FlowEnd, FlowError, RouteWatch};
use crate::observe::metrics::StreamMeter;

/// A socket that is connected to the target, so that it receives packets of no other sender.
#[derive(Debug)]
pub struct TargetEnd {
    socket: Box<dyn FlowSocket>,
    fallback: Option<Fallback>,
    route: RouteWatch,
    /// A send has returned the report of ICMP.
    is_refused: bool,
    /// Only where no stream counts the packets.
    meter: Option<Arc<StreamMeter>>,
}

/// The other address of a name with both families, until the first answer. UDP has no handshake that would show on which
/// of them the target listens.
#[derive(Debug)]
struct Fallback {
    socket: Box<dyn FlowSocket>,
    /// The last packet, which is sent again.
    last: Option<Vec<u8>>,
}

impl TargetEnd {
    pub(crate) fn new(
        socket: Box<dyn FlowSocket>,
        fallback: Option<Box<dyn FlowSocket>>,
        route: RouteWatch,
    ) -> Self {
        Self {
            socket,
            fallback: fallback.map(|socket| Fallback { socket, last: None }),
            route,
            is_refused: false,
            meter: None,
        }
    }

    pub fn addresses(&self) -> FlowAddresses {
        self.route.addresses.clone()
    }

    pub fn counted_by(mut self, meter: Arc<StreamMeter>) -> Self {
        self.meter = Some(meter);
        self
    }

    /// Changes to the other address after a refusal. Returns `false` if there is none.
    fn fall_back(&mut self) -> bool {
        let Some(Fallback { socket, last }) = self.fallback.take() else {
            return false;
        };
        self.socket = socket;
        self.is_refused = last.is_some_and(|last| {
            self.socket
                .send(&last, None)
                .is_err_and(|it| is_refusal(&it))
        });
        true
    }
}

/// Other errors concern one packet, such as a full buffer or a smaller MTU.
fn is_refusal(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable};
    matches!(
        error.kind(),
        ConnectionRefused | HostUnreachable | NetworkUnreachable
    )
}

impl FlowEnd for TargetEnd {
    fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, FlowError>> {
        loop {
            while self.is_refused {
                if !self.fall_back() {
                    return Poll::Ready(Err(FlowError::Refused));
                }
            }
            let Poll::Ready(received) = self.socket.poll_recv(cx) else {
                // The client's next packet dials again.
                return self.route.poll_outdated(cx).map(|()| Ok(None));
            };
            match received {
                Ok((packet, _)) => {
                    self.fallback = None;
                    self.route.answered();
                    if let Some(meter) = &self.meter {
                        meter.add_received(packet.len());
                    }
                    return Poll::Ready(Ok(Some(packet)));
                }
                Err(error) if is_refusal(&error) => self.is_refused = true,
                Err(_) => {
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
            }
        }
    }

    fn send(&mut self, packet: &[u8]) -> u64 {
        if let Some(Fallback { last, .. }) = &mut self.fallback {
            *last = Some(packet.to_vec());
        }
        let mut sent = self.socket.send(packet, None);
        // The error may be that of an earlier packet.
        if let Err(error) = &sent {
            if !is_refusal(error) {
                sent = self.socket.send(packet, None);
            } else if self.fall_back() {
                sent = Ok(());
            }
        }
        if let Some(meter) = &self.meter {
            meter.add_sent(packet.len());
        }
        self.route.sent(self.socket.local_addr());
        self.is_refused |= sent.as_ref().is_err_and(is_refusal);
        u64::from(sent.is_err())
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use mesh_io::net::{Network as _, SystemNetwork};
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_refused_packet_goes_to_the_other_address() {
        let listen = || {
            SystemNetwork
                .listen_flows("127.0.0.1:0".parse().unwrap())
                .unwrap()
        };
        let connect = |address| SystemNetwork.connect_flow(address).unwrap();
        let (server, closed) = (listen(), listen().local_addr());
        let route = RouteWatch::new(Arc::new(SystemNetwork), None, vec![closed]);
        let mut end = TargetEnd::new(connect(closed), Some(connect(server.local_addr())), route);
        assert_eq!(end.send(b"query"), 0);
        let answer = async {
            let (query, path) = poll_fn(|cx| server.poll_recv(cx)).await.unwrap();
            server.send(&query, Some(&path)).unwrap();
        };
        let (answer, ()) = tokio::join!(poll_fn(|cx| end.poll_recv(cx)), answer);
        assert_eq!(answer.unwrap().unwrap(), "query");

        drop(server);
        end.send(b"query");
        assert!(matches!(
            poll_fn(|cx| end.poll_recv(cx)).await,
            Err(FlowError::Refused)
        ));
    }

    #[tokio::test(start_paused = true)]
    async fn an_unanswered_flow_ends_when_its_name_has_moved() {
        let silent = SystemNetwork
            .listen_flows("127.0.0.1:0".parse().unwrap())
            .unwrap();
        let socket = SystemNetwork.connect_flow(silent.local_addr()).unwrap();
        let (host, former) = ("localhost".parse().unwrap(), "127.0.0.7:9".parse().unwrap());
        let route = RouteWatch::new(Arc::new(SystemNetwork), Some(host), vec![former]);
        let mut end = TargetEnd::new(socket, None, route);
        let sending = poll_fn(|cx| {
            end.send(b"line");
            end.poll_recv(cx)
        });
        let mut sending = std::pin::pin!(sending);
        let mut ended = timeout(Duration::ZERO, &mut sending).await;
        for _ in 0..60 {
            if ended.is_err() {
                ended = timeout(Duration::from_secs(1), &mut sending).await;
            }
        }
        assert!(matches!(ended, Ok(Ok(None))));
    }
}
