//! What is told when a node comes back, a rule does, or a channel hangs.

use reqwest::Method;
use serde_json::{Value, json};
use tallymesh_node::boot::Machine;
use tallymesh_node::config::units::Period;

use super::{MINUTE_MS, Receiver, node, save, send, until};
use crate::http::harness::{ForwardClock, TestNode, answer, in_time, pause};

async fn receiver_of(node: &TestNode) -> Receiver {
    let receiver = Receiver::new().await;
    let channel = json!({"kind": "webhook", "url": receiver.url()});
    assert!(node.put_json("/v1/channels/ops", &channel).await.is_ok());
    receiver
}

fn any_error() -> Value {
    json!({"query": {"metric": "error", "over": "1m"}, "when": "> 0", "keep": "0s", "to": "ops"})
}

#[tokio::test(flavor = "multi_thread")]
async fn after_an_outage_ends_come_first_and_producers_get_time_for_their_backlog() {
    const RULES: usize = 8;
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = TestNode::start_on(machine, |config| {
        config.alerts.every = Period::ms(50);
        config.alerts.private_targets = true;
    })
    .await;
    let receiver = receiver_of(&node).await;
    send(&node, "beat", 0..10, 1).await;
    save(&node, "quiet", json!({"query": {"metric": "beat", "over": "2m"}, "when": "absent"}))
        .await;
    // One error happens now, and one when the node is back.
    send(&node, "error", 0..1, 1).await;
    send(&node, "error", -10..-9, 1).await;
    for rule in 0..RULES {
        save(&node, &format!("errors{rule}"), any_error()).await;
        receiver.next(200).await;
    }
    in_time("all deliveries", async {
        while !node.node().app().router.agreed().state().alerts.outbox().is_empty() {
            pause().await;
        }
    })
    .await;
    node.stop().await;
    clock.advance(10 * MINUTE_MS);
    node.restart_with(|_| ()).await;
    let mut told = Vec::new();
    for _ in 0..2 * RULES {
        let message = receiver.next(200).await;
        told.push((message["groupKey"].to_string(), message["status"].clone()));
    }
    told.sort_by(|(one, _), (other, _)| one.cmp(other));
    assert!(told.chunks(2).all(|of| of[0].1 == "resolved" && of[1].1 == "firing"), "{told:?}");
    until(&node, "quiet", "ok").await;
    clock.advance(2 * MINUTE_MS);
    until(&node, "quiet", "firing").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rule_that_is_made_again_sends_messages_with_new_ids() {
    let node = node().await;
    let receiver = receiver_of(&node).await;
    send(&node, "error", 0..1, 1).await;
    let mut ids = Vec::new();
    for _ in 0..2 {
        save(&node, "errors", any_error()).await;
        ids.push(receiver.next(200).await["tallymesh"]["id"].clone());
        assert!(answer(node.request(Method::DELETE, "/v1/alerts/errors")).await.is_ok());
        assert_eq!(receiver.next(200).await["status"], "resolved");
    }
    assert_ne!(ids[0], ids[1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_channel_that_hangs_holds_up_no_other() {
    let (node, silent) = (node().await, Receiver::new().await);
    let receiver = receiver_of(&node).await;
    let channel = json!({"kind": "webhook", "url": silent.url()});
    assert!(node.put_json("/v1/channels/silent", &channel).await.is_ok());
    save(&node, "first", json!({"fleet": "disk_free < 100%", "to": "silent"})).await;
    let _unanswered = in_time("a message", silent.0.accept()).await.expect("a connection");
    save(&node, "second", json!({"fleet": "disk_free < 100%", "to": "ops"})).await;
    receiver.next(200).await;
    let agreed = node.node().app().router.agreed();
    let waiting = agreed.state().alerts.outbox().values().find(|of| of.channel == "silent");
    assert_eq!(waiting.expect("it is not delivered").failed, None, "it has not timed out yet");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_that_a_channel_fails_on_holds_up_no_other_rule() {
    let node = node().await;
    let receiver = receiver_of(&node).await;
    let next = async |status| receiver.next(status).await["groupLabels"]["alertname"].clone();
    for name in ["first", "second"] {
        save(&node, name, json!({"fleet": "disk_free < 100%", "to": "ops"})).await;
        until(&node, name, "firing").await;
    }
    assert_eq!([next(500).await, next(200).await, next(200).await], ["first", "second", "first"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_that_got_no_answer_is_marked_when_it_is_repeated() {
    let node = node().await;
    let receiver = receiver_of(&node).await;
    save(&node, "disk", json!({"fleet": "disk_free < 100%", "to": "ops"})).await;
    assert_eq!(receiver.next(503).await["tallymesh"]["repeated"], false);
    let (stream, _) = in_time("a message", receiver.0.accept()).await.expect("a connection");
    stream.readable().await.expect("it arrives");
    drop(stream);
    assert_eq!(receiver.next(200).await["tallymesh"]["repeated"], true);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recipient_who_was_put_off_gets_the_mail_later_and_the_others_only_once() {
    let (node, receiver) = (node().await, Receiver::new().await);
    let server = format!("smtp://{}", receiver.0.local_addr().expect("bound"));
    let to = ["lead@a.example", "late@a.example", "gone@a.example"];
    let channel = json!({"kind": "email", "server": server, "from": "a@a.example", "to": to});
    assert!(node.put_json("/v1/channels/ops", &channel).await.is_ok());
    save(&node, "disk", json!({"fleet": "disk_free < 100%", "to": "ops"})).await;
    assert!(receiver.next_mail_but_for("late@").await.contains("DATA"));
    let second = receiver.next_mail().await;
    assert!(second.contains("RCPT TO:<late@") && second.contains("DATA"), "{second}");
    assert!(!second.contains("RCPT TO:<lead@"), "{second}");

    // One whose mailbox stays full does not keep the end of an incident from the others.
    save(&node, "full", json!({"fleet": "disk_free < 100%", "to": "ops"})).await;
    assert!(receiver.next_mail_but_for("late@").await.contains("Alert: full"));
    assert!(answer(node.request(Method::DELETE, "/v1/alerts/full")).await.is_ok());
    let is_over =
        async { while !receiver.next_mail_but_for("late@").await.contains("full is over") {} };
    in_time("the end", is_over).await;
}
