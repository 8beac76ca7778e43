//! Reading single events: as many as were counted, each once, complete, and only those of the
//! caller.

mod agreement;
mod as_of;

use reqwest::Method;
use serde_json::{Value, json};
use tallymesh_node::config::units::{Keep, Period};

use crate::http::harness::{Answer, TestNode, answer, in_time, pause};

fn event(n: usize) -> Value {
    let (name, plan) = (["page_view", "purchase", "error_occurred"][n % 3], ["free", "pro"][n % 2]);
    json!({"event": name, "event_id": format!("e{n}"), "user_id": format!("u{}", n % 7), "source": "web", "value": n as f64 + 0.5, "referrer": "mail",
    "properties": {
        "plan": plan,
        "size": n % 5,
        "basket": [{"sku": format!("S-{n}")}],
        "note": "Gr\u{fc}\u{df}e"
    }})
}

/// Reads all pages, one after the other.
async fn read(node: &TestNode, question: &str) -> Vec<Value> {
    let (mut events, mut cursor) = (Vec::new(), String::new());
    loop {
        let page = node.get(&format!("/v1/events?{question}{cursor}")).await;
        assert!(page.is_ok(), "{question}: {page:?}");
        events.extend(page.body["data"].as_array().expect("events").iter().cloned());
        match page.body["cursor"].as_str() {
            Some(next) => cursor = format!("&cursor={next}"),
            None => return events,
        }
    }
}

fn ids(events: &[Value]) -> Vec<String> {
    let mut ids: Vec<String> =
        events.iter().map(|event| event["event_id"].as_str().expect("an id").to_owned()).collect();
    ids.sort_unstable();
    ids
}

/// Formats times so that they sort as text.
fn to_the_ms(time: &Value) -> String {
    let text = time.as_str().and_then(|text| text.strip_suffix('Z')).expect("a time in UTC");
    if text.contains('.') { text.to_owned() } else { format!("{text}.000") }
}

async fn count(node: &TestNode, question: &str) -> u64 {
    let answer = node.get(&format!("/v1/query?range=1h&agg=events&{question}")).await;
    answer.body["data"][0]["values"]["events"]
        .as_u64()
        .unwrap_or_else(|| panic!("{question}: {answer:?}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn events_behind_a_number_are_those_that_it_counts_also_after_resends_and_a_restart() {
    let mut node = TestNode::start().await;
    let events: Vec<Value> = (0..90).map(event).collect();
    for batch in [&events[..40], &events[20..70], &events[..], &events[3..4]] {
        assert_eq!(node.post_json("/v1/events", &json!(batch)).await.status, 200);
    }
    for restarts in 0..2 {
        for (question, wanted) in [
            ("metric=*", (0..90).collect::<Vec<usize>>()),
            ("metric=purchase", (1..90).step_by(3).collect()),
            ("metric=purchase&filter=source:app", Vec::new()),
        ] {
            let mut wanted: Vec<String> = wanted.into_iter().map(|n| format!("e{n}")).collect();
            wanted.sort_unstable();
            let found = read(&node, &format!("range=1h&limit=7&{question}")).await;
            assert_eq!(ids(&found), wanted, "{question}, after {restarts} restarts");
            assert_eq!(count(&node, question).await, wanted.len() as u64, "{question}");
            let times: Vec<String> =
                found.iter().map(|event| to_the_ms(&event["timestamp"])).collect();
            assert!(times.is_sorted_by(|newer, older| newer >= older), "{times:?}");
        }
        let found = read(&node, "search=s-41").await;
        assert_eq!(found.len(), 1, "{found:?}");
        let mut wanted = event(41);
        let referrer = wanted.as_object_mut().and_then(|fields| fields.remove("referrer"));
        wanted["properties"]["referrer"] = referrer.expect("it is there");
        for (field, value) in wanted.as_object().expect("fields") {
            assert_eq!(&found[0][field], value, "{field}");
        }
        assert_eq!(
            read(&node, "filter=plan:pro&user=u3").await.len(),
            (0..90).filter(|n| n % 2 == 1 && n % 7 == 3).count()
        );
        node.restart_with(|_| {}).await;
    }
    let receipt = node.get("/v1/events?limit=1").await.body["receipt"].clone();
    assert_eq!(
        (&receipt["complete"], &receipt["sources"], &receipt["shards"]["answered"]),
        (&json!(true), &json!(["raw"]), &json!(4))
    );
    let slip = node.get("/v1/events?metric=purchas").await;
    assert_eq!(
        (slip.problem(), slip.body["did_you_mean"].as_str()),
        ((404, "unknown_metric"), Some("purchase"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_keeps_none_counts_and_says_so_and_may_change_its_mind() {
    let node = TestNode::start_with(|config| config.retention.raw = Keep::For(Period::ZERO)).await;
    assert_eq!(node.post_json("/v1/events", &json!([event(0), event(3)])).await.counts().1, 2);
    assert_eq!(
        (read(&node, "metric=page_view").await.len(), count(&node, "metric=page_view").await),
        (0, 2)
    );
    let past = node.get("/v1/query?metric=page_view&range=1h&as_of=2100-01-01").await;
    assert!(
        past.problem() == (422, "bad_parameter")
            && past.body["detail"].to_string().contains("retention.raw"),
        "{past:?}"
    );
    node.set(json!({"retention.raw": "1h"})).await;
    // Each shard starts to store raw events once it is notified of the change.
    let mut sent = 2;
    in_time("events that are kept", async {
        while read(&node, "metric=page_view").await.is_empty() {
            assert_eq!(
                node.post_json("/v1/events", &json!([event(0), event(3), event(3 * sent)]))
                    .await
                    .counts()
                    .1,
                1
            );
            sent += 1;
        }
    })
    .await;
    let page = node.get("/v1/events?metric=page_view").await.body;
    assert_eq!(
        ids(page["data"].as_array().expect("events")),
        [format!("e{}", 3 * (sent - 1))],
        "none that had been counted"
    );
    assert!(page["receipt"]["kept_since"].is_string(), "not all that was counted is kept: {page}");
    let past = node.get("/v1/query?metric=page_view&range=1h&as_of=2100-01-01").await.body;
    assert_eq!(past["receipt"]["complete"], false, "{past}");
    node.set(json!({"retention.raw": "0s"})).await;
    in_time("events that go", async {
        while !read(&node, "metric=page_view").await.is_empty() {
            pause().await;
        }
    })
    .await;
    assert_eq!(count(&node, "metric=page_view").await, sent as u64);
    node.until("tallymesh_shard_expired_events_total", |events| events == 1.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn beside_an_exception_a_retention_of_zero_stores_no_ids_and_lists_no_events() {
    let node = TestNode::start().await;
    let exception = r#"{ error = { raw = "7d" } }"#;
    node.set(json!({"retention.raw": "0s", "retention.metrics": exception})).await;
    let event = |name: &str, mark: &str| json!({"event_id": mark, "event": name, "user_id": mark, "properties": {"note": mark}});
    let sent = [event("signup", "a-secret"), event("error", "a-bug"), event("signup", "no-secret")];
    assert!(node.post_ndjson(sent.map(|event| event.to_string()).join("\n")).await.is_ok());
    assert_eq!(count(&node, "metric=signup").await, 2);
    in_time("shards that know the exception", async {
        while !read(&node, "metric=signup").await.is_empty() {
            pause().await;
        }
    })
    .await;
    let kept = read(&node, "").await;
    assert_eq!(ids(&kept), ["a-bug"]);
    assert_eq!(kept[0]["properties"]["note"], "a-bug");

    let (mut stored, mut folders) = (String::new(), vec![node.dir().to_owned()]);
    while let Some(path) = folders.pop() {
        match path.read_dir() {
            Ok(entries) => folders.extend(entries.flatten().map(|entry| entry.path())),
            Err(_) => stored += &String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()),
        }
    }
    assert_eq!(["a-bug", "-secret"].map(|mark| stored.contains(mark)), [true, false]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_sees_events_of_its_tenant_and_one_that_is_narrowed_sees_numbers_only() {
    let node = TestNode::start().await;
    let made = node.post_json("/v1/keys", &json!({"scopes": ["admin"]})).await;
    let admin = made.body["key"].as_str().expect("a key").to_owned();
    let with = |key: &str, method: Method, path: &str, body: Option<Value>| {
        let request = node.request(method, path).bearer_auth(key);
        answer(if let Some(body) = body { request.json(&body) } else { request })
    };
    let key = async |body: Value| -> String {
        let made = with(&admin, Method::POST, "/v1/keys", Some(body)).await;
        made.body["key"].as_str().unwrap_or_else(|| panic!("{made:?}")).to_owned()
    };
    assert!(with(&admin, Method::POST, "/v1/tenants", Some(json!({"name": "shop"}))).await.is_ok());
    let shop = key(json!({"scopes": ["ingest", "query"], "tenant": "shop"})).await;
    let chart =
        key(json!({"scopes": ["query"], "metrics": ["purchase"], "filter": ["source:web"]})).await;
    let counter = key(json!({"scopes": ["ingest"]})).await;
    let app = json!({"event": "purchase", "event_id": "app", "source": "app"});
    assert_eq!(
        with(&admin, Method::POST, "/v1/events", Some(json!([event(0), event(1), app])))
            .await
            .counts()
            .1,
        3
    );
    assert_eq!(
        with(&shop, Method::POST, "/v1/events", Some(json!([event(4)]))).await.counts().1,
        1
    );

    let seen = |got: Answer| ids(got.body["data"].as_array().unwrap_or_else(|| panic!("{got:?}")));
    assert_eq!(seen(with(&admin, Method::GET, "/v1/events", None).await), ["app", "e0", "e1"]);
    assert_eq!(seen(with(&shop, Method::GET, "/v1/events", None).await), ["e4"]);
    assert!(with(&chart, Method::GET, "/v1/query?metric=purchase&range=1h", None).await.is_ok());
    for needs_events in ["agg=users&exact=1", "as_of=2100-01-01", "agg=unique(plan)"] {
        let path = format!("/v1/query?metric=purchase&range=1h&{needs_events}");
        let refused = with(&chart, Method::GET, &path, None).await;
        assert!(refused.body["detail"].to_string().contains("a restricted key"), "{refused:?}");
    }
    for key in [&chart, &counter] {
        assert_eq!(
            with(key, Method::GET, "/v1/events?metric=purchase", None).await.problem(),
            (403, "forbidden")
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_number_as_of_some_moment_counts_what_had_arrived_by_then() {
    let mut node = TestNode::start().await;
    let plans = json!({
        "name": "plans", "event": ["purchase"], "dimensions": ["plan"], "value": "properties.size"
    });
    assert!(node.post_json("/v1/definitions", &plans).await.is_ok());
    let (mut events, mut moments) = (Vec::new(), std::collections::BTreeSet::new());
    // Requests are fast, so some events may arrive within the same millisecond.
    in_time("moments that differ", async {
        while moments.len() < 4 {
            let batch: Vec<Value> = (events.len()..events.len() + 9).map(event).collect();
            assert_eq!(node.post_json("/v1/events", &json!(batch)).await.status, 200);
            events = read(&node, "range=1h&limit=1000").await;
            moments = events.iter().map(|event| to_the_ms(&event["received"])).collect();
        }
    })
    .await;
    for _ in 0..2 {
        for moment in &moments {
            let then: Vec<&Value> =
                events.iter().filter(|event| to_the_ms(&event["received"]) <= *moment).collect();
            let every = node
                .get(&format!("/v1/query?metric=*&range=1h&agg=events,users&as_of={moment}Z"))
                .await
                .body;
            let users: std::collections::BTreeSet<&str> =
                then.iter().filter_map(|event| event["user_id"].as_str()).collect();
            assert_eq!(
                every["data"][0]["values"],
                json!({"events": then.len(), "users": users.len()}),
                "{moment}: {every}"
            );
            assert_eq!(
                (&every["receipt"]["sources"], &every["receipt"]["complete"]),
                (&json!(["raw"]), &json!(true))
            );
            let plan = node
                .get(&format!(
                    "/v1/query?metric=plans&range=1h&agg=events,sum&filter=plan:pro&\
                     as_of={moment}Z"
                ))
                .await
                .body;
            let bought: Vec<_> = then
                .iter()
                .filter(|event| {
                    event["event"] == "purchase" && event["properties"]["plan"] == "pro"
                })
                .collect();
            let sum: u64 =
                bought.iter().filter_map(|event| event["properties"]["size"].as_u64()).sum();
            let values = &plan["data"][0]["values"];
            assert_eq!(
                (&values["events"], values["sum"].as_u64().unwrap_or(0)),
                (&json!(bought.len()), sum),
                "{moment}: {plan}"
            );
        }
        node.restart_with(|_| {}).await;
    }
    let now = node.get("/v1/query?metric=plans&range=1h&agg=events,sum,p50").await.body;
    assert_eq!(
        node.get("/v1/query?metric=plans&range=1h&agg=events,sum,p50&as_of=2100-01-01").await.body
            ["data"],
        now["data"]
    );
    let person =
        node.get("/v1/query?metric=purchase&range=1h&group_by=user.plan&as_of=2100-01-01").await;
    assert_eq!(
        (person.problem(), person.body["field"].as_str()),
        ((422, "bad_parameter"), Some("as_of"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn what_no_metric_has_is_counted_from_events_as_a_metric_counts_it() {
    let mut node = TestNode::start().await;
    let plans = json!({
        "name": "plans",
        "event": ["page_view", "purchase", "error_occurred"],
        "dimensions": ["plan", "referrer"],
        "value": "properties.size"
    });
    assert!(node.post_json("/v1/definitions", &plans).await.is_ok());
    let events: Vec<Value> = (0..90).map(event).collect();
    for batch in [&events[..50], &events[30..]] {
        assert_eq!(node.post_json("/v1/events", &json!(batch)).await.status, 200);
    }
    for restarts in 0..2 {
        let rest = "range=1h&step=1m&agg=count,events,users,sessions,sum,avg,p50";
        for question in [
            "group_by=plan",
            "group_by=plan,referrer&filter=!plan:free",
            "filter=plan:pro|free",
            "group_by=plan&top=1",
        ] {
            let counted = node.get(&format!("/v1/query?metric=plans&{question}&{rest}")).await.body;
            let of = rest.replace(
                "sum,avg,p50",
                "sum(properties.size),avg(properties.size),p50(properties.size)",
            );
            let read = node.get(&format!("/v1/query?metric=*&{question}&{of}")).await.body;
            assert!(counted["data"].as_array().is_some_and(|rows| !rows.is_empty()), "{counted}");
            assert_eq!(read["data"], counted["data"], "{question}, after {restarts} restarts");
            assert_eq!(
                (&read["receipt"]["sources"], &read["receipt"]["complete"]),
                (&json!(["raw"]), &json!(true))
            );
        }
        node.restart_with(|_| {}).await;
    }
    for question in ["", "&group_by=plan&order=-value", "&group_by=source&step=1m"] {
        let sketched =
            node.get(&format!("/v1/query?metric=*&range=1h&agg=users,count{question}")).await.body;
        let exact = node
            .get(&format!("/v1/query?metric=*&range=1h&agg=users,count&exact=1{question}"))
            .await
            .body;
        assert_eq!(
            (&exact["data"], &exact["receipt"]["error"]["users"]),
            (&sketched["data"], &json!(0.0)),
            "{question}"
        );
    }
    let slip = node.get("/v1/query?metric=purchase&range=1h&filter=plann:pro").await;
    assert_eq!(
        (slip.problem(), slip.body["did_you_mean"].as_str()),
        ((422, "unknown_dimension"), Some("plan"))
    );
    let none = node.get("/v1/query?metric=purchase&range=1h&filter=plan:gold").await;
    assert_eq!(none.body["data"][0]["values"]["count"], 0, "{none:?}");
    let unknown = node.get("/v1/query?metric=purchas&range=1h&group_by=plan").await;
    assert_eq!(
        (unknown.problem(), unknown.body["did_you_mean"].as_str()),
        ((404, "unknown_metric"), Some("purchase"))
    );
    many_users_and_accounts_are_counted_exactly(&node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_property_that_resembles_a_dimension_is_no_typo() {
    let node = TestNode::start().await;
    let event = json!({"event": "call", "service": "api", "county": "Kent"});
    assert!(node.post_json("/v1/events", &event).await.is_ok());
    let ask = async |query: &str| node.get(&format!("/v1/query?{query}")).await;
    let services = ask("metric=call&range=1h&group_by=service").await;
    assert_eq!(services.body["data"][0]["group"]["service"], "api", "{services:?}");
    let nobody = ask("metric=call&range=1h&filter=user_id:ada").await;
    assert!(nobody.is_ok(), "{nobody:?}");
    let twice = ask("formula=call*2&range=1h&filter=county:Kent").await;
    assert_eq!(twice.body["data"][0]["values"]["value"].as_f64(), Some(2.0), "{twice:?}");
    let live =
        node.request(Method::GET, "/v1/live?query=metric=call%26range=1h%26group_by=service");
    assert_eq!(live.send().await.expect("answered").status().as_u16(), 200);
    let keep = async |name: &str| {
        let path = format!("/v1/query/keep?metric=call&range=1h&group_by={name}");
        answer(node.request(Method::POST, &path)).await
    };
    for slip in [
        ask("metric=call&range=1h&group_by=contry_code").await,
        ask("metric=call&range=1h&group_by=service,contry_code").await,
        ask("metric=call&range=1h&filter=!contry_code:DE").await,
        ask("metric=call&range=yesterday&group_by=contry_code").await,
        ask("formula=call*2&range=1h&group_by=contry_code").await,
        keep("contry_code").await,
        node.get("/v1/events?metric=call&filter=contry_code:DE").await,
    ] {
        let guess = slip.body["did_you_mean"].as_str();
        assert_eq!((slip.status, guess), (422, Some("country_code")), "{slip:?}");
    }
    let slip = node.get("/v1/events?filter=servise:api").await;
    assert_eq!((slip.status, slip.body["did_you_mean"].as_str()), (422, Some("service")));
    for nothing in ["filter=service:db", "filter=event_id:e1", "filter=coupon:x"] {
        assert!(read(&node, nothing).await.is_empty());
    }
    let kept = keep("service").await;
    assert!(kept.is_ok(), "{kept:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_person_with_the_longest_id_can_be_listed() {
    let node = TestNode::start().await;
    let id = "u".repeat(1_024);
    assert!(node.post_json("/v1/events", &json!({"event": "a", "user_id": id})).await.is_ok());
    assert_eq!(read(&node, &format!("user={id}")).await.len(), 1);
    assert_eq!(node.get(&format!("/v1/events?user={id}u")).await.status, 422);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_says_when_it_cannot_judge_an_event_whose_properties_were_too_long() {
    let node = TestNode::start_with(|config| config.ingest.event_bytes_max.0 = 2 << 20).await;
    let long = json!({"plan": "pro", "text": "x".repeat(1 << 20)});
    let cut = json!({"event": "a", "user_id": "ada", "source": "web", "properties": long});
    let whole = json!({"event": "a", "user_id": "bob", "properties": {"plan": "pro"}});
    assert_eq!(node.post_json("/v1/events", &json!([cut, whole])).await.counts(), (200, 2, 0, 0));
    for (question, is_said) in [
        ("filter=plan:pro", true),
        ("search=pro", true),
        ("search=ada", false),
        ("filter=source:web", false),
        ("filter=plan:pro&user=bob", false),
        ("filter=plan:pro&filter=!source:web", false),
    ] {
        let page = node.get(&format!("/v1/events?{question}")).await;
        assert_eq!(page.body["data"].as_array().map(Vec::len), Some(1), "{question}: {page:?}");
        assert_eq!(page.body["receipt"]["properties_omitted"] == true, is_said, "{question}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_metric_that_filters_by_other_counts_the_events_that_it_lists() {
    let node = TestNode::start().await;
    let metric = json!({"name": "long_pages", "event": ["a"], "filter": ["page:__other__"]});
    let defined = node.post_json("/v1/definitions", &metric).await;
    assert!(defined.is_ok(), "{defined:?}");
    let events =
        ["/".to_owned(), "x".repeat(5_000)].map(|page| json!({"event": "a", "page": page}));
    assert!(node.post_json("/v1/events", &json!(events)).await.is_ok());
    assert_eq!(read(&node, "metric=long_pages").await.len(), 1);
    assert_eq!(count(&node, "metric=long_pages").await, 1);
}

/// Sends more users than a sketch counts exactly. Some are in several shards, and some events have
/// no account.
async fn many_users_and_accounts_are_counted_exactly(node: &TestNode) {
    let visit = |n: usize| {
        let (account, source) = (format!("a{}", n % 1_201), ["web", "app", "api"][n % 3]);
        let properties = if n.is_multiple_of(10) { json!({}) } else { json!({"account": account}) };
        json!({
            "event": "visit", "event_id": format!("v{n}"), "user_id": format!("u{}", n % 2_999),
            "source": source, "properties": properties
        })
    };
    let visits: Vec<Value> = (0..4_000).map(visit).collect();
    assert_eq!(node.post_json("/v1/events", &json!(visits)).await.counts().1, 4_000);
    let users = async |question: &str| {
        let answer = node.get(&format!("/v1/query?metric=visit&range=1h&{question}")).await.body;
        let error = answer["receipt"]["error"]["users"].as_f64();
        (answer["data"][0]["values"]["users"].as_u64(), error)
    };
    assert!(users("agg=users").await.1 > Some(0.0), "without `exact` it is an estimate");
    assert_eq!(users("agg=users&exact=1").await, (Some(2_999), Some(0.0)));
    for question in ["agg=users(properties.account)", "agg=users(properties.account)&exact=1"] {
        assert_eq!(users(question).await, (Some(1_201), Some(0.0)), "{question}");
    }
}
