//! `mesh session exec`: runs a command in a session.

use std::ffi::OsString;
use std::io::{ErrorKind, IsTerminal as _};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use mesh_session::control::{self, ControlRequest, SessionState};
use mesh_session::environment::VariableFilter;
use mesh_session::holds::{Hold, HoldResponse};
use mesh_session::processes::{self, Launch, SESSION_VARIABLE};
use mesh_session::prompt::Prompt;
use mesh_session::undo_journal::lock_starts;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getpgrp, tcgetpgrp};
use tokio::process::Child;

use super::background::{self, Background};
use super::messages::Messages;
use super::start::{SessionSignals, StartArgs};
use super::summary::Summaries;
use super::target::WorkloadRef;
use super::terminal::Terminal;
use super::{SessionOptions, block_on, into_cli_error, manage};
use crate::terminal::error::CliError;
use crate::terminal::output::{self, print_error};

/// Exit codes, as those of `env` and `docker run`.
const SESSION_FAILED: i32 = 125;
const CANNOT_EXECUTE: i32 = 126;
const NOT_FOUND: i32 = 127;

/// The most sessions that `exec` tries to join, each of which may end at that moment.
const JOINS_MAX: usize = 8;

/// The longest wait until the ports of an ended command are free: a session of `start` may be stopped.
const PORTS_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
#[error("the session has just ended")]
struct JustEnded;

const SHELLS: &[&str] = &["sh", "ash", "bash", "dash", "fish", "ksh", "mksh", "zsh"];

#[derive(Debug, Args)]
pub(super) struct ExecArgs {
    /// The workload, as a1/web. A star in AGENT matches any text, and selects the first such agent.
    /// Intercepts cover all of them.
    #[arg(value_name = "AGENT/WORKLOAD")]
    workload: WorkloadRef,
    #[command(flatten)]
    start: StartArgs,
    /// Keep your own value of this variable; may be repeated.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    keep: Vec<String>,
    /// Accept a variable that is withheld for your protection, such as NODE_OPTIONS or JAVA_HOME; may be repeated.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    accept: Vec<String>,
    /// Do not put the workload before the prompt of an interactive shell.
    #[arg(long)]
    no_prompt: bool,
    /// Internal: runs the session for the `exec` with this process id.
    #[arg(long, hide = true, value_name = "PID")]
    background: Option<u32>,
    /// The command and its arguments; by default $SHELL.
    #[arg(last = true, value_name = "CMD")]
    command: Vec<OsString>,
}

pub(super) fn main(args: &ExecArgs, options: &SessionOptions) -> Result<(), CliError> {
    let Some(exec_pid) = args.background else {
        return exit(block_on(run(args, options)));
    };
    let background = Background::detach(exec_pid).map_err(into_cli_error)?;
    block_on(background.run(&args.workload.with(&args.start.pod), &args.start, options))
}

/// Returns the exit code of the command.
async fn run(args: &ExecArgs, options: &SessionOptions) -> Result<i32> {
    let _flush = output::start(|_| {})?;
    let filter = VariableFilter {
        keep: args.keep.clone(),
        accept: args.accept.clone(),
        is_for_shell: is_interactive_shell(&args.command),
    };
    let mut terminal = Terminal {
        hold: None,
        directory: None,
        process: None,
        messages: &Messages::Stderr { json: options.json },
        summaries: &Summaries::new(filter),
    };
    let code = async {
        let (directory, mut signals) = enter(args, options, &mut terminal).await?;
        run_command(args, &directory, &mut terminal, &mut signals).await
    }
    .await;
    // The session reports why it has ended a command, or has not started one.
    let left = terminal.leave().await;
    match code {
        Err(error) if !error.is::<JustEnded>() => Err(error),
        code => left.and(code),
    }
}

/// Joins the running session of the workload, or starts one. Returns its directory.
async fn enter(
    args: &ExecArgs,
    options: &SessionOptions,
    terminal: &mut Terminal<'_>,
) -> Result<(PathBuf, SessionSignals)> {
    for _ in 0..JOINS_MAX {
        let starting = lock_starts()?;
        let Some((directory, state)) = args.workload.with(&args.start.pod).running(options).await?
        else {
            manage::wait_for_ending().await?;
            let mut signals = SessionSignals::new()?;
            let (process, hold) = background::spawn(starting)?;
            (terminal.process, terminal.hold) = (Some(process), Some(hold));
            match signals
                .interrupt(async { Ok(terminal.started().await) })
                .await?
            {
                Ok(directory) => return Ok((directory, signals)),
                Err(exit) => terminal.finish(exit).await?,
            }
            break;
        };
        drop(starting);
        terminal.hold = match Hold::request(&directory).await? {
            HoldResponse::Granted(hold) => Some(hold),
            HoldResponse::Ending => {
                manage::wait_until_ended(&[directory]).await?;
                continue;
            }
        };
        terminal.directory = Some(directory.clone());
        if args.start.write {
            super::mount::ensure_writable(&state)?;
        }
        let routed = state
            .info
            .routing
            .as_ref()
            .map_or(&[][..], |routing| &routing.options);
        let mut options = args.start.routes.words().into_iter();
        let lacks_api = args.start.kube_api && state.info.kube_api.is_none();
        let missing = options.find(|option| !routed.contains(option));
        if let Some(missing) = missing.as_deref().or(lacks_api.then_some("--kube-api")) {
            bail!(
                "session {} runs without {missing}: close it, and start it with that option",
                state.info.id
            );
        }
        return Ok((directory, SessionSignals::new()?));
    }
    bail!(JustEnded)
}

async fn run_command(
    args: &ExecArgs,
    directory: &Path,
    terminal: &mut Terminal<'_>,
    signals: &mut SessionSignals,
) -> Result<i32> {
    let request = async |request| {
        control::request(directory, &request)
            .await?
            .context(JustEnded)
    };
    let specs = args.start.intercepts.specs(Some(std::process::id()));
    // A new session has started them itself.
    if !specs.is_empty() && terminal.process.is_none() {
        request(ControlRequest::Intercept(specs.clone())).await?;
    }
    let state = signals.interrupt(request(ControlRequest::Status)).await?;
    terminal.messages.ready(&state, terminal.summaries);
    // The summary precedes the output of the command.
    drop(output::FlushOnDrop);
    let mut child = spawn(args, directory, &state, &terminal.summaries.filter)?;
    let exit = tokio::select! {
        exit = terminal.exited() => exit,
        code = wait(&mut child, signals) => {
            if !specs.is_empty() {
                // Otherwise the session ends them when it notices that this process has exited.
                let _ = request(ControlRequest::StopIntercepts(specs)).await;
            }
            // The session then closes the ports that it has opened on the host for the command.
            let _ = tokio::time::timeout(PORTS_TIMEOUT, request(ControlRequest::Status)).await;
            return code;
        }
    };
    let outcome = terminal.finish(exit).await;
    // The session has ended its commands, but cannot recognize one that has cleared its environment in a container.
    let _ = child.start_kill();
    outcome.and(wait(&mut child, signals).await)
}

/// Runs the hidden subcommand `launch`. Returns only if the program cannot be started.
pub(super) fn launch(launch: &Launch) -> Result<i32> {
    launch.prepare()?;
    let error = launch.exec();
    print_error(&CliError::Failed(format!(
        "cannot run {}: {error}",
        launch.program.display()
    )));
    Ok(if error.kind() == ErrorKind::NotFound {
        NOT_FOUND
    } else {
        CANNOT_EXECUTE
    })
}

/// Ends the process with the code of a command, or of a failed session. Returns only errors of usage.
pub(super) fn exit(outcome: Result<i32, CliError>) -> Result<(), CliError> {
    let code = match outcome {
        Ok(code) => code,
        Err(error @ CliError::Usage(_)) => return Err(error),
        Err(error @ CliError::Failed(_)) => {
            print_error(&error);
            SESSION_FAILED
        }
    };
    #[expect(
        clippy::disallowed_methods,
        reason = "all work has ended, and CliError has only two codes"
    )]
    std::process::exit(code)
}

/// Returns whether the command is the default one, or a shell with `-i` or without a script.
fn is_interactive_shell(command: &[OsString]) -> bool {
    let Some((program, arguments)) = command.split_first() else {
        return true;
    };
    let name = Path::new(program).file_name().unwrap_or_default();
    if !SHELLS.iter().any(|shell| name == *shell) {
        return false;
    }
    let mut arguments = arguments.iter().map(|argument| argument.to_string_lossy());
    while let Some(argument) = arguments.next() {
        match &*argument {
            "-o" | "+o" | "-O" | "+O" | "--rcfile" | "--init-file" => drop(arguments.next()),
            long if long.starts_with("--") => {}
            script if !script.starts_with(['-', '+']) => return false,
            short if short.contains('i') => return true,
            _ => {}
        }
    }
    true
}

fn spawn(
    args: &ExecArgs,
    directory: &Path,
    state: &SessionState,
    filter: &VariableFilter,
) -> Result<Child> {
    let shell = std::env::var_os("SHELL")
        .filter(|shell| !shell.is_empty())
        .unwrap_or_else(|| "/bin/sh".into());
    let (program, arguments) = args.command.split_first().unwrap_or((&shell, &[]));
    let info = &state.info;
    let workload = format!("{}/{}", info.agent, info.workload);
    let mut variables = filter.apply(&state.workload).variables;
    let shows_prompt = std::io::stdin().is_terminal() || arguments.iter().any(|word| word == "-i");
    let prompt = if shows_prompt && !args.no_prompt {
        let variable = |name: &str| {
            variables
                .get(name)
                .cloned()
                .or_else(|| std::env::var(name).ok())
        };
        Prompt::prepare(program, arguments, &workload, directory, variable)
            .context("cannot prepare the prompt (--no-prompt omits it)")?
    } else {
        Prompt::default()
    };
    variables.extend(prompt.variables);
    processes::child(program, state.init_pid, &variables)?
        .args(prompt.arguments)
        .args(arguments)
        .env(SESSION_VARIABLE, &info.id)
        .env("MESH_SESSION_FLAG", info.flag.as_str())
        .env("MESH_WORKLOAD", workload)
        // The end of the session gives the command time to exit.
        .kill_on_drop(false)
        .spawn()
        .with_context(|| format!("cannot start {}", program.display()))
}

/// Forwards signals until the command exits, and returns its exit code.
async fn wait(child: &mut Child, signals: &mut SessionSignals) -> Result<i32> {
    loop {
        let signal = tokio::select! {
            status = child.wait() => {
                let status = status?;
                return Ok(status.code().unwrap_or(128 + status.signal().unwrap_or_default()));
            }
            signal = signals.next() => signal,
        };
        // The terminal sends these to the command too, and many programs abort at a second Ctrl-C.
        let is_from_terminal =
            matches!(signal, Signal::SIGINT | Signal::SIGQUIT) && is_in_foreground();
        if !is_from_terminal && let Some(pid) = child.id() {
            let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
        }
    }
}

fn is_in_foreground() -> bool {
    std::fs::File::open("/dev/tty").is_ok_and(|terminal| tcgetpgrp(terminal) == Ok(getpgrp()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interactive_shells_are_recognized() {
        for (command, expected) in [
            ("", true),
            ("/bin/zsh -l", true),
            ("bash --rcfile file -o vi", true),
            ("bash -ic make", true),
            ("bash --login -c make", false),
            ("sh script -i", false),
            ("python3 -i", false),
        ] {
            let words: Vec<_> = command.split_whitespace().map(OsString::from).collect();
            assert_eq!(is_interactive_shell(&words), expected, "{command}");
        }
    }
}
