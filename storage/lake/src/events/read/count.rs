//! Passes the events of a row group to a [`Tally`], from whole columns. Rows are of the same kind
//! if they have the same codes in the deciding columns, and only the first of a kind is rebuilt.

use std::borrow::Cow;
use std::ops::{Range, RangeInclusive};

use hashbrown::HashMap;
use parquet::data_type::{BoolType, ByteArrayType, DoubleType, Int64Type};
use parquet::errors::ParquetError;
use parquet::file::reader::{FileReader, RowGroupReader};
use parquet::file::statistics::Statistics;
use tallymesh_protocol::event::Event;
use tallymesh_protocol::event::batch::NO_VALUE;
use tallymesh_protocol::hash::IdentityKeys;
use tallymesh_protocol::key::DEFAULT_DIMENSIONS;
use tallymesh_protocol::query::events::Deciding;
use tallymesh_protocol::weight::{WEIGHT_ONE, Weight};
use tallymesh_storage::raw::{Counted, KindCounts, Looked, Row, Tally, Verdict};
use tallymesh_storage::windows::ScanStopped;

use super::coded::{Coded, cells};
use super::{ParquetEvents, Stopped};
use crate::events::SCHEMA;
use crate::events::column_reader::{Early, OwnColumn, close, invalid, text};
use crate::windows::read::column::Column;

/// Number of rows between checks that the caller is still waiting.
const ROWS_BETWEEN_LOOKS: usize = 1 << 12;
/// Maximum number of rows that are read at once, which is far more than a row group has.
const ROWS_MAX: usize = 1 << 20;

/// Position of a column that every file has.
fn usual(name: &str) -> Result<usize, ParquetError> {
    let at = SCHEMA.get_fields().iter().position(|field| field.name() == name);
    at.ok_or_else(|| invalid("a column is missing"))
}

impl ParquetEvents {
    pub(super) fn count_group(
        &self,
        group: usize,
        counted: &Counted<'_>,
        tally: &mut dyn Tally,
    ) -> Result<(), Stopped> {
        let early = Early::of(counted.filters, &self.file, &self.own, group);
        let about = self.file.metadata().row_group(group);
        if !self.may_be_of(group, &counted.times) || !early.iter().all(|of| of.may_pass(about)) {
            return Ok(());
        }
        if self.count_columns(&*self.file.get_row_group(group)?, counted, tally)? {
            return Ok(());
        }
        let (looked, mut rows) = (Looked::of(counted), 0);
        let has_name = |name: &str| !(counted.arrivals)(name).is_empty();
        self.read_group(group, &looked, &counted.times, &has_name, &mut |raw| {
            look(rows, counted)?;
            rows += 1;
            counted.add_event(raw, tally)
        })
    }

    /// Returns `false`, without having counted anything, if the events have to be read one by one.
    fn count_columns(
        &self,
        group: &dyn RowGroupReader,
        counted: &Counted<'_>,
        tally: &mut dyn Tally,
    ) -> Result<bool, Stopped> {
        let all = usize::try_from(group.metadata().num_rows()).ok().filter(|all| *all <= ROWS_MAX);
        let Some(all) = all else { return Ok(false) };
        let Some(mut names) = Coded::read(group, usual("event")?, &(0..all))? else {
            return Ok(false);
        };
        let arrivals = (0..names.kinds() as u32)
            .map(|code| Ok(names.text(code)?.map_or(0..0, counted.arrivals)))
            .collect::<Result<Vec<Range<i64>>, ParquetError>>()?;
        // Rows are sorted by name, so those of other names are mostly outside this range.
        let is_asked = |code: &u32| !arrivals[*code as usize].is_empty();
        let Some(first) = names.codes.iter().position(is_asked) else { return Ok(true) };
        let rows = first..names.codes.iter().rposition(is_asked).unwrap_or(first) + 1;
        names.codes.truncate(rows.end);
        names.codes.drain(..rows.start);
        let Some(decided) = Decided::read(group, &self.own, counted.deciding, names, &rows)? else {
            return Ok(false);
        };
        let (kinds, kinds_count) = decided.kinds(counted.deciding);
        let mut verdicts = Verdicts::new(&decided, kinds_count);
        if let Some(bucket) = common_bucket(group, &decided.names, &arrivals, counted, tally)? {
            look(0, counted).map_err(Stopped::Asker)?;
            let mut counts = KindCounts::default();
            let found = counts.of(kinds.iter().copied(), kinds_count, kinds.len());
            let judged =
                found.iter().map(|of| verdicts.on(of.kind, of.first as usize, tally).copied());
            let judged = judged.collect::<Result<Vec<_>, _>>()?;
            if judged.iter().all(Verdict::allows_count) {
                for (verdict, of_kind) in judged.iter().zip(found) {
                    let events = of_kind.events.into();
                    tally.add_count(verdict, bucket, events).map_err(Stopped::Asker)?;
                }
                return Ok(true);
            }
        }
        let plain = Plain::read(group, counted, &rows)?;
        for (at, (name, kind)) in decided.names.codes.iter().zip(kinds).enumerate() {
            look(at, counted).map_err(Stopped::Asker)?;
            let number = plain.numbers.get(at).copied().unwrap_or_default();
            if !arrivals[*name as usize].contains(&plain.received_ms[at])
                || counted.taken.has(number)
            {
                continue;
            }
            let time_ms = plain.times_ms[at];
            let Some(bucket) = tally.bucket(time_ms) else { continue };
            let verdict = verdicts.on(kind, at, tally)?;
            let row = Row {
                bucket,
                time_ms,
                user: plain.users.get(at).copied().unwrap_or_default(),
                session: plain.sessions.get(at).copied().unwrap_or_default(),
                value: plain.values.get(at).copied().unwrap_or(NO_VALUE),
                weight: plain.weights[at],
                is_cut: plain.are_cut[at],
            };
            tally.add(verdict, &row).map_err(Stopped::Asker)?;
        }
        Ok(true)
    }
}

/// The verdicts on the kinds of some rows.
struct Verdicts<'d> {
    decided: &'d Decided<'d>,
    /// For each kind, one more than the position of its verdict.
    places: Vec<u32>,
    all: Vec<Verdict>,
    json: String,
}

impl<'d> Verdicts<'d> {
    fn new(decided: &'d Decided<'d>, kinds_count: usize) -> Self {
        Self { decided, places: vec![0; kinds_count], all: Vec::new(), json: String::new() }
    }

    /// The verdict on a kind. If it has none yet, the row `at` is judged.
    #[inline(always)]
    fn on(
        &mut self,
        kind: u32,
        at: usize,
        tally: &mut dyn Tally,
    ) -> Result<&Verdict, ParquetError> {
        let place = &mut self.places[kind as usize];
        if *place == 0 {
            self.all.push(tally.judge(&self.decided.event(at, &mut self.json)?));
            *place = self.all.len() as u32;
        }
        Ok(&self.all[*place as usize - 1])
    }
}

/// The step of all rows with these `names`, if the statistics of the group show that each of them
/// counts as one event and nothing else of it is needed. `arrivals` has those of each name's code.
fn common_bucket(
    group: &dyn RowGroupReader,
    names: &Coded,
    arrivals: &[Range<i64>],
    counted: &Counted<'_>,
    tally: &mut dyn Tally,
) -> Result<Option<u32>, ParquetError> {
    let of = |name: &str| usual(name).map(|at| group.metadata().column(at).statistics());
    let rows = u64::try_from(group.metadata().num_rows()).ok();
    let is_null = |known: Option<&Statistics>| known.and_then(Statistics::null_count_opt) == rows;
    let (Some(times_ms), Some(received_ms), Some(numbers)) =
        (bounds(of("time")?, 1_000), bounds(of("received")?, 1_000), bounds(of("number")?, 1))
    else {
        return Ok(None);
    };
    let has_all = |code: u32| {
        let arrivals = &arrivals[code as usize];
        arrivals.contains(received_ms.start()) && arrivals.contains(received_ms.end())
    };
    let (first, last) = (*numbers.start() as u64, *numbers.end() as u64);
    let none_is_cut = match of("properties_omitted")? {
        Some(Statistics::Boolean(known)) if known.max_opt() == Some(&false) => true,
        known => is_null(known),
    };
    let is_plain = tally.only_counts()
        && is_null(of("weight")?)
        && none_is_cut
        && counted.taken.within(first, last.saturating_add(1)) == 0
        && names.codes.chunk_by(u32::eq).all(|run| has_all(run[0]));
    Ok(if is_plain { tally.bucket_of_all(times_ms) } else { None })
}

/// The lowest and the highest value of a column of integers, divided by `unit`.
fn bounds(known: Option<&Statistics>, unit: i64) -> Option<RangeInclusive<i64>> {
    let Statistics::Int64(known) = known? else { return None };
    Some(known.min_opt()?.div_euclid(unit)..=known.max_opt()?.div_euclid(unit))
}

/// Checks now and then that the caller is still waiting.
#[inline]
fn look(row: usize, counted: &Counted<'_>) -> Result<(), ScanStopped> {
    let is_over = row.is_multiple_of(ROWS_BETWEEN_LOOKS) && (counted.should_stop)();
    if is_over { Err(ScanStopped::Cancelled) } else { Ok(()) }
}

/// The columns that decide about some rows.
struct Decided<'f> {
    names: Coded,
    dimensions: [Option<Coded>; 3],
    own: Vec<(&'f OwnColumn, Coded)>,
    /// The JSON column.
    rest: Option<Coded>,
}

impl<'f> Decided<'f> {
    /// `None` if one of the columns has no codes.
    fn read(
        group: &dyn RowGroupReader,
        own: &'f [OwnColumn],
        deciding: &Deciding,
        names: Coded,
        rows: &Range<usize>,
    ) -> Result<Option<Self>, ParquetError> {
        let mut all = Self { names, dimensions: Default::default(), own: Vec::new(), rest: None };
        let (own, needs_json) = OwnColumn::read(own, Some(&deciding.properties));
        let texts = all.dimensions.iter_mut().zip(DEFAULT_DIMENSIONS).zip(deciding.dimensions);
        let rest = ((&mut all.rest, "properties"), needs_json);
        for ((column, name), _) in [rest].into_iter().chain(texts).filter(|(_, is_read)| *is_read) {
            *column = Coded::read(group, usual(name)?, rows)?;
            if column.is_none() {
                return Ok(None);
            }
        }
        for own in own {
            let Some(column) = Coded::read(group, own.at, rows)? else { return Ok(None) };
            all.own.push((own, column));
        }
        Ok(Some(all))
    }

    /// Returns the kind of each row, and a number that is higher than all kinds. It is at most the
    /// number of rows.
    fn kinds(&self, deciding: &Deciding) -> (Vec<u32>, usize) {
        let (mut kinds, mut count) = (vec![0u32; self.names.codes.len()], 1usize);
        let texts = self.dimensions.iter().chain([&self.rest]).flatten();
        let own = self.own.iter().map(|(_, column)| column);
        for column in deciding.name.then_some(&self.names).into_iter().chain(texts).chain(own) {
            count = count.saturating_mul(column.kinds());
            let (is_dense, rows) = (count <= kinds.len(), kinds.iter_mut().zip(&column.codes));
            if is_dense {
                let codes = column.kinds() as u32;
                rows.for_each(|(kind, code)| *kind = *kind * codes + code);
                continue;
            }
            // Most combinations cannot occur in so few rows, so only those that do get a number.
            let mut numbers = HashMap::new();
            for (kind, code) in rows {
                let next = numbers.len() as u32;
                *kind = *numbers.entry((*kind, *code)).or_insert(next);
            }
            count = numbers.len();
        }
        (kinds, count)
    }

    /// Rebuilds the deciding fields of an event.
    fn event<'e>(&'e self, at: usize, json: &'e mut String) -> Result<Event<'e>, ParquetError> {
        let text = |column: Option<&'e Coded>| column.map_or(Ok(None), |of| of.text(of.codes[at]));
        let dimension = |of: usize| text(self.dimensions[of].as_ref()).map(|of| of.map(Cow::from));
        let rest = text(self.rest.as_ref())?;
        json.clear();
        for (own, column) in &self.own {
            if let Some(cell) = column.cell(column.codes[at])? {
                own.put(json, cell, rest)?;
            }
        }
        Ok(Event {
            event_id: None,
            name: text(Some(&self.names))?.unwrap_or_default().into(),
            timestamp_ms: None,
            user_id: None,
            anonymous_id: None,
            session_id: None,
            source: dimension(0)?,
            device_type: dimension(1)?,
            country_code: dimension(2)?,
            schema_version: None,
            properties: close(json, rest),
            value: None,
            weight: Weight::default(),
            raw: "",
            has_extra_fields: false,
        })
    }
}

/// The other columns of some rows. Those that the query does not need are empty.
#[derive(Default)]
struct Plain {
    times_ms: Vec<i64>,
    received_ms: Vec<i64>,
    /// In millionths.
    weights: Vec<u64>,
    are_cut: Vec<bool>,
    numbers: Vec<u64>,
    values: Vec<f64>,
    users: Vec<u64>,
    sessions: Vec<u64>,
}

impl Plain {
    fn read(
        group: &dyn RowGroupReader,
        counted: &Counted<'_>,
        rows: &Range<usize>,
    ) -> Result<Self, ParquetError> {
        let times = |name: &str| {
            cells::<Int64Type, _>(group, usual(name)?, rows, 0, |time| time.div_euclid(1_000))
        };
        let weight = |weight: &f64| Weight::of(*weight).map_or(0, Weight::millionths);
        let mut all = Self {
            times_ms: times("time")?,
            received_ms: times("received")?,
            weights: cells::<DoubleType, _>(group, usual("weight")?, rows, WEIGHT_ONE, weight)?,
            are_cut: cells::<BoolType, _>(
                group,
                usual("properties_omitted")?,
                rows,
                false,
                |is| *is,
            )?,
            ..Self::default()
        };
        if all.weights.contains(&0) {
            return Err(invalid("a weight is out of range"));
        }
        if !counted.taken.is_empty() {
            all.numbers = cells::<Int64Type, _>(group, usual("number")?, rows, 0, |n| *n as u64)?;
        }
        if counted.needs_values {
            all.values = cells::<DoubleType, _>(group, usual("value")?, rows, NO_VALUE, |n| *n)?;
        }
        if let Some(keys) = &counted.users {
            all.users = vec![0; rows.len()];
            hash(group, "user_id", rows, keys, IdentityKeys::user, &mut all.users)?;
            hash(group, "anonymous_id", rows, keys, IdentityKeys::anonymous, &mut all.users)?;
        }
        if let Some(keys) = &counted.sessions {
            all.sessions = vec![0; rows.len()];
            hash(group, "session_id", rows, keys, IdentityKeys::session, &mut all.sessions)?;
        }
        Ok(all)
    }
}

/// Hashes the ids in a column, for those rows that have no hash yet.
fn hash(
    group: &dyn RowGroupReader,
    name: &'static str,
    rows: &Range<usize>,
    keys: &IdentityKeys,
    of: fn(&IdentityKeys, &str) -> u64,
    hashes: &mut [u64],
) -> Result<(), ParquetError> {
    let mut ids = Column::<ByteArrayType>::open(group, name)?;
    (0..rows.start).for_each(|_| ids.skip());
    for hash in hashes {
        if let Some(id) = ids.next()?.filter(|_| *hash == 0) {
            *hash = of(keys, text(&id)?);
        }
    }
    Ok(())
}
