//! Tests the trait's guarantees on every implementation, and then the behaviour that is specific to
//! the simulated disk.

use super::*;

fn each(check: impl Fn(&dyn Disk, &Path)) {
    let real = tempfile::tempdir().unwrap();
    check(&RealDisk, real.path());
    let sim = SimDisk::new();
    sim.create_dir_all(Path::new("/data")).unwrap();
    check(&sim, Path::new("/data"));
}

fn write(disk: &dyn Disk, path: &Path, bytes: &[u8]) {
    let mut file = disk.create(path).unwrap();
    file.append(bytes).unwrap();
    file.sync().unwrap();
}

#[test]
fn appended_bytes_are_read_back_in_order_and_after_reopening() {
    each(|disk, dir| {
        let path = dir.join("a");
        write(disk, &path, b"one ");
        let mut file = disk.append(&path).unwrap();
        file.append(b"two ").unwrap();
        file.append(b"three").unwrap();
        assert_eq!(&disk.read(&path).unwrap()[..], b"one two three");
        assert_eq!(&disk.read_at(&path, 4, 3).unwrap()[..], b"two");
        assert_eq!(disk.len(&path).unwrap(), 13);
        assert!(disk.exists(&path) && disk.exists(dir));
    });
}

#[test]
fn cold_files_contain_all_their_pieces() {
    each(|disk, dir| {
        let content: Vec<u8> = (0..5 << 19).map(|i: u32| (i / 3) as u8).collect();
        for (name, len) in
            [("empty", 0), ("small", 5_000), ("even", 2 << 20), ("large", content.len() - 1)]
        {
            let path = dir.join(name);
            let mut file = disk.write_cold(&path, &mut content[..len].chunks(777)).unwrap();
            file.append(b"end").unwrap();
            file.sync().unwrap();
            assert_eq!(disk.read(&path).unwrap()[..], [&content[..len], b"end"].concat(), "{name}");
            assert!(
                disk.write_cold(&path, &mut std::iter::empty()).is_err(),
                "it is there already"
            );
        }
    });
}

#[test]
fn cold_appends_of_any_size_follow_each_other_also_over_zeroes_and_after_a_rename() {
    each(|disk, dir| {
        let (path, mut wanted) = (dir.join("b"), Vec::new());
        let mut file = disk.create(&dir.join("a")).unwrap();
        disk.rename(&dir.join("a"), &path).unwrap();
        let (page, mib) = (4 << 10, 1 << 20);
        let sizes = [mib, 5, 300_000, 7, 2 * mib + 3 * page + 1, 9, 100_000, 700_000, 0, 3];
        for (bytes, round) in sizes.into_iter().zip(1..) {
            let batch: Vec<u8> = (0..bytes).map(|at| (at % 251 + round) as u8).collect();
            file.append_cold(&batch).unwrap();
            if bytes == 9 {
                file.write_ahead(300_000).unwrap();
            }
            file.sync().unwrap();
            let read = disk.read_at(&path, wanted.len() as u64, bytes).unwrap();
            assert!(read == batch, "{bytes} bytes");
            wanted.extend(batch);
        }
        assert!(disk.read(&path).unwrap() == wanted);
    });
}

#[test]
fn cold_appends_that_need_no_copy_follow_each_other() {
    each(|disk, dir| {
        let mut content = rkyv::util::AlignedVec::<{ super::DIRECT_ALIGN }>::new();
        (0..4 << 20).for_each(|at| content.push((at % 251) as u8));
        let (path, mut rest) = (dir.join("a"), &content[..]);
        let mut file = disk.create(&path).unwrap();
        for bytes in [1 << 19, 48, 300_000, (2 << 20) + 16] {
            file.append_cold(rest.split_off(..bytes).unwrap()).unwrap();
        }
        file.write_ahead(70_000).unwrap();
        file.append_cold(rest).unwrap();
        file.sync().unwrap();
        assert!(disk.read(&path).unwrap() == content[..]);
    });
}

#[test]
fn preallocated_zeroes_are_overwritten_and_truncated() {
    each(|disk, dir| {
        let path = dir.join("a");
        let mut file = disk.create(&path).unwrap();
        file.append(b"one ").unwrap();
        file.write_ahead(100_000).unwrap();
        file.sync().unwrap();
        assert_eq!(disk.len(&path).unwrap(), 100_004);
        file.append(b"two ").unwrap();
        file.write_ahead(10).unwrap();
        assert_eq!(disk.len(&path).unwrap(), 100_004, "there is more already");
        let whole = disk.read(&path).unwrap();
        assert!(whole.starts_with(b"one two ") && whole[8..].iter().all(|byte| *byte == 0));
        file.cut_ahead().unwrap();
        file.append(b"three").unwrap();
        file.sync().unwrap();
        assert_eq!(&disk.read(&path).unwrap()[..], b"one two three");
        file.write_ahead(3).unwrap();
        file.append(b", four").unwrap();
        assert_eq!(&disk.read(&path).unwrap()[..], b"one two three, four", "over them and beyond");
    });
}

#[test]
fn reads_are_aligned_whether_copied_or_mapped() {
    each(|disk, dir| {
        for (name, len) in [("empty", 0), ("small", 77), ("large", (1 << 20) + 5)] {
            let path = dir.join(name);
            let content: Vec<u8> = (0..len).map(|i| i as u8).collect();
            write(disk, &path, &content);
            let whole = disk.read(&path).unwrap();
            assert_eq!(whole, content);
            assert!(len == 0 || (whole.as_ptr() as usize).is_multiple_of(READ_ALIGN));
        }
        let part = disk.read_at(&dir.join("large"), 3, 1_000).unwrap();
        assert!((part.as_ptr() as usize).is_multiple_of(READ_ALIGN));
        assert_eq!(part[0], 3);
    });
}

#[test]
fn parts_of_a_file_stay_readable_after_others_are_dropped() {
    each(|disk, dir| {
        for len in [5_000u64, 3 << 20] {
            let path = dir.join(format!("{len}"));
            let content: Vec<u8> = (0..len).map(|i| (i / 7) as u8).collect();
            write(disk, &path, &content);
            let half = len / 2;
            let parts = disk
                .read_parts(&path, len, &[(0, half), (half, len - half), (16, 100), (len, 0)])
                .unwrap();
            let [first, second, small, none] = &parts[..] else { panic!("{} parts", parts.len()) };
            let sum: u64 = first.iter().chain(second.iter()).map(|byte| u64::from(*byte)).sum();
            assert_eq!(sum, content.iter().map(|byte| u64::from(*byte)).sum::<u64>());
            assert!(none.is_empty());
            let (second, small) = (second.clone(), small.clone());
            drop(parts);
            assert!(second == content[half as usize..] && small == content[16..116]);
            for wrong in [(0, len + 1), (len, 1), (u64::MAX, 2)] {
                assert!(disk.read_parts(&path, len, &[wrong]).is_err(), "{wrong:?}");
            }
            assert!(disk.read_parts(&path, len - 1, &[]).is_err());
        }
    });
}

/// Number of bytes of a mapped file that are in the memory of this process.
#[cfg(target_os = "linux")]
fn resident_of(path: &Path) -> u64 {
    let maps = std::fs::read_to_string("/proc/self/smaps").unwrap();
    let (mut is_it, mut sum) = (false, 0);
    for line in maps.lines() {
        match line.strip_prefix("Rss:") {
            Some(rss) if is_it => {
                sum += rss.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
            }
            Some(_) => {}
            None if line.contains('-') && !line.contains("kB") => {
                is_it = line.ends_with(path.to_str().unwrap())
            }
            None => {}
        }
    }
    sum
}

#[cfg(target_os = "linux")]
#[test]
fn dropping_a_part_frees_its_pages() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().canonicalize().unwrap().join("large");
    write(&RealDisk, &path, &vec![7; 8 << 20]);
    let mut parts =
        RealDisk.read_parts(&path, 8 << 20, &[(0, 4 << 20), (4 << 20, 4 << 20)]).unwrap();
    assert!(parts.iter().all(|part| part.iter().all(|byte| *byte == 7)));
    assert_eq!(resident_of(&path), 8 << 20);
    drop(parts.pop());
    assert_eq!(resident_of(&path), 4 << 20);
}

#[cfg(target_os = "linux")]
#[test]
fn dropping_a_part_frees_the_pages_that_were_loaded_along_with_it() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().canonicalize().unwrap().join("large");
    write(&RealDisk, &path, &vec![7; 1 << 20]);
    let mut parts = RealDisk.read_parts(&path, 1 << 20, &[(0, 100), (500_000, 10_000)]).unwrap();
    assert!(parts[1].iter().all(|byte| *byte == 7));
    drop(parts.pop());
    assert_eq!(resident_of(&path), 0);
    assert_eq!(parts[0], vec![7; 100]);
}

#[cfg(target_os = "linux")]
#[test]
fn a_snapshot_frees_the_pages_of_files_that_it_keeps() {
    use crate::files::{ImmutableFiles, ShardFiles};

    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().canonicalize().unwrap();
    let files = ShardFiles::open(Arc::new(RealDisk), &dir).unwrap();
    let mut writer = files.writer();
    let file = writer.write("events", &vec![7; 512 << 10]).unwrap();
    let content = writer.map(&file, &[(0, file.bytes)]).unwrap().remove(0);
    let mut writer = Some(writer);
    for order in 1..=2 {
        assert!(content.iter().all(|byte| *byte == 7));
        assert_eq!(resident_of(&dir.join(&file.name)), file.bytes);
        let writer = writer.take().unwrap_or_else(|| files.writer());
        writer.commit(order, b"manifest", [file.name.clone()].into()).unwrap();
        assert_eq!(resident_of(&dir.join(&file.name)), 0);
    }
    assert!(content.iter().all(|byte| *byte == 7));
    files.writer().release_mapped();
    assert_eq!(resident_of(&dir.join(&file.name)), 0, "also before it is committed");
}

#[test]
fn a_mapped_file_stays_readable_after_its_removal() {
    each(|disk, dir| {
        let path = dir.join("large");
        write(disk, &path, &vec![7; 2 << 20]);
        let bytes = disk.read(&path).unwrap();
        disk.remove(&path).unwrap();
        assert!(bytes.iter().all(|&b| b == 7));
    });
}

#[test]
fn errors_are_of_the_expected_kind() {
    each(|disk, dir| {
        let kind = |r: io::Result<()>| r.unwrap_err().kind();
        let (path, missing) = (dir.join("a"), dir.join("missing"));
        write(disk, &path, b"12345");
        assert_eq!(kind(disk.create(&path).map(drop)), io::ErrorKind::AlreadyExists);
        assert_eq!(kind(disk.create(&missing.join("x")).map(drop)), io::ErrorKind::NotFound);
        assert_eq!(kind(disk.append(&missing).map(drop)), io::ErrorKind::NotFound);
        assert_eq!(kind(disk.read(&missing).map(drop)), io::ErrorKind::NotFound);
        assert_eq!(kind(disk.remove(&missing)), io::ErrorKind::NotFound);
        assert_eq!(kind(disk.rename(&missing, &path)), io::ErrorKind::NotFound);
        assert_eq!(kind(disk.list(&missing).map(drop)), io::ErrorKind::NotFound);
        assert_eq!(kind(disk.len(&missing).map(drop)), io::ErrorKind::NotFound);
        assert_eq!(kind(disk.read_at(&path, 3, 3).map(drop)), io::ErrorKind::UnexpectedEof);
        assert_eq!(kind(disk.truncate(&path, 6)), io::ErrorKind::InvalidInput);
        assert!(!disk.exists(&missing));
    });
}

#[test]
fn names_are_listed_sorted_and_follow_rename_and_removal() {
    each(|disk, dir| {
        for name in ["b", "c", "a"] {
            write(disk, &dir.join(name), name.as_bytes());
        }
        disk.create_dir_all(&dir.join("sub/deep")).unwrap();
        disk.create_dir_all(&dir.join("sub/deep")).unwrap();
        write(disk, &dir.join("sub/deep/x"), b"");
        assert_eq!(disk.list(dir).unwrap(), ["a", "b", "c"]);
        disk.rename(&dir.join("a"), &dir.join("c")).unwrap();
        disk.remove(&dir.join("b")).unwrap();
        disk.sync_dir(dir).unwrap();
        assert_eq!(disk.list(dir).unwrap(), ["c"]);
        assert_eq!(&disk.read(&dir.join("c")).unwrap()[..], b"a");
    });
}

#[test]
fn a_truncated_file_can_be_appended_to() {
    each(|disk, dir| {
        let path = dir.join("a");
        write(disk, &path, b"0123456789");
        disk.truncate(&path, 4).unwrap();
        let mut file = disk.append(&path).unwrap();
        file.append(b"X").unwrap();
        assert_eq!(&disk.read(&path).unwrap()[..], b"0123X");
    });
}

#[test]
fn an_open_file_follows_its_rename() {
    each(|disk, dir| {
        let mut file = disk.create(&dir.join("a")).unwrap();
        file.append(b"1").unwrap();
        disk.rename(&dir.join("a"), &dir.join("b")).unwrap();
        file.append(b"2").unwrap();
        file.sync().unwrap();
        assert_eq!(&disk.read(&dir.join("b")).unwrap()[..], b"12");
    });
}

#[test]
fn replacing_a_file_leaves_no_temporary_one() {
    each(|disk, dir| {
        let path = dir.join("a");
        write(disk, &temporary_name(&path), b"left by a crash");
        replace_file(disk, &path, b"one").unwrap();
        replace_file(disk, &path, b"two").unwrap();
        assert_eq!(&disk.read(&path).unwrap()[..], b"two");
        assert_eq!(disk.list(dir).unwrap(), ["a"]);
    });
}

#[test]
fn space_is_within_the_disk() {
    each(|disk, dir| {
        let space = disk.space(dir).unwrap();
        assert!(space.free_bytes <= space.total_bytes && space.total_bytes > 0);
    });
}

#[test]
#[cfg(target_os = "linux")]
fn a_file_system_without_a_size_does_not_pass_for_full() {
    assert!(RealDisk.space(Path::new("/proc")).is_err());
}

const MODES: [Unsynced; 3] = [Unsynced::Drop, Unsynced::Tear, Unsynced::Zero];

fn sim() -> SimDisk {
    let disk = SimDisk::new();
    disk.create_dir_all(Path::new("/d")).unwrap();
    disk
}

#[test]
fn a_power_cut_affects_only_unsynced_data() {
    let path = Path::new("/d/f");
    let mut seen = std::collections::BTreeSet::new();
    for unsynced in MODES {
        for seed in 0..50 {
            let disk = sim();
            let mut file = disk.create(path).unwrap();
            file.append(&[1; 700]).unwrap();
            file.sync().unwrap();
            disk.sync_dir(Path::new("/d")).unwrap();
            file.append(&[2; 2_000]).unwrap();
            disk.crash(PowerCut { unsynced, seed });
            assert!(file.append(b"x").is_err(), "the old process is gone");
            let bytes = disk.read(path).unwrap();
            assert!(bytes[..700].iter().all(|&b| b == 1));
            let rest = &bytes[700..];
            match unsynced {
                Unsynced::Drop => assert!(rest.is_empty()),
                Unsynced::Tear => assert!(rest.iter().all(|&b| b == 2)),
                Unsynced::Zero => {
                    assert!(rest.len() == 2_000 && rest.iter().all(|&b| b == 2 || b == 0))
                }
            }
            seen.insert((rest.len(), rest.iter().filter(|&&b| b == 0).count()));
        }
    }
    assert!(seen.len() > 30, "seeds make a difference: {seen:?}");
}

#[test]
fn only_unsynced_names_may_be_lost_in_a_power_cut() {
    let mut outcomes = std::collections::BTreeSet::new();
    for seed in 0..100 {
        let disk = sim();
        let dir = Path::new("/d");
        write(&disk, &dir.join("old"), b"old");
        write(&disk, &dir.join("kept"), b"kept");
        disk.sync_dir(dir).unwrap();
        write(&disk, &dir.join("new.tmp"), b"new");
        disk.rename(&dir.join("new.tmp"), &dir.join("old")).unwrap();
        disk.remove(&dir.join("kept")).unwrap();
        disk.crash(PowerCut { unsynced: Unsynced::Drop, seed });
        let content = disk.read(&dir.join("old")).unwrap();
        assert!(&content[..] == b"old" || &content[..] == b"new");
        outcomes.insert((content, disk.exists(&dir.join("kept"))));
    }
    assert_eq!(outcomes.len(), 4, "{outcomes:?}");
}

#[test]
fn a_killed_process_loses_nothing_but_its_writes_stay_unsynced() {
    let disk = sim();
    let mut file = disk.create(Path::new("/d/f")).unwrap();
    file.append(b"abc").unwrap();
    disk.kill();
    assert!(file.sync().is_err());
    assert_eq!(&disk.read(Path::new("/d/f")).unwrap()[..], b"abc");
    disk.sync_dir(Path::new("/d")).unwrap();
    disk.crash(PowerCut { unsynced: Unsynced::Drop, seed: 1 });
    assert!(disk.read(Path::new("/d/f")).unwrap().is_empty());
}

#[test]
fn a_power_cut_at_any_operation_leaves_the_old_or_the_new_file() {
    let dir = Path::new("/d");
    let work = |disk: &SimDisk| replace_file(disk, &dir.join("f"), b"new");
    let before = sim();
    let start = before.counts().changes();
    work(&before).unwrap();
    let changes = before.counts().changes() - start;
    assert_eq!(changes, 5, "create, append, sync, rename, directory sync");
    for cut_at in 1..=changes {
        for seed in 0..20 {
            let disk = sim();
            disk.put(&dir.join("f"), b"old");
            disk.fail_after(cut_at);
            assert!(work(&disk).is_err() && disk.is_cut());
            assert!(disk.list(dir).is_err(), "reads fail without power too");
            disk.crash(PowerCut { unsynced: MODES[seed as usize % 3], seed });
            let content = disk.read(&dir.join("f")).unwrap();
            assert!(
                &content[..] == b"old" || (cut_at >= 4 && &content[..] == b"new"),
                "cut at {cut_at}: {content:?}"
            );
        }
    }
}

#[test]
fn bytes_of_a_failed_sync_are_lost_even_if_the_next_sync_succeeds() {
    let disk = sim();
    let mut file = disk.create(Path::new("/d/f")).unwrap();
    disk.sync_dir(Path::new("/d")).unwrap();
    file.append(b"lost").unwrap();
    disk.fail_next_sync();
    assert!(file.sync().is_err());
    file.append(b"kept").unwrap();
    file.sync().unwrap();
    assert_eq!(&disk.read(Path::new("/d/f")).unwrap()[..], b"lostkept");
    disk.crash(PowerCut { unsynced: Unsynced::Drop, seed: 3 });
    assert_eq!(&disk.read(Path::new("/d/f")).unwrap()[..], b"\0\0\0\0kept");
}

#[test]
fn a_full_disk_writes_what_fits_and_fails() {
    let disk = sim();
    let mut file = disk.create(Path::new("/d/f")).unwrap();
    disk.set_capacity(Some(10));
    file.append(&[1; 8]).unwrap();
    assert_eq!(file.append(&[2; 8]).unwrap_err().kind(), io::ErrorKind::StorageFull);
    assert_eq!(disk.len(Path::new("/d/f")).unwrap(), 10);
    assert_eq!(disk.space(Path::new("/d")).unwrap(), Space { free_bytes: 0, total_bytes: 10 });
    disk.set_capacity(None);
    file.append(&[3; 8]).unwrap();
    assert_eq!(disk.read(Path::new("/d/f")).unwrap(), [[1; 8], [3; 8]].concat());
}

#[test]
fn a_flipped_bit_stays_flipped() {
    let disk = sim();
    disk.put(Path::new("/d/f"), &[0; 4]);
    disk.flip_bit(Path::new("/d/f"), 2, 3).unwrap();
    assert!(disk.flip_bit(Path::new("/d/f"), 4, 0).is_err());
    disk.crash(PowerCut { unsynced: Unsynced::Tear, seed: 0 });
    assert_eq!(&disk.read(Path::new("/d/f")).unwrap()[..], [0, 0, 8, 0]);
}

#[test]
fn disks_can_lose_synced_data_or_return_to_an_earlier_state() {
    let disk = sim();
    let (path, cut) = (Path::new("/d/f"), PowerCut { unsynced: Unsynced::Drop, seed: 1 });
    let mut file = disk.create(path).unwrap();
    file.append(b"old").unwrap();
    file.sync().unwrap();
    disk.sync_dir(Path::new("/d")).unwrap();
    let past = disk.fork();
    disk.lie();
    file.append(b"new").unwrap();
    file.sync().unwrap();
    disk.crash(cut);
    assert_eq!(&disk.read(path).unwrap()[..], b"old");
    let mut file = disk.append(path).unwrap();
    file.append(b"newer").unwrap();
    file.sync().unwrap();
    disk.set_back(&past, cut);
    assert_eq!(&disk.read(path).unwrap()[..], b"old");
    assert!(file.append(b"x").is_err(), "whoever had it open is gone");
}
