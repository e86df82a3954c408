//! Why a site is slow: `mesh explain` and `mesh agents NAME`.

use mesh_harness::ports::free_port;
use mesh_harness::{Result, web};

use super::monitoring::verb;
use super::support::{Websites, ingress, site};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn explain_shows_real_requests_and_the_link() -> Result {
    let (mut mesh, admin, target) = (Websites::new()?, free_port()?, web::start().await?);
    let listener = format!("[admin]\nlisten = '{admin}'\n");
    mesh.start(&[
        listener,
        ingress(mesh.plain, ""),
        site("shop", target.addr, ""),
    ])?;
    let url = mesh.http("shop", "/");
    let before = mesh.explain(admin, &[&url], 0)?;
    assert!(before.contains("-> request the URL"), "{before}");

    mesh.curl(&url, &[])?;
    let after = mesh.explain(admin, &[&url], 0)?;
    for part in ["from the agent: loss", "ms, application ", "(1 request "] {
        assert!(after.contains(part), "{after}");
    }
    // The server needs three seconds for this body.
    mesh.curl(&mesh.http("shop", "/slow/500000"), &[])?;
    let slow = mesh.explain(admin, &[&url], 0)?;
    assert!(slow.contains("their bodies take long"), "{slow}");
    let (_, agents) = verb(admin, &["agents", "a1"])?;
    assert!(
        agents.contains("LOSS") && agents.contains("\nproxy-1  a1"),
        "{agents}"
    );
    Ok(())
}
