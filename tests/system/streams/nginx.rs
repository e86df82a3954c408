//! nginx as a target behind the agent, and as a gateway in front of the proxy.

use std::fs;
use std::io::Read as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use mesh_harness::browser::Browser;
use mesh_harness::curl::{curl, curled, download, upload};
use mesh_harness::fleet::{Node, any_port, proxy_config};
use mesh_harness::pki::Pki;
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::programs::{Daemon, Sha256, command, run};
use mesh_harness::{Result, probe, web};
use node::config::{AdminConfig, AdminListen, IngressAuth, TokenTable};
use serde_json::Value;
use tempfile::TempDir;
use tokio::time::Instant;

/// Larger than all windows and buffers between client and target, and odd.
const BIG: u64 = (256 << 20) + 12_345;

/// An nginx in the foreground, with its own directory.
pub(crate) struct Nginx {
    dir: TempDir,
    pub(crate) addr: SocketAddr,
    _daemon: Daemon,
}

impl Nginx {
    /// Starts nginx on a free port. `listen` is appended to the address, `http` and `server` are lines of those blocks.
    pub(crate) fn start(listen: &str, http: &str, server: &str) -> Result<Self> {
        Self::start_in(
            tempfile::Builder::new().prefix("mesh-nginx-").tempdir()?,
            listen,
            http,
            server,
        )
    }

    fn start_in(dir: TempDir, listen: &str, http: &str, server: &str) -> Result<Self> {
        let root = dir.path().join("files");
        fs::create_dir_all(&root)?;
        let addr = free_port()?;
        let base = dir.path().display();
        let root_user = run(command("id")?.arg("-u"))?.must()?.text().trim() == "0";
        // The directory is private to root, so the workers must stay root to read it.
        let user = if root_user { "user root;\n" } else { "" };
        let config = format!(
            "{user}daemon off;\nworker_processes 1;\npid {base}/nginx.pid;\nerror_log stderr warn;\n\
             events {{ worker_connections 512; }}\n\
             http {{\n\
             types {{ text/plain txt; text/html html; }}\n\
             default_type application/octet-stream;\n\
             access_log off;\nsendfile on;\nserver_tokens off;\n\
             client_body_temp_path {base}/body;\nproxy_temp_path {base}/proxy;\n\
             fastcgi_temp_path {base}/fastcgi;\nuwsgi_temp_path {base}/uwsgi;\n\
             scgi_temp_path {base}/scgi;\n{http}\n\
             server {{\nlisten {addr}{listen};\nroot {root};\n{server}\n}}\n}}\n",
            root = root.display(),
        );
        let file = dir.path().join("nginx.conf");
        fs::write(&file, config)?;
        let mut nginx = command("nginx")?;
        nginx
            .arg("-e")
            .arg("stderr")
            .arg("-p")
            .arg(dir.path())
            .arg("-c")
            .arg(&file);
        let daemon = Daemon::start(nginx, addr)?;
        Ok(Self {
            dir,
            addr,
            _daemon: daemon,
        })
    }

    /// Writes a file that nginx serves.
    pub(crate) fn write(&self, name: &str, bytes: &[u8]) -> Result<PathBuf> {
        let path = self.dir.path().join("files").join(name);
        fs::write(&path, bytes)?;
        Ok(path)
    }

    /// Writes a file with `bytes` bytes of the pattern, which nginx serves.
    fn write_pattern(&self, name: &str, bytes: u64) -> Result {
        let mut file = fs::File::create(self.dir.path().join("files").join(name))?;
        web::pieces(bytes).try_for_each(|piece| std::io::Write::write_all(&mut file, &piece))?;
        Ok(())
    }

    fn rule(&self) -> String {
        self.addr.to_string()
    }
}

/// The digest of curl's output.
fn digest(args: &[&str]) -> Result<String> {
    Ok(download(args)?.1)
}

fn text(path: &Path) -> Result<&str> {
    path.to_str().context("the path is not UTF-8")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn static_files_and_conditional_requests() -> Result {
    let nginx = Nginx::start(
        "",
        "",
        "location /moved { return 301 /hello.txt; }\nautoindex on;",
    )?;
    nginx.write("hello.txt", b"hello\n")?;
    nginx.write("empty.txt", b"")?;
    nginx.write("a file with spaces & more.txt", b"odd\n")?;
    let mesh = Fleet::http(&[nginx.rule()])?;
    let url = |path: &str| mesh.url(nginx.addr, path);

    assert_eq!(curled(&[&url("/hello.txt")?])?, "hello\n");
    assert_eq!(curled(&[&url("/empty.txt")?])?, "");
    assert_eq!(
        curled(&[&url("/a%20file%20with%20spaces%20%26%20more.txt")?])?,
        "odd\n"
    );
    assert!(curled(&[&url("/")?])?.contains("hello.txt"));

    let shape = [
        "-o",
        "/dev/null",
        "-w",
        "%{http_code} %header{content-type} %header{etag}",
    ];
    let output = curled(&[&shape[..], &[&url("/hello.txt")?]].concat())?;
    let etag = output
        .strip_prefix("200 text/plain ")
        .context(output.clone())?
        .to_owned();
    // A conditional request for the same file.
    let condition = format!("If-None-Match: {etag}");
    let output = curled(&[&shape[..], &["-H", &condition, &url("/hello.txt")?]].concat())?;
    assert_eq!(output, format!("304  {etag}"));
    let code = |path: &str| curled(&["-o", "/dev/null", "-w", "%{http_code}", &url(path)?]);
    assert_eq!(code("/absent.txt")?, "404");
    assert_eq!(code("/moved")?, "301");
    // The mesh does not mark the target's own error statuses as its errors.
    let shape = ["-o", "/dev/null", "-w", "[%header{x-mesh-error}]"];
    assert_eq!(
        curled(&[&shape[..], &[&url("/absent.txt")?]].concat())?,
        "[]"
    );
    let head = curled(&["-I", &url("/hello.txt")?])?.to_lowercase();
    assert!(head.contains("content-length: 6\r\n"), "{head}");
    mesh.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn big_files_and_ranges() -> Result {
    const SIZE: u64 = (24 << 20) + 12_345;
    let nginx = Nginx::start("", "", "")?;
    nginx.write_pattern("big", SIZE)?;
    let mesh = Fleet::http(&[nginx.rule()])?;
    let url = mesh.url(nginx.addr, "/big")?;
    assert_eq!(digest(&[&url])?, web::digest(SIZE));

    // Resumes a partial download.
    let file = mesh.dir().join("big");
    let first = 10_000_000;
    let args = [
        "-o",
        text(&file)?,
        "-w",
        "%{http_code} %header{content-range}",
    ];
    let range = ["-r", &format!("0-{}", first - 1)];
    let output = curled(&[&args[..], &range, &[&url]].concat())?;
    assert_eq!(output, format!("206 bytes 0-{}/{SIZE}", first - 1));
    assert_eq!(fs::metadata(&file)?.len(), first);
    let output = curled(&[&args[..], &["-C", "-", &url]].concat())?;
    assert_eq!(output, format!("206 bytes {first}-{}/{SIZE}", SIZE - 1));
    assert_eq!(
        digest(&[&format!("file://{}", text(&file)?)])?,
        web::digest(SIZE)
    );
    // Other ranges.
    let whole = fs::read(&file)?;
    let parts = run(&mut curl(["-r", "1000-1999", &url])?)?.must()?.stdout;
    assert!(parts == whole[1000..2000], "a range in the middle");
    let parts = run(&mut curl(["-r", "-777", &url])?)?.must()?.stdout;
    assert!(parts == whole[whole.len() - 777..], "the end");
    let output = curled(&["-r", "0-1,5-6", &url])?;
    assert_eq!(output.matches("Content-Range: ").count(), 2, "{output}");
    let beyond = [
        "-o",
        "/dev/null",
        "-w",
        "%{http_code}",
        "-r",
        &format!("{SIZE}-"),
    ];
    assert_eq!(curled(&[&beyond[..], &[&url]].concat())?, "416");
    mesh.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gzip_responses() -> Result {
    let http = "gzip on; gzip_min_length 100; gzip_types text/plain; gzip_proxied any;";
    let nginx = Nginx::start("", http, "")?;
    let content = "a line that repeats, as text does\n".repeat(100_000);
    nginx.write("text.txt", content.as_bytes())?;
    let mesh = Fleet::http(&[nginx.rule()])?;
    let url = mesh.url(nginx.addr, "/text.txt")?;
    let head = mesh.dir().join("head");
    let args = ["--compressed", "-D", text(&head)?, &url];
    assert_eq!(digest(&args)?, Sha256::of(content.as_bytes()));
    let head = fs::read_to_string(&head)?.to_lowercase();
    assert!(head.contains("content-encoding: gzip\r\n"), "{head}");
    assert!(head.contains("transfer-encoding: chunked\r\n"), "{head}");
    // The compressed size, and the full size for clients that do not accept gzip.
    let shape = ["-o", "/dev/null", "-w", "%{size_download}"];
    let travelled = ["-H", "Accept-Encoding: gzip", &url];
    let size: usize = curled(&[&shape[..], &travelled].concat())?.parse()?;
    assert!(size < content.len() / 10, "{size}");
    assert_eq!(
        curled(&[&shape[..], &[&url]].concat())?,
        content.len().to_string()
    );
    mesh.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_headers() -> Result {
    // nginx does not accept longer values in its config.
    let long = "x".repeat(3500);
    let http = "large_client_header_buffers 8 32k;";
    let server = format!(
        "{}location / {{ return 200 $http_x_long; }}",
        (1..=8)
            .map(|number| format!("add_header X-Long-{number} {long};\n"))
            .collect::<String>()
    );
    let nginx = Nginx::start("", http, &server)?;
    let mesh = Fleet::http(&[nginx.rule()])?;
    let url = mesh.url(nginx.addr, "/")?;
    for length in [100, 8_000, 30_000] {
        let value = "v".repeat(length);
        assert_eq!(
            curled(&["-H", &format!("X-Long: {value}"), &url])?,
            value,
            "{length}"
        );
    }
    let head = curled(&["-I", &url])?.to_lowercase();
    for number in 1..=8 {
        assert!(
            head.contains(&format!("x-long-{number}: {long}\r\n")),
            "header {number}"
        );
    }
    // The proxy itself refuses headers above its own limit.
    let shape = ["-o", "/dev/null", "-w", "%{http_code}"];
    let too_long = format!("X-Long: {}", "v".repeat(100_000));
    assert_eq!(
        curled(&[&shape[..], &["-H", &too_long, &url]].concat())?,
        "431"
    );
    mesh.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_behind_the_agent() -> Result {
    let web = web::start().await?;
    let http = format!("upstream backend {{ server {}; keepalive 4; }}", web.addr);
    let server = "proxy_http_version 1.1; proxy_set_header Connection \"\";\n\
                  client_max_body_size 0; proxy_request_buffering off; proxy_buffering off;\n\
                  location / { proxy_pass http://backend; }";
    let nginx = Nginx::start("", &http, server)?;
    let mesh = Fleet::http(&[nginx.rule()])?;
    let size = 32 << 20;
    let pattern = web::digest(size);
    let chunked = mesh.url(nginx.addr, &format!("/chunked/{size}"))?;
    assert_eq!(digest(&[&chunked])?, pattern);
    let sink = mesh.url(nginx.addr, "/sink")?;
    let (output, _) = upload(&["-T", "-", &sink], size)?;
    assert_eq!(output.text(), format!("{size} {pattern}\n"));
    // Twenty requests reuse one connection on each hop.
    let before = web.accepted();
    let url = mesh.url(nginx.addr, "/[1-20]")?;
    let output = curled(&[
        "-o",
        "/dev/null",
        "-w",
        "%{num_connects} %{http_code}\\n",
        &url,
    ])?;
    let lines: Vec<_> = output.lines().collect();
    assert_eq!(lines.len(), 20, "{output}");
    assert_eq!(lines[0], "1 200");
    assert!(lines[1..].iter().all(|line| *line == "0 200"), "{output}");
    assert!(
        web.accepted() <= before + 1,
        "{} then {before}",
        web.accepted()
    );
    mesh.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_in_front_of_the_proxy() -> Result {
    let web = web::start().await?;
    let keys = "kind = 'http'\ntrusted_proxies = ['127.0.0.1']".to_owned();
    let mesh = Fleet::pair()?.start_pair(&[keys], &[web.rule()])?;
    let ingress = mesh.ingress(0)?;
    let http = format!("upstream mesh {{ server {ingress}; keepalive 4; }}");
    // A public site of its own: its URLs do not contain the mesh's path.
    let server = format!(
        "proxy_http_version 1.1; proxy_set_header Connection \"\"; proxy_set_header Host localhost;\n\
         proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for; client_max_body_size 0;\n\
         location / {{ proxy_pass http://mesh/client/a1/http/{}/; }}",
        web.addr
    );
    let nginx = Nginx::start("", &http, &server)?;
    let base = format!("http://{}", nginx.addr);
    let output: Value = serde_json::from_str(&curled(&[&format!("{base}/echo?q=1")])?)?;
    assert_eq!(output["path"], "/echo?q=1");
    assert_eq!(
        output["headers"]["x-forwarded-for"][0], "127.0.0.1, 127.0.0.1",
        "{output}"
    );
    let size = 16 << 20;
    assert_eq!(
        digest(&[&format!("{base}/source/{size}")])?,
        web::digest(size)
    );
    let (output, _) = upload(&["-T", "-", &format!("{base}/sink")], size)?;
    assert_eq!(output.text(), format!("{size} {}\n", web::digest(size)));
    mesh.stop()
}

/// The admin page receives updates through an nginx that only adds a token.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_in_front_of_the_admin_page() -> Result {
    const TOKEN: &str = "0123456789abcdef0123";
    let tokens = TokenTable::from_text(&format!("nginx:{TOKEN}\n"))?;
    let pki = Pki::new("test.example.com")?;
    let mut config = proxy_config(&pki, "proxy-1")?;
    config.common.admin = Some(AdminConfig {
        listen: AdminListen::Tcp(any_port()),
        auth: IngressAuth::Tokens(Arc::new(tokens)),
    });
    let proxy = Node::proxy(config).await?;
    let admin = proxy.0.admin_addr().context("no admin listener")?;
    // nginx buffers responses by default. With buffers this large, a buffered event would not arrive in time.
    let http = "proxy_buffer_size 1m; proxy_buffers 8 1m; proxy_busy_buffers_size 2m;";
    let server = format!(
        "location /mesh/ {{ proxy_pass http://{admin}/; proxy_set_header Authorization 'Bearer {TOKEN}'; }}"
    );
    let nginx = Nginx::start("", http, &server)?;
    let mut browser = Browser::open(&format!("http://{}/mesh/", nginx.addr), 800, 600).await?;
    browser.wait_for("#live[data-state=good]", "live").await?;
    // Later events arrive too, not only the first one.
    for _ in 0..2 {
        let about = browser.text("#about").await?;
        let started = Instant::now();
        while browser.text("#about").await? == about {
            ensure!(started.elapsed() < probe::PATIENCE, "nothing after {about}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    proxy.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn https_target_with_a_private_authority() -> Result {
    let dir = tempfile::Builder::new().prefix("mesh-nginx-").tempdir()?;
    let openssl =
        |args: &[&str]| run(command("openssl")?.current_dir(dir.path()).args(args))?.must();
    let ec = [
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:prime256v1",
        "-nodes",
        "-days",
        "2",
    ];
    for (name, subject) in [("ca", "/CN=authority"), ("other", "/CN=another authority")] {
        let files = [
            "-keyout",
            &format!("{name}.key"),
            "-out",
            &format!("{name}.pem"),
        ];
        let kind = [
            "-addext",
            "keyUsage=critical,keyCertSign,cRLSign",
            "-subj",
            subject,
        ];
        openssl(&[&["req", "-x509"], &ec[..], &files, &kind].concat())?;
    }
    let names = "subjectAltName=DNS:localhost,IP:127.0.0.1\nextendedKeyUsage=serverAuth\n";
    fs::write(dir.path().join("names"), names)?;
    let request = ["-keyout", "web.key", "-out", "web.csr", "-subj", "/CN=web"];
    openssl(&[&["req"], &ec[..5], &request].concat())?;
    openssl(&[
        "x509",
        "-req",
        "-in",
        "web.csr",
        "-CA",
        "ca.pem",
        "-CAkey",
        "ca.key",
        "-CAcreateserial",
        "-out",
        "web.pem",
        "-days",
        "2",
        "-extfile",
        "names",
    ])?;
    let certificates = [dir.path().join("ca.pem"), dir.path().join("other.pem")];
    let server = format!(
        "ssl_certificate {0}/web.pem;\nssl_certificate_key {0}/web.key;",
        dir.path().display()
    );
    let [ca, other] =
        certificates.map(|path| format!("kind = \"http\"\nupstream_ca = \"{}\"", path.display()));
    let nginx = Nginx::start_in(dir, " ssl http2", "", &server)?;
    nginx.write("hello.txt", b"hello\n")?;
    nginx.write_pattern("big", 16 << 20)?;

    let port = nginx.addr.port();
    // `localhost` may resolve to IPv4 or IPv6; the target listens on one of them.
    let allow = [nginx.rule(), format!("localhost:{port}")];
    let ingresses = [ca, other, "kind = \"http\"".into()];
    let mesh = Fleet::pair()?.start_pair(&ingresses, &allow)?;
    let url = |ingress: usize, host: &str, path: &str| {
        let listen = mesh.ingress(ingress)?;
        anyhow::Ok(format!(
            "http://{listen}/client/a1/https/{host}:{port}{path}"
        ))
    };
    assert_eq!(curled(&[&url(0, "127.0.0.1", "/hello.txt")?])?, "hello\n");
    assert_eq!(curled(&[&url(0, "localhost", "/hello.txt")?])?, "hello\n");
    assert_eq!(
        digest(&[&url(0, "localhost", "/big")?])?,
        web::digest(16 << 20)
    );
    // Neither another authority nor the system's roots validate the certificate.
    for ingress in [1, 2] {
        let shape = ["-w", "%{http_code} %header{x-mesh-error}"];
        let output = curled(&[&shape[..], &[&url(ingress, "127.0.0.1", "/hello.txt")?]].concat())?;
        assert!(output.ends_with("502 unreachable"), "{output}");
        assert!(output.to_lowercase().contains("certificate"), "{output}");
    }
    // nginx itself refuses plain HTTP on its TLS port.
    let plain = mesh.url(nginx.addr, "/hello.txt")?;
    assert_eq!(
        curled(&["-o", "/dev/null", "-w", "%{http_code}", &plain])?,
        "400"
    );
    mesh.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_client_does_not_delay_others() -> Result {
    let nginx = Nginx::start("", "", "")?;
    nginx.write_pattern("big", BIG)?;
    nginx.write("hello.txt", b"hello\n")?;
    let mesh = Fleet::http(&[nginx.rule()])?;
    let big = mesh.url(nginx.addr, "/big")?;
    // This client reads the head, and then nothing until the others are served.
    let mut slow = curl(["-i", &big])?
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut stdout = slow.stdout.take().context("no standard output")?;
    let mut start = [0; 1000];
    stdout.read_exact(&mut start)?;
    let small = mesh.url(nginx.addr, "/hello.txt?[1-50]")?;
    assert_eq!(curled(&[&small])?, "hello\n".repeat(50));
    assert_eq!(digest(&[&big])?, web::digest(BIG));
    mesh.little_memory()?;
    // It gets the complete body once it reads again.
    let head_end = start
        .windows(4)
        .position(|four| four == b"\r\n\r\n")
        .context("no head")?
        + 4;
    let mut sha256 = Sha256::default();
    sha256.update(&start[head_end..]);
    let mut buffer = vec![0; 64 << 10];
    loop {
        match stdout.read(&mut buffer)? {
            0 => break,
            read => sha256.update(&buffer[..read]),
        }
    }
    assert!(slow.wait()?.success());
    assert_eq!(sha256.finish(), web::digest(BIG));
    mesh.stop()
}
