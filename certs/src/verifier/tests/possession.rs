//! A certificate is public, so each verifier must also check that the peer has its key.

use aws_lc_rs::digest::{SHA256, digest};
use rustls::version::{TLS12, TLS13};

use super::*;
use crate::tls::{agent_server_config, user_to_agent_config};
use crate::{pinned, web_server_verifier};

fn with_another_key(credentials: &Credentials) -> Arc<SingleCertAndKey> {
    let other = super::credentials(&authority("other.example"), Kind::Agent, "other");
    let (chain, key) = (credentials.chain(), &other.certified().key);
    Arc::new(CertifiedKey::new(chain.to_vec(), Arc::clone(key)).into())
}

#[track_caller]
fn assert_bad_signature(handshake: Handshake, by: &Side) {
    assert_eq!(
        refused(handshake, by),
        CertificateError::BadSignature.into()
    );
}

#[test]
fn a_node_needs_the_key_of_its_certificate() {
    let ours = authority("example.com");
    let proxy = credentials(&ours, Kind::Proxy, "p1");
    let agent = credentials(&ours, Kind::Agent, "a1");
    let user = credentials(&ours, Kind::User, "alice");

    let mut client = client_of(&user);
    client.client_auth_cert_resolver = with_another_key(&user);
    assert_bad_signature(handshake(&client, &server_of(&proxy)), &Side::Server);

    let to_agent = user_to_agent_config(&user, ALPN, &agent.identity().name, at(NOW)).unwrap();
    let at_agent = agent_server_config(&agent, ALPN, at(NOW)).unwrap();
    for (client, mut server, owner) in [
        (client_of(&user), server_of(&proxy), &proxy),
        (to_agent, at_agent, &agent),
    ] {
        handshake(&client, &server).unwrap();
        server.cert_resolver = with_another_key(owner);
        assert_bad_signature(handshake(&client, &server), &Side::Client);
    }
}

#[test]
fn a_web_server_needs_the_key_of_its_certificate() {
    let owner = credentials(&authority("example.com"), Kind::Proxy, "p1");
    let leaf = &owner.chain()[..1];
    let pin = digest(&SHA256, &pinned::public_key(&leaf[0]).unwrap());
    let by_pin = pinned::verifier(vec![pin.as_ref().try_into().unwrap()]);
    for verifier in [by_pin, web_server_verifier(leaf).unwrap()] {
        for version in [&TLS12, &TLS13] {
            let mut client = ClientConfig::builder_with_details(provider(), at(NOW))
                .with_protocol_versions(&[version])
                .unwrap()
                .dangerous()
                .with_custom_certificate_verifier(Arc::clone(&verifier))
                .with_no_client_auth();
            // A resumed session has no signature.
            client.resumption = rustls::client::Resumption::disabled();
            let genuine = SingleCertAndKey::from(Arc::clone(owner.certified()));
            let mut server = ServerConfig::builder_with_details(provider(), at(NOW))
                .with_protocol_versions(&[version])
                .unwrap()
                .with_no_client_auth()
                .with_cert_resolver(Arc::new(genuine));
            handshake(&client, &server).unwrap();
            server.cert_resolver = with_another_key(&owner);
            assert_bad_signature(handshake(&client, &server), &Side::Client);
        }
    }
}
