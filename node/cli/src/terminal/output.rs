//! Non-blocking standard error, or a log file in its place, for a program that runs until a signal ends it.
//!
//! A stopped terminal, or a pipe that is not read, must block neither the traffic nor the end of the
//! process. A separate thread therefore writes the lines from a bounded queue.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::panic::PanicHookInfo;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use mesh_io::clock::WallClock;
use mesh_io::{escape, message};
use mesh_log::{LineQueue, LogFile, count_dropped_lines, journal};
use parking_lot::Mutex;
use tracing::Level;

use super::error::CliError;
use super::print;

static QUEUE: LineQueue = LineQueue::new(count_dropped_lines);

static IS_STARTED: AtomicBool = AtomicBool::new(false);

/// Whether the first output is a file, because the process has no standard error.
static STARTED_WITH_FILE: AtomicBool = AtomicBool::new(false);

static IS_REDIRECTED: AtomicBool = AtomicBool::new(false);

/// A change of [`Output::redirected`], which the thread applies before its next write.
static NEXT_FILE: Mutex<Option<Option<LogFile>>> = Mutex::new(None);

/// Starts the thread that writes. When a blocked reader continues, `report` receives the number of
/// dropped lines. Dropping the result waits for the last lines.
pub(crate) fn start(report: fn(u64)) -> Result<FlushOnDrop, CliError> {
    // The handle of the standard library has a lock, which a blocked write would hold.
    let stderr = mesh_os::stdio::text_stderr()
        .map_err(|error| CliError::Failed(format!("cannot write to standard error: {error}")))?;
    start_thread(stderr, report)
}

/// Like [`start`], with a file in the place of standard error.
pub(crate) fn start_with_file(file: LogFile, report: fn(u64)) -> Result<FlushOnDrop, CliError> {
    STARTED_WITH_FILE.store(true, Ordering::Release);
    start_thread(Box::new(file), report)
}

fn start_thread(first: Box<dyn Write + Send>, report: fn(u64)) -> Result<FlushOnDrop, CliError> {
    let output = Output {
        first,
        redirected: None,
        is_failing: false,
    };
    #[expect(clippy::disallowed_methods, reason = "main creates the threads")]
    thread::Builder::new()
        .name("stderr".into())
        .spawn(move || QUEUE.write_to(output, report))
        .map_err(|error| CliError::Failed(format!("cannot start a thread: {error}")))?;
    IS_STARTED.store(true, Ordering::Release);
    // The default panic hook would block on the reader.
    std::panic::set_hook(Box::new(|panic| write(&as_error(panic_message(panic)))));
    Ok(FlushOnDrop)
}

/// Sends the following lines to a file.
pub(crate) fn redirect(file: LogFile) {
    IS_REDIRECTED.store(true, Ordering::Release);
    *NEXT_FILE.lock() = Some(Some(file));
}

/// Whether the lines go to a file of bounded size.
pub(crate) fn is_file() -> bool {
    IS_REDIRECTED.load(Ordering::Acquire) || STARTED_WITH_FILE.load(Ordering::Acquire)
}

/// Where the thread writes.
struct Output {
    first: Box<dyn Write + Send>,
    redirected: Option<LogFile>,
    /// The first output has received a warning since the last write that succeeded.
    is_failing: bool,
}

impl Write for Output {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        let next = NEXT_FILE.lock().take();
        if let Some(next) = next {
            self.redirected = next;
        }
        let Some(file) = &mut self.redirected else {
            return self.first.write(lines);
        };
        let written = file.write(lines);
        if let Err(error) = &written
            && !self.is_failing
        {
            let warning = format!(
                "warning: cannot write to {} (log.file): {error}; lines are dropped until that is corrected\n",
                file.path().display()
            );
            let _ = self.first.write_all(escape::output(&warning).as_bytes());
        }
        self.is_failing = written.is_err();
        written
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Queues whole lines, or drops them if the queue is full.
pub(crate) fn write(lines: &str) {
    QUEUE.push(escape::output(lines).as_bytes());
}

/// Like [`write()`], for the last lines, at which ssh may still have the terminal in raw mode.
fn write_last(lines: &str) {
    if is_file() {
        return write(lines);
    }
    let lines = escape::output(lines).into_owned();
    QUEUE.push(print::for_terminal(lines).as_bytes());
}

/// Waits until the lines are written, as long as the reader makes progress.
#[derive(Debug)]
#[must_use]
pub(crate) struct FlushOnDrop;

impl Drop for FlushOnDrop {
    fn drop(&mut self) {
        QUEUE.flush();
    }
}

fn panic_message(panic: &PanicHookInfo<'_>) -> String {
    let thread = thread::current();
    let thread = thread.name().unwrap_or("<unnamed>");
    // Empty unless RUST_BACKTRACE enables it.
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        format!("thread '{thread}' {panic}\n{backtrace}\n")
    } else {
        format!("thread '{thread}' {panic}\n")
    }
}

/// Adds the time for a file, or the priority of an error if the journal reads standard error.
fn as_error(text: String) -> String {
    if is_file() {
        let now = certs::format_utc(WallClock::system().unix_time());
        format!("{now} {text}")
    } else if mesh_os::service::has_journal() {
        let text = journal::with_level(Level::ERROR, text.as_bytes());
        String::from_utf8_lossy(&text).into_owned()
    } else {
        text
    }
}

/// Writes the reason why the program fails. With a log file, standard error receives it too.
pub fn print_error(error: &CliError) {
    let text = format!("error: {error}\n");
    let text = || as_error(message::bounded(&text));
    if !IS_STARTED.load(Ordering::Acquire) {
        return print::remark(&text());
    }
    write_last(&text());
    QUEUE.flush();
    if !STARTED_WITH_FILE.load(Ordering::Acquire) && IS_REDIRECTED.swap(false, Ordering::AcqRel) {
        *NEXT_FILE.lock() = Some(None);
        write_last(&text());
        QUEUE.flush();
    }
}
