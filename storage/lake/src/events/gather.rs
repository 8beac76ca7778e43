//! Collects events in memory before they are written. Texts are in a few buffers, and repeated ones
//! are stored once.

use tallymesh_protocol::event::raw::{RawRow, RawText};
use tallymesh_protocol::key::KeyView;
use tallymesh_protocol::time::{DAY_MS, HOUR_MS, month_of};
use tallymesh_protocol::weight::Weight;
use tallymesh_storage::raw::{RawEvent, StoredEvent};

use super::ids::{Ids, NONE, with_text};
use super::split::Span;
use crate::pages::{Dictionary, TextList};

/// Upper estimate of the memory for a row without its texts, in bytes.
const ROW_BYTES: usize = 512;
/// An event is late if it arrives more than this long after its time, in milliseconds.
const LATE_MS: i64 = HOUR_MS;
/// Number of slots for keys that were seen recently.
const RECENT_KEYS: usize = 1 << 13;

/// The collected events, in order of arrival. Texts are codes. Each field is kept apart, because it
/// is read in another order, which is slow unless it fits into the processor's cache.
pub(super) struct Rows {
    pub names: Vec<u32>,
    pub times_ms: Vec<i64>,
    pub received_ms: Vec<i64>,
    pub numbers: Vec<u64>,
    /// Those of the event, the user, the device (anonymous) and the session.
    pub ids: [Ids; 4],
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
            ids: [false, true, true, true].map(|repeat| Ids::new(rows, repeat)),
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
    /// Codes of keys by their hash, as a guess that saves hashing them again.
    recent_keys: Vec<u32>,
    /// The tenant, day and lateness of the last event, and its file. Most go to the same one.
    last: Option<((u32, i64, bool), usize)>,
    /// Number of events, and bytes of their properties, for which the first file gets room.
    expected: (usize, usize),
    bytes: usize,
    /// Whether late events get files of their own. Queries choose files by their first and last
    /// time, so one event from yesterday in each would make them read all of today's.
    pub keeps_late_apart: bool,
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
            key_hash: 0,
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
        if self.recent_keys.is_empty() {
            self.recent_keys.resize(RECENT_KEYS, NONE);
        }
        let guess = &mut self.recent_keys[event.key_hash as usize % RECENT_KEYS];
        if *guess == NONE || self.keys.texts().get(*guess) != event.key {
            *guess = self.keys.code_of(event.key);
        }
        let code = *guess as usize;
        if code == self.homes.len() {
            let key = KeyView::parse(event.key)?;
            let home = self.home(key.tenant, key.metric, key.dimensions());
            self.homes.push(home);
        }
        self.add_at(*self.homes.get(code)?, event)
    }

    /// The position of a file, which is added if it is new.
    fn file_of(&mut self, tenant: u32, month: (i64, u8), are_late: bool) -> Option<usize> {
        let tenant = self.shared.texts().get(tenant);
        let is_it = |file: &FileEvents| {
            (file.month, file.are_late) == (month, are_late) && file.tenant.as_bytes() == tenant
        };
        if let Some(at) = self.files.iter().position(is_it) {
            return Some(at);
        }
        let (events, bytes) = std::mem::take(&mut self.expected);
        self.files.push(FileEvents {
            tenant: str::from_utf8(tenant).ok()?.to_owned(),
            month,
            are_late,
            properties: String::with_capacity(bytes),
            rows: Rows::with_capacity(events),
        });
        Some(self.files.len() - 1)
    }

    fn add_at(&mut self, home: Home, event: &StoredEvent<'_>) -> Option<()> {
        let is_late =
            self.keeps_late_apart && event.received_ms.saturating_sub(event.time_ms) > LATE_MS;
        let kind = (home.tenant, event.time_ms.div_euclid(DAY_MS), is_late);
        let at = match self.last {
            Some((last, at)) if last == kind => at,
            _ => self.file_of(home.tenant, month_of(event.time_ms), is_late)?,
        };
        self.last = Some((kind, at));
        let (file, raw, bytes) = (&mut self.files[at], &event.row, &mut self.bytes);
        let version = with_text(raw.schema_version, |text| self.shared.code_of(text))?;
        let [source, device_type, country] = home.dimensions;
        let rows = &mut file.rows;
        let [events, users, devices, sessions] = &mut rows.ids;
        *bytes += events.push(raw.event_id)? + users.push(raw.user_id)?;
        *bytes += devices.push(raw.anonymous_id)? + sessions.push(raw.session_id)?;
        rows.names.push(home.name);
        rows.times_ms.push(event.time_ms);
        rows.received_ms.push(event.received_ms);
        rows.numbers.push(event.number);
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
