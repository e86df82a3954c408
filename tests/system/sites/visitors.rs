//! What anonymous clients of other hosts can reach and read.

use mesh_harness::ports::free_port;
use mesh_harness::{Result, web};

use super::support::{TLS, TOKEN, TOKEN_AUTH, Websites, ingress, site};

#[tokio::test(flavor = "multi_thread")]
async fn a_site_is_served_only_by_its_ingresses() -> Result {
    let (mut mesh, target) = (Websites::new()?, web::start().await?);
    let private = format!("ingresses = ['{}']", mesh.plain);
    mesh.start(&[
        ingress(mesh.plain, ""),
        ingress(mesh.secure, TLS),
        site("*", target.addr, ""),
        site("staff", target.addr, &private),
        site("shop", target.addr, ""),
        site("shop", target.addr, &format!("path = '/echo'\n{private}")),
    ])?;
    for (name, path, public) in [
        ("staff", "/", 404),
        ("shop", "/", 200),
        ("shop", "/echo", 404),
    ] {
        mesh.curl(&mesh.http(name, path), &[])?.expect(200);
        mesh.curl(&mesh.https(name, path), &[])?.expect(public);
    }
    mesh.curl(&mesh.https("shop", "/%65cho"), &[])?.expect(400);
    mesh.curl(&mesh.https("shop", "/"), &["-XDELETE"])?
        .expect(403);
    Ok(())
}

#[test]
fn the_cause_of_an_error_is_for_known_clients_and_the_log() -> Result {
    let dead = free_port()?;
    let mut mesh = Websites::serving(&[site("open", dead, ""), site("staff", dead, TOKEN_AUTH)])?;
    let (remote, token) = (
        "-HX-Forwarded-For: 192.0.2.1",
        format!("-HX-Mesh-Token: {TOKEN}"),
    );
    let cause = format!("cannot reach {dead} through agent a1");
    for (name, args) in [("open", &[][..]), ("staff", &[remote, &token])] {
        let body = mesh.curl(&mesh.http(name, "/"), args)?.body;
        assert!(body.contains(&cause), "{body}");
    }
    let reply = mesh.curl(&mesh.http("open", "/"), &[remote])?.expect(502);
    let (body, trace) = (&reply.body, reply.header("x-mesh-trace"));
    assert!(
        body.starts_with("refused: ") && body.contains(trace) && !body.contains("127."),
        "{body}"
    );
    mesh.nodes[0].wait_for_log(&cause)?;
    assert!(
        mesh.nodes[0]
            .log()
            .lines()
            .any(|line| line.contains(&cause) && line.contains(trace))
    );
    Ok(())
}
