//! Pages that the disk cannot read. They become zeroes, but must never pass for the unwritten end
//! of a log.

use std::ops::Range;

use super::*;

const PAGE: usize = 4_096;
const LAST: u64 = 20;
const BODY: usize = 1_100;

/// Groups 1 and 2 alternate over two segments, of which the last ends with zeroes written ahead.
fn killed() -> SimDisk {
    let options = WalOptions { segment_bytes: 7 * PAGE as u64, ahead_bytes: 4 * PAGE, ..small() };
    let disk = SimDisk::new();
    let mut opened = try_open_with(&disk, options).unwrap();
    for (index, group) in (1..=LAST).flat_map(|index| [(index, 1), (index, 2)]) {
        opened.append_now(group, entries(index, index, BODY)).unwrap();
    }
    disk.fork()
}

fn with_bad(whole: &SimDisk, path: &Path, pages: Range<usize>) -> LogRemains {
    let disk = whole.fork();
    disk.make_unreadable(path, pages.start * PAGE..pages.end * PAGE).unwrap();
    // The fault may pass, so a start must not make the zeroes permanent.
    assert!(try_open(&disk).is_err() && disk.files() == whole.files());
    let remains = LogRemains::read(&disk, Path::new(DIR)).unwrap();
    let told = format!("{} at byte {}: the disk cannot read", path.display(), pages.start * PAGE);
    assert!(matches!(&remains.damage[..], [only] if only.contains(&told)), "{:?}", remains.damage);
    remains
}

#[test]
fn whichever_pages_are_bad_the_others_are_kept_and_no_loss_is_hidden() {
    let whole = killed();
    assert_eq!(segments(&whole).len(), 2);
    for path in segments(&whole) {
        let count = (whole.len(&path).unwrap() as usize).div_ceil(PAGE);
        for pages in (0..count).flat_map(|first| (first + 1..=count).map(move |end| first..end)) {
            let (remains, mut lost) = (with_bad(&whole, &path, pages.clone()), 0);
            for (group, first) in (1..=LAST).flat_map(|first| [(1, first), (2, first)]) {
                let (left, is_whole) = remains.entries(group, first);
                let all = entries(first, LAST, BODY);
                assert!(all.starts_with(&left) && (left == all || !is_whole), "{path:?} {pages:?}");
                lost += usize::from(left.is_empty());
            }
            assert!(lost <= pages.len() * PAGE / BODY + 2, "{lost} in {path:?} {pages:?}");
        }
    }
}

#[test]
fn bad_pages_that_were_never_used_cost_nothing() {
    let whole = killed();
    let path = segments(&whole).pop().unwrap();
    let bytes = &whole.files()[&path];
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 2 * format::RECORD_HEADER_BYTES;
    let unused = used.div_ceil(PAGE)..bytes.len().div_ceil(PAGE);
    assert!(!unused.is_empty());
    assert_eq!(with_bad(&whole, &path, unused).entries(2, 1), (entries(1, LAST, BODY), true));
}
