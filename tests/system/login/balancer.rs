//! Single sign-on through a load balancer.

use std::fs;

use mesh_harness::Result;
use mesh_harness::ports::free_port;
use mesh_harness::programs::{Daemon, command};
use mesh_harness::sso::{Laptop, SsoFleet};

/// With HTTP/2 to the proxy, HAProxy passes no other upgrade than that of a WebSocket.
#[test]
fn a_login_passes_haproxy() -> Result {
    let (sso, front) = (SsoFleet::start("")?, free_port()?);
    let config = format!(
        "global\n maxconn 64\nlisten front\n mode http\n bind {front}\n timeout connect 5s\n \
         server proxy {} ssl verify none sni str(localhost) alpn h2,http/1.1\n",
        sso.https
    );
    fs::write(sso.fleet.dir().join("haproxy.cfg"), config)?;
    let mut haproxy = command("haproxy")?;
    haproxy
        .args(["-db", "-f", "haproxy.cfg"])
        .current_dir(sso.fleet.dir());
    let _haproxy = Daemon::start(haproxy, front)?;

    let line = format!("login http://localhost:{} --ca {}", front.port(), sso.pin());
    Laptop::new()?.login(&line)?.expect(0, "sso-alice")?;
    Ok(())
}
