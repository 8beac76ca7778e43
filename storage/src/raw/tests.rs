use std::sync::Arc;

use bytes::Bytes;
use rkyv::util::AlignedVec;

use super::file::RawFile;
use super::file::format::{FileBuilder, RawFileRef, Stretch, directory};
use super::part::RawPart;
use super::save::joined;
use super::{NeededRaw, RawStore};
use crate::files::FileRef;

impl RawStore {
    /// Makes a file unreadable, as if it could not be mapped.
    pub(crate) fn lose_content(&mut self, at: usize) {
        self.files[at] = RawFile::new(self.files[at].entry.clone(), None);
    }
}

fn part(first: u64, batch: Vec<u8>, skipped: Vec<u32>) -> Arc<RawPart> {
    let batch = Bytes::from(batch);
    Arc::new(RawPart {
        first,
        events: 3,
        arrived_ms: first as i64,
        from_ms: -1,
        to_ms: first as i64 * 2,
        skipped,
        batch,
    })
}

fn written(builder: &FileBuilder) -> AlignedVec<16> {
    let (head, mut file) = (builder.head(), AlignedVec::new());
    builder.pieces(&head).for_each(|piece| file.extend_from_slice(piece));
    file
}

#[test]
fn parts_are_read_aligned_and_small_ones_share_a_section() {
    let mut builder = FileBuilder::default();
    let sizes = [0, 1, 17, 70_000, 5, 64];
    for (n, size) in sizes.into_iter().enumerate() {
        builder.push(&part(n as u64 * 3, vec![n as u8; size], (0..n as u32).collect()));
    }
    let file = Bytes::from_owner(written(&builder));
    let stretches = directory(&file).expect("own encoding");
    assert_eq!(
        stretches
            .iter()
            .map(|stretch| (stretch.first, stretch.events, stretch.arrived_ms))
            .collect::<Vec<_>>(),
        [(0, 12, 9), (12, 6, 15)]
    );
    let mut read = Vec::new();
    for stretch in &stretches {
        for part in stretch.parts(stretch.of(&file).expect("whole")) {
            let part = part.expect("a part");
            assert!((part.batch.as_ptr() as usize).is_multiple_of(16) || part.batch.is_empty());
            read.push((part.first, part.skipped.len(), part.batch.len()));
        }
    }
    assert_eq!(
        read,
        sizes.into_iter().enumerate().map(|(n, size)| (n as u64 * 3, n, size)).collect::<Vec<_>>()
    );

    // Copy the stretches (groups of consecutive parts) unchanged into another file.
    let mut again = FileBuilder::default();
    stretches
        .iter()
        .for_each(|stretch| again.push_stretch(stretch, &stretch.of(&file).expect("whole")));
    assert_eq!(written(&again)[..], file[..]);
}

#[test]
fn no_file_that_is_held_in_memory_is_left_between_large_ones() {
    let file = |bytes| {
        let entry = RawFileRef {
            file: FileRef { name: String::new(), bytes, crc32: 0 },
            first: 0,
            end: 0,
            arrived_from_ms: 0,
            arrived_ms: 0,
            from_ms: 0,
            to_ms: 0,
        };
        RawFile::new(entry, None)
    };
    let files = [5_000_000, 160_000, 80_000].map(file);
    assert_eq!([1_000, 5_000_000, 20_000_000].map(|new| joined(&files, new)), [0, 2, 2]);
    assert_eq!(joined(&files[..1], 5_000_000), 0);
}

/// Files in this format exist on disks. Never edit the golden file.
#[test]
fn version_1_is_still_read_and_written() {
    const GOLDEN: &[u8] = include_bytes!("../../testdata/raw-events-v1.bin");
    let mut builder = FileBuilder::default();
    (0..4).for_each(|n| builder.push(&part(n * 3, vec![n as u8; 50], vec![1; n as usize])));
    let file = written(&builder);
    if std::env::var_os("TALLYMESH_WRITE_GOLDEN").is_some() {
        std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/raw-events-v1.bin"), &file)
            .expect("writes");
    }
    assert!(
        file.as_slice() == GOLDEN
            && directory(GOLDEN).is_some_and(|stretches| stretches.len() == 1)
    );
}

#[test]
fn truncated_or_changed_files_are_detected() {
    let mut builder = FileBuilder::default();
    (0..5).for_each(|n| builder.push(&part(n * 3, vec![7; 100], Vec::new())));
    let file = written(&builder).to_vec();
    let is_whole = |bytes: Vec<u8>| {
        let file = Bytes::from(bytes);
        directory(&file).is_some_and(|stretches| {
            !stretches.is_empty() && stretches.iter().all(|stretch| stretch.of(&file).is_some())
        })
    };
    assert!(is_whole(file.clone()));
    for at in 0..file.len() {
        let mut changed = file.clone();
        changed[at] ^= 4;
        assert!(!is_whole(changed), "byte {at}");
        assert!(!is_whole(file[..at].to_vec()), "cut at {at}");
    }
}

#[test]
fn a_file_is_reassembled_only_from_files_that_have_all_of_its_very_events() {
    // Each part has three events, and arrived at the number of the first, plus `later_ms`.
    let file = |parts: std::ops::Range<u64>, later_ms: i64| {
        let mut builder = FileBuilder::default();
        for n in parts.clone() {
            let mut part = Arc::into_inner(part(n * 3, vec![n as u8; 30_000], vec![])).unwrap();
            part.arrived_ms += later_ms;
            builder.push(&Arc::new(part));
        }
        let entry = RawFileRef {
            file: FileRef { name: parts.start.to_string(), bytes: 0, crc32: 0 },
            first: parts.start * 3,
            end: parts.end * 3,
            arrived_from_ms: 0,
            arrived_ms: parts.end as i64 * 3 - 3 + later_ms,
            from_ms: 0,
            to_ms: 0,
        };
        (entry, Bytes::from_owner(written(&builder)))
    };
    let parts_of = |file: Bytes| {
        let of = |stretch: Stretch| stretch.parts(stretch.of(&file).unwrap());
        let parts = directory(&file).unwrap().into_iter().flat_map(of).map(Option::unwrap);
        Vec::from_iter(parts.map(|part| (part.first, part.arrived_ms, part.batch)))
    };
    let (lost, content) = file(3..9, 0);
    let from = |first, others: &[(RawFileRef, Bytes)]| {
        let (entries, contents): (Vec<_>, Vec<_>) = others.iter().cloned().unzip();
        let needed = NeededRaw::of(&lost, first);
        let content =
            |source| contents[entries.iter().position(|of| of == source).unwrap()].clone();
        needed.reassemble(&Vec::from_iter(needed.sources(&entries).iter().map(content)))
    };
    let divided = [file(0..2, 0), file(2..5, 0), file(5..6, 0), file(6..11, 0), file(11..12, 0)];
    assert_eq!(from(0, &divided).map(parts_of), Some(parts_of(content.clone())));
    assert_eq!(from(0, &divided[..3]), None, "the backup is older");
    assert_eq!(from(0, &divided[2..]), None, "the first events had gone");
    assert_eq!(from(16, &divided[2..]).map(parts_of).unwrap(), parts_of(content)[2..]);
    assert_eq!(from(0, &[divided[1].clone(), divided[3].clone()]), None, "a gap");
    assert_eq!(from(0, &[file(0..12, 1)]), None, "other events got these numbers");
}

#[test]
fn files_overlap_only_if_their_numbers_and_their_arrivals_do() {
    let file = |first, end, arrived_from_ms, arrived_ms| RawFileRef {
        file: FileRef { name: String::new(), bytes: 0, crc32: 0 },
        first,
        end,
        arrived_from_ms,
        arrived_ms,
        from_ms: 0,
        to_ms: 0,
    };
    let lost = NeededRaw::of(&file(10, 30, 100, 300), 15);
    assert!(lost.overlaps(&file(0, 16, 0, 100)) && lost.overlaps(&file(29, 40, 300, 400)));
    assert!(!lost.overlaps(&file(0, 15, 0, 150)), "those have moved to history");
    assert!(!lost.overlaps(&file(30, 40, 300, 400)), "the next file");
    assert!(!lost.overlaps(&file(10, 30, 0, 99)), "other events had these numbers");
    assert!(!lost.overlaps(&file(10, 30, 301, 400)), "other events got these numbers");
}
