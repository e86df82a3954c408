//! Breaks single TCP connections while their link works.

use std::io;

use super::{CLIENT, SERVER};
use crate::sim::state::{HostId, SocketId, State};

impl State {
    pub(in crate::sim) fn reset_tcp(&mut self, link: (HostId, HostId)) {
        for id in self.connections_over(link) {
            self.fail(id, CLIENT, io::ErrorKind::ConnectionReset);
            self.fail(id, SERVER, io::ErrorKind::ConnectionReset);
        }
    }

    pub(in crate::sim) fn silence_tcp(&mut self, link: (HostId, HostId), is_both_ways: bool) {
        for id in self.connections_over(link) {
            if let Some(connection) = self.tcp.connections.get_mut(&id) {
                connection.is_silenced[CLIENT] = true;
                connection.is_silenced[SERVER] |= is_both_ways;
            }
        }
    }

    /// Whether the link currently delivers the segments that one end of this connection sends.
    pub(super) fn delivers(&self, id: SocketId, from: usize, link: (HostId, HostId)) -> bool {
        let connection = self.tcp.connections.get(&id);
        self.is_open(link) && connection.is_some_and(|connection| !connection.is_silenced[from])
    }

    /// Returns the connections from the first host to the second one.
    fn connections_over(&self, link: (HostId, HostId)) -> Vec<SocketId> {
        let ids = self.tcp.connections.keys().copied();
        ids.filter(|id| self.link_of(*id, CLIENT) == Some(link))
            .collect()
    }
}
