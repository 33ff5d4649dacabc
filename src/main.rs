//! The `drover` executable: sets up the allocator, and runs the library's `main`.

use libmimalloc_sys::{
    mi_option_allow_thp, mi_option_page_max_reclaim, mi_option_purge_delay, mi_option_set_default,
};
use mimalloc::MiMalloc;

#[global_allocator]
static GLOBAL: MiMalloc = MiMalloc;

/// The value for mimalloc's option `purge_delay`. Memory that has been free for this long is returned to the system by
/// whichever thread next frees a page. After many connections have ended, that would hold up a shard for tens of
/// milliseconds. The delay is long enough that the library's own purging (`os/purge.rs`) comes first even under load.
const PURGE_DELAY_MS: std::ffi::c_long = 60_000;

/// The value for mimalloc's option `page_max_reclaim`. In mimalloc, a thread that frees a block in a page that no thread
/// owns may take that page over. It does so only while it owns fewer than this many pages of that block size.
///
/// This bounds the lists of partly used pages, which mimalloc walks now and then in the middle of an allocation. When ten
/// thousand connections end at once, they leave a hole in so many pages that one walk would hold up a shard for 20 ms.
/// A page beyond the bound stays without an owner, on no thread's list. It is not wasted: mimalloc takes over such a
/// page before it allocates a new one.
const RECLAIMED_PAGES_MAX: std::ffi::c_long = 16;

/// The value for mimalloc's option `allow_thp`: it may use transparent huge pages, and splits one to return a part of it.
/// With its default of 2, it returns only whole huge pages, so the few blocks that outlive a peak keep much of the peak's
/// memory resident.
const HUGE_PAGES_MAY_BE_SPLIT: std::ffi::c_long = 1;

/// Sets the options that keep mimalloc from doing long work on a shard, and from holding on to free memory. Its
/// environment variables override them.
fn tune_allocator() {
    #[expect(unsafe_code)]
    // SAFETY: the options exist, and no other thread runs yet.
    unsafe {
        mi_option_set_default(mi_option_purge_delay, PURGE_DELAY_MS);
        mi_option_set_default(mi_option_page_max_reclaim, RECLAIMED_PAGES_MAX);
        mi_option_set_default(mi_option_allow_thp, HUGE_PAGES_MAY_BE_SPLIT);
    }
}

fn main() -> std::process::ExitCode {
    tune_allocator();
    let args: Vec<_> = std::env::args_os().collect();
    drover::main(&args)
}
