//! Splits a parcel into one piece for each shard. A row goes to the shard of its person, and a link
//! to the shard of its visitor, where the rows from before the login are.
//!
//! A piece has a [`Section`] for each tenant: its name, the erased people, the home keys, the rows
//! (person, time, and a `u16` with the index of the key and whether the person is a visitor), and
//! the links (visitor, user, time).

use std::collections::BTreeMap;

use tallymesh_journeys::{Link, varint};

use super::{
    Parcel, WIDE, put_bytes, put_people, put_wide, shard_of, take_bytes, take_keys, take_people,
    wide, wide_time,
};

const ROW_BYTES: usize = 2 * WIDE + 2;
const LINK_BYTES: usize = 3 * WIDE;
const IS_UNNAMED: u16 = 1 << 15;

/// A row as the shard of its person receives it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PieceRow {
    pub person: u64,
    /// Whether the person is a device or a session, which a link may resolve to a user.
    pub is_unnamed: bool,
    pub time_ms: i64,
    /// Index into [`Section::keys`].
    pub key: u16,
}

/// What a piece has for one tenant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Section<'a> {
    pub tenant: &'a str,
    pub erased: Vec<u64>,
    pub keys: Vec<&'a [u8]>,
    /// For [`rows_in`].
    pub rows: &'a [u8],
    /// For [`links_in`].
    pub links: &'a [u8],
}

impl<'a> Section<'a> {
    /// Decodes the body of a piece. `None` if it is invalid.
    pub fn all(mut rest: &'a [u8]) -> Option<Vec<Self>> {
        let mut all = Vec::new();
        while !rest.is_empty() {
            let section = Self {
                tenant: str::from_utf8(take_bytes(&mut rest)?).ok()?,
                erased: take_people(&mut rest)?,
                keys: take_keys(&mut rest)?,
                rows: take_bytes(&mut rest)?,
                links: take_bytes(&mut rest)?,
            };
            let is_sound = section.rows.len().is_multiple_of(ROW_BYTES)
                && section.links.len().is_multiple_of(LINK_BYTES)
                && rows_in(section.rows).all(|row| usize::from(row.key) < section.keys.len());
            all.push(is_sound.then_some(section)?);
        }
        Some(all)
    }
}

pub fn rows_in(bytes: &[u8]) -> impl ExactSizeIterator<Item = PieceRow> + '_ {
    bytes.as_chunks::<ROW_BYTES>().0.iter().map(|row| {
        let last = u16::from_le_bytes([row[2 * WIDE], row[2 * WIDE + 1]]);
        PieceRow {
            person: wide(row, 0),
            is_unnamed: last & IS_UNNAMED != 0,
            time_ms: wide_time(row, 1),
            key: last & !IS_UNNAMED,
        }
    })
}

pub fn links_in(bytes: &[u8]) -> impl ExactSizeIterator<Item = Link> + '_ {
    let links = bytes.as_chunks::<LINK_BYTES>().0.iter();
    links.map(|link| Link { id: wide(link, 0), user: wide(link, 1), time_ms: wide_time(link, 2) })
}

/// A section while it is filled.
#[derive(Clone, Default)]
struct Draft {
    /// The tenant's keys that the rows use, as their indexes in the parcel.
    keys: Vec<u16>,
    /// For each key of the tenant, one more than its place in `keys`; 0 while it is not used.
    places: Vec<u16>,
    rows: Vec<u8>,
    links: Vec<u8>,
}

impl Parcel {
    /// Appends each shard's piece to its message. There is one message for each shard.
    pub fn split(&self, messages: &mut [Vec<u8>]) {
        let shards = messages.len();
        // For each tenant, its number and how many keys it has.
        let mut tenants: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
        let mut place = |tenant| {
            let next = tenants.len();
            let (number, keys) = tenants.entry(tenant).or_insert((next, 0));
            (*number, std::mem::replace(keys, *keys + 1))
        };
        let places: Vec<_> = self.keys().map(|key| key.map(|key| place(key.tenant))).collect();
        if !self.erased.people.is_empty() {
            place(&self.erased.tenant);
        }
        let mut drafts = vec![Draft::default(); tenants.len() * shards];
        for row in self.rows() {
            let Some((tenant, key)) = places[usize::from(row.key)] else { continue };
            let drafts = &mut drafts[tenant * shards..][..shards];
            let (person, is_unnamed) = row.actor.person(row.time_ms);
            let draft = &mut drafts[shard_of(person, shards as u16)];
            if draft.places.len() <= key {
                draft.places.resize(key + 1, 0);
            }
            if draft.places[key] == 0 {
                draft.keys.push(row.key);
                draft.places[key] = draft.keys.len() as u16;
            }
            let last = (draft.places[key] - 1) | if is_unnamed { IS_UNNAMED } else { 0 };
            let mut bytes = [0; ROW_BYTES];
            put_wide(&mut bytes, [person, row.time_ms as u64]);
            bytes[2 * WIDE..].copy_from_slice(&last.to_le_bytes());
            draft.rows.extend_from_slice(&bytes);
            if row.actor.is_link() {
                let mut bytes = [0; LINK_BYTES];
                put_wide(&mut bytes, [row.actor.visitor, row.actor.user, row.time_ms as u64]);
                drafts[shard_of(row.actor.visitor, shards as u16)].links.extend_from_slice(&bytes);
            }
        }
        for (tenant, (number, _)) in tenants {
            // Every shard may have links to an erased user.
            let erased = if tenant == self.erased.tenant { &self.erased.people[..] } else { &[] };
            for (out, draft) in messages.iter_mut().zip(&drafts[number * shards..]) {
                if draft.rows.is_empty() && draft.links.is_empty() && erased.is_empty() {
                    continue;
                }
                put_bytes(out, tenant.as_bytes());
                put_people(out, erased);
                varint::put(out, draft.keys.len() as u64);
                draft.keys.iter().for_each(|key| put_bytes(out, &self.keys[usize::from(*key)]));
                out.reserve_exact(draft.rows.len() + draft.links.len() + 2 * size_of::<u64>());
                put_bytes(out, &draft.rows);
                put_bytes(out, &draft.links);
            }
        }
    }
}
