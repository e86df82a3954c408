//! Secret keys of a QUIC endpoint.
//!
//! If a restarted proxy has kept both its stateless-reset key and its connection-id key, it answers packets of its
//! earlier connections with a stateless reset (RFC 9000, section 10.3). An idle agent then notices the restart within
//! a keepalive interval, instead of the idle timeout.

use rand::Rng;

/// Secret keys of a proxy's QUIC endpoint.
#[derive(Clone)]
pub struct EndpointKeys {
    /// Authenticates stateless resets.
    pub reset: [u8; 64],
    /// Marks connection ids as those of this proxy.
    pub connection_id: u64,
    /// Encrypts Retry and address-validation tokens.
    pub token: [u8; 64],
}

impl std::fmt::Debug for EndpointKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("EndpointKeys(…)")
    }
}

impl EndpointKeys {
    /// Size of the key file, in bytes.
    const LEN: usize = 64 + 8 + 64;

    /// Generates new keys.
    pub fn random(rng: &mut dyn Rng) -> Self {
        let mut bytes = [0; Self::LEN];
        rng.fill_bytes(&mut bytes);
        Self::from_bytes(&bytes)
    }

    /// Reads the stored form.
    #[must_use]
    pub fn from_bytes(bytes: &[u8; Self::LEN]) -> Self {
        let mut keys = Self {
            reset: [0; 64],
            connection_id: 0,
            token: [0; 64],
        };
        keys.reset.copy_from_slice(&bytes[..64]);
        let mut id = [0; 8];
        id.copy_from_slice(&bytes[64..72]);
        keys.connection_id = u64::from_be_bytes(id);
        keys.token.copy_from_slice(&bytes[72..]);
        keys
    }

    /// Returns the stored form.
    #[must_use]
    pub fn to_bytes(&self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..64].copy_from_slice(&self.reset);
        bytes[64..72].copy_from_slice(&self.connection_id.to_be_bytes());
        bytes[72..].copy_from_slice(&self.token);
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_do_not_show() {
        let mut rng = crate::random::Random::system().generator();
        let keys = EndpointKeys::random(&mut rng);
        assert_eq!(format!("{keys:?}"), "EndpointKeys(…)");
    }
}
