//! Bodies of different sizes, encodings and speeds, in both directions.

use std::io::Write as _;
use std::process::Stdio;

use anyhow::Context as _;
use mesh_harness::curl::{curl, curled, download, upload};
use mesh_harness::ports::free_port;
use mesh_harness::processes::{Fleet, tcp_ingress};
use mesh_harness::programs::{Sha256, run};
use mesh_harness::{Result, depth, probe, web};

use super::MIB;

/// More bytes than [`Fleet::little_memory`] allows a node to hold.
fn large_size() -> u64 {
    depth(256, 1024) * MIB
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_download_needs_little_memory() -> Result {
    let size = large_size();
    let web = web::start().await?;
    let mesh = Fleet::http(&[web.rule()])?;
    let (bytes, digest) = download(&[&mesh.url(web.addr, &format!("/source/{size}"))?])?;
    assert_eq!((bytes, digest), (size, web::digest(size)));
    mesh.little_memory()?;
    mesh.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_upload_needs_little_memory() -> Result {
    let size = large_size();
    let web = web::start().await?;
    let mesh = Fleet::http(&[web.rule()])?;
    let url = mesh.url(web.addr, "/sink")?;
    let (answer, digest) = upload(&["-T", "-", &url], size)?;
    assert_eq!(answer.text(), format!("{size} {digest}\n"));
    mesh.little_memory()?;
    mesh.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_clients_get_the_whole_body() -> Result {
    let web = web::start().await?;
    let mesh = Fleet::http(&[web.rule()])?;
    let size = 6 * MIB;
    let source = mesh.url(web.addr, &format!("/source/{size}"))?;
    let (bytes, digest) = download(&["--limit-rate", "3M", &source])?;
    assert_eq!((bytes, digest), (size, web::digest(size)));
    let sink = mesh.url(web.addr, "/sink")?;
    let (answer, digest) = upload(&["--limit-rate", "3M", "-T", "-", &sink], size)?;
    assert_eq!(answer.text(), format!("{size} {digest}\n"));
    mesh.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upload_encodings() -> Result {
    let web = web::start().await?;
    let mesh = Fleet::http(&[web.rule()])?;
    let sink = mesh.url(web.addr, "/sink")?;
    let size = 5 * MIB + 4321;
    let digest = web::digest(size);
    let file = mesh.dir().join("body");
    std::fs::write(&file, web::pieces(size).collect::<Vec<_>>().concat())?;
    let (file, at_file) = (
        file.to_str().context("the path is not UTF-8")?,
        format!("@{}", file.display()),
    );
    let expected = format!("{size} {digest}\n");

    // From a pipe: PUT with chunked encoding.
    assert_eq!(upload(&["-T", "-", &sink], size)?.0.text(), expected);
    // POST with chunked encoding.
    let chunked = ["-H", "Transfer-Encoding: chunked"];
    assert_eq!(
        curled(&[&chunked[..], &["--data-binary", &at_file, &sink]].concat())?,
        expected
    );
    // With `Content-Length`.
    assert_eq!(curled(&["-T", file, &sink])?, expected);
    assert_eq!(curled(&["--data-binary", &at_file, &sink])?, expected);
    // As a multipart form.
    let form = curled(&["-F", &format!("file=@{file}"), &sink])?;
    let sent: u64 = form.split(' ').next().context("no size")?.parse()?;
    assert!(sent > size, "{form}");
    // An empty body.
    let nothing = format!("0 {}\n", Sha256::of(b""));
    assert_eq!(curled(&["--data-binary", "", &sink])?, nothing);
    assert_eq!(curled(&["-T", "/dev/null", &sink])?, nothing);
    // Chunked downloads.
    let chunks = mesh.url(web.addr, &format!("/chunked/{size}"))?;
    assert_eq!(download(&[&chunks])?, (size, digest));
    mesh.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http2_over_tls() -> Result {
    let web = web::start().await?;
    let tls = "kind = \"http\"\n\
               tls = { cert = \"certs/proxy-1.pem\", key = \"certs/proxy-1.key\" }";
    let mesh = Fleet::pair()?.start_pair(&[tls.into()], &[web.rule()])?;
    let ca = mesh.dir().join("certs/ca.pem");
    let ca = ["--cacert", ca.to_str().context("the path is not UTF-8")?];
    let url = |path: &str| {
        let port = mesh.ingress(0)?.port();
        anyhow::Ok(format!(
            "https://localhost:{port}/client/a1/http/{}{path}",
            web.addr
        ))
    };
    let size = depth(24, 64) * MIB;
    let digest = web::digest(size);

    for (version, version_flag) in [("2", "--http2"), ("1.1", "--http1.1")] {
        let shape = [
            "-o",
            "/dev/null",
            "-w",
            "%{http_code} %{http_version}",
            version_flag,
        ];
        assert_eq!(
            curled(&[&ca[..], &shape, &[&url("/x")?]].concat())?,
            format!("200 {version}")
        );
        let source = url(&format!("/source/{size}"))?;
        assert_eq!(
            download(&[&ca[..], &[version_flag, &source]].concat())?,
            (size, digest.clone()),
            "HTTP/{version}"
        );
        let (answer, _) = upload(
            &[&ca[..], &[version_flag, "-T", "-", &url("/sink")?]].concat(),
            size,
        )?;
        assert_eq!(
            answer.text(),
            format!("{size} {digest}\n"),
            "HTTP/{version}"
        );
    }

    // Parallel downloads share one connection.
    let mut args = [&ca[..], &["--http2", "--parallel", "--fail"]].concat();
    let several = url(&format!("/source/{}?[1-8]", 2 * MIB))?;
    let files = mesh.dir().join("part-#1");
    args.extend([
        several.as_str(),
        "-o",
        files.to_str().context("the path is not UTF-8")?,
    ]);
    curled(&args)?;
    for part in 1..=8 {
        let got = std::fs::read(mesh.dir().join(format!("part-{part}")))?;
        assert_eq!(Sha256::of(&got), web::digest(2 * MIB), "part {part}");
    }

    // A client that does not trust the authority does not send a request.
    assert_eq!(run(&mut curl([&url("/x")?])?)?.code(), Some(60));
    mesh.little_memory()?;
    mesh.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfers_through_a_tcp_ingress() -> Result {
    let web = web::start().await?;
    let closed_port = free_port()?;
    let allow = [web.rule(), closed_port.to_string()];
    let ingresses = [tcp_ingress(web.addr), tcp_ingress(closed_port)];
    let mesh = Fleet::pair()?.start_pair(&ingresses, &allow)?;
    let base = format!("http://{}", mesh.ingress(0)?);
    let size = depth(24, 128) * MIB;
    let (bytes, digest) = download(&[&format!("{base}/source/{size}")])?;
    assert_eq!((bytes, digest), (size, web::digest(size)));
    let (answer, digest) = upload(&["-T", "-", &format!("{base}/sink")], size)?;
    assert_eq!(answer.text(), format!("{size} {digest}\n"));
    let format = "%{num_connects}\\n";
    let both = [&format!("{base}/a"), &format!("{base}/b")];
    let output = curled(&[
        "-o",
        "/dev/null",
        "-o",
        "/dev/null",
        "-w",
        format,
        both[0],
        both[1],
    ])?;
    assert_eq!(output, "1\n0\n");
    mesh.no_streams().await?;
    // A refused dial resets the connection instead of closing it without data (52). The exit code depends on when curl
    // notices the reset: while it connects (7), sends (55) or receives (56).
    let refused = run(&mut curl([&format!("http://{}/", mesh.ingress(1)?)])?)?;
    let code = refused.code();
    assert!(
        matches!(code, Some(7 | 55 | 56)),
        "{code:?} {}",
        refused.stderr
    );
    mesh.little_memory()?;
    mesh.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aborted_transfers_leave_no_streams() -> Result {
    let web = web::start().await?;
    let mesh = Fleet::http(&[web.rule()])?;
    let endless = mesh.url(web.addr, "/endless")?;
    let gave_up = run(&mut curl(["--max-time", "1", "-o", "/dev/null", &endless])?)?;
    assert_eq!(gave_up.code(), Some(28), "{}", gave_up.stderr);
    mesh.no_streams().await?;

    // Clients that stop reading and are then killed.
    let mut stalled: Vec<_> = (0..8)
        .map(|_| {
            Ok(curl([&endless])?
                .stdin(Stdio::null())
                .stdout(Stdio::piped())
                .spawn()?)
        })
        .collect::<Result<_>>()?;
    let arrived = probe::until("all downloads run", || web.open() == 8).await;
    for client in &mut stalled {
        client.kill()?;
        client.wait()?;
    }
    arrived?;
    mesh.no_streams().await?;
    probe::until("the target has no connection", || web.open() == 0).await?;

    // Uploads too.
    let sink = mesh.url(web.addr, "/sink")?;
    let mut upload = curl(["-T", "-", &sink])?
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()?;
    let mut stdin = upload.stdin.take().context("no standard input")?;
    stdin.write_all(&[1; 100_000])?;
    let arrived = probe::until("the upload runs", || web.open() == 1).await;
    upload.kill()?;
    upload.wait()?;
    arrived?;
    mesh.no_streams().await?;
    probe::until("the target has no connection", || web.open() == 0).await?;
    mesh.stop()
}
