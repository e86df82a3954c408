//! Attaches a [`Padder`] to the keys of a connection, the only place where quinn-proto shows a decrypted packet.
//! Everything else is passed on unchanged.

use std::any::Any;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::BytesMut;
use quinn_proto::crypto::{
    ClientConfig, CryptoError, ExportKeyingMaterialError, HeaderKey, KeyPair, Keys, PacketKey,
    ServerConfig, Session, UnsupportedVersion,
};
use quinn_proto::transport_parameters::TransportParameters;
use quinn_proto::{ConnectError, ConnectionId, Side, TransportError};

use super::Padder;

/// A TLS configuration whose connections pad their received packets.
pub(crate) struct WithPadding<T>(Arc<T>);

impl<T> WithPadding<T> {
    pub(crate) fn new(config: T) -> Self {
        Self(Arc::new(config))
    }
}

impl<T: ClientConfig> ClientConfig for WithPadding<T> {
    fn start_session(
        self: Arc<Self>,
        version: u32,
        server_name: &str,
        parameters: &TransportParameters,
    ) -> Result<Box<dyn Session>, ConnectError> {
        let session = T::start_session(self.0.clone(), version, server_name, parameters)?;
        Ok(Box::new(PaddingSession(session)))
    }
}

impl<T: ServerConfig> ServerConfig for WithPadding<T> {
    fn start_session(
        self: Arc<Self>,
        version: u32,
        parameters: &TransportParameters,
    ) -> Box<dyn Session> {
        let session = T::start_session(self.0.clone(), version, parameters);
        Box::new(PaddingSession(session))
    }

    fn initial_keys(&self, version: u32, id: &ConnectionId) -> Result<Keys, UnsupportedVersion> {
        self.0.initial_keys(version, id)
    }

    fn retry_tag(&self, version: u32, id: &ConnectionId, packet: &[u8]) -> [u8; 16] {
        self.0.retry_tag(version, id, packet)
    }
}

struct PaddingSession(Box<dyn Session>);

impl Session for PaddingSession {
    fn write_handshake(&mut self, buffer: &mut Vec<u8>) -> Option<Keys> {
        let mut keys = self.0.write_handshake(buffer)?;
        keys.packet = with_padder(keys.packet);
        Some(keys)
    }

    fn next_1rtt_keys(&mut self) -> Option<KeyPair<Box<dyn PacketKey>>> {
        self.0.next_1rtt_keys().map(with_padder)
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

fn with_padder(mut keys: KeyPair<Box<dyn PacketKey>>) -> KeyPair<Box<dyn PacketKey>> {
    keys.remote = Box::new(PaddingKey {
        key: keys.remote,
        padder: Mutex::default(),
    });
    keys
}

struct PaddingKey {
    key: Box<dyn PacketKey>,
    /// Only used under the lock of the connection, so it never waits.
    padder: Mutex<Padder>,
}

impl PacketKey for PaddingKey {
    fn decrypt(
        &self,
        number: u64,
        header: &[u8],
        payload: &mut BytesMut,
    ) -> Result<(), CryptoError> {
        self.key.decrypt(number, header, payload)?;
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
