//! A forward of one port or of a range, for TCP or UDP.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use mesh_proto::name::AgentRef;
use mesh_proto::target::{DialTarget, IpProtocol, TargetRange, ports_from};

use super::{InvalidSpec, Local, parse};
use crate::Request;

/// A forward of one local side, or of consecutive local ports. The local side has the protocol of the targets.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForwardSpec {
    /// The local side with the lowest port. [`Local::Tcp`] also holds the address of a UDP port.
    pub local: Local,
    /// The number of local ports; 1 for a Unix socket.
    pub ports: u16,
    /// The agent that dials the targets.
    pub agent: AgentRef,
    /// One target, or one for each port.
    pub targets: TargetRange,
}

impl ForwardSpec {
    /// Returns the protocol of the targets and of the local side.
    pub fn protocol(&self) -> IpProtocol {
        self.targets.first().protocol
    }

    /// Returns whether the operating system selects the port.
    pub fn has_free_port(&self) -> bool {
        self.local
            .address()
            .is_some_and(|address| address.port() == 0)
    }

    /// Returns the local side and the target of the port that is `offset` above the first.
    pub fn at(&self, offset: u16) -> (Local, Request) {
        let local = match &self.local {
            Local::Localhost(first) => Local::Localhost(first.saturating_add(offset)),
            Local::Tcp(first) => Local::Tcp(SocketAddr::new(
                first.ip(),
                first.port().saturating_add(offset),
            )),
            Local::Unix(_) => self.local.clone(),
        };
        let DialTarget { target, .. } = self.targets.at(offset);
        let agent = self.agent.clone();
        (local, Request { agent, target })
    }

    /// Returns the local side and the target of each port.
    pub fn each_port(&self) -> impl Iterator<Item = (Local, Request)> {
        (0..self.ports).map(|offset| self.at(offset))
    }

    /// Returns the text of the whole local side, such as `127.0.0.1:5432-5440`.
    pub fn local_side(&self) -> String {
        match self.local.address() {
            Some(first) if self.ports > 1 => {
                format!(
                    "{}-{}",
                    self.local,
                    ports_from(first.port(), self.ports).end()
                )
            }
            Some(_) | None => self.local.to_string(),
        }
    }
}

impl fmt::Display for ForwardSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}/{}", self.local_side(), self.agent, self.targets)
    }
}

impl FromStr for ForwardSpec {
    type Err = InvalidSpec;

    fn from_str(text: &str) -> Result<Self, InvalidSpec> {
        parse(text).map_err(|why| InvalidSpec::new(text, why))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::spec::remote;

    fn last_port(spec: &ForwardSpec) -> String {
        let (local, Request { agent, target }) = spec.each_port().last().unwrap();
        format!("{local}:{agent}/{target}")
    }

    /// Each entry has a text, its local side, and the forward of its last port.
    #[test]
    fn each_port_has_its_target() {
        for (text, local, last) in [
            (
                "5432-5440:a1/db:6432-6440",
                "localhost:5432-5440",
                "localhost:5440:a1/db:6440",
            ),
            (
                "80-82:a-1/web-1:80",
                "localhost:80-82",
                "localhost:82:a-1/web-1:80",
            ),
            (
                "80-80:1-2/web:81-81",
                "localhost:80",
                "localhost:80:1-2/web:81",
            ),
            (
                "[::1]:65534-65535:a1/[::2]:1-2",
                "[::1]:65534-65535",
                "[::1]:65535:a1/[::2]:2",
            ),
            (
                "0.0.0.0:1-1024:a1/service:1-2",
                "0.0.0.0:1-1024",
                "0.0.0.0:1024:a1/service:1-2",
            ),
            (
                "1-2:a1/unix:/run/udp",
                "localhost:1-2",
                "localhost:2:a1/unix:/run/udp",
            ),
            ("unix:/a-1:a1/udp:53", "unix:/a-1", "unix:/a-1:a1/udp:53"),
        ] {
            let range: ForwardSpec = text.parse().unwrap();
            assert_eq!(range.protocol(), IpProtocol::Tcp, "{text}");
            assert_eq!(range.local_side(), local);
            assert_eq!(last_port(&range), last);
        }
    }

    #[test]
    fn the_target_selects_udp() {
        for (text, last) in [
            ("5353:a1/udp:10.0.0.7:53", "localhost:5353:a1/10.0.0.7:53"),
            ("0:a1/udp:service:dns", "localhost:0:a1/service:dns"),
            ("[::]:1-3:a1/udp:rtp:11-13", "[::]:3:a1/rtp:13"),
        ] {
            let range: ForwardSpec = text.parse().unwrap();
            assert_eq!(range.protocol(), IpProtocol::Udp, "{text}");
            assert_eq!(last_port(&range), last);
        }
    }

    #[test]
    fn errors_name_the_part_and_the_remedy() {
        for (text, why) in [
            (
                "1-101:a1/db:1-100",
                "the target has 100 ports, and the local side has 101: write as many, or one",
            ),
            ("0:a1/db:1-2", "has 2 ports, and the local side has 1"),
            ("unix:/a:a1/db:1-2", "has 2 ports, and the local side has 1"),
            (
                "82-80:a1/db:1",
                "the local side \"82-80\": the range ends before it starts; write 80-82",
            ),
            (
                "1-2:a1/db:82-80",
                "the target \"db:82-80\": the range ends before",
            ),
            ("0-5:a1/db:1", "from 1 to 65535"),
            ("65535-65536:a1/db:1", "from 1 to 65535"),
            ("1-1025:a1/db:1", "has 1025 ports, and the limit is 1024"),
            ("80-82", "the agent is missing"),
            ("udp:5353:a1/dns:53", "as 5353:a1/udp:10.0.0.7:53"),
            ("5353:a1/dns:53/udp", "as 5353:a1/udp:10.0.0.7:53"),
            ("5353:53/udp", "as 5353:a1/udp:10.0.0.7:53"),
            (
                "unix:/a:a1/udp:dns:53",
                "a Unix socket cannot carry UDP: forward a local port",
            ),
            ("53:a1/udp:unix:/a", "not reached by UDP"),
            ("53:a1/udp:10.0.0.7", "the port is missing"),
        ] {
            let error = text.parse::<ForwardSpec>().unwrap_err();
            assert!(error.why.contains(why), "{error}");
        }
    }

    #[test]
    fn the_remote_side_of_a_stream_rejects_ranges_and_udp() {
        for (error, why) in [
            (remote("a1/db:1-2").err(), "one port"),
            (remote("a1/udp:dns:53").err(), "mesh forward 5353:a1/udp:"),
            (remote("a1/dns:53/udp").err(), "mesh forward 5353:a1/udp:"),
        ] {
            let error = error.unwrap();
            assert!(error.why.contains(why), "{error}");
        }
    }
}
