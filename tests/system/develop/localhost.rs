//! The developer's own programs, on both sides of a session.

use mesh_harness::Result;

use super::support::{DEV, Office, ROOT, in_session};

#[test]
fn localhost_works_in_both_directions_and_families() -> Result {
    let office = Office::start()?;
    office.laptop.sh(DEV, "echo mine >index.html")?;
    let _session = office.session(DEV)?;
    let server = |address, port| format!("python3 -u -m http.server -b {address} {port}");
    let both = |port| format!("curl -sS 127.0.0.1:{port} 'http://[::1]:{port}'");
    for (address, outside, inside) in [("127.0.0.1", 9001, 9002), ("::1", 9003, 9004)] {
        // As a debugger's port, it must be reachable at once.
        let _outside = office
            .laptop
            .start(DEV, &server(address, outside), "Serving HTTP")?;
        assert_eq!(office.exec(&both(outside))?, "mine\nmine");
        let _inside =
            office
                .laptop
                .start(DEV, &in_session(&server(address, inside)), "Serving HTTP")?;
        let answers = office
            .laptop
            .sh(DEV, &format!("eventually \"{0}\"; {0}", both(inside)))?;
        assert_eq!(answers, "mine\nmine");
        office
            .remote
            .exits(ROOT, &format!("curl 10.99.0.2:{inside}"), 7, "")?;
    }
    Ok(())
}

#[test]
fn port_of_a_command_is_free_when_exec_returns() -> Result {
    let office = Office::start()?;
    let _session = office.session(DEV)?;
    let listen = r#"python3 -c 'import socket, sys; own = socket.create_server(("127.0.0.1", 9001)); sys.stdin.read()'"#;
    let script = format!(
        "eventually 'ss -Hltn | grep :9001' | {}; {listen} </dev/null",
        in_session(listen)
    );
    office.laptop.sh(DEV, &script).map(drop)
}

#[test]
fn other_hosts_do_not_appear_as_localhost() -> Result {
    let office = Office::start()?;
    let mut server = office.laptop.start(
        DEV,
        &in_session("exec python3 -u -m http.server 9001"),
        "Serving HTTP",
    )?;
    office
        .remote
        .sh(ROOT, "eventually curl 10.99.0.2:9001/from-lan")?;
    server.wait_for_log("GET /from-lan")?;
    let log = server.log();
    assert!(
        log.lines()
            .any(|line| line.contains("GET /from-lan") && !line.starts_with("127.")),
        "{log}"
    );
    Ok(())
}

#[test]
fn udp_reaches_localhost_and_returns() -> Result {
    let office = Office::start()?;
    let echo = r#"python3 -uc 'import socket
own = socket.socket(type=socket.SOCK_DGRAM); own.bind(("127.0.0.1", 8125)); print("listening")
while True: data, peer = own.recvfrom(99); own.sendto(data.upper(), peer)'"#;
    let _collector = office.laptop.start(DEV, echo, "listening")?;
    let client = r#"python3 -c 'import socket
for family, host in (socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1"):
    own = socket.socket(family, socket.SOCK_DGRAM); own.settimeout(30); own.connect((host, 8125)); own.send(b"up"); print(own.recv(99).decode())'"#;
    assert_eq!(office.exec(client)?, "UP\nUP");
    Ok(())
}

#[test]
fn low_ports_and_the_systems_ssh_config_work() -> Result {
    let office = Office::start()?;
    office.laptop.sh(
        ROOT,
        r"mkdir -p /etc/ssh/ssh_config.d; echo 'Include /etc/ssh/ssh_config.d/*.conf' >/etc/ssh/ssh_config
        printf 'Host git\nPort 2222\n' >/etc/ssh/ssh_config.d/git.conf",
    )?;
    office.laptop.sh(ROOT, "busybox httpd -p 80")?;
    office.remote.sh(ROOT, "echo PORT=80 >/etc/web/env")?;
    let script = "ssh -G git | grep '^port '; echo mine >index.html; busybox httpd -p 80; curl -sS localhost";
    assert_eq!(office.exec(script)?, "port 2222\nmine");
    Ok(())
}
