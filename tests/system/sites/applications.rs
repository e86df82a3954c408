//! Redirects, cookies and logins of nginx, Apache and Django behind a site.

use std::fs::{self, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;

use mesh_harness::Result;
use mesh_harness::curl::curl;
use mesh_harness::ports::free_port;
use mesh_harness::programs::{Daemon, command, run};
use tempfile::TempDir;

use super::support::{TLS, Websites, ingress, site};
use crate::streams::nginx::Nginx;

/// Publishes `/app` of a target as `/outer`.
const MAPPED: &str = "path = '/outer'\ntarget_path = '/app'";

#[test]
fn absolute_redirects_stay_on_the_site() -> Result {
    let nginx = Nginx::start(
        "",
        "",
        "location = /app/path { absolute_redirect off; return 302 /app/sub/; }\n\
         location = /app/url { return 302 $http_x_forwarded_proto://$http_host/app/sub/; }\n\
         location = /app/own-port { return 302 /app/sub/; }\n\
         location = /app/sub/ { return 200 prefix=$http_x_forwarded_prefix; }",
    )?;
    let mesh = Websites::serving(&[
        site("same", nginx.addr, ""),
        site("mapped", nginx.addr, MAPPED),
        site("renamed", nginx.addr, "target_host = 'inner.localhost'"),
    ])?;
    for (name, base, prefix, redirects) in [
        ("same", "/app", "", ["own-port", "url"]),
        ("mapped", "/outer", "/outer", ["path", "url"]),
        ("renamed", "/app", "", ["path", "own-port"]),
    ] {
        let base = mesh.https(name, base);
        for redirect in redirects {
            let reply = mesh
                .curl(&format!("{base}/{redirect}"), &["-L"])?
                .expect(200);
            assert_eq!(reply.transfer["url_effective"], format!("{base}/sub/"));
            assert_eq!(reply.body, format!("prefix={prefix}"));
        }
    }
    Ok(())
}

#[test]
fn the_address_of_the_target_is_mapped_as_nginx_does() -> Result {
    let target = Nginx::start(
        "",
        "",
        "add_header Refresh '5; url=$http_x_url'; return 302 $http_x_url;",
    )?;
    let address = target.addr;
    let control = Nginx::start(
        "",
        "",
        &format!("location /outer/ {{ proxy_pass http://{address}/app/; }}"),
    )?;
    let service = site(
        "service",
        address,
        &format!("{MAPPED}\ntarget_host = '{address}'"),
    )
    .replace(&format!("target = '{address}'"), "target = 'service:web'");
    let mut mesh = Websites::new()?;
    mesh.start_proxy(&(ingress(mesh.secure, TLS) + &site("address", address, MAPPED) + &service))?;
    mesh.start_agent(
        "a1",
        &format!("[[service]]\nname = 'web'\naddress = '{address}'\n"),
    )?;

    let nginx = format!("http://{}", control.addr);
    let by_address = mesh.https("address", "");
    let by_service = mesh.https("service", "");
    let redirect = |origin: &str, url: &str| {
        let reply = mesh.curl(
            &format!("{origin}/outer/"),
            &["-H", &format!("X-Url: {url}")],
        )?;
        // nginx leaves the origin out of `Refresh`.
        anyhow::Ok(["location", "refresh"].map(|name| reply.header(name).replace(origin, "")))
    };
    for origin in [&nginx, &by_address, &by_service] {
        assert_eq!(
            redirect(origin, &format!("http://{address}/app/a?b"))?,
            ["/outer/a?b", "5; url=/outer/a?b"],
            "{origin}"
        );
    }
    for url in [
        format!("http://{address}/other"),
        format!("http://localhost:{}/app/a", address.port()),
        "http://127.0.0.1:1/app/a".to_owned(),
    ] {
        for origin in [&nginx, &by_address] {
            assert_eq!(
                redirect(origin, &url)?,
                [url.clone(), format!("5; url={url}")]
            );
        }
    }
    Ok(())
}

#[test]
fn cookies_with_a_path_are_returned() -> Result {
    let nginx = Nginx::start(
        "",
        "",
        "location = /app/login { add_header Set-Cookie 'session=1; Path=/app';\n\
         add_header Set-Cookie 'cart=2; Path=/app/cart'; return 204; }\n\
         location / { return 200 $cookie_session,$cookie_cart; }",
    )?;
    let mesh = Websites::serving(&[
        site("same", nginx.addr, ""),
        site("mapped", nginx.addr, MAPPED),
    ])?;
    for (name, base) in [("same", "/app"), ("mapped", "/outer")] {
        let get = |path| {
            mesh.curl(
                &mesh.https(name, &format!("{base}{path}")),
                &["-b", "jar", "-c", "jar"],
            )
        };
        assert_eq!(get("/cart")?.body, ",");
        get("/login")?.expect(204);
        assert_eq!(get("/")?.body, "1,");
        assert_eq!(get("/cart")?.body, "1,2");
    }
    Ok(())
}

#[test]
fn digest_login_succeeds() -> Result {
    // The MD5 digest of `alice:staff:secret`.
    let users = "alice:staff:b243e45d0b19752d3b4f217afa136a79\n";
    let apache = Apache::start("auth_digest", "AuthType Digest\nAuthUserFile users", users)?;
    let mesh = Websites::serving(&[site("wiki", apache.addr, "")])?;
    let url = mesh.https("wiki", "/page?a=%2F");
    for version in ["--http1.1", "--http2"] {
        assert_eq!(
            mesh.curl(&url, &[version, "--digest", "-u", "alice:secret"])?
                .body,
            "private"
        );
        mesh.curl(&url, &[version, "--digest", "-u", "alice:wrong"])?
            .expect(401);
    }
    Ok(())
}

#[test]
fn logged_in_connections_are_never_shared() -> Result {
    const USERS: &str = "STAFF:alice:secret\n";
    // This is NTLM inside Negotiate, because gss-ntlmssp 1.2 cannot decode the first message of `curl --ntlm`.
    const LOGIN: &[&str] = &["--negotiate", "-u", ":"];
    const REPORT: &str = "%{http_code} HTTP/%{http_version} new=%{num_connects}\n";
    let auth = "AuthType GSSAPI\nGssapiAllowedMech ntlmssp\nGssapiConnectionBound On\nGssapiSignalPersistentAuth On";
    let apache = Apache::start("auth_gssapi", auth, USERS)?;
    let mesh = Websites::serving(&[site("wiki", apache.addr, "")])?;
    mesh.write("users", USERS)?;
    mesh.write("krb5.conf", "[libdefaults]\ndns_canonicalize_hostname = false\ndns_lookup_kdc = false\ndefault_ccache_name = MEMORY:\n")?;
    let requests = |url: &str, options: &[&[&str]]| {
        let common = [
            "-4", "-v", "--cacert", "web.pem", "-o", "page", "-w", REPORT, url,
        ];
        let requests: Vec<_> = options
            .iter()
            .map(|options| [*options, &common].concat())
            .collect();
        let variables = [("NTLM_USER_FILE", "users"), ("KRB5_CONFIG", "krb5.conf")];
        run(curl(requests.join(&"--next"))?
            .envs(variables)
            .current_dir(mesh.dir()))?
        .must()
    };

    // Another client sends a request while the logged-in connection is idle.
    let url = mesh.http("wiki", "/page");
    let finished = requests(&url, &[LOGIN, &["--interface", "127.0.0.2"], LOGIN])?;
    assert_eq!(
        finished.text(),
        "200 HTTP/1.1 new=1\n401 HTTP/1.1 new=1\n200 HTTP/1.1 new=0\n",
        "{}",
        finished.stderr
    );
    let (_, last_request) = finished.stderr.rsplit_once("> GET").unwrap();
    assert!(!last_request.contains("Authorization"), "{last_request}");
    mesh.curl(&url, &[])?.expect(401);

    // curl begins with HTTP/2 here.
    let url = mesh.https("wiki", "/page");
    let finished = requests(&url, &[LOGIN])?;
    assert_eq!(
        finished.text(),
        "200 HTTP/1.1 new=2\n",
        "{}",
        finished.stderr
    );
    mesh.curl(&url, &[])?.expect(401);
    Ok(())
}

/// gunicorn takes the scheme from `X-Forwarded-Proto`, and `runserver` from its connection.
#[test]
fn django_accepts_the_forms_of_its_own_pages() -> Result {
    let (development, production) = (free_port()?, free_port()?);
    let local = "target_host = 'localhost'";
    let mesh = Websites::serving(&[
        site("runserver", development, local),
        site("gunicorn", production, local),
        site("unchanged", production, ""),
    ])?;
    mesh.write("shop.py", include_str!("django_shop.py"))?;
    let start = |args: &[&str], address: SocketAddr| {
        let mut python = command("/usr/bin/python3")?;
        python
            .args(args)
            .arg(address.to_string())
            .env("DJANGO_SETTINGS_MODULE", "shop")
            .current_dir(mesh.dir());
        Daemon::start(python, address)
    };
    let _servers = [
        start(&["-m", "django", "runserver", "--noreload"], development)?,
        start(
            &[
                "-m",
                "gunicorn",
                "django.core.wsgi:get_wsgi_application()",
                "--bind",
            ],
            production,
        )?,
    ];
    for name in ["runserver", "gunicorn", "unchanged"] {
        let (origin, form) = (mesh.https(name, ""), mesh.https(name, "/form"));
        let token = format!(
            "-dcsrfmiddlewaretoken={}",
            mesh.curl(&form, &["-cjar"])?.expect(200).body
        );
        let post = |origin| {
            mesh.curl(
                &form,
                &[
                    "-bjar",
                    "-L",
                    &token,
                    &format!("-HOrigin: {origin}"),
                    &format!("-e{origin}/form"),
                ],
            )
        };
        assert_eq!(
            post(&origin)?.expect(200).transfer["url_effective"],
            form,
            "{name}"
        );
        // Before version 4, Django checks the page only under HTTPS.
        if name != "runserver" {
            post(&mesh.https("other", ""))?.expect(403);
        }
    }
    Ok(())
}

/// An Apache that serves `/page`, and may write to `/files`.
pub(super) struct Apache {
    pub(super) addr: SocketAddr,
    _daemon: Daemon,
    _dir: TempDir,
}

impl Apache {
    /// Requires a login. `auth` has the directives for `module`.
    fn start(module: &str, auth: &str, users: &str) -> Result<Self> {
        let directives =
            format!("<Location />\nAuthName staff\nRequire valid-user\n{auth}\n</Location>");
        Self::with(
            &["authn_core", "authn_file", "authz_user", module],
            &directives,
            users,
        )
    }

    /// `users` is the content of the file of that name.
    pub(super) fn with(modules: &[&str], directives: &str, users: &str) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("mesh-apache-").tempdir()?;
        let addr = free_port()?;
        let modules: String = ["mpm_event", "authz_core"]
            .iter()
            .chain(modules)
            .flat_map(|name| {
                [
                    "LoadModule ",
                    name,
                    "_module /usr/lib/apache2/modules/mod_",
                    name,
                    ".so\n",
                ]
            })
            .collect();
        let config = format!(
            "{modules}Listen {addr}\nServerName localhost\nUser nobody\nGroup nogroup\nStartServers 1\n\
             DefaultRuntimeDir .\nPidFile pid\nErrorLog /dev/stderr\nDocumentRoot .\nKeepAliveTimeout 60\n\
             {directives}\n"
        );
        // The workers do not run as root.
        fs::set_permissions(&dir, Permissions::from_mode(0o755))?;
        fs::create_dir(dir.path().join("files"))?;
        fs::set_permissions(dir.path().join("files"), Permissions::from_mode(0o777))?;
        for (name, text) in [
            ("apache.conf", &*config),
            ("users", users),
            ("page", "private"),
        ] {
            fs::write(dir.path().join(name), text)?;
            fs::set_permissions(dir.path().join(name), Permissions::from_mode(0o644))?;
        }
        let mut apache = command("apache2")?;
        // NO_DETACH starts a new session. Apache signals its whole process group when it stops.
        apache
            .args(["-DNO_DETACH", "-f", "apache.conf", "-d"])
            .arg(dir.path())
            .env("NTLM_USER_FILE", dir.path().join("users"));
        Ok(Self {
            addr,
            _daemon: Daemon::start(apache, addr)?,
            _dir: dir,
        })
    }
}
