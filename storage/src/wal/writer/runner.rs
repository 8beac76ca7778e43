//! Runs the writer in production, on a thread of its own.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use crate::StorageError;
use crate::wal::WalWriter;
use crate::wal::shared::{Shared, Work};

/// Maximum time that the writer waits for new requests from callers whose requests just completed,
/// because they will probably send another. One more request in a batch costs a hundredth of a
/// sync.
const GATHER_TIME_MAX: Duration = Duration::from_micros(800);

/// Interval at which a write is repeated while the disk is full.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The thread `wal`. Closing or dropping it refuses new requests, finishes the queued ones, marks
/// the log as synced and ends the thread. If the disk is full then, the queued requests fail.
pub struct WalThread {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl WalThread {
    /// Starts the thread.
    ///
    /// # Errors
    /// The operating system did not create a thread.
    pub fn spawn(writer: WalWriter) -> Result<Self, StorageError> {
        Self::spawn_with(writer, ())
    }

    /// Like [`Self::spawn`]. `held` is dropped when the thread ends for whatever reason, so the
    /// caller can detect that.
    ///
    /// # Errors
    /// The operating system did not create a thread.
    pub fn spawn_with(writer: WalWriter, held: impl Send + 'static) -> Result<Self, StorageError> {
        let shared = writer.shared.clone();
        let thread = std::thread::Builder::new().name("wal".to_owned()).spawn(move || {
            let _held = held;
            run(writer);
        });
        let thread = thread.map_err(|e| StorageError::io("start the writer of", "the log", e))?;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Ends the thread and waits until the queued requests are written. Further calls do nothing.
    pub fn close(&mut self) {
        self.shared.close();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the thread that writes the log panicked");
        }
    }
}

impl Drop for WalThread {
    fn drop(&mut self) {
        self.close();
    }
}

/// Reports a panic of the writer, so that no caller waits for ever.
struct LoseOnUnwind(Arc<Shared>);

impl Drop for LoseOnUnwind {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.lose();
        }
    }
}

fn run(mut writer: WalWriter) {
    let _guard = LoseOnUnwind(writer.shared.clone());
    let shared = writer.shared.clone();
    writer.waiter.pause = Some(Box::new(move || shared.pause_for_retry(RETRY_INTERVAL)));
    loop {
        match writer.wait() {
            Work::Queued => {
                writer.gather(GATHER_TIME_MAX);
                writer.step();
            }
            Work::Idle => writer.rest(),
            Work::Closed => break,
        }
    }
    writer.close();
    writer.shared.guarded.get().inspect(|guarded| guarded.end());
    if writer.open.file.is_deleted() {
        // This is the last copy of its entries. While it is open, an operator can put it back.
        std::mem::forget(writer.open.file);
    }
}
