//! The names of the fields of an event, and a quick way to recognise them.

use super::scan::Scanner;
use super::token::SHORT_BYTES;
use crate::limits::{
    DIMENSION_BYTES_MAX, EVENT_ID_BYTES_MAX, EVENT_NAME_BYTES_MAX, IDENTITY_BYTES_MAX,
};

/// Top-level fields of the schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Field {
    EventId,
    Event,
    EventName,
    Timestamp,
    SessionId,
    UserId,
    AnonymousId,
    Source,
    DeviceType,
    Device,
    CountryCode,
    Country,
    Value,
    Weight,
    SchemaVersion,
    Properties,
    Metadata,
    /// Another name for the timestamp, see [`is_time_name`]. The field also stays a property.
    Time,
}

pub(super) const FIELDS: usize = Field::Time as usize + 1;

const ALL: [Field; FIELDS] = [
    Field::EventId,
    Field::Event,
    Field::EventName,
    Field::Timestamp,
    Field::SessionId,
    Field::UserId,
    Field::AnonymousId,
    Field::Source,
    Field::DeviceType,
    Field::Device,
    Field::CountryCode,
    Field::Country,
    Field::Value,
    Field::Weight,
    Field::SchemaVersion,
    Field::Properties,
    Field::Metadata,
    Field::Time,
];

/// A key as it is usually written, with quotes and colon, packed into a little-endian integer, and
/// a mask of the bits that it occupies.
#[derive(Clone, Copy)]
struct Spelling {
    pub(super) text: u128,
    mask: u128,
    pub(super) len: usize,
}

/// Longer keys are not predicted.
const SPELLING_BYTES_MAX: usize = size_of::<u128>();

const SPELLINGS: [Spelling; FIELDS] = {
    let mut spellings = [Spelling { text: 0, mask: 0, len: 0 }; FIELDS];
    let mut i = 0;
    while i < FIELDS {
        assert!(ALL[i] as usize == i);
        spellings[i] = Spelling::of(ALL[i].name().as_bytes());
        i += 1;
    }
    spellings
};

impl Spelling {
    pub(super) const fn of(name: &[u8]) -> Self {
        let len = name.len() + 3;
        let (mut text, mut mask, mut i) = (0, 0, 0);
        while i < len && i < SPELLING_BYTES_MAX {
            let byte = if i == 0 || i == len - 2 {
                b'"'
            } else if i == len - 1 {
                b':'
            } else {
                name[i - 1]
            };
            text |= (byte as u128) << (8 * i);
            mask |= 0xFF << (8 * i);
            i += 1;
        }
        Self { text, mask, len }
    }
}

/// Number of keys per event that are predicted.
const PLACES: usize = 16;

/// The order of the keys in the previous event. A client normally writes them in the same order
/// every time, and comparing the text with the expected key is cheaper than looking it up.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyOrder([Field; PLACES]);

impl Default for KeyOrder {
    fn default() -> Self {
        use Field::{
            CountryCode, DeviceType, Event, EventId, Properties, SessionId, Source, Timestamp,
            UserId, Value,
        };
        let mut order = [EventId; PLACES];
        order[..10].copy_from_slice(&[
            EventId,
            Event,
            Timestamp,
            SessionId,
            UserId,
            DeviceType,
            CountryCode,
            Source,
            Value,
            Properties,
        ]);
        Self(order)
    }
}

impl KeyOrder {
    /// Returns the known key that comes next. First tries the key that the previous event had at
    /// position `place`, then falls back to [`Field::at`].
    #[inline(always)]
    pub(super) fn at(&mut self, place: usize, scanner: &mut Scanner<'_>) -> Option<Field> {
        if let Some(expected) = self.0.get(place) {
            let spelling = &SPELLINGS[*expected as usize];
            if scanner
                .double_word(scanner.at)
                .is_some_and(|word| word & spelling.mask == spelling.text)
            {
                scanner.at += spelling.len;
                return Some(*expected);
            }
        }
        self.learn(place, scanner)
    }

    fn learn(&mut self, place: usize, scanner: &mut Scanner<'_>) -> Option<Field> {
        if scanner.skip_space() {
            // The expected key may follow the white space.
            return self.at(place, scanner);
        }
        let field = Field::at(scanner)?;
        if SPELLINGS[field as usize].len <= SPELLING_BYTES_MAX
            && let Some(expected) = self.0.get_mut(place)
        {
            *expected = field;
        }
        Some(field)
    }
}

const _: () = assert!(
    SHORT_BYTES <= EVENT_ID_BYTES_MAX
        && SHORT_BYTES <= EVENT_NAME_BYTES_MAX
        && SHORT_BYTES <= IDENTITY_BYTES_MAX
        && SHORT_BYTES <= DIMENSION_BYTES_MAX,
    "short text is within the limit of every field"
);

impl Field {
    pub const fn name(self) -> &'static str {
        match self {
            Self::EventId => "event_id",
            Self::Event => "event",
            Self::EventName => "event_name",
            Self::Timestamp => "timestamp",
            Self::SessionId => "session_id",
            Self::UserId => "user_id",
            Self::AnonymousId => "anonymous_id",
            Self::Source => "source",
            Self::DeviceType => "device_type",
            Self::Device => "device",
            Self::CountryCode => "country_code",
            Self::Country => "country",
            Self::Value => "value",
            Self::Weight => "weight",
            Self::SchemaVersion => "schema_version",
            Self::Properties => "properties",
            Self::Metadata => "_metadata",
            Self::Time => "@timestamp",
        }
    }

    /// Returns the known key at the scanner's position, and advances past its colon. If it returns
    /// `None`, the scanner has not moved. Accepts only the usual spelling: no escapes, and the
    /// colon right after the quote. Comparisons with constants let the processor run ahead, while a
    /// search for the closing quote would stall it.
    #[inline]
    pub fn at(scanner: &mut Scanner<'_>) -> Option<Self> {
        const fn head(key: &[u8; 8]) -> u64 {
            u64::from_le_bytes(*key)
        }
        const EVENT_ID: u64 = head(b"\"event_i");
        const EVENT: u64 = head(b"\"event\":");
        const EVENT_NAME: u64 = head(b"\"event_n");
        const TIMESTAMP: u64 = head(b"\"timesta");
        const SESSION_ID: u64 = head(b"\"session");
        const USER_ID: u64 = head(b"\"user_id");
        const ANONYMOUS_ID: u64 = head(b"\"anonymo");
        const SOURCE: u64 = head(b"\"source\"");
        const DEVICE_TYPE: u64 = head(b"\"device_");
        const COUNTRY: u64 = head(b"\"country");
        const VALUE: u64 = head(b"\"value\":");
        const WEIGHT: u64 = head(b"\"weight\"");
        const PROPERTIES: u64 = head(b"\"propert");
        let rest = scanner.rest(scanner.at + 8);
        let (field, length) = match scanner.word(scanner.at)? {
            EVENT_ID if rest.starts_with(b"d\":") => (Self::EventId, 11),
            EVENT => (Self::Event, 8),
            TIMESTAMP if rest.starts_with(b"mp\":") => (Self::Timestamp, 12),
            SESSION_ID if rest.starts_with(b"_id\":") => (Self::SessionId, 13),
            USER_ID if rest.starts_with(b"\":") => (Self::UserId, 10),
            DEVICE_TYPE if rest.starts_with(b"type\":") => (Self::DeviceType, 14),
            COUNTRY if rest.starts_with(b"_code\":") => (Self::CountryCode, 15),
            SOURCE if rest.starts_with(b":") => (Self::Source, 9),
            VALUE => (Self::Value, 8),
            PROPERTIES if rest.starts_with(b"ies\":") => (Self::Properties, 13),
            ANONYMOUS_ID if rest.starts_with(b"us_id\":") => (Self::AnonymousId, 15),
            WEIGHT if rest.starts_with(b":") => (Self::Weight, 9),
            EVENT_NAME if rest.starts_with(b"ame\":") => (Self::EventName, 13),
            _ => return None,
        };
        scanner.at += length;
        Some(field)
    }

    /// Identifies a key. The length is compared first, so that a single comparison of known size
    /// decides.
    #[inline]
    pub fn of(key: &[u8]) -> Option<Self> {
        let is = |field: Self| (key == field.name().as_bytes()).then_some(field);
        match key.len() {
            5 => is(Self::Event).or_else(|| is(Self::Value)),
            6 => is(Self::Source).or_else(|| is(Self::Device)).or_else(|| is(Self::Weight)),
            7 => is(Self::UserId).or_else(|| is(Self::Country)),
            8 => is(Self::EventId),
            9 => is(Self::Timestamp).or_else(|| is(Self::Metadata)),
            10 => {
                is(Self::SessionId).or_else(|| is(Self::Properties)).or_else(|| is(Self::EventName))
            }
            11 => is(Self::DeviceType),
            12 => is(Self::CountryCode).or_else(|| is(Self::AnonymousId)),
            14 => is(Self::SchemaVersion),
            _ => None,
        }
    }
}

/// Whether all bytes are below 0x7F, checked a word at a time.
#[inline]
pub(super) fn is_below_delete(bytes: &[u8]) -> bool {
    const TOPS: u64 = 0x8080_8080_8080_8080;
    // Adding one moves 0x7F to the top bit. A carry out of a byte only happens if its top bit was
    // set.
    let is_below = |word: u64| (word | word.wrapping_add(0x0101_0101_0101_0101)) & TOPS == 0;
    let (words, rest) = bytes.as_chunks::<8>();
    words.iter().all(|word| is_below(u64::from_le_bytes(*word)))
        && match bytes.last_chunk::<8>() {
            Some(last) => is_below(u64::from_le_bytes(*last)),
            None => rest.iter().all(|&b| b < 0x7F),
        }
}

/// Whether a key unambiguously names the event time, ignoring case, `_` and `-`: `@timestamp` of
/// Elastic, Logstash and Beats, `Timestamp` of .NET, `event_time`, `eventTime` of AWS,
/// `event_timestamp`, `occurred_at`. Names like `time`, `date`, `ts` or `created_at` are not
/// included, because they could be a duration, a birthday, a booking date or a position in a video.
pub(super) fn is_time_name(key: &[u8]) -> bool {
    const NAMES: [&[u8]; 5] =
        [b"@timestamp", b"timestamp", b"eventtime", b"eventtimestamp", b"occurredat"];
    const BYTES_MAX: usize = 16;
    if !(9..=BYTES_MAX).contains(&key.len()) {
        return false;
    }
    let (mut plain, mut length) = ([0; BYTES_MAX], 0);
    for byte in key.iter().filter(|b| !matches!(b, b'_' | b'-')) {
        plain[length] = byte.to_ascii_lowercase();
        length += 1;
    }
    NAMES.contains(&&plain[..length])
}
