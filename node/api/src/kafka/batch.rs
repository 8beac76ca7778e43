//! Reads the records that a producer sent for a partition, in any of Kafka's three formats. They
//! are decompressed while they are read, so only a small part is in memory at a time.

use std::io::{self, BufRead, BufReader, Read};

use bytes::Bytes;

use super::api::Code;
use super::snappy::Snappy;
use super::wire::{Malformed, Reader};
use crate::ingest::decode::{Encoding, open};

/// Buffer size for decompression, in bytes.
const READ_AHEAD_BYTES: usize = 32 << 10;
/// Position of the format version, the same in all formats.
const MAGIC_AT: usize = 16;
/// In the current format: length of the batch header, and where the checksummed part begins.
const HEAD_BYTES: usize = 61;
const CHECKED_FROM: usize = 21;

/// Identifies a batch from an idempotent producer. A batch that is sent again has the same
/// sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sequence {
    pub producer: i64,
    pub epoch: i16,
    /// Sequence number of the first record.
    pub first: i32,
}

/// A batch of records.
#[derive(Clone, Debug)]
pub struct Batch {
    pub sequence: Option<Sequence>,
    format: Format,
    codec: i16,
    body: Bytes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    /// The format since Kafka 0.11. `records` is the number of records.
    Batch { records: u32, first_ms: i64 },
    /// The older formats: a set of messages. The value of a message can be a compressed set.
    Messages,
}

/// A batch that cannot be read. The code tells the client whether to send it again.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub struct Unreadable {
    pub code: Code,
    pub detail: String,
}

impl From<Malformed> for Unreadable {
    fn from(malformed: Malformed) -> Self {
        Self { code: Code::InvalidRecord, detail: format!("the batch cannot be read: {malformed}") }
    }
}

/// Splits the data of a partition into batches. There is nearly always one.
///
/// # Errors
/// A batch is damaged, or part of a transaction.
pub fn batches(mut records: Bytes) -> Result<Vec<Batch>, Unreadable> {
    let mut batches = Vec::new();
    while !records.is_empty() {
        if *records.get(MAGIC_AT).ok_or(Malformed)? < 2 {
            batches.push(Batch {
                sequence: None,
                format: Format::Messages,
                codec: 0,
                body: records,
            });
            break;
        }
        let length = usize::try_from(Reader::new(&records[8..]).i32()?).map_err(|_| Malformed)?;
        if length + 12 < HEAD_BYTES || length + 12 > records.len() {
            return Err(Malformed.into());
        }
        batches.push(Batch::read(&records.split_to(length + 12))?);
    }
    Ok(batches)
}

impl Batch {
    fn read(batch: &Bytes) -> Result<Self, Unreadable> {
        let refused = |code, detail: &str| Err(Unreadable { code, detail: detail.to_owned() });
        let mut head = Reader::new(&batch[MAGIC_AT..]);
        let (magic, checksum, attributes) = (head.i8()?, head.u32()?, head.i16()?);
        if magic != 2 {
            return refused(Code::InvalidRecord, "the batch has an unknown format");
        }
        if crc32c::crc32c(&batch[CHECKED_FROM..]) != checksum {
            return refused(
                Code::CorruptMessage,
                "the batch was damaged in transit: its checksum does not match",
            );
        }
        if attributes & 0x10 != 0 {
            return refused(
                Code::TransactionalIdAuthorizationFailed,
                "transactions are not supported: events count once by their event_id",
            );
        }
        let (_, first_ms, _) = (head.i32()?, head.i64()?, head.i64()?);
        let (producer, epoch, first, records) =
            (head.i64()?, head.i16()?, head.i32()?, head.i32()?);
        Ok(Self {
            sequence: (producer >= 0 && first >= 0).then_some(Sequence { producer, epoch, first }),
            format: Format::Batch {
                records: u32::try_from(records).map_err(|_| Malformed)?,
                first_ms,
            },
            codec: attributes & 7,
            body: batch.slice(HEAD_BYTES..),
        })
    }

    /// Returns a reader that decompresses the batch's records as it goes.
    ///
    /// # Errors
    /// The compression type is unknown, or does not match the data.
    pub fn records(&self, limits: Limits) -> io::Result<Records> {
        let source = unpack(self.codec, self.body.clone(), limits.unpacked_bytes_max)?;
        Ok(Records {
            source,
            packed: None,
            format: self.format,
            read: 0,
            record: Vec::new(),
            limits,
        })
    }
}

/// Limits for reading a batch.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum size of a record, in bytes. Longer records are truncated.
    pub record_bytes_max: usize,
    pub unpacked_bytes_max: u64,
}

type Source = BufReader<io::Take<Box<dyn Read + Send>>>;

fn unpack(codec: i16, body: Bytes, unpacked_bytes_max: u64) -> io::Result<Source> {
    let packed = |encoding| open(encoding, vec![body.clone()]);
    let unpacked: Box<dyn Read + Send> = match codec {
        0 => packed(Encoding::Identity)?,
        1 => packed(Encoding::Gzip)?,
        2 => Box::new(Snappy::new(body, unpacked_bytes_max)),
        3 => packed(Encoding::Lz4)?,
        4 => packed(Encoding::Zstd)?,
        other => return Err(io::Error::other(format!("unknown compression type {other}"))),
    };
    Ok(BufReader::with_capacity(READ_AHEAD_BYTES, unpacked.take(unpacked_bytes_max)))
}

/// The parts of a record that matter for an event.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Record<'r> {
    /// UTC milliseconds.
    pub time_ms: Option<i64>,
    pub value: Option<&'r [u8]>,
    pub headers: Vec<(&'r str, &'r [u8])>,
}

/// Reads the records of a batch in order.
pub struct Records {
    source: Source,
    /// The contents of a compressed message set.
    packed: Option<Source>,
    format: Format,
    /// Records read so far.
    read: u32,
    record: Vec<u8>,
    limits: Limits,
}

impl Records {
    /// Returns the next record, or `None` at the end of the batch.
    ///
    /// # Errors
    /// The batch is damaged, or exceeds the size limit when decompressed.
    pub fn next(&mut self) -> io::Result<Option<Record<'_>>> {
        let damaged = |Malformed| io::Error::from(io::ErrorKind::InvalidData);
        match self.format {
            Format::Batch { records, .. } if self.read == records => Ok(None),
            Format::Batch { first_ms, .. } => {
                self.read += 1;
                let length = varint(&mut self.source)?;
                fill(&mut self.source, length, &mut self.record, self.limits.record_bytes_max)?;
                let is_cut = self.record.len() < length;
                record(&self.record, first_ms, is_cut).map(Some).map_err(damaged)
            }
            Format::Messages => {
                let Some(is_timed) = self.next_message()? else { return Ok(None) };
                message(&self.record, is_timed).map(Some).map_err(damaged)
            }
        }
    }

    /// Reads the next message of a set into `record`, without the fields up to its attributes.
    /// Returns whether it has a timestamp, or `None` at the end.
    fn next_message(&mut self) -> io::Result<Option<bool>> {
        loop {
            let is_within = self.packed.is_some();
            let source = self.packed.as_mut().unwrap_or(&mut self.source);
            if source.fill_buf()?.is_empty() {
                let Some(packed) = self.packed.take() else { return Ok(None) };
                // The size limit applies to all message sets together.
                self.limits.unpacked_bytes_max = packed.get_ref().limit();
                continue;
            }
            // Offset, length, checksum, format and attributes.
            let mut head = [0; 18];
            source.read_exact(&mut head)?;
            let length = i32::from_be_bytes([head[8], head[9], head[10], head[11]]);
            let length = usize::try_from(length)
                .ok()
                .and_then(|length| length.checked_sub(6))
                .ok_or(io::ErrorKind::InvalidData)?;
            let (is_timed, codec) = (head[16] == 1, i16::from(head[17] & 7));
            if codec == 0 {
                fill(source, length, &mut self.record, self.limits.record_bytes_max)?;
                return Ok(Some(is_timed));
            }
            // Kafka does not nest sets any deeper.
            if is_within || length as u64 > self.limits.unpacked_bytes_max {
                return Err(io::ErrorKind::InvalidData.into());
            }
            fill(source, length, &mut self.record, length)?;
            let set = message(&self.record, is_timed)
                .ok()
                .and_then(|message| message.value)
                .unwrap_or_default();
            self.packed =
                Some(unpack(codec, Bytes::copy_from_slice(set), self.limits.unpacked_bytes_max)?);
        }
    }
}

/// Reads `length` bytes, but only keeps the first `max`.
fn fill(source: &mut Source, length: usize, out: &mut Vec<u8>, max: usize) -> io::Result<()> {
    out.clear();
    let kept = source.by_ref().take(length.min(max) as u64).read_to_end(out)?;
    let skipped = io::copy(&mut source.by_ref().take((length - kept) as u64), &mut io::sink())?;
    if kept as u64 + skipped < length as u64 {
        Err(io::ErrorKind::UnexpectedEof.into())
    } else {
        Ok(())
    }
}

/// Reads the length of a record.
fn varint(source: &mut Source) -> io::Result<usize> {
    let mut bytes = [0; 5];
    for at in 0..bytes.len() {
        source.read_exact(&mut bytes[at..=at])?;
        if bytes[at] < 0x80 {
            return Reader::new(&bytes)
                .varint()
                .ok()
                .and_then(|length| usize::try_from(length).ok())
                .ok_or_else(|| io::ErrorKind::InvalidData.into());
        }
    }
    Err(io::ErrorKind::InvalidData.into())
}

/// Parses a record. A truncated record has a truncated value, which is still too long for an event
/// and is rejected for that reason.
fn record(bytes: &[u8], first_ms: i64, is_cut: bool) -> Result<Record<'_>, Malformed> {
    let mut reader = Reader::new(bytes);
    reader.i8()?;
    let time_ms = first_ms.saturating_add(reader.varint()?);
    reader.varint()?;
    let mut record = Record { time_ms: (time_ms >= 0).then_some(time_ms), ..Record::default() };
    if is_cut {
        record.value = Some(reader.rest());
        return Ok(record);
    }
    reader.short_bytes()?;
    record.value = reader.short_bytes()?;
    for _ in 0..reader.varint()? {
        let (name, value) = (reader.short_bytes()?, reader.short_bytes()?);
        if let Some(name) =
            name.and_then(|name| std::str::from_utf8(name).ok()).filter(|name| is_of_interest(name))
        {
            record.headers.push((name, value.unwrap_or_default()));
        }
    }
    Ok(record)
}

fn message(bytes: &[u8], is_timed: bool) -> Result<Record<'_>, Malformed> {
    let mut reader = Reader::new(bytes);
    let time_ms = if is_timed { Some(reader.i64()?).filter(|ms| *ms >= 0) } else { None };
    reader.bytes()?;
    // A truncated message has fewer bytes than its length says.
    let value = match reader.clone().bytes() {
        Ok(value) => value,
        Err(_) => Some(reader.rest()),
    };
    Ok(Record { time_ms, value, headers: Vec::new() })
}

/// Whether a header describes the event: its schema version, or an attribute of a CloudEvent.
pub fn is_of_interest(header: &str) -> bool {
    header.starts_with(CLOUD_EVENT)
        || matches!(header, "schema-version" | "schema_version" | "x-schema-version")
}

/// Prefix of CloudEvents attributes in the binary content mode.
pub(super) const CLOUD_EVENT: &str = "ce_";
