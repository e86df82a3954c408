//! Responses of the proxy itself.

use super::*;

#[tokio::test]
async fn refusals_have_a_status_and_a_reason() {
    let mesh = Mesh::start().await;
    let (_reserved, gone) = closed_port();
    let garbage = Target::start(|mut stream, _| async move {
        stream.write_all(b"SSH-2.0-x\r\n").await.unwrap();
        let _ = read_all(&mut stream).await;
    })
    .await;
    for (path, host, more, status, error) in [
        ("/", "", "", 404, ""),
        ("/client/a1/http", "", "", 400, "bad_target"),
        ("/client/a1/http/10.0.0.1:80/", "", "", 403, "not_allowed"),
        ("/client/ghost/http/127.0.0.1:80/", "", "", 502, "no_agent"),
        (&format!("/client/a1/http/{gone}/"), "", "", 502, "refused"),
        (
            &format!("/client/a1/https/{}/", garbage.addr),
            "",
            "",
            502,
            "unreachable",
        ),
        (
            &format!("/client/a1/http/{}/", garbage.addr),
            "",
            "",
            502,
            "unsupported",
        ),
        (
            "/client/ghost/http/127.0.0.1:80/",
            "evil.example.com",
            "",
            403,
            "not_allowed",
        ),
        (
            "/client/ghost/http/127.0.0.1:80/",
            "",
            "Origin: http://evil.example.com\r\n",
            403,
            "not_allowed",
        ),
        (
            "/client/ghost/http/127.0.0.1:80/",
            "",
            "Origin: null\r\n",
            403,
            "not_allowed",
        ),
        (
            "/client/ghost/http/127.0.0.1:80/",
            "",
            "Host: localhost\r\n",
            400,
            "",
        ),
        (
            "http://127.0.0.1/client/ghost/http/127.0.0.1:80/",
            "ignored.example.com",
            "",
            502,
            "no_agent",
        ),
        (
            "http://evil.example.com/client/ghost/http/127.0.0.1:80/",
            "",
            "",
            403,
            "not_allowed",
        ),
        (
            "/client/ghost/http/127.0.0.1:80/",
            "",
            "Origin: null\r\nSec-Fetch-Site: cross-site\r\n",
            403,
            "not_allowed",
        ),
        (
            "/client/ghost/http/127.0.0.1:80/",
            "",
            "Origin: null\r\nSec-Fetch-Site: same-origin\r\n",
            502,
            "no_agent",
        ),
        (
            "/client/ghost/http/127.0.0.1:80/",
            "",
            "Transfer-Encoding: gzip, chunked\r\n",
            501,
            "unsupported",
        ),
    ] {
        let own = mesh.ingress.to_string();
        let host = if host.is_empty() { &own } else { host };
        for (method, has_body) in [("GET", true), ("HEAD", false)] {
            let request = format!(
                "{method} {path} HTTP/1.1\r\nHost: {host}\r\n{more}Connection: close\r\n\r\n"
            );
            let answer = mesh.fetch(gone, &request).await;
            assert!(
                answer.starts_with(&format!("HTTP/1.1 {status} ")),
                "{path} {host}: {answer}"
            );
            let (head, body) = answer.split_once("\r\n\r\n").unwrap();
            let named = head
                .lines()
                .find_map(|line| line.strip_prefix("X-Mesh-Error: "));
            assert_eq!(named.unwrap_or_default(), error, "{path}: {answer}");
            if has_body {
                assert!(
                    body.ends_with('\n') && body.starts_with(error),
                    "{path}: {answer}"
                );
            } else {
                assert_eq!(body, "");
            }
        }
    }
    let answer = mesh
        .fetch(
            gone,
            "CONNECT a1:80 HTTP/1.1\r\nHOST\r\nConnection: close\r\n\r\n",
        )
        .await;
    assert!(answer.starts_with("HTTP/1.1 405 "), "{answer}");
    assert!(answer.contains("\r\nAllow: "), "{answer}");
    let answer = mesh
        .fetch(gone, "GET TARGET/ HTTP/1.1\r\nConnection: close\r\n\r\n")
        .await;
    assert!(answer.starts_with("HTTP/1.1 400 "), "{answer}");
    let answer = mesh
        .fetch(
            gone,
            &format!(
                "GET / HTTP/1.1\r\nHOST\r\nConnection: close\r\nX: {}\r\n\r\n",
                "x".repeat(80 << 10)
            ),
        )
        .await;
    assert!(answer.starts_with("HTTP/1.1 431 "), "{answer}");
    mesh.stop().await;
}
