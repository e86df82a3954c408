//! curl and ssh through a forward.

use mesh_harness::curl::{curled, download, upload};
use mesh_harness::programs::{run, run_fed};
use mesh_harness::sshd::Sshd;
use mesh_harness::{Result, web};

use super::support::Forwarding;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn curl_in_both_directions() -> Result {
    const SIZE: u64 = 32 << 20;
    let web = web::start().await?;
    let mesh = Forwarding::start(1, &[web.addr.to_string()])?;
    let forward = mesh.forward(&[&format!("0:a1/{}", web.addr)])?;
    let local = forward.local(0)?;
    let source = format!("http://{local}/source/{SIZE}");
    assert_eq!(download(&[&source])?, (SIZE, web::digest(SIZE)));
    let (output, digest) = upload(&["-T", "-", &format!("http://{local}/sink")], SIZE)?;
    assert_eq!(output.text(), format!("{SIZE} {digest}\n"));
    // A hundred requests, each on its own connection.
    let url = format!("http://{local}/source/10#[1-100]");
    curled(&[
        "--no-keepalive",
        "-H",
        "Connection: close",
        "-o",
        "/dev/null",
        &url,
    ])?;
    mesh.no_streams(0).await?;
    forward.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ssh_with_a_command_and_a_pipe() -> Result {
    const SIZE: u64 = 16 << 20;
    let sshd = Sshd::start(None)?;
    let mesh = Forwarding::start(1, &[sshd.addr().to_string()])?;
    let forward = mesh.forward(&[&format!("0:a1/{}", sshd.addr())])?;
    let local = forward.local(0)?;
    let output = run(sshd.ssh(local)?.arg("echo out; exit 7"))?;
    assert_eq!((output.code(), output.text().as_str()), (Some(7), "out\n"));
    let output = run_fed(sshd.ssh(local)?.arg("sha256sum"), |stdin| {
        web::pieces(SIZE).try_for_each(|piece| stdin.write_all(&piece))
    })?
    .must()?;
    assert_eq!(output.text(), format!("{}  -\n", web::digest(SIZE)));
    mesh.no_streams(0).await?;
    forward.stop()
}
