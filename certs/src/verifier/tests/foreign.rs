//! Certificates of other clusters, as clients and as servers.

use std::path::Path;

use super::*;
use crate::foreign::{ForeignAuthority, ForeignAuthorityError, TrustedClusters};
use crate::tls::{foreign_client_config, proxy_server_config_trusting};

/// Trusts only this other cluster.
#[derive(Debug)]
pub(super) struct TrustsOne(pub(super) ForeignAuthority);

impl TrustedClusters for TrustsOne {
    fn authority(&self, cluster: &Cluster) -> Option<ForeignAuthority> {
        (cluster == self.0.cluster()).then(|| self.0.clone())
    }
}

fn read(cluster: &str, pem: &str) -> Result<ForeignAuthority, ForeignAuthorityError> {
    let cluster = cluster.parse().unwrap();
    ForeignAuthority::from_pem(&cluster, Path::new("b-ca.pem"), pem.as_bytes())
}

pub(super) fn foreign(authority: &Authority) -> ForeignAuthority {
    read(authority.cluster().as_str(), authority.ca_pem()).unwrap()
}

/// The server trusts two clusters, like one that serves tunnels. Each authority must be accepted only for its own
/// cluster, and that of the other cluster only for proxies.
#[test]
fn forged_trust_domain() {
    let (ours, theirs, third) = (
        authority("example.com"),
        authority("b.example.com"),
        authority("c.example.com"),
    );
    let proxy = credentials(&ours, Kind::Proxy, "p1");
    let trusted = Arc::new(TrustsOne(foreign(&theirs)));
    let server = proxy_server_config_trusting(&proxy, trusted, &[ALPN], at(NOW)).unwrap();

    let mut client = client_of(&credentials(&ours, Kind::Agent, "a1"));
    let authorities = [&ours, &theirs, &third];
    for cluster in ["example.com", "b.example.com", "c.example.com"] {
        for kind in ["proxy", "agent", "user"] {
            for authority in authorities {
                let uri = format!("spiffe://{cluster}/{kind}/x1");
                let own = (cluster, authority.cluster().as_str()) == ("example.com", "example.com");
                let other_proxy = (cluster, kind, authority.cluster().as_str())
                    == ("b.example.com", "proxy", "b.example.com");
                client.client_auth_cert_resolver = certificate_with(authority, &[&uri], &[], false);
                match handshake(&client, &server) {
                    Ok((_, server)) => {
                        assert!(own || other_proxy, "{uri} by {}", authority.cluster());
                        assert_eq!(peer(server.peer_certificates()), uri);
                    }
                    Err((side, error)) => {
                        let by = authority.cluster();
                        assert!(!own && !other_proxy, "{uri} by {by}: {error}");
                        assert_eq!(side, Side::Server);
                        let known = cluster != "c.example.com";
                        if known
                            && by.as_str() != cluster
                            && (kind == "proxy" || cluster == "example.com")
                        {
                            assert!(is_wrong_authority(&error), "{uri} by {by}: {error}");
                        }
                    }
                }
            }
        }
    }
}

/// A proxy that dials another cluster accepts only proxies of that cluster, verified with its authority.
#[test]
fn dialling_another_cluster() {
    let (ours, theirs) = (authority("example.com"), authority("b.example.com"));
    let own = credentials(&ours, Kind::Proxy, "p1");
    let known = foreign(&theirs);
    let client = |proxy: Option<&str>| {
        let proxy = proxy.map(|name| name.parse().unwrap());
        foreign_client_config(&own, &known, ALPN, proxy.as_ref(), at(NOW)).unwrap()
    };
    let trusting = |credentials: &Credentials| {
        let trusted = Arc::new(TrustsOne(foreign(&ours)));
        proxy_server_config_trusting(credentials, trusted, &[ALPN], at(NOW)).unwrap()
    };
    let their_proxy = trusting(&credentials(&theirs, Kind::Proxy, "p7"));
    let name = "proxy.b.example.com";
    for (config, accepted) in [
        (client(None), true),
        (client(Some("p7")), true),
        (client(Some("p8")), false),
    ] {
        let result = handshake_as(&config, &their_proxy, name);
        assert_eq!(result.is_ok(), accepted);
    }
    // The own cluster, another authority, or another kind of identity is rejected.
    let dns = ["proxy.b.example.com", "proxy.example.com"];
    for (authority, uri) in [
        (&ours, "spiffe://example.com/proxy/p7"),
        (&ours, "spiffe://b.example.com/proxy/p7"),
        (&theirs, "spiffe://example.com/proxy/p7"),
        (&theirs, "spiffe://b.example.com/agent/p7"),
        (&theirs, "spiffe://b.example.com/user/p7"),
    ] {
        let mut server = their_proxy.clone();
        server.cert_resolver = certificate_with(authority, &[uri], &dns, true);
        let refused = handshake_as(&client(None), &server, name);
        assert_eq!(refused.unwrap_err().0, Side::Client, "{uri}");
    }
    // Ordinary clients of the mesh also reject proxies of the other cluster.
    let agent = client_of(&credentials(&ours, Kind::Agent, "a1"));
    assert!(handshake(&agent, &their_proxy).is_err());
}

/// The holder of an expired authority's key could still sign certificates.
#[test]
fn an_expired_authority_is_rejected() {
    let ours = authority("example.com");
    let theirs = |until| {
        let validity = Validity::between(NOW - 10 * DAY, until).unwrap();
        Authority::create("b.example.com".parse().unwrap(), &validity).unwrap()
    };
    let own = credentials(&ours, Kind::Proxy, "p1");
    for (until, is_accepted) in [(NOW + DAY, true), (NOW - 1, false)] {
        let theirs = theirs(until);
        let trusted = Arc::new(TrustsOne(foreign(&theirs)));
        let server = proxy_server_config_trusting(&own, trusted, &[ALPN], at(NOW)).unwrap();
        let mut client = client_of(&credentials(&ours, Kind::Agent, "a1"));
        let uri = "spiffe://b.example.com/proxy/p7";
        client.client_auth_cert_resolver = certificate_with(&theirs, &[uri], &[], false);
        assert_eq!(handshake(&client, &server).is_ok(), is_accepted);
        let dialling = foreign_client_config(&own, &foreign(&theirs), ALPN, None, at(NOW));
        assert_eq!(dialling.is_ok(), is_accepted);
    }
}

#[test]
fn files_of_other_clusters_authorities_are_checked() {
    let (ours, theirs) = (authority("example.com"), authority("b.example.com"));
    let own = credentials(&ours, Kind::Proxy, "p1");
    let known = foreign(&theirs);
    assert!(known.is_same(&foreign(&theirs)));
    assert!(!known.is_same(&foreign(&authority("b.example.com"))));
    assert!(!known.shares_key_with_own(&own));
    assert!(foreign(&ours).shares_key_with_own(&own));

    let both = format!("{}{}", theirs.ca_pem(), authority("b.example.com").ca_pem());
    assert!(
        read("b.example.com", &both).is_ok(),
        "two authorities of one cluster must be accepted"
    );
    let leaf = theirs
        .issue(&Request::new(
            Kind::Proxy,
            "p1".parse().unwrap(),
            validity(),
        ))
        .unwrap();
    let mixed = format!("{both}{}", ours.ca_pem());
    for (pem, expected) in [
        ("", "no certificate"),
        (leaf.cert_pem.as_str(), "leaf certificate"),
        (leaf.key_pem.as_str(), "private key"),
        (
            ours.ca_pem(),
            "is the authority of example.com, not of b.example.com",
        ),
        (
            mixed.as_str(),
            "is the authority of example.com, not of b.example.com",
        ),
    ] {
        let error = read("b.example.com", pem).unwrap_err().to_string();
        assert!(
            error.starts_with("b-ca.pem: ") && error.contains(expected),
            "{error}"
        );
    }
}
