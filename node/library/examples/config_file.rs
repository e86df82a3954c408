//! Runs the node of a config file, reloads it on SIGHUP, and shuts it down on Ctrl-C.

#![allow(clippy::print_stderr, reason = "the program has no log")]

use std::error::Error;

use mesh_tunnel::app::{self, Parts};
use mesh_tunnel::config::{self, Sources};
use tokio::signal::unix::{SignalKind, signal};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let file = std::env::args_os().nth(1).ok_or("name a config file")?;
    let sources = Sources {
        file: Some(file.into()),
        ..Sources::default()
    };
    let mut hangups = signal(SignalKind::hangup())?;
    let mut interrupts = signal(SignalKind::interrupt())?;
    let settings = config::load(&sources)?.into_settings();
    let node = app::start(settings, Parts::current()).await?;
    loop {
        tokio::select! {
            _ = hangups.recv() => {}
            _ = interrupts.recv() => break,
        }
        match node.reload(&sources) {
            Ok(reloaded) => eprintln!("{reloaded:?}"),
            Err(error) => eprintln!("only removals of access apply: {error}"),
        }
    }
    node.shutdown().await;
    Ok(())
}
