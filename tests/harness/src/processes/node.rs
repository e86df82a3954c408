//! The builder of a node's config and process.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use certs::Kind;

use super::Fleet;
use crate::binary::{self, Process};
use crate::netns::Namespace;
use crate::{Result, access};

/// A node also reloads files that were written less than 20 ms before its start.
const FILE_AGE: Duration = Duration::from_millis(30);

/// The config of a node of a [`Fleet`]. Its parts are written in the order of the calls.
#[must_use]
pub struct NodeBuilder<'a> {
    fleet: &'a Fleet,
    kind: Kind,
    name: String,
    /// The name of the node's files, without the extensions.
    stem: String,
    is_joined: bool,
    root: String,
    tls: String,
    /// The name of each table and its lines. The text of [`Self::text`] has an empty name.
    tables: Vec<(&'static str, String)>,
    host: Option<&'a Namespace>,
}

impl<'a> NodeBuilder<'a> {
    pub(super) fn new(fleet: &'a Fleet, kind: Kind, name: &str) -> Self {
        Self {
            fleet,
            kind,
            name: name.to_owned(),
            stem: name.to_owned(),
            is_joined: false,
            root: String::new(),
            tls: String::new(),
            tables: Vec::new(),
            host: None,
        }
    }

    /// Adds lines before the first table.
    pub fn root(mut self, lines: &str) -> Self {
        push_lines(&mut self.root, lines);
        self
    }

    /// Adds lines to `[tls]`, which is the first table.
    pub fn tls(mut self, lines: &str) -> Self {
        push_lines(&mut self.tls, lines);
        self
    }

    /// Adds lines to a table, and moves it to the end. The last lines of a table may begin other tables.
    pub fn table(mut self, name: &'static str, lines: &str) -> Self {
        let at = self.tables.iter().position(|(other, _)| *other == name);
        let mut text = at.map_or_else(|| format!("[{name}]\n"), |at| self.tables.remove(at).1);
        push_lines(&mut text, lines);
        self.tables.push((name, text));
        self
    }

    /// Adds any text to the end, such as `[[ingress]]` tables.
    pub fn text(mut self, lines: &str) -> Self {
        let mut text = String::new();
        push_lines(&mut text, lines);
        self.tables.push(("", text));
        self
    }

    /// Sets the key `listen` of a table, such as `admin`.
    pub fn listen(self, table: &'static str, address: SocketAddr) -> Self {
        self.table(table, &format!("listen = \"{address}\""))
    }

    /// Sets a key to a list of addresses.
    pub fn addresses(self, table: &'static str, key: &str, addresses: &[SocketAddr]) -> Self {
        let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        self.table(table, &format!("{key} = {addresses:?}"))
    }

    /// Adds an ingress of a kind such as `http`. A following [`Self::text`] may add keys to it.
    pub fn ingress(self, kind: &str, listen: SocketAddr) -> Self {
        self.text(&format!(
            "[[ingress]]\nkind = \"{kind}\"\nlisten = \"{listen}\""
        ))
    }

    /// Gives a proxy a state directory of its own, `state-NAME`.
    pub fn state_dir(self) -> Self {
        let line = format!("state_dir = \"state-{}\"", self.name);
        self.table("proxy", &line)
    }

    /// Uses `STEM.toml`, `STEM.pem` and `STEM.key`. The test writes the last two.
    pub fn files(mut self, stem: &str) -> Self {
        stem.clone_into(&mut self.stem);
        self
    }

    /// Takes the role and the certificate from `--join NAME.join`, which the test writes.
    pub fn joined(mut self) -> Self {
        self.is_joined = true;
        self
    }

    /// Runs the node in a network namespace.
    pub fn on(mut self, host: &'a Namespace) -> Self {
        self.host = Some(host);
        self
    }

    /// Returns the text of the config. A proxy admits everyone, [unless the test decides](access::unless_decided).
    #[must_use]
    pub fn config(&self) -> String {
        let Self {
            kind,
            stem,
            root,
            tls,
            ..
        } = self;
        let at = self.fleet.prefix;
        let mut config = if self.is_joined {
            root.clone()
        } else {
            format!(
                "role = \"{kind}\"\n{root}\
                 [tls]\nca = \"{at}ca.pem\"\ncert = \"{at}{stem}.pem\"\nkey = \"{at}{stem}.key\"\n{tls}"
            )
        };
        config.extend(self.tables.iter().map(|(_, text)| text.as_str()));
        if *kind == Kind::Proxy {
            config += access::unless_decided(&config);
        }
        config
    }

    /// Writes the config, and returns the name of its file. Issues the node's certificate if there is none.
    pub fn write(&self) -> Result<String> {
        let Self { fleet, stem, .. } = self;
        let certificate = fleet.dir().join(format!("{}{stem}.pem", fleet.prefix));
        if !self.is_joined && !certificate.exists() {
            fleet.issue(self.kind, &self.name)?;
        }
        let file = format!("{stem}.toml");
        fleet.write(&file, &self.config())?;
        Ok(file)
    }

    /// Writes the config, and returns the command that starts the node.
    pub fn command(&self) -> Result<Command> {
        let mut command = binary::command(self.fleet.dir(), &["--config", &self.write()?])?;
        if self.is_joined {
            command.args(["--join", &format!("{}.join", self.stem)]);
        }
        #[expect(clippy::disallowed_methods, reason = "the times of files are real")]
        std::thread::sleep(FILE_AGE);
        Ok(match self.host {
            Some(host) => host.moved(&command),
            None => command,
        })
    }

    /// Starts the node, and waits until it has started. The error contains its log.
    pub fn start(&self) -> Result<Process> {
        self.start_when(&format!("{} started", self.kind))
    }

    /// Starts an agent, and waits until it is connected to a proxy.
    pub fn connect(&self) -> Result<Process> {
        self.start_when("connected to a proxy")
    }

    fn start_when(&self, logged: &str) -> Result<Process> {
        let mut process = Process::spawn(self.command()?)?;
        process.wait_for_log(logged)?;
        Ok(process)
    }
}

fn push_lines(text: &mut String, lines: &str) {
    text.push_str(lines);
    if !lines.is_empty() && !lines.ends_with('\n') {
        text.push('\n');
    }
}
