//! `mesh forward --stdio`: one connection on standard input and output, alone and as ssh's `ProxyCommand`.

#![expect(
    clippy::disallowed_methods,
    reason = "waits for a process in real time"
)]

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, ensure};
use mesh_harness::programs::{Finished, run, run_fed, run_piped};
use mesh_harness::services::Service;
use mesh_harness::sshd::Sshd;
use mesh_harness::{Result, binary, web};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::support::{Forwarding, Setup, certs};

/// The command that connects to `remote`.
fn stdio(mesh: &Forwarding, remote: &str) -> Result<Command> {
    let mut command = binary::program()?;
    command
        .args(["forward", "--identity", "certs/alice.pem", "--proxy"])
        .arg(mesh.quic(0).to_string())
        .args(["--stdio", remote])
        .current_dir(mesh.dir());
    Ok(command)
}

/// `ssh` to `sshd` through the agent, without a local port.
fn ssh(mesh: &Forwarding, sshd: &Sshd) -> Result<Command> {
    let mut ssh = sshd.client("ssh", sshd.addr())?;
    let binary = binary::path()?;
    let certificate = mesh.dir().join("certs/alice.pem");
    ssh.arg("-o")
        .arg(format!(
            "ProxyCommand={} forward --proxy {} --identity {} --stdio a1/%h:%p",
            binary.display(),
            mesh.quic(0),
            certificate.display()
        ))
        .arg(format!("{}@{}", sshd.user(), sshd.addr().ip()));
    Ok(ssh)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ssh_proxy_command() -> Result {
    const SIZE: u64 = 16 << 20;
    let sshd = Sshd::start(None)?;
    let mesh = Forwarding::start(1, &[sshd.addr().to_string()])?;
    let finished = run(ssh(&mesh, &sshd)?.arg("echo out; echo err >&2; exit 7"))?;
    assert_eq!(
        (finished.code(), finished.text().as_str()),
        (Some(7), "out\n")
    );
    // `mesh forward` writes nothing to standard error.
    assert_eq!(finished.stderr, "err\n");
    let finished = run_fed(ssh(&mesh, &sshd)?.arg("sha256sum"), |stdin| {
        web::pieces(SIZE).try_for_each(|piece| stdin.write_all(&piece))
    })?
    .must()?;
    assert_eq!(finished.text(), format!("{}  -\n", web::digest(SIZE)));
    mesh.no_streams(0).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfers_in_both_directions() -> Result {
    const SIZE: u64 = 32 << 20;
    let echo = Service::echo().await?;
    let mesh = Forwarding::start(1, &[echo.rule()])?;
    let mut received = 0;
    let finished: Finished = run_piped(
        &mut stdio(&mesh, &format!("a1/{}", echo.addr))?,
        |stdin| web::pieces(SIZE).try_for_each(|piece| stdin.write_all(&piece)),
        |piece| received += piece.len() as u64,
    )?;
    ensure!(
        finished.code() == Some(0) && finished.stderr.is_empty(),
        "{}",
        finished.stderr
    );
    assert_eq!(received, SIZE);
    mesh.no_streams(0).await
}

/// Starts a process with pipes for its input and output.
fn spawn(mut command: Command) -> Result<Child> {
    Ok(command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?)
}

/// Each side can close its sending direction first, while the other one continues.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_direction_closes_separately() -> Result {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let mesh = Forwarding::start(1, &[address.to_string()])?;
    // The target closes its direction first, and still reads.
    let mut child = spawn(stdio(&mesh, &format!("a1/{address}"))?)?;
    let (mut target, _) = listener.accept().await?;
    target.write_all(b"all of it").await?;
    target.shutdown().await?;
    let mut output = child.stdout.take().context("no output")?;
    let mut input = child.stdin.take().context("no input")?;
    let waited = tokio::task::spawn_blocking(move || -> Result<_> {
        let mut finished = String::new();
        output.read_to_string(&mut finished)?;
        ensure!(finished == "all of it", "{finished}");
        input.write_all(b"and the answer")?;
        drop(input);
        Ok(child.wait_with_output()?)
    });
    let mut answer = String::new();
    target.read_to_string(&mut answer).await?;
    assert_eq!(answer, "and the answer");
    drop(target);
    let output = waited.await??;
    ensure!(
        output.status.success() && output.stderr.is_empty(),
        "{output:?}"
    );

    // A connection reset by the target is an error, not an end. It is printed before the output ends, when ssh exits.
    let log = mesh.dir().join("stderr");
    let mut child = stdio(&mesh, &format!("a1/{address}"))?
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(File::create(&log)?)
        .spawn()?;
    let (mut target, _) = listener.accept().await?;
    let mut input = child.stdin.take().context("no input")?;
    let mut output = child.stdout.take().context("no output")?;
    input.write_all(b"x")?;
    target.read_exact(&mut [0]).await?;
    target.set_zero_linger()?;
    drop(target);
    output.read_to_end(&mut Vec::new())?;
    let error = fs::read_to_string(log)?;
    assert_eq!(child.wait()?.code(), Some(1), "{error}");
    ensure!(error.contains("broke"), "no reason in {error:?}");
    mesh.no_streams(0).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_target_is_reported() -> Result {
    let mesh = Forwarding::start(1, &["127.0.0.1:9".into()])?;
    let finished = run(&mut stdio(&mesh, "a1/127.0.0.1:22")?)?;
    ensure!(
        finished.code() == Some(1) && finished.stdout.is_empty(),
        "{}",
        finished.stderr
    );
    ensure!(
        finished.stderr.contains("cannot reach a1/127.0.0.1:22")
            && finished.stderr.contains("does not allow"),
        "{}",
        finished.stderr
    );
    for (remote, error) in [
        ("a1", "`a1`: the target is missing"),
        ("22:a1/h:1", "`22:a1/h:1`"),
    ] {
        let finished = run(&mut stdio(&mesh, remote)?)?;
        ensure!(
            finished.code() == Some(2) && finished.stderr.contains(error),
            "{}",
            finished.stderr
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_error_returns_the_cursor_of_a_raw_terminal() -> Result {
    let mesh = Forwarding::start(1, &["127.0.0.1:9".into()])?;
    let command = "stty raw; \"$MESH\" forward --identity certs/alice.pem --stdio a1/127.0.0.1:22";
    let finished = run(Command::new("script")
        .args(["--quiet", "--command", command, "/dev/null"])
        .env("MESH", binary::path()?)
        .env("MESH_PROXY", mesh.quic(0).to_string())
        .current_dir(mesh.dir()))?;
    let shown = finished.text();
    ensure!(
        shown.contains("\r\nerror: cannot reach") && shown.ends_with("\r\n"),
        "{shown:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_output_ends_a_download_while_the_input_is_open() -> Result {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let mesh = Forwarding::start(1, &[address.to_string()])?;
    let mut child = spawn(stdio(&mesh, &format!("a1/{address}"))?)?;
    let _input = child.stdin.take();
    drop(child.stdout.take());
    let (mut target, _) = listener.accept().await?;
    let mut endless = tokio::io::repeat(0).take(128 << 20);
    let sent = tokio::io::copy(&mut endless, &mut target).await;
    sent.expect_err("a reset");
    assert_eq!(child.wait()?.code(), Some(1));
    Ok(())
}

#[test]
fn ssh_shows_the_limit_of_connections() -> Result {
    let sshd = Sshd::start(None)?;
    let setup = Setup {
        quic: "connections_per_identity = 1",
        ..Setup::default()
    };
    let mesh = Forwarding::start_as(1, &[sshd.addr().to_string()], setup)?;
    let _first = mesh.forward(&[&format!("0:a1/{}", sshd.addr())])?;
    let shared = format!("-S{}", mesh.dir().join("shared").display());
    let as_ansible = ["-oConnectTimeout=10", "-oControlPersist=60", &shared];
    let error = run(ssh(&mesh, &sshd)?.args(as_ansible).arg("true"))?.stderr;
    let reason = "too many connections here, 1: close some, or raise quic.connections_per_identity";
    assert!(
        error.contains("Received disconnect") && error.contains(reason),
        "{error}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_moves_to_a_new_certificate() -> Result {
    let echo = Service::echo().await?;
    let setup = Setup {
        proxy: "[log]\nlevel = 'info,node::proxy=debug'",
        ..Setup::default()
    };
    let mut mesh = Forwarding::start_as(1, &[echo.rule()], setup)?;
    let mut child = spawn(stdio(&mesh, &format!("a1/{}", echo.addr))?)?;
    let echoes = |child: &mut Child| -> Result {
        child.stdin.as_mut().context("no input")?.write_all(b"x")?;
        Ok(child
            .stdout
            .as_mut()
            .context("no output")?
            .read_exact(&mut [0])?)
    };
    echoes(&mut child)?;
    for file in ["alice.pem", "alice.key"] {
        std::fs::remove_file(mesh.dir().join("certs").join(file))?;
    }
    certs(mesh.dir(), &["issue", "user", "alice"])?;
    mesh.proxy(0)?.wait_for_log("user disconnected")?;
    echoes(&mut child)?;
    assert!(child.wait_with_output()?.status.success());
    Ok(())
}
