//! Runs the writer of the node's log: on a thread of its own, or as a task in a simulation. An
//! actor supervises it. If the writer panics, another one continues from the files.

use std::sync::Arc;

use parking_lot::Mutex;
use ractor::ActorProcessingErr;
use tallymesh_storage::StorageError;
use tallymesh_storage::clock::Clock;
use tallymesh_storage::wal::{Opened, Wal, WalThread, WalWriter};
use tallymesh_supervision::{Context, PermanentFailure, QueueDepth, Supervisor, Unit};
use tokio::sync::{Notify, oneshot};

use crate::raft::Blocking;

/// Name of the actor in the supervision tree.
pub const LOG_WRITER: &str = "log-writer";

/// Keeps the log's writer running. Dropping it completes pending writes and stops the writer.
pub struct LogWriter {
    pub wal: Wal,
    driver: Arc<Driver>,
}

struct Driver {
    wal: Wal,
    clock: Arc<dyn Clock>,
    blocking: Blocking,
    /// The writer for the actor's first run. After a restart, the log files are read again instead.
    opened: Mutex<Option<WalWriter>>,
    thread: Mutex<Option<WalThread>>,
}

impl LogWriter {
    pub fn start(
        opened: Opened,
        clock: Arc<dyn Clock>,
        blocking: Blocking,
        supervisor: &Supervisor,
    ) -> Self {
        let wal = opened.wal;
        let driver = Driver {
            wal: wal.clone(),
            clock,
            blocking,
            opened: Mutex::new(Some(opened.writer)),
            thread: Mutex::default(),
        };
        let driver = Arc::new(driver);
        let (log, its) = (wal.clone(), driver.clone());
        let waits = move || QueueDepth { count: log.stats().queued_bytes, unit: Unit::Bytes };
        supervisor.spawn_with_queue(LOG_WRITER, waits, move |context| its.clone().run(context));
        Self { wal, driver }
    }
}

impl Drop for LogWriter {
    fn drop(&mut self) {
        drop(self.driver.opened.lock().take());
        let thread = self.driver.thread.lock().take();
        drop(thread);
    }
}

impl Driver {
    async fn run(self: Arc<Self>, mut context: Context) -> Result<(), ActorProcessingErr> {
        let first = self.opened.lock().take();
        let writer = match first {
            Some(writer) => writer,
            None => self.read_again().await?,
        };
        if self.blocking == Blocking::Threads {
            return self.write(writer, context).await;
        }
        let work = Arc::new(Notify::new());
        let queued = work.clone();
        self.wal.on_work(Box::new(move || queued.notify_one()));
        drive(writer, &work, &mut context).await;
        Ok(())
    }

    async fn read_again(self: &Arc<Self>) -> Result<WalWriter, ActorProcessingErr> {
        let this = self.clone();
        let read = move || {
            // Makes sure that the old writer does not continue, no matter where the panic occurred.
            this.wal.lose_writer();
            let thread = this.thread.lock().take();
            drop(thread);
            this.wal.read_again(this.clock.clone())
        };
        match self.blocking.run(read).await? {
            Ok(writer) => {
                tracing::warn!("log writer panicked: a new one continues from the files");
                Ok(writer)
            }
            Err(error) if self.wal.has_lost_writer() => Err(error.into()),
            Err(error) => Err(PermanentFailure(error.to_string()).into()),
        }
    }

    async fn write(
        &self,
        writer: WalWriter,
        mut context: Context,
    ) -> Result<(), ActorProcessingErr> {
        let (held, gone) = oneshot::channel::<()>();
        *self.thread.lock() = Some(WalThread::spawn_with(writer, held)?);
        // The writer signals that it has stopped by dropping the sender.
        let has_gone = context.wait(gone).await.is_some();
        if has_gone && self.wal.has_lost_writer() {
            return Err(StorageError::WriterLost.into());
        }
        let thread = self.thread.lock().take();
        self.blocking.run(move || drop(thread)).await?;
        // A failed log is not used again until the process restarts.
        self.wal.stats().poisoned.map_or(Ok(()), |why| Err(PermanentFailure(why).into()))
    }
}

async fn drive(mut writer: WalWriter, work: &Notify, context: &mut Context) {
    loop {
        // Also writes what was queued before the first notification, and at shutdown.
        while writer.step() > 0 {}
        if context.wait(work.notified()).await.is_none() {
            break;
        }
    }
    while writer.step() > 0 {}
    writer.mark();
}
