use std::path::Path;
use std::sync::Arc;

use openraft::storage::RaftLogReader;
use tallymesh_storage::clock::SystemClock;
use tallymesh_storage::disk::SimDisk;
use tallymesh_storage::wal::{WalOptions, WalWriter};

use super::*;
use crate::raft::{DurableIndex, LogStore, StopReason};

const SHARD: ShardId = ShardId(3);
const ME: u64 = 2;

fn open(disk: &SimDisk) -> (Wal, WalWriter) {
    let opened = Wal::open(
        Arc::new(disk.clone()),
        Arc::new(SystemClock::new()),
        Path::new("/log"),
        WalOptions::default(),
    )
    .expect("log");
    (opened.wal, opened.writer)
}

/// Runs the recovery while driving the log's writer.
fn force(wal: &Wal, writer: &mut WalWriter, commands: usize) {
    let commands = vec![Bytes::from_static(b"decided"); commands];
    let forced = make_only_voter(wal, SHARD, ME, Peer::default(), commands, 0);
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("runtime");
    runtime.block_on(async {
        tokio::pin!(forced);
        loop {
            match futures::poll!(&mut forced) {
                std::task::Poll::Ready(forced) => return forced.expect("forced"),
                std::task::Poll::Pending => drop(writer.step()),
            }
        }
    });
}

/// Index and term of an entry, and the voters if it changes them.
type Read = (u64, u64, Vec<u64>);

/// Returns the entries starting at index `from`, as openraft reads them, and the vote.
fn read(wal: &Wal, from: u64) -> (Vec<Read>, Vote) {
    let (_, durable) = DurableIndex::new(None);
    let mut log =
        LogStore::open(wal.clone(), SHARD, durable, StopReason::new(SHARD)).expect("opens");
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("runtime");
    runtime.block_on(async {
        let entries = log.try_get_log_entries(from..).await.expect("reads");
        let voters = |entry: &Entry| match &entry.payload {
            EntryPayload::Membership(membership) => membership.voter_ids().collect(),
            _ => Vec::new(),
        };
        let entries = entries
            .iter()
            .map(|entry| (entry.log_id.index, entry.log_id.leader_id.term, voters(entry)))
            .collect();
        (entries, log.read_vote().await.expect("reads").expect("a vote"))
    })
}

#[test]
fn recovered_log_continues_with_one_voter_in_a_much_later_term() {
    let disk = SimDisk::new();
    let (wal, mut writer) = open(&disk);
    let entry = |index| {
        codec::encode_own_entry(
            Entry { log_id: codec::log_id(5, index), payload: EntryPayload::Blank },
            0,
        )
        .expect("encodes")
    };
    wal.append(SHARD.0, (0..=9).map(entry).collect(), Box::new(drop));
    wal.vote(
        SHARD.0,
        codec::encode_vote(&Vote::new_committed(7, 1)).expect("encodes"),
        Box::new(drop),
    );
    while writer.step() > 0 {}
    force(&wal, &mut writer, 1);
    drop((wal, writer));
    let (wal, mut writer) = open(&disk);
    let term = 7 + TERMS_SKIPPED;
    assert_eq!(
        read(&wal, 9),
        (vec![(9, 5, vec![]), (10, term, vec![ME]), (11, term, vec![])], Vote::new(term, ME))
    );
    force(&wal, &mut writer, 3);
    let voters = Vec::from_iter(read(&wal, 12).0.into_iter().map(|(.., voters)| voters.len()));
    assert_eq!(voters, [0, 0, 1, 0], "again, and most commands come before the membership");
}

#[test]
fn group_without_data_starts_empty_even_if_a_replica_was_removed_here() {
    let disk = SimDisk::new();
    let (wal, mut writer) = open(&disk);
    let tombstone = ReplicaTombstone { is_removed: true, last: Some(codec::log_id(4, 100)) };
    wal.meta(SHARD.0, codec::encode_tombstone(&tombstone).expect("encodes"), Box::new(drop));
    while writer.step() > 0 {}
    force(&wal, &mut writer, 1);
    assert_eq!(read(&wal, 0).0, [(0, TERMS_SKIPPED, vec![ME]), (1, TERMS_SKIPPED, vec![])]);
    assert!(
        super::super::VoteThreshold::of(&wal, SHARD).expect("reads back").is_none(),
        "it may vote"
    );
}
