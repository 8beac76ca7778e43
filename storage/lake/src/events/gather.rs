//! Collects events in memory before they are written. All texts are in one buffer, and repeated
//! ones are stored once.

use bytes::Bytes;
use hashbrown::HashMap;
use parquet::data_type::ByteArray;
use tallymesh_protocol::weight::{Weight, events_of};
use tallymesh_storage::raw::RawEvent;

use super::split::Span;

/// Upper estimate of the memory for a row without its texts, in bytes.
const ROW_BYTES: usize = 512;
/// Stands for a missing text.
const NONE: u32 = u32::MAX;

/// A collected event. Its event id, user, anonymous id, session and properties are stored per
/// event; source, device type, country and schema version are shared with other events.
#[derive(Clone, Copy)]
pub(super) struct Row {
    pub name: u32,
    pub time_ms: i64,
    pub received_ms: i64,
    pub number: u64,
    pub own: [Option<Span>; 5],
    pub shared: [u32; 4],
    pub value: Option<f64>,
    pub weight: Option<f64>,
    pub is_cut: bool,
}

/// Texts that many events share, each stored once.
#[derive(Default)]
pub(super) struct Shared {
    places: HashMap<String, u32>,
    all: Vec<ByteArray>,
    bytes: usize,
}

impl Shared {
    fn place_of(&mut self, text: &str) -> u32 {
        if let Some(place) = self.places.get(text) {
            return *place;
        }
        let place = self.all.len() as u32;
        self.all.push(Bytes::copy_from_slice(text.as_bytes()).into());
        self.places.insert(text.to_owned(), place);
        self.bytes += ROW_BYTES + text.len();
        place
    }

    pub fn get(&self, place: u32) -> Option<ByteArray> {
        self.all.get(place as usize).cloned()
    }

    /// Returns the position of each text in sorted order.
    pub fn ranks(&self) -> Vec<u32> {
        let mut places: Vec<u32> = (0..self.all.len() as u32).collect();
        places.sort_unstable_by_key(|place| self.all[*place as usize].data());
        let mut ranks = vec![0; places.len()];
        places.into_iter().zip(0..).for_each(|(place, rank)| ranks[place as usize] = rank);
        ranks
    }
}

/// The events of one file.
pub(super) struct FileEvents {
    pub tenant: String,
    pub month: (i64, u8),
    pub texts: String,
    pub rows: Vec<Row>,
}

/// The collected events; see the module documentation.
#[derive(Default)]
pub(super) struct Gathering {
    pub files: Vec<FileEvents>,
    pub shared: Shared,
    /// The file of the last event. Most events go to the same one.
    last: usize,
    texts_bytes: usize,
}

impl Gathering {
    /// Memory in bytes.
    pub fn bytes(&self) -> usize {
        self.texts_bytes + self.shared.bytes
    }

    pub fn add(&mut self, tenant: &str, month: (i64, u8), time_ms: i64, raw: &RawEvent<'_>) {
        let is_of = |file: &FileEvents| file.month == month && file.tenant == tenant;
        if !self.files.get(self.last).is_some_and(is_of) {
            self.last = self.files.iter().position(is_of).unwrap_or(self.files.len());
            if self.last == self.files.len() {
                self.files.push(FileEvents {
                    tenant: tenant.to_owned(),
                    month,
                    texts: String::new(),
                    rows: Vec::new(),
                });
            }
        }
        let FileEvents { texts, rows, .. } = &mut self.files[self.last];
        let (event, begin) = (&raw.event, texts.len());
        let own = [
            event.event_id.as_deref(),
            event.user_id.as_deref(),
            event.anonymous_id.as_deref(),
            event.session_id.as_deref(),
        ];
        let own = [own[0], own[1], own[2], own[3], event.properties].map(|text| {
            text.map(|text| {
                let span = Span { at: texts.len() as u32, len: text.len() as u32 };
                texts.push_str(text);
                span
            })
        });
        let shared =
            [&event.source, &event.device_type, &event.country_code, &event.schema_version];
        let row = Row {
            name: self.shared.place_of(&event.name),
            time_ms,
            received_ms: raw.received_ms,
            number: raw.number,
            own,
            shared: shared
                .map(|text| text.as_deref().map_or(NONE, |text| self.shared.place_of(text))),
            value: event.value,
            weight: (event.weight != Weight::default())
                .then(|| events_of(event.weight.millionths().into())),
            is_cut: raw.is_cut,
        };
        rows.push(row);
        self.texts_bytes += ROW_BYTES + texts.len() - begin;
    }
}
