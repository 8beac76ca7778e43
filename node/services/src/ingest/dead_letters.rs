//! Stores rejected events in the dead-letter store before the response is sent.
//!
//! A failing or slow store does not affect valid events. The response then says that the rejected
//! ones were lost, an error is logged, and a metric counts them.

pub mod fleet;

use std::error::Error;

use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::StorageError;
use tallymesh_storage::dead_letters::{DeadLetters, NewLetter};
use tallymesh_supervision::Context;
use tokio::sync::oneshot;

use super::ack::LettersKept;
use crate::limits::LETTER_WAIT;
use crate::node::metrics::Metrics;

/// Runs the store's writer thread until the node stops. If the thread panics, the supervisor starts
/// a new one, which continues with the queue; callers whose events the old thread held get an
/// error.
///
/// # Errors
/// The thread panicked or could not be started.
pub async fn write(
    store: DeadLetters,
    mut context: Context,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let (held, gone) = oneshot::channel::<()>();
    store.begin_writing(held)?;
    // The thread never sends anything: `gone` completes when the thread ends and drops the sender.
    // Events that are still queued at shutdown are written when the store is closed.
    match context.wait(gone).await {
        Some(_) => Err("the thread that writes rejected events panicked".into()),
        None => Ok(()),
    }
}

pub async fn store_rejected(
    store: &DeadLetters,
    metrics: &Metrics,
    tenant: &Tenant,
    letters: Vec<NewLetter>,
    request_id: &str,
) -> LettersKept {
    if letters.is_empty() {
        return LettersKept::All;
    }
    let count = letters.len();
    let why = match wait(|done| store.add(tenant.clone(), letters, done)).await {
        Ok(()) => return LettersKept::All,
        Err(why) => why,
    };
    tracing::error!(
        request_id,
        count,
        error = %why,
        "cannot store rejected events as dead letters"
    );
    metrics.letters_lost.add(count as u64);
    LettersKept::Lost
}

type Done<T> = Box<dyn FnOnce(Result<T, StorageError>) + Send>;

async fn wait<T: Send + 'static>(start: impl FnOnce(Done<T>)) -> Result<T, String> {
    let (answer, answered) = oneshot::channel();
    start(Box::new(move |result| {
        // The request may have timed out.
        let _ = answer.send(result);
    }));
    match tokio::time::timeout(LETTER_WAIT, answered).await {
        Ok(Ok(Ok(value))) => Ok(value),
        Ok(Ok(Err(error))) => Err(error.to_string()),
        Ok(Err(_)) => Err("the dead-letter store ended without an answer".to_owned()),
        Err(_) => Err(format!(
            "the dead-letter store did not answer within {} ms",
            LETTER_WAIT.as_millis()
        )),
    }
}
