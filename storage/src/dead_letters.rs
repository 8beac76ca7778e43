//! The dead-letter store: rejected events, kept so that somebody can see what was wrong and send
//! them again. A tenant sees only its own letters. The store is bounded in bytes and in letters
//! over all tenants; when it is full, the tenant that uses most of it loses its oldest letters.
//!
//! One thread writes, and commits everything that is queued in one transaction with one sync.
//! Accepted events never wait for this store: a failure here is logged and counted, and the next
//! read or write opens the file again.

mod queue;
mod record;
mod store;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;

use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tallymesh_protocol::tenant::Tenant;

use queue::Queue;
pub use record::{DeadLetter, NewLetter};
use store::Store;

use crate::StorageError;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeadLetterLimits {
    /// Maximum total size of the stored records, not including the database's overhead.
    pub bytes_max: u64,
    pub count_max: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeadLetterStats {
    pub count: u64,
    pub bytes: u64,
    /// Letters deleted to make room since the store was created.
    pub dropped: u64,
    /// Writes that have failed since this process started.
    pub failures: u64,
}

/// Totals of one tenant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantLetters {
    pub count: u64,
    pub bytes: u64,
    /// Letters deleted to make room since the store was created.
    pub dropped: u64,
}

/// A callback that receives the outcome of a request. It is called once, on the writer thread, or
/// dropped without being called if that thread panics first.
pub type Done<T> = Box<dyn FnOnce(Result<T, StorageError>) + Send>;

enum Request {
    Add(Tenant, Vec<NewLetter>, Done<()>),
    Remove(Tenant, Vec<u64>, Done<u64>),
}

/// Handle of the dead-letter store. It is cheap to clone; the store closes when the last clone is
/// dropped.
#[derive(Clone)]
pub struct DeadLetters {
    shared: Arc<Shared>,
    writer: Arc<Writer>,
}

/// The thread that currently writes.
struct Writer {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.shared.queue.close();
    }
}

struct Shared {
    path: PathBuf,
    limits: DeadLetterLimits,
    queue: Queue,
    /// The open database. `None` after a failure, until the next read or write opens it again.
    store: RwLock<Option<Store>>,
    count: AtomicU64,
    bytes: AtomicU64,
    dropped: AtomicU64,
    failures: AtomicU64,
}

impl DeadLetters {
    /// Opens the store in `dir`, or creates it. Letters that are added are queued until
    /// [`DeadLetters::begin_writing`] starts the thread.
    ///
    /// # Errors
    /// I/O errors, or a file that is not a dead-letter store; the error names the file.
    pub fn open(dir: &Path, limits: DeadLetterLimits) -> Result<Self, StorageError> {
        let path = dir.join("dead-letters.redb");
        let shared = Arc::new(Shared {
            store: RwLock::new(None),
            path,
            limits,
            queue: Queue::default(),
            count: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            failures: AtomicU64::new(0),
        });
        shared.reopen()?;
        let writer = Arc::new(Writer { shared: shared.clone(), thread: Mutex::default() });
        Ok(Self { shared, writer })
    }

    /// Starts the writer thread, replacing an earlier one that has ended. `held` is dropped when
    /// the thread ends for any reason, so that the caller can detect it.
    ///
    /// # Errors
    /// Fails if the operating system cannot create a thread.
    pub fn begin_writing(&self, held: impl Send + 'static) -> Result<(), StorageError> {
        let (writing, number) = (self.shared.clone(), self.shared.queue.next_writer());
        let thread = std::thread::Builder::new().name("dead-letters".to_owned()).spawn(move || {
            let _held = held;
            let _unwinding = ReopenOnUnwind(&writing);
            writing.run(number);
        });
        let thread =
            thread.map_err(|e| StorageError::io("starting the thread of", &self.shared.path, e))?;
        *self.writer.thread.lock() = Some(thread);
        Ok(())
    }

    /// Queues letters and calls `done` when they are on disk. If the queue is full or the store is
    /// closed, `done` gets that error at once.
    pub fn add(&self, tenant: Tenant, letters: Vec<NewLetter>, done: Done<()>) {
        self.send(Request::Add(tenant, letters, done));
    }

    /// Deletes letters and reports how many were found. Unknown ids, and ids of other tenants, are
    /// ignored.
    pub fn remove(&self, tenant: Tenant, ids: Vec<u64>, done: Done<u64>) {
        self.send(Request::Remove(tenant, ids, done));
    }

    /// Lists the tenant's letters, newest first. With `before`, only those with a lower id.
    ///
    /// # Errors
    /// I/O errors.
    pub fn list(
        &self,
        tenant: &Tenant,
        before: Option<u64>,
        limit: usize,
    ) -> Result<Vec<DeadLetter>, StorageError> {
        self.shared.read(|store| store.list(tenant.as_str(), before, limit))
    }

    /// The tenant's letters with these ids, in the order of `ids`. Missing ones are left out.
    ///
    /// # Errors
    /// I/O errors.
    pub fn get(&self, tenant: &Tenant, ids: &[u64]) -> Result<Vec<DeadLetter>, StorageError> {
        self.shared.read(|store| store.get(tenant.as_str(), ids))
    }

    /// Returns the totals of the tenant's dead letters.
    ///
    /// # Errors
    /// I/O errors.
    pub fn totals(&self, tenant: &Tenant) -> Result<TenantLetters, StorageError> {
        self.shared.read(|store| store.totals_of(tenant.as_str()))
    }

    /// Statistics over all tenants.
    pub fn stats(&self) -> DeadLetterStats {
        let s = &self.shared;
        DeadLetterStats {
            count: s.count.load(Ordering::Relaxed),
            bytes: s.bytes.load(Ordering::Relaxed),
            dropped: s.dropped.load(Ordering::Relaxed),
            failures: s.failures.load(Ordering::Relaxed),
        }
    }

    /// Finishes the queued requests and closes the file. Blocks until that is done; further calls
    /// do nothing.
    pub fn close(&self) {
        self.shared.queue.close();
        let thread = self.writer.thread.lock().take();
        if let Some(thread) = thread {
            // If the thread panicked, the panic has already been printed and nothing can be
            // recovered here.
            let _ = thread.join();
        }
        *self.shared.store.write() = None;
    }

    fn send(&self, request: Request) {
        if let Err((request, why)) = self.shared.queue.push(request) {
            self.shared.failures.fetch_add(1, Ordering::Relaxed);
            request.fail(&format!("dead-letter store: {why}"));
        }
    }
}

/// Closes the database if a request panics, because its in-memory state can no longer be trusted.
/// The next writer opens it again.
struct ReopenOnUnwind<'a>(&'a Shared);

impl Drop for ReopenOnUnwind<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            *self.0.store.write() = None;
        }
    }
}

impl Request {
    fn fail(self, why: &str) {
        match self {
            Self::Add(_, _, done) => done(Err(StorageError::Invalid(why.to_owned()))),
            Self::Remove(_, _, done) => done(Err(StorageError::Invalid(why.to_owned()))),
        }
    }

    fn letters(&self) -> usize {
        match self {
            Self::Add(_, letters, _) => letters.len(),
            Self::Remove(_, ids, _) => ids.len(),
        }
    }
}

impl Shared {
    fn reopen(&self) -> Result<(), StorageError> {
        self.open_into(&mut self.store.write())
    }

    fn open_into(&self, slot: &mut Option<Store>) -> Result<(), StorageError> {
        // Drop the old handle first, because it holds the file lock.
        *slot = None;
        if let Some(dir) = self.path.parent() {
            std::fs::create_dir_all(dir).map_err(|e| StorageError::io("creating", dir, e))?;
        }
        let store = Store::open(&self.path)?;
        self.publish(store.totals());
        *slot = Some(store);
        Ok(())
    }

    fn publish(&self, totals: store::Totals) {
        self.count.store(totals.count, Ordering::Relaxed);
        self.bytes.store(totals.bytes, Ordering::Relaxed);
        self.dropped.store(totals.dropped, Ordering::Relaxed);
    }

    fn read<T>(
        &self,
        read: impl FnOnce(&Store) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        // After a full disk, the letters must be readable again even if no new one arrives.
        if self.store.read().is_none() {
            let mut slot = self.store.write();
            if slot.is_none() && !self.queue.is_closed() {
                self.open_into(&mut slot)?;
            }
        }
        match self.store.read().as_ref() {
            Some(store) => read(store),
            None => Err(StorageError::Invalid(format!(
                "{} is not open after an earlier failure",
                self.path.display()
            ))),
        }
    }

    fn run(&self, writer: u64) {
        // Reopen now, so that reads work before the next write. A store that was closed stays
        // closed.
        if !self.queue.is_closed()
            && self.store.read().is_none()
            && let Err(error) = self.reopen()
        {
            tracing::error!(%error, "the dead-letter store cannot be opened");
        }
        while let Some(group) = self.queue.take(writer) {
            self.write(group);
        }
    }

    fn write(&self, group: Vec<Request>) {
        let result = (|| {
            // New letters would go into the deleted file, and be lost with it.
            let is_deleted = matches!(self.path.try_exists(), Ok(false));
            if is_deleted {
                let file = self.path.display();
                tracing::warn!(%file, "another program has deleted the dead letters");
            }
            if is_deleted || self.store.read().is_none() {
                self.reopen()?;
            }
            self.read(|store| store.write(&group, self.limits))
        })();
        match result {
            Ok(written) => {
                self.publish(written.totals);
                for (request, removed) in group.into_iter().zip(written.removed) {
                    match request {
                        Request::Add(_, _, done) => done(Ok(())),
                        Request::Remove(_, _, done) => done(Ok(removed)),
                    }
                }
            }
            Err(error) => {
                tracing::error!(%error, "dead letters could not be stored");
                self.failures.fetch_add(1, Ordering::Relaxed);
                // After an I/O error the database refuses every further call. Dropping it makes the
                // next write start from what is on disk.
                *self.store.write() = None;
                let why = error.to_string();
                for request in group {
                    request.fail(&why);
                }
            }
        }
    }
}
