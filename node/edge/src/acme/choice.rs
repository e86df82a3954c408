//! Chooses the challenge of an order.
//!
//! The choice follows from the number of challenges that have ever failed for the name. A success does not change that
//! number, so a renewal uses the challenge that has worked. Proxies take the highest number among them, so that one
//! does not repeat the failure of another.

use instant_acme::{AuthorizationState, ChallengeStatus, ChallengeType};
use mesh_config::{IngressConfig, IngressProtocol};

use super::failure::AcmeFailure;

pub(super) fn expects_http(ingress: &IngressConfig) -> bool {
    matches!(ingress.protocol, IngressProtocol::Sites { .. })
        && (!ingress.has_tls() || !ingress.trusted_proxies().is_empty())
}

/// A proxy that does not expect HTTP-01 tries it less often. A CDN may still forward it to the port with TLS.
pub(super) fn preferred(failed_challenges: u32, expects_http: bool) -> ChallengeType {
    let period = if expects_http { 2 } else { 3 };
    if failed_challenges % period == period - 1 {
        ChallengeType::Http01
    } else {
        ChallengeType::TlsAlpn01
    }
}

/// Whether the other challenge could have succeeded. Authorities have two errors for a name without an address.
pub(super) fn is_counted(failure: &AcmeFailure) -> bool {
    failure.is_failed_challenge && !matches!(failure.problem.as_deref(), Some("dns" | "malformed"))
}

/// Returns one of the offered challenges. One that an earlier attempt has begun has priority over the preferred one.
pub(super) fn select(
    authorization: &AuthorizationState,
    preferred: &ChallengeType,
) -> Option<ChallengeType> {
    let offered = authorization.challenges.iter();
    offered
        .filter(|it| matches!(it.r#type, ChallengeType::TlsAlpn01 | ChallengeType::Http01))
        .max_by_key(|it| {
            (
                it.status != ChallengeStatus::Pending,
                it.r#type == *preferred,
            )
        })
        .map(|it| it.r#type.clone())
}

#[cfg(test)]
mod tests {
    use instant_acme::ChallengeType::{Http01, TlsAlpn01};
    use serde_json::json;

    use super::*;

    #[test]
    fn each_proxy_tries_both_challenges() {
        for (expects_http, expected) in [(true, &[1, 3, 5][..]), (false, &[2, 5])] {
            let counts = (0..6).filter(|count| preferred(*count, expects_http) == Http01);
            assert_eq!(Vec::from_iter(counts), expected);
        }
    }

    #[test]
    fn the_offer_and_a_running_validation_override_the_preference() {
        let [tls, http, dns] = ["tls-alpn-01", "http-01", "dns-01"].map(|kind| (kind, "pending"));
        for (offered, expected) in [
            ([tls, http], Some(TlsAlpn01)),
            ([http, dns], Some(Http01)),
            ([("http-01", "processing"), tls], Some(Http01)),
            ([dns, dns], None),
        ] {
            let challenges =
                offered.map(|(kind, status)| json!({ "type": kind, "status": status, "url": "u" }));
            let identifier = json!({ "type": "dns", "value": "a.test" });
            let state =
                json!({ "identifier": identifier, "status": "pending", "challenges": challenges });
            let state = serde_json::from_value(state).unwrap();
            assert_eq!(select(&state, &TlsAlpn01), expected, "{offered:?}");
        }
    }
}
