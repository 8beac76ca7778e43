//! Memory for buffers, which all threads share.
//!
//! Batches, blocks, rows and parts of tables have tens to hundreds of kilobytes, and one thread
//! frees what another has allocated. For each of these sizes, mimalloc gives each thread 4 MiB, and
//! returns none of it while a single buffer in there lives. So memory would grow for minutes, to
//! several times what is in use, and further with each new thread.
//!
//! Here each buffer is a mapping of its own, so it can be returned by itself. A limited number of
//! freed ones is kept for reuse, because getting fresh pages costs more than writing to them. If
//! none of them has the right size, a similar one is resized, which keeps its pages.

#![expect(unsafe_code, reason = "an allocator hands out raw memory")]

#[cfg(test)]
mod tests;

use std::alloc::{GlobalAlloc, Layout};
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use memmap2::{MmapMut, MmapRaw};

/// Sizes of the buffers that come from the pool, in bytes.
const BUFFER_BYTES_MIN: usize = 20 << 10;
const BUFFER_BYTES_MAX: usize = 32 << 20;
/// Limits of the freed buffers that are kept: their size together in bytes, and their number.
const SPARE_BYTES_MAX: usize = 64 << 20;
const SPARE_BUFFERS_MAX: usize = 1_024;
/// Maximum number of mappings: a quarter of what Linux allows a process by default, because files
/// are mapped too. Further buffers come from the other allocator.
const MAPPINGS_MAX: usize = if cfg!(test) { 2_048 } else { 16_384 };
/// The largest size of a page of memory on common systems, in bytes.
const PAGE_BYTES_MAX: usize = 64 << 10;
/// Room for the [`Header`] before each buffer, in bytes. It is also the greatest alignment.
const HEADER_BYTES: usize = 64;

/// The mapping that a buffer is in. `None` if the buffer is from the other allocator.
type Header = Option<MmapRaw>;

const _: () = assert!(size_of::<Header>() <= HEADER_BYTES);
const _: () = assert!(roomy(HEADER_BYTES + BUFFER_BYTES_MAX) <= SPARE_BYTES_MAX);
const _: () = assert!(
    SPARE_BUFFERS_MAX.next_power_of_two() * size_of::<MmapRaw>() < BUFFER_BYTES_MIN,
    "the list grows under the pool's lock, so it must not come from the pool"
);

/// The pool of this process. It stays empty unless the global allocator uses it.
pub static POOL: Pool = Pool::new();

/// Sizes of the mappings, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BufferStats {
    pub used_bytes: u64,
    pub spare_bytes: u64,
}

/// The mappings of buffers. Its lock is that of the standard library, because the one of
/// `parking_lot` allocates while it waits.
pub struct Pool(Mutex<State>);

struct State {
    /// The one that was freed last is at the end.
    spare: VecDeque<MmapRaw>,
    /// How many of the first ones were here already at the last call of [`Pool::release_idle`].
    idle: usize,
    spare_bytes: usize,
    used_bytes: usize,
    used_mappings: usize,
}

impl State {
    fn remove(&mut self, at: usize) -> Option<MmapRaw> {
        let map = self.spare.remove(at)?;
        self.idle -= usize::from(at < self.idle);
        self.spare_bytes -= map.len();
        Some(map)
    }

    /// The position of the spare mapping that is closest to `bytes`, within a factor of two.
    fn most_similar(&self, bytes: usize) -> Option<usize> {
        let lengths = self.spare.iter().map(MmapRaw::len).enumerate();
        let similar = lengths.filter(|(_, len)| (bytes / 2..=bytes * 2).contains(len));
        similar.min_by_key(|(_, len)| len.abs_diff(bytes)).map(|(at, _)| at)
    }

    fn count_used(&mut self, bytes: usize) {
        self.used_bytes += bytes;
        self.used_mappings += 1;
    }
}

impl Pool {
    const fn new() -> Self {
        let spare = VecDeque::new();
        Self(Mutex::new(State { spare, idle: 0, spare_bytes: 0, used_bytes: 0, used_mappings: 0 }))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn stats(&self) -> BufferStats {
        let state = self.lock();
        BufferStats { used_bytes: state.used_bytes as u64, spare_bytes: state.spare_bytes as u64 }
    }

    /// Returns to the system the buffers that nobody has needed since the last call.
    pub fn release_idle(&self) {
        loop {
            let mut state = self.lock();
            if state.idle == 0 {
                state.idle = state.spare.len();
                return;
            }
            let idle = state.remove(0);
            drop(state);
            drop(idle);
        }
    }

    /// Returns a mapping of at least `bytes`, and the offset from which it has only zeroes.
    fn take(&self, bytes: usize) -> Option<(MmapRaw, usize)> {
        let mut state = self.lock();
        // All pages of a used mapping may be resident, so it must not be much too large.
        let fits = |map: &MmapRaw| (bytes..=bytes + bytes / 8).contains(&map.len());
        if let Some(map) = state.spare.iter().rposition(fits).and_then(|at| state.remove(at)) {
            state.count_used(map.len());
            return Some((map, bytes));
        }
        let similar = state.most_similar(bytes).and_then(|at| state.remove(at));
        if similar.is_none() && state.used_mappings + state.spare.len() >= MAPPINGS_MAX {
            return None;
        }
        drop(state);
        let resized = similar.and_then(|mut map| {
            // If it was shortened before, its last page has old bytes beyond its length.
            let used = map.len().next_multiple_of(PAGE_BYTES_MAX);
            resize(&mut map, roomy(bytes)).then_some((map, used))
        });
        let (map, used) = match resized {
            Some(resized) => resized,
            None => (MmapMut::map_anon(roomy(bytes)).ok()?.into(), 0),
        };
        self.lock().count_used(map.len());
        Some((map, used))
    }

    /// Keeps a mapping for reuse. The oldest ones make room for it.
    fn give(&self, map: MmapRaw) {
        let mut state = self.lock();
        while state.spare_bytes + map.len() > SPARE_BYTES_MAX
            || state.spare.len() >= SPARE_BUFFERS_MAX
        {
            let oldest = state.remove(0);
            // Unmapping takes long, so other threads must not wait for it.
            drop(state);
            drop(oldest);
            state = self.lock();
        }
        state.used_bytes -= map.len();
        state.used_mappings -= 1;
        state.spare_bytes += map.len();
        state.spare.push_back(map);
    }
}

/// The length of a new mapping for `bytes`. The next buffer of this kind may be a little longer.
const fn roomy(bytes: usize) -> usize {
    bytes + bytes / 16
}

/// Changes the length of a mapping and keeps its pages. It may get another address. If that is not
/// possible, it stays as it was and the result is `false`.
#[cfg(target_os = "linux")]
fn resize(map: &mut MmapRaw, bytes: usize) -> bool {
    // SAFETY: the mapping is anonymous, so there is no end of a file to reach beyond.
    unsafe { map.remap(bytes, memmap2::RemapOptions::new().may_move(true)) }.is_ok()
}

#[cfg(not(target_os = "linux"))]
fn resize(_: &mut MmapRaw, _: usize) -> bool {
    false
}

/// An allocator that takes buffers from a pool, and all else from `other`.
pub struct Allocator<A> {
    pub pool: &'static Pool,
    pub other: A,
}

#[inline]
fn is_pooled(bytes: usize, align: usize) -> bool {
    bytes.wrapping_sub(BUFFER_BYTES_MIN) <= BUFFER_BYTES_MAX - BUFFER_BYTES_MIN
        && align <= HEADER_BYTES
}

/// The layout of a buffer with its header.
///
/// # Safety
/// `bytes` is at most [`BUFFER_BYTES_MAX`].
unsafe fn with_header(bytes: usize) -> Layout {
    // SAFETY: the alignment is a power of two, and the size is far from overflowing.
    unsafe { Layout::from_size_align_unchecked(HEADER_BYTES + bytes, HEADER_BYTES) }
}

impl<A: GlobalAlloc> Allocator<A> {
    /// # Safety
    /// `bytes` is a size that [`is_pooled`].
    #[inline(never)]
    unsafe fn alloc_buffer(&self, bytes: usize, needs_zeroes: bool) -> *mut u8 {
        let (header, zeroes_from): (Header, _) = match self.pool.take(HEADER_BYTES + bytes) {
            Some((map, zeroes_from)) => (Some(map), zeroes_from),
            None => (None, bytes),
        };
        // SAFETY: either way `start` is aligned to `HEADER_BYTES`, has room for the header and the
        // buffer, and belongs to nobody else. The mapping lives until the header is read again.
        unsafe {
            let start = match &header {
                Some(map) => map.as_mut_ptr(),
                None => self.other.alloc(with_header(bytes)),
            };
            if start.is_null() {
                return start;
            }
            start.cast::<Header>().write(header);
            let buffer = start.add(HEADER_BYTES);
            if needs_zeroes {
                buffer.write_bytes(0, bytes.min(zeroes_from));
            }
            buffer
        }
    }

    /// # Safety
    /// `buffer` is from [`Self::alloc_buffer`], has `bytes`, and is not used again.
    #[inline(never)]
    unsafe fn free_buffer(&self, buffer: *mut u8, bytes: usize) {
        // SAFETY: `alloc_buffer` wrote the header, and it is read only this once. A buffer of the
        // other allocator is never resized in place, so its layout is the one that it was made
        // with.
        unsafe {
            let start = buffer.sub(HEADER_BYTES);
            match start.cast::<Header>().read() {
                Some(map) => self.pool.give(map),
                None => self.other.dealloc(start, with_header(bytes)),
            }
        }
    }

    /// Like [`GlobalAlloc::realloc`], if the old size, the new one or both are pooled.
    ///
    /// # Safety
    /// As [`GlobalAlloc::realloc`].
    #[inline(never)]
    unsafe fn resize_buffer(&self, old: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        let align = layout.align();
        // SAFETY: a pooled buffer has a header. The caller guarantees that the new layout is valid,
        // and two allocations that live at the same time do not overlap.
        unsafe {
            if is_pooled(layout.size(), align)
                && is_pooled(bytes, align)
                && let Some(map) = &*old.sub(HEADER_BYTES).cast::<Header>()
                && (map.len() / 2..=map.len()).contains(&(HEADER_BYTES + bytes))
            {
                return old;
            }
            let new = self.alloc(Layout::from_size_align_unchecked(bytes, align));
            if !new.is_null() {
                new.copy_from_nonoverlapping(old, layout.size().min(bytes));
                self.dealloc(old, layout);
            }
            new
        }
    }
}

// SAFETY: the layout alone decides who makes an allocation, and callers pass the same layout when
// they free it. So each method passes on the guarantees of its caller to the right allocator.
unsafe impl<A: GlobalAlloc> GlobalAlloc for Allocator<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if is_pooled(layout.size(), layout.align()) {
            unsafe { self.alloc_buffer(layout.size(), false) }
        } else {
            unsafe { self.other.alloc(layout) }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if is_pooled(layout.size(), layout.align()) {
            unsafe { self.alloc_buffer(layout.size(), true) }
        } else {
            unsafe { self.other.alloc_zeroed(layout) }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, old: *mut u8, layout: Layout) {
        if is_pooled(layout.size(), layout.align()) {
            unsafe { self.free_buffer(old, layout.size()) }
        } else {
            unsafe { self.other.dealloc(old, layout) }
        }
    }

    #[inline]
    unsafe fn realloc(&self, old: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        if is_pooled(layout.size(), layout.align()) || is_pooled(bytes, layout.align()) {
            unsafe { self.resize_buffer(old, layout, bytes) }
        } else {
            unsafe { self.other.realloc(old, layout, bytes) }
        }
    }
}
