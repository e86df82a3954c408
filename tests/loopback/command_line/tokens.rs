//! `--token-file` and `MESH_TOKEN_FILE` accept a file with only the token, or the node's tokens file.

use anyhow::ensure;
use mesh_harness::command_line::{checked, proxy_config};
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::{Result, binary};

#[test]
fn clients_accept_the_tokens_file_of_the_node() -> Result {
    const TOKEN: &str = "an-admin-token-of-some-length";
    let fleet = Fleet::new(1, 1)?;
    let admin = free_port()?;
    // The last token contains a colon and is sent as a whole.
    let tokens = format!("# who\nroot:{TOKEN}\ncolon:{TOKEN}:{TOKEN}\n");
    std::fs::write(fleet.dir().join("tokens"), &tokens)?;
    let more = format!("[admin]\nlisten = \"{admin}\"\nauth = {{ tokens_file = \"tokens\" }}\n");
    let mut proxy = fleet.spawn("proxy", &proxy_config(&fleet, "0s", "5s", &more))?;
    proxy.wait_for_log("proxy started")?;
    let status = |flag: Option<&str>, variable: Option<&str>, code: i32| {
        let mut command = binary::program()?;
        command
            .args(["status", "--admin", &format!("http://{admin}")])
            .current_dir(fleet.dir());
        if let Some(file) = flag {
            command.args(["--token-file", file]);
        }
        if let Some(file) = variable {
            command.env("MESH_TOKEN_FILE", file);
        }
        checked(&command.output()?, code)
    };
    let write = |text: &str| std::fs::write(fleet.dir().join("token"), text);
    for text in [
        format!("{TOKEN}\n"),
        format!("\u{feff}{TOKEN}\r\n"),
        format!("root:{TOKEN}\n"),
        format!("{TOKEN}:{TOKEN}"),
        format!("\"{TOKEN}\""),
        tokens,
    ] {
        write(&text)?;
        let (shown, _) = status(Some("token"), None, 0)?;
        ensure!(shown.contains("proxy-1"), "{text}: {shown}");
        status(None, Some("token"), 0)?;
    }
    // The flag overrides the variable.
    status(Some("token"), Some("nowhere"), 0)?;
    let (_, error) = status(None, None, 1)?;
    ensure!(error.contains("401"), "{error}");
    for (text, expected) in [
        (
            format!("\n{TOKEN}\u{a0}{TOKEN}"),
            "line 2: the token has a character that a header cannot carry",
        ),
        (String::new(), "line 1: there is no token in the file"),
    ] {
        write(&text)?;
        let (_, error) = status(None, Some("token"), 2)?;
        let expected = format!("MESH_TOKEN_FILE token: {expected}");
        ensure!(error.contains(&expected), "{text}: {error}");
        ensure!(!error.contains(TOKEN), "{error}");
    }
    let (_, error) = status(Some("nowhere"), None, 2)?;
    ensure!(
        error.contains("--token-file nowhere: does not exist"),
        "{error}"
    );
    Ok(())
}
