//! Plain HTTP for the name of a passthrough site.

use mesh_harness::ports::free_port;
use mesh_harness::{Result, web};

use super::PASSTHROUGH;
use crate::sites::support::{TLS, TOKEN_AUTH, Websites, ingress, site};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_named_http_targets_are_reached() -> Result {
    const CHALLENGE: &str = "/.well-known/acme-challenge/token";
    let (web, closed) = (web::start().await?, free_port()?);
    let home = |name: &str, more: &str| {
        site(
            name,
            closed,
            &format!("{PASSTHROUGH}\nhttp_target = '{}'\n{more}", web.addr),
        )
    };
    for (port_80, statuses) in [("redirect = true", [308; 3]), (TOKEN_AUTH, [404, 421, 401])] {
        let (mut mesh, admin) = (Websites::new()?, free_port()?);
        let (plain, secure) = (mesh.plain, mesh.secure);
        mesh.start(&[
            format!("[admin]\nlisten = '{admin}'\n"),
            ingress(plain, port_80),
            ingress(secure, TLS),
            home("*", "send_proxy = 'v1'"),
            home("listed", &format!("ingresses = ['{plain}', '{secure}']")),
            home("office", "allow_from = ['192.0.2.0/24']"),
            home("private", &format!("ingresses = ['{secure}']")),
            site("vault", web.addr, PASSTHROUGH),
            site("shop", web.addr, TOKEN_AUTH),
        ])?;
        let get = |name| mesh.curl(&mesh.http(name, CHALLENGE), &[]);
        for name in ["home", "listed"] {
            let request = get(name)?.echoed();
            assert_eq!(request["path"], CHALLENGE);
            assert_eq!(request["headers"]["x-forwarded-for"][0], "127.0.0.1");
        }
        get("office")?.expect(403);
        for (name, status) in ["private", "vault", "shop"].into_iter().zip(statuses) {
            get(name)?.expect(status);
        }
        mesh.curl(
            &mesh.https("shop", "/"),
            &["-HHost: home.example.localhost"],
        )?
        .expect(421);

        mesh.explain(admin, &[&mesh.http("home", "/")], 0)?;
        assert!(
            mesh.explain(admin, &[&mesh.http("vault", "/")], 1)?
                .contains("http_target")
        );
        assert!(mesh.nodes[0].log().contains("no ingress serves it"));
        for required in PASSTHROUGH.lines() {
            let errors = mesh.config_errors(&home("new", "").replace(required, ""))?;
            assert!(errors.contains("site[6].http_target"), "{errors}");
        }
    }
    Ok(())
}
