//! The connection of a verb to a proxy, over the transport that works.

use std::sync::Arc;
use std::time::Duration;

use mesh_proto::resume::TIMEOUT_MAX;
use mesh_proto::transport_selection::PacketTransport;

use super::config::variables;
use crate::config::TransportSettings;
use crate::io::live::Live;
use crate::user::{
    Event, ReplaceReason, StartError, TransportEvent, UserClient, UserConfig, UserParts,
};

/// What a verb reports about its connection.
pub(super) enum Notice<'a> {
    /// An event, with the transport of the latest connection.
    Event(&'a Event, PacketTransport),
    /// A connection that still works was replaced. Without a reason, UDP works again.
    Replaced {
        from: &'a str,
        proxy: &'a str,
        remote: String,
        transport: PacketTransport,
        why: Option<ReplaceReason>,
    },
    /// See [`TransportEvent::Paused`].
    Paused {
        why: &'a str,
        timeout: Duration,
    },
    /// See [`TransportEvent::PauseEnded`].
    PauseEnded {
        after: Duration,
        resumed: u64,
        reset: u64,
        why: Option<&'a str>,
    },
    Warning(&'a str),
}

impl Notice<'_> {
    /// Whether new streams use another connection, while the previous one is still open.
    pub(super) fn is_move(&self) -> bool {
        matches!(
            self,
            Self::Event(Event::Moved { .. }, _) | Self::Replaced { .. }
        )
    }

    /// Whether a new connection is in use.
    pub(super) fn is_success(&self) -> bool {
        self.is_move() || matches!(self, Self::Event(Event::Connected { .. }, _))
    }
}

/// Parses the value of `--resume`.
pub(super) fn resume_timeout(text: &str) -> Result<Duration, &'static str> {
    let timeout = match text {
        "0" => Some(Duration::ZERO),
        _ => humantime::parse_duration(text).ok(),
    };
    timeout
        .filter(|timeout| *timeout <= TIMEOUT_MAX)
        .ok_or("write a duration with its unit, as 10m, up to 7d; 0 turns resuming off")
}

/// Starts a client that uses the HTTP proxy of this process's environment.
pub(super) fn start(
    config: UserConfig,
    report: impl Fn(&Notice<'_>) + Clone + Send + Sync + 'static,
) -> Result<UserClient, StartError> {
    let (settings, warning) = TransportSettings::from_variables(&variables());
    if let Some(warning) = warning {
        report(&Notice::Warning(&warning));
    }
    let selected = Arc::new(Live::new(PacketTransport::Udp));
    let on_event = Arc::new({
        let (selected, report) = (selected.clone(), report.clone());
        move |event: &Event| report(&Notice::Event(event, *selected.now()))
    });
    let on_transport = Arc::new(move |event: &TransportEvent| match event {
        TransportEvent::Selected(transport) => {
            selected.replace(*transport);
        }
        TransportEvent::ReturnedToUdp { proxy, remote } => report(&Notice::Replaced {
            from: proxy.as_str(),
            proxy: proxy.as_str(),
            remote: remote.to_string(),
            transport: PacketTransport::Udp,
            why: None,
        }),
        TransportEvent::Replaced {
            from,
            proxy,
            remote,
            transport,
            why,
        } => report(&Notice::Replaced {
            from: from.as_str(),
            proxy: proxy.as_str(),
            remote: remote.to_string(),
            transport: *transport,
            why: Some(*why),
        }),
        TransportEvent::Paused { why, timeout } => report(&Notice::Paused {
            why,
            timeout: *timeout,
        }),
        TransportEvent::PauseEnded {
            after,
            resumed,
            reset,
            why,
        } => report(&Notice::PauseEnded {
            after: *after,
            resumed: *resumed,
            reset: *reset,
            why: why.as_deref(),
        }),
    });
    let parts = UserParts {
        on_event,
        ..UserParts::default()
    };
    UserClient::start_with_transport(config, settings, parts, on_transport)
}
