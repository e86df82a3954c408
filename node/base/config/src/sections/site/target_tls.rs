//! How a site identifies its `https` target.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use certs::pinned::KeyDigest;
use data_encoding::BASE64;
use http::HeaderValue;
use http::uri::Authority;
use mesh_proto::target::without_brackets;
use rustls::pki_types::ServerName;

use super::Site;
use crate::checker::Checker;
use crate::errors::quoted;
use crate::full_key::FullKey;
use crate::setting::Setting;
use crate::values::parsed;

/// The most pins of a site. Each agent of a pattern can have a target with its own key.
const PINS_MAX: usize = 64;

const PIN_PREFIX: &str = "sha256//";

/// In `target_tls_name`: the name that the client has requested.
pub(super) const REQUESTED_NAME: &str = "{host}";

/// What a handshake with a target must prove.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct TargetIdentity {
    pub name: TargetTlsName,
    /// They replace all checks of the certificate, also that of `name`.
    pub pins: Option<Arc<[KeyPin]>>,
}

/// The name that the certificate of an `https` target must have. It is also sent in the handshake (SNI).
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub enum TargetTlsName {
    /// The host or the service in `target`.
    #[default]
    Own,
    OwnOr(ServerName<'static>),
    Only(ServerName<'static>),
    /// The name that a client has chosen. It is `None` in a site, and set by [`Site::target_identity_for`].
    Requested(Option<ServerName<'static>>),
}

impl TargetTlsName {
    /// Whether clients choose the name.
    pub fn is_requested(&self) -> bool {
        matches!(self, Self::Requested(_))
    }
}

impl Site {
    /// Returns what the target must prove for a request to `host`. `None` if a certificate cannot have that name.
    pub fn target_identity_for(&self, host: &str) -> Option<TargetIdentity> {
        let mut identity = self.target_identity.clone();
        if identity.name.is_requested() {
            let name = ServerName::try_from(host.to_owned()).ok()?;
            identity.name = if self.is_wildcard() {
                TargetTlsName::Requested(Some(name))
            } else {
                TargetTlsName::Only(name)
            };
        }
        Some(identity)
    }

    /// Whether clients choose the name in the handshake with the target, and so can make it fail.
    pub fn clients_choose_tls_name(&self) -> bool {
        self.is_wildcard() && self.target_identity.name.is_requested()
    }
}

/// A public key, written as for curl's `--pinnedpubkey`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct KeyPin(pub KeyDigest);

impl FromStr for KeyPin {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.strip_prefix(PIN_PREFIX)
            .and_then(|digest| BASE64.decode(digest.as_bytes()).ok()?.try_into().ok())
            .map(Self)
            .ok_or("write \"sha256//\" and the digest of one public key in Base64, as `mesh explain URL` prints it")
    }
}

impl fmt::Display for KeyPin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PIN_PREFIX}{}", BASE64.encode(&self.0))
    }
}

pub(super) fn key_pins() -> Setting<Vec<KeyPin>> {
    parsed::<KeyPin>("a key pin", str::to_owned)
        .list()
        .at_most(
            PINS_MAX,
            "issue the certificates from an authority in upstream_ca",
        )
        .not_empty()
}

pub(super) fn parse_tls_name(
    check: &mut Checker<'_>,
    key: &FullKey,
    text: &str,
) -> Option<TargetTlsName> {
    if text == REQUESTED_NAME {
        return Some(TargetTlsName::Requested(None));
    }
    let name = ServerName::try_from(text.to_owned()).ok();
    name.map(TargetTlsName::Only).or_else(|| {
        let remedy = if text.contains(['*', '{']) {
            "write \"{host}\" alone for the name that the client has requested"
        } else {
            "write a DNS name or an IP address without a port or `*`, as in \"shop.internal\""
        };
        check.reject(
            key,
            format!("{} is not a server name", quoted(text)),
            remedy,
        )
    })
}

pub(super) fn tls_name_of(host: &HeaderValue) -> Option<ServerName<'static>> {
    let authority = Authority::try_from(host.as_bytes()).ok()?;
    without_brackets(authority.host())
        .to_owned()
        .try_into()
        .ok()
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    key_pin,
    ["sha256//47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU="],
    |text: &str| {
        if let Ok(pin) = text.parse::<KeyPin>() {
            assert_eq!(pin.to_string().parse(), Ok(pin));
        }
    }
);
