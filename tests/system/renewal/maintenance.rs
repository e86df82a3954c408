//! The state of a node while an operator works on its host.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};

use certs::Kind;
use mesh_harness::Result;
use mesh_harness::ports::free_port;

use super::{DUE, RENEWED, Renewals};

const SERVICE: u32 = 2001;
const CONNECTED: &str = "connected to a proxy";

#[test]
fn a_run_as_root_leaves_the_identity_to_the_service() -> Result {
    let cluster = Renewals::new()?;
    cluster.bundle_as("image.join", "enrol web")?;
    let _nodes = (cluster.proxy()?, cluster.signer()?);
    for (name, mode, owner) in [("private", 0o700, SERVICE), ("shared", 0o755, 0)] {
        let state = cluster.path(name);
        fs::create_dir(&state)?;
        fs::set_permissions(&state, Permissions::from_mode(mode))?;
        chown(&state, Some(SERVICE), None)?;
        let line = format!("--join image.join --state-dir {name}");
        let saved = state.join("enrolled-web.join");
        cluster.start(&line, CONNECTED)?;
        assert_eq!(saved.metadata()?.uid(), owner, "{name}");

        cluster.bundle(Kind::Agent, &format!("web-{name}"), DUE)?;
        fs::rename(cluster.path(&format!("web-{name}.join")), &saved)?;
        chown(&saved, Some(SERVICE), None)?;
        cluster.start(&line, RENEWED)?;
        let renewed = saved.metadata()?;
        assert_eq!((renewed.uid(), renewed.mode() & 0o777), (SERVICE, 0o600));
    }
    Ok(())
}

#[test]
fn a_proxy_that_runs_as_root_leaves_its_state_to_the_service() -> Result {
    let cluster = Renewals::new()?;
    let state = cluster.path("kept");
    fs::create_dir(&state)?;
    fs::set_permissions(&state, Permissions::from_mode(0o700))?;
    chown(&state, Some(SERVICE), None)?;
    for _ in 0..2 {
        let _proxy = cluster.proxy_with("[proxy]\nstate_dir = 'kept'")?;
        for name in ["epoch", "lock", "quic.key"] {
            assert_eq!(state.join(name).metadata()?.uid(), SERVICE, "{name}");
        }
    }
    Ok(())
}

#[test]
fn setup_warns_that_another_authority_replaces_the_enrolled_identity() -> Result {
    let (cluster, other) = (Renewals::new()?, Renewals::new()?);
    cluster.bundle_as("image.join", "enrol web")?;
    let _proxy = cluster.proxy()?;
    let setup = format!(
        "setup agent image.join --dir host --allow 127.0.0.1:1-2 --replace --admin-port {} --metrics-port {}",
        free_port()?.port(),
        free_port()?.port()
    );
    cluster.must(&setup)?;
    let saved = cluster.path("host/state/web/enrolled-web.join");
    for (issuer, is_kept) in [(&cluster, true), (&other, false)] {
        issuer.bundle(Kind::Agent, "web-1", DUE)?;
        fs::copy(issuer.path("web-1.join"), &saved)?;
        let output = cluster.must(&setup)?;
        let found =
            ["keeps its enrolled identity", "is from another CA"].map(|part| output.contains(part));
        assert_eq!(found, [is_kept, !is_kept], "{output}");
    }
    Ok(())
}
