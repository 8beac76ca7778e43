//! Encodes the parts of events that are stored but not counted: their ids as they were sent, their
//! schema version and their properties. This section follows the columns of a batch, so that an
//! event is either both counted and stored, or neither. It is only decoded when somebody reads raw
//! events.
//!
//! The section has two areas: the "fields", with a row for each event, and the "texts", with the
//! properties of all events. Layout, little-endian:
//!
//! - Three `u32`: the lengths of the fields, of the compressed texts and of the uncompressed texts.
//!   Then four zero bytes.
//! - The fields.
//! - The texts. They are an LZ4 block if the last two lengths differ.
//!
//! A row of the fields has five strings, in the order of [`RawRow`], and then a number for the
//! event's properties. The first byte of a string says what follows:
//!
//! - 0: nothing, the string is absent.
//! - 1: the 16 bytes of a UUID that was sent in its usual spelling.
//! - 255: a length of two bytes, and the string.
//! - Any other value: the string, whose length is that value minus 2.
//!
//! The number for the properties is LEB128. It is 0 if there are none, 1 if they were left out
//! because they were too long or the event is not to be kept, and otherwise their length in the
//! texts plus 2.

mod text;
mod unpack;

use std::borrow::Cow;
use std::cell::RefCell;
use std::ops::Range;

use lz4_flex::block::{CompressTable, compress_into_with_table, get_maximum_output_size};
use rkyv::util::AlignedVec;

use super::Event;
use super::parse::write_properties;
use super::prefetch::{self, LINE_BYTES};
use super::visitor::Visitor;
use crate::key::KeyView;
use crate::limits::{PART_BYTES_MAX, RAW_PROPERTIES_BYTES_MAX};
use crate::weight::Weight;
pub use text::RawText;
use text::{put_length, take_length};
use unpack::unpack;

const HEADER_BYTES: usize = 16;
/// Minimum size of the texts for compression, in bytes.
const PACKED_BYTES_MIN: usize = 512;
/// Maximum size of the texts of a section, in bytes. A part fills up before it reaches this size,
/// except for its last event.
const TEXTS_BYTES_MAX: usize = 2 * PART_BYTES_MAX;

const _: () = assert!(PART_BYTES_MAX + RAW_PROPERTIES_BYTES_MAX <= TEXTS_BYTES_MAX);

/// Added to the length of the properties when it is stored. Lower values mean "none" and "omitted".
const LENGTHS_FROM: usize = 2;
const LEFT_OUT: usize = 1;
/// Number of strings in a row of the fields.
const ROW_TEXTS: usize = 5;

thread_local! {
    /// Hash table and output buffer of the compressor. They are reused, because they are larger
    /// than most requests.
    static PACKER: RefCell<(CompressTable, Vec<u8>)> = RefCell::default();
}

/// Maximum size of an output buffer that is kept for reuse, in bytes.
const PACKED_BYTES_KEPT_MAX: usize = 512 << 10;

/// The raw events of one shard while a request is encoded.
#[derive(Clone, Debug, Default)]
pub struct RawColumns {
    fields: Vec<u8>,
    texts: Vec<u8>,
}

impl RawColumns {
    /// Adds an event. Its properties are left out if they are too long or `has_room` is false.
    pub fn push(&mut self, event: &Event<'_>, has_room: bool) {
        self.push_of(event, None, has_room);
    }

    /// Like [`Self::push`], but also stores the data about the visitor.
    pub fn push_of(&mut self, event: &Event<'_>, visitor: Option<&Visitor>, has_room: bool) {
        for text in [
            &event.event_id,
            &event.user_id,
            &event.anonymous_id,
            &event.session_id,
            &event.schema_version,
        ] {
            RawText::put(&mut self.fields, text.as_deref());
        }
        let begin = self.texts.len();
        let longest = if event.has_extra_fields {
            event.raw.len()
        } else {
            event.properties.map_or(0, str::len)
        };
        let length = if longest > 0 && (longest > RAW_PROPERTIES_BYTES_MAX || !has_room) {
            LEFT_OUT
        } else if write_properties(event, visitor, &mut self.texts) {
            self.texts.len() - begin + LENGTHS_FROM
        } else {
            0
        };
        put_length(&mut self.fields, length);
        prefetch::past_end(&self.fields, LINE_BYTES);
        prefetch::past_end(&self.texts, LINE_BYTES);
        prefetch::past_end(&self.texts, 2 * LINE_BYTES);
    }

    /// Adds a row without ids and properties, for an event that is not to be kept. Rows are found
    /// by their position, so every event of a batch needs one.
    pub fn push_blank(&mut self) {
        for _ in 0..ROW_TEXTS {
            RawText::put(&mut self.fields, None);
        }
        put_length(&mut self.fields, LEFT_OUT);
    }

    pub fn is_empty(&self) -> bool {
        self.fields.is_empty()
    }

    /// Uncompressed size in bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.fields.len() + self.texts.len()
    }

    pub fn clear(&mut self) {
        self.fields.clear();
        self.texts.clear();
    }

    /// Compresses the section and passes it to `write`, which then knows its length.
    pub fn packed<T>(&self, write: impl FnOnce(PackedRaw<'_>) -> T) -> T {
        if self.texts.len() < PACKED_BYTES_MIN {
            return write(PackedRaw { columns: self, texts: &self.texts });
        }
        PACKER.with_borrow_mut(|(table, buffer)| {
            let most = get_maximum_output_size(self.texts.len());
            if buffer.len() < most {
                buffer.resize(most, 0);
            }
            let packed = compress_into_with_table(&self.texts, buffer, table)
                .ok()
                .filter(|packed| *packed < self.texts.len());
            let written = write(PackedRaw {
                columns: self,
                texts: packed.map_or(&self.texts[..], |packed| &buffer[..packed]),
            });
            if buffer.len() > PACKED_BYTES_KEPT_MAX {
                *buffer = Vec::new();
            }
            written
        })
    }
}

/// A section that is ready to be written. Its texts are compressed if that makes them shorter.
pub struct PackedRaw<'a> {
    columns: &'a RawColumns,
    texts: &'a [u8],
}

impl PackedRaw<'_> {
    pub fn bytes(&self) -> usize {
        HEADER_BYTES + self.columns.fields.len() + self.texts.len()
    }

    pub fn append_to(&self, out: &mut AlignedVec<16>) {
        for length in [self.columns.fields.len(), self.texts.len(), self.columns.texts.len(), 0] {
            out.extend_from_slice(&(length as u32).to_le_bytes());
        }
        out.extend_from_slice(&self.columns.fields);
        out.extend_from_slice(self.texts);
    }
}

/// A decoded section.
pub struct RawSection<'a> {
    fields: &'a [u8],
    /// `None` if the texts were not decompressed.
    texts: Option<Cow<'a, [u8]>>,
}

/// The raw content of one event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RawRow<'a> {
    pub event_id: RawText<'a>,
    pub user_id: RawText<'a>,
    pub anonymous_id: RawText<'a>,
    pub session_id: RawText<'a>,
    pub schema_version: RawText<'a>,
    /// A JSON object.
    pub properties: Option<&'a str>,
    /// Whether the properties were too long to be stored.
    pub is_cut: bool,
}

/// Where the properties of an event are among the texts of its section.
#[derive(Clone, Copy, Debug, Default)]
pub struct RawSpan {
    begin: usize,
    /// As it is stored.
    length: usize,
}

impl RawSpan {
    /// `None` if the event has no stored properties.
    #[inline]
    pub fn range(self) -> Option<Range<usize>> {
        Some(self.begin..self.begin + self.length.checked_sub(LENGTHS_FROM)?)
    }

    /// Whether the properties were too long to be stored.
    #[inline]
    pub fn is_cut(self) -> bool {
        self.length == LEFT_OUT
    }
}

/// Splits a section into its fields and its stored texts, and returns the uncompressed length of
/// the texts as well.
fn areas(bytes: &[u8]) -> Option<(&[u8], &[u8], usize)> {
    let ([fields_bytes, packed_bytes, texts_bytes], rest) = lengths(bytes)?;
    let (fields, packed) = rest.split_at_checked(fields_bytes)?;
    let is_sound = packed.len() == packed_bytes && texts_bytes <= TEXTS_BYTES_MAX;
    is_sound.then_some((fields, packed, texts_bytes))
}

/// Parses the header of a section. Returns the lengths of the fields, the compressed texts and the
/// uncompressed texts, and the bytes after the header.
fn lengths(bytes: &[u8]) -> Option<([usize; 3], &[u8])> {
    let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
    let length = |at: usize| {
        u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]) as usize
    };
    Some(([0, 4, 8].map(length), rest))
}

impl<'a> RawSection<'a> {
    /// Uncompressed size of a section in bytes.
    pub fn unpacked_bytes(bytes: &[u8]) -> usize {
        lengths(bytes).map_or(0, |([fields, _, texts], _)| fields.saturating_add(texts))
    }

    /// Decodes a section. Returns `None` if the bytes are invalid, as hostile input may be.
    pub fn open(bytes: &'a [u8]) -> Option<Self> {
        let (fields, packed, texts_bytes) = areas(bytes)?;
        if packed.len() == texts_bytes {
            return Some(Self { fields, texts: Some(Cow::Borrowed(packed)) });
        }
        let mut texts = Vec::new();
        unpack(packed, texts_bytes, &mut texts)?;
        texts.truncate(texts_bytes);
        Some(Self { fields, texts: Some(Cow::Owned(texts)) })
    }

    /// The properties of all events, one after the other; [`Self::spans`] says where each is.
    /// `buffer` can be used again for the next section. `None` if the bytes are invalid.
    pub fn texts(bytes: &'a [u8], buffer: &'a mut Vec<u8>) -> Option<&'a str> {
        let (_, mut texts, texts_bytes) = areas(bytes)?;
        if texts.len() != texts_bytes {
            unpack(texts, texts_bytes, buffer)?;
            texts = &buffer[..texts_bytes];
        }
        simdutf8::basic::from_utf8(texts).ok()
    }

    /// Like [`Self::rows`], but only finds out where the properties are.
    #[inline]
    pub fn spans(&self) -> impl Iterator<Item = RawSpan> + use<'a> {
        let (mut fields, mut end) = (self.fields, 0);
        std::iter::from_fn(move || {
            for _ in 0..ROW_TEXTS {
                RawText::skip(&mut fields)?;
            }
            let (length, begin) = (take_length(&mut fields)?, end);
            end += length.saturating_sub(LENGTHS_FROM);
            Some(RawSpan { begin, length })
        })
    }

    /// Like [`Self::open`], without decompressing the properties, which are then missing.
    pub fn open_fields(bytes: &'a [u8]) -> Option<Self> {
        let ([fields_bytes, ..], rest) = lengths(bytes)?;
        Some(Self { fields: rest.get(..fields_bytes)?, texts: None })
    }

    /// One row for each event of the batch, in order. Ends early if the bytes are damaged.
    pub fn rows(&self) -> impl Iterator<Item = RawRow<'_>> {
        let (mut fields, mut texts) = (self.fields, self.texts.as_deref());
        std::iter::from_fn(move || take_row(&mut fields, &mut texts))
    }
}

fn take_row<'a>(fields: &mut &'a [u8], texts: &mut Option<&'a [u8]>) -> Option<RawRow<'a>> {
    let mut row = RawRow::default();
    for text in [
        &mut row.event_id,
        &mut row.user_id,
        &mut row.anonymous_id,
        &mut row.session_id,
        &mut row.schema_version,
    ] {
        *text = RawText::take(fields)?;
    }
    match take_length(fields)? {
        0 => {}
        LEFT_OUT => row.is_cut = true,
        length => {
            if let Some(texts) = texts {
                let (properties, rest) = texts.split_at_checked(length - LENGTHS_FROM)?;
                row.properties = Some(simdutf8::basic::from_utf8(properties).ok()?);
                *texts = rest;
            }
        }
    }
    Some(row)
}

impl<'a> RawRow<'a> {
    /// Rebuilds the event from this row, its home key and the columns of its batch. `None` if a
    /// text is damaged.
    pub fn event(
        &self,
        key: &KeyView<'a>,
        time_ms: i64,
        value: f64,
        weight: u64,
    ) -> Option<Event<'a>> {
        let mut dimensions = key.dimensions().map(|text| text.map(Cow::Borrowed));
        let mut dimension = || dimensions.next().flatten();
        Some(Event {
            event_id: self.event_id.text()?,
            name: Cow::Borrowed(key.metric),
            timestamp_ms: Some(time_ms),
            session_id: self.session_id.text()?,
            user_id: self.user_id.text()?,
            anonymous_id: self.anonymous_id.text()?,
            source: dimension(),
            device_type: dimension(),
            country_code: dimension(),
            value: (!value.is_nan()).then_some(value),
            weight: Weight::of_millionths(weight)?,
            schema_version: self.schema_version.text()?,
            properties: self.properties,
            raw: "",
            has_extra_fields: false,
        })
    }
}

#[cfg(test)]
mod tests;
