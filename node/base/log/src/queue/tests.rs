use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use super::*;

/// An output that accepts one write for each permit from the test, and all writes once the test drops the sender.
struct Slow {
    allowed: Receiver<()>,
    written: Written,
}

impl Write for Slow {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let _ = self.allowed.recv();
        self.written.lock().push(bytes.to_vec());
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The bytes of each write.
type Written = Arc<Mutex<Vec<Vec<u8>>>>;

/// Starts a queue with its writer, which reports dropped lines as a line of the queue.
fn start(count_dropped: fn(u64)) -> (&'static LineQueue, SyncSender<()>, Written) {
    let queue: &'static LineQueue = Box::leak(Box::new(LineQueue::new(count_dropped)));
    let (allow, allowed) = sync_channel(1);
    let written = Written::default();
    let output = Slow {
        allowed,
        written: Arc::clone(&written),
    };
    #[expect(clippy::disallowed_methods, reason = "as main does")]
    std::thread::spawn(move || {
        queue.write_to(output, |lines| {
            queue.push(format!("dropped {lines}\n").as_bytes());
        })
    });
    (queue, allow, written)
}

#[test]
fn slow_reader_gets_whole_lines_in_order() {
    let (queue, allow, written) = start(|_| panic!("a line was dropped"));
    let mut all = String::new();
    for number in 0..2000 {
        // One line exceeds `WRITE_BYTES_MAX`.
        let bytes = if number == 1000 { 10_000 } else { 100 };
        let line = format!("{number:bytes$}\n");
        queue.push(line.as_bytes());
        all += &line;
    }
    drop(allow);
    queue.flush();
    let written = written.lock();
    assert_eq!(String::from_utf8(written.concat()).unwrap(), all);
    for piece in &*written {
        let is_one_line = piece.iter().filter(|byte| **byte == b'\n').count() == 1;
        assert!(piece.ends_with(b"\n"));
        assert!(piece.len() <= WRITE_BYTES_MAX || is_one_line);
    }
}

#[test]
fn unread_lines_are_dropped_and_reported() {
    static DROPPED: AtomicU64 = AtomicU64::new(0);
    const LINES: usize = 6000;
    let (queue, allow, written) = start(|lines| {
        DROPPED.fetch_add(lines, Ordering::Relaxed);
    });
    for number in 0..LINES {
        queue.push(format!("{number:1023}\n").as_bytes());
    }
    let dropped = DROPPED.load(Ordering::Relaxed);
    assert_eq!(dropped as usize, LINES - WAITING_BYTES_MAX / 1024);
    // Gives up because the reader makes no progress.
    queue.flush();
    drop(allow);
    queue.flush();
    queue.push(b"next\n");
    queue.flush();
    let written = String::from_utf8(written.lock().concat()).unwrap();
    let lines: Vec<&str> = written.lines().map(str::trim_start).collect();
    let mut expected: Vec<String> = (0..LINES - dropped as usize)
        .map(|number| number.to_string())
        .collect();
    expected.extend([format!("dropped {dropped}"), "next".to_owned()]);
    assert_eq!(lines, expected);
}

#[test]
fn failed_writes_count_as_dropped_lines() {
    struct Closed(u32);
    impl Write for Closed {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0 += 1;
            match self.0 {
                1 => Err(io::ErrorKind::Interrupted.into()),
                2 => Err(io::ErrorKind::WouldBlock.into()),
                3 => Ok(1),
                4 => Ok(bytes.len()),
                _ => Err(io::ErrorKind::BrokenPipe.into()),
            }
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let mut output = Closed(0);
    let queue = LineQueue::new(|_| {});
    assert!(queue.write(&mut output, b"one line\n"));
    assert_eq!((output.0, queue.lock().dropped), (4, 0));
    assert!(!queue.write(&mut output, b"two\nlines\n"));
    assert_eq!(queue.lock().dropped, 2);
}
