//! Rules about the source tree itself.
#![expect(clippy::unwrap_used)]

mod blocking;
mod causes;
mod features;
mod interface;
mod layers;
mod paths;
mod shutdown;
mod skips;
mod waits;

use std::path::{Path, PathBuf};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// The Rust files at or below `path`, with their text.
fn sources(path: &Path) -> Vec<(PathBuf, String)> {
    let name = path.file_name().unwrap().to_str().unwrap();
    let is_skipped = ["target", "node_modules"].contains(&name) || name.starts_with('.');
    if path.is_dir() && (path == Path::new(ROOT) || !is_skipped) {
        let entries = path.read_dir().unwrap();
        entries
            .flat_map(|entry| sources(&entry.unwrap().path()))
            .collect()
    } else if name.ends_with(".rs") {
        vec![(path.to_owned(), std::fs::read_to_string(path).unwrap())]
    } else {
        Vec::new()
    }
}

/// Runs cargo in the repository, with these further variables, and returns its output.
fn cargo(arguments: &[&str], variables: &[(&str, &Path)]) -> String {
    let mut command = drover_test_support::relay::cargo();
    command.args(arguments);
    let output = command.envs(variables.iter().copied()).output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}
