//! Handles replays that are waiting for an unreadable file. Operators can see which file it is.
//! Other replays go first meanwhile, and the file is retried at growing intervals. The replay
//! continues when the file is readable, or when an operator declares it lost. Until then, a
//! request to forget people deletes what can be read (`worker/partial.rs`).

use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::MetaState;
use tallymesh_cluster::meta::audit::Author;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::tenant::Tenant;

use super::order::{FileWait, Order, PASS_EVENTS, Stage, UnreadableFile, running, update_as};
use crate::lake::unreadable_files::has_windows;
use crate::node::pause;

/// Initial and maximum interval between attempts, in milliseconds. The interval doubles each time.
const PAUSE_MS: i64 = 1_000;
const PAUSE_MAX_MS: i64 = 600_000;
/// Number of failed retries before partial passes begin. A brief failure is not worth their reading.
const RETRIES_BEFORE_PARTIAL_PASS: u32 = 1;
/// Number of failed retries after which a pass that skipped files is repeated: about a day.
const RETRIES_BETWEEN_PARTIAL_PASSES: u32 = 144;

/// The result of a pass over those events of a shard that can be read.
#[derive(Clone, Copy)]
pub(super) struct PartialPass {
    /// Number of events that it deleted.
    pub taken: u64,
    /// Number of files that it could not read.
    pub skipped: u64,
}

impl Order {
    /// Makes the order wait for a file.
    pub fn wait(&mut self, shard: ShardId, unread: &UnreadableFile, now_ms: i64) {
        if self.stage(shard.0) == Stage::Done {
            return;
        }
        // Count attempts across all files, because different nodes may fail on different files.
        let times = self.waits.as_ref().map_or(0, |waits| waits.times.saturating_add(1));
        // If the last file is back, others that were skipped may be, too. So may those that were
        // skipped in an outage, while the same file stays archived.
        if !self.waits_for(&unread.file) || times.is_multiple_of(RETRIES_BETWEEN_PARTIAL_PASSES) {
            self.partial_passes.retain(|_, skipped| *skipped == 0);
        }
        let until_ms = now_ms.saturating_add((PAUSE_MS << times.min(16)).min(PAUSE_MAX_MS));
        self.waits = Some(FileWait { shard: shard.0, unread: unread.clone(), times, until_ms });
        // While this order waits, another one may use the shards and overwrite their new windows.
        // So the shards no longer count as ready, even though the windows may still be there.
        self.shards
            .values_mut()
            .filter(|share| share.stage == Stage::Ready)
            .for_each(|share| share.stage = Stage::Reading);
    }

    /// Says which file the order waits for. One that has failed meanwhile no longer does.
    pub fn wait_message(&self) -> Option<String> {
        let waits = self.waits.as_ref().filter(|_| self.is_running())?;
        Some(waits.message(self.partial_passes.values().sum()))
    }

    /// Whether a shard should read its events now. While another waits, that would be in vain.
    pub(super) fn needs_reading(&self, shard: u16) -> bool {
        let allows =
            |waits: &FileWait| waits.shard == shard || self.stage(waits.shard) == Stage::Done;
        self.stage(shard) == Stage::Reading && self.waits.as_ref().is_none_or(allows)
    }

    /// Whether a shard should delete the events that it can read. Other deletions cannot be done in
    /// parts, because they recompute metrics.
    pub(super) fn needs_partial_pass(&self, shard: u16) -> bool {
        !self.people().is_empty()
            && self.waits.as_ref().is_some_and(|waits| waits.times >= RETRIES_BEFORE_PARTIAL_PASS)
            && self.stage(shard) == Stage::Reading
            && !self.partial_passes.contains_key(&shard)
    }

    /// Records a partial pass, or with `None` that the shard makes none.
    pub(super) fn note_partial_pass(&mut self, shard: u16, pass: Option<PartialPass>, now_ms: i64) {
        self.partial_passes.insert(shard, pass.map_or(0, |pass| pass.skipped));
        let Some(PartialPass { taken, .. }) = pass else { return };
        let earlier = self.earlier.get_or_insert_default();
        (earlier.taken, earlier.ended_ms) = (earlier.taken + taken, now_ms);
        // What the shard had found before is among these. But a late report must not hide that a
        // later pass was full.
        if let Some(share) = self.shards.get_mut(&shard)
            && share.stage == Stage::Reading
            && (share.taken < PASS_EVENTS || self.waits.is_some())
        {
            share.taken = 0;
        }
    }

    /// Whether it is too early to try the file again.
    pub fn is_paused(&self, now_ms: i64) -> bool {
        self.waits.as_ref().is_some_and(|waits| pause::lasts(waits.until_ms, PAUSE_MAX_MS, now_ms))
    }

    fn due_ms(&self) -> i64 {
        // Orders that have come meanwhile go before the next pass.
        let since_ms = self.earlier.map_or(self.began_ms, |earlier| earlier.ended_ms);
        self.waits.as_ref().map_or(since_ms, |waits| waits.until_ms)
    }
}

/// Selects the replay order to run next. Orders run one at a time, because a shard can only build
/// windows for one of them. An order whose windows are ready to be swapped goes first.
pub fn next_order(running: &[(Tenant, Order)], shards: u16) -> Option<&(Tenant, Order)> {
    running.iter().min_by_key(|(_, order)| {
        (!order.has_all(shards, Stage::Ready), order.due_ms(), order.number)
    })
}

/// Returns a warning for operators about each replay that is waiting for a file.
pub fn warnings(state: &MetaState) -> Vec<String> {
    let message = |(tenant, order): (Tenant, Order)| {
        Some(format!("`{}` of {tenant} {}", order.definition.name, order.wait_message()?))
    };
    running(state).into_iter().filter_map(message).collect()
}

/// Makes all orders that wait for a file of raw events continue without it, once no replica has a
/// copy. Returns the number of such orders.
///
/// # Errors
/// The file contains windows, or the metadata group has no majority.
pub async fn give_up(router: &ShardRouter, by: &Author, file: &str) -> Result<usize, Problem> {
    let waiting =
        running(router.agreed().state()).into_iter().filter(|(_, order)| order.waits_for(file));
    let waiting: Vec<(Tenant, Order)> = waiting.collect();
    if waiting
        .iter()
        .any(|(_, order)| order.waits.as_ref().is_some_and(|waits| !waits.unread.is_raw))
    {
        return Err(Problem::new(ErrorCode::BadParameter, has_windows(file)).field("file"));
    }
    for (tenant, order) in &waiting {
        let now_ms = router.clock().wall_ms();
        let go_on = |order: &mut Order| {
            if !order.lost_files.iter().any(|known| known == file) {
                order.lost_files.push(file.to_owned());
            }
            if let Some(waits) = &mut order.waits {
                (waits.times, waits.until_ms) = (0, now_ms);
            }
        };
        let updated = update_as(router, Some(by), tenant, order, go_on).await;
        updated.map_err(|why| Problem::new(ErrorCode::ShardUnavailable, why))?;
    }
    Ok(waiting.len())
}

impl Order {
    fn waits_for(&self, file: &str) -> bool {
        self.waits.as_ref().is_some_and(|waits| waits.unread.file == file)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use tallymesh_protocol::definition::MetricDefinition;

    use super::super::order::ShardProgress;
    use super::*;

    pub(in crate::replay) fn order(number: u64, began_ms: i64) -> (Tenant, Order) {
        let definition = MetricDefinition {
            name: number.to_string(),
            event: Vec::new(),
            dimensions: Vec::new(),
            value: "value".to_owned(),
            filter: Vec::new(),
            description: String::new(),
        };
        let share = |stage| ShardProgress { stage, read: 0, taken: 0 };
        let order = Order {
            number,
            definition,
            definitions_version: 1,
            is_new: false,
            days: Vec::new(),
            left_out: Vec::new(),
            events: 0,
            began_ms,
            ended_ms: None,
            failure: None,
            shards: [(0, share(Stage::Ready)), (1, share(Stage::Reading))].into(),
            back: None,
            waits: None,
            partial_passes: [].into(),
            lost_files: Vec::new(),
            earlier: None,
            repeats_ms: None,
            is_repeated: false,
            late: None,
            overflow: [].into(),
        };
        (Tenant::default(), order)
    }

    #[test]
    fn an_order_that_waits_for_a_file_backs_off_and_does_not_block_others() {
        let unread = UnreadableFile {
            file: "a".to_owned(),
            why: "the store is away".to_owned(),
            is_raw: true,
        };
        let mut all = vec![order(1, 10), order(2, 20)];
        let next = |all: &[(Tenant, Order)]| next_order(all, 2).map(|(_, order)| order.number);
        assert_eq!(next(&all), Some(1));
        let mut pauses = Vec::new();
        for now_ms in [100; 12] {
            all[0].1.wait(ShardId(1), &unread, now_ms);
            pauses.push(all[0].1.due_ms() - now_ms);
            assert_eq!(next(&all), Some(2));
        }
        assert_eq!((&pauses[..3], pauses[11]), ([1_000, 2_000, 4_000].as_slice(), PAUSE_MAX_MS));
        assert_eq!(all[0].1.stage(0), Stage::Reading, "another one may have its place");
        assert!(all[0].1.waits.as_ref().is_some_and(|waits| {
            waits.message(0).contains("the file a, which cannot be read: the store is away")
        }));
        // All of its windows are ready, so it goes first.
        all[0].1.shards = [0, 1]
            .map(|shard| (shard, ShardProgress { stage: Stage::Ready, read: 0, taken: 0 }))
            .into();
        assert_eq!(next(&all), Some(1));
        all[0].1.ended_ms = Some(200);
        assert_eq!(all[0].1.wait_message(), None);
        // Earlier builds wrote orders without these fields.
        let json = serde_json::to_string(&order(3, 30).1).expect("writes");
        assert!(
            !json.contains("waits")
                && serde_json::from_str::<Order>(&json).is_ok_and(|read| read == order(3, 30).1)
        );
    }
}
