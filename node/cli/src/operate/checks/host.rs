//! Checks of the host: kernel limits, the node's certificate, and the services of an agent.

use std::time::Duration;

use certs::format_utc;
use futures_util::stream::{self, StreamExt as _};
use mesh_api::expiry::{Lifetime, future_warning};
use mesh_config::{AgentConfig, CommonConfig, DefaultShards, NodeConfig, NodeSpec};
use mesh_io::clock::WallClock;
use mesh_io::net::{self, Network as _, connector};
use mesh_os::host::{self, ADVICE, file_limits};
use mesh_proto::target::Target;
use mesh_proto::wire::Protocol;

use super::{Finding, NETWORK};

/// Descriptors that a node needs in addition to those of its streams.
const FILES_BASE: u64 = 128;

/// How long to wait for a service to accept a connection.
const SERVICE_DEADLINE: Duration = Duration::from_secs(3);

/// The most services that are tried at the same time. Each takes a descriptor.
const SERVICES_AT_ONCE_MAX: usize = 128;

/// Open files of a running node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OpenFiles {
    /// Number of open files.
    pub open: u64,
    /// Limit of open files.
    pub limit: u64,
}

/// Reports the identity and expiry of the certificate. Returns `None` if it expires soon, because the config check
/// warns of that.
pub(super) fn certificate(common: &CommonConfig, clock: &WallClock) -> Option<Finding> {
    let credentials = &common.credentials;
    if let Some(found) = future_warning(credentials, clock.unix_time()) {
        let remedy = "correct the clocks of this host and the signer; then wait for the next renewal, or replace the certificate";
        return Some(Finding::warning("certificate", found, remedy));
    }
    let warning = Lifetime::of(credentials).warning(clock.unix_time());
    warning.is_none().then(|| {
        let found = format!(
            "{} until {}, and its authority until {}; the key matches",
            credentials.identity(),
            format_utc(credentials.not_after()),
            format_utc(credentials.authority_not_after())
        );
        Finding::ok("certificate", found)
    })
}

/// Reports when the renewal of the certificate is due. A cluster need not have a signer, so this is never a warning.
pub(super) fn renewal(spec: &NodeSpec<NodeConfig>) -> Finding {
    let found = match &spec.renewal.signer {
        Some(signer) => {
            let due = mesh_link::renewal::due(&spec.common().credentials);
            format!("due at {}, if the agent {signer} runs", format_utc(due))
        }
        None => "off: replace the certificate before it expires".to_owned(),
    };
    Finding::ok("renewal", found)
}

/// Compares the limit of open files with the streams of one connection, because each stream may need a descriptor.
pub(super) fn files(common: Option<&CommonConfig>, running: Option<OpenFiles>) -> Finding {
    let streams = common.map_or_else(
        || mesh_config::QuicConfig::default().streams_max,
        |common| common.quic.streams_max,
    );
    let wanted = u64::from(streams) + FILES_BASE;
    let (limit, found) = match running {
        Some(OpenFiles { open, limit }) => (
            limit,
            format!("the running node has {open} open files; its limit is {limit}"),
        ),
        None => match file_limits().ok().map(|limits| limits.soft) {
            Some(limit) => (
                limit,
                format!("processes started from this shell may have {limit} open files"),
            ),
            None => {
                return Finding::ok("files", "this system has no limit of open files");
            }
        },
    };
    if limit >= wanted {
        return Finding::ok("files", found);
    }
    Finding::warning(
        "files",
        format!("{found}, and one connection can need {streams} (quic.streams_max)"),
        ADVICE.raise_files,
    )
}

/// Checks the buffer sizes that the kernel grants to UDP sockets.
pub(super) fn buffers() -> Finding {
    const WANTED: usize = net::UDP_BUFFER_BYTES;
    let any = (std::net::Ipv4Addr::UNSPECIFIED, 0).into();
    let receive = match NETWORK.bind_udp(any, 1) {
        Ok(binding) => host::usable_buffer_bytes(binding.receive_buffer_bytes),
        Err(error) => {
            let found = format!("cannot open a UDP socket: {error}");
            return Finding::error(
                "buffers",
                found,
                "check the limit of open files and the restrictions of this process",
            );
        }
    };
    let send = host::send_buffer_bytes_max().unwrap_or(WANTED);
    if receive >= WANTED && send >= WANTED {
        return Finding::ok(
            "buffers",
            format!("UDP sockets get {WANTED} bytes in each direction"),
        );
    }
    Finding::warning(
        "buffers",
        format!(
            "UDP sockets get {} bytes to receive and {} to send instead of {WANTED}: bursts of packets are lost",
            receive.min(WANTED),
            send.min(WANTED)
        ),
        (ADVICE.raise_buffers)(WANTED),
    )
}

/// Reports the default of `quic.shards`. Fewer shards than cores suffice for most proxies, so this is never a warning.
pub(super) fn cores() -> Finding {
    let DefaultShards { count, limit } = DefaultShards::of_host();
    let why = limit.map_or("one thread for each core".into(), |why| {
        format!("because {why}")
    });
    Finding::ok(
        "cores",
        format!("the default of quic.shards is {count} here, {why}"),
    )
}

/// Probes each TCP service of an agent.
pub(super) async fn services(agent: &AgentConfig) -> Vec<Finding> {
    let checks = agent.services.iter().map(|service| async move {
        let (name, address) = (&service.name, &service.address);
        if service.protocol == Protocol::UDP {
            let found =
                format!("{name} at udp:{address} is not tested, because UDP has no connections");
            return Finding::ok("service", found);
        }
        match probe(address).await {
            Ok(()) => Finding::ok(
                "service",
                format!("{name} at {address} accepts connections"),
            ),
            Err(error) => Finding::error(
                "service",
                format!("{name} at {address} does not accept connections: {error}"),
                "start the service, or correct the address of its [[service]]",
            ),
        }
    });
    let checks: Vec<_> = checks.collect();
    stream::iter(checks)
        .buffered(SERVICES_AT_ONCE_MAX)
        .collect()
        .await
}

/// Checks that a target accepts TCP connections from this host.
pub(crate) async fn probe(target: &Target) -> std::io::Result<()> {
    let connecting = async {
        match target {
            Target::Address(address) => NETWORK.probe(*address).await,
            Target::Host { host, port } => {
                connector::probe(&NETWORK, &format!("{host}:{port}")).await
            }
            Target::Unix(path) => {
                let path = std::path::Path::new(path.as_str());
                NETWORK.connect_unix(path).await.map(drop)
            }
            // A service in the config cannot refer to another service.
            Target::Service(_) => Err(std::io::ErrorKind::InvalidInput.into()),
        }
    };
    tokio::time::timeout(SERVICE_DEADLINE, connecting)
        .await
        .unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operate::checks::Health;

    #[test]
    fn low_limit_of_open_files_is_a_warning() {
        for (limit, state) in [(1024, Health::Warning), (65_536, Health::Ok)] {
            let running = OpenFiles { open: 12, limit };
            assert_eq!(files(None, Some(running)).state, state, "{limit}");
        }
        assert!(file_limits().is_ok_and(|limits| limits.soft > 0));
    }
}
