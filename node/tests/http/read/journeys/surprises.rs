//! Cases in which users of other products found numbers or explanations that they did not expect.

use serde_json::{Value, json};
use tallymesh_protocol::time::{DAY_MS, MINUTE_MS};

use super::{people, send};
use crate::http::harness::TestNode;

/// A node with events. Each has a name, its minute after a midnight nine days ago, and other
/// fields.
struct Story {
    node: TestNode,
    /// Query parameters that select the first day.
    day: String,
}

impl Story {
    async fn of(events: &[(&str, i64, Value)]) -> Self {
        let node = TestNode::start().await;
        let begin_ms = node.machine.clock.wall_ms() / DAY_MS * DAY_MS - 9 * DAY_MS;
        let event = |(name, minute, fields): &(&str, i64, Value)| {
            let mut event = fields.clone();
            event["event"] = json!(name);
            event["timestamp"] = json!(begin_ms + minute * MINUTE_MS);
            event
        };
        send(&node, &events.iter().map(event).collect::<Vec<Value>>()).await;
        Self { node, day: format!("from={begin_ms}&to={}", begin_ms + DAY_MS) }
    }

    async fn ask(&self, path: &str) -> Value {
        self.node.get(&format!("/v1/{path}&{}", self.day)).await.body
    }

    async fn why(&self, funnel: &str) -> Value {
        self.ask(&format!("funnel/explain?user=ada&{funnel}")).await["data"][0]["why"].clone()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn explanations_and_names_of_steps_say_only_what_is_known() {
    let ada = json!({"user_id": "ada", "plan": "free"});
    let later = 5 * 24 * 60;
    let story = Story::of(&[("a", 0, ada.clone()), ("b", 2, ada.clone()), ("c", later, ada)]).await;
    assert_eq!(
        story.why("steps=a,b,c&window=1h").await,
        "`c` did not come within 1 hour of `a`. Nothing else came in that time, either."
    );
    let why = story.why("steps=a,b{plan:pro}&window=1h").await;
    assert!(why.as_str().is_some_and(|why| why.starts_with("`b{plan:pro}` did not")), "{why}");
    assert_eq!(
        story.why("steps=a,b&filter=event:a&window=1h").await,
        "`b` did not come within 1 hour of `a`. Next was `b`, 2 minutes later, but it does not \
         match the filters."
    );

    let any = story.ask("funnel?steps=c,b,a&order=any&window=1h").await;
    let names = [0, 1, 2].map(|step| any["data"][0]["steps"][step]["event"].clone());
    assert_eq!(names, ["any step", "any 2 steps", "all 3 steps"]);
    assert_eq!(people(&any), [1, 1, 0]);
    let why = story.why("steps=c,b,a&order=any&window=1h").await;
    assert!(why.as_str().is_some_and(|why| why.starts_with("`c` did not come")), "{why}");
    assert_eq!(story.ask("funnel?steps=typo,b,a&order=any").await["status"], 404);

    // People who came back on day 5 count as "on day 2 or later", however few days are shown.
    let retention = story.ask("retention?start=a&return=c&mode=from&periods=2").await;
    assert_eq!(retention["mean"], json!([1.0, 1.0]), "{retention}");
}

#[tokio::test(flavor = "multi_thread")]
async fn misspelt_properties_are_refused_and_unused_values_are_not() {
    let ada = json!({"user_id": "ada", "plan": "pro"});
    let story = Story::of(&[("a", 0, ada.clone()), ("b", 2, ada)]).await;
    for (slip, field) in [
        ("funnel?steps=a,b{plna:pro}", "steps"),
        ("funnel?steps=b{plan:pro},a{plna:pro}&order=any", "steps"),
        ("funnel?steps=a,b&filter=plna:pro", "filter"),
        ("funnel?steps=a,b&group_by=plna", "group_by"),
        ("sessions?filter=plna:pro", "filter"),
        ("sessions?group_by=plna", "group_by"),
        ("retention?start=a&return=b{plna:pro}", "return"),
        ("paths?by=plna", "by"),
        ("paths?end=b{plna:pro}", "end"),
    ] {
        let problem = story.ask(slip).await;
        let said = json!([problem["status"], problem["field"], problem["did_you_mean"]]);
        assert_eq!(said, json!([422, field, "plan"]), "{slip}: {problem}");
    }
    assert_eq!(story.ask("funnel/explain?steps=a,c&user=ada").await["status"], 404);
    for (funnel, expected) in [
        ("a,b{plan:free}", [1, 0]),
        ("a,b{coupon:x}", [1, 0]),
        ("a,b&group_by=referrer", [1, 1]),
        ("a,b&filter=plan:free", [0, 0]),
        ("a,b&group_by=country_code", [1, 1]),
    ] {
        assert_eq!(people(&story.ask(&format!("funnel?steps={funnel}")).await), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn events_without_the_property_are_no_pause_in_a_path() {
    let story = Story::of(&[
        ("view", 0, json!({"user_id": "ada", "page": "/a"})),
        ("click", 20, json!({"user_id": "ada"})),
        ("view", 40, json!({"user_id": "ada", "page": "/b"})),
    ])
    .await;
    let paths = story.ask("paths?start=view&by=page").await;
    assert_eq!(paths["columns"][1][0]["name"], "/b", "{paths}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_entry_that_led_nowhere_is_explained_although_its_person_converted_later() {
    let ada = json!({"user_id": "ada"});
    let story = Story::of(&[("a", 0, ada.clone()), ("a", 200, ada.clone()), ("b", 201, ada)]).await;
    for count in ["count=entries&window=1h", "count=sessions"] {
        let missing = story.ask(&format!("funnel/explain?steps=a,b&at=2&{count}")).await;
        assert_eq!(missing["data"][0]["reached"], 1, "{missing}");
        let ada = story.ask(&format!("funnel/explain?steps=a,b&user=ada&{count}")).await;
        assert_eq!(ada["data"][0]["reached"], 2, "{ada}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_filter_chooses_sessions_and_does_not_cut_them() {
    let ada = |page: &str, id: &str| json!({"user_id": "ada", "session_id": id, "page": page});
    let story = Story::of(&[
        ("a", 0, ada("/a", "s1")),
        ("view", 20, ada("/b", "s1")),
        ("b", 40, ada("/a", "s2")),
        ("view", 300, ada("/c", "s2")),
        ("view", 600, ada("/c", "s3")),
    ])
    .await;
    let sessions = async |more: &str| {
        let row = story.ask(&format!("sessions?{more}")).await["data"][0].clone();
        json!([row["sessions"], row["events_per_session"], row["people"]])
    };
    assert_eq!(sessions("filter=page:/a").await, json!([1, 3.0, 1]));
    assert_eq!(sessions("filter=session_id:s1").await, json!([1, 3.0, 1]), "event by event");
    assert_eq!(sessions("by=id&filter=page:/a").await, json!([2, 2.0, null]));
    assert_eq!(sessions("by=id").await[0], 3);
    assert_eq!(story.ask("sessions?by=id&gap=1h").await["field"], "gap");
    assert_eq!(people(&story.ask("funnel?steps=a,b&window=session&filter=page:/a").await), [1, 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn filters_see_long_texts_whole_and_groups_do_not() {
    let view = |user: &str, length: usize, end: &str| {
        let url = format!("/?{}{end}", "x".repeat(length - 2 - end.len()));
        ("view", 0, json!({"user_id": user, "properties": {"url": url}}))
    };
    let story = Story::of(&[
        view("ada", 20, "utm_source"),
        view("bob", 1_025, "utm_source"),
        view("cy", 65_535, "utm_source"),
        view("dee", 1_025, "plain"),
        ("buy", 1, json!({"user_id": "bob"})),
    ])
    .await;
    // The second filter makes the funnel read event by event.
    for more in ["", "&filter=!value:1"] {
        for (filter, expected) in [
            ("url*=utm_source", [3, 1]),
            ("!url*=utm_source", [1, 0]),
            ("url*=other|plain", [1, 0]),
            ("url:__other__", [3, 1]),
            ("!url:__other__", [1, 0]),
        ] {
            let answer = story.ask(&format!("funnel?steps=view{{{filter}}},buy{more}")).await;
            assert_eq!(people(&answer), expected, "{filter}{more}");
        }
        let grouped = story.ask(&format!("funnel?steps=view,buy&group_by=url{more}")).await;
        assert_eq!(grouped["data"].as_array().map(Vec::len), Some(2), "{grouped}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn placeholders_for_missing_ids_do_not_make_one_person_of_strangers() {
    let story = Story::of(&[
        ("a", 0, json!({"user_id": "null", "anonymous_id": "first", "page": "/"})),
        ("b", 1, json!({"user_id": "null", "anonymous_id": "second", "page": "/"})),
        ("a", 2, json!({"anonymous_id": "undefined", "session_id": "third", "page": "/"})),
        ("b", 3, json!({"anonymous_id": "undefined", "user_id": "ada", "page": "/"})),
        ("a", 4, json!({"user_id": "None", "anonymous_id": "fourth", "page": "/"})),
        ("b", 5, json!({"user_id": "bob", "anonymous_id": "fourth", "page": "/"})),
    ])
    .await;
    // Rows are built in three ways: without properties, with properties, and event by event.
    for filter in ["", "&filter=page:/", "&filter=!value:1"] {
        assert_eq!(
            people(&story.ask(&format!("funnel?steps=a,b{filter}")).await),
            [3, 1],
            "{filter}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn events_of_nobody_are_reported_only_if_the_query_is_about_them() {
    let story = Story::of(&[
        ("a", 0, json!({"user_id": "ada", "plan": "pro"})),
        ("b", 1, json!({"user_id": "ada", "plan": "pro"})),
        ("a", 2, json!({"plan": "pro"})),
        ("a", 3, json!({"plan": "free"})),
    ])
    .await;
    for (funnel, events) in [("a,b", 2), ("a{plan:pro},b", 1), ("a,b&filter=plan:pro", 1)] {
        let answer = story.ask(&format!("funnel?steps={funnel}")).await;
        assert_eq!(answer["receipt"]["nameless_events"], events, "{funnel}: {answer}");
    }
}
