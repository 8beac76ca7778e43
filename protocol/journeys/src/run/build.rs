//! Builds a run from rows in any order.

use bytes::Bytes;
use hashbrown::HashMap;

use super::{
    BEGIN_MS, CountedLink, KeptLink, LINK_BYTES, PADDING, PARTS, PERSON_BYTES, REST_BITS, Run,
    TIME_BITS, from_begin, mask, part_of, since_begin,
};

/// Bit layout of a row before it is stored: the person, whether it is an unnamed id, the time, and
/// the kind. Sorting these keys gives the order in which rows are stored.
const KEY_KIND_BITS: u32 = 30;
const KEY_PERSON_AT: u32 = KEY_KIND_BITS + TIME_BITS;
const DAY_MS: u64 = 86_400_000;

/// Identifies a link: the id, the user, and for counted links the day.
type LinkKey = (u64, u64, u64);

#[derive(Debug, Default)]
pub struct RunBuilder {
    keys: Vec<u128>,
    /// When each link was first and last reported, since the year 1, and by how many events.
    links: HashMap<LinkKey, (u64, u64, u32)>,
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
        self.merge_link((id, user, 0), (from, to, 0));
    }

    /// Adds a link whose reports are counted by day.
    #[inline]
    pub fn count_link(&mut self, link: CountedLink) {
        let (first, last) = (since_begin(link.first_ms), since_begin(link.last_ms));
        self.merge_link((link.id, link.user, first / DAY_MS), (first, last, link.events));
    }

    #[inline]
    fn merge_link(&mut self, key: LinkKey, (from, to, more): (u64, u64, u32)) {
        let (first, last, events) = self.links.entry(key).or_insert((from, to, 0));
        (*first, *last, *events) =
            ((*first).min(from), (*last).max(to), events.saturating_add(more));
    }

    /// Adds the rows and links of another builder.
    pub fn append(&mut self, mut other: Self) {
        self.keys.append(&mut other.keys);
        other.links.into_iter().for_each(|(key, link)| self.merge_link(key, link));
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
        for part in run.parts() {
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
        for link in run.kept_links().iter().map(KeptLink::decode) {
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
        let of_links = links.values().flat_map(|(first, last, _)| [*first, *last]);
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
        let (mut persons, mut rows) =
            (Vec::new(), Vec::with_capacity(keys.len() * row_bytes + PADDING));
        let (mut who_before, mut people) = (None, 0u32);
        for (at, key) in keys.iter().enumerate() {
            let who = (key >> KEY_PERSON_AT) as u64;
            let is_first = who_before != Some(who);
            if is_first {
                who_before = Some(who);
                people += 1;
                run.has_unnamed |= who & 1 == 1;
                persons
                    .extend_from_slice(&(who & mask(REST_BITS + 1)).to_le_bytes()[..PERSON_BYTES]);
            }
            let time = time_of(*key).saturating_sub(base);
            let word =
                u64::from(is_first) << (time_bits + kind_bits) | time << kind_bits | kind_of(*key);
            // Copying a whole word is faster than copying a length that is not a constant.
            rows.extend_from_slice(&word.to_le_bytes());
            rows.truncate((at + 1) * row_bytes);
            let end = &mut run.ends[part_of(who >> 1)];
            (end[0], end[1]) = (people, at as u32 + 1);
        }
        drop(keys);
        let shift = run.link_shift();
        let steps = |time: u64| (time.saturating_sub(base) >> shift) as u32;
        let link = |((id, user, _), (first, last, events)): (LinkKey, (u64, u64, u32))| KeptLink {
            id,
            user,
            first: steps(first),
            last: steps(last),
            events,
        };
        let mut links: Vec<KeptLink> = links.into_iter().map(link).collect();
        links.sort_unstable_by_key(|link| (link.id, link.user, link.first));
        let mut encoded = Vec::with_capacity(links.len() * LINK_BYTES);
        for (at, link) in links.iter().enumerate() {
            run.ends[part_of(link.id)][2] = at as u32 + 1;
            encoded.extend(link.encode());
        }
        (run.people, run.rows, run.links) = (padded(persons), padded(rows), encoded.into());
        run.close();
        run
    }
}

pub(super) fn padded(mut bytes: Vec<u8>) -> Bytes {
    bytes.extend_from_slice(&[0; PADDING]);
    bytes.into_boxed_slice().into()
}

impl Run {
    /// Completes the `ends` of all parts: empty parts end where the part before them ends, and are
    /// dropped at both ends of the list.
    pub(super) fn close(&mut self) {
        let mut before = [0; 3];
        for end in &mut self.ends {
            (0..3).for_each(|of| end[of] = end[of].max(before[of]));
            before = *end;
        }
        let first = self.ends.iter().position(|end| *end != [0; 3]);
        let last = self.ends.iter().position(|end| *end == before);
        (self.first_part, self.ends) = match first.zip(last) {
            Some((first, last)) => (first, self.ends[first..=last].to_vec()),
            None => (0, Vec::new()),
        };
    }
}

const _: () = assert!(from_begin(0) == BEGIN_MS);
