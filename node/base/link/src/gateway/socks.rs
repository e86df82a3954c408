//! The handshake of SOCKS5 (RFC 1928 and 1929). It reads no byte beyond the request, and its fields limit it to about 1 KiB.

use std::io;
use std::time::Duration;

use fast_socks5::server::{AuthMethod, Socks5ServerProtocol, SocksServerError};
use fast_socks5::util::target_addr::{AddrError, TargetAddr, read_address};
use fast_socks5::{ReplyError, consts};
use mesh_config::AgentSelector;
use mesh_io::net::Socket;
use mesh_proto::refusal::Reason;
use mesh_proto::target::Target;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, timeout, timeout_at};

use super::{Gateway, GatewayError, ProxyCredentials, TunnelEnds, destination};

/// How long bytes of a refused client are discarded. Unread ones would cause a reset, which could discard the reply.
const LINGER: Duration = Duration::from_secs(1);

/// The version in the messages of RFC 1929.
const PASSWORD_VERSION: u8 = 1;

/// A method whose messages this module reads itself. The library's reader of passwords logs them, and rejects the empty one
/// of `socks5h://a1@…`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SocksMethod(u8);

const ANONYMOUS: SocksMethod = SocksMethod(consts::SOCKS5_AUTH_METHOD_NONE);
const PASSWORD: SocksMethod = SocksMethod(consts::SOCKS5_AUTH_METHOD_PASSWORD);

impl<T> AuthMethod<T> for SocksMethod {
    type StartingState = Self;

    fn method_id(self) -> u8 {
        self.0
    }

    fn new(self, _: T) -> Self {
        self
    }
}

/// Performs the handshake until `deadline`, dials, and sends the reply.
pub(super) async fn accept(
    mut socket: Box<dyn Socket>,
    gateway: &impl Gateway,
    deadline: Instant,
) -> Option<TunnelEnds> {
    let Ok(request) = timeout_at(deadline, handshake(&mut socket, gateway)).await else {
        gateway.report(&GatewayError::Timeout);
        return None;
    };
    match request {
        Ok((agents, target)) => match gateway.dial(agents, target).await {
            Ok(stream) => {
                // From here on, an orderly end would look like that of the target.
                socket.set_reset_on_close(true);
                reply(&mut socket, ReplyError::Succeeded).await.ok()?;
                return Some((socket, stream));
            }
            Err(error) => reply(&mut socket, code_of(error.reason())).await.ok()?,
        },
        Err(error) => gateway.report(&error),
    }
    let close = async {
        socket.shutdown().await?;
        tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
    };
    let _ = timeout(LINGER, close).await;
    None
}

/// Returns the destination. The client has received the reply to an error, if the protocol has one.
async fn handshake(
    socket: &mut Box<dyn Socket>,
    gateway: &impl Gateway,
) -> Result<(AgentSelector, Target), GatewayError> {
    let credentials = authenticate(socket, gateway).await?;
    let mut head = [0; 4];
    socket.read_exact(&mut head).await?;
    let [consts::SOCKS5_VERSION, command, _, address_type] = head else {
        return Err(GatewayError::Handshake("the request is not SOCKS5".into()));
    };
    let requested = match read_address(socket, address_type).await {
        Ok(_) if command != consts::SOCKS5_CMD_TCP_CONNECT => {
            reply(socket, ReplyError::CommandNotSupported).await?;
            return Err(GatewayError::Unsupported(
                "SOCKS commands other than CONNECT are not supported: forward UDP by port",
            ));
        }
        Ok(TargetAddr::Ip(address)) => Target::address(address).map_err(GatewayError::from),
        Ok(TargetAddr::Domain(host, port)) => destination::requested(&host, port),
        Err(error @ (AddrError::IncorrectAddressType | AddrError::Utf8(_))) => Err(
            GatewayError::BadTarget(format!("the requested address is not valid: {error}")),
        ),
        Err(error) => return Err(GatewayError::Handshake(error.to_string())),
    };
    let selected = requested.and_then(|it| destination::select(gateway, &credentials.user, it));
    if let Err(error) = &selected {
        reply(socket, code_of(error.reason())).await?;
    }
    selected
}

async fn authenticate(
    socket: &mut Box<dyn Socket>,
    gateway: &impl Gateway,
) -> Result<ProxyCredentials, GatewayError> {
    // The password method comes first even if it is optional, because it carries the agent's name.
    let (methods, refusal) = if gateway.needs_password() {
        let remedy = "the client offers no password: send a token of the ingress's tokens_file, as in socks5h://a1:TOKEN@…";
        (&[PASSWORD][..], GatewayError::NoCredentials(remedy))
    } else {
        let remedy =
            "the client offers only unsupported SOCKS methods: use a password or no authentication";
        (
            &[PASSWORD, ANONYMOUS][..],
            GatewayError::Unsupported(remedy),
        )
    };
    let greeting = Socks5ServerProtocol::start(&mut *socket);
    let method = match greeting.negotiate_auth(methods).await {
        Ok(method) => method,
        Err(SocksServerError::AuthMethodUnacceptable(_)) => return Err(refusal),
        Err(error) => return Err(GatewayError::Handshake(error.to_string())),
    };
    if method == ANONYMOUS {
        let none = ProxyCredentials::default();
        return gateway.authenticate(&none).map(|()| none);
    }
    if socket.read_u8().await? != PASSWORD_VERSION {
        let why = "the message with the password is malformed";
        return Err(GatewayError::Handshake(why.into()));
    }
    let credentials = ProxyCredentials {
        user: read_field(socket).await?,
        password: read_field(socket).await?,
    };
    let verdict = gateway.authenticate(&credentials);
    let status = u8::from(verdict.is_err());
    let replied = socket.write_all(&[PASSWORD_VERSION, status]).await;
    // A wrong password is reported even if the client has left.
    verdict?;
    replied?;
    Ok(credentials)
}

async fn read_field(socket: &mut Box<dyn Socket>) -> io::Result<Vec<u8>> {
    let mut field = vec![0; socket.read_u8().await?.into()];
    socket.read_exact(&mut field).await?;
    Ok(field)
}

/// Sends a reply with the address `0.0.0.0:0`, because that of the agent's socket is not known here.
async fn reply(socket: &mut Box<dyn Socket>, code: ReplyError) -> io::Result<()> {
    let (version, address_type) = (consts::SOCKS5_VERSION, consts::SOCKS5_ADDR_TYPE_IPV4);
    let reply = [version, code.as_u8(), 0, address_type, 0, 0, 0, 0, 0, 0];
    socket.write_all(&reply).await
}

fn code_of(reason: Reason) -> ReplyError {
    match reason {
        Reason::NotAllowed => ReplyError::ConnectionNotAllowed,
        Reason::NoAgent | Reason::Unreachable | Reason::ResolveFailed => {
            ReplyError::HostUnreachable
        }
        Reason::Refused => ReplyError::ConnectionRefused,
        Reason::Timeout => ReplyError::TtlExpired,
        Reason::BadTarget => ReplyError::AddressTypeNotSupported,
        Reason::Lost
        | Reason::Unsupported
        | Reason::Draining
        | Reason::Overloaded
        | Reason::Internal => ReplyError::GeneralFailure,
    }
}

impl From<io::Error> for GatewayError {
    fn from(error: io::Error) -> Self {
        Self::Handshake(error.to_string())
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    socks_handshake,
    [
        b"\x05\x01\0\x05\x01\0\x03\x0bweb.a1.test\0\x50",
        b"\x05\x01\x02\x01\x02a1\x05token\x05\x01\0\x01\xc0\0\x02\x01\0\x50"
    ],
    |data: &[u8]| {
        use futures_util::FutureExt as _;
        use mesh_io::net::pipe;
        use mesh_io::net::rewound::Rewound;

        struct OfflineGateway {
            needs_password: bool,
        }

        impl Gateway for OfflineGateway {
            fn serves(&self, _: mesh_config::GatewayProtocol) -> bool {
                true
            }
            fn agents(&self) -> Option<AgentSelector> {
                None
            }
            fn is_cluster(&self, name: &mesh_proto::Cluster) -> bool {
                name.as_str() == "test"
            }
            fn needs_password(&self) -> bool {
                self.needs_password
            }
            fn authenticate(&self, credentials: &ProxyCredentials) -> Result<(), GatewayError> {
                if self.needs_password && credentials.password != b"token" {
                    return Err(GatewayError::Credentials("wrong password"));
                }
                Ok(())
            }
            async fn dial(
                &self,
                _: AgentSelector,
                _: Target,
            ) -> Result<crate::gateway::TargetStream, GatewayError> {
                Err(GatewayError::Timeout)
            }
            fn report(&self, _: &GatewayError) {}
        }

        for needs_password in [false, true] {
            let (near, _far) = pipe::pair();
            let mut socket: Box<dyn Socket> = Box::new(Rewound::new(data.to_vec(), near));
            let gateway = OfflineGateway { needs_password };
            if let Some(Ok(_)) = handshake(&mut socket, &gateway).now_or_never() {
                assert!(!needs_password || data.windows(5).any(|bytes| bytes == b"token"));
            }
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_has_its_reply() {
        let replies = Reason::ALL.map(|reason| code_of(reason).as_u8());
        assert_eq!(replies, [8, 2, 4, 5, 4, 4, 1, 1, 1, 1, 6, 1]);
    }
}
