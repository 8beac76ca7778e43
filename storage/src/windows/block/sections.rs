//! The sections of a block: runs of columns that are read together. Each has a CRC of its own, so
//! that a query for counts does not have to verify users, which take most of the bytes.

use tallymesh_protocol::aggregate::Wants;

use super::Block;
use super::columns::{ArchivedColumns, ArchivedPacked};

pub(super) const SECTIONS: usize = 8;

/// A set of sections. Bit `n` stands for the one that is `n`th in the bytes.
#[derive(Clone, Copy)]
pub(in crate::windows) struct Sections(u8);

impl Sections {
    /// The start times at the beginning, and the root of the archive at the end.
    pub const DIRECTORY: Self = Self(1 | 1 << 7);
    /// Keys and counts, and the weights. All that follow include these, and the directory.
    pub const COUNTS: Self = Self(Self::DIRECTORY.0 | 1 << 1 | 1 << 6);
    pub const USERS: Self = Self(Self::COUNTS.0 | 1 << 2);
    pub const SESSIONS: Self = Self(Self::COUNTS.0 | 1 << 3);
    pub const VALUES: Self = Self(Self::COUNTS.0 | 1 << 4);
    pub const BINS: Self = Self(Self::VALUES.0 | 1 << 5);
    pub const ALL: Self = Self(u8::MAX);

    /// What is read to add up windows.
    pub fn of(wants: Wants) -> Self {
        let Wants { users, sessions, values, last, quantiles } = wants;
        let wanted = [
            (users, Self::USERS),
            (sessions, Self::SESSIONS),
            (values || last, Self::VALUES),
            (quantiles, Self::BINS),
        ];
        let wanted = wanted.into_iter().filter(|(is_wanted, _)| *is_wanted);
        wanted.fold(Self::COUNTS, |all, (_, more)| Self(all.0 | more.0))
    }

    pub(super) fn contains(self, section: usize) -> bool {
        self.0 >> section & 1 == 1
    }
}

fn end_of<T>(column: &[T]) -> usize {
    column.as_ptr_range().end.addr()
}

fn end_of_packed(column: &ArchivedPacked) -> usize {
    match column {
        ArchivedPacked::W1(values) => end_of(values),
        ArchivedPacked::W2(values) => end_of(values),
        ArchivedPacked::W4(values) => end_of(values),
        ArchivedPacked::W8(values) => end_of(values),
    }
}

impl Block {
    /// The offset at which each section ends. Columns are archived in the order of their fields.
    pub(super) fn section_ends(&self) -> [usize; SECTIONS] {
        let (columns, start, end) =
            (self.columns(), self.bytes.as_ptr().addr(), end_of(&self.bytes));
        let addresses = [
            end_of(&columns.start_ends),
            end_of_packed(&columns.counts),
            end_of(&columns.users.sketches),
            end_of(&columns.sessions.sketches),
            end_of(&columns.lasts),
            end_of_packed(&columns.bin_counts),
            end - size_of::<ArchivedColumns>(),
            end,
        ];
        // Whatever a file claims, the sections cover every byte once.
        let mut last = start;
        addresses.map(|address| {
            last = address.clamp(last, end);
            last - start
        })
    }
}
