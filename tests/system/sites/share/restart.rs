//! A share that starts again while the proxy still has its connection.

use std::fs;

use mesh_harness::binary::{self, Process};
use mesh_harness::curl::curled;
use mesh_harness::{Result, web};

use super::{SITE, start};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_its_user_restarts_a_share_and_only_after_its_end() -> Result {
    let (web, mesh) = (web::start().await?, start(SITE, &[])?);
    let url = format!("http://laptop.localhost:{}", mesh.ingress(1)?.port());
    let spawn = |user: &str| -> Result<Process> {
        let mut command = binary::command(
            mesh.dir(),
            &["share", &web.addr.to_string(), "--join", "laptop.join"],
        )?;
        command.env("XDG_CONFIG_HOME", mesh.dir().join(user));
        Process::spawn(command)
    };
    let serves = |user: &str| -> Result<Process> {
        let mut share = spawn(user)?;
        share.wait_for_log("until Ctrl-C")?;
        // The proxy cannot repeat a POST that it has sent to the killed process.
        curled(&["--fail", "--data", "a=b", &url])?;
        Ok(share)
    };
    let is_refused = |user: &str| -> Result {
        let mut share = spawn(user)?;
        share.wait_for_log("laptop is already connected")?;
        assert_eq!(share.wait()?.code(), Some(1));
        Ok(())
    };

    let mut share = serves("alice")?;
    let copies = mesh.dir().join("bob/mesh/shares");
    fs::create_dir_all(&copies)?;
    for file in fs::read_dir(mesh.dir().join("alice/mesh/shares"))? {
        let file = file?;
        fs::copy(file.path(), copies.join(file.file_name()))?;
    }
    for _ in 0..2 {
        is_refused("alice")?;
        share.signal("STOP")?;
        is_refused("alice")?;
        share.signal("KILL")?;
        share.wait()?;
        is_refused("bob")?;
        share = serves("alice")?;
    }
    Ok(())
}
