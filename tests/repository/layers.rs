//! Imports between the top-level modules of a crate point one way. A module includes the folder of the same name.

use crate::paths::{Segments, absolute, module, paths};
use crate::{ROOT, sources};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The modules that each module imports.
type Graph = BTreeMap<String, BTreeSet<String>>;

/// The folders of `src`, from the top. Each may import only those after it.
const LAYERS: [&str; 4] = ["cli", "server", "protocols", "base"];

/// The imports between the children of `parent`, from files named relative to `src`. Tests and `compat` modules do not
/// count. An import of a name that `lib.rs` re-exports counts for the module that defines it.
fn imports(files: &[(PathBuf, String)], parent: &[&str]) -> Graph {
    let child = |path: &[String]| {
        let is_within = path.iter().zip(parent).all(|(segment, name)| segment == name);
        path.get(parent.len()).filter(|_| is_within).cloned()
    };
    let roots = files.iter().filter(|(file, _)| file == Path::new("lib.rs"));
    let re_exports: BTreeMap<String, Segments> = roots
        .flat_map(|(_, text)| paths(text))
        .map(|path| absolute(&[], &path).unwrap_or(path))
        .filter(|path| path.len() > 1)
        .map(|path| (path[path.len() - 1].clone(), path))
        .collect();
    let mut graph = Graph::new();
    for (file, text) in files {
        let module = module(file);
        let is_exempt = module
            .iter()
            .any(|name| name.ends_with("tests") || name == "compat");
        let Some(name) = child(&module).filter(|_| !is_exempt) else {
            continue;
        };
        let code = text.split("mod tests {").next().unwrap();
        let imported = paths(code)
            .into_iter()
            .filter_map(|path| absolute(&module, &path))
            .filter_map(|path| child(re_exports.get(path.first()?).unwrap_or(&path)))
            .filter(|other| *other != name);
        graph.entry(name.clone()).or_default().extend(imported);
    }
    graph
}

fn files(src: &Path) -> Vec<(PathBuf, String)> {
    let relative = |(file, text): (PathBuf, String)| (file.strip_prefix(src).unwrap().to_owned(), text);
    sources(src).into_iter().map(relative).collect()
}

/// What is left after removing, again and again, the modules that import none of the remaining ones.
fn circles(mut graph: Graph) -> Graph {
    loop {
        let remaining: BTreeSet<String> = graph.keys().cloned().collect();
        graph.retain(|_, imported| {
            imported.retain(|other| remaining.contains(other));
            !imported.is_empty()
        });
        if graph.len() == remaining.len() {
            return graph;
        }
    }
}

#[test]
fn the_program_imports_only_downwards() {
    let graph = imports(&files(&Path::new(ROOT).join("src")), &[]);
    for (name, imported) in graph.iter().filter(|(name, _)| *name != "main") {
        let at = LAYERS.iter().position(|layer| layer == name);
        let below = &LAYERS[at.expect("every module is in a layer") + 1..];
        assert!(
            imported.iter().eq(BTreeSet::from_iter(below)),
            "{name} imports {imported:?}"
        );
    }
}

#[test]
fn no_layer_of_the_program_has_a_circle() {
    let files = files(&Path::new(ROOT).join("src"));
    for layer in LAYERS {
        let graph = imports(&files, &[layer]);
        assert!(graph.values().any(|imported| !imported.is_empty()));
        assert_eq!(circles(graph), Graph::new(), "in src/{layer}");
    }
}

#[test]
fn no_library_crate_has_a_circle() {
    let members = Path::new(ROOT)
        .read_dir()
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let crates: Vec<_> = members.filter(|path| path.join("Cargo.toml").exists()).collect();
    assert!(crates.len() > 10);
    for path in crates {
        let graph = imports(&files(&path.join("src")), &[]);
        assert_eq!(circles(graph), Graph::new(), "in {}", path.display());
    }
}

#[test]
fn a_circle_is_found_through_files_groups_parents_and_re_exports() {
    let in_circle = |c: &str| {
        let files = [
            ("lib.rs", "pub use a::inner::Thing;"),
            ("a/inner.rs", "use crate::{x::{y, c}, b};"),
            ("b.rs", "super::c::f(); // crate::a"),
            ("c/mod.rs", c),
        ];
        circles(imports(
            &files.map(|(file, text)| (file.into(), text.into())),
            &[],
        ))
        .len()
    };
    assert_eq!(in_circle("mod tests {\nuse crate::a;"), 0);
    for import in [
        "use crate::a::T;",
        "use super::{d, a as e};",
        "crate::Thing::new()",
    ] {
        assert_eq!(in_circle(import), 3, "{import}");
    }
}
