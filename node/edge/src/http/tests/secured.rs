//! Tokens, TLS with users and targets, and client certificates.

use mesh_config::{IngressAuth, IngressTls, TokenTable};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::*;

const TOKEN: &str = "0123456789abcdef0123";

fn ca(authority: &Authority) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(authority.ca_pem().as_bytes()).unwrap()
}

/// Issues a certificate for `localhost` and `127.0.0.1`.
fn issue(
    authority: &Authority,
    kind: Kind,
    name: &str,
) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
    issue_for(authority, kind, name, Validity::days(1).unwrap())
}

fn issue_for(
    authority: &Authority,
    kind: Kind,
    name: &str,
    validity: Validity,
) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
    let mut request = Request::new(kind, name.parse().unwrap(), validity);
    request.dns = vec!["localhost".into()];
    request.ips = vec![[127, 0, 0, 1].into()];
    let issued = authority.issue(&request).unwrap();
    let chain =
        CertificateDer::pem_slice_iter(issued.cert_pem.as_bytes()).collect::<Result<_, _>>();
    (
        chain.unwrap(),
        PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).unwrap(),
    )
}

fn serve_tls(authority: &Authority, ingress: &mut IngressConfig) {
    let (chain, key) = issue(authority, Kind::Proxy, "front");
    ingress.set_tls(IngressTls {
        chain,
        key: Arc::new(key),
        not_after: i64::MAX,
    });
}

/// Connects with TLS, with a certificate for the user `alice` if an authority is given.
async fn connect(
    mesh: &Mesh,
    alice_of: Option<&Authority>,
    alpn: &[&[u8]],
) -> std::io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    let alice = alice_of.map(|authority| issue(authority, Kind::User, "alice"));
    connect_as(mesh, alice, alpn).await
}

async fn connect_as(
    mesh: &Mesh,
    client: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
    alpn: &[&[u8]],
) -> std::io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots.add(ca(&mesh.authority)).unwrap();
    let builder = ClientConfig::builder_with_provider(certs::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let mut config = match client {
        Some((chain, key)) => builder.with_client_auth_cert(chain, key).unwrap(),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
    let name = ServerName::try_from("localhost").unwrap();
    TlsConnector::from(Arc::new(config))
        .connect(name, mesh.connect().await)
        .await
}

#[tokio::test]
async fn tokens() {
    let mesh = Mesh::start_with(|_, ingress| {
        let tokens = TokenTable::from_text(&format!("ci:{TOKEN}\n")).unwrap();
        ingress.auth = IngressAuth::Tokens(Arc::new(tokens));
    })
    .await;
    let target = Target::mirror("\r\n\r\n").await;
    for agent in ["a1", "ghost"] {
        for header in [
            "",
            "X-Mesh-Token: wrong\r\n",
            "Authorization: Bearer wrong\r\n",
        ] {
            let request = format!(
                "GET /client/{agent}/http/{}/ HTTP/1.1\r\nHOST\r\n{header}Connection: close\r\n\r\n",
                target.addr
            );
            let answer = mesh.fetch(target.addr, &request).await;
            assert!(answer.starts_with("HTTP/1.1 401 "), "{answer}");
            let error = if header.is_empty() {
                ""
            } else {
                ", error=\"invalid_token\""
            };
            let challenge = format!("Www-Authenticate: Bearer realm=\"mesh\"{error}\r\n");
            assert!(answer.contains(&challenge), "{answer}");
            assert!(answer.contains("X-Mesh-Error: not_allowed\r\n"), "{answer}");
        }
    }
    assert_eq!(target.accepted(), 0);
    for (header, kept) in [
        (
            format!("X-Mesh-Token: {TOKEN}\r\nAuthorization: Bearer own\r\n"),
            "Authorization: Bearer own",
        ),
        (format!("Authorization: Bearer {TOKEN}\r\n"), "Host: "),
    ] {
        let request = format!("GET TARGET/ HTTP/1.1\r\nHOST\r\n{header}Connection: close\r\n\r\n");
        let answer = mesh.fetch(target.addr, &request).await;
        assert!(
            answer.starts_with("HTTP/1.1 200 ") && answer.contains(kept),
            "{answer}"
        );
        assert!(!answer.contains(TOKEN), "{answer}");
    }
    let principals = mesh.principals.lock().unwrap().clone();
    // Each request is authorized, also if it reuses a connection.
    let ci = Principal::Token("ci".parse().unwrap());
    assert_eq!(principals, [ci.clone(), ci]);
    mesh.stop().await;
}

#[tokio::test]
async fn users_of_the_cluster_are_identified_by_certificate() {
    let stranger = Authority::create(
        "test.example.com".parse().unwrap(),
        &Validity::days(2).unwrap(),
    )
    .unwrap();
    let other = ca(&stranger);
    let mesh = Mesh::start_with(|authority, ingress| {
        serve_tls(authority, ingress);
        ingress.auth = IngressAuth::ClientCa(vec![ca(authority), other].into());
    })
    .await;
    let target = Target::mirror("\r\n\r\n").await;
    let request = mesh.fill(
        target.addr,
        "GET TARGET/ HTTP/1.1\r\nHOST\r\nConnection: close\r\n\r\n",
    );
    // `stranger` is an accepted authority, but names in its certificates do not identify users of
    // the cluster.
    for authority in [&mesh.authority, &stranger] {
        let mut stream = connect(&mesh, Some(authority), &[]).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let answer = read_all(&mut stream).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
        assert!(answer.contains("X-Forwarded-Proto: https"), "{answer}");
    }
    let open = Principal::Ingress(mesh.ingress.to_string());
    let principals = mesh.principals.lock().unwrap().clone();
    assert_eq!(
        principals,
        [Principal::User("alice".parse().unwrap()), open]
    );
    assert_eq!(target.accepted(), 2, "two principals share a connection");

    // With TLS 1.3, a client receives the rejection with its first read.
    let refused = match connect(&mesh, None, &[]).await {
        Ok(mut stream) => read_all(&mut stream).await.unwrap_err(),
        Err(error) => error,
    };
    assert!(
        refused.to_string().to_lowercase().contains("certificate"),
        "{refused}"
    );
    mesh.stop().await;
}

#[tokio::test]
async fn protocols_are_negotiated() {
    let mesh = Mesh::start_with(serve_tls).await;
    for (offered, chosen) in [
        (&[&b"h2"[..], b"http/1.1"][..], Some(&b"h2"[..])),
        (&[b"http/1.1"], Some(b"http/1.1")),
        (&[], None),
    ] {
        let stream = connect(&mesh, None, offered).await.unwrap();
        assert_eq!(stream.get_ref().1.alpn_protocol(), chosen);
    }
    mesh.stop().await;
}

/// An `https` target that responds to each request, and echoes after an upgrade.
async fn secure_target(authority: &Authority) -> Target {
    let (chain, key) = issue(authority, Kind::Proxy, "target");
    let config = ServerConfig::builder_with_provider(certs::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));
    Target::start(move |stream, _| {
        let acceptor = acceptor.clone();
        async move {
            let Ok(mut stream) = acceptor.accept(stream).await else {
                return;
            };
            let head = read_until(&mut stream, "\r\n\r\n").await;
            if head.contains("Upgrade: echo") {
                stream
                    .write_all(
                        b"HTTP/1.1 101 Go\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\nearly;",
                    )
                    .await
                    .unwrap();
                let received = read_until(&mut stream, ";").await;
                stream.write_all(received.as_bytes()).await.unwrap();
                let _ = read_all(&mut stream).await;
            } else {
                stream
                    .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nsecure")
                    .await
                    .unwrap();
            }
            let _ = stream.shutdown().await;
        }
    })
    .await
}

#[tokio::test]
async fn https_targets_are_verified() {
    let mesh = Mesh::start_with(|authority, ingress| {
        ingress.kind_keys.upstream_ca = Some(vec![ca(authority)].into());
    })
    .await;
    let target = secure_target(&mesh.authority).await;
    for host in [
        target.addr.to_string(),
        format!("localhost:{}", target.addr.port()),
    ] {
        let request =
            format!("GET /client/a1/https/{host}/ HTTP/1.1\r\nHOST\r\nConnection: close\r\n\r\n");
        let answer = mesh.fetch(target.addr, &request).await;
        assert!(
            answer.starts_with("HTTP/1.1 200 ") && answer.ends_with("secure"),
            "{answer}"
        );
    }
    let request = format!(
        "GET /client/a1/https/{}/ HTTP/1.1\r\nHOST\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\nahead;",
        target.addr
    );
    let mut stream = mesh.send(target.addr, &request).await;
    read_until(&mut stream, "early;ahead;").await;
    stream.shutdown().await.unwrap();
    assert_eq!(read_all(&mut stream).await.unwrap(), "");

    let stranger = Authority::create(
        "test.example.com".parse().unwrap(),
        &Validity::days(2).unwrap(),
    )
    .unwrap();
    let forged = secure_target(&stranger).await;
    let request = format!(
        "GET /client/a1/https/{}/ HTTP/1.1\r\nHOST\r\nConnection: close\r\n\r\n",
        forged.addr
    );
    let answer = mesh.fetch(forged.addr, &request).await;
    assert!(answer.starts_with("HTTP/1.1 502 "), "{answer}");
    assert!(
        answer.contains("X-Mesh-Error: unreachable\r\n") && answer.contains("upstream_ca"),
        "{answer}"
    );
    mesh.stop().await;
}

#[tokio::test]
async fn requests_after_the_expiry_of_a_client_certificate_are_rejected() {
    let mesh = Mesh::start_with(|authority, ingress| {
        serve_tls(authority, ingress);
        ingress.auth = IngressAuth::ClientCa(vec![ca(authority)].into());
    })
    .await;
    let target = Target::mirror("\r\n\r\n").await;
    let request = mesh.fill(
        target.addr,
        "GET TARGET/ HTTP/1.1\r\nHOST\r\nConnection: close\r\n\r\n",
    );
    let now = || mesh_io::clock::WallClock::system().unix_time();
    // On a busy host, the certificate may expire before the handshake.
    let mut lives = [2, 4, 8, 16].into_iter();
    let answer = loop {
        let end = now() + lives.next().expect("an answer, and not a reset");
        let validity = Validity::between(end - 60, end).unwrap();
        let alice = issue_for(&mesh.authority, Kind::User, "alice", validity);
        let mut stream = connect_as(&mesh, Some(alice), &[]).await.unwrap();
        while now() <= end {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
        let _ = stream.write_all(request.as_bytes()).await;
        if let Ok(answer) = read_all(&mut stream).await {
            break answer;
        }
    };
    assert!(answer.starts_with("HTTP/1.1 421 "), "{answer}");
    assert_eq!(target.accepted(), 0);
    mesh.stop().await;
}

#[tokio::test]
async fn an_ingress_without_authorities_rejects_every_client() {
    let mesh = Mesh::start_with(|authority, ingress| {
        serve_tls(authority, ingress);
        ingress.auth = IngressAuth::ClientCa(Vec::new().into());
    })
    .await;
    for authority in [Some(&mesh.authority), None] {
        assert!(connect(&mesh, authority, &[]).await.is_err());
    }
    mesh.stop().await;
}
