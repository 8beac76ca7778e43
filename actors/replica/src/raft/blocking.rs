//! Runs work that blocks, without holding up the tasks of replicas.

use super::runtime;

/// Where blocking or long-running work is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blocking {
    /// On the runtime's blocking thread pool.
    Threads,
    /// On the current thread. A simulation runs everything on one thread, in a fixed order, with
    /// delays from its hooks.
    Inline,
}

impl Blocking {
    /// Runs `work` and waits for it.
    ///
    /// # Errors
    /// `work` panicked, or the runtime is shutting down.
    pub async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, String> {
        match self {
            Self::Inline => {
                runtime::simulate_delay().await;
                let done = work();
                runtime::simulate_delay().await;
                Ok(done)
            }
            Self::Threads => tokio::task::spawn_blocking(work).await.map_err(|e| e.to_string()),
        }
    }
}
