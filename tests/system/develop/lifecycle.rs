//! How sessions start and end, and what they leave.

use std::io::Write as _;

use mesh_harness::binary::Process;
use mesh_harness::{Result, probe};
use serde_json::Value;

use super::support::{DEV, Office, ROOT, in_session};

#[test]
fn workloads_need_an_agent_name() -> Result {
    let office = Office::start()?;
    let _plain = office.remote.start(
        ROOT,
        "mesh --config /shared/a2.toml",
        "connected to a proxy",
    )?;
    for (arguments, code, message) in [
        ("exec web", 2, "\"web\" names no agent: write a1/web\n"),
        (
            "exec 'a*/web' -- true",
            0,
            "a1/web: 4 services, 4 variables, 2 files",
        ),
        (
            "exec a1.test.example.com/web -- true",
            0,
            "nothing is left on this host",
        ),
        ("exec 'z*/web'", 125, "no connected agent matches z*"),
        ("exec a9/web", 125, "no agent `a9`"),
        ("exec a1/web/x", 2, "write AGENT/WORKLOAD"),
        (
            "exec a2/web",
            125,
            "a2 offers no workloads: add a [[workload]] section",
        ),
        (
            "start a1/shop",
            1,
            "a1 offers no workload \"shop\" to user:alice",
        ),
    ] {
        office
            .laptop
            .exits(DEV, &format!("mesh session {arguments}"), code, message)?;
    }
    Ok(())
}

#[test]
fn host_network_and_mounts_stay_unchanged() -> Result {
    let office = Office::start()?;
    let before = office.laptop.snapshot()?;
    let mut session = office.session(DEV)?;
    assert_eq!(office.exec("curl -sS users")?, "users");
    assert_eq!(office.laptop.snapshot()?, before);
    session.signal("INT")?;
    assert!(session.wait()?.success());
    assert_eq!(office.laptop.snapshot()?, before);
    assert_eq!(
        office
            .laptop
            .sh(DEV, "find . ! -type d ! -path '*/mesh/flags/*'")?,
        ""
    );
    assert_eq!(office.laptop.processes(), [""; 0]);
    Ok(())
}

#[tokio::test]
async fn killed_processes_leave_nothing_behind() -> Result {
    let office = Office::start()?;
    let laptop = &office.laptop;
    let before = laptop.snapshot()?;
    // A daemon that has left the process group, and has lost the variables of the session.
    let command =
        in_session("setsid -f env -u MESH_SESSION sleep 1000; echo running; exec sleep 999");
    for (victim, code) in [
        ("", None),
        ("background", Some(125)),
        ("namespace-init", Some(125)),
        ("config-net", Some(125)),
        ("sleep.999", Some(137)),
    ] {
        let mut session = laptop.start(DEV, &command, "running")?;
        laptop.sh(DEV, "mesh session env a1/web web.env")?;
        match victim {
            "" => session.signal("KILL")?,
            _ => {
                let parents = format!("{},{}", session.id(), laptop.session_pid(&session)?);
                laptop.sh(ROOT, &format!("pkill -9 -P {parents} -f {victim}"))?;
            }
        }
        assert_eq!(session.wait()?.code(), code, "{victim}: {}", session.log());
        probe::until("all processes have ended", || laptop.processes().is_empty()).await?;
        assert_eq!(laptop.snapshot()?, before);
        assert_eq!(
            laptop.sh(
                DEV,
                "mesh session list; find . ! -type d ! -path '*/mesh/flags/*'"
            )?,
            "no session is running"
        );
    }
    Ok(())
}

#[test]
fn session_lasts_until_its_last_command() -> Result {
    let office = Office::start()?;
    let laptop = &office.laptop;
    let waiting = |file| {
        in_session(&format!(
            "trap 'exit 7' TERM; echo running; eventually test -e {file}; curl -sS users; rm {file}; exit 3"
        ))
    };
    for (signal, code) in [("", Some(3)), ("TERM", Some(7)), ("KILL", None)] {
        let mut first = laptop.start(DEV, &waiting("first"), "running")?;
        let mut second = laptop.start(DEV, &waiting("second"), "running")?;
        match signal {
            "" => drop(laptop.sh(DEV, "touch first")?),
            _ => first.signal(signal)?,
        }
        assert_eq!(first.wait()?.code(), code, "{}", first.log());
        laptop.sh(DEV, "touch second")?;
        assert_eq!(second.wait()?.code(), Some(3), "{}", second.log());
        second.wait_for_log("nothing is left on this host")?;
        assert!(!first.log().contains("session ended"), "{}", first.log());
        assert_eq!(
            laptop.sh(DEV, "find . ! -type d ! -path '*/mesh/flags/*'")?,
            ""
        );
    }
    Ok(())
}

#[test]
fn session_holds_no_pipe_of_its_first_command() -> Result {
    let office = Office::start()?;
    let first = in_session("touch first; eventually test -e second");
    let second = in_session("touch second; eventually test -e read; curl -sS users");
    let script = format!(
        "(eventually test -e first; {second}) & all=$({first} 2>&1 7>&1); touch read; wait $!"
    );
    assert_eq!(office.laptop.sh(DEV, &script)?, "users");
    Ok(())
}

#[test]
fn commands_join_while_others_leave() -> Result {
    let office = Office::start()?;
    let command = in_session("curl -sS users");
    let script =
        format!("for _ in 1 2 3; do for _ in 1 2 3 4; do {command}; done & done | grep -c users");
    assert_eq!(office.laptop.sh(DEV, &script)?, "12");
    Ok(())
}

#[test]
fn every_terminal_shows_the_messages_of_its_session() -> Result {
    let office = Office::start()?;
    let laptop = &office.laptop;
    let command = in_session("echo running; exec sleep 1000");
    for (region, opening) in [("south", "mesh session start a1/web"), ("west", &command)] {
        let mut first = laptop.start(DEV, opening, "inspector: ")?;
        let stopped = laptop.start(DEV, &command, "running")?;
        stopped.signal("STOP")?;
        let mut last = laptop.start(DEV, &command.replacen(" -- ", " --json -- ", 1), "running")?;
        office
            .remote
            .sh(ROOT, &format!("echo REGION={region} >/etc/web/env"))?;
        // Nothing listens on the port of the database.
        office.exec("curl -s db:5432 || true")?;
        for (text, event) in [("updated a1/web", "changed"), ("refused: ", "refused")] {
            first.wait_for_log(text)?;
            last.wait_for_log(&format!(r#""event":"{event}""#))?;
        }
        stopped.signal("KILL")?;
        laptop.sh(DEV, "mesh session close")?;
        last.wait_for_log(r#""event":"ended""#)?;
        first.wait()?;
    }
    Ok(())
}

#[test]
fn prompts_name_the_workload() -> Result {
    let office = Office::start()?;
    let laptop = &office.laptop;
    let _session = office.session(DEV)?;
    laptop.sh(
        DEV,
        r#"echo "PROMPT_COMMAND='PS1=theme:'" >.bashrc; echo PS1=login: >.bash_profile; echo PS1=own: >.shrc"#,
    )?;
    for (arguments, prompt) in [
        ("-- bash -i", "(a1/web) theme:"),
        ("-- bash -l -i", "(a1/web) login:"),
        ("-- dash -i", "(a1/web) own:"),
        ("--no-prompt -- bash -i", "theme:"),
    ] {
        let script = format!(
            r#"printf '%s\n' : 'echo "$PS1$ENV"' | ENV=~/.shrc mesh session exec a1/web {arguments}"#
        );
        let expected = format!("{prompt}/home/dev/.shrc");
        assert_eq!(laptop.sh(DEV, &script)?, expected, "{arguments}");
    }
    let word = r#"echo 'echo "$ENV"' | ENV='x" ]; then :; fi; echo ran; if [ "' mesh session exec a1/web -- dash -i"#;
    assert_eq!(
        laptop.sh(DEV, word)?,
        r#"x" ]; then :; fi; echo ran; if [ ""#
    );
    Ok(())
}

#[test]
fn exec_forwards_exit_codes_and_signals() -> Result {
    let office = Office::start()?;
    let laptop = &office.laptop;
    for (command, code, message) in [
        ("sh -c 'exit 42'", 42, ""),
        ("sh -c 'kill -TERM $$'", 143, ""),
        ("/etc/passwd", 126, "cannot run /etc/passwd"),
        ("absent", 127, "cannot run absent"),
    ] {
        laptop.exits(
            DEV,
            &format!("mesh session exec a1/web -- {command}"),
            code,
            message,
        )?;
    }
    let trap = |signal| {
        in_session(&format!(
            "trap 'curl -sS users; exit 9' {signal}; echo waiting; while :; do sleep 0.1 || :; done"
        ))
    };
    for signal in ["TERM", "INT", "USR1"] {
        let mut exec = laptop.start(DEV, &trap(signal), "waiting")?;
        exec.signal(signal)?;
        assert_eq!(exec.wait()?.code(), Some(9), "{}", exec.log());
    }
    // In a terminal, Ctrl-C interrupts a program of the default shell, and the session continues.
    let terminal = laptop.command(
        DEV,
        "SHELL=/bin/bash exec script -qec 'mesh session exec a1/web' /dev/null",
    )?;
    let (mut shell, mut keys) = Process::spawn_with_input(terminal)?;
    keys.write_all(b"PS1='<$?>'; sh -c 'echo $((6 * 7))!; exec sleep 1000'\n")?;
    shell.wait_for_log("42!")?;
    keys.write_all(b"\x03")?;
    shell.wait_for_log("<130>")?;
    keys.write_all(b"curl users && exit 5\n")?;
    assert_eq!(shell.wait()?.code(), Some(5), "{}", shell.log());
    Ok(())
}

#[test]
fn close_ends_sessions_and_their_commands() -> Result {
    let office = Office::start()?;
    let laptop = &office.laptop;
    let mut alice = office.session(DEV)?;
    let mut bob = laptop.start(
        DEV,
        "mesh session start a1/web --json --identity /shared/bob.pem",
        r#""event":"ready""#,
    )?;
    let mut command = laptop.start(
        DEV,
        &in_session("trap '' TERM HUP; echo running; exec sleep 1000"),
        "running",
    )?;
    laptop.exits(
        DEV,
        "mesh session start a1/web",
        1,
        "already runs this workload",
    )?;
    laptop.exits(DEV, "mesh session close", 2, "several sessions are running")?;
    laptop.exits(
        DEV,
        "env -u MESH_PROXY -u MESH_IDENTITY mesh session exec a1/web",
        2,
        "select one with --identity",
    )?;
    let listed: Value = serde_json::from_str(&laptop.sh(DEV, "mesh session list --json")?)?;
    assert_eq!(listed["sessions"].as_array().map(Vec::len), Some(2));
    assert!(!listed.to_string().contains("opensesame"));
    // A command in a session can start another one in it.
    let id = office.exec(&in_session("echo $MESH_SESSION"))?;
    assert_eq!(
        laptop.sh(
            DEV,
            &format!("mesh session close {id}; mesh session close {id}")
        )?,
        format!("closed {id}\nno such session is running")
    );
    assert_eq!(
        (
            alice.wait()?.code(),
            command.wait()?.code(),
            bob.try_wait()?
        ),
        (Some(0), Some(137), None)
    );
    laptop.sh(DEV, "mesh session close --all")?;
    assert!(bob.wait()?.success());
    Ok(())
}

#[test]
fn missing_requirements_are_named() -> Result {
    let office = Office::start()?;
    let laptop = &office.laptop;
    assert!(
        laptop
            .sh(DEV, "mesh session doctor")?
            .contains("isolation: network namespace")
    );
    // The limit applies only inside the new user namespace.
    let forbidden =
        r#"unshare -Ur sh -c 'echo 0 >/proc/sys/user/max_user_namespaces; exec "$@"' sh"#;
    for (change, prefix, remedy) in [
        (
            "true",
            forbidden,
            r#"user namespaces are not permitted: run "sudo sysctl user.max_user_namespaces="#,
        ),
        (
            "chmod 600 /dev/net/tun",
            "",
            r#"run "sudo chmod 666 /dev/net/tun""#,
        ),
        (
            "rm /usr/sbin/nft",
            "",
            r#"nft is not installed: run "sudo apt install nftables""#,
        ),
        (
            "rm /usr/bin/pasta",
            "",
            r#"pasta is not installed: run "sudo apt install passt""#,
        ),
    ] {
        laptop.sh(ROOT, change)?;
        laptop.exits(
            DEV,
            &format!("{prefix} mesh session exec a1/web -- true"),
            125,
            remedy,
        )?;
        laptop.exits(DEV, &format!("{prefix} mesh session doctor >&2"), 1, remedy)?;
    }
    // Outside a container, root's session never changes the hosts file instead.
    laptop.exits(
        ROOT,
        "mesh session start a1/web",
        1,
        "pasta is not installed",
    )
}

#[test]
fn commands_share_a_session_only_with_the_same_certificate() -> Result {
    let office = Office::start()?;
    let laptop = &office.laptop;
    let command = in_session("echo $MESH_SESSION >>ids; exec sleep 1000");
    let _commands = [
        laptop.start(DEV, &command, "")?,
        laptop.start(DEV, &command, "")?,
    ];
    let id = laptop.sh(DEV, "eventually 'wc -l <ids | grep 2'; uniq ids")?;
    assert_eq!(id.lines().count(), 1, "{id}");
    // Another mesh with the same names.
    let other = "mesh certs init --cluster test.example.com; mesh certs issue user alice
        mesh session exec a1/web --identity certs/alice.pem -- true";
    laptop.exits(DEV, other, 125, "")?;
    // A program outside that has copied the variables is not part of the session.
    let mut editor = laptop.start(
        DEV,
        &format!("env MESH_SESSION={id} sh -c 'echo open; exec sleep 1000'"),
        "open",
    )?;
    laptop.sh(DEV, "mesh session close")?;
    assert_eq!(editor.try_wait()?, None);
    Ok(())
}
