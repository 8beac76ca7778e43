//! Tests a cluster that has lost the only replica of a shard.

use tallymesh_cluster::meta::audit::Author;
use tallymesh_cluster::meta::losses::Loss;
use tallymesh_lake::orphans::Orphans;
use tallymesh_protocol::error::ErrorCode;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::Move;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::DAY_MS;
use tallymesh_storage::shard::ShardState;

use super::repair::InBackup;
use super::{Node, PATIENCE, file, until};
use crate::lake::led;
use crate::lake::repair::{GiveUp, RepairOutcome};
use crate::replay::order::repeat;

#[tokio::test(flavor = "multi_thread")]
async fn the_files_of_a_lost_shard_stay_until_the_loss_is_dismissed() {
    const LOST: &str = "default/rollups_1d/data/1-1.parquet";
    let store = tempfile::tempdir().expect("a directory");
    let nodes = Node::pair(store.path()).await;
    let ([Node { router, history, .. }, other], shard) = ([&nodes[0], &nodes[1]], ShardId(1));
    let folder = store.path().join(router.cluster_id());
    other.apply(shard, Move::Merge { names: Vec::new(), file: file(LOST) }).await;
    until("the file is in the store", async || {
        for node in &nodes {
            node.check_store().await;
        }
        let _ = other.history.store_one_file(&other.router, shard, other.now_ms()).await;
        folder.join(LOST).exists()
    })
    .await;
    // A listing may have found it between its upload and its entry in the log.
    let listed = Orphans::default().after_sweep(vec![LOST.to_owned()], None, -DAY_MS);
    std::fs::create_dir_all(folder.join("_orphans")).expect("creates");
    std::fs::write(folder.join(Orphans::object_name(shard)), listed.to_json()).expect("writes");
    let gone = [other.router.cluster().expect("a member").me()].into();
    other.router.shutdown().await;

    let (cluster, by) = (router.cluster().expect("a member"), Author::default());
    until("the shard is lost", async || {
        let plan = cluster.plan_recovery().await;
        plan.is_ok_and(|plan| plan.lost.len() == 1 && plan.shards.len() == 1)
    })
    .await;
    let refused = cluster
        .recover(&by, &gone, false, Some(Default::default()), repeat)
        .await
        .expect_err("it would be stranded");
    assert!(refused.0.contains("--give-up"), "{refused:?}");
    let changing = router.local().lock_replicas().await;
    let pending = tokio::time::timeout(
        PATIENCE,
        cluster.recover(&by, &gone, true, Some(Default::default()), repeat),
    )
    .await;
    pending.expect("it must not wait to run later").expect_err("the node is busy");
    drop(changing);
    cluster.recover(&by, &gone, true, Some(Default::default()), repeat).await.expect("recovers");
    until("it begins again", async || led(router).contains(&shard)).await;

    assert_eq!(other.history.sees_store(&other.router).await, Ok(true));
    history.check_and_sign(router, &mut tokio::time::Instant::now()).await;
    assert_eq!(other.history.sees_store(&other.router).await, Ok(false), "it was left behind");
    assert!(other.history.check_fence().is_err() && history.check_fence().is_ok());

    let of_lost_tenant = folder.join("shop/events/data/1-2.parquet");
    std::fs::create_dir_all(folder.join("shop/events/data")).expect("creates");
    std::fs::write(&of_lost_tenant, "").expect("writes");

    // A listing that misses the file must not decide what is spared.
    let (table, away) = (folder.join("default/rollups_1d"), store.path().join("away"));
    std::fs::rename(&table, &away).expect("moves");
    std::os::unix::fs::symlink("rollups_1d", &table).expect("links");
    until("a partial listing", async || history.sweep(router, shard, 0).await.is_err()).await;
    std::fs::remove_file(&table).expect("removes");
    std::fs::rename(away, table).expect("moves back");
    // Nor must one of the known tables alone.
    std::fs::write(folder.join("Icon\r"), "").expect("writes");
    assert!(history.sweep(router, shard, 0).await.is_err_and(|why| why.contains("Icon")));
    std::fs::remove_file(folder.join("Icon\r")).expect("removes");

    let sweep = async || {
        for (now_ms, shard) in [(0, 1), (0, 0), (DAY_MS, 1), (DAY_MS, 0)] {
            history.sweep(router, ShardId(shard), now_ms).await.expect("answers");
        }
    };
    let orphan = folder.join("default/rollups_1d/data/0-9.parquet");
    std::fs::write(&orphan, "").expect("writes");
    until("other orphans are deleted", async || {
        sweep().await;
        !orphan.exists()
    })
    .await;
    nodes[0].send_as(Tenant::new("shop"), 0..16, nodes[0].now_ms()).await;
    sweep().await;
    sweep().await;
    assert!(of_lost_tenant.exists(), "its tenant is back");
    assert!(folder.join(LOST).exists(), "the last copy was deleted");

    router.change(&by, Loss::dismiss(router.agreed().state(), 1, &by, 0)).await.expect("dismissed");
    until("the file is deleted", async || {
        sweep().await;
        !folder.join(LOST).exists()
    })
    .await;
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_metric_has_to_wait_for_a_shard_that_does_not_answer() {
    let store = tempfile::tempdir().expect("a directory");
    let nodes = Node::pair(store.path()).await;
    nodes[1].router.shutdown().await;
    let metric = serde_json::from_str(r#"{"name": "sales", "event": ["buy"]}"#).expect("a metric");
    let checked = nodes[0].router.can_define(&Tenant::default(), &[metric]).await;
    assert_eq!(checked.map_err(|problem| problem.code), Err(ErrorCode::ShardUnavailable));
    nodes[0].router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_is_given_up_when_it_is_lost_and_not_when_the_store_is_away() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    let Node { router, history, .. } = &node;
    node.store_events(0..2).await;
    let names =
        |state: &ShardState| Vec::from_iter(state.kept_files().map(|of| of.file.name.clone()));
    let before = node.look(ShardId(0), names).await;
    let (folder, away) = (store.path().join(router.cluster_id()), store.path().join("away"));
    let give_up = async |at: usize| {
        let path = folder.join(&before[at]).display().to_string().replace('=', "%3D");
        let done = node.repair(&path, GiveUp::RawEvents, &InBackup::default()).await;
        done.map(|done| done.map(|done| done.outcome)).map_err(|problem| problem.code)
    };
    assert_eq!(give_up(1).await, Ok(Some(RepairOutcome::Intact)));
    std::fs::rename(&folder, &away).expect("moves");
    assert_eq!(give_up(0).await, Err(ErrorCode::ShardUnavailable), "a volume is not mounted");
    let for_a_deletion = async |backups: InBackup| {
        Box::pin(history.give_up(router, ShardId(0), &before[0], &backups)).await
    };
    assert!(for_a_deletion(InBackup::default()).await.is_err());
    std::fs::rename(&away, &folder).expect("moves back");
    std::fs::remove_file(folder.join(&before[0])).expect("deletes");
    let refused = for_a_deletion(InBackup([(before[0].clone(), "".into())].into())).await;
    assert!(refused.is_err_and(|why| why.contains("a backup has")));
    assert_eq!([give_up(0).await, give_up(0).await], [Ok(Some(RepairOutcome::GivenUp)), Ok(None)]);
    assert_eq!(node.look(ShardId(0), names).await, before[1..]);
    let entry = router.agreed().state().audit.entries.back().cloned();
    assert!(entry.is_some_and(|entry| entry.text.contains("lost-files/0")));
    router.shutdown().await;
}
