use std::path::Path;

use bytes::Bytes;
use tallymesh_storage::clock::SystemClock;
use tallymesh_storage::disk::{PowerCut, SimDisk, Unsynced};
use tallymesh_storage::files::ImmutableFiles;
use tallymesh_storage::wal::{LogEntry, WalOptions, WalWriter};

use super::*;
use crate::raft::Vote;

const SHARD: ShardId = ShardId(3);
const DIR: &str = "/shards/3";

fn open(disk: &SimDisk) -> (Wal, WalWriter) {
    let opened = Wal::open(
        Arc::new(disk.clone()),
        Arc::new(SystemClock::new()),
        Path::new("/log"),
        WalOptions::default(),
    )
    .expect("log");
    assert_eq!(opened.recovered.damage, []);
    (opened.wal, opened.writer)
}

fn entry(term: u64, index: u64) -> LogEntry {
    LogEntry {
        index,
        meta: codec::encode_log_id(&codec::log_id(term, index)),
        body: Bytes::from(vec![7; 100]),
    }
}

fn vote() -> Vote {
    Vote::new_committed(6, 2)
}

/// A replica with a snapshot, later log entries, and a vote.
fn replica() -> SimDisk {
    let disk = SimDisk::new();
    let (wal, mut writer) = open(&disk);
    wal.append(SHARD.0, (0..=9).map(|index| entry(5, index)).collect(), Box::new(drop));
    wal.purge(SHARD.0, 4, codec::encode_log_id(&codec::log_id(5, 4)), Box::new(drop));
    wal.vote(SHARD.0, codec::encode_vote(&vote()).expect("encodes"), Box::new(drop));
    while writer.step() > 0 {}
    let files = ShardFiles::open(Arc::new(disk.clone()), DIR).expect("directory");
    let mut snapshot = files.writer();
    let file = snapshot.write("blocks", &[1; 1_000]).expect("written");
    snapshot.commit(4, b"manifest", [file.name].into()).expect("committed");
    disk
}

/// Runs the removal while driving the log's writer.
fn run_removal(disk: &SimDisk, wal: &Wal, writer: &mut WalWriter) -> Result<u64, StorageError> {
    let removal = remove(wal, SHARD, Arc::new(disk.clone()), DIR.into(), Blocking::Inline);
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().build().expect("runtime");
    runtime.block_on(async {
        tokio::pin!(removal);
        loop {
            match futures::poll!(&mut removal) {
                std::task::Poll::Ready(removed) => return removed,
                std::task::Poll::Pending => drop(writer.step()),
            }
        }
    })
}

fn check_removed(disk: &SimDisk) {
    let (wal, _writer) = open(disk);
    let remains = ClosedReplica::of(&wal, SHARD).expect("reads back");
    let last = Some(codec::log_id(5, 9));
    assert_eq!(
        remains,
        ClosedReplica {
            term: 6,
            tombstone: Some(ReplicaTombstone { is_removed: true, last }),
            has_log: false
        }
    );
    let kept = wal.state(SHARD.0).expect("state").vote.expect("a vote");
    assert_eq!(codec::decode_vote(&kept).expect("reads back"), vote());
    assert_eq!(disk.list(Path::new(DIR)).expect("directory"), Vec::<String>::new());
}

#[test]
fn log_continues_only_after_a_snapshot_of_its_own_history() {
    let (wal, _writer) = open(&replica());
    let follows =
        |term, index| LogEnd::new(&wal, SHARD).check_follows(codec::log_id(term, index)).is_ok();
    assert!(follows(5, 4) && follows(5, 9), "it has what comes after");
    assert!(follows(6, 12), "all that it has is in the snapshot");
    assert!(!follows(5, 3), "what comes after is gone");
    assert!(!follows(6, 9), "the snapshot has another entry there");
}

#[test]
fn removed_replica_keeps_its_vote_and_its_last_entry() {
    let disk = replica();
    let (wal, mut writer) = open(&disk);
    assert!(VoteThreshold::of(&wal, SHARD).expect("nothing is removed").is_none());
    assert!(run_removal(&disk, &wal, &mut writer).expect("removed") > 1_000);
    drop((wal, writer));
    check_removed(&disk);

    let (wal, mut writer) = open(&disk);
    let threshold = VoteThreshold::of(&wal, SHARD).expect("reads back").expect("it had a log");
    assert!(!threshold.is_reached());
    for (term, index, reached) in [(5, 0, false), (5, 8, false), (5, 9, true)] {
        wal.forget(SHARD.0, Box::new(drop));
        wal.append(SHARD.0, vec![entry(term, index)], Box::new(drop));
        while writer.step() > 0 {}
        assert_eq!(threshold.is_reached(), reached, "{term}-{index}");
    }
    wal.truncate(SHARD.0, 9, Box::new(drop));
    while writer.step() > 0 {}
    assert!(!threshold.is_reached(), "less again");
    wal.purge(SHARD.0, 7, codec::encode_log_id(&codec::log_id(6, 7)), Box::new(drop));
    while writer.step() > 0 {}
    assert!(threshold.is_reached(), "a snapshot of a later term");
    assert_eq!(run_removal(&disk, &wal, &mut writer).expect("removed again"), 0);
    let last =
        ClosedReplica::of(&wal, SHARD).expect("reads back").tombstone.expect("given up").last;
    assert_eq!(last, Some(codec::log_id(6, 7)));
}

#[test]
fn power_cut_during_a_removal_leaves_an_intact_replica_or_the_removal_continues() {
    let changes = {
        let disk = replica();
        let (wal, mut writer) = open(&disk);
        let before = disk.counts().changes();
        run_removal(&disk, &wal, &mut writer).expect("removed");
        disk.counts().changes() - before
    };
    let (mut whole, mut going) = (0, 0);
    for point in 1..=changes + 1 {
        for unsynced in [Unsynced::Drop, Unsynced::Tear, Unsynced::Zero] {
            let disk = replica();
            let (wal, mut writer) = open(&disk);
            disk.fail_after(point);
            let removed = run_removal(&disk, &wal, &mut writer);
            drop((wal, writer));
            disk.crash(PowerCut { unsynced, seed: point });
            let context = format!("cut after {point} of {changes}, {unsynced:?}: {removed:?}");
            let (wal, mut writer) = open(&disk);
            let remains = ClosedReplica::of(&wal, SHARD).expect("reads back");
            match remains.tombstone {
                None => {
                    whole += 1;
                    assert!(removed.is_err(), "{context}");
                    assert_eq!(
                        wal.state(SHARD.0).expect("state").entries,
                        Some((5, 9)),
                        "{context}"
                    );
                    let files = ShardFiles::open(Arc::new(disk.clone()), DIR).expect("directory");
                    assert_eq!(
                        files.read_manifest().expect("read").as_deref(),
                        Some(&b"manifest"[..]),
                        "{context}"
                    );
                    assert_eq!(disk.list(Path::new(DIR)).expect("directory").len(), 2, "{context}");
                }
                Some(tombstone) => {
                    going += u64::from(!tombstone.is_removed);
                    assert_eq!(tombstone.last, Some(codec::log_id(5, 9)), "{context}");
                    assert_eq!(
                        VoteThreshold::of(&wal, SHARD).is_ok(),
                        tombstone.is_removed,
                        "nothing is opened in between; {context}"
                    );
                }
            }
            run_removal(&disk, &wal, &mut writer).unwrap_or_else(|e| panic!("{context}: {e}"));
            drop((wal, writer));
            check_removed(&disk);
        }
    }
    assert!(whole > 0 && going > 3, "{whole} whole, {going} on their way");
}
