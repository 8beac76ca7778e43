//! Rewrites files of windows without those that a replay has replaced, or that have expired.

use std::sync::Arc;

use tallymesh_lake::windows::rewrite::rewrite;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::windows::{KeptFile, OwnGone};

use super::turn::{Outcome, Turn, work_on};

/// A file of windows to rewrite, and what to leave out besides replaced windows.
struct Rewriting {
    applied_index: u64,
    /// Number of the history entry.
    number: u64,
    kept: Arc<KeptFile>,
    gone: OwnGone,
    /// The windows of all metrics before this time are left out, UTC milliseconds.
    from_ms: i64,
}

impl Rewriting {
    fn of(state: &ShardState, kept: Arc<KeptFile>, from_ms: i64) -> Self {
        let (applied_index, number) = (state.applied_index(), state.moves());
        Self { applied_index, number, kept, gone: state.own_expired(), from_ms }
    }
}

/// Rewrites one file without the windows that were replaced.
pub async fn remove_replaced(turn: &Turn<'_>) -> Outcome {
    let chosen = turn.choose_urgent(
        |kept| !kept.file.is_raw(),
        |state, kept| Some(Rewriting::of(state, kept, i64::MIN)),
    );
    write(turn, chosen.await).await
}

/// Rewrites one file without the metrics that have expired by a retention of their own.
pub async fn remove_expired_metrics(turn: &Turn<'_>) -> Outcome {
    let chosen = turn.choose(|state, can_read| {
        Some(Rewriting::of(state, state.file_with_expired(can_read)?, i64::MIN))
    });
    write(turn, chosen.await).await
}

/// Rewrites one file without its first days, which are past the general retention.
pub async fn remove_expired_days(turn: &Turn<'_>) -> Outcome {
    let chosen = turn.choose(|state, can_read| {
        let (kept, from_ms) = state.file_to_trim(can_read)?;
        Some(Rewriting::of(state, kept, from_ms))
    });
    write(turn, chosen.await).await
}

async fn write(turn: &Turn<'_>, chosen: Option<Rewriting>) -> Outcome {
    let Some(Rewriting { applied_index, number, kept, gone, from_ms }) = chosen else {
        return Ok(false);
    };
    let (open, shard) = (turn.open(&turn.history.open, &kept).await?, turn.shard);
    let left =
        work_on(&kept, move |kept| rewrite(&open, kept, shard, applied_index, &gone, from_ms));
    Ok(turn.replace(number, &kept, left.await?).await)
}
