//! Events from browsers get a place from their address and a device from their headers. Also tests
//! bots, changes of the location database, and proxies that are not configured.

mod mmdb;

use std::path::Path;

use reqwest::Method;
use serde_json::{Value, json};
use tallymesh_node::config::{Bots, Config};

use crate::http::harness::{Answer, TestNode, answer, in_time, pause};

const CHROME: &str = "Mozilla/5.0 (Windows NT 10.0; Win64; x64) AppleWebKit/537.36 (KHTML, like \
                      Gecko) Chrome/139.0.0.0 Safari/537.36";

/// Requests arrive through a proxy here, as for most nodes.
fn behind_a_proxy(config: &mut Config) {
    config.auth.open = true;
    config.clients.trusted_proxies = vec!["private".to_owned()];
}

fn place(country: &str, region: &str, city: &str) -> Value {
    json!({
        "country": {"iso_code": country},
        "subdivisions": [{"names": {"en": region}}],
        "city": {"names": {"en": city}}
    })
}

fn write(path: &Path, networks: &[(&str, Value)]) {
    std::fs::write(path, mmdb::file(networks)).expect("written");
}

/// Sends an event from a page that a visitor at this address has opened.
async fn visit(node: &TestNode, address: &str, event: Value) -> Answer {
    let request = node
        .request(Method::POST, "/v1/events")
        .header("origin", "https://shop.example")
        .header("user-agent", CHROME);
    answer(request.header("x-forwarded-for", address).json(&event)).await
}

/// Counts by group, sorted.
async fn counts(node: &TestNode, metric: &str, group_by: &str) -> Vec<(String, u64)> {
    let got = node.get(&format!("/v1/query?metric={metric}&range=1h&group_by={group_by}")).await;
    let rows = got.body["data"].as_array().unwrap_or_else(|| panic!("{got:?}"));
    let names: Vec<&str> = group_by.split(',').collect();
    let group = |row: &Value| {
        names
            .iter()
            .map(|name| row["group"][*name].as_str().unwrap_or("-"))
            .collect::<Vec<_>>()
            .join(" ")
    };
    let mut counts: Vec<_> = rows
        .iter()
        .map(|row| (group(row), row["values"]["count"].as_u64().expect("a count")))
        .collect();
    counts.sort();
    counts
}

fn counted(groups: &[(&str, u64)]) -> Vec<(String, u64)> {
    groups.iter().map(|(group, count)| ((*group).to_owned(), *count)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn visitors_are_where_their_address_is_and_servers_are_nobodys_place() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("places.mmdb");
    write(
        &path,
        &[
            ("81.2.69.0/24", place("GB", "England", "London")),
            ("2001:db8:7::/48", json!({"country_code": "SE", "city": "Uppsala"})),
            ("9.9.9.0/24", json!({"country": "US", "region": "Ohio"})),
        ],
    );
    let node = TestNode::start_with(|c| {
        behind_a_proxy(c);
        c.visitors.places = path.display().to_string();
    })
    .await;
    let defined = json!({
        "name": "places", "event": ["view"], "dimensions": ["country_code", "region", "city"]
    });
    assert!(node.post_json("/v1/definitions", &defined).await.is_ok());
    let event = |id: &str| json!({"event": "view", "event_id": id});
    for (id, address) in [
        ("1", "81.2.69.160"),
        ("2", "::ffff:81.2.69.142"),
        ("3", "2001:db8:7::1"),
        ("4", "9.9.9.9:4711"),
        ("5", "203.0.113.7"),
    ] {
        assert_eq!(visit(&node, address, event(id)).await.counts(), (200, 1, 0, 0), "{address}");
    }
    // Send the same event again from another network, then an event that contains its own location.
    assert_eq!(visit(&node, "9.9.9.9", event("1")).await.counts(), (200, 0, 1, 0));
    assert_eq!(
        visit(&node, "9.9.9.9", json!({"event": "view", "country": "FR"})).await.counts(),
        (200, 1, 0, 0)
    );
    // A server in London reports an event of a user whose location is unknown.
    let server = node
        .request(Method::POST, "/v1/events")
        .header("x-forwarded-for", "81.2.69.160")
        .json(&event("6"));
    assert_eq!(answer(server).await.counts(), (200, 1, 0, 0));
    assert_eq!(
        counts(&node, "view", "country_code").await,
        counted(&[("-", 2), ("FR", 1), ("GB", 2), ("SE", 1), ("US", 1)])
    );
    let places = counted(&[
        ("- - -", 2),
        ("FR - -", 1),
        ("GB England London", 2),
        ("SE - Uppsala", 1),
        ("US Ohio -", 1),
    ]);
    assert_eq!(counts(&node, "places", "country_code,region,city").await, places);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_file_of_places_is_used_without_a_restart_and_a_broken_one_is_not() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("places.mmdb");
    let node = TestNode::start_with(|c| {
        behind_a_proxy(c);
        c.visitors.places = path.display().to_string();
        c.disk.check_interval = tallymesh_node::config::units::Period::ms(20);
    })
    .await;
    let warned =
        async |text: &str| node.get("/health").await.body["warnings"].to_string().contains(text);
    assert!(warned("visitors.places").await, "it is not there, and events come in all the same");
    assert_eq!(visit(&node, "9.9.9.9", json!({"event": "view"})).await.counts(), (200, 1, 0, 0));
    let comes = async |country: &str| {
        in_time(country, async {
            while !counts(&node, "view", "country_code")
                .await
                .iter()
                .any(|(group, _)| group == country)
            {
                visit(&node, "9.9.9.9", json!({"event": "view"})).await;
            }
        })
        .await;
    };
    write(&path, &[("9.0.0.0/8", place("US", "Ohio", "Akron"))]);
    comes("US").await;
    std::fs::write(&path, b"half of a file").expect("written");
    in_time("a warning", async {
        while !warned("the previous one stays in use").await {
            pause().await;
        }
    })
    .await;
    let before = counts(&node, "view", "country_code").await;
    assert!(visit(&node, "9.9.9.9", json!({"event": "view"})).await.is_ok());
    let after = counts(&node, "view", "country_code").await;
    assert_eq!((after[0].1, after[1].1), (before[0].1, before[1].1 + 1), "still known");
    write(&path, &[("9.0.0.0/8", place("CA", "Ontario", "London"))]);
    comes("CA").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn browsers_are_known_and_bots_are_marked_or_left_out() {
    let node = TestNode::start_with(|c| {
        c.visitors.devices = true;
        c.visitors.bots = Bots::Mark;
    })
    .await;
    let defined =
        json!({"name": "browsers", "event": ["view"], "dimensions": ["os", "browser", "bot"]});
    assert!(node.post_json("/v1/definitions", &defined).await.is_ok());
    let send = async |node: &TestNode, agent: &str, event: Value| {
        let request = node
            .request(Method::POST, "/v1/events")
            .header("origin", "http://localhost")
            .header("user-agent", agent);
        answer(request.json(&event)).await
    };
    let headless = CHROME.replace("Chrome/", "HeadlessChrome/");
    assert!(send(&node, CHROME, json!({"event": "view"})).await.is_ok());
    assert!(
        send(&node, &headless, json!({"event": "view", "device_type": "desktop"})).await.is_ok()
    );
    assert!(node.post_json("/v1/events", &json!({"event": "view"})).await.is_ok(), "no browser");
    assert_eq!(
        counts(&node, "view", "device_type").await,
        counted(&[("-", 1), ("bot", 1), ("desktop", 1)])
    );
    assert_eq!(
        counts(&node, "browsers", "os,browser,bot").await,
        counted(&[("- - -", 1), ("Windows Chrome false", 1), ("Windows Chrome true", 1)])
    );

    let node = TestNode::start_with(|c| c.visitors.bots = Bots::LeaveOut).await;
    let left_out = send(&node, &headless, json!([{"event": "view"}, {"event": "view"}])).await;
    assert_eq!((left_out.counts(), &left_out.body["left_out"]), ((200, 0, 0, 0), &json!(2)));
    assert!(send(&node, CHROME, json!({"event": "view"})).await.is_ok());
    assert_eq!(
        counts(&node, "view", "device_type").await,
        counted(&[("-", 1)]),
        "nothing else is asked for"
    );
    assert_eq!(node.metric("tallymesh_events_left_out_total").await, 2.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_that_nobody_named_is_noticed() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("places.mmdb");
    write(&path, &[("9.0.0.0/8", place("US", "Ohio", "Akron"))]);
    let node = TestNode::start_with(|c| {
        c.auth.open = true;
        c.visitors.places = path.display().to_string();
    })
    .await;
    for n in 0..100 {
        assert!(visit(&node, &format!("9.9.9.{n}"), json!({"event": "view"})).await.is_ok());
    }
    let warnings = node.get("/health").await.body["warnings"].to_string();
    assert!(
        warnings.contains("127.0.0.1") && warnings.contains("clients.trusted_proxies"),
        "{warnings}"
    );
    assert_eq!(counts(&node, "view", "country_code").await, counted(&[("-", 100)]));
}
