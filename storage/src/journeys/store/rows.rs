//! Rows that a shard has received, and that are in no snapshot yet.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, OnceLock};

use tallymesh_journeys::{CountedLink, Run, RunBuilder};
use tallymesh_protocol::hash::text_hash;
use tallymesh_protocol::parcel::{Section, links_in, rows_in};

use super::kinds::{Detail, Kinds};
use super::{Head, Times, widen};

/// A run, and a random number that identifies it to other nodes.
#[derive(Clone, Debug)]
pub(super) struct NumberedRun(pub u64, pub Arc<Run>);

impl NumberedRun {
    pub fn new(run: Run) -> Self {
        Self(RandomState::new().hash_one(()), Arc::new(run))
    }

    /// For a run that each query builds again. Another node can then keep the parts of a large
    /// answer while it asks for the rest.
    pub fn by_content(run: Run) -> Self {
        Self(text_hash(&run.to_stored()), Arc::new(run))
    }
}

pub(super) fn one_report(id: u64, user: u64, time_ms: i64) -> CountedLink {
    CountedLink { id, user, first_ms: time_ms, last_ms: time_ms, events: 1 }
}

/// Takes rows and links.
pub(super) trait Sink {
    fn row(&mut self, person: u64, is_unnamed: bool, time_ms: i64, kind: u32);
    fn link(&mut self, link: CountedLink);
}

impl Sink for RunBuilder {
    #[inline]
    fn row(&mut self, person: u64, is_unnamed: bool, time_ms: i64, kind: u32) {
        self.push(person, is_unnamed, time_ms, kind);
    }

    #[inline]
    fn link(&mut self, link: CountedLink) {
        self.count_link(link);
    }
}

/// Passes all rows and links of a run to a sink.
pub(super) fn pour(run: &Run, sink: &mut impl Sink) {
    run.each_row(|person, is_unnamed, time_ms, kind| sink.row(person, is_unnamed, time_ms, kind));
    run.all_links().for_each(|link| sink.link(link));
}

/// A section of a piece, as it was received.
pub(super) struct Received {
    /// Counts up from 1 within the shard. Blocks are older than all sections, and count as 0.
    pub order: u64,
    pub tenant: String,
    pub is_removal: bool,
    /// `None` if there are neither rows nor links.
    pub times: Option<Times>,
    pub erased: Vec<u64>,
    /// For each key of the section, the number of its kind. A removal has `stored_as` instead.
    kinds: Vec<u32>,
    /// For each key, the kinds that its rows may have been given.
    pub stored_as: Vec<[Option<u32>; 3]>,
    pub rows: Box<[u8]>,
    pub links: Box<[u8]>,
    /// The rows as queries need them. Not part of the state.
    run: OnceLock<NumberedRun>,
}

impl Received {
    pub fn new(head: &mut Head, kinds: &mut Kinds, section: Section<'_>, is_removal: bool) -> Self {
        let Section { tenant, erased, keys, rows, links } = section;
        let of_links = links_in(links).map(|link| link.time_ms);
        let all = rows_in(rows).map(|row| row.time_ms).chain(of_links);
        let (from_ms, to_ms) =
            all.fold((i64::MAX, i64::MIN), |(from, to), time| (from.min(time), to.max(time)));
        kinds.admit(tenant);
        let (added, removed) = if is_removal { (Vec::new(), keys) } else { (keys, Vec::new()) };
        let stored_as = removed.into_iter().map(|key| kinds.stored_as(tenant, key)).collect();
        let mut number = |key| {
            let (number, detail) = kinds.number(tenant, key, to_ms.max(0));
            match detail {
                Detail::Whole => {}
                Detail::Name => widen(&mut head.blurred, (from_ms, to_ms)),
                Detail::Nothing => widen(&mut head.doubtful, (from_ms, to_ms)),
            }
            number
        };
        Self {
            kinds: added.into_iter().map(&mut number).collect(),
            stored_as,
            order: head.sections + 1,
            tenant: tenant.to_owned(),
            is_removal,
            times: (from_ms <= to_ms).then_some((from_ms, to_ms)),
            erased,
            rows: rows.into(),
            links: links.into(),
            run: OnceLock::new(),
        }
    }

    pub fn rows(&self) -> usize {
        rows_in(&self.rows).len()
    }

    /// Passes the rows and links to a sink. Not for a removal.
    pub fn pour(&self, sink: &mut impl Sink) {
        for row in rows_in(&self.rows) {
            sink.row(row.person, row.is_unnamed, row.time_ms, self.kinds[usize::from(row.key)]);
        }
        links_in(&self.links)
            .for_each(|link| sink.link(one_report(link.id, link.user, link.time_ms)));
    }

    pub fn run(&self) -> &NumberedRun {
        self.run.get_or_init(|| {
            let mut run = RunBuilder::with_room(self.rows());
            self.pour(&mut run);
            NumberedRun::new(run.build())
        })
    }
}
