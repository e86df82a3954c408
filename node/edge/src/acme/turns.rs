//! Decides which proxy orders a name, and which certificate all of them keep. All times are in Unix seconds.
//!
//! A proxy claims a name before it queries its peers. Of two connected proxies, at least one therefore sees the claim
//! of the other. A peer that sends no report has no effect.

use anyhow::{Result, ensure};
use mesh_proto::name::NodeName;
use mesh_proto::wire::acme::{CertificatePem, CertificateVersion, NameReport};

use super::state::{CertificateFile, SiteCertificate};

/// The waits after a peer's claim. They differ, so that two proxies that both gave way do not meet again.
const LOWER_NAME_WAIT_SECS: u64 = 1;
const HIGHER_NAME_WAIT_SECS: u64 = 3;

/// After a failed validation, the other proxies try this much earlier, in case the cause is the proxy that failed.
const HEAD_START_SECS: u64 = 30;

/// The longest time until the peers are queried again.
const WAIT_SECS_MAX: u64 = 300;

/// How far the authority's clock may be ahead.
const CLOCK_SKEW_SECS_MAX: i64 = 300;

/// What a proxy does with a name that is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OrderTurn {
    /// The count of failures continues that of the peers, so that the waits grow as those of a single proxy.
    Own {
        failures: u32,
    },
    PeerOrders {
        wait_secs: u64,
    },
    PeerFailed {
        wait_secs: u64,
    },
}

/// An attempt that an operator has requested waits for the orders of peers, but not after their failures.
pub(super) fn decide(
    own: &NodeName,
    reports: &[(NodeName, NameReport)],
    is_requested: bool,
) -> OrderTurn {
    let longest = reports.iter().map(|(_, report)| report.wait_secs).max();
    let wait_secs = longest
        .unwrap_or(0)
        .saturating_sub(HEAD_START_SECS)
        .min(WAIT_SECS_MAX);
    if wait_secs > 0 && !is_requested {
        return OrderTurn::PeerFailed { wait_secs };
    }
    let claims = reports.iter().filter(|(_, report)| report.is_claimed);
    match claims.map(|(peer, _)| peer).min() {
        Some(peer) if own < peer => OrderTurn::PeerOrders {
            wait_secs: LOWER_NAME_WAIT_SECS,
        },
        Some(_) => OrderTurn::PeerOrders {
            wait_secs: HIGHER_NAME_WAIT_SECS,
        },
        None => {
            let failures = reports.iter().map(|(_, report)| report.failures).max();
            OrderTurn::Own {
                failures: failures.unwrap_or(0),
            }
        }
    }
}

/// Returns whether a peer's certificate from `directory` replaces `own`. Versions only grow, so proxies never
/// alternate between two certificates.
pub(super) fn supersedes(
    offered: &CertificateVersion,
    own: Option<&SiteCertificate>,
    directory: &str,
    now: i64,
) -> bool {
    own.is_none_or(|own| {
        own.file.directory != directory || own.not_after < now || own.version() < *offered
    })
}

/// Checks the key, the name and the validity of a peer's certificate. ACME does not name the roots of an authority,
/// so the issuer cannot be checked.
pub(super) fn verify(
    pem: CertificatePem,
    name: &str,
    directory: &str,
    now: i64,
) -> Result<SiteCertificate> {
    let file = CertificateFile {
        directory: directory.to_owned(),
        key: pem.key,
        chain: pem.chain,
        first_issued_at: None,
    };
    let certificate = SiteCertificate::parse(file, name)?;
    ensure!(now <= certificate.not_after, "it has expired");
    ensure!(
        certificate.not_before <= now.saturating_add(CLOCK_SKEW_SECS_MAX),
        "it is not valid yet: check this host's clock"
    );
    Ok(certificate)
}

#[cfg(test)]
mod tests {
    use super::OrderTurn::{Own, PeerFailed, PeerOrders};
    use super::*;
    use crate::acme::state::tests::certificate_json;

    const DAY: i64 = 86_400;

    fn pem() -> CertificatePem {
        let file: CertificateFile = serde_json::from_value(certificate_json("ca")).unwrap();
        CertificatePem {
            chain: file.chain,
            key: file.key,
        }
    }

    #[test]
    fn only_claims_and_failed_validations_delay_an_order() {
        let peer = |name: &str, is_claimed, failures, wait_secs| {
            let report = NameReport {
                is_claimed,
                failures,
                wait_secs,
                ..NameReport::default()
            };
            (name.parse::<NodeName>().unwrap(), report)
        };
        for (reports, expected) in [
            (vec![], Own { failures: 0 }),
            (vec![peer("a", false, 0, 0)], Own { failures: 0 }),
            (vec![peer("c", true, 0, 0)], PeerOrders { wait_secs: 1 }),
            (
                vec![peer("c", true, 0, 0), peer("a", true, 0, 0)],
                PeerOrders { wait_secs: 3 },
            ),
            (
                vec![peer("a", false, 1, u64::MAX)],
                PeerFailed { wait_secs: 300 },
            ),
            (vec![peer("a", false, 1, 31)], PeerFailed { wait_secs: 1 }),
            (
                vec![peer("a", false, 4, 30), peer("c", false, 3, 0)],
                Own { failures: 4 },
            ),
        ] {
            assert_eq!(
                decide(&"b".parse().unwrap(), &reports, false),
                expected,
                "{reports:?}"
            );
        }
        for (is_claimed, expected) in [
            (false, Own { failures: 2 }),
            (true, PeerOrders { wait_secs: 3 }),
        ] {
            let reports = [peer("a", is_claimed, 2, 300)];
            assert_eq!(decide(&"b".parse().unwrap(), &reports, true), expected);
        }
    }

    #[test]
    fn only_a_later_version_replaces_a_usable_certificate() {
        let own = verify(pem(), "a.test", "ca", 0).unwrap();
        for (not_before, serial, directory, now, expected) in [
            (0, own.serial.as_str(), "ca", DAY, false),
            (0, "ff", "ca", DAY, true),
            (0, "00", "ca", DAY, false),
            (1, "00", "ca", DAY, true),
            (-1, "ff", "ca", DAY, false),
            (-1, "ff", "another", DAY, true),
            (-1, "ff", "ca", 91 * DAY, true),
        ] {
            let offered = CertificateVersion {
                not_before,
                serial: serial.into(),
            };
            assert_eq!(
                supersedes(&offered, Some(&own), directory, now),
                expected,
                "{offered:?}"
            );
            assert!(supersedes(&offered, None, directory, now));
        }
    }

    #[test]
    fn certificates_of_peers_are_verified() {
        for (offered, name, now, is_valid) in [
            (pem(), "a.test", -300, true),
            (pem(), "a.test", -301, false),
            (pem(), "a.test", 90 * DAY + 1, false),
            (pem(), "b.test", 0, false),
            (
                CertificatePem {
                    key: pem().key,
                    ..pem()
                },
                "a.test",
                1,
                false,
            ),
            (
                CertificatePem {
                    chain: String::new(),
                    ..pem()
                },
                "a.test",
                2,
                false,
            ),
        ] {
            assert_eq!(verify(offered, name, "ca", now).is_ok(), is_valid, "{now}");
        }
    }
}
