//! How many seeds or random rounds a test tries. `.ci/run` tries all of them.

/// Returns `all` if `DROVER_TEST_LONG_RUNS` is set, and otherwise a quarter of it.
pub fn run_length(all: usize) -> usize {
    match std::env::var_os("DROVER_TEST_LONG_RUNS") {
        Some(_) => all,
        None => all.div_ceil(4),
    }
}
