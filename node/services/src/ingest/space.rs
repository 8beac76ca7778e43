//! Refuses writes with 507 before the disk is full, and accepts them again once there is space.
//! Reads are not affected.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_replica::local::log_waits;
use tallymesh_storage::Obstacle;
use tallymesh_storage::disk::{Disk, Space};
use tallymesh_storage::space::{SpaceMode, SpaceThresholds, SpaceWatch};
use tallymesh_storage::wal::Wal;

use crate::limits::RETRY_AFTER_DISK_MS;

pub struct SpaceGate {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    log: Wal,
    thresholds: SpaceThresholds,
    watch: Mutex<SpaceWatch>,
    read_only: AtomicBool,
    /// Whether the last measurement failed, so that this is not logged for every request.
    has_failed: AtomicBool,
    free_bytes: AtomicU64,
    total_bytes: AtomicU64,
}

impl SpaceGate {
    pub fn new(disk: Arc<dyn Disk>, dir: PathBuf, log: Wal, thresholds: SpaceThresholds) -> Self {
        Self {
            disk,
            dir,
            log,
            thresholds,
            watch: Mutex::new(SpaceWatch::default()),
            read_only: AtomicBool::new(false),
            has_failed: AtomicBool::new(false),
            free_bytes: AtomicU64::new(0),
            total_bytes: AtomicU64::new(0),
        }
    }

    /// Measures the free disk space. This is one cheap system call and happens for every request,
    /// because a fast writer can fill a small disk in less than a second.
    pub fn measure(&self) {
        let measured = self.disk.space(&self.dir);
        let had_failed = self.has_failed.swap(measured.is_err(), Ordering::Relaxed);
        let space = match measured {
            Ok(space) => space,
            Err(_) if had_failed => return,
            Err(error) => {
                tracing::warn!(%error, dir = %self.dir.display(), "cannot measure free disk space");
                return;
            }
        };
        self.free_bytes.store(space.free_bytes, Ordering::Relaxed);
        self.total_bytes.store(space.total_bytes, Ordering::Relaxed);
        let read_only = self.watch.lock().step(space, &self.thresholds) == SpaceMode::ReadOnly;
        if self.read_only.swap(read_only, Ordering::Relaxed) != read_only {
            if read_only {
                tracing::error!(
                    free_bytes = space.free_bytes,
                    "the disk is nearly full; refusing writes until space is freed"
                );
            } else {
                tracing::info!(
                    free_bytes = space.free_bytes,
                    "the disk has enough free space again"
                );
            }
        }
    }

    /// Measures the free disk space, and checks that writes are allowed.
    ///
    /// # Errors
    /// [`ErrorCode::DiskFull`] while the disk is nearly full, or the log waits for room.
    pub fn admit(&self) -> Result<(), Problem> {
        self.measure();
        // The free space does not show a quota.
        if self.log.obstacle() == Some(Obstacle::DiskFull) {
            return Err(Problem::new(ErrorCode::DiskFull, log_waits(Obstacle::DiskFull))
                .retry_after_ms(RETRY_AFTER_DISK_MS));
        }
        if !self.is_read_only() {
            return Ok(());
        }
        let limit = self.thresholds.read_only_below(self.total_bytes.load(Ordering::Relaxed));
        let detail = format!(
            "{} bytes are free; writes resume once well over {limit} are free; queries still work",
            self.space().free_bytes
        );
        Err(Problem::new(ErrorCode::DiskFull, detail)
            .limit(limit)
            .retry_after_ms(RETRY_AFTER_DISK_MS))
    }

    pub fn is_read_only(&self) -> bool {
        self.read_only.load(Ordering::Relaxed)
    }

    /// Returns the disk space as last measured.
    pub fn space(&self) -> Space {
        Space {
            free_bytes: self.free_bytes.load(Ordering::Relaxed),
            total_bytes: self.total_bytes.load(Ordering::Relaxed),
        }
    }
}
