//! Entries that are carried forward free old segments, and stay what they were.

use super::oracle::{Model, Oracle};
use super::*;

/// Entries 1 to 3 of group 1, followed by many segments that nobody needs.
pub(super) fn stuck(disk: &SimDisk) -> Opened {
    let mut log = open(disk);
    log.append_now(1, entries(1, 3, 800)).unwrap();
    log.append_now(2, entries(1, 30, 400)).unwrap();
    log.now(|wal, done| wal.purge(2, 30, Bytes::new(), done)).unwrap();
    log
}

fn carry(log: &mut Opened) -> Result<(), StorageError> {
    log.now(|wal, done| wal.carry_forward(1, done))
}

#[test]
fn old_segments_go_and_the_entries_stay() {
    let disk = SimDisk::new();
    let mut log = stuck(&disk);
    let before = log.wal.stats();
    assert!(before.segments > 5 && before.groups[0].span_bytes == before.disk_bytes);
    for times in 1..=2 {
        carry(&mut log).unwrap();
        let [carried, _open] = &segments(&disk)[..] else { panic!("{:?}", segments(&disk)) };
        assert_eq!(log.wal.stats().carried_bytes, times * disk.files()[carried].len() as u64);
        assert_eq!(log.wal.read_back(1, 0..9, usize::MAX).unwrap(), entries(1, 3, 800));
    }
    log.append_now(1, entries(4, 4, 800)).unwrap();
    disk.crash(PowerCut { unsynced: Unsynced::Drop, seed: 1 });
    let remains = LogRemains::read(&disk, Path::new(DIR)).unwrap();
    assert_eq!(remains.entries(1, 1), (entries(1, 4, 800), true));
    assert_eq!(open(&disk).wal.read(1, 0..9).unwrap(), entries(1, 4, 800));
}

#[test]
fn no_power_cut_while_carrying_loses_an_acked_entry() {
    for (seed, options) in [(0, small()), (1, ahead()), (2, small()), (3, ahead())] {
        for point in 1.. {
            let (disk, mut oracle) = (SimDisk::new(), Oracle::new());
            let mut log = try_open_with(&disk, options.clone()).unwrap();
            oracle.carries = true;
            disk.fail_after(point);
            oracle.run(&mut log, seed, 40);
            for unsynced in MODES {
                let (disk, context) = (disk.fork(), format!("{seed}, {point}, {unsynced:?}"));
                disk.crash(PowerCut { unsynced, seed: point });
                let reopened = open(&disk);
                oracle.fork().check_and_restart(&reopened.wal, &context);
                assert_eq!(reopened.recovered.damage, [], "{context}");
            }
            if !disk.is_cut() {
                assert!(log.wal.stats().carried_bytes > 0, "seed {seed}");
                break;
            }
        }
    }
}

#[test]
fn a_change_while_the_entries_are_read_is_not_undone() {
    let changes: [fn(&Wal, Done); 5] = [
        |wal, done| wal.append(1, entries(4, 4, 10), done),
        |wal, done| wal.truncate(1, 3, done),
        |wal, done| wal.purge(1, 1, Bytes::new(), done),
        |wal, done| wal.forget(1, done),
        |wal, done| {
            wal.truncate(1, 2, Box::new(drop));
            wal.append(1, entries(2, 3, 10), done);
        },
    ];
    for (change, is_written) in changes.iter().flat_map(|c| [(c, false), (c, true)]) {
        let disk = SimDisk::new();
        let mut log = stuck(&disk);
        let op = log.wal.shared.read_to_carry(1).unwrap();
        change(&log.wal, Box::new(drop));
        if is_written {
            log.step_all();
        }
        let expected = Model::of(&log.wal, 1).unwrap();
        log.now(|wal, done| wal.shared.submit(1, op, done)).unwrap();
        assert_eq!(Model::of(&open(&disk).wal, 1).unwrap(), expected);
    }
}

#[test]
fn damage_to_carried_entries_does_not_pass_for_a_torn_write() {
    let disk = SimDisk::new();
    carry(&mut stuck(&disk)).unwrap();
    let path = segments(&disk).remove(0);
    let whole = disk.files()[&path].clone();
    for offset in (0..whole.len()).step_by(16) {
        let (flipped, cut) = (disk.fork(), disk.fork());
        flipped.flip_bit(&path, offset as u64, 0).unwrap();
        cut.put(&path, &whole[..offset]);
        for disk in [flipped, cut] {
            match open(&disk).wal.read(1, 0..9) {
                Ok(found) => assert_eq!(found, entries(1, 3, 800), "at {offset}"),
                Err(error) => assert!(matches!(error, StorageError::Damaged { .. }), "{error}"),
            }
        }
    }
}

#[test]
fn an_original_stands_in_for_a_damaged_copy_but_not_for_a_replacement() {
    for is_copy in [true, false] {
        let disk = SimDisk::new();
        let mut log = open(&disk);
        // This entry keeps the segments with the originals.
        log.append_now(2, entries(1, 1, 10)).unwrap();
        log.append_now(1, entries(1, 3, 800)).unwrap();
        let unrelated = segments(&disk).len();
        (2..30).for_each(|index| log.append_now(2, entries(index, index, 700)).unwrap());
        if is_copy {
            carry(&mut log).unwrap();
        } else {
            log.now(|wal, done| wal.truncate(1, 1, done)).unwrap();
            log.append_now(1, entries(1, 3, 800)).unwrap();
        }
        log.append_now(1, entries(4, 4, 800)).unwrap();
        let second_entry = |path: PathBuf| {
            let offset = disk.files()[&path].windows(800).rposition(|body| body == [2_u8; 800])?;
            Some((path, offset as u64))
        };
        let (path, offset) = segments(&disk).into_iter().rev().find_map(second_entry).unwrap();
        disk.flip_bit(&path, offset, 0).unwrap();
        let remains = LogRemains::read(&disk, Path::new(DIR)).unwrap();
        assert!(!remains.is_intact());
        let last = if is_copy { 4 } else { 1 };
        assert_eq!(remains.entries(1, 1), (entries(1, last, 800), is_copy));

        disk.remove(&segments(&disk)[unrelated]).unwrap();
        let remains = LogRemains::read(&disk, Path::new(DIR)).unwrap();
        assert_eq!(remains.entries(1, 1), (entries(1, 1, 800), false), "it may have replaced them");
    }
}

#[test]
fn saved_entries_are_only_carried_once_nobody_will_purge_them() {
    let disk = SimDisk::new();
    let mut log = stuck(&disk);
    log.wal.mark_saved(1, 1);
    carry(&mut log).unwrap();
    assert!(segments(&disk).len() > 5);
    log.wal.set_aside(1);
    log.wal.mark_saved(1, 1);
    carry(&mut log).unwrap();
    assert_eq!(segments(&disk).len(), 2);
    assert_eq!(open(&disk).wal.read(1, 0..9).unwrap(), entries(1, 3, 800));
}

#[test]
fn damaged_entries_are_not_carried_and_the_others_continue() {
    let disk = SimDisk::new();
    let mut log = stuck(&disk);
    let before = segments(&disk);
    disk.flip_bit(&before[0], 500, 0).unwrap();
    assert!(matches!(carry(&mut log), Err(StorageError::Damaged { .. })));
    assert_eq!(segments(&disk), before);
    log.append_now(2, entries(31, 31, 10)).unwrap();
}

#[test]
fn a_damaged_group_keeps_its_segments_without_filling_the_log() {
    let disk = SimDisk::new();
    assert_eq!(stuck(&disk).wal.stats().damage, None);
    let before = segments(&disk);
    disk.flip_bit(&before[0], 500, 0).unwrap();
    let stats = open(&disk).wal.stats();
    assert!(stats.damage.is_some() && stats.held_bytes < small().segment_bytes, "{stats:?}");
    assert!(segments(&disk).starts_with(&before));
    let remains = LogRemains::read(&disk, Path::new(DIR)).unwrap();
    assert_eq!(remains.entries(1, 2), (entries(2, 3, 800), true));
}
