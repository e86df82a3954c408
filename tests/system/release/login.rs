//! The example of `docs/reference/http.md` with oauth2-proxy.

use anyhow::{Context as _, ensure};
use mesh_harness::ports::free_port;
use mesh_harness::programs::{Daemon, command};
use mesh_harness::{Result, probe, web};

use crate::sites::support::{TLS, Websites, ingress};

const MANUAL: &str = include_str!("../../../docs/reference/http.md");

/// The first block in `language` of that section, without the line that names its host.
fn example(language: &str) -> Result<&'static str> {
    let (_, section) = MANUAL
        .split_once("\n### Example with oauth2-proxy\n")
        .context("no section")?;
    let (_, rest) = section
        .split_once(&format!("```{language}\n"))
        .context("no example")?;
    let (_, rest) = rest.split_once('\n').context("no host")?;
    rest.split("```").next().context("no end")
}

#[cfg_attr(feature = "release", test)]
fn the_example_logs_in_and_keeps_a_refreshed_session() -> Result {
    tokio::runtime::Runtime::new()?.block_on(async {
        let (wiki, provider, login) = (web::start().await?, free_port()?, free_port()?);
        let mut mesh = Websites::new()?;
        let adapt = |text: &str| {
            text.replace("127.0.0.1:4180", &login.to_string())
                .replace("https://id.example.com", &format!("http://{provider}"))
                .replace("wiki.example.com", "wiki.example.localhost")
                .replace("service:wiki", &wiki.addr.to_string())
                .replace("--cookie-refresh 1h", "--cookie-refresh 1s")
        };
        mesh.write("provider.py", include_str!("identity_provider.py"))?;
        let mut python = command("python3")?;
        python
            .args(["provider.py", &provider.to_string()])
            .current_dir(mesh.dir());
        let provider = Daemon::start(python, provider)?;
        let mut shell = command("sh")?;
        shell
            .args(["-c", &format!("exec {}", adapt(example("sh")?))])
            .env("OAUTH2_PROXY_CLIENT_SECRET", "secret")
            .env("OAUTH2_PROXY_COOKIE_SECRET", "c".repeat(32));
        let _login = Daemon::start(shell, login)?;
        mesh.start(&[ingress(mesh.secure, TLS), adapt(example("toml")?)])?;
        mesh.start_agent("login", "")?;

        let url = mesh.https("wiki", "/page?a=1");
        let visit = |more| {
            mesh.curl(
                &url,
                &[
                    "-b",
                    "jar",
                    "-c",
                    "jar",
                    "-HX-Auth-Request-User: root",
                    more,
                ],
            )
        };
        let request = visit("--location")?.echoed();
        assert_eq!(request["path"], "/page?a=1");
        assert_eq!(request["headers"]["x-auth-request-user"][0], "alice");
        probe::eventually("the session was refreshed twice", || async {
            visit("--no-location")?.expect(200);
            ensure!(provider.log().matches("granted refresh_token").count() >= 2);
            Ok(())
        })
        .await?;
        assert!(!provider.log().contains("invalid_grant"));
        Ok(())
    })
}
