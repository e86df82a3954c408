//! What a proxy permits to the holder of an enrolment file, and to an expired agent.

use std::path::Path;

use certs::{Credentials, Issued, KeyKind, Kind, Request, Terms, Validity};
use mesh_harness::{Result, quic};
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::{ALPN_AGENT, ALPN_PEER, ALPN_USER, Answer, Dial, Open, OpenAdmin};
use tokio::io::AsyncReadExt as _;

use super::{DAY, Renewals, now};

fn dial(agent: &str, target: &str) -> Result<Open> {
    Ok(Open::Dial(Dial {
        target: target.parse()?,
        agent: agent.parse()?,
        principal: Principal::ingress("embedded")?,
        hops_left: 1,
        deadline_ms: 10_000,
        trace: None,
        ext: Vec::new(),
    }))
}

fn load(cluster: &Renewals, issued: &Issued) -> Result<Credentials> {
    let [ca, cert, key] = [
        cluster.fleet.pki.authority().ca_pem(),
        &issued.cert_pem,
        &issued.key_pem,
    ]
    .map(str::as_bytes);
    Ok(Credentials::from_join_file(
        Path::new("x.join"),
        ca,
        cert,
        key,
    )?)
}

#[tokio::test]
async fn applicants_reach_only_the_signer_whatever_the_grants() -> Result {
    let cluster = Renewals::new()?;
    let _proxy = cluster.proxy_with(
        "quic.connections_per_identity = 3\ngrant = [{ who = ['agent:*', 'ingress:*', 'user:*'], may = ['dial', 'admin'] }]",
    )?;
    let _signer = cluster.signer()?;
    cluster.bundle(Kind::Agent, "a1", 89 * DAY)?;
    let line = format!(
        "--join a1.join --set service=[{{name='renew',address='{}'}}]",
        cluster.metrics
    );
    let _agent = cluster.start(&line, "connected to a proxy")?;

    let mut terms = Terms::default();
    let file = cluster.fleet.pki.authority().issue_enrolment(
        &"web".parse()?,
        &Validity::days(1)?,
        KeyKind::default(),
        &terms,
    )?;
    terms.grace_secs = 2 * 86_400;
    let request = Request::new(
        Kind::Agent,
        "old".parse()?,
        Validity::between(now() - 30 * DAY, now() - DAY)?,
    );
    let (file, expired) = (
        load(&cluster, &file)?,
        load(
            &cluster,
            &cluster.fleet.pki.authority().issue_with(&request, &terms)?,
        )?,
    );
    for credentials in [&file, &expired] {
        let raw = quic::connect(cluster.quic, credentials, ALPN_USER).await?;
        for open in [
            dial("a1", &cluster.metrics.to_string())?,
            dial("a1", "service:renew")?,
            dial("signer", "127.0.0.1:22")?,
            Open::Admin(OpenAdmin::default()),
        ] {
            let (answer, ..) = quic::ask(&raw.connection, &open).await?;
            assert!(
                matches!(&answer, Answer::Refused(refused) if refused.reason == Reason::NotAllowed),
                "{open:?}: {answer:?}"
            );
        }
        // The signer does not take it for a proxy, although the frame claims that.
        let (_, mut send, mut recv) =
            quic::ask(&raw.connection, &dial("signer", "service:renew")?).await?;
        let body = r#"{"entry":"agent:a1"}"#;
        let head =
            "POST /deny HTTP/1.1\r\nHost: s\r\nContent-Type: application/json\r\nContent-Length";
        send.write_all(format!("{head}: {}\r\n\r\n{body}", body.len()).as_bytes())
            .await?;
        assert_eq!(
            &recv.read_u128().await?.to_be_bytes()[..12],
            b"HTTP/1.1 403"
        );

        for alpn in [ALPN_AGENT, ALPN_PEER] {
            let raw = quic::connect(cluster.quic, credentials, alpn).await?;
            assert!(
                quic::ask(&raw.connection, &dial("signer", "service:renew")?)
                    .await
                    .is_err()
            );
            let reason = raw.connection.closed().await.to_string();
            assert!(reason.contains("the signer in tls.renew"), "{reason}");
        }
    }
    let connected = cluster.report("agents --state connected")?;
    assert!(connected.ends_with("2 connected\n"), "{connected}");

    let mut machines = Vec::new();
    for _ in 0..8 {
        let raw = quic::connect(cluster.quic, &file, ALPN_USER).await?;
        let (answer, ..) = quic::ask(&raw.connection, &dial("signer", "service:renew")?).await?;
        assert!(matches!(answer, Answer::Opened(_)), "{answer:?}");
        machines.push(raw);
    }
    Ok(())
}
