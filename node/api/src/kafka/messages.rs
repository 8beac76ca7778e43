//! Parses the bodies of Kafka requests and writes the responses, in all supported versions.

use tallymesh_protocol::hash::key_hash;

use super::api::{Code, Head, list};
use super::wire::{Malformed, Read, Reader};
use crate::config::kafka::host_and_port;
use crate::limits::KAFKA_LIST_MAX;

/// The records for one partition of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part<'f> {
    pub topic: &'f str,
    pub partition: i32,
    pub records: &'f [u8],
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Produce<'f> {
    pub is_transactional: bool,
    /// 0 if the producer expects no response.
    pub acks: i16,
    /// The producer's timeout, in milliseconds.
    pub timeout_ms: i32,
    pub parts: Vec<Part<'f>>,
}

impl<'f> Produce<'f> {
    pub fn read(reader: &mut Reader<'f>, version: i16) -> Read<Self> {
        let is_transactional = version >= 3 && reader.string()?.is_some();
        let (acks, timeout_ms) = (reader.i16()?, reader.i32()?);
        let topics = list(reader, |reader| {
            let topic = reader.string()?.unwrap_or_default();
            let parts = list(reader, |reader| {
                let part = Part {
                    topic,
                    partition: reader.i32()?,
                    records: reader.bytes()?.unwrap_or_default(),
                };
                reader.tags()?;
                Ok(part)
            })?;
            reader.tags()?;
            Ok(parts.unwrap_or_default())
        })?;
        let parts: Vec<Part<'_>> = topics.unwrap_or_default().into_iter().flatten().collect();
        if parts.len() > KAFKA_LIST_MAX {
            return Err(Malformed);
        }
        Ok(Self { is_transactional, acks, timeout_ms, parts })
    }
}

/// Parses the beginning of a request that exceeded the size limit. If the request is for a single
/// partition, returns that part, without its records.
pub fn only_part<'f>(reader: &mut Reader<'f>, version: i16) -> Read<Option<Part<'f>>> {
    if version >= 3 {
        reader.string()?;
    }
    reader.i16()?;
    reader.i32()?;
    if reader.count(KAFKA_LIST_MAX)? != Some(1) {
        return Ok(None);
    }
    let topic = reader.string()?.unwrap_or_default();
    let is_alone = reader.count(KAFKA_LIST_MAX)? == Some(1);
    let part = Part { topic, partition: reader.i32()?, records: &[] };
    Ok(is_alone.then_some(part))
}

/// The result for a [`Part`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    pub code: Code,
    /// A human-readable error message.
    pub message: Option<String>,
    /// Positions of rejected records in their batch, each with the reason.
    pub refused: Vec<(i32, String)>,
    /// Offset of the first record.
    pub offset: i64,
    /// How long the client should pause, in milliseconds.
    pub throttle_ms: u64,
}

impl Outcome {
    pub fn failed(code: Code, message: impl Into<String>) -> Self {
        Self {
            code,
            message: Some(message.into()),
            refused: Vec::new(),
            offset: -1,
            throttle_ms: 0,
        }
    }
}

pub fn produce_response(head: &Head, parts: &[Part<'_>], outcomes: &[Outcome]) -> Vec<u8> {
    let mut answer = head.answer();
    let all: Vec<(&Part<'_>, &Outcome)> = parts.iter().zip(outcomes).collect();
    let topics: Vec<_> = all.chunk_by(|(a, _), (b, _)| a.topic == b.topic).collect();
    answer.count(topics.len());
    for topic in topics {
        answer.string(Some(topic[0].0.topic)).count(topic.len());
        for (part, outcome) in topic {
            answer.i32(part.partition).i16(outcome.code as i16).i64(outcome.offset);
            if head.version >= 2 {
                // The records keep their own timestamps.
                answer.i64(-1);
            }
            if head.version >= 5 {
                answer.i64(-1);
            }
            if head.version >= 8 {
                answer.count(outcome.refused.len());
                for (place, why) in &outcome.refused {
                    answer.i32(*place).string(Some(why)).tags();
                }
                answer.string(outcome.message.as_deref());
            }
            answer.tags();
        }
        answer.tags();
    }
    if head.version >= 1 {
        let throttle_ms = outcomes.iter().map(|outcome| outcome.throttle_ms).max().unwrap_or(0);
        answer.i32(i32::try_from(throttle_ms).unwrap_or(i32::MAX));
    }
    answer.tags();
    answer.finish()
}

/// Reads the requested topics. A request for all topics yields none, because the node does not
/// store any.
pub fn topics<'f>(reader: &mut Reader<'f>) -> Read<Vec<&'f str>> {
    let topics = list(reader, |reader| {
        let name = reader.string()?.unwrap_or_default();
        reader.tags()?;
        Ok(name)
    })?;
    Ok(topics.unwrap_or_default())
}

/// Address of a node for clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broker {
    /// Derived from the address, so it is the same on all nodes.
    id: i32,
    pub host: String,
    pub port: u16,
}

impl Broker {
    pub fn new(host: &str, port: u16) -> Self {
        let id = key_hash(format!("{host}:{port}").as_bytes()) as i32 & i32::MAX;
        Self { id, host: host.to_owned(), port }
    }

    /// Parses `host:port`.
    pub fn parse(address: &str) -> Option<Self> {
        host_and_port(address).map(|(host, port)| Self::new(host, port))
    }
}

/// Responds that all topics exist, with this node (the first of `brokers`) as their leader: any
/// node accepts any event. Clients use the others when this one is down.
pub fn metadata_response(
    head: &Head,
    brokers: &[Broker],
    cluster: &str,
    partitions: i32,
    topics: &[(&str, Code)],
) -> Vec<u8> {
    let (version, leader) = (head.version, brokers.first().map_or(-1, |broker| broker.id));
    let mut answer = head.answer();
    if version >= 3 {
        answer.i32(0);
    }
    answer.count(brokers.len());
    for broker in brokers {
        answer.i32(broker.id).string(Some(&broker.host)).i32(i32::from(broker.port));
        if version >= 1 {
            answer.string(None);
        }
        answer.tags();
    }
    if version >= 2 {
        answer.string(Some(cluster));
    }
    if version >= 1 {
        answer.i32(leader);
    }
    answer.count(topics.len());
    for (name, code) in topics {
        answer.i16(*code as i16).string(Some(name));
        if version >= 1 {
            answer.i8(0);
        }
        let partitions = if *code == Code::None { partitions } else { 0 };
        answer.count(partitions as usize);
        for partition in 0..partitions {
            answer.i16(0).i32(partition).i32(leader);
            if version >= 7 {
                // There are no leader epochs.
                answer.i32(-1);
            }
            // Replicas and in-sync replicas.
            answer.count(1).i32(leader).count(1).i32(leader);
            if version >= 5 {
                answer.count(0);
            }
            answer.tags();
        }
        if version >= 8 {
            answer.i32(i32::MIN);
        }
        answer.tags();
    }
    if version >= 8 {
        answer.i32(i32::MIN);
    }
    answer.tags();
    answer.finish()
}

/// Whether the producer asks for an id for transactions.
pub fn wants_transactions(reader: &mut Reader<'_>) -> Read<bool> {
    Ok(reader.string()?.is_some())
}

pub fn producer_id_response(head: &Head, code: Code, producer: i64) -> Vec<u8> {
    let mut answer = head.answer();
    answer.i32(0).i16(code as i16).i64(producer).i16(if producer < 0 { -1 } else { 0 }).tags();
    answer.finish()
}

/// Responds with an error to a client that looks for the coordinator of a consumer group or a
/// transaction.
pub fn coordinator_error(head: &Head, reader: &mut Reader<'_>) -> Read<Vec<u8>> {
    reader.string()?;
    let is_group = head.version < 1 || reader.i8()? == 0;
    let (code, why) = if is_group {
        (
            Code::GroupAuthorizationFailed,
            "this port only accepts events: there are no topics to consume",
        )
    } else {
        (
            Code::TransactionalIdAuthorizationFailed,
            "transactions are not supported: events count once by their event_id",
        )
    };
    let mut answer = head.answer();
    if head.version >= 1 {
        answer.i32(0);
    }
    answer.i16(code as i16);
    if head.version >= 1 {
        answer.string(Some(why));
    }
    answer.i32(-1).string(Some("")).i32(-1).tags();
    Ok(answer.finish())
}

pub fn handshake_response(head: &Head, code: Code) -> Vec<u8> {
    let mut answer = head.answer();
    answer.i16(code as i16).count(1).string(Some(PLAIN));
    answer.finish()
}

/// The only supported SASL mechanism. The key is the password.
pub const PLAIN: &str = "PLAIN";

pub fn authenticate_response(head: &Head, outcome: Result<(), &str>) -> Vec<u8> {
    let mut answer = head.answer();
    let code = if outcome.is_ok() { Code::None } else { Code::SaslAuthenticationFailed };
    answer.i16(code as i16).string(outcome.err()).count(0);
    if head.version >= 1 {
        answer.i64(0);
    }
    answer.tags();
    answer.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_the_same_number_wherever_it_is_named() {
        let one = Broker::new("n1.example", 9092);
        assert_eq!(Broker::parse(" n1.example:9092"), Some(one.clone()));
        assert!(one.id > 0 && one.id != Broker::new("n1.example", 9093).id);
        assert_eq!(Broker::parse("[::1]:9092").map(|broker| broker.host).as_deref(), Some("::1"));
        for text in ["n1", ":9092", "n1:0", "n1:http", ""] {
            assert_eq!(Broker::parse(text), None, "{text}");
        }
    }
}
