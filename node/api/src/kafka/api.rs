//! The supported requests and versions of the Kafka protocol, and its error codes.

use super::wire::{Malformed, Read, Reader, Writer};
use crate::limits::KAFKA_LIST_MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Api {
    Produce,
    Fetch,
    Metadata,
    FindCoordinator,
    SaslHandshake,
    Versions,
    InitProducerId,
    SaslAuthenticate,
}

struct Served {
    api: Api,
    key: i16,
    /// All versions from 0 to this one are supported.
    last: i16,
    flexible_from: i16,
}

/// Later versions identify topics by ids, which do not exist here. `Fetch` and `FindCoordinator`
/// only return errors, but librdkafka derives the server's record format and compression from their
/// versions. All ranges start at 0, or librdkafka silently sends everything uncompressed
/// (KAFKA-18659).
const SERVED: [Served; 8] = [
    Served { api: Api::Produce, key: 0, last: 9, flexible_from: 9 },
    Served { api: Api::Fetch, key: 1, last: 11, flexible_from: 12 },
    Served { api: Api::Metadata, key: 3, last: 9, flexible_from: 9 },
    Served { api: Api::FindCoordinator, key: 10, last: 3, flexible_from: 3 },
    Served { api: Api::SaslHandshake, key: 17, last: 1, flexible_from: 2 },
    Served { api: Api::Versions, key: 18, last: 4, flexible_from: 3 },
    Served { api: Api::InitProducerId, key: 22, last: 4, flexible_from: 2 },
    Served { api: Api::SaslAuthenticate, key: 36, last: 2, flexible_from: 2 },
];

/// A request header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Head {
    pub api: Api,
    pub version: i16,
    correlation: i32,
    /// The client id.
    pub client: String,
    is_flexible: bool,
}

/// Why a request gets no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unanswered {
    #[error("the request cannot be read: {0}")]
    Malformed(#[from] Malformed),
    #[error(
        "the request is not supported (API {key}, version {version}): this port only accepts \
         events from producers"
    )]
    NotServed { key: i16, version: i16 },
}

impl Head {
    /// Reads the header and selects the encoding of the rest. Unknown versions of [`Api::Versions`]
    /// are accepted, because they have a response.
    pub fn read(reader: &mut Reader<'_>) -> Result<Self, Unanswered> {
        let (key, version, correlation) = (reader.i16()?, reader.i16()?, reader.i32()?);
        let not_served = Unanswered::NotServed { key, version };
        let served = SERVED.iter().find(|served| served.key == key).ok_or(not_served)?;
        if version < 0 || (version > served.last && served.api != Api::Versions) {
            return Err(not_served);
        }
        // The client id always has the old encoding.
        let client = reader.string()?.unwrap_or_default().to_owned();
        reader.is_flexible = version >= served.flexible_from;
        reader.tags()?;
        Ok(Self { api: served.api, version, correlation, client, is_flexible: reader.is_flexible })
    }

    pub fn answer(&self) -> Writer {
        let mut writer = Writer::new(self.correlation, self.is_flexible);
        writer.tags();
        writer
    }

    /// Lists the supported versions. An unsupported request version gets the oldest format, which
    /// every client understands.
    pub fn versions(&self) -> Vec<u8> {
        let is_known =
            SERVED.iter().any(|served| served.api == self.api && self.version <= served.last);
        let (version, code) =
            if is_known { (self.version, Code::None) } else { (0, Code::UnsupportedVersion) };
        let mut writer = Writer::new(self.correlation, self.is_flexible && is_known);
        writer.i16(code as i16).count(SERVED.len());
        for served in &SERVED {
            writer.i16(served.key).i16(0).i16(served.last).tags();
        }
        if version >= 1 {
            writer.i32(0);
        }
        writer.tags();
        writer.finish()
    }
}

/// Kafka error codes. They determine whether a client retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i16)]
pub enum Code {
    UnknownServerError = -1,
    None = 0,
    /// Retriable.
    CorruptMessage = 2,
    /// Retriable. The events may have been counted.
    RequestTimedOut = 7,
    MessageTooLarge = 10,
    InvalidTopic = 17,
    /// Retriable. Nothing was counted.
    NotEnoughReplicas = 19,
    InvalidRequiredAcks = 21,
    TopicAuthorizationFailed = 29,
    GroupAuthorizationFailed = 30,
    ClusterAuthorizationFailed = 31,
    UnsupportedSaslMechanism = 33,
    UnsupportedVersion = 35,
    InvalidRequest = 42,
    /// Retriable once the earlier batches have been accepted.
    OutOfOrderSequence = 45,
    TransactionalIdAuthorizationFailed = 53,
    SaslAuthenticationFailed = 58,
    InvalidRecord = 87,
}

/// Reads a list of structures. Returns `None` for null.
pub fn list<'f, T>(
    reader: &mut Reader<'f>,
    mut item: impl FnMut(&mut Reader<'f>) -> Read<T>,
) -> Read<Option<Vec<T>>> {
    let Some(count) = reader.count(KAFKA_LIST_MAX)? else { return Ok(None) };
    (0..count).map(|_| item(reader)).collect::<Read<_>>().map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A request without a body, by a client called `c`.
    fn head(key: i16, version: i16, has_tags: bool) -> Result<Head, Unanswered> {
        let mut bytes = [key.to_be_bytes(), version.to_be_bytes()].concat();
        bytes.extend_from_slice(&[0, 0, 0, 9, 0, 1, b'c']);
        bytes.extend(has_tags.then_some(0));
        Head::read(&mut Reader::new(&bytes))
    }

    #[test]
    fn who_asks_for_too_new_a_list_of_versions_is_told_in_the_oldest_form() {
        let newer = head(18, 9, true).expect("answered").versions();
        let mut answer = Reader::new(&newer[4..]);
        assert_eq!(
            (answer.i32(), answer.i16(), answer.i32()),
            (Ok(9), Ok(35), Ok(SERVED.len() as i32))
        );
        assert_eq!(
            (answer.i16(), answer.i16(), answer.i16()),
            (Ok(0), Ok(0), Ok(9)),
            "Produce, in three versions that librdkafka looks for"
        );
        assert_eq!(answer.rest().len(), 6 * (SERVED.len() - 1));
        let known = head(18, 0, false).expect("answered").versions();
        assert_eq!(&known[10..], &newer[10..]);
    }

    #[test]
    fn what_is_not_served_is_named() {
        for (key, version) in [(2, 0), (0, 13), (0, -1), (99, 0)] {
            assert_eq!(head(key, version, false), Err(Unanswered::NotServed { key, version }));
        }
        assert!(matches!(head(3, 9, false), Err(Unanswered::Malformed(_))), "its tags are missing");
    }
}
