//! The events of a client, in the form that the command line reports.

use std::time::Duration;

use mesh_proto::transport_selection::PacketTransport;

use super::{Event, ReplaceReason, TransportEvent};

/// What a command reports about its connection.
pub enum Notice<'a> {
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

impl<'a> Notice<'a> {
    /// Returns `None` for an event that is not reported on its own.
    pub fn from_transport(event: &'a TransportEvent) -> Option<Self> {
        Some(match event {
            TransportEvent::Selected(_) => return None,
            TransportEvent::ReturnedToUdp { proxy, remote } => Self::Replaced {
                from: proxy.as_str(),
                proxy: proxy.as_str(),
                remote: remote.to_string(),
                transport: PacketTransport::Udp,
                why: None,
            },
            TransportEvent::Replaced {
                from,
                proxy,
                remote,
                transport,
                why,
            } => Self::Replaced {
                from: from.as_str(),
                proxy: proxy.as_str(),
                remote: remote.to_string(),
                transport: *transport,
                why: Some(*why),
            },
            TransportEvent::Paused { why, timeout } => Self::Paused {
                why,
                timeout: *timeout,
            },
            TransportEvent::PauseEnded {
                after,
                resumed,
                reset,
                why,
            } => Self::PauseEnded {
                after: *after,
                resumed: *resumed,
                reset: *reset,
                why: why.as_deref(),
            },
        })
    }

    /// Whether new streams use another connection, while the previous one is still open.
    pub fn is_move(&self) -> bool {
        matches!(
            self,
            Self::Event(Event::Moved { .. }, _) | Self::Replaced { .. }
        )
    }

    /// Whether a new connection is in use.
    pub fn is_success(&self) -> bool {
        self.is_move() || matches!(self, Self::Event(Event::Connected { .. }, _))
    }
}
