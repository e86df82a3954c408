//! Errors of invalid tunnels.

use std::fmt;

use super::FAULTS_MAX;

/// All faults of a tunnel. `Display` writes one per line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidTunnel {
    faults: Vec<Fault>,
    unlisted: usize,
}

/// A fault of a tunnel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    /// The field that has the fault.
    pub field: Field,
    /// The fault, and how to correct it. Rejected text is escaped and truncated.
    pub what: String,
}

/// A field of a tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Field {
    /// The stored form as a whole.
    Stored,
    /// The cluster at the other end.
    Cluster,
    /// The list of addresses.
    Addresses,
    /// One address, numbered from 0.
    Address(usize),
    /// The connection count.
    Connections,
    /// The labels.
    Labels,
    /// The times of creation and expiry.
    Expiry,
}

impl InvalidTunnel {
    /// The faults: of the cluster, then of the addresses in their order, then of the other fields. There is at
    /// least one, and at most [`FAULTS_MAX`].
    #[must_use]
    pub fn faults(&self) -> &[Fault] {
        &self.faults
    }

    /// Starts a check. Return it as an error only after a fault was added.
    pub(super) fn empty() -> Self {
        Self {
            faults: Vec::new(),
            unlisted: 0,
        }
    }

    pub(super) fn single(field: Field, what: String) -> Self {
        let mut error = Self::empty();
        error.push(field, what);
        error
    }

    pub(super) fn push(&mut self, field: Field, what: String) {
        if self.faults.len() < FAULTS_MAX {
            self.faults.push(Fault { field, what });
        } else {
            self.unlisted += 1;
        }
    }
}

impl fmt::Display for InvalidTunnel {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, fault) in self.faults.iter().enumerate() {
            if index > 0 {
                writeln!(formatter)?;
            }
            write!(formatter, "{}: {}", fault.field, fault.what)?;
        }
        if self.unlisted > 0 {
            write!(formatter, "\nand {} more", self.unlisted)?;
        }
        Ok(())
    }
}

impl std::error::Error for InvalidTunnel {}

impl fmt::Display for Field {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stored => formatter.write_str("stored form"),
            Self::Cluster => formatter.write_str("cluster"),
            Self::Addresses => formatter.write_str("addresses"),
            // Users count from one.
            Self::Address(index) => write!(formatter, "address {}", index + 1),
            Self::Connections => formatter.write_str("connection count"),
            Self::Labels => formatter.write_str("labels"),
            Self::Expiry => formatter.write_str("expiry"),
        }
    }
}
