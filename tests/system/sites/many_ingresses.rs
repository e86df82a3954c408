//! A proxy with more ingresses than can be listed one by one.

use mesh_harness::binary::{self, Process};
use mesh_harness::ports::free_port;
use mesh_harness::{Result, programs};

use super::support::{TLS, Websites};

const COUNT: usize = 300;

fn ingresses() -> String {
    format!("[[ingress]]\nkind = 'tcp'\nlisten = '127.0.0.1:0'\nagent = 'a1'\ntarget = 'service:db'\n{TLS}\n").repeat(COUNT)
}

#[tokio::test]
async fn reports_do_not_repeat_themselves_for_each_ingress() -> Result {
    let mut mesh = Websites::new()?;
    let admin = free_port()?.to_string();
    mesh.start_proxy(&format!("[admin]\nlisten = '{admin}'\n{}", ingresses()))?;
    let page = mesh_harness::http::get(mesh.metrics, "/metrics")
        .await?
        .text();
    assert_eq!(page.matches("\nmesh_ingress_connections{").count(), COUNT);
    for metric in [
        "mesh_cert_expiry_timestamp_seconds",
        "mesh_cert_not_before_timestamp_seconds",
    ] {
        let series = format!("\n{metric}{{certificate=\"ingress:");
        assert_eq!(page.matches(&series).count(), 256, "{metric}");
    }
    let status = binary::must(
        mesh.dir(),
        &["status", "--admin", &format!("http://{admin}")],
    )?;
    assert!(status.contains("users on 280 more addresses"), "{status}");
    Ok(())
}

#[test]
fn a_low_limit_of_open_files_is_named() -> Result {
    let mesh = Websites::new()?;
    mesh.fleet.proxy(0).text(&ingresses()).write()?;
    let mut limited = programs::command("prlimit")?;
    limited
        .arg("--nofile=256")
        .arg(binary::path()?)
        .args(["--config", "proxy-1.toml"])
        .current_dir(mesh.dir());
    let mut proxy = Process::spawn(limited)?;
    assert!(!proxy.wait()?.success());
    let log = proxy.log();
    let parts = ["300 ingresses", "open file", "limit is 256", "LimitNOFILE"];
    let has_all = |line: &str| parts.iter().all(|part| line.contains(part));
    assert!(log.lines().any(has_all), "{log}");
    Ok(())
}
