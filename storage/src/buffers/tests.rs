use std::alloc::System;

use super::*;

fn allocator() -> Allocator<System> {
    Allocator { pool: Box::leak(Box::new(Pool::new())), other: System }
}

/// An allocation that is freed when it is dropped.
struct Held<'a> {
    from: &'a Allocator<System>,
    start: *mut u8,
    layout: Layout,
}

// SAFETY: it owns its memory, as a `Box` does.
unsafe impl Send for Held<'_> {}

impl<'a> Held<'a> {
    fn aligned(from: &'a Allocator<System>, bytes: usize, align: usize) -> Self {
        let layout = Layout::from_size_align(bytes, align).expect("a layout");
        let start = unsafe { from.alloc_zeroed(layout) };
        assert!(!start.is_null() && start.addr().is_multiple_of(align));
        Self { from, start, layout }
    }

    fn new(from: &'a Allocator<System>, bytes: usize) -> Self {
        Self::aligned(from, bytes, HEADER_BYTES)
    }

    fn bytes(&mut self) -> &mut [u8] {
        unsafe { std::slice::from_raw_parts_mut(self.start, self.layout.size()) }
    }

    /// New bytes get the value `fill`.
    fn resize(&mut self, bytes: usize, fill: u8) {
        let kept = bytes.min(self.layout.size());
        self.start = unsafe { self.from.realloc(self.start, self.layout, bytes) };
        assert!(!self.start.is_null() && self.start.addr().is_multiple_of(self.layout.align()));
        self.layout = Layout::from_size_align(bytes, self.layout.align()).expect("a layout");
        unsafe { self.start.add(kept).write_bytes(fill, bytes - kept) };
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        unsafe { self.from.dealloc(self.start, self.layout) }
    }
}

#[test]
fn a_buffer_that_one_thread_frees_is_reused_by_another_and_zeroed() {
    let allocator = allocator();
    let mut first = Held::new(&allocator, 100_000);
    first.bytes().fill(7);
    let start = first.start;
    std::thread::scope(|scope| drop(scope.spawn(move || drop(first))));
    let [smaller, larger] = [40_000, 240_000].map(|bytes| Held::new(&allocator, bytes));
    assert!(smaller.start != start && larger.start != start, "it fits neither");
    let mut second = Held::new(&allocator, 101_000);
    assert_eq!((second.start, allocator.pool.stats().spare_bytes), (start, 0));
    assert!(second.bytes() == vec![0; 101_000]);
}

#[test]
#[cfg(target_os = "linux")]
fn a_buffer_of_a_similar_size_is_resized_and_zeroed() {
    let allocator = allocator();
    // Growing after shrinking uncovers the rest of a page.
    for bytes in [100_000, 70_001, 130_000, 230_000, 150_003, 290_000] {
        let mut held = Held::new(&allocator, bytes);
        let BufferStats { used_bytes, spare_bytes } = allocator.pool.stats();
        assert_eq!((used_bytes as usize, spare_bytes), (roomy(HEADER_BYTES + bytes), 0));
        assert!(held.bytes() == vec![0; bytes], "{bytes} bytes");
        held.bytes().fill(7);
    }
}

#[test]
fn a_few_buffers_that_live_long_do_not_hold_the_memory_of_the_others() {
    for bytes in [BUFFER_BYTES_MIN, 200_000] {
        let allocator = allocator();
        let all: Vec<_> = (0..1_600).map(|_| Held::new(&allocator, bytes)).collect();
        let few: Vec<_> = all.into_iter().step_by(16).collect();
        let BufferStats { used_bytes, spare_bytes } = allocator.pool.stats();
        assert!((100 * bytes..=113 * bytes).contains(&(used_bytes as usize)), "{used_bytes}");
        assert!((SPARE_BYTES_MAX / 4..=SPARE_BYTES_MAX).contains(&(spare_bytes as usize)));
        assert!(allocator.pool.lock().spare.capacity() * size_of::<MmapRaw>() < BUFFER_BYTES_MIN);
        drop(few);
        assert_eq!(allocator.pool.stats().used_bytes, 0);
    }
}

#[test]
fn buffers_that_nobody_needs_go_back_to_the_system() {
    let allocator = allocator();
    drop([100_000, 500_000].map(|bytes| Held::new(&allocator, bytes)));
    let spare_after_release = || {
        allocator.pool.release_idle();
        allocator.pool.stats().spare_bytes / 100_000
    };
    assert_eq!(spare_after_release(), 6);
    drop(Held::new(&allocator, 100_000));
    assert_eq!([spare_after_release(), spare_after_release()], [1, 0]);
}

#[test]
fn content_survives_every_change_of_size() {
    let (min, max) = (BUFFER_BYTES_MIN, BUFFER_BYTES_MAX);
    let sizes = [100, min - 1, min, min + 1, 4 * min, 3 * min, min, max, max + 1, max, 100, min];
    for align in [1, HEADER_BYTES, 4_096] {
        let allocator = allocator();
        let (mut held, mut wanted) = (Held::aligned(&allocator, 1, align), vec![0]);
        for (bytes, fill) in sizes.into_iter().zip(1..) {
            held.resize(bytes, fill);
            wanted.resize(bytes, fill);
            assert!(held.bytes() == wanted, "{bytes} bytes, aligned to {align}");
            let used = allocator.pool.stats().used_bytes as usize;
            let is_pooled = (min..=max).contains(&bytes) && align <= HEADER_BYTES;
            assert!(if is_pooled { bytes < used && used < 3 * bytes } else { used == 0 });
        }
    }
}

#[test]
fn beyond_the_limit_of_mappings_buffers_come_from_the_other_allocator() {
    let allocator = allocator();
    let all: Vec<_> = (0..MAPPINGS_MAX).map(|_| Held::new(&allocator, BUFFER_BYTES_MIN)).collect();
    let full = allocator.pool.stats();
    let mut further = Held::new(&allocator, 50_000);
    further.resize(60_000, 1);
    assert!(further.bytes() == [vec![0; 50_000], vec![1; 10_000]].concat());
    drop(further);
    assert_eq!(allocator.pool.stats(), full);
    drop(all);
}
