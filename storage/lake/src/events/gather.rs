//! Collects events in memory before they are written. Texts are in a few buffers, and repeated ones
//! are stored once.

use tallymesh_protocol::event::raw::{RawRow, RawText};
use tallymesh_protocol::key::KeyView;
use tallymesh_protocol::time::{HOUR_MS, month_of};
use tallymesh_protocol::weight::Weight;
use tallymesh_storage::raw::{RawEvent, StoredEvent};

use super::split::Span;
use crate::pages::{Dictionary, TextList};

/// Upper estimate of the memory for a row without its texts, in bytes.
const ROW_BYTES: usize = 512;
/// Length of a UUID as text, in bytes.
const UUID_BYTES: usize = 36;
/// An event is late if it arrives more than this long after its time, in milliseconds.
const LATE_MS: i64 = HOUR_MS;
/// Stands for a missing text.
pub(super) const NONE: u32 = u32::MAX;

/// The collected events, in order of arrival. Texts are codes. Each field is kept apart, because it
/// is read in another order, which is slow unless it fits into the processor's cache.
pub(super) struct Rows {
    pub names: Vec<u32>,
    pub times_ms: Vec<i64>,
    pub received_ms: Vec<i64>,
    pub numbers: Vec<u64>,
    pub event_ids: Vec<u32>,
    /// User, anonymous id and session, in the dictionaries of the file.
    pub people: [Vec<u32>; 3],
    /// Source, device type, country and schema version.
    pub shared: [Vec<u32>; 4],
    pub properties: Vec<Option<Span>>,
    /// NaN where there is none.
    pub values: Vec<f64>,
    pub weights: Vec<Weight>,
    pub are_cut: Vec<bool>,
}

impl Rows {
    fn with_capacity(rows: usize) -> Self {
        Self {
            names: Vec::with_capacity(rows),
            times_ms: Vec::with_capacity(rows),
            received_ms: Vec::with_capacity(rows),
            numbers: Vec::with_capacity(rows),
            event_ids: Vec::with_capacity(rows),
            people: std::array::from_fn(|_| Vec::with_capacity(rows)),
            shared: std::array::from_fn(|_| Vec::with_capacity(rows)),
            properties: Vec::with_capacity(rows),
            values: Vec::with_capacity(rows),
            weights: Vec::with_capacity(rows),
            are_cut: Vec::with_capacity(rows),
        }
    }
}

/// The events of one file.
pub(super) struct FileEvents {
    pub tenant: String,
    pub month: (i64, u8),
    pub are_late: bool,
    pub event_ids: TextList,
    pub people: [Dictionary; 3],
    pub properties: String,
    pub rows: Rows,
}

/// What the home key of an event says, as codes of shared texts.
#[derive(Clone, Copy)]
struct Home {
    tenant: u32,
    name: u32,
    dimensions: [u32; 3],
}

/// The collected events; see the module documentation.
#[derive(Default)]
pub(super) struct Gathering {
    pub files: Vec<FileEvents>,
    /// The texts that events of all files share.
    pub shared: Dictionary,
    /// Encoded keys, and what each of them says.
    keys: Dictionary,
    homes: Vec<Home>,
    /// The file of the last event. Most events go to the same one.
    last: usize,
    /// Number of events, and bytes of their properties, for which the first file gets room.
    expected: (usize, usize),
    bytes: usize,
    /// Whether late events get files of their own. Queries choose files by their first and last
    /// time, so one event from yesterday in each would make them read all of today's.
    pub keeps_late_apart: bool,
}

/// Spells a UUID in the usual way.
fn spelled(uuid: &[u8; 16]) -> [u8; UUID_BYTES] {
    const ONES: u64 = 0x0101_0101_0101_0101;
    let mut digits = [0; 32];
    for (digits, four) in digits.as_chunks_mut::<8>().0.iter_mut().zip(uuid.as_chunks::<4>().0) {
        // Gives each half of a byte a byte of its own, and converts all eight at once.
        let word = u64::from(u32::from_be_bytes(*four));
        let word = (word | word << 16) & 0x0000_ffff_0000_ffff;
        let word = (word | word << 8) & 0x00ff_00ff_00ff_00ff;
        let word = (word | word << 4) & (0x0f * ONES);
        let letters = ((word + 6 * ONES) >> 4) & ONES;
        *digits = (word + 0x30 * ONES + 0x27 * letters).to_be_bytes();
    }
    let mut text = [b'-'; UUID_BYTES];
    text[..8].copy_from_slice(&digits[..8]);
    text[9..13].copy_from_slice(&digits[8..12]);
    text[14..18].copy_from_slice(&digits[12..16]);
    text[19..23].copy_from_slice(&digits[16..20]);
    text[24..].copy_from_slice(&digits[20..]);
    text
}

/// Passes a text to `keep`, which returns its code, and adds its length to `bytes`. `None` if the
/// text is damaged.
#[inline]
fn code_of(text: RawText<'_>, bytes: &mut usize, keep: impl FnOnce(&[u8]) -> u32) -> Option<u32> {
    let uuid;
    let text = match text {
        RawText::None => return Some(NONE),
        RawText::Uuid(stored) => {
            uuid = spelled(stored);
            &uuid[..]
        }
        RawText::Text(text) if text.is_ascii() || str::from_utf8(text).is_ok() => text,
        RawText::Text(_) => return None,
    };
    *bytes += text.len();
    Some(keep(text))
}

impl Gathering {
    /// Reserves room for about this many events and bytes of properties, because growing copies
    /// everything into new pages of memory. Room that stays unused is never touched.
    pub fn expecting(events: usize, bytes: usize) -> Self {
        Self { expected: (events, bytes), ..Self::default() }
    }

    /// Takes the events out.
    pub fn take(&mut self) -> Self {
        let empty = Self { keeps_late_apart: self.keeps_late_apart, ..Self::default() };
        std::mem::replace(self, empty)
    }

    /// Memory in bytes.
    pub fn bytes(&self) -> usize {
        let of = |texts: &TextList| texts.len() * ROW_BYTES + texts.bytes();
        self.bytes + of(self.shared.texts()) + self.keys.texts().bytes()
    }

    fn home<'t>(
        &mut self,
        tenant: &str,
        name: &str,
        mut dimensions: impl Iterator<Item = Option<&'t str>>,
    ) -> Home {
        let mut code = |text: &str| self.shared.code_of(text.as_bytes());
        Home {
            tenant: code(tenant),
            name: code(name),
            dimensions: std::array::from_fn(|_| {
                dimensions.next().flatten().map_or(NONE, &mut code)
            }),
        }
    }

    /// Adds an event that has been decoded.
    pub fn add(&mut self, tenant: &str, raw: &RawEvent<'_>) -> Option<()> {
        fn text(text: Option<&str>) -> RawText<'_> {
            text.map_or(RawText::None, |text| RawText::Text(text.as_bytes()))
        }
        let event = &raw.event;
        let dimensions = [&event.source, &event.device_type, &event.country_code];
        let home = self.home(tenant, &event.name, dimensions.into_iter().map(Option::as_deref));
        let row = RawRow {
            event_id: text(event.event_id.as_deref()),
            user_id: text(event.user_id.as_deref()),
            anonymous_id: text(event.anonymous_id.as_deref()),
            session_id: text(event.session_id.as_deref()),
            schema_version: text(event.schema_version.as_deref()),
            properties: event.properties,
            is_cut: raw.is_cut,
        };
        let stored = StoredEvent {
            key: &[],
            row,
            time_ms: event.timestamp_ms.unwrap_or(raw.received_ms),
            value: event.value.unwrap_or(f64::NAN),
            weight: event.weight,
            number: raw.number,
            received_ms: raw.received_ms,
        };
        self.add_at(home, &stored)
    }

    /// Adds an event as its batch has it. `None` if it is damaged.
    pub fn add_stored(&mut self, event: &StoredEvent<'_>) -> Option<()> {
        let code = self.keys.code_of(event.key) as usize;
        if code == self.homes.len() {
            let key = KeyView::parse(event.key)?;
            let home = self.home(key.tenant, key.metric, key.dimensions());
            self.homes.push(home);
        }
        self.add_at(*self.homes.get(code)?, event)
    }

    fn add_at(&mut self, home: Home, event: &StoredEvent<'_>) -> Option<()> {
        let (tenant, month) = (self.shared.texts().get(home.tenant), month_of(event.time_ms));
        let are_late =
            self.keeps_late_apart && event.received_ms.saturating_sub(event.time_ms) > LATE_MS;
        let is_of = |file: &FileEvents| {
            (file.month, file.are_late) == (month, are_late) && file.tenant.as_bytes() == tenant
        };
        if !self.files.get(self.last).is_some_and(is_of) {
            self.last = self.files.iter().position(is_of).unwrap_or(self.files.len());
            if self.last == self.files.len() {
                let (events, bytes) = std::mem::take(&mut self.expected);
                self.files.push(FileEvents {
                    tenant: str::from_utf8(tenant).ok()?.to_owned(),
                    month,
                    are_late,
                    event_ids: TextList::with_capacity(events, events * UUID_BYTES),
                    people: Default::default(),
                    properties: String::with_capacity(bytes),
                    rows: Rows::with_capacity(events),
                });
            }
        }
        let (file, raw, bytes) = (&mut self.files[self.last], &event.row, &mut self.bytes);
        let mut people = [NONE; 3];
        for (at, text) in [raw.user_id, raw.anonymous_id, raw.session_id].into_iter().enumerate() {
            people[at] = code_of(text, bytes, |text| file.people[at].code_of(text))?;
        }
        let version = code_of(raw.schema_version, &mut 0, |text| self.shared.code_of(text))?;
        let [source, device_type, country] = home.dimensions;
        let event_id = code_of(raw.event_id, bytes, |text| file.event_ids.push(text))?;
        let rows = &mut file.rows;
        rows.names.push(home.name);
        rows.times_ms.push(event.time_ms);
        rows.received_ms.push(event.received_ms);
        rows.numbers.push(event.number);
        rows.event_ids.push(event_id);
        rows.people.iter_mut().zip(people).for_each(|(codes, code)| codes.push(code));
        let shared = [source, device_type, country, version];
        rows.shared.iter_mut().zip(shared).for_each(|(codes, code)| codes.push(code));
        rows.properties.push(raw.properties.map(|text| {
            let span = Span { at: file.properties.len() as u32, len: text.len() as u32 };
            file.properties.push_str(text);
            span
        }));
        rows.values.push(event.value);
        rows.weights.push(event.weight);
        rows.are_cut.push(raw.is_cut);
        *bytes += ROW_BYTES + raw.properties.map_or(0, str::len);
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uuids_are_spelled_as_they_were_sent() {
        for first in 0..=u8::MAX {
            let uuid = std::array::from_fn(|at| first.wrapping_add((at as u8).wrapping_mul(37)));
            let sent = RawText::Uuid(&uuid).text().flatten().expect("a text");
            assert_eq!(spelled(&uuid), sent.as_bytes());
        }
    }
}
