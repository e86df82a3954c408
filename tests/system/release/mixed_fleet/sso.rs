//! A released proxy beside a fleet with single sign-on.

use certs::Kind;
use mesh_harness::Result;
use mesh_harness::binary::Process;
use mesh_harness::ports::free_port;
use mesh_harness::sso::{Laptop, SsoFleet};

use super::Version;

/// Otherwise the person would get the proxy's default rights.
#[cfg_attr(feature = "release", test)]
fn a_released_proxy_refuses_a_login_of_single_sign_on() -> Result {
    let (sso, laptop) = (SsoFleet::start("")?, Laptop::new()?);
    sso.login(&laptop)?.expect(0, "sso-alice")?;
    laptop.forward(&sso.granted())?.echoes()?;

    let (address, dir) = (free_port()?, sso.fleet.dir());
    // No grant names a user, so only the default rights apply.
    let grant = "[[grant]]\nwho = ['agent:a1']\nmay = ['dial']";
    let proxy = sso.fleet.node(Kind::Proxy, "released").text(grant);
    let line = format!("--config {}", proxy.listen("quic", address).write()?);
    let mut proxy = Process::spawn(Version::Released.command(dir, &line)?)?;
    proxy.wait_for_log("proxy started")?;

    let status = format!("status --proxy {address}");
    laptop.mesh(&status, 1, "requires the right `read`")?;
    // A certificate of the same authority with only a group is accepted.
    let bundle = format!("certs bundle user bob --group ops --dir . --proxy {address}");
    laptop.write("bob.join", &Version::Current.must(dir, &bundle)?)?;
    laptop.mesh(&format!("{status} --identity bob.join"), 0, "released")?;
    Ok(())
}
