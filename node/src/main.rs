//! The process `tallymesh`: see `tallymesh --help`.

use clap::Parser;
use libmimalloc_sys::{
    mi_option_allow_thp, mi_option_arena_purge_mult, mi_option_purge_delay, mi_option_set_default,
};
use mimalloc::MiMalloc;
use tallymesh_storage::buffers::{Allocator, POOL};

#[global_allocator]
static ALLOCATOR: Allocator<MiMalloc> = Allocator { pool: &POOL, other: MiMalloc };

// Test builds contain deliberately planted bugs, switched off by default, so that all tests can
// share one build.
const _: () = assert!(
    !tallymesh_storage::planted::COMPILED_IN || cfg!(debug_assertions),
    "a release has no planted bugs"
);

/// How soon freed memory is returned to the operating system. With the allocator's default of one
/// second, a sixth more memory stays resident while batches come and go; with no delay, the same
/// pages are requested again and again, which costs 6% more CPU (ops/bench).
const ALLOCATOR_PURGE_DELAY_MS: std::ffi::c_long = 20;

#[expect(
    unsafe_code,
    reason = "a foreign function; it is not thread safe, and there is one thread yet"
)]
fn set_up_allocator() {
    let options = [
        (mi_option_purge_delay, ALLOCATOR_PURGE_DELAY_MS),
        // Arenas would wait four times as long.
        (mi_option_arena_purge_mult, 1),
        // Only whole huge pages would be returned, although the node uses none.
        (mi_option_allow_thp, 1),
    ];
    for (option, value) in options {
        unsafe { mi_option_set_default(option, value) }
    }
}

fn main() -> std::process::ExitCode {
    set_up_allocator();
    // Ingest allocates and frees memory by the megabyte. With transparent huge pages, the kernel
    // clears 2 MiB whenever one is touched, which took a third of all CPU time (ops/bench). If they
    // cannot be turned off, the node is only slower.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    tallymesh_node::config::open_files::raise_limit();
    tallymesh_node::cli::run(tallymesh_node::cli::Cli::parse())
}
