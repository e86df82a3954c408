//! Serves the agents and users that have connected by QUIC.

pub(crate) mod administer;
pub(crate) mod agent_dials;
pub(crate) mod check;
pub(crate) mod control;
pub(crate) mod trusted;
pub(crate) mod users;
