//! The connection of a command to a proxy, over the transport that works.

use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use mesh_config::TransportSettings;
use mesh_io::live::Live;
use mesh_proto::resume::TIMEOUT_MAX;
use mesh_proto::transport_selection::PacketTransport;
pub(crate) use mesh_user::Notice;
use mesh_user::{Event, StartError, TransportEvent, UserClient, UserConfig, UserParts};

use crate::process::sources::variables;

/// The value of `--proxy-order`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ProxyOrder {
    Near,
    Listed,
}

impl ProxyOrder {
    pub(crate) const HELP: &str = "near: change to a proxy that is clearly nearer; listed: use the first one that responds [default: near]";

    pub(crate) fn prefers_near(order: Option<Self>) -> bool {
        order != Some(Self::Listed)
    }
}

/// Parses the value of `--resume`.
pub(crate) fn resume_timeout(text: &str) -> Result<Duration, &'static str> {
    let timeout = match text {
        "0" => Some(Duration::ZERO),
        _ => humantime::parse_duration(text).ok(),
    };
    timeout
        .filter(|timeout| *timeout <= TIMEOUT_MAX)
        .ok_or("write a duration with its unit, as 10m, up to 7d; 0 turns resuming off")
}

/// Starts a client that uses the HTTP proxy of this process's environment. It looks for no nearer proxy, because most
/// commands end soon, or send all their requests to one proxy.
pub(crate) fn start(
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
    let on_transport = Arc::new(move |event: &TransportEvent| {
        if let TransportEvent::Selected(transport) = event {
            selected.replace(*transport);
        }
        if let Some(notice) = Notice::from_transport(event) {
            report(&notice);
        }
    });
    let parts = UserParts {
        on_event,
        ..UserParts::default()
    };
    let client = UserClient::start_with_transport(config, settings, parts, on_transport)?;
    client.set_prefers_near(false);
    Ok(client)
}
