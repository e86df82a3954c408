//! Measurements in the `ext` of other frames. Nodes show them to operators, and decide nothing by them.

use std::time::Duration;

use super::{Connections, Ext, Opened, ext, tags};

/// The encoding of a number that was not measured.
const UNKNOWN: u32 = u32::MAX;

/// What a sender has recently measured of its direction of a connection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkQuality {
    /// The lost bytes in a million; `None` with too few packets.
    pub loss_per_million: Option<u32>,
    /// The highest rate while data waited for the link; `None` if none did.
    pub bytes_per_second: Option<u32>,
}

impl LinkQuality {
    /// The loss, from 0 to 1.
    #[must_use]
    pub fn loss_ratio(self) -> Option<f64> {
        Some((f64::from(self.loss_per_million?) / 1e6).min(1.0))
    }

    fn numbers(self) -> [u32; 2] {
        [self.loss_per_million, self.bytes_per_second].map(|number| number.unwrap_or(UNKNOWN))
    }

    fn from_numbers(numbers: [u32; 2]) -> Self {
        let [loss, rate] = numbers.map(|number| (number != UNKNOWN).then_some(number));
        Self {
            loss_per_million: loss,
            bytes_per_second: rate,
        }
    }
}

/// The connection between an agent and its proxy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AgentLink {
    /// The round-trip time.
    pub rtt: Duration,
    /// The direction of requests and uploads.
    pub to_agent: LinkQuality,
    /// The direction of responses and downloads.
    pub from_agent: LinkQuality,
}

/// The path from a proxy to an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OnwardPath {
    /// The round-trip time of all its hops.
    pub rtt: Duration,
    /// Its last hop.
    pub link: AgentLink,
}

/// The measurements in the answer to a dial.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DialReport {
    /// How long the agent took to connect to the target; zero if unknown.
    pub connect_time: Duration,
    /// The path behind the proxy that answers.
    pub onward: Option<OnwardPath>,
}

impl Opened {
    #[doc(hidden)]
    #[must_use]
    pub fn with_report(mut self, report: DialReport) -> Self {
        let micros = |time: Duration| u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        if !report.connect_time.is_zero() {
            set_numbers(
                &mut self.ext,
                tags::opened::CONNECT_TIME,
                &[micros(report.connect_time)],
            );
        }
        if let Some(OnwardPath { rtt, link }) = report.onward {
            let pairs = [
                [rtt, link.rtt].map(micros),
                link.to_agent.numbers(),
                link.from_agent.numbers(),
            ];
            set_numbers(
                &mut self.ext,
                tags::opened::ONWARD_PATH,
                pairs.as_flattened(),
            );
        }
        self
    }

    #[doc(hidden)]
    #[must_use]
    pub fn report(&self) -> DialReport {
        let time = |micros: u32| Duration::from_micros(micros.into());
        let [connect] = get_numbers::<1>(&self.ext, tags::opened::CONNECT_TIME).unwrap_or_default();
        let onward = get_numbers::<6>(&self.ext, tags::opened::ONWARD_PATH).map(
            |[rtt, link_rtt, loss, rate, from_agent @ ..]| OnwardPath {
                rtt: time(rtt),
                link: AgentLink {
                    rtt: time(link_rtt),
                    to_agent: LinkQuality::from_numbers([loss, rate]),
                    from_agent: LinkQuality::from_numbers(from_agent),
                },
            },
        );
        DialReport {
            connect_time: time(connect),
            onward,
        }
    }
}

impl Connections {
    #[doc(hidden)]
    #[must_use]
    pub fn with_quality(mut self, quality: LinkQuality) -> Self {
        if quality != LinkQuality::default() {
            set_numbers(
                &mut self.ext,
                tags::connections::QUALITY,
                &quality.numbers(),
            );
        }
        self
    }

    #[doc(hidden)]
    #[must_use]
    pub fn quality(&self) -> Option<LinkQuality> {
        get_numbers(&self.ext, tags::connections::QUALITY).map(LinkQuality::from_numbers)
    }
}

fn set_numbers(entries: &mut Ext, tag: u16, numbers: &[u32]) {
    let bytes: Vec<u8> = numbers.iter().flat_map(|it| it.to_be_bytes()).collect();
    ext::set_owned(entries, tag, bytes);
}

/// Ignores further bytes, so that a later version can append numbers.
fn get_numbers<const N: usize>(entries: &Ext, tag: u16) -> Option<[u32; N]> {
    let (mut bytes, mut numbers) = (ext::get(entries, tag)?, [0; N]);
    for number in &mut numbers {
        let (first, rest) = bytes.split_first_chunk::<4>()?;
        (*number, bytes) = (u32::from_be_bytes(*first), rest);
    }
    Some(numbers)
}
