//! How many seeds or random rounds a test tries.

/// Returns `all` if `DROVER_TEST_LONG_RUNS` is set, and otherwise a quarter of it. The value `brief` also gives a
/// quarter, and only turns on the tests that need the variable.
pub fn run_length(all: usize) -> usize {
    match std::env::var_os("DROVER_TEST_LONG_RUNS") {
        Some(value) if value != "brief" => all,
        _ => all.div_ceil(4),
    }
}
