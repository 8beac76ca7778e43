//! Forgetting people: their events go, and the counts stay.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_placeholder_for_a_missing_id_is_not_forgotten_like_a_person() {
    let node = TestNode::start().await;
    let events = json!([{"event": "a", "user_id": "ada", "anonymous_id": "null"}]);
    assert_eq!(send(&node, None, &events).await, 1);
    for refused in [
        answer(node.request(reqwest::Method::DELETE, "/v1/users/null")).await,
        node.post_json("/v1/events/forget", &json!({"users": ["ada", "null"]})).await,
    ] {
        assert_eq!(refused.status, 422, "{refused:?}");
        assert!(refused.body["detail"].to_string().contains("user_id:null"), "{refused:?}");
    }
    assert_eq!(node.get("/v1/events/deletions").await.body["data"], json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_answer_that_lacks_forgotten_people_says_so() {
    let node = TestNode::start().await;
    let buy = |user| json!({"event": "buy", "user_id": user, "plan": "pro"});
    assert_eq!(send(&node, None, &json!(["ada", "ada", "ada", "bob"].map(buy))).await, 4);
    let asked = async |query: &str| {
        let got = node.get(&format!("/v1/query?{query}")).await.body;
        let values = &got["data"][0]["values"];
        (
            values["value"].as_f64().or(values["count"].as_f64()),
            got["receipt"]["lacks_forgotten"] == true,
        )
    };
    let by_plan = "metric=buy&range=1h&group_by=plan";
    assert_eq!(asked(by_plan).await, (Some(4.0), false));
    node.take_back("/v1/events/forget", json!({"users": ["ada"]})).await;
    assert_eq!(asked(by_plan).await, (Some(1.0), true));
    assert_eq!(asked("formula=buy{plan:pro}/buy&range=1h").await, (Some(0.25), true));
    assert_eq!(asked("metric=buy&range=1h").await, (Some(4.0), false));
    let later = "metric=buy&from=2090-01-01&to=2090-01-02&group_by=plan";
    assert_eq!(asked(later).await, (None, false));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_person_cannot_be_forgotten_for_a_time_only() {
    let words = ["events", "delete", "--user", "ada", "--to", "2026-01-01", "--yes"];
    let (code, said) = run_command(&words, "http://127.0.0.1:9").await;
    assert!(code == 2 && said.contains("cannot be used with"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn somebody_who_is_forgotten_is_nowhere_but_in_the_counts_and_does_not_come_back() {
    let mut node = TestNode::start_with(|config| config.cluster.shards = 2).await;
    let now_ms = node.node().app().now_ms() / DAY_MS * DAY_MS;
    let sales = json!({
        "name": "sales", "event": ["buy"], "dimensions": ["plan"], "value": "properties.amount"
    });
    assert!(node.post_json("/v1/definitions", &sales).await.is_ok());
    assert_eq!(send(&node, None, &orders(now_ms, 0..340, 0)).await, 340);
    // One event from long ago, and one from before the user was identified.
    let old = json!([
        {"event": "buy", "event_id": "old", "timestamp": now_ms - 900 * DAY_MS, "user_id": "u3"},
        {"event": "look", "event_id": "before", "timestamp": now_ms, "anonymous_id": "u3"},
    ]);
    assert_eq!(send(&node, None, &old).await, 2);
    assert!(node.put_json("/v1/profiles/u3", &json!({"plan": "pro"})).await.is_ok());
    // Some events are moved to files before the deletion, and others arrive after that move.
    node.restart_with(|config| config.lake.raw = ByteSize(0)).await;
    assert_eq!(send(&node, None, &orders(now_ms, 340..357, 0)).await, 17);
    let before = numbers(&node).await;
    // Earlier queries have left rows in the cache.
    let buyers = async |node: &TestNode| {
        node.get("/v1/funnel?steps=buy,buy&range=30d").await.body["data"][0]["steps"][0]["people"]
            .as_u64()
    };
    assert_eq!(buyers(&node).await, Some(17));
    let begun = answer(node.request(reqwest::Method::DELETE, "/v1/users/u3")).await;
    assert!(
        begun.is_ok() && begun.body["keeps"].to_string().contains("What was counted stays"),
        "{begun:?}"
    );
    let done = node.take_back("/v1/events/forget", json!({"users": ["u3"]})).await;
    assert_eq!((&done["state"], &done["failure"]), (&json!("done"), &Value::Null), "{done}");
    let of = async |node: &TestNode, user: &str| {
        node.get(&format!("/v1/events?user={user}&from=2020-01-01&limit=1000")).await.body["data"]
            .as_array()
            .map(Vec::len)
    };
    for _ in 0..2 {
        assert_eq!((of(&node, "u3").await, of(&node, "u4").await), (Some(0), Some(21)));
        assert_eq!(buyers(&node).await, Some(16));
        assert_eq!(node.get("/v1/profiles/u3").await.problem().0, 404);
        assert_eq!(
            send(&node, None, &orders(now_ms, 0..357, 0)).await,
            0,
            "a client that tries again brings nobody back"
        );
        node.restart_with(|_| {}).await;
    }
    assert_eq!(numbers(&node).await, before);
    let log = node.get("/v1/audit-log").await.body.to_string();
    assert!(log.contains("people forgotten") && !log.contains("u3"), "{log}");
    let again = json!([{"event": "buy", "event_id": "new", "timestamp": now_ms, "user_id": "u3"}]);
    assert_eq!((send(&node, None, &again).await, of(&node, "u3").await), (1, Some(1)));
    for (asked, code) in
        [(json!({"users": []}), 422), (json!({"users": [""]}), 422), (json!({"people": []}), 400)]
    {
        assert_eq!(node.post_json("/v1/events/forget", &asked).await.problem().0, code, "{asked}");
    }
}

/// A shard deletes at most 250,000 scattered events at once.
#[tokio::test(flavor = "multi_thread")]
async fn somebody_with_very_many_scattered_events_is_forgotten_in_several_passes() {
    const EACH: usize = 255_000;
    let node = TestNode::start_with(|config| config.cluster.shards = 2).await;
    let pair = |name: &str| {
        ["bot", "ada"].map(|user| format!("{}\n", json!({"event": name, "user_id": user}))).concat()
    };
    for _ in 0..EACH / 5_000 {
        assert!(node.post_ndjson(pair("ping").repeat(5_000)).await.is_ok());
    }
    // Some of these are in the other shard, which needs only one pass.
    let others: String = (0..10).map(|name| pair(&format!("look{name}"))).collect();
    assert!(node.post_ndjson(others).await.is_ok());
    let done = node.take_back("/v1/events/forget", json!({"users": ["bot"]})).await;
    assert_eq!((&done["state"], &done["events"]), (&json!("done"), &json!(EACH + 10)), "{done}");
    let latest = async |user: &str| {
        let found = node.get(&format!("/v1/events?user={user}&limit=20")).await;
        found.body["data"].as_array().map(Vec::len)
    };
    assert_eq!((latest("bot").await, latest("ada").await), (Some(0), Some(20)));
}

/// Moves the event files out of a store. Returns their old and new paths.
#[cfg(feature = "lake")]
pub(super) fn lose(
    lake: &std::path::Path,
    away: &std::path::Path,
) -> Vec<(std::path::PathBuf, std::path::PathBuf)> {
    let (mut folders, mut lost) = (vec![lake.to_owned()], Vec::new());
    while let Some(folder) = folders.pop() {
        for path in
            std::fs::read_dir(folder).expect("reads").map(|entry| entry.expect("reads").path())
        {
            if path.is_dir() {
                folders.push(path);
            } else if path.to_string_lossy().contains("/events/") {
                let other = away.join(lost.len().to_string());
                std::fs::rename(&path, &other).expect("moves");
                lost.push((path, other));
            }
        }
    }
    assert!(!lost.is_empty(), "there are files of events");
    lost
}

#[cfg(feature = "lake")]
#[tokio::test(flavor = "multi_thread")]
async fn somebody_is_forgotten_when_a_file_is_back_or_was_given_up() {
    let (lake, away) =
        (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
    let url = lake.path().display().to_string();
    let mut node = TestNode::start_with(|config| {
        config.cluster.shards = 1;
        (config.lake.url, config.lake.raw) = (url, ByteSize(0));
    })
    .await;
    let now_ms = node.node().app().now_ms() / DAY_MS * DAY_MS;
    assert_eq!(send(&node, None, &orders(now_ms, 0..170, 0)).await, 170);
    // Events are moved to files once a snapshot has them.
    node.save().await;
    let until_stored = async |node: &TestNode, events: u64| {
        in_time("events in the store", async {
            while node.get("/v1/cluster").await.body["shards"][0]["tiers"]["cold"]["raw"]["events"]
                != events
            {
                tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            }
        })
        .await;
    };
    let forget = async |node: &TestNode, user: &str| {
        let begun =
            answer(node.request(reqwest::Method::DELETE, &format!("/v1/users/{user}"))).await;
        assert!(begun.is_ok() && begun.body["waits"].is_null(), "{begun:?}");
    };
    let newest =
        async |node: &TestNode| node.get("/v1/events/deletions").await.body["data"][0].clone();
    let until = async |node: &TestNode, holds: fn(&Value) -> bool| {
        in_time("a deletion", async {
            loop {
                let now = newest(node).await;
                if holds(&now) {
                    return now;
                }
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
        })
        .await
    };
    let left = async |node: &TestNode| {
        node.get("/v1/events?from=2020-01-01&limit=1000").await.body["data"]
            .as_array()
            .map(Vec::len)
    };

    until_stored(&node, 170).await;
    let lost = lose(lake.path(), away.path());
    forget(&node, "u3").await;
    let waits = until(&node, |now| now["waits"].is_string()).await;
    assert!(
        waits["state"] == "running" && waits["waits"].to_string().contains("waits for the file"),
        "{waits}"
    );
    let health = node.get("/health").await.body;
    assert!(
        health["status"] == "ok" && health["warnings"].to_string().contains("waits for the file"),
        "{health}"
    );
    assert_eq!(node.metric("tallymesh_replays_waiting").await, 1.0);
    lost.iter().for_each(|(there, here)| std::fs::rename(here, there).expect("moves back"));
    let done = until(&node, |now| now["state"] != "running").await;
    assert_eq!(
        (&done["state"], &done["events"], &done["waits"]),
        (&json!("done"), &json!(10), &Value::Null),
        "{done}"
    );
    assert_eq!(left(&node).await, Some(160));

    until_stored(&node, 160).await;
    node.restart_with(|_| {}).await;
    lose(lake.path(), away.path());
    // A store without any of its files would pass for the wrong one.
    let folder = lake.path().join(node.node().app().router.cluster_id());
    std::fs::write(folder.join("_accepted"), "").expect("writes");
    forget(&node, "u4").await;
    until(&node, |now| now["waits"].is_string()).await;
    let give_up =
        async |file: &str| node.post_json("/v1/events/give-up", &json!({"file": file})).await;
    assert_eq!(give_up("another").await.problem().0, 404);
    let done = in_time("a deletion that goes on", async {
        loop {
            let now = newest(&node).await;
            if now["state"] != "running" {
                return now;
            }
            // There may be one file for each month.
            let file = now["waits"]
                .as_str()
                .and_then(|waits| waits.split("the file ").nth(1)?.split(", which").next());
            if let Some(file) = file {
                assert!([200, 404].contains(&give_up(file).await.status), "{now}");
            }
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    })
    .await;
    assert_eq!((&done["state"], left(&node).await), (&json!("done"), Some(0)), "{done}");
    let counted = node.get("/v1/query?metric=buy&range=30d&agg=events").await.body;
    assert_eq!(counted["data"][0]["values"]["events"], 170, "what was counted stays");
}
