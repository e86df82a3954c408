//! The pipes of Windows' own ssh are overlapped. A [`File`] waits for an operation on such a handle by waiting for the
//! handle itself, and aborts the process if another operation has ended that wait. Each stream must therefore have at
//! most one operation at a time. A query of its type or its mode is one too.

use std::fs::File;
use std::io::{self, Write};
use std::os::windows::io::{AsHandle, AsRawHandle as _};
use std::process::{self, Command};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use winapi_util::console;
use winsafe::{HPROCESS, HPROCESSLIST, HSTD, PROCESSENTRY32, co};

use super::{AsyncInput, AsyncOutput, CopyProgress};

/// Modes of a console's output.
const ENABLE_VIRTUAL_TERMINAL_PROCESSING: u32 = 0x4;
const DISABLE_NEWLINE_AUTO_RETURN: u32 = 0x8;

/// Marks the worker of [`survive_kill`], and has the id of the process that waits for it.
const WAITER_VARIABLE: &str = "MESH_STDIO_WAITER";

/// Windows still reports the number of the closed handle, and may have given it to another object.
static IS_STDOUT_TAKEN: AtomicBool = AtomicBool::new(false);

static IS_STDERR_CONSOLE: LazyLock<bool> = LazyLock::new(|| console::mode(io::stderr()).is_ok());

pub(super) fn duplicate(stream: &dyn AsHandle) -> io::Result<File> {
    stream.as_handle().try_clone_to_owned().map(File::from)
}

pub(super) fn stdout() -> io::Result<File> {
    if IS_STDOUT_TAKEN.load(Ordering::Acquire) {
        return Err(io::ErrorKind::BrokenPipe.into());
    }
    duplicate(&io::stdout())
}

/// The standard library converts text for a console, and its lock permits only one write at a time.
pub(super) fn text_stderr() -> io::Result<Box<dyn Write + Send>> {
    // Before another thread writes.
    LazyLock::force(&IS_STDERR_CONSOLE);
    Ok(Box::new(io::stderr()))
}

pub(super) fn enable_escapes(terminal: &dyn AsHandle) -> bool {
    duplicate(terminal).is_ok_and(|terminal| match console::mode(&terminal) {
        Ok(mode) => console::set_mode(&terminal, mode | ENABLE_VIRTUAL_TERMINAL_PROCESSING).is_ok(),
        // The terminal of Git for Windows is a pipe.
        Err(_) => true,
    })
}

pub(super) fn is_stderr_raw() -> bool {
    *IS_STDERR_CONSOLE
        && console::mode(io::stderr()).is_ok_and(|mode| mode & DISABLE_NEWLINE_AUTO_RETURN != 0)
}

/// ssh discards it only for `ControlPersist`, which needs Unix.
pub(super) fn is_stderr_discarded() -> bool {
    false
}

pub(super) fn is_pipe(file: &File) -> bool {
    winapi_util::file::typ(file).is_ok_and(|kind| kind.is_pipe())
}

pub(super) fn take_stdout() -> io::Result<File> {
    let output = stdout()?;
    let handle = io::stdout().as_raw_handle();
    let is_shared = [io::stdin().as_raw_handle(), io::stderr().as_raw_handle()].contains(&handle);
    IS_STDOUT_TAKEN.store(true, Ordering::Release);
    if is_pipe(&output) && !is_shared {
        // The guard closes the handle.
        drop(HSTD::GetStdHandle(co::STD_HANDLE::OUTPUT));
    }
    Ok(output)
}

pub(super) fn reopen_input(_file: &File) -> Option<AsyncInput> {
    None
}

pub(super) fn reopen_output(_file: &File) -> Option<AsyncOutput> {
    None
}

/// Closing is enough, because each direction has its own pipe.
pub(super) fn shut_down(_output: &File) {}

/// ssh closes its output only when it exits. A pipe shows that only after its last byte was read, which a stalled
/// connection prevents, so [`survive_kill`] also waits for the process.
pub(super) fn ssh_exited(progress: CopyProgress<'_>) -> BoxFuture<'_, io::Result<()>> {
    Box::pin(progress.input_ended.map(Ok))
}

#[expect(clippy::disallowed_methods, reason = "this process only waits")]
pub(super) fn survive_kill() -> io::Result<()> {
    if std::env::var_os(WAITER_VARIABLE).is_some() || !super::is_piped() {
        return Ok(());
    }
    // The worker receives it too, and decides whether to end.
    let _ignored = tokio::signal::windows::ctrl_c()?;
    let mut worker = Command::new(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .env(WAITER_VARIABLE, process::id().to_string())
        .stdout(take_stdout()?)
        .spawn()?;
    // Without the thread, the worker still notices the end of its input.
    let _ = thread::Builder::new().spawn(|| wait_for_parent_ssh().inspect(|()| process::exit(0)));
    process::exit(worker.wait()?.code().unwrap_or(1))
}

/// Completes when the process that waits for this one in [`survive_kill`] has ended.
pub(crate) async fn waiter_ended() {
    let id = std::env::var(WAITER_VARIABLE).ok();
    let Some(id) = id.and_then(|id| id.parse().ok()) else {
        return std::future::pending().await;
    };
    #[expect(
        clippy::disallowed_methods,
        reason = "a system boundary; the command does not wait for its blocking threads"
    )]
    let _ = tokio::task::spawn_blocking(move || {
        HPROCESS::OpenProcess(co::PROCESS::SYNCHRONIZE, false, id)?.WaitForSingleObject(None)
    })
    .await;
}

/// Returns `None` at once unless the parent is ssh. Another parent may exit while ssh continues.
fn wait_for_parent_ssh() -> Option<()> {
    let rights = co::PROCESS::SYNCHRONIZE | co::PROCESS::QUERY_LIMITED_INFORMATION;
    let parent = HPROCESS::OpenProcess(rights, false, parent_id()?).ok()?;
    let path = parent.QueryFullProcessImageName(co::PROCESS_NAME::WIN32);
    if !path.ok()?.to_ascii_lowercase().ends_with(r"\ssh.exe") {
        return None;
    }
    parent.WaitForSingleObject(None).ok().map(drop)
}

fn parent_id() -> Option<u32> {
    let mut all = HPROCESSLIST::CreateToolhelp32Snapshot(co::TH32CS::SNAPPROCESS, None).ok()?;
    let mut process = PROCESSENTRY32::default();
    let mut is_found = all.Process32First(&mut process).ok()?;
    while is_found && process.th32ProcessID != process::id() {
        is_found = all.Process32Next(&mut process).ok()?;
    }
    is_found.then_some(process.th32ParentProcessID)
}
