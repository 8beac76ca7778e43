//! Rewrites a file without the windows that no longer count because they were replaced or are past
//! their retention. Only a part of the file is in memory at a time.

use std::collections::BTreeMap;

use parquet::errors::ParquetError;
use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::windows::{FileKeys, KeptFile, OpenHistory, OwnGone, WindowRow};

use crate::Packing;
use crate::windows::read::ParquetHistory;
use crate::windows::write::{About, Written, write};

fn invalid(what: &str) -> ParquetError {
    ParquetError::General(what.to_owned())
}

/// Rewrites a file with only the windows from `from_ms` on that still count. Returns `None` if
/// there are none. Keys without a remaining window are dropped.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn rewrite(
    open: &ParquetHistory,
    kept: &KeptFile,
    shard: ShardId,
    applied_index: u64,
    gone: &OwnGone,
    from_ms: i64,
) -> Result<Option<Written>, ParquetError> {
    let (all, file, not_counted) = (open.keys(), &kept.file, kept.not_counted(open.keys()));
    let gone_before: Vec<Option<i64>> = (0..all.len() as u32)
        .map(|place| all.get(place).and_then(|key| gone.before_of(&key, file.grain)))
        .collect();
    let stays = |place: u32, start_ms: i64| {
        gone_before.get(place as usize).is_some_and(|before_ms| *before_ms <= Some(start_ms))
            && start_ms >= from_ms
            && !not_counted.has(place, start_ms)
    };
    let mut is_used = vec![false; all.len()];
    let mut note = |row: WindowRow| {
        if stays(row.key, row.start_ms) {
            is_used[row.key as usize] = true;
        }
        Ok(())
    };
    open.read(i64::MIN..i64::MAX, Wants::default(), &|_| true, &mut note)
        .map_err(|_| invalid("it does not read"))?;
    // The remaining keys keep their order, so the windows stay sorted.
    let mut next = 0;
    let place_of = |is_used: &bool| {
        let place = next;
        next += u32::from(*is_used);
        place
    };
    let places: Vec<u32> = is_used.iter().map(place_of).collect();
    if next == 0 {
        return Ok(None);
    }
    let used = || (0..all.len() as u32).filter(|place| is_used[*place as usize]);
    let mut dimensions: BTreeMap<String, Vec<String>> = all.dimensions().clone();
    dimensions.retain(|metric, _| {
        used().any(|place| all.get(place).is_some_and(|key| key.metric == metric))
    });
    let keys = FileKeys::new(used().filter_map(|place| all.bytes(place)), dimensions)
        .ok_or_else(|| invalid("its keys are out of order"))?;
    let rows =
        open.rows().filter(|row| row.as_ref().map_or(true, |row| stays(row.key, row.start_ms)));
    let rows = rows.map(|row| row.map(|row| WindowRow { key: places[row.key as usize], ..row }));
    let about = About {
        shard,
        applied_index,
        tenant: &file.tenant,
        grain: file.grain,
        keys: &keys,
        merges: file.merges,
        packing: Packing::Small,
    };
    let mut written = write(&about, rows)?;
    gone.mark(&mut written.file);
    Ok(Some(written))
}
