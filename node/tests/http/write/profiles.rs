//! User profiles: who may set attributes, how events use them, and what remains after a user is
//! deleted.

use std::collections::BTreeMap;

use reqwest::Method;
use reqwest::header::ORIGIN;
use serde_json::{Value, json};
use tallymesh_node::boot::Machine;

use crate::http::harness::{Answer, ForwardClock, TestNode, answer, in_time};

async fn put(node: &TestNode, user: &str, properties: Value) -> (u16, u64, u64, usize) {
    node.put_json(&format!("/v1/profiles/{user}"), &json!({ "properties": properties }))
        .await
        .counts()
}

async fn known(node: &TestNode, user: &str) -> Value {
    let got = node.get(&format!("/v1/profiles/{user}")).await;
    if got.is_ok() { got.body["properties"].clone() } else { json!(got.problem()) }
}

/// Sends a purchase by a user. Returns the total event counts by plan.
async fn buy(node: &TestNode, user: &str) -> BTreeMap<String, u64> {
    assert_eq!(
        node.post_json("/v1/events", &json!({"event": "buy", "user_id": user})).await.counts(),
        (200, 1, 0, 0)
    );
    let got = node.get("/v1/query?metric=plans&range=1h&agg=count&group_by=user.plan").await;
    let rows = got.body["data"].as_array().unwrap_or_else(|| panic!("{got:?}")).iter();
    rows.map(|row| {
        (
            row["group"]["user.plan"].as_str().unwrap_or("-").to_owned(),
            row["values"]["count"].as_u64().expect("a count"),
        )
    })
    .collect()
}

fn counts(plans: &[(&str, u64)]) -> BTreeMap<String, u64> {
    plans.iter().map(|(plan, count)| ((*plan).to_owned(), *count)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_counts_by_what_is_known_when_it_comes() {
    let mut node = TestNode::start().await;
    let defined = json!({"name": "plans", "event": ["buy"], "dimensions": ["user.plan"]});
    assert!(node.post_json("/v1/definitions", &defined).await.is_ok());
    assert_eq!(buy(&node, "ada").await, counts(&[("-", 1)]));
    assert_eq!(put(&node, "ada", json!({"plan": "pro", "seats": 3})).await, (200, 1, 0, 0));
    assert_eq!(
        buy(&node, "ada").await,
        counts(&[("-", 1), ("pro", 1)]),
        "at once, and what was counted stays"
    );
    assert_eq!(put(&node, "ada", json!({"plan": "team", "seats": null})).await, (200, 1, 0, 0));
    assert_eq!(
        put(&node, "ada", json!({"plan": "team"})).await,
        (200, 0, 1, 0),
        "it is so already"
    );
    node.restart_with(|_| {}).await;
    assert_eq!(
        (known(&node, "ada").await, known(&node, "bob").await),
        (json!({"plan": "team"}), json!([404, "not_found"]))
    );
    assert_eq!(buy(&node, "ada").await, counts(&[("-", 1), ("pro", 1), ("team", 1)]));
    let events = node.get("/v1/events?metric=buy&filter=user.plan:team").await;
    assert_eq!(
        events.body["data"][0]["properties"],
        json!({"user.plan": "team"}),
        "it says by what it counted: {events:?}"
    );

    assert!(answer(node.request(Method::DELETE, "/v1/profiles/ada")).await.is_ok());
    assert_eq!(buy(&node, "ada").await, counts(&[("-", 2), ("pro", 1), ("team", 1)]));
    let late = json!({
        "user_id": "ada", "plan": "pro", "timestamp": node.machine.clock.wall_ms() - 60_000
    });
    assert_eq!(
        node.post_json("/v1/profiles", &late).await.counts(),
        (200, 0, 1, 0),
        "it was on its way"
    );
    assert_eq!(known(&node, "ada").await, json!([404, "not_found"]));
    assert_eq!(node.metric("tallymesh_events_without_profile_total").await, 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_adds_to_what_servers_say_and_reads_and_forgets_nothing() {
    let node = TestNode::start().await;
    let key = async |admin: Option<&str>, body: Value| {
        let request = node.request(Method::POST, "/v1/keys").json(&body);
        let made =
            answer(if let Some(admin) = admin { request.bearer_auth(admin) } else { request })
                .await;
        made.body["key"].as_str().unwrap_or_else(|| panic!("{made:?}")).to_owned()
    };
    let admin = key(None, json!({"scopes": ["admin"]})).await;
    let page =
        key(Some(&admin), json!({"scopes": ["ingest"], "origins": ["https://shop.example"]})).await;
    let one_event = key(Some(&admin), json!({"scopes": ["ingest"], "events": ["buy"]})).await;
    let say = async |key: &str, body: Value| -> Answer {
        let request = node.request(Method::POST, "/v1/profiles").bearer_auth(key).json(&body);
        answer(if key == page { request.header(ORIGIN, "https://shop.example") } else { request })
            .await
    };
    assert_eq!(
        say(&admin, json!({"user_id": "ada", "plan": "free"})).await.counts(),
        (200, 1, 0, 0)
    );
    // Anyone can claim to be this user, so the answer must not reveal whether "ada" exists or what
    // her attributes are.
    for said in [
        json!({"plan": "enterprise"}),
        json!({"plan": "free"}),
        json!({"theme": "dark"}),
        json!({"theme": "dark"}),
    ] {
        assert_eq!(
            say(&page, json!({"user_id": "ada", "properties": said})).await.counts(),
            (200, 1, 0, 0)
        );
    }
    let got = answer(node.request(Method::GET, "/v1/profiles/ada").bearer_auth(&admin)).await;
    assert_eq!(got.body["properties"], json!({"plan": "free", "theme": "dark"}));
    for method in [Method::GET, Method::DELETE] {
        let request = node
            .request(method, "/v1/profiles/ada")
            .bearer_auth(&page)
            .header(ORIGIN, "https://shop.example");
        assert_eq!(answer(request).await.problem(), (403, "forbidden"));
    }
    let refused = say(&one_event, json!({"user_id": "ada", "theme": "light"})).await;
    assert_eq!(
        (refused.counts(), &refused.body["rejected"][0]["code"]),
        ((422, 0, 0, 1), &json!("not_allowed")),
        "{refused:?}"
    );
    // Browsers send credentials if the page asks for that, after a preflight request.
    let preflight =
        node.request(Method::OPTIONS, "/v1/profiles").header(ORIGIN, "https://shop.example");
    let allowed = answer(preflight.header("access-control-request-method", "POST")).await;
    assert_eq!(allowed.headers["access-control-allow-credentials"], "true");
}

#[tokio::test(flavor = "multi_thread")]
async fn odd_statements_are_told_and_cost_no_other() {
    let node = TestNode::start().await;
    let long = "x".repeat(2_000);
    let sent = json!([
        {"user_id": 7, "plan": "pro", "bio": long},
        {"plan": "pro"},
        {"user_id": "ada", "plan": "free"},
        "ada"
    ]);
    let told = node.post_json("/v1/profiles", &sent).await;
    assert_eq!(told.counts(), (200, 2, 0, 2), "{told:?}");
    assert_eq!(
        (
            &told.body["repaired"][0]["index"],
            &told.body["rejected"][0]["index"],
            &told.body["rejected"][1]["index"]
        ),
        (&json!(0), &json!(1), &json!(3))
    );
    assert_eq!(known(&node, "7").await, json!({"plan": "pro"}));
    let other = node.put_json("/v1/profiles/ada", &json!({"user_id": "bob", "plan": "pro"})).await;
    assert_eq!((other.counts().0, known(&node, "ada").await), (422, json!({"plan": "free"})));
    for (body, code) in [("", "empty_body"), ("[", "bad_json")] {
        let request = node.request(Method::POST, "/v1/profiles").body(body);
        assert_eq!(answer(request).await.problem(), (400, code));
    }
    let slash = node.put_json("/v1/profiles/a%2Fb%20%C3%A9", &json!({"plan": "pro"})).await;
    assert_eq!(
        (slash.counts().1, known(&node, "a%2Fb%20%C3%A9").await),
        (1, json!({"plan": "pro"}))
    );

    // There is not enough memory for all profiles, and the answer names users who were left out.
    let small = TestNode::start_with(|config| {
        config.profiles.memory = tallymesh_node::config::units::ByteSize::mib(1)
    })
    .await;
    let many: Vec<Value> =
        (0..2_000).map(|n| json!({"user_id": n, "bio": "x".repeat(1_000)})).collect();
    let told = small.post_json("/v1/profiles", &json!(many)).await;
    let (status, count, _, shown) = told.counts();
    assert!(
        status == 200 && (500..1_100).contains(&count) && shown == 1_000,
        "{status} {count} {shown}"
    );
    assert_eq!(told.body["rejected_total"].as_u64().unwrap_or(1_000), 2_000 - count);
    let first = &told.body["rejected"][0];
    assert!(first["detail"].as_str().is_some_and(|why| why.contains("profiles.memory")), "{first}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_loaded_again_each_night_and_changes_what_changed() {
    let node = TestNode::start().await;
    let file = node.dir().join("users.csv");
    let load = async |text: &str| -> Value {
        std::fs::write(&file, text).expect("writes");
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_tallymesh"));
        command
            .args(["profiles", "load", "-o", "json", "--url", &node.node().url()])
            .arg(&file)
            .env_clear();
        let output = in_time("a table", tokio::task::spawn_blocking(move || command.output()))
            .await
            .expect("no panic")
            .expect("runs");
        serde_json::from_slice(&output.stdout).unwrap_or_else(|e| panic!("{e}: {output:?}"))
    };
    let rows = |plan: &str| {
        (0..12_000)
            .map(|n| format!("{n},{},\n", if n == 7 { plan } else { "free" }))
            .collect::<String>()
    };
    let first = load(&format!("id,plan,city\n{}", rows("free"))).await;
    assert_eq!(
        (&first["sent"], &first["changed"], &first["rejected"]),
        (&json!(12_000), &json!(12_000), &json!(0)),
        "{first}"
    );
    let second = load(&format!("id,plan,city\n{}bad\n", rows("pro"))).await;
    assert_eq!(
        (&second["changed"], &second["unchanged"], &second["rejected"]),
        (&json!(1), &json!(11_999), &json!(1)),
        "{second}"
    );
    assert_eq!(
        (known(&node, "7").await, known(&node, "11999").await),
        (json!({"plan": "pro"}), json!({"plan": "free"}))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_profile_leads_to_a_snapshot_although_no_events_arrive() {
    const SAVED: &str = "tallymesh_shard_snapshot_index";
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let node = TestNode::start_on(machine, |_| {}).await;
    assert_eq!(put(&node, "ada", json!({"city": "London"})).await, (200, 1, 0, 0));
    node.save().await;
    let before = node.metric(SAVED).await;
    assert!(answer(node.request(Method::DELETE, "/v1/profiles/ada")).await.is_ok());
    clock.advance_during(2_000, node.until(SAVED, |index| index > before)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_that_fills_a_profile_does_not_keep_a_server_out() {
    let node = TestNode::start().await;
    let filling = BTreeMap::from_iter((0..64).map(|n| (format!("x{n}"), n)));
    let page = node.request(Method::PUT, "/v1/profiles/ada").header(ORIGIN, "https://shop.test");
    assert_eq!(answer(page.body(json!(filling).to_string())).await.counts(), (200, 1, 0, 0));
    assert_eq!(put(&node, "ada", json!({"plan": "pro"})).await, (200, 1, 0, 0));
    assert_eq!(known(&node, "ada").await["plan"], "pro");
}
