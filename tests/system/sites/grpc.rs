//! gRPC through sites, with grpcio.

use mesh_harness::Result;
use mesh_harness::ports::free_port;
use mesh_harness::programs::{command, run};

use super::support::{TLS, TOKEN, TOKEN_AUTH, Websites, ingress, site};
use crate::streams::nginx::Nginx;

#[test]
fn grpc_works_for_all_four_call_types() -> Result {
    let (target, tls_target, closed) = (free_port()?, free_port()?, free_port()?);
    let nginx = Nginx::start("", "", "")?;
    let mut mesh = Websites::new()?;
    mesh.certificate("target", "127.0.0.1")?;
    mesh.start(&[
        ingress(mesh.plain, ""),
        ingress(mesh.secure, &format!("{TLS}\nupstream_ca = 'target.pem'")),
        site("api", target, ""),
        site("encrypted", tls_target, "scheme = 'https'"),
        site("private", target, TOKEN_AUTH),
        site("denied", ([127, 0, 0, 2], closed.port()).into(), ""),
        site("closed", closed, ""),
        site("http1", nginx.addr, ""),
    ])?;
    mesh.write("calls.py", include_str!("grpc_calls.py"))?;
    let addresses =
        [target, tls_target, mesh.plain, mesh.secure].map(|address| address.to_string());
    // Debian installs grpcio for its own Python.
    run(command("/usr/bin/python3")?
        .arg("calls.py")
        .args(addresses)
        .arg(TOKEN)
        .current_dir(mesh.dir()))?
    .must()?;
    Ok(())
}

#[test]
fn no_call_fails_at_the_limits_of_a_target() -> Result {
    let target = free_port()?;
    let mesh = Websites::serving(&[site("api", target, "")])?;
    mesh.write("limits.py", include_str!("grpc_limits.py"))?;
    let mut python = command("/usr/bin/python3")?;
    python.args([
        "limits.py",
        &target.to_string(),
        &mesh.plain.to_string(),
        "api.example.localhost",
    ]);
    run(python.current_dir(mesh.dir()))?.must().map(drop)
}
