//! Places of backups that cannot be used, or are not what they were.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_place_that_cannot_be_used_is_reported_before_the_first_backup() {
    let dir = tempfile::tempdir().expect("a directory");
    let place = dir.path().join("backups");
    std::fs::write(&place, "a file is in the way").expect("writes");
    let mut node =
        TestNode::start_with(|config| config.backup.url = place.display().to_string()).await;
    let warns = async |node: &TestNode, why: &str| {
        node.until("tallymesh_backup_up", |up| up == 0.0).await;
        let warnings = node.get("/health").await.body["warnings"].to_string();
        assert!(warnings.contains("`backup.url`") && warnings.contains(why), "{warnings}");
        assert_eq!(node.metric("tallymesh_health_warnings").await, 1.0, "{warnings}");
    };
    warns(&node, "cannot be created").await;
    std::fs::remove_file(&place).expect("removes");
    node.until("tallymesh_backup_up", |up| up == 1.0).await;
    assert_eq!(std::fs::read_dir(&place).expect("was made").count(), 0, "nothing is left there");

    node.restart_with(|config| config.backup.url = format!("{}/backups", config.node.data_dir))
        .await;
    warns(&node, "would be lost with it").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn links_and_parent_folders_count_in_whether_a_place_is_in_the_data_directory() {
    let mut node = TestNode::start().await;
    let (data, link) = (PathBuf::from(&node.config.node.data_dir), node.dir().join("link"));
    std::os::unix::fs::symlink(&data, &link).expect("links");
    for (data_dir, inside) in [(&data, &link), (&link, &data)] {
        node.restart_with(|config| config.node.data_dir = data_dir.display().to_string()).await;
        let refused = node.post_json("/v1/backups", &json!({"url": inside.join("backups")})).await;
        assert!(refused.body["detail"].to_string().contains("data directory"), "{refused:?}");
    }
    let beside = back_up(&node, json!({"url": link.join("../backups")})).await;
    assert!(beside["last"].is_object(), "{beside}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_place_is_reported_until_it_has_a_backup_and_a_schedule_makes_one_at_once() {
    let dir = tempfile::tempdir().expect("a directory");
    let [old, new] = ["old", "new"].map(|name| dir.path().join(name).display().to_string());
    let mut node = TestNode::start_with(|config| config.backup.url = old).await;
    back_up(&node, json!({})).await;
    node.restart_with(|config| config.backup.url.clone_from(&new)).await;
    node.until("tallymesh_backup_up", |up| up == 0.0).await;
    let warnings = node.get("/health").await.body["warnings"].to_string();
    assert!(warnings.contains("`backup.url` lacks the backup"), "{warnings}");

    node.restart_with(|config| config.backup.every = Period::days(1)).await;
    in_time("a scheduled backup", async {
        while node.get("/v1/backups").await.body["last"]["place"] != new {
            pause().await;
        }
    })
    .await;
    assert_eq!(node.metric("tallymesh_backup_up").await, 1.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_warns_if_the_previous_one_is_no_longer_in_its_place() {
    let dir = tempfile::tempdir().expect("a directory");
    let [configured, other] = ["configured", "other"].map(|name| dir.path().join(name));
    let url = configured.display().to_string();
    let node = TestNode::start_with(|config| config.backup.url = url).await;
    for (place, is_in_health) in [(configured, true), (other, false)] {
        let first = back_up(&node, json!({"url": place})).await;
        assert!(first["outcome"]["warning"].is_null(), "{first}");
        // An empty directory is what remains of a volume that is not mounted.
        std::fs::rename(&place, place.with_extension("away")).expect("moves");
        std::fs::create_dir_all(&place).expect("makes");
        let second = back_up(&node, json!({"url": place})).await;
        assert!(second["outcome"]["warning"].to_string().contains("is no longer in"), "{second}");
        let warnings = node.get("/health").await.body["warnings"].to_string();
        assert_eq!(warnings.contains("is no longer in"), is_in_health, "{warnings}");
    }
}
