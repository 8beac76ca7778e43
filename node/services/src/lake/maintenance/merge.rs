//! Merges small files. Each move makes a file for every tenant and month, however few rows that has.
//!
//! If a merge fails, its first file is postponed. So the next attempt is another one, and a file
//! that cannot be decoded does not keep its shard from all merges.

use std::sync::Arc;

use tallymesh_lake::events::{MergedEvents, merge_events};
use tallymesh_lake::windows::merge::merge;
use tallymesh_lake::windows::write::Written;
use tallymesh_protocol::history::{ENTRY_FILES_BYTES_MAX, HistoryFile, Move};
use tallymesh_protocol::log_format::FORMAT_EARLY;
use tallymesh_storage::windows::KeptFile;

use super::due_times;
use super::turn::{Outcome, Turn, work_on};
use crate::lake::columns;

/// Maximum number of files to remember as too large. Beyond that, all are tried again.
const TOO_LARGE_FILES_MAX: usize = 4_096;

fn names_of(files: &[Arc<KeptFile>]) -> Vec<String> {
    files.iter().map(|kept| kept.file.name.clone()).collect()
}

fn paired<'a, F>(open: &'a [Arc<F>], files: &'a [Arc<KeptFile>]) -> Vec<(&'a F, &'a HistoryFile)> {
    open.iter().zip(files).map(|(open, kept)| (&**open, &kept.file)).collect()
}

/// Merges small files of windows, or the parts of an hour or day, into one.
pub async fn windows(turn: &Turn<'_>) -> Outcome {
    let Turn { history, router, shard, .. } = *turn;
    // Parts may turn out to be too large, and older versions cannot apply the entry for that.
    let with_parts = router.agreed().state().all_read(FORMAT_EARLY);
    let chosen = turn.choose(move |state, can_read| {
        let parts = || if with_parts { state.mergeable_parts(can_read) } else { None };
        Some((state.applied_index(), state.mergeable(can_read).or_else(parts)?))
    });
    let Some((applied_index, (number, files))) = chosen.await else { return Ok(false) };
    let open = turn.open_all(&history.open, &files).await?;
    let (first, names) = (files[0].clone(), names_of(&files));
    // They are about to be replaced, and would fill the cache until the next sweep.
    names.iter().for_each(|name| history.open.forget(name));
    let Written { bytes, file } =
        work_on(&first, move |_| merge(&paired(&open, &files), shard, applied_index)).await?;
    Ok(if bytes.len() <= ENTRY_FILES_BYTES_MAX {
        turn.apply(number, Move::Merge { names, file }, &[bytes]).await
    } else {
        with_parts && turn.apply(number, Move::KeepApart { names }, &[]).await
    })
}

/// Merges small files of raw events into one.
pub async fn events(turn: &Turn<'_>) -> Outcome {
    let Turn { history, router, shard, now_ms, .. } = *turn;
    let too_large = history.maintenance.too_large.lock().clone();
    let chosen = turn.choose(move |state, can_read| {
        let can_merge = |name: &str| can_read(name) && !too_large.contains(name);
        Some((state.applied_index(), state.mergeable_raw(now_ms, can_merge)?))
    });
    let Some((applied_index, (number, files))) = chosen.await else { return Ok(false) };
    let open = turn.open_all(&history.open_events, &files).await?;
    let (first, mut names) = (files[0].clone(), names_of(&files));
    let (mut typing, own) = (columns::typing(router, None), due_times::shorter(router));
    let merged = work_on(&first, move |_| {
        let mut merged = merge_events(&paired(&open, &files), shard, applied_index, &mut typing);
        if let (Ok(MergedEvents::First(_, written)), Some(own)) = (&mut merged, &own) {
            due_times::mark(written, own);
        }
        merged
    });
    match merged.await? {
        MergedEvents::First(files, Written { bytes, file }) => {
            names.truncate(files);
            names.iter().for_each(|name| history.open_events.forget(name));
            let events = file.events;
            let has_merged = turn.apply(number, Move::Merge { names, file }, &[bytes]).await;
            if has_merged {
                tracing::debug!(%shard, files, events, "merged small files of raw events");
            }
            Ok(has_merged)
        }
        MergedEvents::TooLarge(at) => {
            let mut too_large = history.maintenance.too_large.lock();
            let is_full = too_large.len() >= TOO_LARGE_FILES_MAX;
            if is_full {
                too_large.clear();
            }
            // With so many of them, only the pause keeps this from going round in circles.
            Ok(too_large.insert(names.swap_remove(at)) && !is_full)
        }
    }
}
