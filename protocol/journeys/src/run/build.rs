//! Builds a run from rows in any order.

use hashbrown::HashMap;

use super::{
    BEGIN_MS, KeptLink, PADDING, PARTS, PERSON_BYTES, REST_BITS, Run, TIME_BITS, from_begin, mask,
    part_of, since_begin,
};

/// Bit layout of a row before it is stored: the person, whether it is an unnamed id, the time, and
/// the kind. Sorting these keys gives the order in which rows are stored.
const KEY_KIND_BITS: u32 = 30;
const KEY_PERSON_AT: u32 = KEY_KIND_BITS + TIME_BITS;

#[derive(Debug, Default)]
pub struct RunBuilder {
    keys: Vec<u128>,
    /// By id and user: when the link was first and last reported, since the year 1.
    links: HashMap<(u64, u64), (u64, u64)>,
}

impl RunBuilder {
    pub fn with_room(rows: usize) -> Self {
        Self { keys: Vec::with_capacity(rows), links: HashMap::new() }
    }

    /// Adds an event. A `person` of 0 means that there is no person. `is_unnamed` means that a link
    /// may resolve the id to a user.
    #[inline]
    pub fn push(&mut self, person: u64, is_unnamed: bool, time_ms: i64, kind: u32) {
        self.push_at(person, is_unnamed, since_begin(time_ms), kind);
    }

    #[inline]
    fn push_at(&mut self, person: u64, is_unnamed: bool, time: u64, kind: u32) {
        let who = u128::from(person << 1 | u64::from(is_unnamed));
        self.keys.push(who << KEY_PERSON_AT | u128::from(time) << KEY_KIND_BITS | u128::from(kind));
    }

    /// Adds a link: an event had both this id and this user.
    pub fn link(&mut self, id: u64, user: u64, time_ms: i64) {
        let time = since_begin(time_ms);
        self.link_at(id, user, time, time);
    }

    fn link_at(&mut self, id: u64, user: u64, from: u64, to: u64) {
        let (first, last) = self.links.entry((id, user)).or_insert((from, to));
        (*first, *last) = ((*first).min(from), (*last).max(to));
    }

    /// Number of rows and links added so far.
    pub fn len(&self) -> usize {
        self.keys.len() + self.links.len()
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Adds the rows of a run within a time range. `kind_of` maps their kinds to kinds of this run;
    /// rows without one are left out.
    pub(crate) fn take_in(
        &mut self,
        run: &Run,
        from: u64,
        to: u64,
        kind_of: &mut dyn FnMut(u32) -> Option<u32>,
    ) {
        for part in 0..PARTS {
            run.each(part, |person, is_unnamed, time, kind| {
                if from <= time
                    && time <= to
                    && let Some(kind) = kind_of(kind)
                {
                    self.push_at(person, is_unnamed, time, kind);
                }
            });
        }
        let shift = run.link_shift();
        for link in &run.links {
            let [first, last] =
                [link.first, link.last].map(|steps| run.base + (u64::from(steps) << shift));
            if first <= to && last + mask(shift) >= from {
                self.link_at(link.id, link.user, first, last);
            }
        }
    }

    pub fn build(self) -> Run {
        let Self { mut keys, links } = self;
        // Rows that come from other runs form sorted sequences already, which makes this sort fast.
        keys.sort();
        let time_of = |key: u128| (key >> KEY_KIND_BITS) as u64 & mask(TIME_BITS);
        let kind_of = |key: u128| key as u64 & mask(KEY_KIND_BITS);
        let of_links = links.values().flat_map(|(first, last)| [*first, *last]);
        let (first, last) = keys
            .iter()
            .map(|key| time_of(*key))
            .chain(of_links)
            .fold((u64::MAX, 0), |(a, b), time| (a.min(time), b.max(time)));
        let first = first.min(last);
        let bits = |greatest: u64| u64::BITS - greatest.leading_zeros();
        let kind_bits = bits(keys.iter().map(|key| kind_of(*key)).max().unwrap_or(0));
        // A row has to fit into a word. If it would not, events from centuries before the others
        // get the earliest time that fits.
        let time_bits = bits(last - first).min(u64::BITS - 1 - kind_bits);
        let base = first.max(last.saturating_sub(mask(time_bits)));
        let mut run =
            Run { ends: vec![[0; 3]; PARTS], base, last, kind_bits, time_bits, ..Run::default() };
        let row_bytes = run.row_bytes();
        run.rows.reserve_exact(keys.len() * row_bytes + PADDING);
        let (mut who_before, mut people) = (None, 0u32);
        for (at, key) in keys.iter().enumerate() {
            let who = (key >> KEY_PERSON_AT) as u64;
            let is_first = who_before != Some(who);
            if is_first {
                who_before = Some(who);
                people += 1;
                run.has_unnamed |= who & 1 == 1;
                run.people
                    .extend_from_slice(&(who & mask(REST_BITS + 1)).to_le_bytes()[..PERSON_BYTES]);
            }
            let time = time_of(*key).saturating_sub(base);
            let word =
                u64::from(is_first) << (time_bits + kind_bits) | time << kind_bits | kind_of(*key);
            run.rows.extend_from_slice(&word.to_le_bytes()[..row_bytes]);
            let end = &mut run.ends[part_of(who >> 1)];
            (end[0], end[1]) = (people, at as u32 + 1);
        }
        drop(keys);
        let shift = run.link_shift();
        let steps = |time: u64| (time.saturating_sub(base) >> shift) as u32;
        let link = |((id, user), (first, last)): ((u64, u64), (u64, u64))| KeptLink {
            id,
            user,
            first: steps(first),
            last: steps(last),
        };
        run.links = links.into_iter().map(link).collect();
        run.links.sort_unstable_by_key(|link| (link.id, link.user));
        run.links
            .iter()
            .enumerate()
            .for_each(|(at, link)| run.ends[part_of(link.id)][2] = at as u32 + 1);
        run.close();
        run
    }
}

impl Run {
    /// Empty parts end where the part before them ends.
    pub(super) fn close(&mut self) {
        let mut before = [0; 3];
        for end in &mut self.ends {
            (0..3).for_each(|of| end[of] = end[of].max(before[of]));
            before = *end;
        }
        self.people.extend_from_slice(&[0; PADDING]);
        self.rows.extend_from_slice(&[0; PADDING]);
        self.people.shrink_to_fit();
    }
}

const _: () = assert!(from_begin(0) == BEGIN_MS);
