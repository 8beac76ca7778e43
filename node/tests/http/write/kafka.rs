//! The port for Kafka producers. `producers.txt` contains recorded requests of real producers;
//! `make kafka` runs the producers themselves.

use std::net::SocketAddr;

use reqwest::Method;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::http::harness::{TestNode, answer, in_time};

const PRODUCE: i16 = 0;
const METADATA: i16 = 3;
const SASL_HANDSHAKE: i16 = 17;
const SASL_AUTHENTICATE: i16 = 36;
const KEY: &str = "a-key-of-more-than-20-characters";

async fn node(key: &str) -> (TestNode, SocketAddr) {
    let node = TestNode::start_with(|config| {
        config.kafka.addr = "127.0.0.1:0".to_owned();
        config.auth.admin_key = key.to_owned().into();
    })
    .await;
    let address = node.node().kafka_address().expect("a port");
    (node, address)
}

struct Client(TcpStream);

impl Client {
    async fn to(address: SocketAddr) -> Self {
        Self(TcpStream::connect(address).await.expect("connected"))
    }

    /// Sends a request and returns the answer after its length field; empty if the connection is
    /// closed.
    async fn ask(&mut self, request: &[u8]) -> Vec<u8> {
        let sent = [&(request.len() as i32).to_be_bytes(), request].concat();
        in_time("an answer", async {
            // The connection may be closed already.
            let _ = self.0.write_all(&sent).await;
            let mut length = [0; 4];
            if self.0.read_exact(&mut length).await.is_err() {
                return Vec::new();
            }
            let mut answer = vec![0; i32::from_be_bytes(length) as usize];
            self.0.read_exact(&mut answer).await.expect("whole");
            answer
        })
        .await
    }

    /// Sends a batch and returns the error code of the answer.
    async fn send(&mut self, batch: &[u8]) -> i16 {
        let mut body = [
            &[0xFF, 0xFF, 0xFF, 0xFF, 0, 0, 0x75, 0x30, 0, 0, 0, 1][..],
            &text("orders"),
            &[0, 0, 0, 1, 0, 0, 0, 0],
        ]
        .concat();
        body.extend_from_slice(&(batch.len() as i32).to_be_bytes());
        body.extend_from_slice(batch);
        code(&self.ask(&request(PRODUCE, 7, &body)).await, "orders", 7)
    }
}

fn text(text: &str) -> Vec<u8> {
    [&(text.len() as i16).to_be_bytes(), text.as_bytes()].concat()
}

/// A request of a non-flexible version.
fn request(key: i16, version: i16, body: &[u8]) -> Vec<u8> {
    [&key.to_be_bytes()[..], &version.to_be_bytes(), &[0, 0, 0, 1], &text("test"), body].concat()
}

/// The error code of the only partition in a `Produce` response.
fn code(answer: &[u8], topic: &str, version: i16) -> i16 {
    // Correlation id, number of topics, topic name, number of partitions, partition index.
    let at = if version < 9 {
        4 + 4 + 2 + topic.len() + 4 + 4
    } else {
        4 + 1 + 1 + 1 + topic.len() + 1 + 4
    };
    i16::from_be_bytes([answer[at], answer[at + 1]])
}

/// Encodes an API key as the password of a SASL PLAIN message, with a length prefix.
fn plain(key: &str) -> Vec<u8> {
    let token = [b"\0anybody\0", key.as_bytes()].concat();
    [&(token.len() as i32).to_be_bytes(), &token[..]].concat()
}

/// Records as one batch; `first` is the first sequence number of an idempotent producer.
fn batch(values: &[&str], first: i32) -> Vec<u8> {
    batch_of(77, 0, values, first)
}

/// Like [`batch`]. Producer -1 is not idempotent. `codec` is only claimed: nothing is compressed.
fn batch_of(producer: i64, codec: u8, values: &[&str], first: i32) -> Vec<u8> {
    let varint = |number: usize| {
        let zigzag = number << 1;
        if zigzag < 0x80 {
            vec![zigzag as u8]
        } else {
            vec![zigzag as u8 | 0x80, (zigzag >> 7) as u8]
        }
    };
    let mut checked = vec![0, codec];
    checked.extend_from_slice(&(values.len() as i32 - 1).to_be_bytes());
    checked.extend_from_slice(&[1_735_689_600_000_i64.to_be_bytes(); 2].concat());
    checked.extend_from_slice(&producer.to_be_bytes());
    checked.extend_from_slice(&[0, 0]);
    checked.extend_from_slice(&first.to_be_bytes());
    checked.extend_from_slice(&(values.len() as i32).to_be_bytes());
    for (place, value) in values.iter().enumerate() {
        let record =
            [&[0, 0][..], &varint(place), &[1], &varint(value.len()), value.as_bytes(), &[0]]
                .concat();
        checked.extend_from_slice(&varint(record.len()));
        checked.extend_from_slice(&record);
    }
    let length = checked.len() as i32 + 9;
    [
        &[0; 8][..],
        &length.to_be_bytes(),
        &[0; 4],
        &[2],
        &crc32c::crc32c(&checked).to_be_bytes(),
        &checked,
    ]
    .concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn producers_of_today_and_of_2013_are_understood_and_count_once() {
    let (node, address) = node("").await;
    let requests: Vec<(&str, &str)> = include_str!("kafka/producers.txt")
        .lines()
        .filter_map(|line| line.split_once(' '))
        .collect();
    assert!(requests.len() > 10);
    for (attempt, sum) in [(1, "tallymesh_events_total"), (2, "tallymesh_duplicates_total")] {
        for (sent, (name, hex)) in requests.iter().enumerate() {
            let bytes: Vec<u8> = (0..hex.len())
                .step_by(2)
                .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hex"))
                .collect();
            let version = i16::from_be_bytes([bytes[2], bytes[3]]);
            let answer = Client::to(address).await.ask(&bytes).await;
            assert_eq!(
                code(&answer, "golden", version),
                0,
                "{name}, attempt {attempt}: {answer:?}"
            );
            assert_eq!(
                node.metric(sum).await,
                2.0 * (sent as f64 + 1.0),
                "{name}, attempt {attempt}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn numbered_records_count_once_without_ids_and_nothing_overtakes_what_failed() {
    let (node, address) = node("").await;
    let mut client = Client::to(address).await;
    let same = [r#"{"event":"a"}"#; 3];
    for (first, counted) in [(0, 3.0), (0, 3.0), (3, 6.0), (0, 6.0)] {
        assert_eq!(client.send(&batch(&same, first)).await, 0);
        assert_eq!(node.metric("tallymesh_events_total").await, counted, "from {first}");
    }
    // Time and name of an event default to the record's timestamp and the topic.
    assert_eq!(
        client.send(&batch(&["\u{4}\"M\u{18}", r#"{"amount":5}"#], 6)).await,
        0,
        "one of them is good"
    );
    let found =
        node.get("/v1/query?metric=orders&from=2025-01-01T00:00:00Z&to=2025-01-02T00:00:00Z").await;
    assert_eq!(found.body["data"][0]["values"]["count"], 1, "{found:?}");
    assert_eq!(node.metric("tallymesh_rejected_total").await, 1.0);

    const INVALID_RECORD: i16 = 87;
    const OUT_OF_ORDER: i16 = 45;
    const GZIP: u8 = 1;
    assert_eq!(client.send(&batch_of(-1, 0, &["nope", "7"], -1)).await, INVALID_RECORD);
    assert_eq!(client.send(&batch(&["nope", "7"], 8)).await, 0, "kafka-python would stop for good");
    assert_eq!(node.metric("tallymesh_rejected_total").await, 5.0);
    assert_eq!(client.send(&batch_of(77, GZIP, &same[..2], 8)).await, INVALID_RECORD);
    assert_eq!(
        client.send(&batch(&same, 10)).await,
        OUT_OF_ORDER,
        "librdkafka would take the one before for counted"
    );
    assert_eq!(
        (client.send(&batch(&same[..2], 8)).await, client.send(&batch(&same, 10)).await),
        (0, 0)
    );

    const CORRUPT: i16 = 2;
    let mut damaged = batch(&same, 13);
    damaged[70] ^= 1;
    assert_eq!(client.send(&damaged).await, CORRUPT);
    assert!(
        client.ask(&request(METADATA, 0, &[0; 4])).await.is_empty(),
        "what else is on its way must not overtake it either"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_password_is_a_key() {
    let (node, address) = node(KEY).await;
    let event = batch(&[r#"{"event":"a"}"#], 0);
    let mut client = Client::to(address).await;
    const TOPIC_AUTHORIZATION: i16 = 29;
    let topics = client.ask(&request(METADATA, 0, &[&[0, 0, 0, 1][..], &text("t")].concat())).await;
    assert!(topics.windows(5).any(|bytes| bytes == [0, 29, 0, 1, b't']), "{topics:?}");
    assert_eq!(client.send(&event).await, TOPIC_AUTHORIZATION);
    let reader = node
        .request(Method::POST, "/v1/keys")
        .bearer_auth(KEY)
        .json(&serde_json::json!({"scopes": ["query"]}));
    let reader = answer(reader).await.body["key"].as_str().expect("a key").to_owned();
    for (key, code) in [("nope", 58), (&*reader, 58), (KEY, 0)] {
        assert_eq!(client.ask(&request(SASL_HANDSHAKE, 1, &text("PLAIN"))).await[4..6], [0, 0]);
        let answer = client.ask(&request(SASL_AUTHENTICATE, 1, &plain(key))).await;
        assert_eq!(i16::from_be_bytes([answer[4], answer[5]]), code);
    }
    assert_eq!(client.send(&event).await, 0);
    // Old clients send the SASL message without a Kafka header.
    for (key, is_in) in [("nope", false), (KEY, true)] {
        let mut old = Client::to(address).await;
        old.ask(&request(SASL_HANDSHAKE, 0, &text("PLAIN"))).await;
        old.ask(&plain(key)[4..]).await;
        assert_eq!(!old.ask(&request(METADATA, 0, &[0; 4])).await.is_empty(), is_in);
    }
    let metrics = node
        .request(Method::GET, "/metrics")
        .bearer_auth(KEY)
        .send()
        .await
        .expect("answered")
        .text()
        .await
        .expect("text");
    assert!(metrics.contains("\ntallymesh_events_total 1\n"), "{metrics}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_comes_too_often_waits_and_is_not_refused() {
    let (node, address) = node(KEY).await;
    let limited = node
        .request(Method::POST, "/v1/keys")
        .bearer_auth(KEY)
        .json(&serde_json::json!({"scopes": ["ingest"], "rate": 10}));
    let key = answer(limited).await.body["key"].as_str().expect("a key").to_owned();
    let mut client = Client::to(address).await;
    client.ask(&request(SASL_HANDSHAKE, 1, &text("PLAIN"))).await;
    assert_eq!(client.ask(&request(SASL_AUTHENTICATE, 1, &plain(&key))).await[4..6], [0, 0]);
    // More requests than a full token bucket allows at once. They must succeed, because clients
    // never retry a topic for which they were denied permission.
    for _ in 0..25 {
        let topics =
            client.ask(&request(METADATA, 0, &[&[0, 0, 0, 1][..], &text("t")].concat())).await;
        assert!(topics.windows(5).any(|bytes| bytes == [0, 0, 0, 1, b't']), "{topics:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nonsense_costs_its_connection_and_nothing_else() {
    let (node, address) = node("").await;
    let claims = [
        request(METADATA, 0, &[0x7F, 0xFF, 0xFF, 0xFF]),
        request(PRODUCE, 7, &[0x7F; 40]),
        request(99, 0, &[]),
        vec![],
        vec![0; 3],
    ];
    for claim in claims {
        assert!(Client::to(address).await.ask(&claim).await.is_empty(), "{claim:?}");
    }
    for (sent, answer) in [
        (&b"GET / HTTP/1.1\r\n\r\n"[..], "HTTP is served at"),
        (b"\x16\x03\x01\x02\x00", ""),
        (b"\xFF\xFF\xFF\xFF", ""),
        (b"hello", ""),
    ] {
        let mut stream = TcpStream::connect(address).await.expect("connected");
        stream.write_all(sent).await.expect("sent");
        let mut said = String::new();
        in_time("the end", stream.read_to_string(&mut said)).await.expect("closed in order");
        assert!(said.contains(answer), "{said}");
    }
    // A batch with one record that claims to contain `i32::MAX` records.
    let mut bomb = batch(&[r#"{"event":"a"}"#], 0);
    bomb[57..61].copy_from_slice(&i32::MAX.to_be_bytes());
    let checksum = crc32c::crc32c(&bomb[21..]);
    bomb[17..21].copy_from_slice(&checksum.to_be_bytes());
    assert_eq!(Client::to(address).await.send(&bomb).await, 87);
    assert!(node.get("/ready").await.is_ok());
    assert_eq!(
        (node.metric("tallymesh_panics_total").await, node.metric("tallymesh_events_total").await),
        (0.0, 0.0)
    );
}
