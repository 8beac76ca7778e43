//! What a restored cluster would lose to its retention or its disk limits, and how to keep it.

use std::sync::Arc;

use serde_json::json;
use tallymesh_node::backup::make::writer::Progress;
use tallymesh_node::backup::place::Place;
use tallymesh_node::backup::restore::{Choices, check, forecast, restore};
use tallymesh_node::backup::vault::{Vault, list};
use tallymesh_node::boot::Machine;
use tallymesh_node::config::RetentionException;
use tallymesh_node::config::units::{Keep, Period};
use tallymesh_protocol::time::{DAY_MS, HOUR_MS};

use super::{at, back_up};
use crate::http::harness::{ForwardClock, TestNode, TightDisk, in_time, pause};
use crate::http::process::program;

#[tokio::test(flavor = "multi_thread")]
async fn an_old_backup_keeps_what_has_expired_only_on_request() {
    let (clock, names) = (ForwardClock::new(), ["buy", "debug", "secret"]);
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = TestNode::start_on(machine, |config| {
        let days = |days| Keep::For(Period::days(days));
        let own = RetentionException { raw: Some(days(1)), ..RetentionException::default() };
        (config.retention.raw, config.retention.minute) = (days(2), days(2));
        config.retention.metrics = [("debug".to_owned(), own), ("secret".to_owned(), own)].into();
    })
    .await;
    let events = names.map(|name| json!({"event": name}));
    assert!(node.post_json("/v1/events", &json!(events)).await.is_ok());
    let url = node.dir().join("backups").display().to_string();
    back_up(&node, json!({"url": url})).await;
    node.stop().await;
    clock.advance(10 * DAY_MS);

    let place = Place::open(&url).expect("opens");
    let found = list(&place).await.expect("lists").pop().expect("there is one");
    let vault = Vault::new(&place, &found.cluster);
    let manifest = vault.read(&found.id).await.expect("reads");
    let longer = [("raw", "forever"), ("minute", "1y"), ("metrics", r#"{debug={raw="1y"}}"#)];
    let longer = longer.map(|(key, text)| (format!("retention.{key}"), text.to_owned()));
    let longer = Choices { retention: longer.into(), ..Choices::default() };
    // An exception has two lines: for raw events, and for journey rows.
    for (dir, choices, lines, kept) in
        [("plain", Choices::default(), 6, [0, 0, 0]), ("longer", longer, 2, [1, 1, 0])]
    {
        let mut config = at(&node, &node.dir().join(dir));
        // A configuration is not a request.
        config.retention.raw = Keep::Forever;
        let told = forecast(&config, &node.machine, &vault, &manifest, &choices).await;
        let expired = told.expect("reads").expired;
        assert_eq!(expired.len(), lines, "{expired:?}");
        let progress = Progress::default();
        restore(&config, &node.machine, &vault, &manifest, &choices, &progress)
            .await
            .expect("restored");
        node.restart_with(|own| *own = config).await;
        for (name, kept) in names.into_iter().zip(kept) {
            let path = format!("/v1/events?metric={name}&range=30d");
            in_time(&format!("{kept} events of {name} in {dir}"), async {
                while node.get(&path).await.body["data"].as_array().map(Vec::len) != Some(kept) {
                    pause().await;
                }
            })
            .await;
        }
    }
    let since_ms = node.node().app().router.agreed().state().whole_since.minute_ms;
    let since_ms = since_ms.expect("older minutes were gone before the backup");
    assert!((0..HOUR_MS).contains(&(since_ms + 2 * DAY_MS - manifest.made_ms)), "{since_ms}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_names_the_disk_limits_that_it_exceeds_and_goes_on() {
    let node = TestNode::start().await;
    assert!(node.post_json("/v1/events", &json!({"event": "buy", "user_id": "a"})).await.is_ok());
    let backups = node.dir().join("backups");
    back_up(&node, json!({"url": backups})).await;
    let run = async |words: &[&str]| {
        let mut command = tokio::process::Command::from(program());
        command.arg("restore").arg(&backups).arg("--data-dir").arg(node.dir().join("new"));
        command.args(["--set=cluster.shards=4", "--set=dedup.memory=16MiB"]).args(words);
        let output = in_time("a restore", command.output()).await.expect("runs");
        let told = String::from_utf8([output.stdout, output.stderr].concat()).expect("is text");
        (output.status.success(), told)
    };
    let (is_ok, told) = run(&["--dry-run"]).await;
    assert!(is_ok && !told.contains("lake.") && !told.contains("retention"), "{told}");
    let (is_ok, told) = run(&["--dry-run", "--set=retention.raw=1d"]).await;
    assert!(!is_ok && told.contains("never shortens"), "{told}");
    let words = ["--dry-run", "--set=lake.disk_max=1e-12%", "--set=lake.journeys_max=1e-12%"];
    for words in [&words[..], &words[1..]] {
        let (is_ok, told) = run(words).await;
        assert!(is_ok && !told.contains("as usual"), "{told}");
        assert!(told.contains("disk_max=1%") && told.contains("journeys_max=1%"), "{told}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resumed_restore_needs_room_only_for_the_rest() {
    let node = TestNode::start().await;
    assert!(node.post_json("/v1/events", &json!({"event": "buy"})).await.is_ok());
    let url = node.dir().join("backups").display().to_string();
    back_up(&node, json!({"url": url})).await;
    let place = Place::open(&url).expect("opens");
    let found = list(&place).await.expect("lists").pop().expect("there is one");
    let vault = Vault::new(&place, &found.cluster);
    let mut manifest = vault.read(&found.id).await.expect("reads");
    let free_bytes = Arc::new((manifest.bytes() + (64 << 20) - 1).into());
    let tight = Machine { disk: Arc::new(TightDisk { free_bytes }), ..Machine::this_one() };
    let config = at(&node, &node.dir().join("new"));
    assert!(check(&config, &tight, &manifest).is_err_and(|why| why.contains("another disk")));

    // This attempt fails after the files of a shard have been written.
    manifest.shards[0].events += 1;
    let (choices, progress) = (Choices::default(), Progress::default());
    let attempt = restore(&config, &node.machine, &vault, &manifest, &choices, &progress);
    assert!(Box::pin(attempt).await.is_err());
    assert_eq!(check(&config, &tight, &manifest), Ok(()));
}
