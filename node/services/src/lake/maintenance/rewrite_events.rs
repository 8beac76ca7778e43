//! Rewrites files of raw events to drop the events that were deleted or whose retention has ended.
//! Queries have already stopped showing these events. Files with deleted events are rewritten at
//! once, the others within an hour.

use std::collections::HashMap;
use std::sync::Arc;

use tallymesh_lake::events::write_without;
use tallymesh_protocol::replay::deleted::Numbers;
use tallymesh_protocol::retention::OwnRetention;
use tallymesh_protocol::time::HOUR_MS;
use tallymesh_storage::raw::{ExpiredEarlier, RawEvent};
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::windows::KeptFile;

use super::due_times::{UNSAVED_MAX, examine, mark, number_in_names, number_of, shorter};
use super::turn::{Outcome, Turn, work_on};
use crate::lake::{columns, look};

/// Expired events may stay in a file, and so in the open tables, for this long. A file is rewritten
/// at most once in this time. With less than an hour, the unit in names, it would be due for ever.
const LATE_MS: i64 = HOUR_MS;

/// The state of a shard that decides what a rewrite leaves out.
struct Rewriting {
    /// Number of the history entry.
    number: u64,
    applied_index: u64,
    log_time_ms: i64,
    taken: Arc<Numbers>,
    earlier: Arc<ExpiredEarlier>,
    own: Option<Arc<OwnRetention>>,
}

impl Rewriting {
    /// `None` until the shard knows this retention, or it could not tell what is missing.
    fn of(state: &ShardState, own: Option<Arc<OwnRetention>>) -> Option<Self> {
        own.as_ref().is_none_or(|own| state.keeping_raw(own).is_none()).then(|| Self {
            number: state.moves(),
            applied_index: state.applied_index(),
            log_time_ms: state.log_time_ms(),
            taken: state.taken().clone(),
            earlier: state.expired_earlier().clone(),
            own,
        })
    }
}

/// Rewrites one file with deleted events.
pub async fn remove_erased(turn: &Turn<'_>) -> Outcome {
    let own = shorter(turn.router);
    let chosen = turn.choose_urgent(
        |kept| kept.file.is_raw(),
        move |state, kept| Some((kept, Rewriting::of(state, own)?)),
    );
    let Some((kept, rewriting)) = chosen.await else { return Ok(false) };
    rewrite(turn, &kept, rewriting).await
}

/// Examines or rewrites one file that may have expired events.
pub async fn remove_expired(turn: &Turn<'_>) -> Outcome {
    let Turn { history, router, shard, now_ms, .. } = *turn;
    // Without the exceptions, all that is known of the files would look outdated.
    if !router.has_current_settings() {
        return Ok(false);
    }
    let schedule = &history.maintenance.schedule;
    let own = shorter(router);
    let times = own.as_deref().map(number_in_names);
    let exceptions = own.clone();
    let ahead_ms = router.agreed().intake().future_tolerance_ms;
    let may_have = move |earlier: &ExpiredEarlier, kept: &KeptFile| {
        earlier.reaches(&kept.file.tenant, kept.file.from_ms.saturating_sub_unsigned(ahead_ms))
    };
    let files = move |state: &ShardState| {
        // Files of other tenants need not be examined.
        let mut tenants = HashMap::new();
        let mut is_shorter = |tenant| {
            let is_shorter = |own: &Arc<OwnRetention>| own.least_of(tenant).raw < own.longest().raw;
            *tenants.entry(tenant).or_insert_with(|| exceptions.as_ref().is_some_and(is_shorter))
        };
        let files = state.kept_files().filter(|&kept| {
            kept.file.is_raw()
                && kept.is_whole()
                && (is_shorter(kept.file.tenant.as_str())
                    || may_have(state.expired_earlier(), kept))
        });
        files.cloned().collect::<Vec<Arc<KeptFile>>>()
    };
    let found = look(router, shard, move |state| Some((Rewriting::of(state, own)?, files(state))));
    let Some((rewriting, files)) = found.await.flatten() else { return Ok(false) };
    let (earlier, log_time_ms) = (rewriting.earlier.clone(), rewriting.log_time_ms);
    let names = files.iter().map(|kept| kept.file.name.as_str());
    // No file has this number in its name, which says nothing of earlier settings.
    let with_earlier = number_of(&(times, &*earlier));
    schedule.keep_only(shard, with_earlier, names);
    let times_of = |kept: &KeptFile| may_have(&earlier, kept).then_some(with_earlier).or(times);
    let due_ms = |kept: &KeptFile| schedule.due_ms(shard, &kept.file.name, times_of(kept)?);
    // Compare with the shard's own time, as is done for its events. With a clock that is ahead,
    // a file would be due again as soon as it is written.
    let is_due = move |due_ms: i64| due_ms.saturating_add(LATE_MS) <= log_time_ms;
    let (postponed, in_reach) = (turn.postponed.names(now_ms), turn.in_reach());
    let due = files
        .into_iter()
        .filter(|kept| in_reach(kept) && !postponed.contains(&kept.file.name))
        .map(|kept| (due_ms(&kept), kept))
        .find(|(due_ms, _)| due_ms.is_none_or(is_due));
    let Some((due_ms, kept)) = due else {
        if turn.may_download {
            schedule.save(shard, 1).await;
        }
        return Ok(false);
    };
    if due_ms.is_some() {
        return rewrite(turn, &kept, rewriting).await;
    }
    let open = turn.open(&history.open_events, &kept).await?;
    let due_ms = work_on(&kept, move |kept| {
        examine(&open, &kept.file.tenant, rewriting.own.as_deref(), &earlier)
            .map_err(|_| "its events cannot be decoded")
    });
    schedule.set_due(shard, &kept.file.name, due_ms.await?);
    schedule.save(shard, UNSAVED_MAX).await;
    Ok(true)
}

async fn rewrite(turn: &Turn<'_>, kept: &Arc<KeptFile>, rewriting: Rewriting) -> Outcome {
    let Rewriting { number, applied_index, log_time_ms, taken, earlier, own } = rewriting;
    let open = turn.open(&turn.history.open_events, kept).await?;
    let (shard, mut typing) = (turn.shard, columns::typing(turn.router, None));
    let left = work_on(kept, move |kept| {
        let tenant = &kept.file.tenant;
        let is_past = |raw: &RawEvent<'_>, own: &OwnRetention| {
            raw.received_ms
                < log_time_ms.saturating_sub_unsigned(own.of(tenant, &raw.event.name).raw)
        };
        let is_gone = |raw: &RawEvent<'_>| {
            taken.has(raw.number)
                || own.as_ref().is_some_and(|own| is_past(raw, own))
                || earlier.is_gone(tenant, &raw.event.name, raw.received_ms)
        };
        let mut left =
            write_without(&open, &kept.file, shard, applied_index, &mut typing, &is_gone);
        if let (Ok(Some(written)), Some(own)) = (&mut left, &own) {
            mark(written, own);
        }
        left
    });
    Ok(turn.replace(number, kept, left.await?).await)
}
