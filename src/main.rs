//! The `drover` executable: sets up the allocator, starts a thread that regularly returns freed memory to the system, and
//! runs the library's `main`.

use mimalloc::MiMalloc;

#[global_allocator]
static GLOBAL: MiMalloc = MiMalloc;

/// How often freed memory is returned to the system. It is slightly shorter than mimalloc's own purge delay.
const PURGE_EVERY: std::time::Duration = std::time::Duration::from_millis(900);

/// Returns freed memory to the system. mimalloc would do that on whichever thread next frees a page: not at all in a quiet
/// relay, and in a busy one on a shard, for milliseconds.
fn purge() {
    // Only a thread that has allocated can collect.
    drop(std::hint::black_box(Box::new(0)));

    loop {
        std::thread::sleep(PURGE_EVERY);
        #[allow(unsafe_code)]
        // SAFETY: `mi_collect` has no preconditions, and any thread may call it.
        unsafe {
            libmimalloc_sys::mi_collect(true)
        };
    }
}

fn main() -> std::process::ExitCode {
    let _ = std::thread::Builder::new()
        .name("drover-purge".into())
        .spawn(purge);
    let args: Vec<_> = std::env::args_os().collect();
    drover::main(&args)
}
