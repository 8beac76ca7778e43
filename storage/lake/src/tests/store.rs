//! Tests the store itself: listings, uploads, its cache, storage classes and signatures.

use object_store::{Attribute, ObjectStoreExt};

use super::*;

/// A shard whose only event is in a file of one-minute windows in the store.
async fn one_stored(lake: &Lake) -> (Shard, Arc<KeptFile>) {
    let event =
        Event { time_ms: T0, metric: 0, country: None, user: 1, value: None, weight: WEIGHT_ONE };
    let mut shard = Shard::new();
    shard.apply(&encode_batches(T0, &[batch(&[event], 0)]));
    shard.run_maintenance(T0 + 2 * HOUR_MS);
    leave(&mut shard, T0 + 2 * HOUR_MS);
    store(&mut shard, lake, T0 + 2 * HOUR_MS).await;
    let kept = shard.state.history_files()[0].clone();
    (shard, kept)
}

#[test]
fn one_listing_has_the_files_of_every_shard() {
    block_on(async {
        let lake = lake(Arc::new(InMemory::new()), &SimDisk::new(), 1 << 20);
        let (shard, _) = one_stored(&lake).await;
        let mut named: Vec<String> =
            shard.state.history_files().iter().map(|kept| kept.file.name.clone()).collect();
        named.sort_unstable();
        let (first, other) = ("z/3-1.parquet".to_owned(), "z/30-1.parquet".to_owned());
        let of_none = ["z/03-1.parquet", "z/3-1.json", "z/recent-3-1.parquet"];
        for name in of_none.into_iter().chain([first.as_str(), "z/3-2.parquet", other.as_str()]) {
            lake.write(name, Vec::new().into()).await.expect("writes");
        }
        let listed = lake.list_where(&|_, name, _| !name.starts_with('z'), usize::MAX).await;
        assert_eq!(listed.expect("lists"), BTreeMap::from([(SHARD, named)]));
        let listed = lake.list_where(&|_, name, _| name.starts_with('z'), 1).await;
        assert_eq!(
            listed.expect("lists"),
            BTreeMap::from([(SHARD, vec![first]), (ShardId(30), vec![other])]),
            "other files do not count towards the limit"
        );
    });
}

#[test]
fn an_upload_counts_only_if_the_store_returns_the_same_bytes() {
    block_on(async {
        let good = lake(Arc::new(InMemory::new()), &SimDisk::new(), 1 << 20);
        let file = one_stored(&good).await.1.file.clone();
        let content = good.fetch(&file).await.expect("is there");
        for flipped in [0, 4] {
            // The store has an object of this name, and refuses to replace it.
            let store = Faulty::new(InMemory::new(), vec![Fault::Denied, Fault::None]);
            let lake = lake(Arc::new(store), &SimDisk::new(), 1 << 20);
            let mut there = content.to_vec();
            there[100] ^= flipped;
            lake.write(&file.name, there.into()).await.expect("writes");
            assert_eq!(lake.put(&file, content.clone(), None).await.is_ok(), flipped == 0);
        }
    });
}

#[test]
fn a_damaged_cached_file_is_detected_and_fetched_again() {
    block_on(async {
        let (disk, store) = (SimDisk::new(), Arc::new(Faulty::new(InMemory::new(), Vec::new())));
        let (shard, kept) = one_stored(&lake(store.clone(), &disk, 1 << 20)).await;
        let name = disk
            .list("/shelf".as_ref())
            .expect("a shelf")
            .pop()
            .expect("what was stored is at hand");
        let path = std::path::Path::new("/shelf").join(name);
        let mut bytes = disk.read(&path).expect("reads").to_vec();
        bytes[100] ^= 4;
        disk.remove(&path).expect("removes");
        disk.create(&path).expect("creates").append(&bytes).expect("writes");
        // Open the store again, as after a restart.
        let lake = lake(store.clone(), &disk, 1 << 20);
        assert!(open_here(&OpenFiles::default(), &lake, &kept).is_none());
        let counts = query(Grain::Minute, MetricSelector::All, Vec::new(), Wants::default());
        assert_eq!(
            cells(ask(&shard, &lake, &counts).await).values().map(|cell| cell.count).sum::<u64>(),
            1
        );
        // Damage in the store itself cannot be repaired.
        lake.delete(&kept.file.name).await.expect("deletes");
        assert!(lake.fetch(&kept.file).await.is_err());
        lake.delete(&kept.file.name).await.expect("what is gone is no error");
    });
}

#[test]
fn the_last_copy_of_a_file_outlasts_a_lack_of_descriptors() {
    block_on(async {
        let (disk, inner) = (SimDisk::new(), Arc::new(InMemory::new()));
        let lake = lake(inner.clone(), &disk, 1 << 20);
        let file = one_stored(&lake).await.1.file.clone();
        inner.delete(&format!("cluster/{}", file.name).into()).await.expect("deletes");
        disk.lack_descriptors(true);
        assert!(lake.fetch(&file).await.is_err());
        assert!(lake.cached_copy(&file).is_err_and(|why| why.contains("cannot be read")));
        disk.lack_descriptors(false);
        lake.fetch(&file).await.expect("it is still cached");
    });
}

#[test]
fn a_lost_object_is_put_back_only_from_an_intact_cached_copy() {
    block_on(async {
        let (disk, inner) = (SimDisk::new(), Arc::new(InMemory::new()));
        let lake = lake(inner.clone(), &disk, 1 << 20);
        let file = one_stored(&lake).await.1.file.clone();
        let object = format!("cluster/{}", file.name).into();
        inner.delete(&object).await.expect("deletes");
        assert!(lake.check(&file).await.is_err_and(|error| error.is_loss()));
        assert!(lake.put_back(&file).await.is_some_and(|(_, put)| put.is_ok()));
        lake.check(&file).await.expect("is back");

        inner.delete(&object).await.expect("deletes");
        let cached = std::path::Path::new("/shelf").join(file.name.replace('/', "+"));
        disk.flip_bit(&cached, 100, 2).expect("it is cached");
        assert!(lake.put_back(&file).await.is_none());
        assert!(!lake.has(&file.name).await.expect("answers"));
    });
}

#[test]
fn only_history_files_have_a_storage_class() {
    block_on(async {
        let inner = Arc::new(InMemory::new());
        let lake = lake(inner.clone(), &SimDisk::new(), 1 << 20);
        let (_, kept) = one_stored(&lake).await;
        let content = lake.fetch(&kept.file).await.expect("is there");
        lake.put(&kept.file, content, Some("STANDARD_IA")).await.expect("is taken");
        lake.write("default/rollups_1h/metadata/v1.metadata.json", "{}".into())
            .await
            .expect("is taken");
        let mut classes = BTreeMap::new();
        for name in [kept.file.name.as_str(), "default/rollups_1h/metadata/v1.metadata.json"] {
            let found = inner.get(&format!("cluster/{name}").into()).await.expect("is there");
            classes.insert(
                name.ends_with(".json"),
                found.attributes.get(&Attribute::StorageClass).map(|class| class.to_string()),
            );
        }
        assert_eq!(
            classes,
            BTreeMap::from([(false, Some("STANDARD_IA".to_owned())), (true, None)])
        );
    });
}

#[test]
fn a_store_remembers_who_signed_it_last() {
    block_on(async {
        let store = lake(Arc::new(InMemory::new()), &SimDisk::new(), 1 << 20);
        assert_eq!(store.signed_by(1).await.expect("read"), None);
        let mut before = Vec::new();
        for run in [7, 7, 8, 8] {
            before.push(store.sign(1, run).await.expect("signed"));
        }
        assert_eq!(before, [None, Some(7), Some(7), Some(8)], "what was there before");
        assert_eq!(
            (store.signed_by(1).await.expect("read"), store.signed_by(2).await.expect("read")),
            (Some(8), None)
        );
    });
}

#[tokio::test(start_paused = true)]
async fn large_uploads_get_more_time_while_the_link_is_slow() {
    let slow = Faulty::new(InMemory::new(), vec![Fault::Slow(100); 4]);
    let lake = lake(Arc::new(slow), &SimDisk::new(), 0);
    let arrives = async |mib: usize| lake.write("x", vec![0; mib << 20].into()).await.is_ok();
    assert_eq!([arrives(4).await, arrives(4).await, arrives(1).await], [false, true, false]);
    tokio::time::advance(std::time::Duration::from_secs(3_600)).await;
    assert!(!arrives(4).await);
}

#[test]
fn locations_have_no_segments_that_readers_refuse() {
    let dir = tempfile::tempdir().expect("a directory");
    let dir = dir.path().canonicalize().expect("exists");
    std::fs::create_dir(dir.join("lake")).expect("created");
    for written in ["lake/", ".//lake", "lake/../lake"] {
        let plain = crate::iceberg::plain_path(&dir.join(written));
        assert_eq!(plain.as_os_str(), dir.join("lake").as_os_str(), "{written}");
    }
}
