//! git, apt, ssh and proxychains as clients.

use std::fs;
use std::net::SocketAddr;

use mesh_harness::Result;
use mesh_harness::ports::free_port;
use mesh_harness::programs::{Daemon, Sha256, run};
use mesh_harness::services::pattern;
use mesh_harness::sshd::Sshd;

use super::support::{Gateways, TLS, TOKEN, TOKEN_AUTH};

/// Serves the directory `www`, with TLS if `certificate` has its two files.
fn serve_files(mesh: &Gateways, certificate: &[&str]) -> Result<(Daemon, SocketAddr)> {
    let (address, mut python) = (free_port()?, mesh.command("python3")?);
    python.args(["-c", include_str!("files.py"), &address.port().to_string()]);
    python.args(certificate);
    Ok((Daemon::start(python, address)?, address))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn git_clones_with_a_token() -> Result {
    let mesh = Gateways::start(TOKEN_AUTH, &format!("{TOKEN_AUTH}\n{TLS}")).await?;
    let git = |args: &str| -> Result<String> {
        let mut git = mesh.command("git")?;
        git.env("GIT_CONFIG_GLOBAL", "/dev/null")
            .env("GIT_CONFIG_NOSYSTEM", "1");
        git.env("GIT_SSL_CAINFO", "web.pem")
            .env("GIT_PROXY_SSL_CAINFO", "web.pem");
        Ok(run(git.args(args.split(' ')))?.must()?.text())
    };
    git("init www")?;
    git("-C www -c user.name=a -c user.email=a@example.com commit --allow-empty -m first")?;
    git("-C www update-server-info")?;
    let (_server, address) = serve_files(&mesh, &["web.pem", "web.key"])?;
    for (scheme, proxy) in [("socks5h", mesh.socks), ("https", mesh.connect)] {
        git(&format!(
            "-c http.proxy={scheme}://a1:{TOKEN}@{proxy} clone https://{address}/.git {scheme}"
        ))?;
        assert_eq!(git(&format!("-C {scheme} log --format=%s"))?, "first\n");
    }
    assert!(mesh.proxy.log().contains("principal=token:alice"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apt_downloads_a_package() -> Result {
    let mesh = Gateways::start("", TOKEN_AUTH).await?;
    let (dir, package) = (mesh.dir(), pattern(0, 1 << 20));
    for name in [
        "www",
        "etc/apt/apt.conf.d",
        "var/lib/apt/lists/partial",
        "var/cache/apt",
    ] {
        fs::create_dir_all(dir.join(name))?;
    }
    fs::write(dir.join("www/tool.deb"), &package)?;
    let index = format!(
        "Package: tool\nVersion: 1\nArchitecture: all\nFilename: tool.deb\nSize: {}\nSHA256: {}\n",
        package.len(),
        Sha256::of(&package)
    );
    fs::write(dir.join("www/Packages"), index)?;
    let (_server, address) = serve_files(&mesh, &[])?;
    // Only the mesh knows this host.
    let source = format!(
        "deb [trusted=yes] http://a1.test.example.com:{}/ ./\n",
        address.port()
    );
    fs::write(dir.join("etc/apt/sources.list"), source)?;
    let config = format!(
        "Dir \"{}\";\nAPT::Sandbox::User \"root\";\nAcquire::http::Proxy \"http://-:{TOKEN}@{}\";\n",
        dir.display(),
        mesh.connect
    );
    fs::write(dir.join("apt.conf"), config)?;
    for args in [&["update"][..], &["download", "tool"]] {
        run(mesh
            .command("apt-get")?
            .env("APT_CONFIG", "apt.conf")
            .args(args))?
        .must()?;
    }
    assert!(fs::read(dir.join("tool_1_all.deb"))? == package);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ssh_connects_with_ncat() -> Result {
    let (mut mesh, sshd, local) = (
        Gateways::start("", "").await?,
        Sshd::start(None)?,
        free_port()?,
    );
    let _forward = mesh.forward(&["--socks", &format!("{local}:a1")])?;
    for options in [
        format!("{} --proxy-type socks5 --proxy-auth a1:-", mesh.socks),
        format!("{} --proxy-type http --proxy-auth a1:-", mesh.connect),
        format!("{local} --proxy-type socks5"),
        format!("{local} --proxy-type http"),
    ] {
        let mut ssh = sshd.client("ssh", sshd.addr())?;
        ssh.arg("-o")
            .arg(format!("ProxyCommand=ncat --proxy {options} %h %p"));
        ssh.args(["-l", sshd.user(), "127.0.0.1", "echo hello"]);
        assert_eq!(run(&mut ssh)?.must()?.text(), "hello\n");
    }
    mesh.proxy.wait_for_logs("principal=user:alice", 2)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxychains_redirects_a_program() -> Result {
    let mesh = Gateways::start("", "").await?;
    let config = format!(
        "strict_chain\nproxy_dns\n[ProxyList]\nsocks5 127.0.0.1 {}\n",
        mesh.socks.port()
    );
    fs::write(mesh.dir().join("proxychains.conf"), config)?;
    let args = "-q -f proxychains.conf curl -qsS http://web.a1.test.example.com/chained";
    let output = run(mesh.command("proxychains4")?.args(args.split(' ')))?
        .must()?
        .text();
    assert!(output.contains("\"/chained\""), "{output}");
    Ok(())
}

/// proxychains writes the address without brackets.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxychains_reaches_an_ipv6_address_with_connect() -> Result {
    let mesh = Gateways::start("", "").await?;
    let target = std::net::TcpListener::bind("[::1]:0")?;
    let config = format!(
        "strict_chain\n[ProxyList]\nhttp 127.0.0.1 {} a1 x\n",
        mesh.connect.port()
    );
    fs::write(mesh.dir().join("proxychains.conf"), config)?;
    let port = target.local_addr()?.port();
    let args = format!("-q -f proxychains.conf ncat --send-only ::1 {port}");
    run(mesh.command("proxychains4")?.args(args.split(' ')))?.must()?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_exposed_socks_port_causes_a_warning() -> Result {
    let mesh = Gateways::start("", "").await?;
    for (bind, is_exposed) in [("0:a2", false), ("0.0.0.0:0:a2", true)] {
        let log = mesh.forward(&["--socks", bind])?.log();
        assert_eq!(
            log.contains("other hosts can reach it"),
            is_exposed,
            "{log}"
        );
    }
    Ok(())
}
