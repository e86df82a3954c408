//! A person's home directory, and the commands that run in it.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use tempfile::TempDir;

use super::{HttpProxy, browser, wait_for};
use crate::binary::{self, Process};
use crate::ports::free_port;
use crate::probe::PATIENCE;
use crate::{Result, programs};

/// The file with the authorities of HTTPS.
const TRUSTED: &str = "trusted.pem";

/// An empty home directory, with a `$BROWSER` that only records its arguments.
pub struct Laptop {
    home: TempDir,
    http_proxy: Option<HttpProxy>,
}

impl Laptop {
    /// Creates the directory.
    pub fn new() -> Result<Self> {
        let laptop = Self {
            home: tempfile::Builder::new().prefix("mesh-laptop-").tempdir()?,
            http_proxy: None,
        };
        // A child writes the script. If this process did, a fork in another test could inherit the open file, and
        // the kernel would refuse to execute it.
        let script = "#!/bin/sh\nprintf '%s\\n' \"$*\" >>\"$HOME/opened\"\n";
        let install = r#"printf %s "$0" >browser && chmod +x browser"#;
        let mut shell = programs::command("sh")?;
        shell.args(["-c", install, script]);
        programs::must_finish(shell.current_dir(laptop.home()))?;
        // So that no fallback of the command opens a real browser.
        symlink("browser", laptop.home().join("xdg-open"))?;
        laptop.trust("")?;
        Ok(laptop)
    }

    /// Returns a laptop that trusts this authority, and reaches [`super::LOCAL_CLUSTER`] through an HTTP proxy.
    pub fn with_https(ca_pem: &str) -> Result<Self> {
        let laptop = Self {
            http_proxy: Some(HttpProxy::start()?),
            ..Self::new()?
        };
        laptop.trust(ca_pem)?;
        Ok(laptop)
    }

    /// The directory, in which commands also run.
    #[must_use]
    pub fn home(&self) -> &Path {
        self.home.path()
    }

    /// Writes a file in the directory.
    pub fn write(&self, name: &str, text: &str) -> Result {
        Ok(fs::write(self.home().join(name), text)?)
    }

    /// Makes this the only authority of HTTPS, for commands and for the browser.
    pub fn trust(&self, ca_pem: &str) -> Result {
        self.write(TRUSTED, ca_pem)
    }

    /// Returns the content of the login to a cluster.
    #[must_use]
    pub fn stored(&self, cluster: &str) -> Option<String> {
        let file = format!(".config/mesh/logins/{cluster}.join");
        fs::read_to_string(self.home().join(file)).ok()
    }

    /// Returns the arguments of each start of `$BROWSER`.
    #[must_use]
    pub fn opened(&self) -> Vec<String> {
        let text = fs::read_to_string(self.home().join("opened")).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    /// Returns `mesh LINE` with a clean environment. `line` is split at spaces.
    pub fn command(&self, line: &str) -> Result<Command> {
        let (mut command, home) = (binary::program()?, self.home());
        command
            .args(line.split_whitespace())
            .current_dir(home)
            .env_clear()
            .env("HOME", home)
            .env("PATH", home)
            .env("BROWSER", home.join("browser"))
            .env("SSL_CERT_FILE", home.join(TRUSTED))
            .envs(self.http_proxy.iter().map(|it| ("HTTPS_PROXY", it.url())));
        crate::wall_clock::apply(&mut command);
        Ok(command)
    }

    /// Starts `mesh LINE`.
    pub fn begin(&self, line: &str) -> Result<Login> {
        let process = Process::spawn(self.command(line)?)?;
        Ok(Login { process })
    }

    /// Runs `mesh LINE` until it exits.
    pub fn run(&self, line: &str) -> Result<Outcome> {
        self.begin(line)?.finish()
    }

    /// Runs `mesh LINE`, which must exit with `code` and print `expected`. Returns all output.
    pub fn mesh(&self, line: &str, code: i32, expected: &str) -> Result<String> {
        let outcome = self.run(line)?;
        let checked = outcome.expect(code, expected);
        checked.with_context(|| format!("mesh {line}"))?;
        Ok(outcome.output)
    }

    /// Runs `mesh LINE`, and visits the URL that it prints, unless it exits before.
    pub fn login(&self, line: &str) -> Result<Outcome> {
        self.complete(self.begin(line)?)
    }

    /// As [`Self::login`], for a command that runs already.
    pub fn complete(&self, mut login: Login) -> Result<Outcome> {
        let Some(url) = login.url_unless_exited()? else {
            return login.finish();
        };
        let trusted = fs::read_to_string(self.home().join(TRUSTED))?;
        let page = browser::visit_trusting(&url, &trusted);
        let page = page.with_context(|| login.process.log())?.text;
        let outcome = login.finish().with_context(|| page.clone())?;
        Ok(Outcome { page, ..outcome })
    }

    /// Starts `mesh forward` to `AGENT/TARGET`, and waits until it listens.
    pub fn forward(&self, target: &str) -> Result<Forward> {
        let address = free_port()?;
        let line = format!("forward --json {}:{target}", address.port());
        let mut process = self.begin(&line)?.process;
        process.wait_for_log(r#""event":"ready""#)?;
        Ok(Forward { address, process })
    }
}

/// A running command.
pub struct Login {
    /// Its process.
    pub process: Process,
}

impl Login {
    /// Waits for the first line that has only a URL.
    pub fn url(&mut self) -> Result<String> {
        let url = self.url_unless_exited()?;
        url.with_context(|| format!("exited without a URL:\n{}", self.process.log()))
    }

    fn url_unless_exited(&mut self) -> Result<Option<String>> {
        let is_url = |line: &&str| {
            (line.starts_with("http://") || line.starts_with("https://")) && !line.contains(' ')
        };
        let found = wait_for("a URL", || {
            let has_exited = !matches!(self.process.try_wait(), Ok(None));
            let log = self.process.log();
            let url = log.lines().map(str::trim).find(is_url);
            (has_exited || url.is_some()).then(|| url.map(str::to_owned))
        });
        found.with_context(|| self.process.log())
    }

    /// Waits until the command exits.
    pub fn finish(mut self) -> Result<Outcome> {
        Ok(Outcome {
            code: self.process.wait()?.code(),
            output: self.process.log(),
            page: String::new(),
        })
    }
}

/// The result of a command.
#[derive(Debug)]
pub struct Outcome {
    /// The exit code.
    pub code: Option<i32>,
    /// Standard output and standard error.
    pub output: String,
    /// The browser's last page.
    pub page: String,
}

impl Outcome {
    /// Checks the exit code, and that the output contains `text`.
    pub fn expect(&self, code: i32, text: &str) -> Result<&Self> {
        ensure!(
            self.code == Some(code) && self.output.contains(text),
            "expected the exit code {code} and `{text}`, got {:?}:\n{}",
            self.code,
            self.output
        );
        Ok(self)
    }
}

/// A running `mesh forward` to an echo service.
pub struct Forward {
    /// Its port.
    pub address: SocketAddr,
    /// Its process, which prints JSON.
    pub process: Process,
}

impl Forward {
    /// Checks that a new connection reaches the service.
    pub fn echoes(&self) -> Result {
        self.connect().map(drop)
    }

    /// Returns a connection that has reached the service. Its reads time out after [`PATIENCE`].
    pub fn connect(&self) -> Result<TcpStream> {
        let echo = || {
            let (mut stream, mut back) = (TcpStream::connect(self.address)?, [0; 4]);
            stream.set_read_timeout(Some(PATIENCE))?;
            stream.write_all(b"ping")?;
            stream.read_exact(&mut back)?;
            ensure!(back == *b"ping", "received {back:?}");
            Ok(stream)
        };
        echo().with_context(|| self.process.log())
    }
}
