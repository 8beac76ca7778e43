//! Limits the harm of a directory that hangs, as a hard NFS mount does while its server is away.
//! A system call cannot be cancelled, so each one that is given up leaves a thread behind.

use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

/// For how long requests are let through after the file system has answered a probe.
const TRUSTED_FOR: Duration = Duration::from_secs(1);
/// Maximum wait for a file that is read in place. After that it has to be fetched, for which a
/// query needs no thread.
const READ_WAIT_MAX: Duration = Duration::from_secs(2);

/// Resolves to the time at which the file system answered.
type Probe = Shared<BoxFuture<'static, Instant>>;

#[derive(Default)]
pub(super) struct Stalls {
    probe: Mutex<Option<Probe>>,
    /// Alive until the last read that was given up returns.
    overdue_read: Mutex<Weak<()>>,
}

impl Stalls {
    /// Returns the probe that is running or has just ended, or else runs `ask` as a new one.
    pub fn probe(&self, ask: impl FnOnce() + Send + 'static) -> Probe {
        let mut last = self.probe.lock();
        last.take_if(|probe| probe.peek().is_some_and(|at| at.elapsed() >= TRUSTED_FOR));
        let begin = || spawn_blocking(ask).map(|_| Instant::now()).boxed().shared();
        last.get_or_insert_with(begin).clone()
    }

    fn has_overdue_read(&self) -> bool {
        self.overdue_read.lock().strong_count() > 0
    }

    /// Runs `read` on a thread of its own. `None` if it takes too long, or an earlier one still does.
    pub fn read<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        if self.has_overdue_read() {
            return None;
        }
        let ((sender, receiver), running) = (mpsc::channel(), Arc::new(()));
        let this_read = Arc::downgrade(&running);
        let work = move || {
            let _running = running;
            // The caller may have given up.
            let _ = sender.send(read());
        };
        // Not in tokio's pool, whose own threads wait here.
        std::thread::Builder::new().name("store-read".to_owned()).spawn(work).ok()?;
        let answer = receiver.recv_timeout(READ_WAIT_MAX).ok();
        if answer.is_none() {
            *self.overdue_read.lock() = this_read;
        }
        answer
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use tallymesh_storage::disk::RealDisk;

    use super::*;
    use crate::store::{Lake, LakeError};

    #[test]
    fn no_read_begins_while_one_hangs() {
        let (stalls, (resume, hang)) = (Stalls::default(), mpsc::channel::<()>());
        assert_eq!(stalls.read(move || hang.recv()), None);
        assert_eq!(stalls.read(|| 7), None);
        drop(resume);
        while stalls.has_overdue_read() {
            std::thread::yield_now();
        }
        assert_eq!(stalls.read(|| 7), Some(7));
    }

    #[tokio::test(start_paused = true)]
    async fn no_request_begins_while_the_probe_hangs() {
        let dir = tempfile::tempdir().expect("a directory");
        let (url, disk) = (dir.path().display().to_string(), Arc::new(RealDisk));
        let lake = Lake::open(&url, [], "cluster", disk, PathBuf::new(), 0).expect("opens");
        let (resume, hang) = tokio::sync::oneshot::channel::<()>();
        *lake.stalls.probe.lock() = Some(hang.map(|_| Instant::now()).boxed().shared());
        let written = lake.write("late", "text".into()).await;
        assert!(matches!(written, Err(LakeError::Timeout { .. })), "{written:?}");
        drop(resume);
        assert!(!lake.has("late").await.expect("answers"));

        tokio::time::advance(TRUSTED_FOR).await;
        assert_eq!(lake.stalls.probe(|| ()).await, Instant::now(), "an old answer does not count");
    }
}
