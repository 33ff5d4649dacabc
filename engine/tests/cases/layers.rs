//! Imports between the engine's folders point one way: from a protocol to `core`.

use std::path::{Path, PathBuf};

fn entries(folder: &Path) -> Vec<PathBuf> {
    folder
        .read_dir()
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect()
}

fn sources(path: PathBuf) -> Vec<PathBuf> {
    if path.is_dir() {
        entries(&path).into_iter().flat_map(sources).collect()
    } else {
        vec![path]
    }
}

#[test]
fn core_names_no_protocol_and_protocols_import_only_core() {
    let mut folders = entries(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    folders.retain(|path| path.is_dir());
    let names: Vec<&str> = folders
        .iter()
        .map(|path| path.file_name().unwrap().to_str().unwrap())
        .collect();
    assert!(names.contains(&"core") && names.contains(&"weald"));
    for (folder, own) in folders.iter().zip(&names) {
        for file in sources(folder.clone()) {
            let text = std::fs::read_to_string(&file).unwrap();
            for other in names.iter().filter(|name| !["core", own].contains(name)) {
                let mention = if *own == "core" {
                    other.to_string()
                } else {
                    format!("::{other}")
                };
                assert!(!text.to_lowercase().contains(&mention), "{file:?} names {other}");
            }
            let code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
            for path in code.flat_map(|line| line.split("crate::").skip(1)) {
                // The list has the causes of all protocols, so it stands beside `core`, which passes it on.
                let is_list_of_causes = *own == "core" && path.starts_with("cause::");
                assert!(
                    path.starts_with("core") || path.starts_with(own) || is_list_of_causes,
                    "{file:?} imports crate::{path}"
                );
            }
        }
    }
}
