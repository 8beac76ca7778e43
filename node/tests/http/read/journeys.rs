//! Funnels on a complete node. A person's events are spread over several shards, and arrive twice,
//! late, or before the person was identified.

mod cases;
mod stored;
mod surprises;

use std::collections::BTreeMap;

use reqwest::Method;
use serde_json::{Value, json};
use tallymesh_node::config::units::{ByteSize, Keep, Period};
use tallymesh_protocol::time::{DAY_MS, HOUR_MS, MINUTE_MS};

use crate::http::harness::{TestNode, answer};

const STEPS: [&str; 3] = ["page_view", "signup_started", "signup_completed"];

async fn send(node: &TestNode, events: &[Value]) {
    assert_eq!(node.post_json("/v1/events", &json!(events)).await.status, 200);
}

fn people(answer: &Value) -> Vec<u64> {
    answer["data"][0]["steps"]
        .as_array()
        .unwrap_or_else(|| panic!("{answer}"))
        .iter()
        .filter_map(|step| step["people"].as_u64())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn without_stored_rows_they_are_prepared_before_anybody_asks() {
    let mut node =
        TestNode::start_with(|config| config.retention.journeys = Keep::For(Period::ZERO)).await;
    let event = |n: u32| json!({"event": "page_view", "event_id": n, "user_id": n % 500});
    let bytes_min = 20_000.0;
    assert!(node.metric("tallymesh_journey_rows_bytes").await < bytes_min);
    for batch in 0..10 {
        send(&node, &(batch * 2_000..(batch + 1) * 2_000).map(event).collect::<Vec<_>>()).await;
    }
    node.until("tallymesh_journey_rows_bytes", |bytes| bytes > bytes_min).await;
    let asked = node.get("/v1/funnel?steps=page_view,page_view&range=7d&window=1h").await.body;
    assert_eq!(people(&asked), [500, 500], "{asked}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_funnel_is_that_of_people_wherever_their_events_lie_and_after_a_restart() {
    let mut node = TestNode::start().await;
    let now = node.machine.clock.wall_ms();
    // How far each person gets, minute by minute. Sources and countries spread the events of a
    // person over the shards.
    let (mut events, mut reached) = (Vec::new(), BTreeMap::<usize, u64>::new());
    for person in 0..60usize {
        let steps = 1 + person % 3;
        *reached.entry(steps).or_default() += 1;
        for (at, name) in STEPS.iter().take(steps).enumerate() {
            let (source, country, plan) =
                (["web", "app", "api"][at], ["DE", "FR"][person % 2], ["free", "pro"][person % 2]);
            events.push(json!({"event": name, "event_id": format!("{person}-{at}"), "user_id": format!("u{person}"), "source": source,
                               "country_code": country, "plan": plan,
                               "timestamp": now - 5 * HOUR_MS + (3 * person + at) as i64 * MINUTE_MS}));
        }
    }
    // The last step is sent first, and most events are sent twice.
    events.reverse();
    send(&node, &events[..90]).await;
    send(&node, &events[30..]).await;
    let expected: Vec<u64> =
        (1..=3).map(|step| reached.range(step..).map(|(_, people)| people).sum()).collect();
    for _ in 0..2 {
        let got = node
            .get(
                "/v1/funnel?steps=page_view,signup_started,signup_completed&range=1d&window=1h&\
                 group_by=plan&step=1h",
            )
            .await
            .body;
        let groups = got["data"].as_array().expect("groups");
        let sum = |step: usize| {
            groups.iter().filter_map(|group| group["steps"][step]["people"].as_u64()).sum::<u64>()
        };
        assert_eq!(
            (groups.len(), (0..3).map(sum).collect::<Vec<_>>()),
            (2, expected.clone()),
            "{got}"
        );
        let in_series = |group: &Value| {
            group["series"]
                .as_array()
                .expect("a series")
                .iter()
                .filter_map(|point| point["people"][0].as_u64())
                .sum::<u64>()
        };
        assert_eq!(groups.iter().map(in_series).sum::<u64>(), expected[0], "{got}");
        assert_eq!(
            (&got["receipt"]["complete"], &got["receipt"]["events"]),
            (&json!(true), &json!(events.len()))
        );
        let short = node
            .get("/v1/funnel?steps=page_view,signup_completed&range=1d&window=90s&cache=on")
            .await
            .body;
        assert_eq!(people(&short), [60, 0], "the last step is two minutes later: {short}");
        let french = node
            .get("/v1/funnel?steps=page_view,signup_started%7Bcountry:FR%7D&range=1d")
            .await
            .body;
        assert_eq!(
            people(&french),
            [60, (0..60).filter(|person| person % 2 == 1 && person % 3 > 0).count() as u64]
        );
        node.restart_with(|_| {}).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn somebody_is_told_why_he_went_no_further_also_for_what_he_did_before_he_had_a_name() {
    let node = TestNode::start().await;
    let now = node.machine.clock.wall_ms();
    let at = |minutes_ago: i64, event: &str, ids: Value| {
        let mut one = json!({"event": event, "timestamp": now - minutes_ago * MINUTE_MS});
        one.as_object_mut().expect("an object").extend(ids.as_object().expect("ids").clone());
        one
    };
    let events = [
        at(90, "page_view", json!({"anonymous_id": "browser", "source": "web"})),
        at(80, "login", json!({"anonymous_id": "browser", "user_id": "ada", "source": "app"})),
        at(20, "purchase", json!({"user_id": "ada", "source": "server"})),
        at(70, "page_view", json!({"session_id": "visit"})),
        // The same browser, but another user.
        at(2, "page_view", json!({"anonymous_id": "browser", "user_id": "bob"})),
    ];
    send(&node, &events).await;
    let funnel = "steps=page_view,purchase&range=1d&window=1h";
    let got = node.get(&format!("/v1/funnel?{funnel}")).await.body;
    let second = &got["data"][0]["steps"][1];
    assert_eq!(
        (people(&got), &second["dropped"], &second["open"], &got["receipt"]["linked"]),
        (vec![3, 0], &json!(2), &json!(1), &json!(1)),
        "{got}"
    );
    assert_eq!(
        people(&node.get("/v1/funnel?steps=page_view,purchase&range=1d&window=2h").await.body),
        [3, 1]
    );
    for id in ["ada", "browser"] {
        let all =
            node.get(&format!("/v1/funnel/explain?{funnel}&user={id}")).await.body["data"].clone();
        assert_eq!(all.as_array().map(Vec::len), Some(1), "{all}");
        let told = &all[0];
        assert_eq!(
            told["why"], "`purchase` came 70 minutes after `page_view`; the window is 1 hour.",
            "{told}"
        );
        assert_eq!(
            (&told["person"], told["events"].as_array().map(Vec::len)),
            (&json!({"user_id": "ada", "anonymous_id": "browser"}), Some(2)),
            "{told}"
        );
    }
    let lost = node.get(&format!("/v1/funnel/explain?{funnel}&at=2")).await.body;
    let ids: Vec<&Value> =
        lost["data"].as_array().expect("people").iter().map(|one| &one["person"]).collect();
    assert_eq!(
        ids,
        [&json!({"session_id": "visit"}), &json!({"user_id": "ada", "anonymous_id": "browser"})],
        "the last first: {lost}"
    );
    let nobody = node.get(&format!("/v1/funnel/explain?{funnel}&user=eve")).await.body;
    assert_eq!(
        (&nobody["data"][0]["state"], &nobody["data"][0]["reached"]),
        (&json!("never_entered"), &json!(0)),
        "{nobody}"
    );
    let slip = node.get("/v1/funnel?steps=page_veiw,purchase").await;
    assert_eq!(
        (slip.problem(), slip.body["did_you_mean"].as_str()),
        ((404, "unknown_metric"), Some("page_view"))
    );
    let slip = node.get("/v1/funnel?steps=page_view,purchase&exclude=page_veiw").await;
    assert_eq!(
        (slip.problem(), slip.body["field"].as_str(), slip.body["did_you_mean"].as_str()),
        ((404, "unknown_metric"), Some("exclude"), Some("page_view"))
    );
    let not_yet = node.get("/v1/funnel?steps=page_view,purchase&exclude=chargeback").await;
    assert!(not_yet.is_ok(), "{not_yet:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_is_narrowed_follows_nobody() {
    let node = TestNode::start_with(|config| config.auth.open = true).await;
    send(&node, &[json!({"event": "a", "user_id": "ada"})]).await;
    let made = node.post_json("/v1/keys", &json!({"scopes": ["query"], "metrics": ["a"]})).await;
    let key = made.body["key"].as_str().expect("a key").to_owned();
    for path in ["/v1/funnel?steps=a,a", "/v1/funnel/explain?steps=a,a&user=ada"] {
        assert_eq!(
            answer(node.request(Method::GET, path).bearer_auth(&key)).await.problem(),
            (403, "forbidden")
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn visits_returns_and_paths_are_those_of_people() {
    let node = TestNode::start().await;
    let now = node.machine.clock.wall_ms();
    // Each person comes twice, two hours apart, and sends two events each time.
    let event = |person: i64, minutes_ago: i64, name: &str| {
        json!({
            "event": name,
            "user_id": format!("u{person}"),
            "source": name,
            "timestamp": now - minutes_ago * MINUTE_MS
        })
    };
    let events: Vec<Value> = (0..20)
        .flat_map(|person| {
            [
                event(person, 190, "home"),
                event(person, 180, "prices"),
                event(person, 60, "home"),
                event(person, 59, "buy"),
            ]
        })
        .collect();
    send(&node, &events).await;
    let visits = node.get("/v1/sessions?range=1d").await.body;
    let row = &visits["data"][0];
    assert_eq!(
        (&row["sessions"], &row["people"], &row["events_per_session"], &row["bounce_rate"]),
        (&json!(40), &json!(20), &json!(2.0), &json!(0.0)),
        "{visits}"
    );
    assert_eq!(node.get("/v1/sessions?range=1d&gap=3h").await.body["data"][0]["sessions"], 20);
    let returned =
        node.get("/v1/retention?start=home&return=buy&clock=rolling&range=1d&periods=1").await.body;
    let people: u64 = returned["data"]
        .as_array()
        .expect("cohorts")
        .iter()
        .filter_map(|cohort| cohort["people"].as_u64())
        .sum();
    assert_eq!((people, &returned["mean"]), (20, &json!([null])), "{returned}");
    let paths = node.get("/v1/paths?start=home&depth=4&gap=3h&range=1d").await.body;
    let first: Vec<&Value> = paths["columns"]
        .as_array()
        .expect("columns")
        .iter()
        .map(|column| &column[0]["name"])
        .collect();
    assert_eq!(first, ["home", "prices", "home", "buy"], "{paths}");
}

/// A step that someone completed, with its time.
#[derive(Clone, Copy)]
struct Did {
    person: u64,
    step: usize,
    at_ms: i64,
}

/// Counts the people who reached each step by brute force: from each entry, it follows the next
/// event of each following step.
fn counted(
    done: &[Did],
    entries: std::ops::Range<i64>,
    is_asked: impl Fn(u64) -> bool,
) -> Vec<u64> {
    let mut people = vec![0; STEPS.len()];
    for person in (0..60).filter(|person| is_asked(*person)) {
        let after = |step: usize, from_ms: i64| {
            done.iter()
                .filter(|did| (did.person, did.step) == (person, step) && did.at_ms >= from_ms)
                .map(|did| did.at_ms)
                .min()
        };
        let starts = done
            .iter()
            .filter(|did| (did.person, did.step) == (person, 0) && entries.contains(&did.at_ms));
        let reached = starts.map(|entry| {
            let mut at_ms = entry.at_ms;
            let next = |step: &usize| {
                let next_ms = after(*step, at_ms).filter(|next_ms| next_ms - entry.at_ms <= DAY_MS);
                next_ms.inspect(|next_ms| at_ms = *next_ms).is_some()
            };
            1 + (1..STEPS.len()).take_while(next).count()
        });
        let reached = reached.max().unwrap_or(0);
        people[..reached].iter_mut().for_each(|people| *people += 1);
    }
    people
}

#[tokio::test(flavor = "multi_thread")]
async fn a_funnel_stays_right_whatever_comes_late_comes_twice_or_moves_to_files() {
    let mut node = TestNode::start_with(|config| config.cluster.shards = 2).await;
    let now = node.machine.clock.wall_ms();
    // Align the range to whole days.
    let start = now - now % DAY_MS - 4 * DAY_MS;
    let entries = start..start + 2 * DAY_MS;
    // Events in random order, from a day before the range to a day after it, because people who
    // enter at the end of the range convert after it.
    let did = |n: u64| {
        let mixed = (n + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let random = (mixed ^ (mixed >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 20;
        Did {
            person: random % 60,
            step: (random / 60 % 5 / 2) as usize,
            at_ms: start - DAY_MS + (random / 300) as i64 % (4 * DAY_MS),
        }
    };
    let event = |n: u64| {
        let Did { person, step, at_ms } = did(n);
        json!({"event": STEPS[step], "event_id": n.to_string(), "user_id": format!("u{person}"), "source": format!("s{}", n % 5), "timestamp": at_ms,
               "plan": (["free", "pro"][person as usize % 2]),
               "anonymous_id": format!("d{person}")})
    };
    let times = format!("from={}&to={}", entries.start, entries.end);
    let mut sent = 0;
    for round in 0..7u64 {
        let next = sent + 60 * (round + 1);
        // The end of the previous batch is sent again.
        send(&node, &(sent.saturating_sub(30)..next).map(event).collect::<Vec<Value>>()).await;
        sent = next;
        if round == 3 {
            // Enough events of other people that the shards write snapshots.
            for batch in 0..40 {
                let other = |n: u64| {
                    json!({
                        "event": "other",
                        "event_id": format!("{batch} {n}"),
                        "user_id": format!("o{n}"),
                        "timestamp": now,
                        "text": n * batch
                    })
                };
                send(&node, &(0..1_000).map(other).collect::<Vec<Value>>()).await;
            }
            node.restart_with(|config| config.lake.raw = ByteSize::kib(64)).await;
            node.until("tallymesh_shard_raw_file_bytes", |bytes| bytes > 0.0).await;
        }
        let done: Vec<Did> = (0..sent).map(did).collect();
        let all = counted(&done, entries.clone(), |_| true);
        assert!(round < 3 || (all[2] > 0 && all[0] > all[2]), "{all:?}");
        let funnel = |steps: &str| format!("/v1/funnel?steps={steps}&window=1d&grace=0s&{times}");
        let got = node.get(&funnel("page_view,signup_started,signup_completed")).await.body;
        assert_eq!(people(&got), all, "{sent} events: {got}");
        let got =
            node.get(&funnel("page_view%7Bplan:pro%7D,signup_started,signup_completed")).await.body;
        assert_eq!(
            people(&got),
            counted(&done, entries.clone(), |person| person % 2 == 1),
            "{sent} events, by a property: {got}"
        );
        // This filter excludes a single user, so every event has to be checked.
        let got = node
            .get(&format!(
                "{}&filter=!user_id:u7",
                funnel("page_view,signup_started,signup_completed")
            ))
            .await
            .body;
        assert_eq!(
            people(&got),
            counted(&done, entries.clone(), |person| person != 7),
            "{sent} events, without one of them: {got}"
        );
    }
    // The groups add up to the total, and no retention share exceeds 1.
    let visits = async |by: &str| {
        let rows = node.get(&format!("/v1/sessions?{times}{by}")).await.body["data"].clone();
        rows.as_array()
            .expect("rows")
            .iter()
            .filter_map(|row| row["sessions"].as_u64())
            .sum::<u64>()
    };
    assert_eq!(
        [
            visits("&group_by=plan").await,
            visits("&step=1d").await,
            visits("&group_by=source").await
        ],
        [visits("").await; 3]
    );
    let returned =
        node.get(&format!("/v1/retention?start=page_view&cohort=every&{times}")).await.body;
    let cells = returned["data"]
        .as_array()
        .expect("cohorts")
        .iter()
        .flat_map(|cohort| cohort["periods"].as_array().expect("periods"));
    assert!(
        cells.filter_map(|cell| cell["share"].as_f64()).all(|share| share <= 1.0),
        "{returned}"
    );
    // People who were active before the range do not count as new.
    let new = async |cohort: &str| {
        let answer =
            node.get(&format!("/v1/retention?start=page_view&cohort={cohort}&{times}")).await.body;
        answer["data"]
            .as_array()
            .expect("cohorts")
            .iter()
            .filter_map(|cohort| cohort["people"].as_u64())
            .sum::<u64>()
    };
    let (first, ever) = (new("first").await, new("ever").await);
    assert!(ever < first && ever > 0, "{ever} of {first}");
    let of = async |count: &str| {
        people(
            &node
                .get(&format!("/v1/funnel?steps=page_view,signup_started&count={count}&{times}"))
                .await
                .body,
        )[0]
    };
    assert!(
        of("entries").await > of("sessions").await && of("sessions").await > of("people").await
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn people_of_a_day_that_the_month_before_lacks_are_compared_with_nobody() {
    let node = TestNode::start().await;
    send(&node, &[json!({"event": "page_view", "user_id": "ada"})]).await;
    let got = node
        .get("/v1/query?metric=page_view&agg=people&from=2025-03-31&to=2025-04-01&compare=month")
        .await;
    assert!(got.is_ok(), "{got:?}");
}
