//! Runs the commands and config files of the README and other documents, and the demo.
//!
//! Only [`Machines::replaced`] changes the documents' text: it replaces hosts, addresses and ports. The two machines of
//! the trial are directories here, each with an sshd whose sessions start in it.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, bail, ensure};
use mesh_harness::Result;
use mesh_harness::binary::{self, Process};
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::programs::{Daemon, Finished, command, find, run, run_fed};
use mesh_harness::sshd::Sshd;
use tempfile::TempDir;

use crate::packages::manual::document;

/// The text under a heading, up to the next heading.
fn section<'t>(text: &'t str, heading: &str) -> Result<&'t str> {
    let start = text
        .find(&format!("\n{heading}\n"))
        .with_context(|| format!("no `{heading}`"))?;
    let body = &text[start + heading.len() + 2..];
    Ok(&body[..body.find("\n## ").unwrap_or(body.len())])
}

/// A fenced block and the paragraph before it.
#[derive(Debug)]
struct Block<'t> {
    before: String,
    language: &'t str,
    text: String,
}

impl Block<'_> {
    /// The commands, one for each line; a line that ends with `\` is joined with the next one.
    fn commands(&self) -> Vec<String> {
        let joined = self.text.replace("\\\n", " ");
        let lines = joined
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty());
        lines.map(str::to_owned).collect()
    }
}

fn blocks(text: &str) -> Vec<Block<'_>> {
    let (mut blocks, mut before) = (Vec::new(), String::new());
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        if let Some(language) = line.strip_prefix("```") {
            let body: Vec<_> = lines.by_ref().take_while(|line| *line != "```").collect();
            let text = body.join("\n") + "\n";
            blocks.push(Block {
                before: std::mem::take(&mut before),
                language,
                text,
            });
        } else {
            before.push_str(line);
            before.push('\n');
        }
    }
    blocks
}

/// Replaces `from` only where it is a whole word or number: no letter or digit may precede or follow it.
fn replace(text: &str, from: &str, to: &str) -> String {
    let part_of_word = |c: Option<char>| c.is_some_and(|c| c.is_ascii_alphanumeric());
    let (mut replaced, mut rest) = (String::new(), text);
    while let Some(at) = rest.find(from) {
        let before = rest[..at]
            .chars()
            .next_back()
            .or(replaced.chars().next_back());
        let after = rest[at + from.len()..].chars().next();
        replaced.push_str(&rest[..at]);
        let whole = !part_of_word(before) && !part_of_word(after);
        replaced.push_str(if whole { to } else { from });
        rest = &rest[at + from.len()..];
    }
    replaced + rest
}

/// The machines of the trial.
struct Machines {
    dir: TempDir,
    public: Sshd,
    private: Sshd,
    quic: SocketAddr,
    tcp: SocketAddr,
    sites: SocketAddr,
    admin: SocketAddr,
    web: SocketAddr,
}

impl Machines {
    fn new() -> Result<Self> {
        Self::with_binary(&binary::path()?)
    }

    fn with_binary(mesh: &Path) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("mesh-readme-").tempdir()?;
        for name in ["own", "public", "private", "bin"] {
            fs::create_dir(dir.path().join(name))?;
        }
        let machines = Self {
            public: Sshd::start(Some(&dir.path().join("public")))?,
            private: Sshd::start(Some(&dir.path().join("private")))?,
            quic: free_port()?,
            tcp: free_port()?,
            sites: free_port()?,
            admin: free_port()?,
            web: free_port()?,
            dir,
        };
        // Lets ssh and scp find the hosts by these names, without a prompt.
        let mut config = String::new();
        for (host, sshd) in [
            ("203.0.113.10", &machines.public),
            ("private-machine", &machines.private),
        ] {
            config += &format!(
                "Host {host}\n  HostName 127.0.0.1\n  Port {}\n",
                sshd.addr().port()
            );
            config += &format!("  IdentityFile {}\n", sshd.key().display());
        }
        config += &format!(
            "Host 127.0.0.1\n  IdentityFile {}\n",
            machines.private.key().display()
        );
        config += &format!(
            "Host *\n  UserKnownHostsFile {}\n  StrictHostKeyChecking accept-new\n  BatchMode yes\n  \
             IdentitiesOnly yes\n  LogLevel ERROR\n",
            machines.at("known_hosts").display()
        );
        fs::write(machines.at("ssh_config"), config)?;
        for program in ["ssh", "scp"] {
            let (path, config) = (find(program)?, machines.at("ssh_config"));
            let wrapper = format!(
                "#!/bin/sh\nexec {} -F {} \"$@\"\n",
                path.display(),
                config.display()
            );
            let file = machines.at("bin").join(program);
            fs::write(&file, wrapper)?;
            fs::set_permissions(&file, fs::Permissions::from_mode(0o755))?;
        }
        // The documents call the binary `node`.
        std::os::unix::fs::symlink(mesh, machines.at("bin").join("mesh"))?;
        Ok(machines)
    }

    fn at(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Replaces the documents' user, hosts, addresses and ports with those of this test.
    fn replaced(&self, text: &str) -> String {
        let port = |address: SocketAddr| address.port().to_string();
        let table = [
            // The user at both machines.
            ("you", self.private.user().to_owned()),
            // The proxy's QUIC address: public, and as it listens.
            ("203.0.113.10:7443", self.quic.to_string()),
            ("0.0.0.0:7443", self.quic.to_string()),
            // The ingresses.
            ("8126", port(self.sites)),
            ("2222", port(self.tcp)),
            ("7480", port(self.admin)),
            // The sshd and the web server on the private machine.
            ("127.0.0.1:22", self.private.addr().to_string()),
            ("8000", port(self.web)),
        ];
        table
            .iter()
            .fold(text.to_owned(), |text, (from, to)| replace(&text, from, to))
    }

    /// A shell command that runs on machine `name`.
    fn shell(&self, name: &str, line: &str) -> Result<Command> {
        let mut shell = command("sh")?;
        let path = std::env::var("PATH").unwrap_or_default();
        let path = format!("{}:{path}", self.at("bin").display());
        shell
            .env("PATH", path)
            .current_dir(self.at(name))
            .args(["-c", line]);
        Ok(shell)
    }

    fn must(&self, name: &str, line: &str) -> Result<Finished> {
        run(&mut self.shell(name, line)?)?.must()
    }
}

#[test]
fn the_trial_with_two_machines() -> Result {
    first_real_use(&binary::path()?)
}

/// Follows docs/start/trial.md, with this program as `mesh`.
pub(crate) fn first_real_use(mesh: &Path) -> Result {
    let trial = document("docs/start/trial.md")?;
    let section = section(&trial, "## Two machines")?;
    let machines = Machines::with_binary(mesh)?;
    let mut machine = "own";
    let (mut nodes, mut servers) = (Vec::new(), Vec::new());
    let (mut files, mut users) = (0, 0);
    for block in blocks(section) {
        // These phrases of the page name the machine on which the next commands run.
        for (phrase, place) in [
            ("**Certificates**", "own"),
            ("**On the public host**", "public"),
            ("**On the private machine**", "private"),
            ("**As a user**, on the public host", "public"),
            ("From elsewhere", "own"),
        ] {
            if block.before.contains(phrase) {
                machine = place;
            }
        }
        match block.language {
            "toml" => {
                // The last quoted word before the block is the file's name.
                let name = block
                    .before
                    .split('`')
                    .rev()
                    .nth(1)
                    .context("no file name")?;
                ensure!(name.ends_with(".toml"), "not a file: {name}");
                fs::write(
                    machines.at(machine).join(name),
                    machines.replaced(&block.text),
                )?;
                files += 1;
            }
            "sh" => {
                for line in block.commands() {
                    let line = machines.replaced(&line);
                    if line.starts_with("mesh --") {
                        let exec = machines.shell(machine, &format!("exec {line}"))?;
                        let mut node = Process::spawn(exec)?;
                        // The page quotes the log line of a connected agent.
                        ensure!(
                            section.contains("It logs `connected to a proxy`"),
                            "the page does not quote the log line"
                        );
                        let agent = machine == "private";
                        node.wait_for_log(if agent {
                            "connected to a proxy"
                        } else {
                            "proxy started"
                        })?;
                        nodes.push(node);
                    } else if let Some((server, _)) = line.split_once(" &") {
                        let exec = machines.shell(machine, &format!("exec {server}"))?;
                        servers.push(Daemon::start(exec, machines.web)?);
                    } else if line.starts_with("ssh ") && !line.contains("mkdir") {
                        // An interactive shell, which starts in the machine's directory.
                        let output = run_fed(&mut machines.shell(machine, &line)?, |stdin| {
                            stdin.write_all(b"pwd\nexit 7\n")
                        })?;
                        assert_eq!(output.code(), Some(7), "{line}: {}", output.stderr);
                        let there = machines.at("private");
                        assert_eq!(
                            output.text().trim(),
                            there.to_str().context("the path is not UTF-8")?,
                            "{line}"
                        );
                        users += 1;
                    } else {
                        let output = machines.must(machine, &line)?.text();
                        if line.starts_with("curl ") {
                            // A listing of the home directory would expose the agent's key.
                            assert_eq!(output, "hello\n", "{line}");
                            users += 1;
                        }
                    }
                }
            }
            other => bail!("unsupported block language `{other}`"),
        }
    }
    assert_eq!((files, nodes.len(), servers.len(), users), (1, 2, 1, 3));
    for mut node in nodes.into_iter().rev() {
        node.signal("TERM")?;
        assert!(node.wait()?.success(), "{}", node.log());
    }
    Ok(())
}

/// Runs the blocks in one shell, in a directory that has the program where a build leaves it.
#[test]
fn the_readme_runs_a_proxy_and_an_agent() -> Result {
    let readme = document("README.md")?;
    let section = section(&readme, "## Run a proxy and an agent")?;
    ensure!(section.contains("`kill $(jobs -p)` stops"), "{section}");
    let mut script = "trap 'kill $(jobs -p); wait' EXIT\n".to_owned();
    let mut expected = String::new();
    for block in blocks(section) {
        match block.language {
            "toml" => {
                let first_line = block.text.lines().next().unwrap_or_default();
                let file = first_line.strip_prefix("# ").context("no file name")?;
                script += &format!("cat >{file} <<'END'\n{}END\n", block.text);
            }
            "sh" if block.before.contains("logs `connected to a proxy`") => {
                script += "until grep -q 'connected to a proxy' \"$TMPDIR/log\" && ss -Hltn | grep -q :8000; do\n\
                    test $(jobs -pr | wc -l) = 3; sleep 0.1\n\
                    done\n";
                script += &format!("{{\n{}}} >\"$TMPDIR/output\"\n", block.text);
            }
            "sh" => script += &format!("{{\n{}}} >>\"$TMPDIR/log\" 2>&1\n", block.text),
            "text" => expected = block.text,
            _ => {}
        }
    }
    let dir = tempfile::tempdir()?;
    fs::create_dir_all(dir.path().join("target/debug"))?;
    std::os::unix::fs::symlink(binary::path()?, dir.path().join("target/debug/node"))?;
    let mut shell = command("bash")?;
    shell.current_dir(dir.path()).env("TMPDIR", dir.path());
    let finished = run(shell.args(["-eo", "pipefail", "-c", &script]))?;
    let log = fs::read_to_string(dir.path().join("log"))?;
    finished.must().context(log)?;
    assert_eq!(fs::read_to_string(dir.path().join("output"))?, expected);
    ensure!(expected.starts_with("hello\nmesh_"), "{expected}");
    Ok(())
}

fn start_demo(dir: &Path) -> Result<Process> {
    let mut demo = Process::start(dir, &["demo"])?;
    demo.wait_for_log("Ctrl-C ends it.")?;
    Ok(demo)
}

/// Checks that the demo exits successfully after `signal`, and removes its files.
fn stop_demo(mut demo: Process, signal: &str) -> Result {
    let shown = demo.log();
    let files = shown
        .lines()
        .find_map(|line| line.trim().strip_prefix("files        "))
        .and_then(|line| line.split(' ').next())
        .context("no directory")?;
    assert!(Path::new(files).exists(), "{files}");
    demo.signal(signal)?;
    let status = demo.wait()?;
    assert!(status.success(), "{status}: {}", demo.log());
    assert!(!Path::new(files).exists(), "{files}");
    Ok(())
}

#[test]
fn demo_matches_readme() -> Result {
    let readme = document("README.md")?;
    let blocks = blocks(section(&readme, "## Try it")?);
    let commands: Vec<_> = blocks.iter().map(Block::commands).collect();
    let [demo, tests] = &commands[..] else {
        bail!("other blocks: {blocks:?}")
    };
    let page = document("docs/start/demo.md")?;
    let requests = self::blocks(section(&page, "## Requests")?);
    let curls: Vec<_> = requests.iter().flat_map(Block::commands).collect();
    // The README's commands match the alias.
    assert_eq!(demo[..], ["cargo demo"]);
    let config: toml::Table = toml::from_str(&document(".cargo/config.toml")?)?;
    let alias = config["alias"]["demo"].as_array().context("no alias")?;
    let alias: Vec<_> = alias.iter().filter_map(toml::Value::as_str).collect();
    assert_eq!(alias.join(" "), "run --locked --package node -- demo");
    assert_eq!(tests[..], ["cargo test"]);

    let dir = tempfile::tempdir()?;
    let demo = start_demo(dir.path())?;
    let shown = demo.log();
    let printed: Vec<_> = shown
        .lines()
        .map(str::trim)
        .filter(|line| line.starts_with("curl "))
        .collect();
    assert_eq!(
        printed[..],
        curls[..],
        "the demo's commands differ from those of docs/start/demo.md"
    );
    let run_curl = |line: &str| run(command("sh")?.current_dir(dir.path()).args(["-c", line]));
    let [site, index, hello, large, unknown_agent] = printed[..] else {
        bail!("{printed:?}")
    };
    let index = run_curl(index)?.must()?.text();
    assert_eq!(run_curl(site)?.must()?.text(), index);
    assert!(
        index.contains("This page is served by a file server"),
        "{index}"
    );
    assert_eq!(
        run_curl(hello)?.must()?.text(),
        "Hello from behind the agent.\n"
    );
    let size = " --write-out '%{http_code} %{size_download}'";
    assert_eq!(
        run_curl(&format!("{large}{size}"))?.must()?.text(),
        "200 8388608"
    );
    let unknown_agent = run_curl(unknown_agent)?.must()?.text().to_lowercase();
    assert!(
        unknown_agent.starts_with("http/1.1 502 "),
        "{unknown_agent}"
    );
    assert!(
        unknown_agent.contains("\r\nx-mesh-error: no_agent\r\n"),
        "{unknown_agent}"
    );
    assert!(
        unknown_agent.contains("\r\n\r\nno_agent: "),
        "{unknown_agent}"
    );

    // The printed command shares a port, here that of the file server.
    let line = shown
        .lines()
        .find(|line| line.contains(" share 3000 "))
        .context("no share")?;
    let mut shell = command("sh")?;
    shell.args(["-c", &format!("exec {}", line.replace(" 3000 ", " 8125 "))]);
    let mut share = Process::spawn(shell)?;
    share.wait_for_log("http://laptop.localhost:8126 leads to 127.0.0.1:8125")?;
    assert_eq!(
        run_curl("curl http://laptop.localhost:8126/")?
            .must()?
            .text(),
        index
    );
    assert!(!share.log().contains("expires"), "{}", share.log());
    share.signal("INT")?;
    assert!(share.wait()?.success(), "{}", share.log());

    stop_demo(demo, "INT")
}

#[test]
fn demo_removes_its_files_after_sigterm() -> Result {
    let dir = tempfile::tempdir()?;
    stop_demo(start_demo(dir.path())?, "TERM")
}

#[test]
fn certificate_commands_of_operations() -> Result {
    let page = document("docs/reference/certificates.md")?;
    let machines = Machines::new()?;
    machines.must("own", "mesh certs init --cluster example.com --dir certs")?;
    machines.must("own", "mesh certs issue proxy proxy-1 --dir certs")?;
    let blocks = blocks(section(&page, "## Issuing a certificate")?);
    let commands: Vec<_> = blocks.iter().flat_map(Block::commands).collect();
    assert_eq!(commands.len(), 3, "{commands:?}");
    for line in commands {
        machines.must("own", &line)?;
    }
    let output = machines
        .must("own", "mesh certs show --json certs/a1.pem")?
        .text();
    let output: serde_json::Value = serde_json::from_str(&output)?;
    assert_eq!(output[0]["uri"][0], "spiffe://example.com/agent/a1");
    Ok(())
}

#[test]
fn agent_without_config_file() -> Result {
    let config = document("docs/reference/config.md")?;
    let layers = section(&config, "## Layers")?;
    let [block] = &blocks(layers)[..] else {
        bail!("other blocks: {layers}")
    };
    let [line] = &block.commands()[..] else {
        bail!("other commands: {block:?}")
    };
    let mesh = Fleet::pair()?.start_pair(&["kind = \"http\"".into()], &[])?;
    let node = binary::path()?;
    let line = line
        .replace("mesh --role", &format!("exec {} --role", node.display()))
        .replace("proxy.example.com:7443", &mesh.proxies[0].quic.to_string());
    let mut shell = command("sh")?;
    shell.current_dir(mesh.dir()).args(["-c", &line]);
    // This is a second instance of the agent `a1`; the newest instance is used.
    let mut agent = Process::spawn(shell)?;
    agent.wait_for_log("connected to a proxy")?;
    agent.signal("TERM")?;
    assert!(agent.wait()?.success(), "{}", agent.log());
    Ok(())
}
