//! Writes log lines so that a destination which fails or hangs cannot stop the node: a pipe without
//! a reader, a stalled collector, a file on a full disk.
//!
//! A thread does the writing. Unlike with `tracing-appender`, callers briefly wait for it, so the
//! last lines before a crash or a kill are not left in a queue.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

/// Maximum number of lines that wait to be written. Further ones are dropped.
const QUEUED_LINES_MAX: usize = 1_024;
/// How long a caller waits for its line. After that nobody waits until the queue is empty again.
const WAIT_MAX: Duration = Duration::from_millis(50);

/// A line, and where to say that it has been dealt with.
type Line = (Vec<u8>, SyncSender<()>);

#[derive(Default)]
struct Shared {
    is_behind: AtomicBool,
    dropped_lines: AtomicU64,
}

/// Takes one whole line with each write, and never fails.
#[derive(Clone)]
pub struct Output {
    queue: SyncSender<Line>,
    shared: Arc<Shared>,
}

impl Output {
    /// Starts the thread. Once `out` works again, `report` gets the number of dropped lines.
    pub fn start(
        out: impl Write + Send + 'static,
        report: impl Fn(u64) + Send + 'static,
    ) -> io::Result<Self> {
        let ((queue, lines), shared) = (sync_channel(QUEUED_LINES_MAX), Arc::<Shared>::default());
        let output = Self { queue, shared: shared.clone() };
        let thread = std::thread::Builder::new().name("logs".to_owned());
        thread.spawn(move || write_lines(&lines, &shared, out, report))?;
        Ok(output)
    }
}

fn write_lines(lines: &Receiver<Line>, shared: &Shared, mut out: impl Write, report: impl Fn(u64)) {
    for first in lines {
        let mut works = true;
        for (line, done) in std::iter::once(first).chain(lines.try_iter()) {
            works = out.write_all(&line).is_ok();
            shared.dropped_lines.fetch_add((!works).into(), Relaxed);
            // The caller may have stopped waiting.
            let _ = done.try_send(());
        }
        if works && let dropped @ 1.. = shared.dropped_lines.swap(0, Relaxed) {
            // The report is a log line, too, and this thread must not wait for itself.
            shared.is_behind.store(true, Relaxed);
            report(dropped);
        }
        shared.is_behind.store(false, Relaxed);
    }
}

impl Write for Output {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let ((done, written), shared) = (sync_channel(1), &self.shared);
        if self.queue.try_send((line.to_vec(), done)).is_err() {
            shared.dropped_lines.fetch_add(1, Relaxed);
        } else if !shared.is_behind.load(Relaxed) && written.recv_timeout(WAIT_MAX).is_err() {
            shared.is_behind.store(true, Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_that_a_stalled_reader_misses_are_counted() {
        const LINES: usize = 3 * QUEUED_LINES_MAX;
        let ((reader, writer), (report, reports)) = (io::pipe().unwrap(), sync_channel(LINES));
        let mut output = Output::start(writer, move |lines| report.send(lines).unwrap()).unwrap();
        (0..LINES).for_each(|n| output.write_all(format!("{n:0999}\n").as_bytes()).unwrap());
        drop(output);
        let text = io::read_to_string(reader).unwrap();
        let (read, dropped) = (text.lines().count(), reports.iter().sum::<u64>() as usize);
        assert!(text.lines().is_sorted() && dropped > 0);
        assert_eq!(read + dropped, LINES);
    }
}
