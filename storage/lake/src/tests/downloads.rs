//! Downloads from a store that is slow or loses requests, and the caches that spare them. Time is
//! simulated.

use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use object_store::ObjectStoreExt;
use tallymesh_protocol::history::HistoryFile;
use tokio::time::{Instant, timeout};

use super::steps::one_file;
use super::*;
use crate::content::Content;
use crate::open::{OpenCache, OpenFile};

struct Bucket {
    lake: Lake,
    store: Arc<Faulty>,
    disk: SimDisk,
    files: Vec<HistoryFile>,
}

impl Bucket {
    /// A bucket with files of `bytes` each. Its requests meet the faults in the given order.
    async fn new(files: usize, bytes: u64, faults: &[Fault]) -> Self {
        let content: Bytes = (0..bytes).map(|at| (at % 251) as u8).collect();
        let like = HistoryFile { bytes, sha256: crate::digest(&content), ..one_file().0 };
        let files: Vec<_> =
            (0..files).map(|nth| HistoryFile { name: format!("f{nth}"), ..like.clone() }).collect();
        let (inner, disk) = (InMemory::new(), SimDisk::new());
        for file in &files {
            let path = format!("cluster/{}", file.name).into();
            inner.put(&path, content.clone().into()).await.expect("writes");
        }
        let store = Arc::new(Faulty::new(inner, faults.iter().rev().copied().collect()));
        Self { lake: lake(store.clone(), &disk, 1 << 20), store, disk, files }
    }

    async fn seconds_to_fetch(&self) -> u64 {
        let began = Instant::now();
        try_join_all(self.files.iter().map(|file| self.lake.fetch(file))).await.expect("arrive");
        began.elapsed().as_secs()
    }
}

#[tokio::test(start_paused = true)]
async fn more_small_files_than_large_ones_are_fetched_at_once() {
    for (files, bytes, seconds) in [(32, 100, 1), (33, 100, 2), (17, (1 << 20) + 1, 2)] {
        let bucket = Bucket::new(files, bytes, &[Fault::Slow(1); 33]).await;
        assert_eq!(bucket.seconds_to_fetch().await, seconds, "{files} of {bytes} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn queries_that_need_the_same_file_share_its_download_even_on_a_full_disk() {
    let mut bucket = Bucket::new(1, 100, &[Fault::Slow(1); 6]).await;
    bucket.disk.set_capacity(Some(0));
    bucket.files = vec![bucket.files[0].clone(); 6];
    assert_eq!((bucket.seconds_to_fetch().await, bucket.store.faults_left()), (1, 5));
}

#[tokio::test(start_paused = true)]
async fn a_download_outlives_the_query_that_began_it() {
    let bucket = Bucket::new(1, 100, &[Fault::Slow(1), Fault::Denied]).await;
    let given_up = timeout(Duration::from_millis(500), bucket.lake.fetch(&bucket.files[0])).await;
    assert!(given_up.is_err());
    assert_eq!(bucket.seconds_to_fetch().await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_cached_file_is_read_while_all_downloads_hang() {
    let faults = [&[Fault::None][..], &[Fault::Silent; 32]].concat();
    let mut bucket = Bucket::new(33, 100, &faults).await;
    let (cached, patience) = (bucket.files.remove(0), Duration::from_millis(500));
    bucket.lake.fetch(&cached).await.expect("arrives");
    assert!(timeout(patience, bucket.seconds_to_fetch()).await.is_err());
    timeout(patience, bucket.lake.fetch(&cached)).await.expect("at once").expect("is cached");
}

#[tokio::test(start_paused = true)]
async fn silence_costs_seconds_and_a_slow_answer_is_still_taken() {
    for (faults, seconds) in [
        (&[Fault::Silent][..], 2),
        (&[Fault::Silent; 2], 6),
        (&[Fault::CutShort; 2], 6),
        (&[Fault::Slow(9); 3], 9),
        (&[Fault::Slow(3), Fault::Refused], 3),
    ] {
        let bucket = Bucket::new(1, 1_000, faults).await;
        assert_eq!(bucket.seconds_to_fetch().await, seconds, "{faults:?}");
    }
    let bucket = Bucket::new(1, 100, &[Fault::Silent; 9]).await;
    assert!(bucket.lake.fetch(&bucket.files[0]).await.is_err());
    assert_eq!(bucket.store.faults_left(), 4, "five requests in a minute");
}

#[tokio::test(start_paused = true)]
async fn an_overloaded_store_gets_four_requests_at_a_time() {
    for overload in [&[Fault::Throttled, Fault::None][..], &[Fault::Slow(40); 5]] {
        let mut bucket = Bucket::new(13, 100, &[overload, &[Fault::Slow(1); 12]].concat()).await;
        bucket.lake.fetch(&bucket.files.remove(0)).await.expect("arrives in the end");
        assert_eq!(bucket.seconds_to_fetch().await, 3, "{overload:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn downloads_that_already_wait_are_throttled_too() {
    let faults = [&[Fault::Throttled][..], &[Fault::Slow(1); 64]].concat();
    let seconds = Bucket::new(64, 100, &faults).await.seconds_to_fetch().await;
    assert!((9..=10).contains(&seconds), "32 at once, then four a second: {seconds} s");
}

#[tokio::test(start_paused = true)]
async fn a_file_that_is_deleted_during_its_download_is_not_cached() {
    let Bucket { lake, files, .. } = Bucket::new(1, 100, &[Fault::Slow(1)]).await;
    let (fetched, deleted) = tokio::join!(lake.fetch(&files[0]), lake.delete("f0"));
    assert_eq!((fetched.is_ok(), deleted.is_ok(), lake.stats().files), (true, true, 0));
}

#[tokio::test(start_paused = true)]
async fn an_object_of_another_size_is_damaged() {
    let bucket = Bucket::new(1, 100, &[]).await;
    for bytes in [0, 99, 101] {
        bucket.lake.write("f0", (0..bytes).collect()).await.expect("writes");
        assert!(bucket.lake.fetch(&bucket.files[0]).await.is_err_and(|error| error.is_loss()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_smaller_cache_frees_the_disk_at_the_start() {
    let bucket = Bucket::new(5, 100, &[]).await;
    bucket.seconds_to_fetch().await;
    assert_eq!(lake(bucket.store, &bucket.disk, 250).stats().bytes, 200);
    assert_eq!(bucket.disk.list("/shelf".as_ref()).expect("lists").len(), 2);
}

#[tokio::test(start_paused = true)]
async fn only_a_file_that_is_read_again_later_outlasts_a_scan() {
    let mut bucket = Bucket::new(15, 100_000, &[]).await;
    let (lake, files) = (bucket.lake.clone(), Vec::from_iter(bucket.files.drain(..4)));
    for file in &files {
        lake.fetch(file).await.expect("arrives");
    }
    lake.fetch(&files[0]).await.expect("is cached");
    tokio::time::advance(Duration::from_secs(10)).await;
    lake.expect_use("f1");
    lake.note_use("f2");
    lake.fetch(&files[3]).await.expect("is cached");
    bucket.seconds_to_fetch().await;
    let cached = ["f0", "f1", "f2", "f3"].map(|name| lake.is_cached(name));
    assert_eq!(cached, [false, false, true, true]);
}

#[test]
fn the_small_files_of_seven_years_stay_open() {
    let (open, (file, bytes)) = (OpenFiles::default(), one_file());
    for nth in 0..7 * 12 * 16 {
        let file = HistoryFile { name: nth.to_string(), ..file.clone() };
        open.open(&file, bytes.clone()).expect("opens");
    }
    assert!(open.get("0").is_some());
}

#[test]
fn only_some_large_files_stay_open() {
    struct Large;
    impl OpenFile for Large {
        const CONTENT_BYTES_MAX: u64 = 0;

        fn decode(_: &str, _: Content) -> parquet::errors::Result<Self> {
            Ok(Self)
        }

        fn decoded_bytes(&self) -> usize {
            100 << 20
        }
    }
    let (open, (file, bytes), names) = (OpenCache::<Large>::default(), one_file(), ["a", "b", "c"]);
    for name in names {
        let file = HistoryFile { name: name.to_owned(), ..file.clone() };
        open.open(&file, bytes.clone()).expect("opens");
    }
    assert_eq!(names.map(|name| open.get(name).is_some()), [false, true, true]);
}

#[test]
fn a_file_that_is_damaged_while_it_is_open_fails_the_reads_of_that_part_and_is_closed() {
    use std::io::Read;
    use std::os::unix::fs::FileExt;

    use parquet::file::reader::ChunkReader;

    struct Plain(Content);
    impl OpenFile for Plain {
        const CONTENT_BYTES_MAX: u64 = 0;

        fn decode(_: &str, content: Content) -> parquet::errors::Result<Self> {
            Ok(Self(content))
        }

        fn decoded_bytes(&self) -> usize {
            0
        }
    }
    const DAMAGED_AT: usize = 1 << 20;
    let bytes = Vec::from_iter((0..2 << 20).map(|at| (at % 251) as u8));
    let file = HistoryFile { bytes: 2 << 20, sha256: crate::digest(&bytes), ..one_file().0 };
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("file");
    std::fs::write(&path, &bytes).expect("writes");
    let [read_here, idle] = [(); 2].map(|()| OpenCache::<Plain>::default());
    let mapped = tallymesh_storage::disk::RealDisk.map(&path).expect("maps");
    let open = read_here.open(&file, mapped.clone()).expect("opens");
    idle.open(&file, mapped).expect("opens");
    assert!(idle.get_verified(&file).is_some());
    let on_disk = std::fs::File::options().write(true).open(&path).expect("opens");
    on_disk.write_all_at(&[bytes[DAMAGED_AT] ^ 1], DAMAGED_AT as u64).expect("writes");

    assert_eq!(open.0.get_bytes(5, DAMAGED_AT - 5).expect("intact"), bytes[5..DAMAGED_AT]);
    assert!(open.0.get_bytes(2 << 20, 1).is_err() && read_here.get(&file.name).is_some());
    let mut read = Vec::new();
    assert!(open.0.get_read(5).expect("begins").read_to_end(&mut read).is_err());
    assert!(read == bytes[5..DAMAGED_AT], "it ends before the damage");
    assert!(open.0.get_bytes(5, DAMAGED_AT).is_err() && read_here.get(&file.name).is_none());
    assert!(idle.get(&file.name).is_some() && idle.get_verified(&file).is_none());
}
