//! The `drover` executable: sets up the allocator, and runs the library's `main`.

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

/// Sets the options that keep mimalloc from doing long work on a shard. Its environment variables override them.
fn tune_allocator() {
    // `libmimalloc_sys` has no constants for these options, so their numbers are written out. The assertion fails the
    // build if the number of options changes, since they may then have moved.
    const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;
    const PAGE_MAX_RECLAIM: libmimalloc_sys::mi_option_t = 41;
    const _: () = assert!(libmimalloc_sys::_mi_option_last == 47);

    #[allow(unsafe_code)]
    // SAFETY: the options exist, and no other thread runs yet.
    unsafe {
        libmimalloc_sys::mi_option_set_default(PURGE_DELAY, PURGE_DELAY_MS);
        libmimalloc_sys::mi_option_set_default(PAGE_MAX_RECLAIM, RECLAIMED_PAGES_MAX);
    }
}

fn main() -> std::process::ExitCode {
    tune_allocator();
    let args: Vec<_> = std::env::args_os().collect();
    drover::main(&args)
}
