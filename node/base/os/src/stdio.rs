//! Standard input, output and error: as bytes, as a terminal, and as the pipes of the program that has started this one.

use std::fs::File;
use std::io::{self, IsTerminal as _, Write};

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};

#[cfg_attr(unix, path = "stdio/unix.rs")]
#[cfg_attr(windows, path = "stdio/windows.rs")]
pub(crate) mod system;

/// Duplicates standard input. The file has no buffer and no lock, and converts nothing.
///
/// # Errors
/// If the process has no such stream.
pub fn stdin() -> io::Result<File> {
    system::duplicate(&io::stdin())
}

/// Like [`stdin`], for standard output.
///
/// # Errors
/// If the process has no such stream.
pub fn stdout() -> io::Result<File> {
    system::stdout()
}

/// Like [`stdin`], for standard error. Write text with [`text_stderr`], because a console of Windows would read these
/// bytes in its own code page.
///
/// # Errors
/// If the process has no such stream.
pub fn stderr() -> io::Result<File> {
    system::duplicate(&io::stderr())
}

/// Returns standard error for a thread that writes UTF-8. A blocked write does not delay the exit of the process.
///
/// # Errors
/// If the stream cannot be duplicated.
pub fn text_stderr() -> io::Result<Box<dyn Write + Send>> {
    system::text_stderr()
}

/// Returns whether standard output is a terminal that interprets escape sequences. Enables them on Windows.
#[must_use]
pub fn stdout_accepts_escapes() -> bool {
    io::stdout().is_terminal() && system::enable_escapes(&io::stdout())
}

/// Like [`stdout_accepts_escapes`], for standard error.
#[must_use]
pub fn stderr_accepts_escapes() -> bool {
    io::stderr().is_terminal() && system::enable_escapes(&io::stderr())
}

/// Returns whether standard error is a terminal in which a line feed does not return the cursor, as during a login by
/// ssh.
#[must_use]
pub fn is_stderr_raw() -> bool {
    system::is_stderr_raw()
}

/// Returns whether standard error is `/dev/null`.
#[must_use]
pub fn is_stderr_discarded() -> bool {
    system::is_stderr_discarded()
}

/// Returns whether both standard input and output lead to a program, and not to a terminal or a file. It is
/// `false` after [`take_stdout`].
#[must_use]
pub fn is_piped() -> bool {
    let is_pipe = |end: io::Result<File>| end.is_ok_and(|end| system::is_pipe(&end));
    // The input comes last, because Windows must not query it during a read.
    is_pipe(stdout()) && is_pipe(stdin())
}

/// Takes standard output away from the rest of the process, so that its reader notices when the result is closed.
/// Afterwards, the process must not write to [`io::stdout`].
///
/// # Errors
/// If the process has no such stream.
pub fn take_stdout() -> io::Result<File> {
    system::take_stdout()
}

/// The result of [`async_input`].
pub type AsyncInput = Box<dyn AsyncRead + Send + Unpin>;

/// The result of [`async_output`].
pub type AsyncOutput = Box<dyn AsyncWrite + Send + Unpin>;

/// Returns a reader of the inherited `file` for the current runtime.
///
/// `file` stays in blocking mode, because other processes share that mode, and would fail in another one. A pipe on
/// Linux is opened a second time, with a mode of its own, so that the runtime's thread can read it. For any other file,
/// each operation runs on a thread of the blocking pool.
///
/// # Errors
/// If the file cannot be duplicated.
pub fn async_input(file: &File) -> io::Result<AsyncInput> {
    match system::reopen_input(file) {
        Some(pipe) => Ok(pipe),
        None => Ok(Box::new(tokio::fs::File::from_std(file.try_clone()?))),
    }
}

/// Like [`async_input`], for writing. The writer has vectored writes, and must be flushed.
///
/// # Errors
/// If the file cannot be duplicated.
pub fn async_output(file: &File) -> io::Result<AsyncOutput> {
    match system::reopen_output(file) {
        Some(pipe) => Ok(pipe),
        None => Ok(Box::new(tokio::fs::File::from_std(file.try_clone()?))),
    }
}

/// Closes the result of [`take_stdout`] for its reader, even if the same socket is the input. Its [`async_output`] must
/// be dropped too.
pub fn close_output(output: File) {
    system::shut_down(&output);
    drop(output);
}

/// Turns a kill by the program at the other end of the pipes into a [`crate::signals::ending`]. ssh sends SIGHUP to its
/// `ProxyCommand` right after its last bytes. On Windows, it kills the command instead, which would lose these bytes and
/// leave the connection open. There, this repeats the command in a second process, and returns only in that one. Call it
/// before any input or output.
///
/// # Errors
/// If the second process cannot be started.
pub fn survive_kill() -> io::Result<()> {
    system::survive_kill()
}

/// How far this process has copied its standard streams. Each future completes at its event.
pub struct CopyProgress<'a> {
    /// A read has returned the end of the input.
    pub input_ended: BoxFuture<'a, ()>,
    /// [`close_output`] was called.
    pub output_closed: BoxFuture<'a, ()>,
}

/// The result completes when the ssh client at the other end of the pipes has exited, even while no byte can be copied.
/// Call this before [`take_stdout`].
pub fn ssh_exited(progress: CopyProgress<'_>) -> BoxFuture<'_, io::Result<()>> {
    system::ssh_exited(progress)
}
