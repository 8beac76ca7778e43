//! Lets a job that checks many files pass over those that fail, without asking a store that is away
//! for each of them.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::access::PROBE;
use super::client::Store;

/// Time that a job may spend on requests that fail. It outlasts the timeout of one request.
const FAILING_TIME_MAX: Duration = Duration::from_secs(90);
/// After a failure, the store counts as away unless it answers another request within this time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// What has gone wrong in one job.
#[derive(Default)]
pub struct Failures(Mutex<State>);

#[derive(Default)]
struct State {
    first: Option<String>,
    is_store_away: bool,
    spent: Duration,
    /// When the last failure ended. Time in which several requests were failing counts once.
    counted_until: Option<Instant>,
}

impl Failures {
    /// Makes a request about one file. `None` if it fails, or if the job has stopped asking.
    pub async fn attempt<T>(
        &self,
        store: &Store,
        request: impl Future<Output = Result<T, String>>,
    ) -> Option<T> {
        if self.is_store_away() || self.0.lock().spent >= FAILING_TIME_MAX {
            return None;
        }
        let began = Instant::now();
        match request.await {
            Ok(answer) => return Some(answer),
            Err(why) => self.note(why),
        }
        let probed = timeout(PROBE_TIMEOUT, store.read(PROBE)).await;
        let mut state = self.0.lock();
        state.is_store_away |= !matches!(probed, Ok(Ok(_)));
        let counted_until = state.counted_until.replace(Instant::now()).unwrap_or(began);
        state.spent += began.max(counted_until).elapsed();
        None
    }

    /// Records why a file was not checked.
    pub fn note(&self, why: String) {
        self.0.lock().first.get_or_insert(why);
    }

    /// Why not all files were checked. `None` if they were.
    pub fn first(&self) -> Option<String> {
        self.0.lock().first.clone()
    }

    /// Whether any request has failed, as opposed to what was only noted.
    pub fn has_failed_request(&self) -> bool {
        self.0.lock().counted_until.is_some()
    }

    pub fn is_store_away(&self) -> bool {
        self.0.lock().is_store_away
    }
}

#[cfg(all(test, feature = "lake"))]
mod tests {
    use std::future::ready;
    use std::sync::Arc;

    use tallymesh_storage::disk::RealDisk;

    use super::*;
    use crate::config::Config;

    #[tokio::test(start_paused = true)]
    async fn a_job_goes_on_until_its_time_is_up_or_the_store_is_away() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut config = Config::default();
        config.lake.url = dir.path().display().to_string();
        let store = Store::open(&config.lake, dir.path(), Arc::new(RealDisk), "cluster");
        let store = store.expect("opens").expect("a store");
        let goes_on_after = async |failures: &Failures| {
            let request = async {
                tokio::time::advance(FAILING_TIME_MAX / 2).await;
                Err::<(), _>("fails".to_owned())
            };
            assert_eq!(failures.attempt(&store, request).await, None);
            failures.attempt(&store, ready(Ok(()))).await.is_some()
        };
        let failures = Failures::default();
        assert!(goes_on_after(&failures).await);
        assert!(!goes_on_after(&failures).await);

        std::os::unix::fs::symlink("cluster", dir.path().join("cluster")).expect("links");
        assert!(!goes_on_after(&Failures::default()).await);
    }
}
