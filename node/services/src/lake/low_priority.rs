//! Runs background work on a thread with low priority, so that it does not compete with ingest for
//! the CPU.

use tokio::sync::oneshot;

/// Nice value, lower in priority than all other threads of this process.
const NICE: i32 = 10;

/// Runs work at low priority. It gets a thread of its own, because an unprivileged thread cannot
/// raise its priority again.
///
/// # Errors
/// The thread could not be started, or panicked.
pub async fn at_low_priority<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, String> {
    let (done, outcome) = oneshot::channel();
    let work = move || {
        // If the priority cannot be lowered, the work is done nevertheless.
        let _ = rustix::process::nice(NICE);
        // The caller may have stopped waiting.
        let _ = done.send(work());
    };
    std::thread::Builder::new()
        .name("copies".to_owned())
        .spawn(work)
        .map_err(|error| format!("cannot start a thread: {error}"))?;
    outcome.await.map_err(|_| "its thread panicked".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_its_own_thread_gets_a_lower_priority() {
        let nice = || rustix::process::getpriority_process(None).expect("a number");
        let before = nice();
        let then = at_low_priority(nice).await.expect("it is done");
        assert!(then >= NICE.min(19) && nice() == before, "{then} and {}", nice());
        assert!(at_low_priority(|| -> i32 { panic!("on purpose") }).await.is_err());
    }
}
