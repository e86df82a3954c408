//! Sessions in a container, which has no namespaces of its own to offer.

use mesh_harness::Result;

use super::support::{DEV, OTHER, Office, ROOT, in_session};

/// Root with Docker's default capabilities.
pub(super) const DOCKER: &str = "setpriv --bounding-set=-all,+chown,+dac_override,+fowner,+fsetid,+kill,+setgid,+setuid,+setpcap,+net_bind_service,+net_raw,+sys_chroot,+mknod,+audit_write,+setfcap env HOME=/root";

fn container() -> Result<Office> {
    let office = Office::start()?;
    office.laptop.sh(ROOT, "rm /dev/net/tun /usr/bin/pasta; cp /etc/hosts /run/hosts; mount --bind /run/hosts /etc/hosts")?;
    Ok(office)
}

#[test]
fn containers_receive_intercepted_requests() -> Result {
    let mut office = container()?;
    office.reconfigure(
        "secrets_for",
        "intercept = ['orders']\nintercept_all = true\nsecrets_for",
    )?;
    office.reconfigure(":8080\"", ":8080\"\nlisten = '127.0.0.1:81'")?;
    let _session = office.laptop.start(
        DOCKER,
        "mesh session start a1/web --intercept orders --all",
        "intercept: ",
    )?;
    // The session has left the port of the service to the program.
    office
        .laptop
        .sh(DOCKER, "echo mine >index.html; busybox httpd -p 8080")?;
    assert_eq!(office.remote.sh(ROOT, "curl -sS 127.0.0.1:81")?, "mine");
    Ok(())
}

#[test]
fn containers_reach_services_by_name() -> Result {
    let office = container()?;
    let laptop = &office.laptop;
    let before = laptop.snapshot()?;
    laptop.exits(DEV, &in_session("true"), 125, "needs root")?;
    assert_eq!(
        laptop.sh(
            DOCKER,
            &in_session("curl -sS http://users/; cat /config/web/root.yaml")
        )?,
        "users\nroot"
    );
    assert_eq!(laptop.snapshot()?, before);

    laptop.sh(DOCKER, "busybox httpd -p 8080")?;
    let mut session = laptop.start(
        DOCKER,
        "mesh session start a1/web --reserve-port 8001",
        "isolation: container",
    )?;
    for (service, port) in [("orders", 8080), ("web", 8001)] {
        session.wait_for_log(&format!(
            "service {service} has no name in this session: your program needs port {port}"
        ))?;
    }
    assert_eq!(
        laptop.sh(DOCKER, "busybox httpd -p 8001; curl -sS users.shop")?,
        "users"
    );
    assert_eq!(
        laptop.sh(OTHER, "curl -s users.shop || echo rejected")?,
        "rejected"
    );
    assert_eq!(
        laptop.sh(
            DOCKER,
            "echo edited >/etc/web/app.yaml; mesh session close >&2; cat /etc/web/app.yaml"
        )?,
        "edited"
    );
    session.wait()?;
    session.wait_for_log("stay because they were changed: [\"/etc/web/app.yaml\"]")
}

#[test]
fn hosts_file_keeps_concurrent_edits() -> Result {
    let office = container()?;
    let laptop = &office.laptop;
    let mut expected = laptop.sh(ROOT, "cat /etc/hosts")?;
    for signal in ["TERM", "KILL"] {
        let mut session = laptop.start(
            DOCKER,
            &in_session("sleep 1000 & echo running; wait"),
            "running",
        )?;
        laptop.sh(
            DOCKER,
            &format!(r#"printf '# {signal}\n%s\n::2 {signal}\n' "$(cat /etc/hosts)" >/etc/hosts"#),
        )?;
        expected = format!("# {signal}\n{expected}\n::2 {signal}");
        // A second session comes and goes.
        laptop.sh(
            DOCKER,
            "mesh session exec a1/jobs -- curl -sS users; curl -sS users",
        )?;
        laptop.exits(
            DOCKER,
            "mesh session start a1/web --identity /shared/bob.pem",
            1,
            "leads into a session with another agent or identity",
        )?;
        laptop.signal_session(&session, signal)?;
        session.wait()?;
        assert_eq!(
            laptop.sh(
                DOCKER,
                "mesh session list >&2; test ! -e /etc/web; cat /etc/hosts"
            )?,
            expected
        );
        assert_eq!(laptop.processes(), [""; 0]);
    }
    Ok(())
}

#[test]
fn session_under_sudo_serves_its_caller() -> Result {
    let office = container()?;
    let _session = office.session(&format!("{DOCKER} SUDO_UID=2001 HOME=/home/dev"))?;
    assert_eq!(
        office
            .laptop
            .sh(DEV, "curl -sS users; cat /etc/web/app.yaml; ls -A")?,
        "users\napp"
    );
    Ok(())
}
