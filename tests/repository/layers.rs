//! Imports between the modules of a crate point one way, in every folder. A module includes the folder of the same name.

use crate::paths::{Segments, absolute, module, paths, tokens};
use crate::{ROOT, sources};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The modules that each module imports.
type Graph = BTreeMap<String, BTreeSet<String>>;

/// The modules of `src`, from the top. Each may import only those after it.
const LAYERS: [&str; 8] = [
    "cli",
    "backup",
    "server",
    "protocols",
    "base",
    "config",
    "os",
    "failure",
];

/// The modules of `src/backup`, from the top.
const BACKUP_LAYERS: [&str; 12] = [
    "export",
    "import",
    "repository",
    "contents",
    "lineage",
    "destination",
    "format",
    "scratch",
    "disk_space",
    "relay_watch",
    "fault",
    "reporter",
];

/// The modules of `engine/src/weald`, from the top.
const WEALD_LAYERS: [&str; 17] = [
    "rules",
    "router",
    "session",
    "tenant",
    "realtime",
    "objects",
    "control",
    "log",
    "context",
    "message",
    "connection",
    "realm",
    "refusal",
    "metrics",
    "config",
    "limits",
    "ids",
];

/// The layers that extend `Weald`, and may therefore name what `weald.rs` defines.
const WEALD_ITSELF: [&str; 3] = ["rules", "router", "session"];

/// The modules of `backends/src/scylla`, from the top.
const SCYLLA_LAYERS: [&str; 11] = [
    "simulated",
    "admin",
    "store",
    "operations",
    "membership",
    "tables",
    "connection",
    "options",
    "replication",
    "environment",
    "error",
];

/// The modules of `storage/src/segments`, from the top.
const SEGMENTS_LAYERS: [&str; 8] = [
    "requests", "closed", "upkeep", "backup", "write", "state", "read", "layout",
];

/// The modules of `storage/src/embedded`, from the top.
const EMBEDDED_LAYERS: [&str; 9] = [
    "rebuild", "store", "backup", "closed", "parts", "eraser", "control", "checks", "layout",
];

/// The folders whose modules still import each other in a circle, and why. Remove an entry with its circle.
const CIRCLES: &[(&str, &str)] = &[
    (
        "benches/src/scenario",
        "`hosted` reuses the clients of `cluster`, which runs the load of `hosted` on its nodes",
    ),
    (
        "engine/src/federation",
        "an edge holds its outbox and its directory state, and the outbox and the directory name edges",
    ),
    (
        "engine/src/skald",
        "sessions, jobs, loads and the sweep all run in one context, which also holds their state",
    ),
    (
        "engine/src/trueseal",
        "a loading inbox holds the pushes that wait for it, and pushes and commits change the inbox",
    ),
    (
        "tests/sim/src/cluster",
        "`Io` holds the state of the processes, the links and the database, whose modules each add their methods to it",
    ),
    (
        "tests/sim/src/database",
        "statements are parsed against the schema's tables, and the schema keeps the parsed statements",
    ),
    (
        "src/config",
        "the table lists every section, and each section declares its settings and rules with the table's types",
    ),
    (
        "transport/src/front_end",
        "`Bound` assembles the built-in listeners, which bind through it; `Framer` holds the WebSocket codec inline",
    ),
    (
        "transport/src/front_end/link",
        "the shared state holds the pipes' inboxes, and pipes send its commands; a thread's `Network` starts the streams' tasks, which use it",
    ),
    (
        "transport/src/front_end/quic",
        "a listener binds its ports and the multiplexer that serves them, and they and each connection read its settings",
    ),
    (
        "transport/src/shard",
        "`ShardIo` and `Turn` hold the state of each step of the loop, and each step adds its methods to them",
    ),
    (
        "wire/src/trueseal",
        "`resolver` adapts the key pair of `noise` for that module's handshake, and `variant` refuses a prefix with the \
         error of `accept`; both types are public at those paths",
    ),
];

/// The imports between the children of `parent`, from files named relative to `src`.
fn imports(files: &[(PathBuf, String)], parent: &[&str]) -> Graph {
    between_children(&imported_paths(files, parent), parent)
}

/// The child of `parent` that `path` leads into.
fn child<'a>(parent: &[&str], path: &'a [String]) -> Option<&'a String> {
    let is_within = path.iter().zip(parent).all(|(segment, name)| segment == name);
    path.get(parent.len()).filter(|_| is_within)
}

/// Each module below `parent`, with the paths of its own crate that it names. Tests do not count.
fn imported_paths(files: &[(PathBuf, String)], parent: &[&str]) -> Vec<(Segments, Vec<Segments>)> {
    let roots = files.iter().filter(|(file, _)| file == Path::new("lib.rs"));
    let re_exports: BTreeMap<String, Segments> = roots
        .flat_map(|(_, text)| paths(text))
        .map(|path| absolute(&[], &path).unwrap_or(path))
        .filter(|path| path.len() > 1)
        .map(|path| (path[path.len() - 1].clone(), path))
        .collect();
    let mut modules = Vec::new();
    for (file, text) in files {
        let module = module(file);
        let is_exempt = module.iter().any(|name| name.ends_with("tests"));
        if is_exempt || child(parent, &module).is_none() {
            continue;
        }
        let code = text.split("mod tests {").next().unwrap();
        let imported: Vec<Segments> = paths(code)
            .into_iter()
            .filter_map(|path| absolute(&module, &path))
            .filter_map(|path| Some(re_exports.get(path.first()?).unwrap_or(&path).clone()))
            .collect();
        modules.push((module, imported));
    }
    modules
}

/// The graph of the children of `parent`, from the [`imported_paths`] of it or of a module above it.
fn between_children(modules: &[(Segments, Vec<Segments>)], parent: &[&str]) -> Graph {
    let mut graph = Graph::new();
    for (module, imported) in modules {
        let Some(name) = child(parent, module) else {
            continue;
        };
        let children = imported.iter().filter_map(|path| child(parent, path));
        let others = children.filter(|other| *other != name).cloned();
        graph.entry(name.clone()).or_default().extend(others);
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
fn the_parts_of_backups_import_only_downwards() {
    let graph = imports(&files(&Path::new(ROOT).join("src")), &["backup"]);
    assert!(
        graph.keys().eq(BTreeSet::from(BACKUP_LAYERS)),
        "{:?}",
        graph.keys()
    );

    for (at, name) in BACKUP_LAYERS.iter().enumerate() {
        for other in &graph[*name] {
            let is_below = BACKUP_LAYERS[at + 1..].contains(&other.as_str());
            assert!(is_below, "{name} imports {other}");
        }
    }
    assert!(!graph["export"].contains("import"));
}

#[test]
fn backups_leave_arguments_and_printing_to_the_command_line() {
    let mut files = sources(&Path::new(ROOT).join("src/backup"));
    assert!(!files.is_empty());
    files.extend(sources(&Path::new(ROOT).join("src/backup.rs")));

    for (file, text) in &files {
        let tokens = tokens(text);
        for word in ["clap", "complain", "print", "stdout", "stderr", "ExitCode"] {
            assert!(!tokens.contains(&word), "{} uses {word}", file.display());
        }
    }
}

#[test]
fn the_parts_of_weald_import_only_downwards() {
    let mut graph = imports(&files(&Path::new(ROOT).join("engine/src")), &["weald"]);
    graph.remove("inspect"); // it only re-exports
    assert!(
        graph.keys().eq(BTreeSet::from(WEALD_LAYERS)),
        "{:?}",
        graph.keys()
    );
    for (at, name) in WEALD_LAYERS.iter().enumerate() {
        for other in &graph[*name] {
            let is_below = WEALD_LAYERS[at + 1..].contains(&other.as_str());
            let is_own = WEALD_ITSELF.contains(name) && !graph.contains_key(other);
            assert!(is_below || is_own, "{name} imports {other}");
        }
    }
}

#[test]
fn the_layers_of_the_scylla_store_import_only_downwards() {
    let graph = imports(&files(&Path::new(ROOT).join("backends/src")), &["scylla"]);
    assert!(
        graph.keys().eq(BTreeSet::from(SCYLLA_LAYERS)),
        "{:?}",
        graph.keys()
    );

    // A name that `scylla.rs` re-exports is in no layer, so an import cannot go upwards through it either.
    for (at, name) in SCYLLA_LAYERS.iter().enumerate() {
        for other in &graph[*name] {
            let is_below = SCYLLA_LAYERS[at + 1..].contains(&other.as_str());
            assert!(is_below, "{name} imports {other}");
        }
    }
}

#[test]
fn the_layers_of_the_segment_log_import_only_downwards() {
    let graph = imports(&files(&Path::new(ROOT).join("storage/src")), &["segments"]);
    assert!(
        graph.keys().eq(BTreeSet::from(SEGMENTS_LAYERS)),
        "{:?}",
        graph.keys()
    );

    // Only `requests`, which adds methods to `SegmentLog`, may name what `segments.rs` defines or re-exports.
    for (at, name) in SEGMENTS_LAYERS.iter().enumerate() {
        for other in &graph[*name] {
            let is_below = SEGMENTS_LAYERS[at + 1..].contains(&other.as_str());
            assert!(is_below || *name == "requests", "{name} imports {other}");
        }
    }
}

#[test]
fn the_layers_of_the_embedded_store_import_only_downwards() {
    let graph = imports(&files(&Path::new(ROOT).join("storage/src")), &["embedded"]);
    assert!(
        graph.keys().eq(BTreeSet::from(EMBEDDED_LAYERS)),
        "{:?}",
        graph.keys()
    );

    // A name that `embedded.rs` re-exports is in no layer, so an import cannot go upwards through it either.
    for (at, name) in EMBEDDED_LAYERS.iter().enumerate() {
        for other in &graph[*name] {
            let is_below = EMBEDDED_LAYERS[at + 1..].contains(&other.as_str());
            assert!(is_below, "{name} imports {other}");
        }
    }
}

#[test]
fn no_folder_of_any_crate_has_a_new_circle() {
    let mut crates: Vec<_> = [Path::new(ROOT), &Path::new(ROOT).join("tests")]
        .iter()
        .flat_map(|folder| folder.read_dir().unwrap())
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.join("src/lib.rs").exists())
        .collect();
    crates.push(ROOT.into());
    assert!(crates.len() > 14);

    let mut found = BTreeMap::new();
    for src in crates.iter().map(|path| path.join("src")) {
        let files = files(&src);
        let modules = imported_paths(&files, &[]);
        let folders = files.iter().flat_map(|(file, _)| file.ancestors().skip(1));
        for folder in BTreeSet::from_iter(folders) {
            let parent = Vec::from_iter(folder.iter().map(|name| name.to_str().unwrap()));
            let circles = circles(between_children(&modules, &parent));
            if !circles.is_empty() {
                found.insert(src.strip_prefix(ROOT).unwrap().join(folder), circles);
            }
        }
    }
    let gone = CIRCLES
        .iter()
        .filter(|(folder, _)| found.remove(Path::new(folder)).is_none());
    let gone = Vec::from_iter(gone);
    assert!(
        found.is_empty() && gone.is_empty(),
        "new: {found:#?}\ngone: {gone:?}"
    );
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
