//! The hosts, their certificates and processes.
//!
//! ```text
//!  outside 10.0.0.4, 10.0.0.5          gateway          inside 192.168.9.2        hidden
//!  a1, a2, users of A     ◀── NAT, no way in ──      b1, b2, etcd, sshd, web ── db, sshd, web
//! ```

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, ensure};
use certs::Kind;
use mesh_harness::Result;
use mesh_harness::binary::{self, Process};
use mesh_harness::netns::Namespace;
use mesh_harness::pki::Pki;
use mesh_harness::probe::Metrics;
use mesh_harness::processes::Fleet;
use mesh_harness::programs::{Daemon, Finished, run};
use mesh_harness::sshd::Sshd;
use tempfile::TempDir;

use crate::clusters::support::until;

pub(crate) const A: &str = "a.example.com";
pub(crate) const B: &str = "b.example.com";

/// The addresses of A's proxies, as stored in the tunnel.
pub(crate) const ADDRESSES: &str = "10.0.0.4:2023,10.0.0.5:2033";

/// The web servers in B: one beside its proxies, one beside its agent.
pub(crate) const NEAR_WEB: &str = "10.0.0.9:80";
pub(crate) const FAR_WEB: &str = "10.0.0.7:8080";

/// The sshd's address, on each host that has one.
const SSH: &str = "127.0.0.1:2200";

/// Where the proxies of B store tunnels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StoreKind {
    /// One file for each proxy.
    File,
    /// One etcd for both proxies.
    #[cfg(feature = "etcd")]
    Etcd,
}

/// An sshd and a web server on one host. The web server returns the host's name.
struct TargetHost {
    sshd: Sshd,
    _web: Daemon,
    _files: TempDir,
}

impl TargetHost {
    fn start(host: &Namespace, host_name: &str, web_at: &str) -> Result<Self> {
        let (address, port) = web_at.split_once(':').context("no port")?;
        host.ip(&["addr", "add", &format!("{address}/32"), "dev", "lo"])?;
        let files = tempfile::tempdir()?;
        fs::write(files.path().join("index.html"), host_name)?;
        let mut web = host.command("python3")?;
        web.args(["-u", "-m", "http.server", port, "--bind", address])
            .current_dir(files.path());
        Ok(Self {
            sshd: Sshd::start_in(host)?,
            _web: Daemon::start_when(web, "Serving HTTP on")?,
            _files: files,
        })
    }
}

/// Both clusters. Fields are dropped in order: processes before their hosts.
pub(crate) struct TwoClusters {
    pub(crate) a: Vec<Process>,
    pub(crate) b: Vec<Process>,
    db: Option<Process>,
    #[cfg(feature = "etcd")]
    etcd: Option<Process>,
    near: TargetHost,
    far: TargetHost,
    outside: Namespace,
    _gateway: Namespace,
    inside: Namespace,
    hidden: Namespace,
    kind: StoreKind,
    of_a: Fleet,
    of_b: Fleet,
}

/// Masquerades outgoing packets, and drops incoming connections.
fn nat(gateway: &Namespace, dir: &Path) -> Result {
    let rules = "table ip nat {\n\
                     chain post {\n\
                         type nat hook postrouting priority 100;\n\
                         oifname \"wan\" masquerade\n\
                     }\n\
                     chain in {\n\
                         type filter hook forward priority 0;\n\
                         iifname \"wan\" ct state new drop\n\
                     }\n\
                 }\n";
    let file = dir.join("nat.nft");
    fs::write(&file, rules)?;
    gateway.must(
        "nft",
        &["-f", file.to_str().context("the path is not UTF-8")?],
    )?;
    gateway
        .must("sysctl", &["-q", "-w", "net.ipv4.ip_forward=1"])
        .map(drop)
}

impl TwoClusters {
    /// Starts both clusters, without a tunnel.
    pub(crate) fn start(kind: StoreKind) -> Result<Self> {
        let (of_a, of_b) = (Fleet::of(Pki::new(A)?)?, Fleet::of(Pki::new(B)?)?);
        of_a.write("b-ca.pem", of_b.pki.authority().ca_pem())?;
        of_b.write("a-ca.pem", of_a.pki.authority().ca_pem())?;
        // A third cluster has an authority, but no nodes.
        of_b.write("c-ca.pem", Pki::new("c.example.com")?.authority().ca_pem())?;
        let (outside, gateway, inside, hidden) = (
            Namespace::new("out")?,
            Namespace::new("gw")?,
            Namespace::new("in")?,
            Namespace::new("db")?,
        );
        gateway.join("wan", "10.0.0.1/24", &outside, ("wan", "10.0.0.4/24"))?;
        outside.ip(&["addr", "add", "10.0.0.5/24", "dev", "wan"])?;
        gateway.join("lan", "192.168.9.1/24", &inside, ("lan", "192.168.9.2/24"))?;
        inside.ip(&["route", "add", "default", "via", "192.168.9.1"])?;
        inside.join("db", "10.20.0.1/24", &hidden, ("lan", "10.20.0.2/24"))?;
        nat(&gateway, of_b.dir())?;

        let mut site = Self {
            near: TargetHost::start(&inside, "inside", NEAR_WEB)?,
            far: TargetHost::start(&hidden, "hidden", FAR_WEB)?,
            a: Vec::new(),
            b: Vec::new(),
            db: None,
            #[cfg(feature = "etcd")]
            etcd: None,
            outside,
            _gateway: gateway,
            inside,
            hidden,
            kind,
            of_a,
            of_b,
        };
        #[cfg(feature = "etcd")]
        if kind == StoreKind::Etcd {
            site.start_etcd()?;
        }
        for index in 0..2 {
            let a = site.start_a(index)?;
            site.a.push(a);
            site.configure_b(index, &site.trust_a())?;
            let b = site.start_b(index)?;
            site.b.push(b);
        }
        site.db = Some(agent(&site.of_b, &site.hidden)?);
        until("each proxy of B knows the agent", || {
            (0..2).try_for_each(|index| site.must(B, index, &["routes", "db"]).map(drop))
        })?;
        Ok(site)
    }

    fn start_a(&self, index: usize) -> Result<Process> {
        let (quic, peer) = match index {
            0 => ("10.0.0.4:2023", "10.0.0.5:2033"),
            _ => ("10.0.0.5:2033", "10.0.0.4:2023"),
        };
        let ports = Ports(index);
        let config = format!(
            "[quic]\nlisten = \"{quic}\"\n[proxy]\npeers = [\"{peer}\"]\ndrain_notice = \"0s\"\n\
             [admin]\nlisten = \"{}\"\n\
             [[trust]]\ncluster = \"{B}\"\nca = \"b-ca.pem\"\n\
             [[ingress]]\nkind = \"http\"\nlisten = \"{}\"\n\
             [[ingress]]\nkind = \"tcp\"\nlisten = \"{}\"\nagent = \"{B}\"\ntarget = \"{SSH}\"\n\
             [[ingress]]\nkind = \"tcp\"\nlisten = \"{}\"\nagent = \"db.{B}\"\ntarget = \"{SSH}\"\n",
            ports.admin(),
            ports.http(),
            ports.ssh(Place::Inside),
            ports.ssh(Place::Hidden),
        );
        self.of_a
            .node(Kind::Proxy, &format!("a{}", index + 1))
            .text(&config)
            .on(&self.outside)
            .start()
    }

    /// The `[[trust]]` section with which B trusts A.
    pub(crate) fn trust_a(&self) -> String {
        format!(
            "[[trust]]\ncluster = \"{A}\"\nca = \"a-ca.pem\"\nallow = [\"{NEAR_WEB}\", \"{SSH}\"]\n"
        )
    }

    /// Writes the config of a proxy of B with this `[[trust]]` section. The drain deadline is longer than any test, so
    /// that sessions can stay open when a tunnel changes or ends.
    pub(crate) fn configure_b(&self, index: usize, trust: &str) -> Result {
        let n = index + 1;
        let store = match self.kind {
            StoreKind::File => "redb:store.redb",
            #[cfg(feature = "etcd")]
            StoreKind::Etcd => "etcd://127.0.0.1:2379/mesh",
        };
        let config = format!(
            "[quic]\nlisten = \"10.20.0.1:{n}7443\"\n\
             [proxy]\npeers = [\"10.20.0.1:17443\", \"10.20.0.1:27443\"]\nstate_dir = \"state-b{n}\"\n\
             drain_notice = \"0s\"\ndrain_deadline = \"5m\"\njoin_deadline = \"1s\"\n\
             [admin]\nlisten = \"{}\"\n[store]\nurl = \"{store}\"\n\
             [[grant]]\nwho = [\"cluster:{A}\"]\nmay = [\"dial\"]\nagents = [\"db\"]\n{trust}",
            Ports(index).admin(),
        );
        self.of_b
            .node(Kind::Proxy, &format!("b{n}"))
            .text(&config)
            .write()
            .map(drop)
    }

    fn start_b(&self, index: usize) -> Result<Process> {
        let args = ["--config", &format!("b{}.toml", index + 1)];
        let mut proxy = Process::start_in(&self.inside, self.of_b.dir(), &args)?;
        proxy.wait_for_log("proxy started")?;
        Ok(proxy)
    }

    /// Kills a proxy of B, and starts it again.
    #[cfg(feature = "etcd")]
    pub(crate) fn restart_b(&mut self, index: usize) -> Result {
        self.b[index].signal("KILL")?;
        self.b[index].wait()?;
        self.b[index] = self.start_b(index)?;
        Ok(())
    }

    #[cfg(feature = "etcd")]
    pub(crate) fn start_etcd(&mut self) -> Result {
        let mut etcd = self.inside.command("etcd")?;
        etcd.args(["--name", "m1", "--data-dir"])
            .arg(self.of_b.dir().join("etcd"));
        let peer = "http://127.0.0.1:2380";
        for flag in ["--listen-client-urls", "--advertise-client-urls"] {
            etcd.args([flag, "http://127.0.0.1:2379"]);
        }
        for flag in ["--listen-peer-urls", "--initial-advertise-peer-urls"] {
            etcd.args([flag, peer]);
        }
        etcd.args(["--initial-cluster", &format!("m1={peer}")]);
        let mut process = Process::spawn(etcd)?;
        process.wait_for_log("ready to serve client requests")?;
        self.etcd = Some(process);
        Ok(())
    }

    /// Kills etcd with SIGKILL.
    #[cfg(feature = "etcd")]
    pub(crate) fn kill_etcd(&mut self) {
        self.etcd = None;
    }

    /// Runs `node ARGS` on the host of cluster A or B, for the proxy with that index there.
    pub(crate) fn node(&self, cluster: &str, index: usize, args: &[&str]) -> Result<Finished> {
        let host = self.host(cluster);
        let fleet = if cluster == A { &self.of_a } else { &self.of_b };
        let node = binary::path()?;
        let mut command = host.command(node.to_str().context("the path is not UTF-8")?)?;
        command
            .args(args)
            .current_dir(fleet.dir())
            .env("MESH_ADMIN", format!("http://{}", Ports(index).admin()));
        run(&mut command)
    }

    /// Like [`TwoClusters::node`]; returns the output of a command that must succeed.
    pub(crate) fn must(&self, cluster: &str, index: usize, args: &[&str]) -> Result<String> {
        Ok(self.node(cluster, index, args)?.must()?.text())
    }

    /// Runs `mesh tunnel ARGS` as an operator of B: once, or for each proxy if each has its own file. Returns the
    /// output for the first proxy.
    pub(crate) fn tunnel(&self, args: &[&str]) -> Result<String> {
        let args = [&["tunnel"], args].concat();
        let text = self.must(B, 0, &args)?;
        if self.kind == StoreKind::File {
            let other = self.must(B, 1, &args)?;
            ensure!(other == text, "{other:?} is not {text:?}");
        }
        Ok(text)
    }

    /// Runs curl as a user of A, through the proxy with that index.
    pub(crate) fn curl(&self, index: usize, args: &[&str], path: &str) -> Result<Finished> {
        let mut curl = self.outside.command("curl")?;
        curl.args([
            "-q",
            "--silent",
            "--show-error",
            "--noproxy",
            "*",
            "--max-time",
            "60",
        ])
        .args(args)
        .arg(format!("http://{}/client/{path}", Ports(index).http()));
        run(&mut curl)
    }

    /// The metrics of a proxy.
    pub(crate) fn metrics(&self, cluster: &str, index: usize) -> Result<Metrics> {
        let url = format!("http://{}/metrics", Ports(index).admin());
        let args = ["-sS", "--fail", "--max-time", "20", url.as_str()];
        Metrics::parse(&self.host(cluster).must("curl", &args)?)
    }

    fn host(&self, cluster: &str) -> &Namespace {
        if cluster == A {
            &self.outside
        } else {
            &self.inside
        }
    }

    /// The sshd at a place, and the ingress of A's proxy with that index that leads to it.
    pub(crate) fn sshd(&self, place: Place, index: usize) -> Result<(&Sshd, SocketAddr)> {
        let sshd = match place {
            Place::Inside => &self.near.sshd,
            Place::Hidden => &self.far.sshd,
        };
        Ok((sshd, Ports(index).ssh(place).parse()?))
    }

    /// The same command, on the host of A's users.
    pub(crate) fn as_user(&self, command: &std::process::Command) -> std::process::Command {
        self.outside.moved(command)
    }
}

/// The place of a target in B.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    /// Beside the proxies of B.
    Inside,
    /// Beside the agent.
    Hidden,
}

/// The ports of the proxy with this index, on its host.
struct Ports(usize);

impl Ports {
    fn admin(&self) -> String {
        format!("127.0.0.1:748{}", self.0)
    }

    fn http(&self) -> String {
        format!("127.0.0.1:812{}", 3 + self.0)
    }

    fn ssh(&self, place: Place) -> String {
        let tens = if place == Place::Inside { 1 } else { 2 };
        format!("127.0.0.1:22{tens}{}", self.0)
    }
}

/// Starts the agent of B. It has one connection, so that dials through one of B's proxies take a hop between proxies.
fn agent(fleet: &Fleet, host: &Namespace) -> Result<Process> {
    fleet
        .agent(
            "db",
            &["10.20.0.1:17443".parse()?, "10.20.0.1:27443".parse()?],
        )
        .table(
            "agent",
            &format!("connection_count = 1\nallow = {:?}", [FAR_WEB, SSH]),
        )
        .on(host)
        .start()
}
