//! The cause of a failed handshake with a target, and its remedy.

use std::io;

use certs::pinned::PinError;
use mesh_config::{KeyPin, TargetTlsName};
use mesh_proto::diagnosis::Diagnosis;
use mesh_proto::refusal::Reason;
use mesh_proxy::edge::{DialRequest, FailedDial};
use rustls::pki_types::ServerName;
use rustls::{AlertDescription, CertificateError, Error};

/// A target with several names answers an unknown one with a default certificate, an alert or a close.
const SEND_NAME: &str = "if the target selects its certificate by name, set target_tls_name in the site, as in \"{host}\" for the visitor's name";

/// The failed handshakes of one dial.
#[derive(Debug)]
pub(crate) struct HandshakeFailure {
    causes: String,
    /// The key of the target, if pins have rejected it.
    pub(crate) presented: Option<KeyPin>,
    fault: TlsFault,
    name: TargetTlsName,
}

/// Of several handshakes, the fault that is listed first selects the remedy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TlsFault {
    OtherKey,
    UnusableKey,
    OtherName,
    Untrusted,
    InvalidCertificate,
    RejectedName,
    Obsolete,
    Refused,
    NotTls,
    Unknown,
}

impl HandshakeFailure {
    /// Each error comes with the server name of its handshake.
    pub(crate) fn new(
        errors: &[(ServerName<'_>, io::Error)],
        configured: &TargetTlsName,
        has_pins: bool,
    ) -> Self {
        let (mut causes, mut presented, mut fault) = (Vec::new(), None, TlsFault::Unknown);
        for (name, error) in errors {
            let tls = error
                .get_ref()
                .and_then(|cause| cause.downcast_ref::<Error>());
            let (own_fault, cause) = match tls.and_then(PinError::find_in) {
                Some(PinError::OtherKey(digest)) => {
                    let pin = presented.insert(KeyPin(digest));
                    (TlsFault::OtherKey, format!("its key {pin} is not pinned"))
                }
                Some(error @ PinError::ShortKey) => (TlsFault::UnusableKey, error.to_string()),
                None => (TlsFault::of(tls, has_pins), error.to_string()),
            };
            fault = fault.min(own_fault);
            causes.push(match errors {
                [_] if !configured.is_requested() && own_fault != TlsFault::RejectedName => cause,
                _ => format!("as {}: {cause}", name.to_str()),
            });
        }
        Self {
            causes: causes.join("; "),
            presented,
            fault,
            name: configured.clone(),
        }
    }

    /// Whether a check has failed that pins replace.
    pub(crate) fn is_about_certificate(&self) -> bool {
        matches!(
            self.fault,
            TlsFault::OtherName | TlsFault::Untrusted | TlsFault::InvalidCertificate
        )
    }

    pub(crate) fn diagnosis(&self) -> Diagnosis {
        let has_default_name = matches!(self.name, TargetTlsName::Own | TargetTlsName::OwnOr(_));
        let remedy = match (self.fault, self.remedy()) {
            (_, remedy) if !has_default_name => remedy.to_owned(),
            (TlsFault::RejectedName, _) => SEND_NAME.to_owned(),
            (
                TlsFault::OtherKey | TlsFault::UnusableKey | TlsFault::Obsolete | TlsFault::NotTls,
                remedy,
            ) => remedy.to_owned(),
            (_, remedy) => format!("{remedy}; {SEND_NAME}"),
        };
        Diagnosis::new(
            format!("TLS with the target failed: {}", self.causes),
            remedy,
        )
    }

    fn remedy(&self) -> &'static str {
        match self.fault {
            TlsFault::OtherKey => {
                "find out why the target has another key before you change the site's target_pins"
            }
            TlsFault::UnusableKey => {
                "give the target a new certificate with a matching key: ECDSA, or RSA of at least 2048 bits"
            }
            TlsFault::OtherName => {
                "use a name of the certificate in the target or as the target_tls_name of a site, or give a site the target_pins that `mesh explain URL` prints"
            }
            TlsFault::Untrusted => {
                "add the certificate or its authority to the ingress's upstream_ca, or give a site the target_pins that `mesh explain URL` prints"
            }
            TlsFault::InvalidCertificate => {
                "upstream_ca cannot make this certificate valid: replace it, or give a site the target_pins that `mesh explain URL` prints"
            }
            TlsFault::RejectedName => {
                "give the target a certificate for this name, or change the site's target_tls_name"
            }
            TlsFault::Obsolete => {
                "the target has only obsolete TLS versions or ciphers: enable TLS 1.3 there, or TLS 1.2 with ECDHE and AES-GCM, or use a passthrough site"
            }
            TlsFault::Refused => {
                "the target has only obsolete ciphers, unless it requires a client certificate or another server name: enable TLS 1.3 there, or TLS 1.2 with ECDHE and AES-GCM, or use a passthrough site"
            }
            TlsFault::NotTls => "use `http` for a target that speaks plain HTTP",
            TlsFault::Unknown => {
                "read the target's log: it may speak plain HTTP, have only obsolete ciphers, or require another server name"
            }
        }
    }
}

impl TlsFault {
    fn of(error: Option<&Error>, has_pins: bool) -> Self {
        match error {
            Some(Error::InvalidCertificate(_)) if has_pins => Self::UnusableKey,
            Some(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => Self::OtherName,
            Some(Error::InvalidCertificate(why)) if certs::lacks_authority(why) => Self::Untrusted,
            Some(Error::InvalidCertificate(_)) => Self::InvalidCertificate,
            Some(
                Error::PeerIncompatible(_)
                | Error::AlertReceived(
                    AlertDescription::ProtocolVersion | AlertDescription::InsufficientSecurity,
                ),
            ) => Self::Obsolete,
            Some(Error::AlertReceived(AlertDescription::HandshakeFailure)) => Self::Refused,
            Some(Error::AlertReceived(AlertDescription::UnrecognisedName)) => Self::RejectedName,
            Some(Error::InvalidMessage(_)) => Self::NotTls,
            Some(_) | None => Self::Unknown,
        }
    }
}

/// The handshakes have not ended before the deadline of their dial.
pub(crate) fn timed_out(request: &DialRequest) -> FailedDial {
    let cause = format!(
        "TLS with the target was not established within {:?}",
        request.deadline
    );
    let remedy = "check whether the target is overloaded, or raise proxy.dial_deadline";
    request.error(Reason::Timeout, Diagnosis::new(cause, remedy))
}
