//! Non-blocking standard error for a program that runs until a signal ends it.
//!
//! A stopped terminal, or a pipe that is not read, must block neither the traffic nor the end of the
//! process. A separate thread therefore writes the lines from a bounded queue.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::panic::PanicHookInfo;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use mesh_core::observe::log::{LineQueue, count_dropped_lines, journal};
use mesh_io::{escape, message};
use mesh_proto::diagnosis::received;
use tracing::Level;

use super::{CliError, as_typed, print};

static QUEUE: LineQueue = LineQueue::new(count_dropped_lines);

static IS_STARTED: AtomicBool = AtomicBool::new(false);

/// Starts the thread that writes. When a blocked reader continues, `report` receives the number of
/// dropped lines. Dropping the result waits for the last lines.
pub(super) fn start(report: fn(u64)) -> Result<FlushOnDrop, CliError> {
    // The handle of the standard library has a lock, which a blocked write would hold.
    let descriptor = io::stderr().as_fd().try_clone_to_owned();
    let output =
        File::from(descriptor.map_err(|error| {
            CliError::Failed(format!("cannot write to standard error: {error}"))
        })?);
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

/// Queues whole lines, or drops them if the queue is full.
pub(super) fn write(lines: &str) {
    QUEUE.push(escape::output(&as_typed(lines)).as_bytes());
}

/// Waits until the lines are written, as long as the reader makes progress.
#[derive(Debug)]
#[must_use]
pub(super) struct FlushOnDrop;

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

/// Writes with the priority of an error if the journal reads standard error.
fn as_error(text: String) -> String {
    if journal::has_stderr() {
        let text = journal::with_level(Level::ERROR, text.as_bytes());
        String::from_utf8_lossy(&text).into_owned()
    } else {
        text
    }
}

/// Writes the reason why the program fails.
pub fn print_error(error: &CliError) {
    let text = received::to_lines(&format!("error: {error}\n"));
    let text = as_error(message::bounded(&text));
    if IS_STARTED.load(Ordering::Acquire) {
        write(&text);
        QUEUE.flush();
    } else {
        print::remark(&text);
    }
}
