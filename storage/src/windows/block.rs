//! An immutable block of windows: one allocation or a slice of a mapped file, which is validated
//! once and read in place.
//!
//! Layout, little-endian: magic `TMWN`, version `u32`, length of the archive `u64`; then the rkyv
//! archive of [`Columns`]. 16-aligned.

pub(super) mod add;
pub(super) mod builder;
pub(super) mod columns;
pub(super) mod lists;
pub(super) mod merged;
pub(super) mod sections;
pub(super) mod sources;
pub(super) mod totals;

use std::sync::Arc;

use bytes::Bytes;
use rkyv::util::AlignedVec;
use tallymesh_protocol::aggregate::{Extra, Last, bin_of};
use tallymesh_protocol::time::Grain;
use tallymesh_protocol::weight::WEIGHT_ONE;

use crate::StorageError;
use columns::{ArchivedColumns, Columns, Identities, WindowWeights};
use sections::Sections;
use sources::{Checksum, Sources};
use totals::Derived;

pub(super) const BLOCK_MAGIC: [u8; 4] = *b"TMWN";
const VERSION_ALL_IDS: u32 = 2;
/// 3: the column `last_ids` may be shorter than the others; written if it is.
pub(super) const BLOCK_VERSION: u32 = 3;
/// Alignment of a block in memory and in its file, in bytes.
pub(super) const BLOCK_ALIGN: usize = 16;
const HEADER_BYTES: usize = 16;

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub(super) enum BlockError {
    #[error("block version {0} is not supported (this build reads up to {BLOCK_VERSION})")]
    Version(u32),
    #[error("{0}")]
    Damaged(&'static str),
}

/// Windows of one grain and partition.
pub(super) struct Block {
    bytes: Bytes,
    pub grain: Grain,
    pub partition_ms: i64,
    /// Start of the first and of the last window, UTC milliseconds.
    pub first_ms: i64,
    pub last_ms: i64,
    /// Number of windows and events. They are stored separately from the bytes, so that statistics
    /// need not load every block into memory.
    windows: usize,
    pub events: u64,
    /// Cached totals, shared with copies of this block elsewhere in memory.
    derived: Arc<Derived>,
    /// The saved blocks that this one is, or was made of since it was last saved.
    pub sources: Sources,
}

impl Block {
    /// Encodes the columns that a builder made.
    pub fn encode(columns: &Columns, capacity: usize) -> Self {
        let mut out = AlignedVec::<BLOCK_ALIGN>::with_capacity(HEADER_BYTES + capacity);
        out.extend_from_slice(&BLOCK_MAGIC);
        let has_all_ids = columns.last_ids.len() == columns.sums.len();
        let version = if has_all_ids { VERSION_ALL_IDS } else { BLOCK_VERSION };
        out.extend_from_slice(&version.to_le_bytes());
        out.extend_from_slice(&[0; 8]);
        let mut out = match rkyv::api::high::to_bytes_in::<_, rkyv::rancor::Error>(columns, out) {
            Ok(bytes) => bytes,
            // Serialising plain columns into memory can fail only if memory runs out, which aborts
            // the process.
            Err(error) => unreachable!("encoding a block: {error}"),
        };
        let archive = (out.len() - HEADER_BYTES) as u64;
        out[8..HEADER_BYTES].copy_from_slice(&archive.to_le_bytes());
        out.shrink_to_fit();
        Self::with_summary(Bytes::from_owner(out))
    }

    /// Validates bytes from disk.
    ///
    /// # Errors
    /// Any violation of the format. Hostile bytes never cause a panic or an out-of-bounds read.
    pub fn open(bytes: Bytes) -> Result<Self, BlockError> {
        let bytes = if (bytes.as_ptr() as usize).is_multiple_of(BLOCK_ALIGN) {
            bytes
        } else {
            let mut aligned = AlignedVec::<BLOCK_ALIGN>::with_capacity(bytes.len());
            aligned.extend_from_slice(&bytes);
            Bytes::from_owner(aligned)
        };
        let (header, archive) = bytes
            .split_at_checked(HEADER_BYTES)
            .ok_or(BlockError::Damaged("the block header is cut off"))?;
        if header[..4] != BLOCK_MAGIC {
            return Err(BlockError::Damaged("not a block of windows"));
        }
        let version = u32::from_le_bytes([header[4], header[5], header[6], header[7]]);
        if !(VERSION_ALL_IDS..=BLOCK_VERSION).contains(&version) {
            return Err(BlockError::Version(version));
        }
        if header[8..] != (archive.len() as u64).to_le_bytes() {
            return Err(BlockError::Damaged("the block's length is not what its header says"));
        }
        let columns = rkyv::access::<ArchivedColumns, rkyv::rancor::Error>(archive)
            .map_err(|_| BlockError::Damaged("the archive is malformed"))?;
        columns.check().map_err(BlockError::Damaged)?;
        Ok(Self::with_summary(bytes))
    }

    fn with_summary(bytes: Bytes) -> Self {
        let mut block = Self {
            bytes,
            grain: Grain::Minute,
            partition_ms: 0,
            first_ms: 0,
            last_ms: 0,
            windows: 0,
            events: 0,
            derived: Arc::default(),
            sources: Sources::default(),
        };
        let columns = block.columns();
        let (first_ms, last_ms) = (columns.start_ms(0), columns.start_ms(columns.starts.len() - 1));
        let summary = (
            columns.grain(),
            columns.partition_ms.to_native(),
            first_ms,
            last_ms,
            columns.keys.len(),
            columns.events.to_native(),
        );
        (
            block.grain,
            block.partition_ms,
            block.first_ms,
            block.last_ms,
            block.windows,
            block.events,
        ) = summary;
        block
    }

    #[expect(
        unsafe_code,
        reason = "read in place without checking the archive again at every scan"
    )]
    #[inline]
    pub fn columns(&self) -> &ArchivedColumns {
        // SAFETY: the bytes are private, immutable and at a 16-aligned address. They were either
        // written by `encode`, or validated for this type by `rkyv::access` in `open`, or are equal
        // to such bytes (`moved_to` takes them from the immutable file that they were written to or
        // validated in). In all cases the archive extends to the end of the bytes.
        unsafe { rkyv::access_unchecked::<ArchivedColumns>(&self.bytes[HEADER_BYTES..]) }
    }

    /// Loads the pages of the block, for readers that cannot fail.
    ///
    /// # Panics
    /// The disk cannot read them, or they are known to be damaged. That ends one replica or one
    /// job, whereas reading them could end the process.
    pub fn load_or_panic(&self) {
        if self.is_saved()
            && let Err(damage) = self.sources.load()
        {
            panic!("{damage}");
        }
    }

    /// The columns, for readers of nothing but start times, keys and counts, whose pages it loads.
    ///
    /// # Errors
    /// The disk cannot read them, or the block is known to be damaged. Its shard then stops.
    pub fn counts(&self) -> Result<&ArchivedColumns, StorageError> {
        if self.is_saved() {
            self.sources.load_sections(Sections::COUNTS)?;
        }
        Ok(self.columns())
    }

    /// Like [`Self::counts`], for readers that cannot fail.
    ///
    /// # Panics
    /// See [`Self::load_or_panic`].
    pub fn counts_or_panic(&self) -> &ArchivedColumns {
        self.counts().unwrap_or_else(|damage| panic!("{damage}"))
    }

    /// Whether the bytes are those of a file, and not made of such bytes.
    pub fn is_saved(&self) -> bool {
        self.sources.is_only(&self.bytes)
    }

    /// The cached totals of this block.
    pub fn derived(&self) -> &Derived {
        &self.derived
    }

    /// Returns the same block, backed by another copy of its bytes. The content is not compared, so
    /// that the pages of a mapped file are not loaded before they are needed.
    ///
    /// # Errors
    /// Fails if the bytes have the wrong length or alignment.
    pub fn moved_to(&self, bytes: Bytes, checksum: &Arc<Checksum>) -> Result<Self, BlockError> {
        if bytes.len() != self.bytes.len() || !(bytes.as_ptr() as usize).is_multiple_of(BLOCK_ALIGN)
        {
            return Err(BlockError::Damaged("the block is not where it was written"));
        }
        let Self { grain, partition_ms, first_ms, last_ms, windows, events, .. } = *self;
        Ok(Self {
            sources: Sources::saved(bytes.clone(), checksum.clone()),
            bytes,
            grain,
            partition_ms,
            first_ms,
            last_ms,
            windows,
            events,
            derived: self.derived.clone(),
        })
    }

    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    pub fn windows(&self) -> usize {
        self.windows
    }
}

impl ArchivedColumns {
    pub fn window(&self, index: usize, start_ms: i64) -> WindowRef<'_> {
        WindowRef { columns: self, index, start_ms }
    }
}

/// A window, read in place.
#[derive(Clone, Copy)]
pub(super) struct WindowRef<'a> {
    columns: &'a ArchivedColumns,
    index: usize,
    start_ms: i64,
}

/// The value aggregates of a window that has at least one value.
pub(super) struct WindowValues {
    pub count: u64,
    pub sum: f64,
    pub min: f64,
    pub max: f64,
    pub last: Last,
    /// Position among the windows with several values.
    several: Option<usize>,
}

impl WindowValues {
    /// Whether the window has entries in the columns that only windows with several values, or with
    /// weights, use.
    pub fn is_several(&self) -> bool {
        self.several.is_some()
    }
}

impl<'a> WindowRef<'a> {
    #[inline]
    pub fn count(&self) -> u64 {
        self.columns.counts.get(self.index)
    }

    /// Reads from the columns that most windows use, to bring them into the processor's cache. The
    /// result means nothing. No branch depends on what is read, so calls for many windows overlap.
    #[inline]
    pub fn touch(&self) -> u64 {
        let c = self.columns;
        let of_values = c
            .valued_rank(self.index)
            .map_or(0, |at| c.sums[at].to_native().to_bits() ^ c.last_offsets.get(at));
        self.count() ^ c.users.touch(self.index) ^ c.sessions.touch(self.index) ^ of_values
    }

    /// The weights of the window. `None` if all its events have the weight 1.
    #[inline]
    pub fn weights(&self) -> Option<WindowWeights> {
        let weighted = self.columns.weighted.as_ref()?;
        let at = weighted.windows.rank(self.index)?;
        Some(WindowWeights { events: weighted.events.get(at), values: weighted.values.get(at) })
    }

    /// Returns the difference that the weights make to the counts. The columns of values are only
    /// read `with_values`; otherwise their difference is 0.
    #[inline]
    pub fn extra(&self, with_values: bool) -> Option<Extra> {
        let weights = self.weights()?;
        let extra = |weight: u64, count: u64| {
            i128::from(weight) - i128::from(count) * i128::from(WEIGHT_ONE)
        };
        let of_values = || extra(weights.values, self.values().map_or(0, |values| values.count));
        Some(Extra {
            events: extra(weights.events, self.count()),
            values: if with_values { of_values() } else { 0 },
        })
    }

    #[inline]
    pub fn users(&self) -> Identities<'a> {
        self.columns.users.get(self.index)
    }

    #[inline]
    pub fn sessions(&self) -> Identities<'a> {
        self.columns.sessions.get(self.index)
    }

    #[inline]
    pub fn values(&self) -> Option<WindowValues> {
        let c = self.columns;
        let at = c.valued_rank(self.index)?;
        let sum = c.sums[at].to_native();
        let several = c.several.rank(at);
        let last = |value| Last {
            time_ms: self.start_ms + c.last_offsets.get(at) as i64,
            id: c.last_ids.get(at).map_or(Last::NO_ID, |id| id.to_native()),
            value,
        };
        Some(match several {
            None => WindowValues { count: 1, sum, min: sum, max: sum, last: last(sum), several },
            Some(s) => WindowValues {
                count: c.value_counts.get(s),
                sum,
                min: c.mins[s].to_native(),
                max: c.maxs[s].to_native(),
                last: last(c.lasts[s].to_native()),
                several,
            },
        })
    }

    /// Passes every bin of the values to `each`, with its count, or with its weight in millionths
    /// if the window has weights.
    #[inline]
    pub fn bins(&self, values: &WindowValues, mut each: impl FnMut(i32, u64)) {
        let c = self.columns;
        match values.several {
            None => each(bin_of(values.sum), 1),
            Some(s) => {
                let base = i64::from(c.bin_base.to_native());
                c.bin_ends
                    .range(s)
                    .for_each(|b| each((base + c.bins.get(b) as i64) as i32, c.bin_counts.get(b)));
            }
        }
    }
}
