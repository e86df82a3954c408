//! Wraps the keys of a connection, the only place where quinn-proto shows a decrypted packet. The wrapper pads it
//! ([`Padder`]) and records its number ([`PacketNumbers`]). It also pads a packet before its encryption if the driver
//! requests that ([`poll_padded`]). Everything else is passed on unchanged.

mod full_size;
mod numbers;

use std::any::Any;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::BytesMut;
use quinn_proto::crypto::{
    ClientConfig, CryptoError, ExportKeyingMaterialError, HeaderKey, KeyPair, Keys, PacketKey,
    ServerConfig, Session, UnsupportedVersion,
};
use quinn_proto::transport_parameters::TransportParameters;
use quinn_proto::{ConnectError, ConnectionId, Side, TransportError};

use self::full_size::PaddingKey;
pub(crate) use self::full_size::{FULL_SIZE_BYTES, poll_padded};
pub(crate) use self::numbers::{Head, PacketNumbers};
use crate::padding::Padder;

/// A TLS configuration whose connections show their received packets.
pub(crate) struct Watched<T>(Arc<T>);

impl<T> Watched<T> {
    pub(crate) fn new(config: T) -> Self {
        Self(Arc::new(config))
    }
}

impl<T: ClientConfig> ClientConfig for Watched<T> {
    fn start_session(
        self: Arc<Self>,
        version: u32,
        server_name: &str,
        parameters: &TransportParameters,
    ) -> Result<Box<dyn Session>, ConnectError> {
        let session = T::start_session(self.0.clone(), version, server_name, parameters)?;
        Ok(Box::new(WatchedSession(session, PacketNumbers::start())))
    }
}

impl<T: ServerConfig> ServerConfig for Watched<T> {
    fn start_session(
        self: Arc<Self>,
        version: u32,
        parameters: &TransportParameters,
    ) -> Box<dyn Session> {
        let session = T::start_session(self.0.clone(), version, parameters);
        Box::new(WatchedSession(session, PacketNumbers::start()))
    }

    fn initial_keys(&self, version: u32, id: &ConnectionId) -> Result<Keys, UnsupportedVersion> {
        self.0.initial_keys(version, id)
    }

    fn retry_tag(&self, version: u32, id: &ConnectionId, packet: &[u8]) -> [u8; 16] {
        self.0.retry_tag(version, id, packet)
    }
}

struct WatchedSession(Box<dyn Session>, Arc<PacketNumbers>);

impl Session for WatchedSession {
    fn write_handshake(&mut self, buffer: &mut Vec<u8>) -> Option<Keys> {
        let mut keys = self.0.write_handshake(buffer)?;
        keys.header.remote = self.1.share(keys.header.remote);
        keys.header.local = Box::new(PaddingKey(keys.header.local));
        keys.packet = watched(keys.packet, &self.1);
        Some(keys)
    }

    fn next_1rtt_keys(&mut self) -> Option<KeyPair<Box<dyn PacketKey>>> {
        Some(watched(self.0.next_1rtt_keys()?, &self.1))
    }

    fn initial_keys(&self, id: &ConnectionId, side: Side) -> Keys {
        self.0.initial_keys(id, side)
    }

    fn handshake_data(&self) -> Option<Box<dyn Any>> {
        self.0.handshake_data()
    }

    fn peer_identity(&self) -> Option<Box<dyn Any>> {
        self.0.peer_identity()
    }

    fn early_crypto(&self) -> Option<(Box<dyn HeaderKey>, Box<dyn PacketKey>)> {
        self.0.early_crypto()
    }

    fn early_data_accepted(&self) -> Option<bool> {
        self.0.early_data_accepted()
    }

    fn is_handshaking(&self) -> bool {
        self.0.is_handshaking()
    }

    fn read_handshake(&mut self, buffer: &[u8]) -> Result<bool, TransportError> {
        self.0.read_handshake(buffer)
    }

    fn transport_parameters(&self) -> Result<Option<TransportParameters>, TransportError> {
        self.0.transport_parameters()
    }

    fn is_valid_retry(&self, id: &ConnectionId, header: &[u8], payload: &[u8]) -> bool {
        self.0.is_valid_retry(id, header, payload)
    }

    fn export_keying_material(
        &self,
        output: &mut [u8],
        label: &[u8],
        context: &[u8],
    ) -> Result<(), ExportKeyingMaterialError> {
        self.0.export_keying_material(output, label, context)
    }
}

fn watched(
    mut keys: KeyPair<Box<dyn PacketKey>>,
    numbers: &Arc<PacketNumbers>,
) -> KeyPair<Box<dyn PacketKey>> {
    keys.local = Box::new(PaddingKey(keys.local));
    keys.remote = Box::new(WatchedKey {
        key: keys.remote,
        numbers: numbers.clone(),
        padder: Mutex::default(),
    });
    keys
}

struct WatchedKey {
    key: Box<dyn PacketKey>,
    numbers: Arc<PacketNumbers>,
    /// Only used under the lock of the connection, so it never waits.
    padder: Mutex<Padder>,
}

impl PacketKey for WatchedKey {
    fn decrypt(
        &self,
        number: u64,
        header: &[u8],
        payload: &mut BytesMut,
    ) -> Result<(), CryptoError> {
        self.key.decrypt(number, header, payload)?;
        self.numbers.record(number, header);
        let mut padder = self.padder.lock().unwrap_or_else(PoisonError::into_inner);
        padder.pad(payload);
        Ok(())
    }

    fn encrypt(&self, number: u64, packet: &mut [u8], header_bytes: usize) {
        self.key.encrypt(number, packet, header_bytes);
    }

    fn tag_len(&self) -> usize {
        self.key.tag_len()
    }

    fn confidentiality_limit(&self) -> u64 {
        self.key.confidentiality_limit()
    }

    fn integrity_limit(&self) -> u64 {
        self.key.integrity_limit()
    }
}
