//! Alert rules are evaluated by the clock, regardless of late events, and each channel is notified
//! once.

mod outages;
mod rules;

use reqwest::Method;
use serde_json::{Value, json};
use tallymesh_cluster::meta::alerts::TAKEN_MS;
use tallymesh_node::boot::Machine;
use tallymesh_node::config::units::Period;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use super::harness::{ForwardClock, TestNode, answer, in_time};

const MINUTE_MS: i64 = 60_000;

/// Receives notifications.
struct Receiver(TcpListener);

impl Receiver {
    async fn new() -> Self {
        Self(TcpListener::bind("127.0.0.1:0").await.expect("a port"))
    }

    fn url(&self) -> String {
        format!("http://{}/secret-token", self.0.local_addr().expect("bound"))
    }

    /// Returns the next message and answers it with this status.
    async fn next(&self, status: u16) -> Value {
        in_time("a message", async {
            let (stream, _) = self.0.accept().await.expect("a connection");
            let mut stream = BufReader::new(stream);
            let mut length = 0;
            loop {
                let mut line = String::new();
                stream.read_line(&mut line).await.expect("a line");
                if line.trim().is_empty() {
                    break;
                }
                if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
                    length = value.trim().parse().expect("a number");
                }
            }
            let mut body = vec![0; length];
            stream.read_exact(&mut body).await.expect("a body");
            let said =
                format!("HTTP/1.1 {status} X\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
            stream.get_mut().write_all(said.as_bytes()).await.expect("written");
            serde_json::from_slice(&body).expect("JSON")
        })
        .await
    }

    /// Returns the next mail. Acts as an SMTP server without encryption that refuses recipients
    /// named gone@.
    async fn next_mail(&self) -> String {
        self.next_mail_but_for("nobody@").await
    }

    /// Like [`Self::next_mail`], but asks to try this recipient again later.
    async fn next_mail_but_for(&self, put_off: &str) -> String {
        in_time("a mail", async {
            let (stream, _) = self.0.accept().await.expect("a connection");
            let (mut stream, mut said, mut is_mail) =
                (BufReader::new(stream), String::new(), false);
            stream.get_mut().write_all(b"220 here\r\n").await.expect("written");
            loop {
                let mut line = String::new();
                if stream.read_line(&mut line).await.expect("a line") == 0 || line == "QUIT\r\n" {
                    return said;
                }
                said += &line;
                let answer = match line.trim_end() {
                    "." => "250 taken",
                    _ if is_mail => continue,
                    "DATA" => "354 go on",
                    line if line.starts_with("EHLO") => "250-here\r\n250 AUTH PLAIN",
                    line if line.starts_with("AUTH") => "235 welcome",
                    line if line.starts_with("RCPT TO:<gone@") => "550 nobody of that name",
                    line if line.starts_with("RCPT") && line.contains(put_off) => "450 later",
                    _ => "250 yes",
                };
                is_mail = answer.starts_with("354");
                stream
                    .get_mut()
                    .write_all(format!("{answer}\r\n").as_bytes())
                    .await
                    .expect("written");
            }
        })
        .await
    }

    /// Whether a connection is waiting.
    async fn is_called(&self) -> bool {
        tokio::time::timeout(std::time::Duration::from_millis(300), self.0.accept()).await.is_ok()
    }
}

async fn node() -> TestNode {
    TestNode::start_with(|config| {
        config.alerts.every = Period::ms(50);
        config.alerts.private_targets = true;
    })
    .await
}

/// Sends events with one name: `each` of them for every minute in the range.
async fn send(node: &TestNode, event: &str, minutes_ago: std::ops::Range<i64>, each: usize) {
    let now_ms = node.node().app().now_ms();
    let mut lines = String::new();
    for ago in minutes_ago {
        for number in 0..each {
            let (at, id) = (now_ms - ago * MINUTE_MS, format!("{event}-{ago}-{number}"));
            lines += &format!(
                "{{\"event\":\"{event}\",\"event_id\":\"{id}\",\"timestamp\":{at},\"country_code\"\
                 :\"DE\"}}\n"
            );
        }
    }
    assert!(node.post_ndjson(lines).await.is_ok());
}

async fn save(node: &TestNode, name: &str, rule: Value) -> Value {
    let saved = node.put_json(&format!("/v1/alerts/{name}"), &rule).await;
    assert!(saved.is_ok(), "{saved:?}");
    saved.body
}

async fn until(node: &TestNode, name: &str, state: &str) -> Value {
    in_time(state, async {
        loop {
            let all = node.get("/v1/alerts").await.body;
            let alert = all["data"]
                .as_array()
                .expect("a list")
                .iter()
                .find(|alert| alert["name"] == name)
                .cloned()
                .expect("the rule");
            if alert["state"] == state {
                return alert;
            }
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    })
    .await
}

/// Waits until the latest notification of the newest incident has the given state.
async fn until_told(node: &TestNode, state: &str) -> Value {
    in_time(state, async {
        loop {
            let delivery = node.get("/v1/incidents").await.body["data"][0]["deliveries"][0].clone();
            let is_said = state != "waiting" || delivery["answer"].is_string();
            if delivery["state"] == state && is_said {
                return delivery;
            }
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn silence_is_noticed_while_events_of_yesterday_keep_coming() {
    let (node, receiver) = (node().await, Receiver::new().await);
    assert!(
        node.put_json("/v1/channels/ops", &json!({"kind": "webhook", "url": receiver.url()}))
            .await
            .is_ok()
    );
    send(&node, "purchase", 20..60, 2).await;
    // Late events keep reopening windows of yesterday; rules must not wait until these close.
    let mut late = 0;
    let latecomers = async {
        while late < i64::MAX {
            late += 1;
            send(&node, "purchase", 1_500 + late..1_501 + late, 1).await;
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    let told = async {
        save(
            &node,
            "no_purchases",
            json!({
                "query": {"metric": "purchase", "over": "5m"},
                "when": "absent",
                "to": "ops",
                "severity": "critical"
            }),
        )
        .await;
        receiver.next(200).await
    };
    let message = tokio::select! {
        () = latecomers => unreachable!("they never end"),
        message = told => message,
    };
    assert_eq!(
        (&message["status"], &message["alerts"][0]["labels"]["alertname"]),
        (&json!("firing"), &json!("no_purchases")),
        "{message}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_rule_lists_what_was_and_tells_of_what_is() {
    let (mut node, receiver) = (node().await, Receiver::new().await);
    let made = node
        .put_json(
            "/v1/channels/ops",
            &json!({"kind": "webhook", "url": receiver.url(), "secret": "s"}),
        )
        .await;
    assert!(made.is_ok() && !made.body.to_string().contains("secret-token"), "{made:?}");
    send(&node, "error", 180..190, 30).await;
    send(&node, "error", 0..30, 30).await;
    let saved = save(
        &node,
        "errors",
        json!({
            "query": {"metric": "error", "group_by": "country_code"},
            "when": "> 100",
            "to": "ops"
        }),
    )
    .await;
    assert_eq!(saved["warnings"], json!([]));

    let refused = receiver.next(503).await;
    let waits = until_told(&node, "waiting").await;
    assert!(waits["answer"].as_str().is_some_and(|said| said.contains("503")), "{waits}");
    let taken = receiver.next(200).await;
    until_told(&node, "taken").await;
    assert_eq!(refused["tallymesh"]["id"], taken["tallymesh"]["id"], "tried again");
    assert_eq!(taken["alerts"][0]["labels"]["country_code"], "DE");
    until(&node, "errors", "firing").await;
    let incidents = node.get("/v1/incidents").await.body;
    let told: Vec<(bool, &Value)> = incidents["data"]
        .as_array()
        .expect("a list")
        .iter()
        .map(|of| (of["to"].is_null(), &of["told"]))
        .collect();
    assert_eq!(told, [(true, &json!(["ops"])), (false, &json!([]))], "{incidents}");

    node.restart_with(|_| {}).await;
    until(&node, "errors", "firing").await;
    assert!(!receiver.is_called().await, "nobody is told twice");
    let rules = node.get("/prometheus/api/v1/rules").await.body;
    assert_eq!(
        rules["data"]["groups"][0]["rules"][0]["alerts"][0]["labels"]["country_code"], "DE",
        "{rules}"
    );

    let silenced =
        node.post_json("/v1/alerts/errors/silence", &json!({"for": "1h", "why": "known"})).await;
    assert!(silenced.is_ok(), "{silenced:?}");
    until(&node, "errors", "silenced").await;
    assert!(answer(node.request(Method::DELETE, "/v1/alerts/errors")).await.is_ok());
    assert_eq!(
        node.get("/v1/silences").await.body["data"],
        json!([]),
        "it would keep another rule of that name silent"
    );
    let over = receiver.next(200).await;
    assert_eq!(
        (&over["status"], &over["tallymesh"]["incident"]),
        (&json!("resolved"), &taken["tallymesh"]["incident"])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_tell_of_themselves_to_the_same_channels() {
    let (node, receiver) = (node().await, Receiver::new().await);
    assert!(
        node.put_json("/v1/channels/ops", &json!({"kind": "webhook", "url": receiver.url()}))
            .await
            .is_ok()
    );
    save(&node, "disk", json!({"fleet": "disk_free < 100%", "to": "ops"})).await;
    let message = receiver.next(200).await;
    assert_eq!(message["alerts"][0]["labels"]["node"], "node-1", "{message}");
    assert!(
        message["tallymesh"]["says"][0].as_str().is_some_and(|says| says.contains("disk_free is ")),
        "{message}"
    );
    assert!(until(&node, "disk", "firing").await["incident"]["groups"][0]["to"].is_null());
    save(&node, "disk", json!({"fleet": "disk_free < 0%", "to": "ops"})).await;
    assert!(!receiver.is_called().await, "`keep` has not passed");
    save(&node, "disk", json!({"fleet": "disk_free < 0%", "to": "ops", "keep": "0s"})).await;
    assert_eq!(receiver.next(200).await["status"], "resolved");
    let refused = node.post_json("/v1/alerts/test", &json!({"rule": {"fleet": "lag > 5"}})).await;
    assert_eq!(refused.problem(), (422, "bad_parameter"));
    save(&node, "shards", json!({"fleet": "shards_without_majority > 0"})).await;
    until(&node, "shards", "ok").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rule_is_tried_on_the_past_and_slips_are_told() {
    let node = node().await;
    send(&node, "page_view", 0..120, 10).await;
    send(&node, "error", 60..70, 5).await;
    let rule =
        json!({"query": {"metric": "error", "per": "page_view"}, "when": "> 10%", "keep": "0s"});
    let tried = node.post_json("/v1/alerts/test", &json!({"rule": rule, "range": "1d"})).await;
    assert_eq!(
        (&tried.body["messages"], tried.body["incidents"].as_array().map(Vec::len)),
        (&json!(2), Some(1)),
        "{tried:?}"
    );
    assert_eq!(tried.body["incidents"][0]["groups"][0]["says"], "error is 50% of page_view");
    let values = tried.body["lines"][0]["values"].as_array().expect("values");
    assert!(values.contains(&json!(0.5)) && values.len() <= 300, "{values:?}");
    let typo = save(&node, "typo", json!({"query": {"metric": "eror"}, "when": "> 1"})).await;
    let warnings = typo["warnings"].to_string();
    assert!(
        warnings.contains("did you mean `error`") && warnings.contains("nobody is told"),
        "{warnings}"
    );
    let refused = node
        .put_json(
            "/v1/alerts/x",
            &json!({"query": {"metric": "error", "group_by": "colour"}, "when": "> 1"}),
        )
        .await;
    assert_eq!(refused.problem(), (422, "unknown_dimension"));
    let guarded = TestNode::start().await;
    assert!(
        guarded
            .put_json("/v1/channels/in", &json!({"kind": "slack", "url": "http://127.0.0.1:9/x"}))
            .await
            .is_ok()
    );
    let tried = answer(guarded.request(Method::POST, "/v1/channels/in/test")).await;
    assert!(
        tried.body["sent"] == false
            && tried.body["failure"].as_str().is_some_and(|why| why.contains("private_targets")),
        "{tried:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn mail_is_tried_out_and_one_who_has_left_does_not_keep_others_from_it() {
    let (node, receiver) = (node().await, Receiver::new().await);
    let server =
        receiver.url().replace("http://", "smtp://me:secret%23@").replace("/secret-token", "");
    let channel = |to: Value| {
        json!({
            "kind": "email", "server": server, "from": "Tallymesh <t@a.example>", "to": to
        })
    };
    let saved = node.put_json("/v1/channels/mail", &channel(json!("ops@a.example"))).await;
    assert!(
        saved.is_ok()
            && saved.body["data"][0]["host"] == "127.0.0.1"
            && !saved.body.to_string().contains("secret"),
        "{saved:?}"
    );
    let test = || answer(node.request(Method::POST, "/v1/channels/mail/test"));
    let (tried, mail) = tokio::join!(test(), receiver.next_mail());
    assert_eq!(tried.body, json!({"sent": true, "failure": null}), "{mail}");
    // The credentials are `\0me\0secret#` in Base64.
    for part in [
        "AUTH PLAIN AG1lAHNlY3JldCM=",
        "RCPT TO:<ops@a.example>",
        "Subject: A test message from Tallymesh",
        "text/plain",
        "text/html",
    ] {
        assert!(mail.contains(part), "{part}: {mail}");
    }
    assert!(
        node.put_json("/v1/channels/mail", &channel(json!(["gone@a.example", "ops@a.example"])))
            .await
            .is_ok()
    );
    let (tried, mail) = tokio::join!(test(), receiver.next_mail());
    let failure = tried.body["failure"].as_str().unwrap_or_default();
    assert!(
        failure.contains("gone@a.example (550 nobody of that name)")
            && mail.contains("auto-generated"),
        "{failure}: {mail}"
    );
    let refused = node.put_json("/v1/channels/mail", &channel(json!("ops"))).await;
    assert_eq!(
        (refused.problem(), refused.body["field"].as_str()),
        ((422, "bad_parameter"), Some("to")),
        "{refused:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_channel_that_refused_is_told_when_it_was_mended() {
    let (node, receiver) = (node().await, Receiver::new().await);
    let channel = json!({"kind": "webhook", "url": receiver.url()});
    assert!(node.put_json("/v1/channels/ops", &channel).await.is_ok());
    send(&node, "error", 0..30, 30).await;
    save(&node, "errors", json!({"query": {"metric": "error"}, "when": "> 100", "to": "ops"}))
        .await;
    let first = receiver.next(404).await;
    let refused = until_told(&node, "refused").await;
    assert!(refused["answer"].as_str().is_some_and(|said| said.contains("404")), "{refused}");
    assert!(!receiver.is_called().await, "the same again would be refused again");
    assert!(
        node.put_json(
            "/v1/channels/ops",
            &json!({"kind": "webhook", "url": receiver.url(), "secret": "s"})
        )
        .await
        .is_ok()
    );
    let second = receiver.next(200).await;
    assert_eq!(
        (&second["tallymesh"]["incident"], &second["status"]),
        (&first["tallymesh"]["incident"], &json!("firing")),
        "{second}"
    );
    until_told(&node, "taken").await;
    // A channel that is added later gets the notification; the others do not get it again.
    let other = Receiver::new().await;
    assert!(
        node.put_json("/v1/channels/lead", &json!({"kind": "webhook", "url": other.url()}))
            .await
            .is_ok()
    );
    save(
        &node,
        "errors",
        json!({"query": {"metric": "error"}, "when": "> 100", "to": ["ops", "lead"]}),
    )
    .await;
    assert_eq!(other.next(200).await["tallymesh"]["incident"], first["tallymesh"]["incident"]);
    assert!(!receiver.is_called().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cause_is_found_from_before_the_alert_noticed_and_kept_for_all() {
    let mut node = node().await;
    let now_ms = node.node().app().now_ms();
    // Someone signs up with each provider every minute. For three hours now, mails to the first
    // provider have been lost.
    let mut lines = String::new();
    for ago in 0..1_440i64 {
        for (number, domain) in
            ["gmail.com", "outlook.com", "icloud.com", "yahoo.com"].into_iter().enumerate()
        {
            if number > 0 || ago > 180 {
                let at = now_ms - ago * MINUTE_MS;
                lines += &format!(
                    "{{\"event\":\"signup\",\"event_id\":\"{ago}-{number}\",\"timestamp\":{at},\"\
                     properties\":{{\"mail_domain\":\"{domain}\"}}}}\n"
                );
            }
        }
    }
    assert!(node.post_ndjson(lines).await.is_ok());
    // The rule covers one hour, so its condition is already true when it is created.
    save(&node, "few", json!({"query": {"metric": "signup", "over": "1h"}, "when": "< 185"})).await;
    until(&node, "few", "firing").await;
    let incident = node.get("/v1/incidents").await.body["data"][0].clone();
    assert!(incident["cause"].is_null(), "{incident}");
    let path = format!("/v1/incidents/{}/cause", incident["id"].as_str().expect("an id"));
    let found = node.get(&path).await.body;
    let first = &found["suspects"][0];
    assert_eq!(
        (&first["dimension"], &first["value"]),
        (&json!("mail_domain"), &json!("gmail.com")),
        "{found}"
    );
    assert!(first["now"] == 0.0 && first["expected"].as_f64() > Some(150.0), "{found}");
    let since: jiff::Timestamp = first["since"].as_str().expect("a time").parse().expect("a time");
    assert!(((now_ms - since.as_millisecond()) / MINUTE_MS - 180).abs() <= 2, "{found}");
    node.restart_with(|_| {}).await;
    let kept = node.get("/v1/incidents").await.body["data"][0]["cause"].clone();
    assert_eq!(kept, found);
    assert_eq!(node.get("/v1/incidents/nothing/cause").await.problem(), (404, "not_found"));
}

#[tokio::test(flavor = "multi_thread")]
async fn mail_waits_until_the_sending_node_has_a_mail_server() {
    let receiver = Receiver::new().await;
    let server = format!("smtp://{}", receiver.0.local_addr().expect("bound"));
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = TestNode::start_on(machine, |config| {
        config.alerts.every = Period::ms(50);
        config.alerts.mail_server.0.clone_from(&server);
        config.alerts.mail_from = "t@a.example".to_owned();
    })
    .await;
    let channel = json!({"kind": "email", "to": "ops@a.example"});
    assert!(node.put_json("/v1/channels/mail", &channel).await.is_ok());
    node.restart_with(|config| config.alerts.mail_server.0.clear()).await;
    send(&node, "error", 0..30, 5).await;
    save(&node, "errors", json!({"query": {"metric": "error"}, "when": "> 1", "to": "mail"})).await;
    let waits = until_told(&node, "waiting").await;
    assert!(waits["answer"].to_string().contains("alerts.mail_server"), "{waits}");

    node.stop().await;
    // The message stays reserved for its last sender this long.
    clock.advance(TAKEN_MS);
    node.restart_with(|config| config.alerts.mail_server.0 = server).await;
    let mail = receiver.next_mail().await;
    assert!(mail.contains("RCPT TO:<ops@a.example>") && mail.contains("errors"), "{mail}");
    until_told(&node, "taken").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_does_not_wait_for_a_silent_channel_whose_message_is_sent_again() {
    let (clock, receiver) = (ForwardClock::new(), Receiver::new().await);
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = TestNode::start_on(machine, |config| {
        config.alerts.every = Period::ms(50);
        config.alerts.private_targets = true;
    })
    .await;
    let channel = json!({"kind": "webhook", "url": receiver.url()});
    assert!(node.put_json("/v1/channels/ops", &channel).await.is_ok());
    save(&node, "disk", json!({"fleet": "disk_free < 100%", "to": "ops"})).await;
    let _unanswered = in_time("a message", receiver.0.accept()).await.expect("a connection");
    node.restart_with(|_| ()).await;
    let incidents = node.get("/v1/incidents").await.body;
    assert!(incidents["data"][0]["deliveries"][0]["answer"].is_null(), "it timed out: {incidents}");
    clock.advance(TAKEN_MS);
    assert_eq!(receiver.next(200).await["status"], "firing");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_from_before_a_long_outage_is_retried_for_a_while() {
    let (clock, receiver) = (ForwardClock::new(), Receiver::new().await);
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = TestNode::start_on(machine, |config| {
        config.alerts.every = Period::ms(50);
        config.alerts.private_targets = true;
    })
    .await;
    let channel = json!({"kind": "webhook", "url": receiver.url()});
    assert!(node.put_json("/v1/channels/ops", &channel).await.is_ok());
    save(&node, "disk", json!({"fleet": "disk_free < 100%", "to": "ops"})).await;
    let _unanswered = in_time("a message", receiver.0.accept()).await.expect("a connection");
    node.stop().await;
    clock.advance(7 * 60 * MINUTE_MS);
    node.restart_with(|_| ()).await;
    // Each attempt shows that the failure of the one before has been recorded.
    for minutes in [0, 8, 0, 8] {
        let next = in_time("another attempt", receiver.0.accept()).await.expect("a connection");
        clock.advance(minutes * MINUTE_MS);
        drop(next);
    }
    until_told(&node, "refused").await;
}
