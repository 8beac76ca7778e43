//! `tallymesh consume` with the mock Kafka cluster of librdkafka.

use std::ops::Range;
use std::process::Stdio;
use std::time::Duration;

use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::mocking::MockCluster;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use super::harness::{TestNode, in_time};

/// Writes events without ids, times and names to all partitions.
fn produce(brokers: &str, topic: &str, events: Range<u32>) {
    produce_padded(brokers, topic, events, 0);
}

fn produce_padded(brokers: &str, topic: &str, events: Range<u32>, spaces: usize) {
    let producer: BaseProducer =
        ClientConfig::new().set("bootstrap.servers", brokers).create().expect("a producer");
    for event in events {
        let value = format!("{{\"session_id\":\"s{event}\"{}}}", " ".repeat(spaces));
        let record =
            BaseRecord::<str, str>::to(topic).payload(&value).partition((event % 3) as i32);
        producer.send(record).map_err(|(error, _)| error).expect("room");
    }
    producer.flush(Duration::from_secs(60)).expect("sent");
}

fn consume(node: &TestNode, brokers: &str, more: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tallymesh"));
    command.args(["consume", "--brokers", brokers, "--url", &node.url("")]).args(more).env_clear();
    // The mock cluster does not notice when a member leaves, and waits 3 s for other members before
    // a group starts.
    command.args(["-X", "session.timeout.ms=6000", "-X", "heartbeat.interval.ms=500"]);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    command
}

/// Runs the command until it exits. Returns its output.
async fn said(mut command: Command) -> String {
    let output = in_time("its end", command.output()).await.expect("runs");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_is_read_on_where_it_was_left_and_what_is_read_again_counts_once() {
    let node = TestNode::start().await;
    let kafka = MockCluster::new(1).expect("a cluster");
    kafka.create_topic("orders", 3, 1).expect("a topic");
    let brokers = kafka.bootstrap_servers();
    let orders = ["--topic", "orders"];
    let to_end = [&orders[..], &["--until-end"]].concat();

    // A continuous run is interrupted in the middle.
    let mut running = consume(&node, &brokers, &orders).spawn().expect("runs");
    produce(&brokers, "orders", 0..5_000);
    node.until("tallymesh_events_total", |events| events > 0.0).await;
    let id = running.id().and_then(|id| Pid::from_raw(id as i32)).expect("running");
    kill_process(id, Signal::TERM).expect("signalled");
    assert!(in_time("its end", running.wait()).await.expect("ended").success());
    produce(&brokers, "orders", 5_000..5_100);
    let rest = said(consume(&node, &brokers, &to_end)).await;
    assert!(
        rest.contains(" 0 rejected") && !rest.starts_with("5,100 events"),
        "it goes on where it was: {rest}"
    );
    assert_eq!(node.metric("tallymesh_events_total").await, 5_100.0, "{rest}");

    let again =
        said(consume(&node, &brokers, &[&to_end[..], &["--group", "another"]].concat())).await;
    assert!(again.contains("0 accepted, 5,100 duplicates, 0 rejected"), "{again}");
    let slip = said(consume(&node, &brokers, &["--topic", "order"])).await;
    assert!(slip.contains("did you mean `orders`?"), "{slip}");
    let lossy = [&orders[..], &["-X", "auto.offset.reset=latest"]].concat();
    assert!(said(consume(&node, &brokers, &lossy)).await.contains("`--from new` skips"));
    let typo =
        said(consume(&node, &brokers, &["--topic=orders", "-X", "sasl.pasword=s3cr3t"])).await;
    assert!(typo.contains("sasl.pasword") && !typo.contains("s3cr3t"), "{typo}");
    for setting in ["enable.auto.offset.store=true", "enable.auto.commit=false"] {
        let lossy = [&orders[..], &["-X", setting]].concat();
        assert!(said(consume(&node, &brokers, &lossy)).await.contains("loses or repeats"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn until_end_fails_if_its_offsets_cannot_be_committed() {
    let node = TestNode::start().await;
    let kafka = MockCluster::new(1).expect("a cluster");
    kafka.create_topic("orders", 3, 1).expect("a topic");
    produce(&kafka.bootstrap_servers(), "orders", 0..30);
    let denied = [RDKafkaRespErr::RD_KAFKA_RESP_ERR_GROUP_AUTHORIZATION_FAILED; 100];
    kafka.request_errors(RDKafkaApiKey::OffsetCommit, &denied);
    let said = said(consume(&node, &kafka.bootstrap_servers(), &["--topic=orders", "--until-end"]));
    let said = said.await;
    assert!(said.contains("30 accepted") && said.contains("error: the last offsets"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn from_new_skips_only_what_was_there_before_the_first_start() {
    let node = TestNode::start().await;
    let kafka = MockCluster::new(1).expect("a cluster");
    kafka.create_topic("orders", 3, 1).expect("a topic");
    let brokers = kafka.bootstrap_servers();
    let from_new = || consume(&node, &brokers, &["--topic=orders", "--from=new", "--until-end"]);
    produce(&brokers, "orders", 0..30);
    let first = said(from_new()).await;
    assert!(first.starts_with("0 events") && first.contains("Starting at its end"), "{first}");
    produce(&brokers, "orders", 30..40);
    let second = said(from_new()).await;
    assert!(second.starts_with("10 events") && !second.contains("Kafka"), "{second}");

    // The mock cluster keeps the last 5 MiB of a partition.
    produce_padded(&brokers, "orders", 40..2_440, 10_000);
    let output = in_time("its end", from_new().output()).await.expect("runs");
    let third = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(1), "{third}");
    assert!(third.contains("Kafka no longer has the next records of orders [2]"), "{third}");
    assert!(third.contains("Records may be missing"), "{third}");
    let events = node.metric("tallymesh_events_total").await;
    assert!((1_000.0..2_000.0).contains(&events), "{events} of what Kafka still has");
}

#[tokio::test(flavor = "multi_thread")]
async fn from_new_reads_all_of_a_topic_that_matches_later() {
    let node = TestNode::start().await;
    let kafka = MockCluster::new(1).expect("a cluster");
    let brokers = kafka.bootstrap_servers();
    let fill = |topic: &str, events: Range<u32>| {
        kafka.create_topic(topic, 3, 1).expect("a topic");
        produce(&brokers, topic, events);
    };
    let early = said(consume(&node, &brokers, &["--topic=^shop[.].*", "--from=new"])).await;
    assert!(early.contains("nothing to skip yet"), "{early}");
    fill("shop.orders", 0..30);
    // The group has read these. The mock cluster would not notice that a real member has left.
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", &brokers).set("group.id", "tallymesh");
    let mut read = TopicPartitionList::new();
    read.add_partition_range("shop.orders", 0, 2);
    read.set_all_offsets(Offset::Offset(10)).expect("valid");
    let earlier: BaseConsumer = config.create().expect("a consumer");
    earlier.commit(&read, CommitMode::Sync).expect("committed");
    fill("shop.returns", 30..37);
    fill("blog.views", 100..200);
    fill("blog.likes", 200..300);
    let args = ["--topic=^shop[.].*", "--topic=blog.likes", "--topic=^blog[.].*", "--from=new"];
    let _running = consume(&node, &brokers, &args).spawn().expect("runs");
    node.until("tallymesh_events_total", |events| events >= 7.0).await;
    // These come after any old ones of their partitions.
    produce(&brokers, "shop.orders", 50..53);
    produce(&brokers, "blog.views", 53..56);
    node.until("tallymesh_events_total", |events| events == 13.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_small_request_limit_is_no_obstacle_and_trouble_is_reported_while_it_lasts() {
    let mut node = TestNode::start_with(|config| config.ingest.events_per_request_max = 7).await;
    let kafka = MockCluster::new(1).expect("a cluster");
    kafka.create_topic("orders", 3, 1).expect("a topic");
    let brokers = kafka.bootstrap_servers();
    produce(&brokers, "orders", 0..100);
    let mut running = consume(&node, &brokers, &["--topic=orders"]).spawn().expect("runs");
    let mut lines = BufReader::new(running.stderr.take().expect("piped")).lines();
    let mut until_said = async |words: &str| {
        let mut next = async || lines.next_line().await.expect("reads").expect("it runs");
        in_time(words, async { while !next().await.contains(words) {} }).await;
    };
    node.until("tallymesh_events_total", |events| events == 100.0).await;

    produce_padded(&brokers, "orders", 100..101, 300_000);
    until_said("1 rejected (see `tallymesh dead-letters`)").await;
    let mut once = consume(&node, &brokers, &["--topic=orders", "--group=once", "--until-end"]);
    let output = in_time("its end", once.output()).await.expect("runs");
    let is_said = String::from_utf8_lossy(&output.stderr).contains("1 events were not counted");
    assert!(output.status.code() == Some(1) && is_said, "{output:?}");

    node.stop().await;
    produce(&brokers, "orders", 101..102);
    until_said("Retrying: ").await;
}
