//! Encodes changes of profiles for the log of a shard. Like a batch of events, they are one part of
//! a `Batches` command. The user determines the shard ([`crate::hash::shard_of_person`]). Nodes use
//! the same format to send each other profiles.
//!
//! Little-endian: magic `TMPF`, version `u32`, size limit for all profiles of the shard in bytes
//! `u64`, number of changes `u32`, length of the tenant's name `u32` and the name; for each change
//! the user `u64`, a length `u32`, and a [`Profile`] of that length.

use super::{Profile, is_profile};

const MAGIC: [u8; 4] = *b"TMPF";
const VERSION: u32 = 1;
/// The same layout, for changes that are merged with [`ProfileChanges::pages_give_way`].
const VERSION_PAGES_GIVE_WAY: u32 = 2;
const VERSION_AT: usize = 4;
const HEADER_BYTES: usize = 24;
const COUNT_AT: usize = 16;

/// Whether a part of an entry has this format.
pub fn is_changes(part: &[u8]) -> bool {
    part.starts_with(&MAGIC)
}

/// Whether a part of an entry has changes with [`ProfileChanges::pages_give_way`].
pub fn lets_pages_give_way(part: &[u8]) -> bool {
    is_changes(part) && part[VERSION_AT..].starts_with(&VERSION_PAGES_GIVE_WAY.to_le_bytes())
}

/// Encodes changes.
pub struct ChangesBuilder {
    out: Vec<u8>,
    count: u32,
}

impl ChangesBuilder {
    pub fn new(tenant: &str, room_bytes: u64) -> Self {
        let mut out = Vec::with_capacity(1 << 10);
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&VERSION.to_le_bytes());
        out.extend_from_slice(&room_bytes.to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&(tenant.len() as u32).to_le_bytes());
        out.extend_from_slice(tenant.as_bytes());
        Self { out, count: 0 }
    }

    /// Sets [`ProfileChanges::pages_give_way`], which all replicas must know.
    #[must_use]
    pub fn pages_give_way(mut self, is_on: bool) -> Self {
        let version = if is_on { VERSION_PAGES_GIVE_WAY } else { VERSION };
        self.out[VERSION_AT..VERSION_AT + 4].copy_from_slice(&version.to_le_bytes());
        self
    }

    /// Adds a change. `person` is [`crate::hash::IdentityKeys::user`].
    pub fn push(&mut self, person: u64, change: &Profile) {
        self.out.extend_from_slice(&person.to_le_bytes());
        self.out.extend_from_slice(&(change.bytes().len() as u32).to_le_bytes());
        self.out.extend_from_slice(change.bytes());
        self.count += 1;
    }

    pub fn finish(mut self) -> Vec<u8> {
        self.out[COUNT_AT..COUNT_AT + 4].copy_from_slice(&self.count.to_le_bytes());
        self.out
    }
}

/// Changes that are read in place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProfileChanges<'a> {
    pub tenant: &'a str,
    /// Size limit for all profiles of the shard, in bytes.
    pub room_bytes: u64,
    /// See [`Profile::merge`].
    pub pages_give_way: bool,
    /// Users in the order of their changes, each with an encoded [`Profile`].
    pub people: Vec<(u64, &'a [u8])>,
}

impl<'a> ProfileChanges<'a> {
    /// Parses changes. `None` if the bytes are invalid or of another version.
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
        let word = |at: usize| {
            u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]])
        };
        let pages_give_way = lets_pages_give_way(header);
        if !is_changes(header) || (word(VERSION_AT) != VERSION && !pages_give_way) {
            return None;
        }
        let room_bytes = u64::from(word(8)) | u64::from(word(12)) << 32;
        let (tenant, mut rest) = rest.split_at_checked(word(20) as usize)?;
        let mut people = Vec::new();
        for _ in 0..word(COUNT_AT) {
            let (person, tail) = rest.split_first_chunk()?;
            let (length, tail) = tail.split_first_chunk()?;
            let (change, tail) = tail.split_at_checked(u32::from_le_bytes(*length) as usize)?;
            if !is_profile(change) {
                return None;
            }
            people.push((u64::from_le_bytes(*person), change));
            rest = tail;
        }
        rest.is_empty().then_some(Self {
            tenant: std::str::from_utf8(tenant).ok()?,
            room_bytes,
            pages_give_way,
            people,
        })
    }
}
