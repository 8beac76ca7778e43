use super::*;

fn ok(counted: u32, duplicates: u32, index: u64) -> Result<AppendOutcome, AppendError> {
    Ok(AppendOutcome { counted, duplicates, index })
}

const SHARDS: [ShardId; 2] = [ShardId(1), ShardId(4)];

#[test]
fn totals_of_shards_are_added() {
    let merged =
        merge(vec![(SHARDS[0], ok(3, 1, 10)), (SHARDS[1], ok(2, 0, 11))]).expect("durable");
    assert_eq!(
        (merged.counted, merged.duplicates, merged.positions),
        (5, 1, vec![(ShardId(1), 10), (ShardId(4), 11)])
    );
}

#[test]
fn a_failed_shard_decides_the_response_but_appended_events_are_counted() {
    let overloaded = || Err(AppendError::Overloaded { shard: ShardId(1), limit_bytes: 9 });
    let stopped =
        || Err(AppendError::Stopped { shard: ShardId(4), detail: "sync failed".to_owned() });
    let timeout = || Err(AppendError::Timeout { shard: ShardId(4), waited_ms: 10 });
    for (outcomes, code, counted) in [
        (vec![overloaded(), overloaded()], ErrorCode::Overloaded, 0),
        (vec![stopped(), timeout()], ErrorCode::StorageFailed, 0),
        (vec![timeout(), timeout()], ErrorCode::ShardUnavailable, 0),
        (vec![ok(3, 0, 1), stopped()], ErrorCode::PartlyDurable, 3),
        (vec![timeout(), ok(4, 0, 1)], ErrorCode::PartlyDurable, 4),
    ] {
        let (appended, problem) =
            merge(SHARDS.into_iter().zip(outcomes).collect()).expect_err("failed");
        assert_eq!((problem.code, appended.counted), (code, counted));
        assert!(problem.retry_after_ms.is_some() && problem.code.is_retryable());
    }
}

#[test]
fn parts_that_exceed_the_queue_together_are_appended_in_rounds() {
    let part = |shard: u16, bytes: usize| {
        let mut part = AlignedVec::<16>::new();
        part.resize(bytes, 0);
        (ShardId(shard), part)
    };
    let shards = |parts: EncodedParts| -> Vec<Vec<u16>> {
        rounds(parts, 100)
            .into_iter()
            .map(|round| round.into_iter().map(|(shard, _)| shard.0).collect())
            .collect()
    };
    assert_eq!(shards(vec![part(0, 40), part(1, 20), part(1, 40)]), [vec![0, 1, 1]]);
    assert_eq!(
        shards(vec![part(0, 900), part(1, 60), part(1, 41), part(0, 1), part(1, 1)]),
        [vec![0, 1], vec![1, 0], vec![1]]
    );
}
