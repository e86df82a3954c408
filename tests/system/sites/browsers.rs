//! Sites in Chromium.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, ensure};
use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::BASE64;
use mesh_harness::browser::Browser;
use mesh_harness::ports::free_port;
use mesh_harness::programs::{Daemon, Sha256, command};
use mesh_harness::{Result, probe, web};
use rcgen::{KeyPair, PublicKeyData as _};
use serde_json::json;

use super::support::{TLS, TOKEN, TOKEN_AUTH, Websites, ingress, site};
use crate::streams::nginx::Nginx;

/// Starts a browser that trusts the certificate of the sites and resolves only their names.
pub(super) async fn start_browser(mesh: &Websites) -> Result<Browser> {
    let key = KeyPair::from_pem(&fs::read_to_string(mesh.dir().join("web.key"))?)?;
    let pin = BASE64.encode(digest(&SHA256, &key.subject_public_key_info()).as_ref());
    let options = [
        &format!("--ignore-certificate-errors-spki-list={pin}"),
        "--host-resolver-rules=MAP *.example.* 127.0.0.1, MAP * ~NOTFOUND",
    ];
    Browser::start(&options, 1200, 800).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_browser_works_on_a_site() -> Result {
    const BYTES: u64 = 3_000_001;
    let web = web::start().await?;
    let mesh = Websites::serving(&[site("shop", web.addr, "")])?;
    let mut browser = start_browser(&mesh).await?;
    browser
        .call(
            "Page.setDownloadBehavior",
            json!({"behavior": "allow", "downloadPath": mesh.dir()}),
        )
        .await?;
    for (url, protocol) in [
        (mesh.http("shop", "/"), "http/1.1"),
        (mesh.https("shop", "/"), "h2"),
    ] {
        browser.visit(&url).await?;
        assert_eq!(
            browser
                .value("performance.getEntriesByType('navigation')[0].nextHopProtocol")
                .await?,
            protocol
        );
        // Over HTTP/2, each cookie is a field of its own.
        let request = browser
            .value(
                "document.cookie = 'a=1; Path=/app'; document.cookie = 'b=2';
             fetch('/app/cart').then(response => response.json())",
            )
            .await?;
        assert_eq!(request["headers"]["cookie"], json!(["a=1; b=2"]));
        let message = browser
            .value(
                "new Promise((resolve, onerror) => Object.assign(new WebSocket('/upgrade'),
                 {onmessage: message => resolve(message.data), onerror}))",
            )
            .await?;
        assert_eq!(message, "hello");
    }
    browser.value(&format!("Object.assign(document.createElement('a'), {{href: '/source/{BYTES}', download: 'file.bin'}}).click()")).await?;
    let expected = web::digest(BYTES);
    probe::eventually("the download is complete", || async {
        ensure!(Sha256::of(&fs::read(mesh.dir().join("file.bin"))?) == expected);
        Ok(())
    })
    .await
}

#[tokio::test]
async fn services_are_separate_origins() -> Result {
    // Chromium ignores Strict-Transport-Security below `localhost`.
    let public = |text: String| text.replace(".localhost", ".test");
    let nginx = Nginx::start(
        "",
        "",
        "default_type text/html;\nlocation / { return 200 $host; }\n\
         location /shared { add_header Access-Control-Allow-Origin *; return 200 shared; }\n\
         location /fields { add_header Strict-Transport-Security max-age=600;\n\
         add_header Alt-Svc 'h2=\"$http_host\"'; add_header Clear-Site-Data '\"storage\"'; return 200 set; }",
    )?;
    let mut mesh = Websites::new()?;
    mesh.certificate("web", "*.example.test")?;
    mesh.start(&[
        ingress(mesh.plain, ""),
        ingress(mesh.secure, TLS),
        public(site("one", nginx.addr, "")),
        public(site("two", nginx.addr, "")),
    ])?;
    let [one, two] = ["one", "two"].map(|name| public(mesh.https(name, "/")));
    let mut browser = start_browser(&mesh).await?;
    for url in [&two, &one] {
        browser.visit(url).await?;
        assert_eq!(browser.value("localStorage.length").await?, 0);
        browser.value("localStorage.draft = 'text'").await?;
    }
    for (url, expected) in [
        (two.clone(), "TypeError"),
        (format!("{two}shared"), "shared"),
        (format!("{one}fields"), "set"),
    ] {
        let read = format!("fetch('{url}').then(response => response.text(), error => error.name)");
        assert_eq!(browser.value(&read).await?, expected);
    }

    browser.visit(&one.replace("https:", "http:")).await?;
    assert_eq!(browser.value("location.href").await?, one);
    browser.until("localStorage.length == 0").await?;
    browser.visit(&public(mesh.http("two", "/"))).await?;
    assert_eq!(browser.value("location.protocol").await?, "http:");
    browser.visit(&two).await?;
    assert_eq!(browser.value("localStorage.draft").await?, "text");

    // Chromium does not show its alternative services, but curl does.
    let resolve = format!("*:{}:127.0.0.1", mesh.secure.port());
    for url in [format!("{one}fields"), two] {
        mesh.curl(&url, &["--resolve", &resolve, "--alt-svc", "alternatives"])?
            .expect(200);
    }
    let cache = fs::read_to_string(mesh.dir().join("alternatives"))?;
    ensure!(
        cache.contains("one.example") && !cache.contains("two.example"),
        "{cache}"
    );
    Ok(())
}

#[tokio::test]
async fn other_sites_cannot_use_basic_credentials() -> Result {
    let nginx = Nginx::start(
        "",
        "",
        "default_type text/html;\nadd_header Cache-Control no-store;\nlocation / { return 200 \"$request_method $host\"; }\n\
         location /script { default_type text/javascript; return 200 ';'; }\n\
         location /img { default_type image/svg+xml; return 200 '<svg xmlns=\"http://www.w3.org/2000/svg\"/>'; }",
    )?;
    let mesh = Websites::serving(&[
        site("bank", nginx.addr, TOKEN_AUTH),
        site("other", nginx.addr, ""),
    ])?;
    let (bank, other) = (mesh.https("bank", "/"), mesh.https("other", "/"));
    let login = format!("alice:{TOKEN}");
    mesh.curl(&bank, &["-u", &login, "-d", "order"])?
        .expect(200);
    let refusal = mesh
        .curl(&bank, &["-u", &login, "-H", "Sec-Fetch-Site: cross-site"])?
        .expect(403)
        .body;
    // Therefore this text proves that the browser has sent the password.
    let cause = "a password is not accepted from a page of another site";
    assert!(refusal.contains(cause), "{refusal}");
    assert!(!mesh.curl(&bank, &[])?.expect(401).body.contains(cause));

    let mut browser = start_browser(&mesh).await?;
    browser
        .visit(&bank.replace("://", &format!("://{login}@")))
        .await?;
    for (page, event, response) in [(&bank, "load", "POST bank"), (&other, "error", cause)] {
        browser.visit(page).await?;
        for tag in ["img", "script"] {
            let load = format!("new Promise(done => document.body.append(Object.assign(document.createElement('{tag}'),
                     {{src: '{bank}{tag}', onload: done, onerror: done}}))).then(event => event.type)");
            assert_eq!(browser.value(&load).await?, event, "{tag} in {page}");
        }
        browser.value(&format!("document.body.innerHTML = '<form method=post action={bank}></form>'; document.forms[0].submit()")).await?;
        browser
            .until(&format!(
                "document.body.textContent.includes({})",
                json!(response)
            ))
            .await?;
    }
    browser.visit(&other).await?;
    browser
        .value(&format!(
            "document.body.innerHTML = '<a href={bank}>bank</a>'; document.links[0].click()"
        ))
        .await?;
    browser
        .until("document.body.innerText.includes('GET bank')")
        .await
}

pub(super) fn start_jupyter(addr: SocketAddr, home: &Path, options: &[&str]) -> Result<Daemon> {
    let mut jupyter = command("/usr/bin/jupyter-notebook")?;
    jupyter
        .args([
            "--no-browser",
            "--allow-root",
            &format!("--port={}", addr.port()),
        ])
        .args(options)
        .env_clear()
        .env("PATH", "/usr/bin")
        .env("HOME", home)
        .current_dir(home);
    Daemon::start_when(jupyter, "Use Control-C")
}

/// Jupyter has its default settings, and knows neither the name of the site nor that it has TLS.
#[tokio::test]
async fn jupyter_works_without_settings() -> Result {
    let (addr, home) = (free_port()?, tempfile::tempdir()?);
    let jupyter = start_jupyter(addr, home.path(), &[])?;
    let log = jupyter.log();
    let token = log
        .lines()
        .find_map(|line| line.split_once("?token="))
        .context("no token")?
        .1;
    // On a loopback address, Jupyter rejects other host names.
    let mesh = Websites::serving(&[site("notes", addr, "target_host = 'localhost'")])?;

    let mut browser = start_browser(&mesh).await?;
    browser.visit(&mesh.https("notes", "/tree")).await?;
    assert_eq!(
        browser.value("location.href").await?,
        mesh.https("notes", "/login?next=%2Ftree")
    );
    // A key press can be lost while the page has not been painted yet.
    let login = format!("password_input.value = '{token}'; login_submit.click()");
    browser.value(&login).await?;
    browser
        .until("location.pathname == '/tree' && Jupyter.notebook_list")
        .await?;
    browser
        .value("Jupyter.notebook_list.contents.new_untitled('', {type: 'notebook'})")
        .await
        .with_context(|| jupyter.log())?;

    browser
        .visit(&mesh.https("notes", "/notebooks/Untitled.ipynb"))
        .await?;
    browser
        .until("Jupyter.notebook.kernel.info_reply.status == 'ok'")
        .await
        .with_context(|| jupyter.log())?;
    browser.value("Jupyter.notebook.get_cell(0).set_text('print(111 * 111)'); Jupyter.notebook.execute_all_cells()").await?;
    browser.wait_for(".output_stdout", "12321").await?;
    browser.value("Jupyter.notebook.save_notebook()").await?;
    // Jupyter compares the `Referer` of a download with the host.
    let saved = browser
        .value("fetch('/files/Untitled.ipynb').then(response => response.text())")
        .await?;
    ensure!(saved.to_string().contains("12321"), "{}", jupyter.log());
    Ok(())
}

#[tokio::test]
async fn pages_send_their_own_authorization_and_permitted_preflights() -> Result {
    let nginx = Nginx::start(
        "",
        "",
        "default_type text/html; add_header Access-Control-Allow-Origin *;\n\
         add_header Access-Control-Allow-Headers x-mesh-token; return 200 '$http_authorization|$http_cookie';",
    )?;
    let mesh = Websites::serving(&[
        site("app", nginx.addr, TOKEN_AUTH),
        site(
            "api",
            nginx.addr,
            &format!("{TOKEN_AUTH}\nopen_preflight = true"),
        ),
        site("closed", nginx.addr, TOKEN_AUTH),
    ])?;
    let mut browser = start_browser(&mesh).await?;
    let page = mesh.https("app", "/");
    browser
        .visit(&page.replace("://", &format!("://any:{TOKEN}@")))
        .await?;
    browser.visit(&page).await?;
    assert_eq!(
        browser
            .value("document.cookie = 'a=1'; document.cookie")
            .await?,
        "a=1"
    );
    for (name, field, value, expected) in [
        ("app", "Authorization", "Bearer own", "Bearer own|a=1"),
        (
            "app",
            "Authorization",
            "Basic b3duOng=",
            "Basic b3duOng=|a=1",
        ),
        ("api", "X-Mesh-Token", TOKEN, "|"),
        ("closed", "X-Mesh-Token", TOKEN, "TypeError"),
    ] {
        let url = mesh.https(name, "/");
        let read = format!(
            "fetch('{url}', {{headers: {{'{field}': '{value}'}}}}).then(response => response.text(), error => error.name)"
        );
        assert_eq!(browser.value(&read).await?, expected, "{name}");
    }
    Ok(())
}
