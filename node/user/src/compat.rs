//! The released name of [`UserClient::start_with_transport`].

use mesh_config::TransportSettings;

use crate::{OnTransport, StartError, UserClient, UserConfig, UserParts};

impl UserClient {
    /// Alias of [`UserClient::start_with_transport`].
    ///
    /// # Errors
    /// Returns a [`StartError`] if the configuration is invalid.
    #[deprecated(note = "use `start_with_transport`")]
    pub fn start_extended(
        config: UserConfig,
        transport: TransportSettings,
        parts: UserParts,
        on_transport: OnTransport,
    ) -> Result<Self, StartError> {
        Self::start_with_transport(config, transport, parts, on_transport)
    }
}
