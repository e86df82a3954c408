//! The tickets with which visitors resume TLS.

use std::sync::Arc;

use rustls::crypto::aws_lc_rs::Ticketer;
use rustls::server::ProducesTickets;
use rustls::time_provider::TimeProvider;

/// Adds the time of issue to the tickets of rustls. That changes its keys every six hours, but only while they are used,
/// so a quiet ingress would accept a ticket of any age.
#[derive(Debug)]
pub(super) struct Tickets {
    keys: Arc<dyn ProducesTickets>,
    time: Arc<dyn TimeProvider>,
}

impl Tickets {
    pub(super) fn new(time: Arc<dyn TimeProvider>) -> Result<Self, String> {
        let keys =
            Ticketer::new().map_err(|error| format!("cannot create keys for tickets: {error}"))?;
        Ok(Self { keys, time })
    }
}

impl ProducesTickets for Tickets {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        self.keys.lifetime()
    }

    fn encrypt(&self, session: &[u8]) -> Option<Vec<u8>> {
        let now = self.time.current_time()?.as_secs();
        self.keys.encrypt(&[&now.to_be_bytes(), session].concat())
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        let plain = self.keys.decrypt(ticket)?;
        let (issued, session) = plain.split_first_chunk()?;
        let now = self.time.current_time()?.as_secs();
        let age = now.checked_sub(u64::from_be_bytes(*issued))?;
        (age <= self.lifetime().into()).then(|| session.to_vec())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustls::pki_types::UnixTime;

    use super::*;

    #[derive(Debug)]
    struct Hour(u64);

    impl TimeProvider for Hour {
        fn current_time(&self) -> Option<UnixTime> {
            Some(UnixTime::since_unix_epoch(Duration::from_hours(self.0)))
        }
    }

    #[test]
    fn a_ticket_expires_even_if_its_key_has_not_changed() {
        let mut tickets = Tickets::new(Arc::new(Hour(100))).expect("keys");
        let ticket = tickets.encrypt(b"session").expect("a ticket");
        for (hour, is_valid) in [
            (99, false),
            (100, true),
            (106, true),
            (113, false),
            (9_000, false),
        ] {
            tickets.time = Arc::new(Hour(hour));
            assert_eq!(
                tickets.decrypt(&ticket),
                is_valid.then(|| b"session".to_vec()),
                "{hour}"
            );
        }
    }
}
