//! The host and the statuses of health checks, with nginx as the service.

use mesh_harness::Result;
use mesh_harness::ports::free_port;

use super::support::Websites;
use crate::streams::nginx::Nginx;

#[test]
fn a_check_sends_its_host_and_accepts_its_statuses() -> Result {
    let (mut mesh, secure) = (Websites::new()?, free_port()?);
    let dir = mesh.dir().display();
    let server = format!(
        "listen {secure} ssl; ssl_certificate {dir}/web.pem; ssl_certificate_key {dir}/web.key;\n\
         location = /host {{ if ($http_accept != '*/*') {{ return 403; }}\n\
         if ($http_host = shop.test:8443) {{ return 401; }} return 400; }}\n\
         location = /name {{ if ($ssl_server_name = shop.test) {{ return 302 /; }} return 400; }}"
    );
    let nginx = Nginx::start("", "", &server)?;
    mesh.start_proxy("")?;
    let config = |keys: &str| {
        format!(
            "[[service]]\nname = 'plain'\naddress = '{}'\ncheck = '/host'\n{keys}\n\
             [[service]]\nname = 'secure'\naddress = '{secure}'\nprotocol = 'https'\ncheck = '/name'\n{keys}\n",
            nginx.addr
        )
    };
    let host = "check_host = 'shop.test:8443'";
    mesh.start_agent("a1", &config(""))?;
    mesh.nodes[1].wait_for_logs("answered 400", 2)?;
    mesh.start_agent("a2", &config(host))?;
    mesh.nodes[2].wait_for_log("answered 401")?;
    mesh.nodes[2].wait_for_log("answered 302")?;

    let written = std::fs::read_to_string(mesh.dir().join("a2.toml"))?;
    let statuses = format!("{host}\ncheck_status = ['3xx', '401']");
    mesh.write("a2.toml", &written.replace(host, &statuses))?;
    mesh.nodes[2].wait_for_logs("passes its health check again", 2)
}
