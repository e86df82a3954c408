//! Chromium without a window, controlled over its DevTools protocol.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context as _, bail};
use data_encoding::BASE64;
use futures_util::{SinkExt as _, StreamExt as _};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream, connect_async};

use crate::Result;
use crate::probe::PATIENCE;
use crate::programs::{Daemon, command, run};

/// Chromium writes this text and the address of its DevTools when it is ready.
const READY: &str = "DevTools listening on ";

/// The options of Chromium, which also prevent connections to other hosts.
const ARGS: [&str; 8] = [
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--remote-debugging-port=0",
];

/// A browser with one page.
pub struct Browser {
    socket: WebSocketStream<MaybeTlsStream<TcpStream>>,
    /// The session of the page on the shared socket.
    session: Option<String>,
    calls: u64,
    complaints: Vec<String>,
    // Dropped in this order: the process must exit before its profile is deleted.
    _process: Daemon,
    _profile: Profile,
}

/// The directory of the browser's files. Its child processes may write to it for a moment after the browser has
/// exited, so that deleting it is retried.
struct Profile(TempDir);

impl Drop for Profile {
    #[expect(clippy::disallowed_methods, reason = "nothing is awaited in a drop")]
    fn drop(&mut self) {
        let started = Instant::now();
        while self.0.path().exists() && started.elapsed() < PATIENCE {
            if fs::remove_dir_all(self.0.path()).is_err() {
                thread::sleep(Duration::from_millis(10));
            }
        }
    }
}

impl Browser {
    /// Starts the browser, and opens `url` in a window of this size.
    ///
    /// # Errors
    /// If Chromium is not installed or does not start.
    pub async fn open(url: &str, width: u32, height: u32) -> Result<Self> {
        let mut browser = Self::start(&[], width, height).await?;
        browser.call("Page.navigate", json!({"url": url})).await?;
        Ok(browser)
    }

    /// Starts the browser with further options, and an empty page in a window of this size.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub async fn start(options: &[&str], width: u32, height: u32) -> Result<Self> {
        let profile = Profile(tempfile::Builder::new().prefix("mesh-browser-").tempdir()?);
        let path = profile.0.path();
        let mut chromium = command("chromium")?;
        chromium
            .args(ARGS)
            .args(options)
            .arg(format!("--user-data-dir={}", path.display()))
            // Otherwise, Chromium leaves a directory in the system's TMPDIR.
            .env("TMPDIR", path);
        if run(command("id")?.arg("-u"))?.must()?.text().trim() == "0" {
            // The sandbox does not work for root.
            chromium.arg("--no-sandbox");
        }
        let process = Daemon::start_when(chromium, READY)?;
        let log = process.log();
        let (_, address) = log.split_once(READY).context("no address")?;
        let address = address.lines().next().unwrap_or_default().trim();
        let (socket, _) = connect_async(address).await?;
        let mut browser = Self {
            socket,
            session: None,
            calls: 0,
            complaints: Vec::new(),
            _process: process,
            _profile: profile,
        };
        let target = browser
            .call("Target.createTarget", json!({"url": "about:blank"}))
            .await?;
        let attached = browser
            .call(
                "Target.attachToTarget",
                json!({"targetId": target["targetId"], "flatten": true}),
            )
            .await?;
        browser.session = attached["sessionId"].as_str().map(ToOwned::to_owned);
        for domain in ["Log.enable", "Runtime.enable", "Page.enable"] {
            browser.call(domain, json!({})).await?;
        }
        let size =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        browser
            .call("Emulation.setDeviceMetricsOverride", size)
            .await?;
        Ok(browser)
    }

    /// Calls a method of the DevTools protocol.
    ///
    /// # Errors
    /// If the browser returns an error, or does not respond.
    pub async fn call(&mut self, method: &str, params: Value) -> Result<Value> {
        self.calls += 1;
        let id = self.calls;
        let mut call = json!({"id": id, "method": method, "params": params});
        if let Some(session) = &self.session {
            call["sessionId"] = json!(session);
        }
        self.socket.send(Message::text(call.to_string())).await?;
        let response = async {
            loop {
                let Some(message) = self.socket.next().await else {
                    bail!("the browser closed the connection");
                };
                let Message::Text(text) = message? else {
                    continue;
                };
                let message: Value = serde_json::from_str(&text)?;
                if message["id"] == id {
                    return Ok(message);
                }
                self.complaints.extend(complaint(&message));
            }
        };
        let mut response = tokio::time::timeout(PATIENCE, response)
            .await
            .with_context(|| format!("no response to {method}"))??;
        if let Some(error) = response.get("error") {
            bail!("{method}: {error}");
        }
        Ok(response["result"].take())
    }

    /// Evaluates an expression in the page.
    ///
    /// # Errors
    /// If it throws.
    pub async fn value(&mut self, expression: &str) -> Result<Value> {
        let params = json!({"expression": expression, "awaitPromise": true, "returnByValue": true});
        let mut response = self.call("Runtime.evaluate", params).await?;
        if let Some(thrown) = response.get("exceptionDetails") {
            bail!("{expression}: {thrown}");
        }
        Ok(response["result"]["value"].take())
    }

    /// Opens `url`, and waits until the page has loaded.
    ///
    /// # Errors
    /// If the page cannot be loaded.
    pub async fn visit(&mut self, url: &str) -> Result {
        self.value("window.isPreviousPage = true").await?;
        let navigation = self.call("Page.navigate", json!({"url": url})).await?;
        if let Some(error) = navigation.get("errorText") {
            bail!("{url}: {error}");
        }
        self.until("!window.isPreviousPage && document.readyState == 'complete'")
            .await
    }

    /// Waits until an expression is truthy. It may throw before that, and the page may change.
    ///
    /// # Errors
    /// After [`PATIENCE`]. The error contains the text of the page.
    pub async fn until(&mut self, condition: &str) -> Result {
        let started = Instant::now();
        loop {
            let result = self.value(&format!("Boolean({condition})")).await;
            if matches!(result, Ok(Value::Bool(true))) {
                return Ok(());
            }
            if started.elapsed() > PATIENCE {
                let text = self.text("body").await?;
                bail!("{condition}: {result:?}\n{text}\n{:?}", self.complaints);
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Returns the text of the first element that matches a selector; empty if there is no visible one.
    ///
    /// # Errors
    /// If the browser does not respond.
    pub async fn text(&mut self, selector: &str) -> Result<String> {
        let expression = format!(
            "(found => found?.checkVisibility() ? found.innerText : '')(document.querySelector({}))",
            json!(selector)
        );
        let text = self.value(&expression).await?;
        Ok(text.as_str().unwrap_or_default().to_owned())
    }

    /// Waits until the text of an element contains `part`, and returns the whole text.
    ///
    /// # Errors
    /// After [`PATIENCE`]. The error contains the current text.
    pub async fn wait_for(&mut self, selector: &str, part: &str) -> Result<String> {
        let started = Instant::now();
        loop {
            let text = self.text(selector).await?;
            if text.contains(part) {
                return Ok(text);
            }
            if started.elapsed() > PATIENCE {
                bail!(
                    "{selector} does not contain `{part}`, but:\n{text}\n{:?}",
                    self.complaints
                );
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Presses a key, such as `/` or `Enter`.
    ///
    /// # Errors
    /// If the browser does not respond.
    pub async fn press(&mut self, key: &str) -> Result {
        let text = match key {
            "Enter" => "\r",
            _ if key.chars().count() == 1 => key,
            _ => "",
        };
        let down = if text.is_empty() {
            "rawKeyDown"
        } else {
            "keyDown"
        };
        let params = json!({"type": down, "key": key, "code": key, "text": text, "windowsVirtualKeyCode": virtual_key(key)});
        self.call("Input.dispatchKeyEvent", params).await?;
        let params = json!({"type": "keyUp", "key": key, "code": key, "windowsVirtualKeyCode": virtual_key(key)});
        self.call("Input.dispatchKeyEvent", params).await?;
        Ok(())
    }

    /// Inserts a text into the element that has the focus.
    ///
    /// # Errors
    /// If the browser does not respond.
    pub async fn write(&mut self, text: &str) -> Result {
        self.call("Input.insertText", json!({"text": text})).await?;
        Ok(())
    }

    /// Saves the window as `NAME-light.png` and `NAME-dark.png` in [`pictures_directory`], if there is one.
    ///
    /// # Errors
    /// If the browser returns no picture, or a file cannot be written.
    pub async fn save_pictures(&mut self, name: &str) -> Result {
        let Some(directory) = pictures_directory() else {
            return Ok(());
        };
        self.value("document.activeElement.blur()").await?;
        for scheme in ["light", "dark"] {
            fs::write(
                directory.join(format!("{name}-{scheme}.png")),
                self.picture(scheme).await?,
            )?;
        }
        Ok(())
    }

    async fn picture(&mut self, scheme: &str) -> Result<Vec<u8>> {
        let features = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        self.call("Emulation.setEmulatedMedia", features).await?;
        let png = self
            .call("Page.captureScreenshot", json!({"format": "png"}))
            .await?;
        Ok(BASE64.decode(png["data"].as_str().context("no picture")?.as_bytes())?)
    }

    /// Returns the errors and warnings that the browser reported until the last call: those of scripts, of the
    /// network and of the content security policy, and all output to the console.
    #[must_use]
    pub fn complaints(&self) -> &[String] {
        &self.complaints
    }
}

/// Returns the directory that `MESH_PICTURES` names, from the root of the repository.
#[must_use]
pub fn pictures_directory() -> Option<PathBuf> {
    let repository = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    Some(repository.join(std::env::var_os("MESH_PICTURES")?))
}

/// Returns the Windows virtual-key code, which Chromium needs for keys without a text.
fn virtual_key(key: &str) -> u32 {
    match key {
        "Tab" => 9,
        "Enter" => 13,
        "Escape" => 27,
        "ArrowUp" => 38,
        "ArrowDown" => 40,
        _ => 0,
    }
}

fn complaint(event: &Value) -> Option<String> {
    let params = &event["params"];
    match event["method"].as_str()? {
        "Runtime.exceptionThrown" => Some(params["exceptionDetails"].to_string()),
        "Runtime.consoleAPICalled" => Some(params["args"].to_string()),
        "Log.entryAdded" => Some(params["entry"].to_string()),
        _ => None,
    }
}
