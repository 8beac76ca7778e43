//! Splits the properties of a file's events into the tenant's columns and the remaining JSON of each
//! event. A column is filled however few events have its property: other engines read it without
//! looking at the JSON.

mod plain;

use std::ops::Range;

use hashbrown::HashMap;
use parquet::errors::ParquetError;
use tallymesh_protocol::event::parse::{Member, each_member};

use super::columns::{Kind, Known, PropertyColumn, Seen};
use crate::pages::{Dictionary, Group, Levels, ShortText, Style};

/// Maximum number of property names without a column that are counted per file.
const NAMES_MAX: usize = 10_000;
/// Integers with at most this many digits can be stored as floating point without loss.
const EXACT_DIGITS: usize = 15;

/// A range of a text buffer, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Span {
    pub at: u32,
    pub len: u32,
}

impl Span {
    pub fn range(self) -> Range<usize> {
        self.at as usize..self.at as usize + self.len as usize
    }
}

enum Values {
    Text(Dictionary, Vec<u32>),
    Number(Vec<f64>),
    Boolean(Vec<bool>),
}

impl Values {
    fn pop(&mut self) {
        match self {
            Self::Text(_, codes) => drop(codes.pop()),
            Self::Number(values) => drop(values.pop()),
            Self::Boolean(values) => drop(values.pop()),
        }
    }
}

/// The values of one property column.
pub(super) struct Cells {
    /// The rows with a value, in order.
    rows: Vec<u32>,
    values: Values,
    /// Whether some events have the property in their JSON: the value has another type, or is a
    /// number that the column could not reproduce exactly.
    pub is_astray: bool,
    /// One more than the index of the last row that has this property.
    named: u32,
}

impl Cells {
    fn new(kind: Kind) -> Self {
        let values = match kind {
            Kind::Text => Values::Text(Dictionary::default(), Vec::new()),
            Kind::Number => Values::Number(Vec::new()),
            Kind::Boolean => Values::Boolean(Vec::new()),
        };
        Self { rows: Vec::new(), values, is_astray: false, named: 0 }
    }

    /// Takes back the value of the last row, if it has one.
    fn undo(&mut self, row: u32) {
        self.named = 0;
        if self.rows.pop_if(|last| *last == row).is_some() {
            self.values.pop();
        }
    }

    /// Writes a range of rows.
    pub fn put(&self, group: &mut Group<'_>, rows: Range<u32>) -> Result<(), ParquetError> {
        let of = self.rows.partition_point(|row| *row < rows.start)
            ..self.rows.partition_point(|row| *row < rows.end);
        let mut levels = vec![0; rows.len()];
        self.rows[of.clone()].iter().for_each(|row| levels[(row - rows.start) as usize] = 1);
        let levels = Levels::optional(&levels);
        match &self.values {
            Values::Text(texts, codes) => {
                group.coded(texts.texts(), &codes[of], levels, Style::USUAL)
            }
            Values::Number(values) => group.numbers(&values[of], levels),
            Values::Boolean(values) => group.booleans(&values[of], levels),
        }
    }
}

/// Whether a number is unchanged after conversion to floating point.
fn comes_back(json: &str) -> bool {
    let digits = json.strip_prefix('-').unwrap_or(json);
    digits.len() <= EXACT_DIGITS
        && !digits.contains(['e', 'E'])
        && !(digits.contains('.') && digits.ends_with('0'))
}

/// The remaining JSON of an event.
#[derive(Clone, Copy)]
enum Rest {
    None,
    /// All properties, as they were sent.
    Whole(Span),
    /// Some properties, in the buffer for rebuilt objects.
    Part(Span),
}

/// Splits properties; see the module documentation.
pub(super) struct Splitter<'a> {
    texts: &'a str,
    known: &'a Known,
    places: HashMap<&'a str, usize>,
    /// The same for the names that are short.
    short_places: HashMap<ShortText, usize>,
    /// Position where the next name is expected, because events usually have their properties in
    /// the same order.
    next: usize,
    cells: Vec<Cells>,
    rests: Vec<Rest>,
    parts: String,
    unknown: HashMap<String, Seen>,
    /// The columns used by the current event.
    touched: Vec<usize>,
}

pub(super) struct Split<'a> {
    texts: &'a str,
    rests: Vec<Rest>,
    parts: String,
    /// The property columns, with their positions among all columns of the tenant.
    pub columns: Vec<(usize, &'a PropertyColumn, Cells)>,
    /// Properties that should get a column.
    pub missing: Vec<(String, Kind)>,
}

impl Split<'_> {
    /// The JSON column in a range of rows.
    pub fn rests(&self, rows: Range<usize>) -> impl Iterator<Item = Option<&[u8]>> {
        self.rests[rows].iter().map(|rest| match rest {
            Rest::None => None,
            Rest::Whole(span) => Some(&self.texts.as_bytes()[span.range()]),
            Rest::Part(span) => Some(&self.parts.as_bytes()[span.range()]),
        })
    }
}

impl<'a> Splitter<'a> {
    /// Creates a splitter for `rows` events, whose properties are in `texts`.
    pub fn new(texts: &'a str, rows: usize, known: &'a Known) -> Self {
        let names = || known.columns.iter().map(|of| of.property.as_str());
        let short = |(name, place): (&str, usize)| Some((ShortText::of(name.as_bytes())?, place));
        Self {
            texts,
            places: names().zip(0..).collect(),
            short_places: names().zip(0..).filter_map(short).collect(),
            next: 0,
            cells: known.columns.iter().map(|of| Cells::new(of.kind)).collect(),
            known,
            rests: Vec::with_capacity(rows),
            parts: String::new(),
            unknown: HashMap::new(),
            touched: Vec::new(),
        }
    }

    fn place_of(&mut self, name: &str) -> Option<usize> {
        let is_next = self.known.columns.get(self.next).is_some_and(|of| of.property == name);
        let place = if is_next { self.next } else { *self.places.get(name)? };
        self.next = place + 1;
        Some(place)
    }

    fn note(&mut self, name: &str, value: &Member<'_>) {
        let first = self.unknown.len();
        if !self.unknown.contains_key(name) {
            if first >= NAMES_MAX {
                return;
            }
            self.unknown.insert(name.to_owned(), Seen { first, ..Seen::default() });
        }
        let Some(seen) = self.unknown.get_mut(name) else { return };
        match value {
            Member::Text(_) => seen.texts += 1,
            Member::Number(..) => seen.numbers += 1,
            Member::Boolean(_) => seen.booleans += 1,
            Member::Null | Member::Array(_) | Member::Object(_) => {}
        }
    }

    /// Stores a value in its column. Returns whether the value can be left out of the JSON, or
    /// `None` if the event has the property twice.
    fn take(&mut self, place: usize, row: u32, value: Member<'a>) -> Option<bool> {
        let cells = &mut self.cells[place];
        if cells.named == row + 1 {
            return None;
        }
        cells.named = row + 1;
        self.touched.push(place);
        let mut leaves = true;
        match (&mut cells.values, value) {
            // A missing value in the column means null.
            (_, Member::Null) => return Some(false),
            (Values::Text(texts, codes), Member::Text(text)) => {
                codes.push(texts.code_of(text.as_bytes()));
            }
            (Values::Boolean(values), Member::Boolean(is_true)) => values.push(is_true),
            (Values::Number(values), Member::Number(json, is_whole)) => {
                leaves = comes_back(json);
                values.push(Member::Number(json, is_whole).number().unwrap_or_default());
            }
            _ => {
                cells.is_astray = true;
                return Some(false);
            }
        }
        cells.is_astray |= !leaves;
        cells.rows.push(row);
        Some(leaves)
    }

    /// Brings the properties of the next events into the processor's cache. They are scattered, and
    /// this way it waits for all of them at once.
    pub fn fetch(&self, properties: impl Iterator<Item = Span>) {
        let ends = |span: Span| {
            let text = &self.texts.as_bytes()[span.range()];
            text.first().unwrap_or(&0)
                ^ text.get(text.len() / 2).unwrap_or(&0)
                ^ text.last().unwrap_or(&0)
        };
        std::hint::black_box(properties.fold(0, |all, span| all ^ ends(span)));
    }

    /// Processes the properties of the next event.
    pub fn add(&mut self, properties: Option<Span>) {
        let Some(whole) = properties else { return self.rests.push(Rest::None) };
        let (texts, row, begin, mut has_left, mut is_odd) =
            (self.texts, self.rests.len() as u32, self.parts.len(), false, false);
        self.touched.clear();
        if self.take_plain(row, whole).is_some() {
            return self.rests.push(Rest::None);
        }
        self.touched.drain(..).for_each(|place| self.cells[place].undo(row));
        let object = &texts[whole.range()];
        let read = each_member(object, |name, value, member| {
            let Some(place) = self.place_of(name) else {
                self.note(name, &value);
                return self.keep(begin, member);
            };
            match self.take(place, row, value) {
                Some(true) => has_left = true,
                Some(false) => self.keep(begin, member),
                None => is_odd = true,
            }
        });
        if read.is_none() || is_odd {
            // If a property occurs twice, or the object cannot be parsed completely, the JSON stays
            // as it was sent.
            for place in self.touched.drain(..) {
                let cells = &mut self.cells[place];
                cells.is_astray = true;
                cells.undo(row);
            }
            has_left = false;
        }
        let rest = match (has_left, self.parts.len() > begin) {
            (false, _) => {
                self.parts.truncate(begin);
                Rest::Whole(whole)
            }
            (true, false) => Rest::None,
            (true, true) => {
                self.parts.push('}');
                Rest::Part(Span { at: begin as u32, len: (self.parts.len() - begin) as u32 })
            }
        };
        self.rests.push(rest);
    }

    /// Keeps a member in the JSON of an event, which starts at `begin`.
    fn keep(&mut self, begin: usize, member: &str) {
        self.parts.push(if self.parts.len() == begin { '{' } else { ',' });
        self.parts.push_str(member);
    }

    pub fn finish(self) -> Split<'a> {
        let missing = self.known.missing(self.unknown.into_iter(), self.rests.len());
        let all = self.known.columns.iter().zip(self.cells).enumerate();
        let columns = all
            .filter(|(_, (_, cells))| !cells.rows.is_empty())
            .map(|(place, (of, cells))| (place, of, cells))
            .collect();
        Split { texts: self.texts, rests: self.rests, parts: self.parts, columns, missing }
    }
}

/// The members of an object, without the braces.
pub(super) fn inner(object: &str) -> &str {
    object
        .trim_ascii()
        .strip_prefix('{')
        .and_then(|object| object.strip_suffix('}'))
        .unwrap_or_default()
        .trim_ascii()
}
