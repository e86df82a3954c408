//! Shared servers that speak HTTPS, or reject the public name.

use mesh_harness::Result;
use mesh_harness::curl::curled;
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::programs::{self, Daemon};

use super::{SITE, share, share_with, start};

fn server(mesh: &Fleet, pem: Option<&str>) -> Result<(Daemon, String)> {
    let port = free_port()?.port().to_string();
    let mut python = programs::command("python3")?;
    python
        .args(["-c", include_str!("server.py"), "127.0.0.1", &port])
        .args(pem)
        .current_dir(mesh.dir());
    Ok((Daemon::start_when(python, "listening")?, port))
}

#[test]
fn a_local_https_server_may_have_any_certificate() -> Result {
    let mesh = start(SITE, &[])?;
    let issued = rcgen::generate_simple_self_signed(["other.test".to_owned()])?;
    mesh.write(
        "own.pem",
        &(issued.cert.pem() + &issued.signing_key.serialize_pem()),
    )?;
    let (_server, port) = server(&mesh, Some("own.pem"))?;
    let local = format!("https://localhost:{port}/");
    let public = format!("laptop.localhost:{}", mesh.ingress(1)?.port());
    for (args, expected) in [
        (&[&*local][..], format!("{public} http://{public}")),
        (&[&*local, "--target-host=app"], "app https://app".into()),
    ] {
        let (mut share, url) = share_with(&mesh, args)?;
        assert_eq!(
            curled(&["-H", &format!("Origin: {url}"), &format!("{url}/200")])?,
            expected
        );
        assert_eq!(
            curled(&["-w", "%{redirect_url}", &format!("{url}/302")])?,
            format!("{url}/next")
        );
        share.wait_for_log("GET /302 302")?;
        share.signal("INT")?;
        assert!(share.wait()?.success(), "{}", share.log());
    }
    Ok(())
}

#[test]
fn the_status_decides_about_the_hint() -> Result {
    let mesh = start(SITE, &[])?;
    let (_server, port) = server(&mesh, None)?;
    for (statuses, hints) in [
        ([403, 421], 1),
        ([403, 200], 1),
        ([404, 421], 1),
        ([200, 403], 0),
    ] {
        let (mut share, url) = share(&mesh, &port)?;
        for status in statuses {
            curled(&[&format!("{url}/{status}")])?;
            share.wait_for_log(&format!("GET /{status} {status}"))?;
        }
        share.signal("INT")?;
        share.wait()?;
        let (log, hint) = (share.log(), format!("`--target-host localhost:{port}`"));
        assert_eq!(log.matches(&hint).count(), hints, "{log}");
    }
    Ok(())
}
