//! Threads are started in one way, which names them, guards them, and makes a refusal an error.

use crate::paths::{paths, tokens};
use crate::{ROOT, sources};
use std::path::Path;

/// The sources of the program. `benches` is missing because it may not depend on the relay's crates, and since a bench
/// that is refused a thread has to end anyway.
const FOLDERS: [&str; 10] = [
    "src",
    "backends/src",
    "client/src",
    "engine/src",
    "import/src",
    "media/src",
    "storage/src",
    "transport/src",
    "vectors/src",
    "wire/src",
];

/// The files that may start threads by themselves.
const STARTERS: [&str; 3] = [
    "storage/src/internal/threads.rs",
    "client/src/threads.rs",
    "src/os/runtime.rs",
];

/// The first way in which `text` starts a thread, before its module of tests.
fn own_start(text: &str) -> Option<String> {
    let code = text.split("mod tests {").next().unwrap();
    // Parsing is slow, and most files never mention a thread.
    if !code.contains("thread") {
        return None;
    }
    if tokens(code).contains(&"new_multi_thread") {
        return Some("new_multi_thread".into());
    }
    let starts = |pair: &[String]| pair[0] == "thread" && ["spawn", "scope", "Builder"].contains(&&*pair[1]);
    let path = paths(code).into_iter().find(|path| path.windows(2).any(starts))?;
    Some(path.join("::"))
}

#[test]
fn only_a_few_files_start_threads_by_themselves() {
    assert!(own_start("use std::thread::{self, Builder};").is_some());

    let mut found = Vec::new();
    for folder in FOLDERS {
        for (file, text) in sources(&Path::new(ROOT).join(folder)) {
            let file = file.strip_prefix(ROOT).unwrap().to_str().unwrap();
            let is_for_tests = file.contains("tests") || file.starts_with("storage/src/contract");
            if !is_for_tests && !STARTERS.contains(&file) {
                found.extend(own_start(&text).map(|start| format!("{file}: {start}")));
            }
        }
    }
    assert!(found.is_empty(), "use `Thread` or `runtime()` in {found:#?}");
}
