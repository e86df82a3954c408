//! The settings that a [`Membership`](super::Membership) takes, and the results and events that it returns to its
//! driver.
//!
//! The [parent module](super) describes the gossip protocol, SWIM, which the crate `foca` implements. The *driver* is
//! the code that does its I/O. A *profile* is what a proxy states about itself, such as its addresses. An *epoch*
//! numbers the starts of a proxy, and a *revision* the versions of its profile within one start.

use std::time::Duration;

use crate::name::NodeName;
use crate::wire::{MEMBERS_MAX, ProfileError, RoutesHead};

/// Settings of the gossip protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// How often a member is probed. If a timer is late by more than this, the process assumes that it
    /// was frozen.
    pub probe_period: Duration,
    /// How long to wait for an answer before other members are asked to probe; less than the period.
    pub probe_rtt: Duration,
    /// How long a suspect has to refute the suspicion.
    pub suspicion: Duration,
    /// How long dead members are remembered.
    pub remember: Duration,
    /// How often pending updates are sent.
    pub gossip_period: Duration,
    /// How often a member is asked for its full list of live members.
    pub announce_period: Duration,
    /// How often a member that was declared dead is contacted.
    pub revive_period: Duration,
    /// The maximum number of members, this one included.
    pub members_max: usize,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            probe_period: Duration::from_secs(1),
            probe_rtt: Duration::from_millis(400),
            suspicion: Duration::from_secs(4),
            remember: Duration::from_secs(600),
            gossip_period: Duration::from_millis(200),
            announce_period: Duration::from_secs(30),
            revive_period: Duration::from_secs(10),
            members_max: MEMBERS_MAX,
        }
    }
}

/// The result of handling a profile that a peer has sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerAdmission {
    /// The peer is accepted, and its profile is stored unless a later one is known. A proxy that has left or is
    /// [superseded](Event::Superseded) also returns this, but stores nothing.
    Taken,
    /// This epoch and revision of the peer were declared dead, or another process uses them. The driver must notify the
    /// peer, which then raises its revision ([`Membership::taken_for_dead`]).
    ///
    /// [`Membership::taken_for_dead`]: super::Membership::taken_for_dead
    Dead {
        /// The epoch at which the peer is listed.
        epoch: u64,
        /// The revision that the peer must exceed.
        revision: u32,
    },
    /// The peer is outdated: a process with the same name has started after it. The driver must send the peer that
    /// epoch, and the peer then stops sending gossip ([`Membership::taken_for_dead`]).
    ///
    /// [`Membership::taken_for_dead`]: super::Membership::taken_for_dead
    Older {
        /// The epoch of the later start.
        epoch: u64,
    },
    /// The peer has this proxy's own name.
    SameName,
    /// The maximum number of live members has been reached.
    Full,
    /// The profile exceeds a limit.
    Invalid(ProfileError),
}

/// An instruction for the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send a datagram on the connection to a proxy, if one is open.
    Send {
        /// The receiver.
        to: NodeName,
        /// One frame of at most [`GOSSIP_BYTES_MAX`](crate::wire::GOSSIP_BYTES_MAX) bytes.
        datagram: Vec<u8>,
    },
    /// Something has changed.
    Event(Event),
}

/// A change. If a member changes several times in the same way, only the last event may be reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A member is new, or its profile or state has changed.
    Changed(NodeName),
    /// A member that was dead or had left was removed.
    Removed(NodeName),
    /// A member's routes have changed. Their *head* is their current version.
    Head {
        /// The member.
        name: NodeName,
        /// The current head of its routes.
        head: RoutesHead,
    },
    /// Another process uses this proxy's name. This proxy sends nothing until the driver knows that the other process
    /// has ended ([`Membership::resume`]).
    ///
    /// [`Membership::resume`]: super::Membership::resume
    Superseded {
        /// The epoch of that process. It is higher than this proxy's if that process started later, and equal if the
        /// two are clones.
        epoch: u64,
    },
    /// This proxy was declared dead and has raised its revision: send the peers its new profile.
    Renewed,
}

impl Settings {
    /// Raises durations that foca cannot handle to the nearest valid ones.
    pub(super) fn clamped(mut self) -> Self {
        let least = Duration::from_millis(1);
        self.probe_rtt = self.probe_rtt.max(least);
        self.probe_period = self.probe_period.max(self.probe_rtt + least);
        for duration in [
            &mut self.suspicion,
            &mut self.remember,
            &mut self.gossip_period,
            &mut self.announce_period,
            &mut self.revive_period,
        ] {
            *duration = (*duration).max(least);
        }
        self
    }
}
