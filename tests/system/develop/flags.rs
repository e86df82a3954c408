//! The lasting flag of an identity, and sessions that share it.

use mesh_harness::Result;

use super::staging::{A1, Staging};
use super::support::DEV;

const FILES: &str = "~/.local/state/mesh/flags/*";

#[test]
fn flag_lasts_until_its_user_replaces_it() -> Result {
    let staging = Staging::start()?;
    let laptop = &staging.office.laptop;
    let call = |flag: &str| staging.curl(&format!("-H 'X-Mesh-Session: {flag}' {A1}"));
    let first = laptop.sh(DEV, "mesh session flag")?;
    assert_eq!(laptop.sh(DEV, &format!("stat -c %a {FILES}"))?, "600");
    // The agent rejects an intercept that has ended, and must not mistake the next one for it.
    for _ in 0..2 {
        let _alice = staging.developer("alice", "a1/web --intercept 3001")?;
        assert_eq!(call(&first)?, "alice");
        laptop.sh(DEV, "mesh session close")?;
    }

    let second = laptop.sh(DEV, "mesh session flag --replace")?;
    let _alice = staging.developer("alice", "a1/web --intercept 3001")?;
    assert_eq!(call(&first)?, "original");
    assert_eq!(call(&second)?, "alice");

    laptop.sh(DEV, &format!("echo bob-aaaaaaaa | tee {FILES}"))?;
    laptop.exits(DEV, "mesh session flag", 1, "mesh session flag --replace")?;
    laptop.exits(
        DEV,
        "mesh session flag --replace",
        0,
        "still uses a previous flag",
    )
}

#[test]
fn sessions_with_one_flag_end_and_fail_separately() -> Result {
    let staging = Staging::start()?;
    let laptop = &staging.office.laptop;
    let older = staging.developer("alice", "a1/web --intercept 3001")?;
    let request = format!("{} {A1}", older.header()?);
    // As on a second machine with a copy of the flag.
    laptop.sh(
        DEV,
        &format!("mkdir -p ~/other/mesh/flags; cp {FILES} ~/other/mesh/flags"),
    )?;
    let other = "env XDG_STATE_HOME=$HOME/other mesh session";
    let start = |options: &str| {
        let program = "nodejs /shared/service.js newer 127.0.0.1 3003";
        let command = format!("{other} exec a1/web --intercept 3003 {options} -- {program}");
        laptop.start(DEV, &command, "service is ready")
    };
    let _newer = start("")?;
    assert_eq!(
        staging.curl(&format!("{request}'/[1-20]' | sort -u"))?,
        "newer"
    );
    laptop.sh(DEV, &format!("{other} close"))?;
    assert_eq!(staging.curl(&request)?, "alice");

    let paused = start("--path /api")?;
    laptop.signal_session(&paused, "STOP")?;
    assert_eq!(
        staging.curl(&format!("{request}/api {A1}"))?,
        "original\nalice"
    );
    Ok(())
}
