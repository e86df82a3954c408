//! Passive FTP, which opens a port of a range for each transfer.

use std::fs;

use mesh_harness::Result;
use mesh_harness::curl::curled;
use mesh_harness::ports::free_range;
use mesh_harness::programs::{self, Daemon};

use super::support::{PortIngresses, ingress, local, range};

#[tokio::test]
async fn passive_ftp_works_through_a_range() -> Result {
    // The server names the numbers of its ports, so the proxy has the same ones on another address.
    let control = free_range(9)?;
    let (first, last) = (control + 1, control + 8);
    let server = format!("127.0.0.2:{control}");
    let mesh = PortIngresses::start(
        &(ingress("tcp", &local(control).to_string(), &server)
            + &ingress(
                "tcp",
                &range(first, 8),
                &format!("127.0.0.2:{first}-{last}"),
            )),
    )
    .await?;
    let (root, config) = (
        mesh.fleet.dir().join("ftp"),
        mesh.fleet.dir().join("vsftpd.conf"),
    );
    fs::create_dir(&root)?;
    let text = "a line of the file\n".repeat(10_000);
    fs::write(root.join("file"), &text)?;
    fs::write(
        &config,
        format!(
            "listen=YES\nlisten_address=127.0.0.2\nlisten_port={control}\nbackground=NO\n\
             run_as_launching_user=YES\nseccomp_sandbox=NO\nisolate=NO\nisolate_network=NO\n\
             anonymous_enable=YES\nanon_root={}\n\
             pasv_min_port={first}\npasv_max_port={last}\npasv_address=127.0.0.1\n",
            root.display()
        ),
    )?;
    let mut vsftpd = programs::command("vsftpd")?;
    vsftpd.arg(&config);
    let _vsftpd = Daemon::start(vsftpd, server.parse()?)?;

    let url = format!("ftp://{}/file", local(control));
    for mode in ["--epsv", "--disable-epsv"] {
        assert!(curled(&[mode, &url])? == text, "{mode}");
    }
    mesh.wait_for(r#"mesh_ingress_requests_total{code="ok",kind="tcp"}"#, 4)
        .await
}
