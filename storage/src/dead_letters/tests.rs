use std::sync::mpsc::channel;

use bytes::Bytes;
use tallymesh_protocol::event::visitor::Visitor;
use tallymesh_protocol::event::{RejectCode, Rejection};

use super::*;

const ROOMY: DeadLetterLimits = DeadLetterLimits { bytes_max: 1 << 20, count_max: 1_000 };

fn letter(index: u32, raw: &[u8]) -> NewLetter {
    NewLetter {
        arrived_ms: 1_000 + i64::from(index),
        request_id: "r".to_owned(),
        index,
        rejection: Rejection::new(RejectCode::MissingField, Some("event"), "`event` is missing"),
        raw: Bytes::copy_from_slice(raw),
        truncated: false,
        event_id: format!("letter-{index}"),
        schema_version: (index % 2 == 1).then(|| "1.0.0".to_owned()),
        clock_ahead_ms: -60_000 * i64::from(index),
        visitor: index.is_multiple_of(2).then(|| {
            Visitor { country_code: Some("GB".into()), is_bot: Some(false), ..Visitor::default() }
                .into()
        }),
    }
}

fn open(dir: &Path, limits: DeadLetterLimits) -> Result<DeadLetters, StorageError> {
    let store = DeadLetters::open(dir, limits)?;
    store.begin_writing(())?;
    Ok(store)
}

fn add(store: &DeadLetters, letters: Vec<NewLetter>) -> Result<(), StorageError> {
    add_for(store, Tenant::default(), letters)
}

fn add_for(
    store: &DeadLetters,
    tenant: Tenant,
    letters: Vec<NewLetter>,
) -> Result<(), StorageError> {
    let (tx, rx) = channel();
    store.add(tenant, letters, Box::new(move |r| tx.send(r).expect("listening")));
    rx.recv().expect("answered")
}

fn remove(store: &DeadLetters, ids: Vec<u64>) -> u64 {
    remove_for(store, Tenant::default(), ids)
}

fn remove_for(store: &DeadLetters, tenant: Tenant, ids: Vec<u64>) -> u64 {
    let (tx, rx) = channel();
    store.remove(tenant, ids, Box::new(move |r| tx.send(r).expect("listening")));
    rx.recv().expect("answered").expect("removed")
}

fn indexes(letters: &[DeadLetter]) -> Vec<u32> {
    letters.iter().map(|l| l.letter.index).collect()
}

#[test]
fn letters_are_listed_newest_first_in_pages() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let store = open(dir.path(), ROOMY).expect("new");
    add(&store, (0..5).map(|i| letter(i, b"{\"a\":\xff}")).collect()).expect("kept");
    let page = store.list(&Tenant::default(), None, 3).expect("read");
    assert_eq!(indexes(&page), [4, 3, 2]);
    assert_eq!(page[0].letter, letter(4, b"{\"a\":\xff}"));
    assert_eq!(
        indexes(&store.list(&Tenant::default(), Some(page[2].id), 10).expect("read")),
        [1, 0]
    );
    assert_eq!(indexes(&store.get(&Tenant::default(), &[page[1].id, 99]).expect("read")), [3]);
}

#[test]
fn letters_waiting_during_a_panic_are_stored_by_the_next_writer() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let store = DeadLetters::open(dir.path(), ROOMY).expect("new");
    let (held, gone) = channel::<()>();
    store.begin_writing(held).expect("a thread");
    store.add(Tenant::default(), vec![letter(0, b"{}")], Box::new(|_| panic!("on purpose")));
    assert!(gone.recv().is_err(), "it has ended");
    let (told, kept) = channel();
    store.add(
        Tenant::default(),
        vec![letter(1, b"{}")],
        Box::new(move |result| told.send(result).expect("listening")),
    );
    assert!(kept.try_recv().is_err(), "nobody writes");
    store.begin_writing(()).expect("another thread");
    kept.recv().expect("answered").expect("kept");
    assert_eq!(indexes(&store.list(&Tenant::default(), None, 10).expect("read")), [1, 0]);
    // If there are two writers, only the later one writes.
    store.begin_writing(()).expect("another thread");
    add(&store, vec![letter(2, b"{}")]).expect("kept");
    store.close();
    assert!(add(&store, vec![letter(3, b"{}")]).is_err());
}

#[test]
fn letters_and_totals_survive_a_restart_and_ids_are_never_used_twice() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let store = open(dir.path(), ROOMY).expect("new");
    add(&store, vec![letter(0, b"x"), letter(1, b"y")]).expect("kept");
    let newest = store.list(&Tenant::default(), None, 1).expect("read")[0].id;
    assert_eq!(remove(&store, vec![newest, 77]), 1);
    let stats = store.stats();
    store.close();

    let store = open(dir.path(), ROOMY).expect("reopened");
    assert_eq!(store.stats(), stats);
    assert_eq!(stats.count, 1);
    add(&store, vec![letter(2, b"z")]).expect("kept");
    assert!(store.list(&Tenant::default(), None, 1).expect("read")[0].id > newest);
}

#[test]
fn the_oldest_letters_are_dropped_and_counted_beyond_the_limits() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let by_count =
        open(&dir.path().join("count"), DeadLetterLimits { count_max: 3, ..ROOMY }).expect("new");
    for i in 0..5 {
        add(&by_count, vec![letter(i, b"x")]).expect("kept");
    }
    assert_eq!(indexes(&by_count.list(&Tenant::default(), None, 10).expect("read")), [4, 3, 2]);
    assert_eq!((by_count.stats().count, by_count.stats().dropped), (3, 2));

    let by_bytes = open(&dir.path().join("bytes"), DeadLetterLimits { bytes_max: 10_000, ..ROOMY })
        .expect("new");
    add(&by_bytes, (0..20).map(|i| letter(i, &[b'x'; 2_000])).collect()).expect("kept");
    let stats = by_bytes.stats();
    assert!(
        stats.bytes <= 10_000 && stats.count + stats.dropped == 20 && stats.count >= 3,
        "{stats:?}"
    );
    assert_eq!(by_bytes.list(&Tenant::default(), None, 1).expect("read")[0].letter.index, 19);
}

#[test]
fn a_tenant_sees_counts_and_removes_its_own_letters_only() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let store = open(dir.path(), DeadLetterLimits { count_max: 4, ..ROOMY }).expect("new");
    let (one, other) = (Tenant::default(), Tenant::new("other"));
    add(&store, vec![letter(0, b"x"), letter(1, b"x")]).expect("kept");
    add_for(&store, other.clone(), vec![letter(2, b"y")]).expect("kept");
    add(&store, vec![letter(3, b"x")]).expect("kept");
    let of = |tenant: &Tenant| store.list(tenant, None, 10).expect("read");
    assert_eq!((indexes(&of(&one)), indexes(&of(&other))), (vec![3, 1, 0], vec![2]));
    let theirs: Vec<u64> = of(&one).iter().map(|letter| letter.id).collect();
    assert_eq!(
        (store.get(&other, &theirs).expect("read"), remove_for(&store, other.clone(), theirs)),
        (Vec::new(), 0)
    );

    add_for(&store, other.clone(), vec![letter(4, b"y"), letter(5, b"y")]).expect("kept");
    assert_eq!(
        (indexes(&of(&one)), indexes(&of(&other))),
        (vec![3, 1], vec![5, 4]),
        "the oldest go, of whoever has most"
    );
    let totals =
        |tenant: &Tenant| store.totals(tenant).map(|of| (of.count, of.dropped)).expect("read");
    assert_eq!(
        (totals(&one), totals(&other), totals(&Tenant::new("third"))),
        ((2, 1), (2, 1), (0, 0))
    );
    let bytes: u64 =
        [&one, &other].map(|tenant| store.totals(tenant).expect("read").bytes).iter().sum();
    assert_eq!(bytes, store.stats().bytes);
}

#[test]
fn a_letter_larger_than_the_store_does_not_block_it() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let store = open(dir.path(), DeadLetterLimits { bytes_max: 1_000, ..ROOMY }).expect("new");
    add(&store, vec![letter(0, &[b'x'; 5_000])]).expect("taken and dropped");
    assert_eq!((store.stats().count, store.stats().bytes, store.stats().dropped), (0, 0, 1));
    add(&store, vec![letter(1, b"x")]).expect("kept");
    assert_eq!(store.stats().count, 1);
}

#[test]
fn many_writers_share_transactions_and_all_are_answered() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let store = open(dir.path(), ROOMY).expect("new");
    let (tx, rx) = channel();
    for i in 0..200 {
        let tx = tx.clone();
        store.add(
            Tenant::default(),
            vec![letter(i, b"x")],
            Box::new(move |r| tx.send(r.is_ok()).expect("listening")),
        );
    }
    drop(tx);
    assert_eq!(rx.iter().filter(|ok| *ok).count(), 200);
    assert_eq!(store.stats().count, 200);
}

#[test]
fn letters_can_be_read_after_a_failed_write_without_another_write() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let store = open(dir.path(), ROOMY).expect("new");
    add(&store, vec![letter(7, b"x")]).expect("stored");
    // This is what a failed write leaves behind.
    *store.shared.store.write() = None;
    assert_eq!(indexes(&store.list(&Tenant::default(), None, 9).expect("reopened")), [7]);
}

#[test]
fn a_closed_store_answers_instead_of_hanging() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let store = open(dir.path(), ROOMY).expect("new");
    store.close();
    store.close();
    assert!(add(&store, vec![letter(0, b"x")]).expect_err("closed").to_string().contains("closed"));
    assert!(store.list(&Tenant::default(), None, 1).is_err());
}

#[test]
fn an_invalid_store_file_is_named_in_the_error() {
    let dir = tempfile::tempdir().expect("temporary directory");
    std::fs::write(dir.path().join("dead-letters.redb"), b"something else entirely")
        .expect("written");
    let error = open(dir.path(), ROOMY).err().expect("refused").to_string();
    assert!(error.contains("dead-letters.redb"), "{error}");
}

#[test]
fn damaged_records_are_skipped_not_fatal() {
    for bytes in
        [&b""[..], b"\x01", b"\x02\0\0\0\0", b"\x01\xff\xff\xff\xff{}", b"\x01\x02\0\0\0{}"]
    {
        assert_eq!(NewLetter::decode(bytes), None);
    }
}

#[test]
fn letters_that_come_after_the_directory_was_deleted_are_kept() {
    let parent = tempfile::tempdir().expect("a directory");
    let dir = parent.path().join("letters");
    let store = open(&dir, ROOMY).expect("opens");
    add(&store, vec![letter(1, b"{}")]).expect("stored");
    std::fs::remove_dir_all(&dir).expect("deletes");
    add(&store, vec![letter(2, b"{}")]).expect("stored");
    store.close();
    let kept = open(&dir, ROOMY).and_then(|store| store.list(&Tenant::default(), None, 10));
    assert_eq!(indexes(&kept.expect("lists")), [2]);
}
